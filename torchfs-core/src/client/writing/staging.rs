//! [`Staging`]: local space for written bytes until a commit has stored them in the cluster.
//!
//! Bytes are only added, in [`Block`]s, and never changed after a write. A block's space is released when its last user
//! drops it. Therefore readers, uploads and later writes to the same range of a file do not interfere.
//!
//! The first bytes of each file stay in memory, so that small files need no disk. So do
//! [sequential writes](super::sequential) while there is room. The rest of all files shares one file without a name. It
//! needs one descriptor, and a killed process leaves nothing behind.
//!
//! Staging shares its disk with the cache and has priority: when the disk is full, the cache evicts content.
//! After that, the writer [waits for uploads](crate::client::files::staging_room).
//!
//! Each read from the disk is verified. One failure disables the disk, and new blocks then stay in memory.

mod checksums;

use crate::cache::{CHUNK_BYTES, Cache, DiskHealth, ReadCheck, UNWRITTEN_UNITS_MAX, Writers, nameless_file};
use crate::error::{Context, Error, ErrorKind, IoContext, Result};
use crate::layout::Profile;
use bytes::Bytes;
use checksums::StagedChecksums;
use parking_lot::Mutex;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use torchfs_protocol::buffer_pool::{self, PooledBuffer};
use torchfs_protocol::private_dir;
use torchfs_protocol::settings::SHARD_BYTES_MAX;

/// Small writes share blocks of this size. Disk space is released in the same unit.
pub(in crate::client) const BLOCK_BYTES: usize = 64 * 1024;

/// Bytes of one file that may be staged in memory, apart from sequential writes.
pub(in crate::client) const FILE_MEMORY_BYTES_MAX: u64 = 1024 * 1024;

/// The sum of these bytes over all files. Sequential writes use what they leave, and more in large clusters.
const MEMORY_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// While the disk is disabled, blocks also get the memory of the cache's writes. Sequential writes cannot take it.
const SPARE_MEMORY_BYTES: u64 = UNWRITTEN_UNITS_MAX as u64 * CHUNK_BYTES;

/// Number of times that the cache is asked to free space before a write fails with `NoSpace`.
const ROOM_ROUNDS_MAX: u32 = 8;

/// Minimum amount that the cache is asked to free, so that small writes do not ask each time.
pub(in crate::client) const ROOM_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Staging space, shared by all open files of a client.
#[derive(Debug)]
pub(in crate::client) struct Staging {
    dir: PathBuf,
    /// The cache on the same disk.
    cache: Option<Cache>,
    pub health: Arc<DiskHealth>,
    memory_bytes: AtomicU64,
    /// Its share of the memory budget, which lowers the other limits.
    share_bytes: u64,
    /// The memory of the blocks of sequential writes. Each takes that of a full shard, and is sent without a copy.
    shard_bytes: AtomicU64,
    /// Beyond its first stripe, a sequential writer gets no buffer that would raise the staged memory above this.
    sequential_bytes_max: AtomicU64,
    spool: Arc<Mutex<Option<StagingSpool>>>,
    /// Releases the space of dropped blocks, so that a disk that hangs stops no thread of the runtime.
    releases: Arc<Writers>,
}

/// The file without a name.
#[derive(Debug)]
struct StagingSpool {
    file: Arc<File>,
    end: u64,
    live_bytes: u64,
    /// Whether a dropped block still takes space.
    has_dead_bytes: bool,
}

/// Staging space of a fixed length.
#[derive(Debug)]
pub(in crate::client) struct Block {
    staging: Arc<Staging>,
    len: u32,
    place: BlockStorage,
}

#[derive(Debug)]
enum BlockStorage {
    Memory(Mutex<Vec<u8>>),
    Shard(Mutex<ShardMemory>),
    Disk { file: Arc<File>, at: u64, checksums: Mutex<StagedChecksums> },
}

/// The memory of a block of sequential writes.
#[derive(Debug)]
enum ShardMemory {
    Filling(PooledBuffer),
    /// The block is full, and uploads may refer to its bytes.
    Shared(Bytes),
}

/// The preferred storage of a new block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum PreferredStorage {
    Memory,
    Disk,
}

