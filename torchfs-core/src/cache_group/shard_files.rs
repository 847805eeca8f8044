//! [`ShardFiles`]: the shards of an owner on the disk, in the directory `cache-group` of its cache.
//!
//! ```text
//! id                      "torchfs-cache-node 1 <16 hex digits>"
//! <64 hex digits>-<len>   a shard with this hash and length, followed by its block hashes
//! ```
//! Shards are not synced. Each read verifies its blocks against the hash, so a damaged file is only a missing shard.

use crate::cache::{Cache, DiskHealth, GROUP_DIRECTORY};
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::layout::widen_to_blocks;
use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_protocol::group::CacheNodeId;
use torchfs_protocol::integrity::{ShardHash, block_hashes, block_hashes_len};
use torchfs_protocol::private_dir::{list, make_private, read_bounded, remove_file, replace_file};

/// The format of the directory, at the beginning of the file `id`.
const ID_PREFIX: &str = "torchfs-cache-node 1 ";

/// A file takes a multiple of this on the disk.
const DISK_BLOCK_BYTES: u64 = 4096;

/// Names the content of a shard. The length belongs to it, so a record with a wrong one cannot harm the shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ShardKey {
    hash: [u8; 32],
    pub len: u32,
}

/// The files of one owner. All methods block on the disk.
#[derive(Debug)]
pub(super) struct ShardFiles {
    dir: PathBuf,
    /// It has locked the directory.
    cache: Cache,
    pub id: CacheNodeId,
}

impl ShardKey {
    pub fn new(hash: ShardHash, len: u32) -> Self {
        ShardKey { hash: hash.to_bytes(), len }
    }

    /// The number by which all machines rank it as an owner.
    pub fn rank_key(self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|at| self.hash[at]))
    }

    /// The space that its file takes.
    pub fn disk_bytes(self) -> u64 {
        self.file_bytes().next_multiple_of(DISK_BLOCK_BYTES)
    }

    fn file_bytes(self) -> u64 {
        u64::from(self.len) + block_hashes_len(self.len as usize) as u64
    }

    fn file_name(self) -> String {
        format!("{}-{}", blake3::Hash::from_bytes(self.hash), self.len)
    }

    fn of_path(path: &Path) -> Option<ShardKey> {
        let (hash, len) = path.file_name()?.to_str()?.split_once('-')?;
        Some(ShardKey { hash: blake3::Hash::from_hex(hash).ok()?.into(), len: len.parse().ok()? })
    }
}

impl ShardFiles {
    /// Opens or creates the directory. Also returns its shards, the oldest first.
    pub fn open(cache: Cache, needs_new_id: bool) -> Result<(ShardFiles, Vec<ShardKey>)> {
        cache.disk_health().require_in_use()?;
        let dir = cache.dir().join(GROUP_DIRECTORY);
        make_private(&dir)?;
        if needs_new_id {
            remove_file(&dir.join("id"))?;
        }
        let id = read_or_create_id(&dir)?;
        let mut found = Vec::new();
        for path in list(&dir)? {
            let Some(key) = ShardKey::of_path(&path) else { continue };
            match path.symlink_metadata() {
                Ok(file) if file.is_file() && file.len() == key.file_bytes() => found.push((file.modified().ok(), key)),
                _ => remove_file(&path)?,
            }
        }
        found.sort_unstable();
        Ok((ShardFiles { dir, cache, id }, found.into_iter().map(|(_, key)| key).collect()))
    }

    pub fn health(&self) -> &Arc<DiskHealth> {
        self.cache.disk_health()
    }

    /// Fails with `NoSpace` if a shard would take space that the cache leaves free, and `Io` if the disk is disabled.
    pub fn check_space(&self, key: ShardKey) -> Result<()> {
        self.cache.disk_health().require_in_use()?;
        if self.cache.disk_free_bytes() < key.disk_bytes() {
            return Err(Error::new(ErrorKind::NoSpace, format!("the disk of {} is full", self.dir.display())));
        }
        Ok(())
    }

    /// Stores a verified shard.
    pub fn write(&self, key: ShardKey, shard: &[u8]) -> Result<()> {
        self.check_space(key)?;
        let path = self.dir.join(key.file_name());
        let write = || {
            let mut file = File::create(&path)?;
            file.write_all(shard)?;
            file.write_all(&block_hashes(shard))
        };
        write().io(|| format!("write {}", path.display())).inspect_err(|error| self.discard(key, error))
    }

    /// Deletes a shard that could not be written or read.
    pub fn discard(&self, key: ShardKey, error: &Error) {
        self.cache.disk_health().note(error);
        self.remove(&[key]);
    }

    /// Returns the verified blocks that cover a range, and the block hashes. `hash` is that of the key.
    pub fn read(&self, key: ShardKey, hash: ShardHash, range: &Range<u32>) -> Result<(Vec<u8>, Vec<u8>)> {
        let (path, range) = (self.dir.join(key.file_name()), widen_to_blocks(range, key.len));
        let (mut blocks, mut hashes) = (vec![0; range.len()], vec![0; block_hashes_len(key.len as usize)]);
        let read = File::open(&path).and_then(|file| {
            file.read_exact_at(&mut blocks, range.start.into())?;
            file.read_exact_at(&mut hashes, key.len.into())
        });
        read.io(|| format!("read {}", path.display()))?;
        hash.verify(key.len as usize, range.start as usize, &blocks, &hashes)?;
        Ok((blocks, hashes))
    }

    /// Deletes shards. A failure wastes disk space until the next start.
    pub fn remove(&self, keys: &[ShardKey]) {
        for key in keys {
            if let Err(error) = remove_file(&self.dir.join(key.file_name())) {
                tracing::warn!(%error, "cannot delete an evicted shard of the cache group");
            }
        }
    }
}

/// A node whose id is missing or damaged gets a new one. It is then the owner of other shards.
fn read_or_create_id(dir: &Path) -> Result<CacheNodeId> {
    let path = dir.join("id");
    let text = read_bounded(&path, DISK_BLOCK_BYTES)?.and_then(|bytes| String::from_utf8(bytes).ok());
    let stored = text.and_then(|text| u64::from_str_radix(text.strip_prefix(ID_PREFIX)?.trim_end(), 16).ok());
    if let Some(id) = stored {
        return Ok(CacheNodeId(id));
    }
    let id: u64 = rand::random();
    replace_file(&path, &dir.join("id.new"), format!("{ID_PREFIX}{id:016x}\n").as_bytes())?;
    Ok(CacheNodeId(id))
}

/// Deletes what an earlier process has kept for a group, because the cache has its whole size again.
pub(crate) fn remove_group_shards(cache_dir: &Path) -> Result<()> {
    let dir = cache_dir.join(GROUP_DIRECTORY);
    for path in list(&dir)? {
        if ShardKey::of_path(&path).is_some() || path.ends_with("id") || path.ends_with("id.new") {
            remove_file(&path)?;
        }
    }
    // It is usually missing, and stays if it has foreign files.
    std::fs::remove_dir(&dir).ok();
    Ok(())
}