impl Staging {
    /// Creates staging space without a memory budget.
    #[cfg(test)]
    pub fn new(dir: impl Into<PathBuf>, cache: Option<Cache>) -> Arc<Self> {
        Staging::within(u64::MAX, dir, cache)
    }

    /// Creates staging space in a directory, which need not exist yet. `cache` is the cache on the same disk.
    fn within(share_bytes: u64, dir: impl Into<PathBuf>, cache: Option<Cache>) -> Arc<Self> {
        let dir: PathBuf = dir.into();
        Arc::new(Staging {
            health: cache.as_ref().map_or_else(|| DiskHealth::new(dir.clone()), |cache| cache.disk_health().clone()),
            dir,
            cache,
            memory_bytes: AtomicU64::new(0),
            share_bytes,
            shard_bytes: AtomicU64::new(0),
            sequential_bytes_max: AtomicU64::new(MEMORY_BYTES_MAX),
            spool: Arc::default(),
            releases: Arc::default(),
        })
    }

    /// The staging space of a client: in the directory of its cache, or in the temporary directory.
    pub async fn open(cache: Option<Cache>, share_bytes: u64) -> Arc<Self> {
        let Some(cache) = cache else { return Staging::within(share_bytes, std::env::temp_dir(), None) };
        let staging = Staging::within(share_bytes, cache.dir().join("staging"), Some(cache));
        // Then writes need no descriptor later. After a failure, the first write tries again and reports the error.
        let opening = staging.clone();
        torchfs_protocol::blocking::blocking(move || opening.block(0, PreferredStorage::Disk).map(drop)).await.ok();
        staging
    }

    /// Runs `work`, which needs `bytes` bytes of disk space. If the disk is full or the process is out of descriptors, the
    /// cache frees some and `work` runs again.
    pub fn with_room<T>(&self, bytes: usize, mut work: impl FnMut() -> Result<T>) -> Result<T> {
        for _ in 0..ROOM_ROUNDS_MAX {
            match work() {
                Err(error) if error.kind() == ErrorKind::NoSpace && self.make_room(bytes) => {}
                Err(error)
                    if error.is_out_of_descriptors() && self.cache.as_ref().is_some_and(Cache::free_descriptors) => {}
                done => return done,
            }
        }
        work()
    }

    fn make_room(&self, bytes: usize) -> bool {
        self.cache.as_ref().is_some_and(|cache| cache.free_disk((bytes as u64).max(ROOM_BYTES_MIN)))
    }

    /// Allocates a block of `len` bytes.
    /// Fails if the staging file cannot be created. It also fails with `NoSpace` if its disk is disabled and the
    /// memory is full.
    pub fn block(self: &Arc<Self>, len: usize, prefer: PreferredStorage) -> Result<Arc<Block>> {
        let place = match (self.health.require_in_use(), prefer) {
            (Ok(()), PreferredStorage::Memory) if self.take_memory(len as u64, 0) => {
                BlockStorage::Memory(Mutex::default())
            }
            (Ok(()), _) => self.take_disk(len as u64).inspect_err(|error| _ = self.health.note_severe(error))?,
            (Err(_), _) if self.take_memory(len as u64, SPARE_MEMORY_BYTES) => BlockStorage::Memory(Mutex::default()),
            (Err(error), _) => {
                return Err(error.with_kind(ErrorKind::NoSpace).context("the memory for writes is full"));
            }
        };
        Ok(Arc::new(Block { staging: self.clone(), len: len as u32, place }))
    }

    /// Allocates a block in memory for the rest of a shard, after `run_bytes` unsent bytes of a file. Returns `None` if
    /// memory is short. Within the budget, each writer can fill one stripe: stripes in flight have their own limit.
    pub fn shard_block(self: &Arc<Self>, run_bytes: u64) -> Option<Arc<Block>> {
        let len = SHARD_BYTES_MAX as u64 - run_bytes % SHARD_BYTES_MAX as u64;
        let bytes_max = match run_bytes < Profile::DEFAULT.stripe_bytes_max() + SHARD_BYTES_MAX as u64 {
            true => self.share_bytes,
            false => self.sequential_bytes_max.load(Ordering::Relaxed).min(self.share_bytes),
        };
        let room = bytes_max.saturating_sub(self.memory_bytes.load(Ordering::Relaxed));
        let one_more = |used| Some(used + SHARD_BYTES_MAX as u64).filter(|used| *used <= room);
        self.shard_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;
        let buffer = PooledBuffer(buffer_pool::take(SHARD_BYTES_MAX));
        let place = BlockStorage::Shard(Mutex::new(ShardMemory::Filling(buffer)));
        Some(Arc::new(Block { staging: self.clone(), len: len as u32, place }))
    }

    /// Raises the memory for sequential writes to `bytes`, if it is less.
    pub fn grow_sequential_memory(&self, bytes: u64) {
        self.sequential_bytes_max.fetch_max(bytes, Ordering::Relaxed);
    }

    /// Whether the staging file was ever opened.
    #[cfg(test)]
    pub fn has_file(&self) -> bool {
        self.spool.lock().is_some()
    }

    fn take_memory(&self, len: u64, spare_bytes: u64) -> bool {
        let taken = self.memory_bytes.fetch_add(len, Ordering::Relaxed) + len;
        let fits = taken <= MEMORY_BYTES_MAX
            && taken + self.shard_bytes.load(Ordering::Relaxed) <= self.share_bytes.saturating_add(spare_bytes);
        if !fits {
            self.memory_bytes.fetch_sub(len, Ordering::Relaxed);
        }
        fits
    }

    fn take_disk(&self, len: u64) -> Result<BlockStorage> {
        let mut spool = self.spool.lock();
        let spool = match &mut *spool {
            Some(spool) => spool,
            none => {
                let open = || {
                    std::fs::create_dir_all(&self.dir).io(|| format!("create directory {}", self.dir.display()))?;
                    nameless_file(&self.dir)
                };
                let file = self.with_room(BLOCK_BYTES, open).context(|| "open a staging file")?;
                none.insert(StagingSpool { file: Arc::new(file), end: 0, live_bytes: 0, has_dead_bytes: false })
            }
        };
        let at = spool.end;
        // Blocks are aligned to pages, so that releasing one frees all of its space.
        spool.end += len.next_multiple_of(4096);
        spool.live_bytes += len;
        Ok(BlockStorage::Disk { file: spool.file.clone(), at, checksums: Mutex::default() })
    }

    fn release(&self, file: Arc<File>, at: u64, len: u64) {
        let spool = self.spool.clone();
        let health = self.health.clone();
        let release = move || {
            let _call = health.begin_call();
            free_space(&spool, &file, at, len);
        };
        if tokio::runtime::Handle::try_current().is_ok() { self.releases.run(1, release) } else { release() }
    }
}

/// Frees the space of a block. On file systems without hole punching, space is freed when no block is left.
fn free_space(spool: &Mutex<Option<StagingSpool>>, file: &File, at: u64, len: u64) {
    let flags = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    let is_freed = rustix::fs::fallocate(file, flags, at, len.next_multiple_of(4096)).is_ok();
    let mut spool = spool.lock();
    let Some(spool) = spool.as_mut() else { return };
    spool.live_bytes -= len;
    spool.has_dead_bytes |= !is_freed;
    if spool.live_bytes == 0 && (!spool.has_dead_bytes || file.set_len(0).is_ok()) {
        spool.end = 0;
        spool.has_dead_bytes = false;
    }
}

impl Block {
    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.len as usize
    }

    /// Whether the block is in memory, so that access does not block.
    pub fn is_memory(&self) -> bool {
        !matches!(self.place, BlockStorage::Disk { .. })
    }

    /// The bytes of a [shard block](Staging::shard_block), without a copy. All of them must have been written. Returns
    /// `None` for other blocks.
    pub fn share(&self) -> Option<Bytes> {
        let BlockStorage::Shard(memory) = &self.place else { return None };
        let mut memory = memory.lock();
        let bytes = match std::mem::replace(&mut *memory, ShardMemory::Shared(Bytes::new())) {
            ShardMemory::Filling(buffer) => Bytes::from_owner(buffer),
            ShardMemory::Shared(bytes) => bytes,
        };
        assert_eq!(bytes.len(), self.len(), "only a full block is shared");
        *memory = ShardMemory::Shared(bytes.clone());
        Some(bytes)
    }

    /// Writes bytes to a part of the block that was not written before.
    /// Fails with `NoSpace` if the disk of the staging directory is full and the cache cannot free enough space.
    pub fn write(&self, at: usize, bytes: &[u8]) -> Result<()> {
        assert!(at + bytes.len() <= self.len(), "{} bytes at {at} of a block of {}", bytes.len(), self.len);
        match &self.place {
            BlockStorage::Memory(memory) => {
                write_memory(&mut memory.lock(), at, bytes);
                Ok(())
            }
            BlockStorage::Shard(memory) => {
                let ShardMemory::Filling(buffer) = &mut *memory.lock() else { unreachable!("a shared block is full") };
                write_memory(&mut buffer.0, at, bytes);
                Ok(())
            }
            BlockStorage::Disk { file, at: start, checksums } => {
                let written = self.staging.with_room(bytes.len(), || {
                    let written = file.write_all_at(bytes, start + at as u64);
                    written.io(|| format!("write to the staging directory {}", self.staging.dir.display()))
                });
                written.inspect_err(|error| _ = self.staging.health.note_severe(error))?;
                checksums.lock().add(at as u64, bytes);
                Ok(())
            }
        }
    }

    /// Reads written bytes into `out`. Fails with `Corrupt` if the staging file has other bytes.
    pub fn read(&self, at: usize, out: &mut [u8]) -> Result<()> {
        match &self.place {
            BlockStorage::Memory(memory) => {
                let memory = memory.lock();
                out.copy_from_slice(&memory[at..at + out.len()]);
                Ok(())
            }
            BlockStorage::Shard(memory) => {
                let memory = memory.lock();
                let bytes: &[u8] = match &*memory {
                    ShardMemory::Filling(buffer) => &buffer.0,
                    ShardMemory::Shared(bytes) => bytes,
                };
                out.copy_from_slice(&bytes[at..at + out.len()]);
                Ok(())
            }
            BlockStorage::Disk { file, at: start, checksums } => {
                let wanted = at as u64..(at + out.len()) as u64;
                let check = checksums.lock().check(&wanted);
                if check.range() == wanted {
                    return self.read_verified(file, *start, &check, out);
                }
                let mut wide = vec![0; check.place_of(&check.range()).len()];
                self.read_verified(file, *start, &check, &mut wide)?;
                out.copy_from_slice(&wide[check.place_of(&wanted)]);
                Ok(())
            }
        }
    }

    fn read_verified(&self, file: &File, start: u64, check: &ReadCheck, out: &mut [u8]) -> Result<()> {
        let dir = self.staging.dir.display();
        let error = match file.read_exact_at(out, start + check.range().start) {
            Ok(()) if check.passes(out) => return Ok(()),
            Ok(()) => Error::new(ErrorKind::Corrupt, format!("written bytes in {dir} do not match their checksum")),
            // No kind of error may make a commit wait for the cluster.
            Err(error) => Error::caused(ErrorKind::Io, format!("read from the staging directory {dir}"), error),
        };
        self.staging.health.note_severe(&error);
        Err(error)
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        match &self.place {
            BlockStorage::Memory(_) => {
                self.staging.memory_bytes.fetch_sub(u64::from(self.len), Ordering::Relaxed);
            }
            BlockStorage::Shard(_) => _ = self.staging.shard_bytes.fetch_sub(SHARD_BYTES_MAX as u64, Ordering::Relaxed),
            BlockStorage::Disk { .. } if self.len == 0 => {}
            BlockStorage::Disk { file, at, .. } => self.staging.release(file.clone(), *at, u64::from(self.len)),
        }
    }
}

/// Writes to memory that grows as needed. Concurrent writes may arrive in any order.
fn write_memory(memory: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    if memory.len() == at {
        return memory.extend_from_slice(bytes);
    }
    if memory.len() < at + bytes.len() {
        memory.resize(at + bytes.len(), 0);
    }
    memory[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Removes staging files of processes that died while creating them.
/// Fails if the directory exists but cannot be read, or an entry cannot be removed.
pub(in crate::client) fn remove_leftovers(dir: &Path) -> Result<()> {
    private_dir::list(dir)?.iter().try_for_each(|path| private_dir::remove_file(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn blocks_keep_their_bytes_apart_and_give_space_back() {
        let dir = tempfile::tempdir().expect("directory");
        let staging = Staging::new(dir.path().join("staging"), None);
        let blocks: Vec<_> =
            (0..8u8).map(|number| (number, staging.block(1 << 20, PreferredStorage::Disk).expect("block"))).collect();
        for (number, block) in &blocks {
            block.write(0, &vec![*number; 1 << 20]).expect("written");
        }
        let mut out = vec![0; 100];
        for (number, block) in &blocks {
            block.read(1000, &mut out).expect("read");
            assert_eq!(out, vec![*number; 100]);
        }
        let file = staging.spool.lock().as_ref().expect("spool").file.clone();
        let full = file.metadata().expect("metadata").blocks();
        let mut blocks = blocks;
        blocks.truncate(2);
        assert!(file.metadata().expect("metadata").blocks() <= full / 2, "space of dropped blocks comes back");
        drop(blocks);
        assert!(file.metadata().expect("metadata").blocks() < full / 100);
        assert_eq!(std::fs::read_dir(dir.path().join("staging")).expect("directory").count(), 0, "it has no name");
    }

    #[test]
    fn writes_in_any_order_are_verified_and_damage_disables_the_disk() {
        let dir = tempfile::tempdir().expect("directory");
        let staging = Staging::new(dir.path(), None);
        let content: Vec<u8> = (0..200_000).map(|at| (at % 251) as u8).collect();
        let block = staging.block(content.len(), PreferredStorage::Disk).expect("block");
        for range in [10..11, 11..5000, 5001..200_000, 0..10, 5000..5001] {
            block.write(range.start, &content[range]).expect("written");
        }
        let read = |range: std::ops::Range<usize>| {
            let mut out = vec![0; range.len()];
            block.read(range.start, &mut out).map(|()| assert!(out == content[range])).map_err(|error| error.kind())
        };
        assert_eq!([0..200_000, 9..12, 4999..80_000].map(read), [Ok(()); 3]);
        staging.spool.lock().as_ref().expect("spool").file.write_all_at(&[255], 5000).expect("damaged");
        assert_eq!([0..10, 5000..5001].map(read), [Ok(()), Err(ErrorKind::Corrupt)]);
        assert!(staging.block(1, PreferredStorage::Disk).expect("block").is_memory());
    }

    #[test]
    fn memory_is_bounded() {
        let dir = tempfile::tempdir().expect("directory");
        let staging = Staging::new(dir.path(), None);
        let blocks: Vec<_> =
            (0..65).map(|_| staging.block(1 << 20, PreferredStorage::Memory).expect("block")).collect();
        assert_eq!(blocks.iter().filter(|block| block.is_memory()).count(), 64);
        drop(blocks);
        assert!(staging.block(1 << 20, PreferredStorage::Memory).expect("block").is_memory());
    }

    #[test]
    fn small_and_sequential_writes_stay_within_the_share_together() {
        let dir = tempfile::tempdir().expect("directory");
        let staging = Staging::within(10 << 20, dir.path(), None);
        staging.grow_sequential_memory(1 << 30);
        let shards: Vec<_> = (0..3).filter_map(|_| staging.shard_block(1)).collect();
        let blocks: Vec<_> = (0..3).map(|_| staging.block(1 << 20, PreferredStorage::Memory).expect("block")).collect();
        assert_eq!((shards.len(), blocks.iter().filter(|block| block.is_memory()).count()), (2, 2));
    }

    #[test]
    fn leftovers_are_removed() {
        let dir = tempfile::tempdir().expect("directory");
        remove_leftovers(&dir.path().join("missing")).expect("nothing to do");
        std::fs::write(dir.path().join("torchfs-staging-1"), b"old").expect("written");
        remove_leftovers(dir.path()).expect("removed");
        assert_eq!(std::fs::read_dir(dir.path()).expect("directory").count(), 0);
    }
}
