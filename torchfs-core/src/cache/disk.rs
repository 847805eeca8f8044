//! The directory of a cache: content files, their index, and a lock.
//!
//! ```text
//! lock                    held by the process that uses the directory
//! index                   one record per complete file, and the parts of the others at the last close
//! pins                    pinned paths; absent if none was ever pinned
//! files/<2 hex>/<name>    content, byte for byte; sparse unless complete. Or a segment of several small files
//! mounts/<number>/        the same again, for each further process that uses the directory at the same time
//! mounts/shared/          the machine cache, if a process uses one
//! mounts/damaged-<id>/    a mark for each version that has failed the checksum of its source
//! ```
//! After a restart, only files in the index are used. All others under `files` are deleted. Only a new index is synced:
//! after a power cut, the checksums in the index show which content is intact. A damaged index is replaced by an empty
//! one.

use super::chunks::uncovered;
use super::disk_health::DiskHealth;
use super::index_file::{IndexFile, IndexRecord, MEMBER_BYTES_MAX, StoredIndex};
use super::instance_dir::{CacheLock, check_without_index, parse_hex};
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::{ClusterId, FileKey};
use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, ResolveFlags, openat2, renameat_with};
use rustix::io::{ReadWriteFlags, preadv2};
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::IoSliceMut;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use torchfs_protocol::buffer_pool;
use torchfs_protocol::direct_io::{AlignedBuffer, direct_alignment};
use torchfs_protocol::private_dir::list;

/// Files of at most this size are reused for other content: creating a file costs as much as writing it.
const SPARE_BYTES_MAX: u64 = 1 << 20;

/// Names a part of the disk that caches leave free, like `20%`. A kubelet evicts pods long before its disk is full.
const KEEP_FREE_VARIABLE: &str = "TORCHFS_CACHE_KEEP_FREE";

/// The directory of one process, which has it locked.
#[derive(Debug)]
pub(super) struct Disk {
    dir: PathBuf,
    /// The index, and the lock. `None` if the directory could not be opened.
    opened: Option<(IndexFile, File)>,
    pub health: Arc<DiskHealth>,
    next_name: AtomicU64,
    spares: Mutex<SpareFiles>,
    /// Sum of all [`DiskReservation`]s.
    writing_bytes: AtomicU64,
    keep_free_percent: u64,
    /// Whether its file system can free a part of a file, which segments need.
    pub has_holes: bool,
}

/// Space for a write in progress. The file system still reports it as free.
#[derive(Debug)]
pub(super) struct DiskReservation<'a> {
    disk: &'a Disk,
    bytes: u64,
}

impl Drop for DiskReservation<'_> {
    fn drop(&mut self) {
        self.disk.writing_bytes.fetch_sub(self.bytes, Ordering::Release);
    }
}

/// Files that left the cache and are still on the disk, by name and length. New content reuses them, and the memory
/// that the kernel has for them.
#[derive(Debug, Default)]
struct SpareFiles {
    files: Vec<(u64, u64)>,
    bytes: u64,
}

impl SpareFiles {
    fn push(&mut self, name: u64, len: u64) {
        self.files.push((name, len));
        self.bytes += len;
    }

    fn pop(&mut self) -> Option<(u64, u64)> {
        let spare = self.files.pop();
        self.bytes -= spare.map_or(0, |(_, len)| len);
        spare
    }
}

impl Disk {
    /// Locks a directory for this process, and creates it if necessary. Returns the records of the files that it
    /// contains of this cluster.
    /// Fails with `Conflict` if too many processes use the directory, and `InvalidInput` if it contains anything but a
    /// cache.
    pub fn open(root: &Path, cluster: ClusterId) -> Result<(Disk, Vec<IndexRecord>)> {
        Disk::open_locked(CacheLock::take(root)?, cluster)
    }

    /// [`Disk::open`] for a directory that is locked already.
    pub fn open_locked(
        CacheLock { dir, file: lock }: CacheLock,
        cluster: ClusterId,
    ) -> Result<(Disk, Vec<IndexRecord>)> {
        let dir = dir.as_path();
        let files = dir.join("files");
        let keep_free_percent =
            keep_free_percent(&std::env::var_os(KEEP_FREE_VARIABLE).unwrap_or_default().to_string_lossy())?;
        let records = match IndexFile::read(dir, cluster)? {
            StoredIndex::Index(records) => records,
            found => {
                check_without_index(dir, &found)?;
                Vec::new()
            }
        };
        let next_name = records.iter().map(|record| record.name.max(record.location().0) + 1).max().unwrap_or(0);
        let records = retain_recorded(&files, records)?;
        let index = match IndexFile::create(dir, cluster, &records) {
            Err(error) if error.kind() == ErrorKind::NoSpace => IndexFile::reopen(dir, cluster).ok_or(error)?,
            created => created?,
        };
        // It shows that `files` is that of a cache. The other directories come with their first file.
        let first = files.join("00");
        std::fs::create_dir_all(&first).io(|| format!("create {}", first.display()))?;
        let (next_name, has_holes) = (AtomicU64::new(next_name), punch(&lock, 0..1));
        let unopened = Disk::unopened(dir.into(), DiskHealth::new(dir.into()));
        Ok((Disk { opened: Some((index, lock)), next_name, keep_free_percent, has_holes, ..unopened }, records))
    }

    /// A directory that this process leaves alone.
    pub fn unopened(dir: PathBuf, health: Arc<DiskHealth>) -> Disk {
        let (next_name, spares, writing_bytes) = Default::default();
        Disk { dir, opened: None, health, next_name, spares, writing_bytes, keep_free_percent: 0, has_holes: false }
    }

    pub fn is_open(&self) -> bool {
        self.opened.is_some()
    }

    /// The directory of this process: the one that was given or, if other processes use it too, a subdirectory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// A name that no file has.
    pub fn new_name(&self) -> u64 {
        self.next_name.fetch_add(1, Ordering::Relaxed)
    }

    /// The path of the file with this name.
    pub fn path(&self, name: u64) -> PathBuf {
        content_path(&self.dir, name)
    }

    /// Opens a file that has some of its content.
    /// Fails with `Corrupt` if it has another length or hard links, and `NotFound` if it was deleted.
    pub fn open_file(&self, name: u64, len: u64) -> Result<File> {
        self.open_own(name, Some(len))
    }

    /// As [`Disk::open_file`], for a segment of any length.
    pub fn open_segment(&self, name: u64) -> Result<File> {
        self.open_own(name, None)
    }

    /// Creates an empty segment.
    pub fn make_segment(&self, name: u64) -> Result<File> {
        let path = self.path(name);
        with_parent(&path, || File::create_new(&path)).io(|| format!("create {}", path.display()))
    }

    fn open_own(&self, name: u64, len: Option<u64>) -> Result<File> {
        let path = self.path(name);
        let file = File::options().read(true).write(true).open(&path);
        let file = file.io(|| format!("open {}", path.display()))?;
        let found = file.metadata().io(|| format!("stat {}", path.display()))?;
        let len = len.unwrap_or(found.len());
        if !is_own(&found, len) {
            let (bytes, names) = (found.len(), found.nlink());
            let message = format!("{} has {bytes} bytes and {names} names instead of {len} and one", path.display());
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(file)
    }

    /// As [`Disk::open_file`], but only if the kernel has everything that it takes in memory (RESOLVE_CACHED,
    /// openat2(2)).
    pub fn open_nonblocking(&self, name: u64, len: u64) -> Option<File> {
        let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NOATIME;
        let file = File::from(openat2(CWD, self.path(name), flags, Mode::empty(), ResolveFlags::CACHED).ok()?);
        is_own(&file.metadata().ok()?, len).then_some(file)
    }

    /// Opens a file that has none of its content, and creates it with its full length if necessary. A new file may
    /// contain bytes of another one.
    pub fn make_file(&self, name: u64, len: u64) -> Result<File> {
        let path = self.path(name);
        if takes_spare(len) {
            self.take_spare(&path);
        }
        let open = || {
            let create = || File::options().read(true).write(true).create(true).truncate(false).open(&path);
            with_parent(&path, create).io(|| format!("open {}", path.display()))
        };
        let look = |file: &File| file.metadata().io(|| format!("stat {}", path.display()));
        let mut file = open()?;
        let mut found = look(&file)?;
        if found.nlink() > 1 {
            // New content must not appear under the other name.
            self.remove(name);
            file = open()?;
            found = look(&file)?;
        }
        if found.len() != len {
            file.set_len(len).io(|| format!("set the length of {}", path.display()))?;
        }
        Ok(file)
    }

    /// Opens an open file a second time, for [`write_direct`]. `None` if its file system has no direct writes.
    pub fn open_direct(&self, name: u64, open: &File) -> Option<File> {
        direct_alignment(open)?;
        let file = File::options().write(true).custom_flags(OFlags::DIRECT.bits() as i32).open(self.path(name)).ok()?;
        (file.metadata().ok()?.ino() == open.metadata().ok()?.ino()).then_some(file)
    }

    /// Renames a spare file to `path`, if there is a spare one and `path` does not exist.
    fn take_spare(&self, path: &Path) {
        let Some((name, len)) = self.spares.lock().pop() else { return };
        match with_parent(path, || Ok(renameat_with(CWD, self.path(name), CWD, path, RenameFlags::NOREPLACE)?)) {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => self.spares.lock().push(name, len),
            // The spare file may never have been created.
            Err(_) => self.remove(name),
        }
    }

    /// How many bytes must be freed before `bytes` more can be written while [`reserve_bytes`] stay free.
    pub fn missing_bytes(&self, bytes: u64) -> u64 {
        (bytes + self.writing_bytes.load(Ordering::Acquire)).saturating_sub(self.free_bytes())
    }

    /// Makes [`Disk::missing_bytes`] count `bytes` as used until the result is dropped.
    pub fn reserve(&self, bytes: u64) -> DiskReservation<'_> {
        self.writing_bytes.fetch_add(bytes, Ordering::Relaxed);
        DiskReservation { disk: self, bytes }
    }

    /// How many bytes can be written while [`reserve_bytes`] stay free.
    pub fn free_bytes(&self) -> u64 {
        if self.health.is_disabled() {
            return 0;
        }
        // If the file system does not report its free space, writes fail when it is full.
        let Ok(found) = rustix::fs::statvfs(&self.dir) else { return u64::MAX };
        let (free, total) = (found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize);
        free.saturating_sub(reserve_bytes(total, self.keep_free_percent))
    }

    /// Keeps a file that is neither open nor mapped, so that new content can reuse it. Deletes it if the spare files
    /// would exceed `spare_bytes_max`.
    pub fn spare(&self, name: u64, len: u64, spare_bytes_max: u64) {
        {
            let mut spares = self.spares.lock();
            if takes_spare(len) && spares.bytes + len <= spare_bytes_max {
                spares.push(name, len);
                return;
            }
        }
        self.remove(name);
    }

    /// Deletes all spare files, and returns their size.
    pub fn remove_spares(&self) -> u64 {
        let spares = std::mem::take(&mut *self.spares.lock());
        spares.files.iter().for_each(|(name, _)| self.remove(*name));
        spares.bytes
    }

    /// Deletes a file. A failure wastes disk space until the next start.
    pub fn remove(&self, name: u64) {
        let path = self.path(name);
        if self.is_open()
            && let Err(error) = std::fs::remove_file(&path)
            && error.kind() != std::io::ErrorKind::NotFound
            && !self.health.is_disabled()
        {
            tracing::warn!(path = %path.display(), %error, "cannot delete an evicted file from the cache");
        }
    }

    /// Adds records to the index. After a failure, a restart does not find the files.
    pub fn complete(&self, records: &[IndexRecord], is_cached: impl Fn(&IndexRecord) -> bool) -> Result<()> {
        let Some((index, _)) = &self.opened else { return Ok(()) };
        index.append(records)?;
        index.rewrite_when_due(is_cached)
    }
}

/// Creates a content file, and its directory if that is missing. A cache directory that was deleted stays so.
fn with_parent<T>(path: &Path, create: impl Fn() -> std::io::Result<T>) -> std::io::Result<T> {
    match create() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => match path.parent().map(std::fs::create_dir) {
            Some(Err(error)) if error.kind() != std::io::ErrorKind::AlreadyExists => Err(error),
            _ => create(),
        },
        created => created,
    }
}

/// The size of the disk that holds a directory, which need not exist yet.
pub fn disk_bytes(directory: &Path) -> Result<u64> {
    let what = || format!("read the disk size of {}", directory.display());
    let path = std::path::absolute(directory).io(what)?;
    // A failed disk may not answer. A cache does not use it then.
    let disk = path.ancestors().find_map(|above| rustix::fs::statvfs(above).ok());
    let disk = disk.map_or_else(|| rustix::fs::statvfs(&path), Ok).io(what)?;
    Ok(disk.f_blocks.saturating_mul(disk.f_frsize))
}

/// Whether a file has this length and no other hard link, through which new content would be visible.
fn is_own(found: &Metadata, len: u64) -> bool {
    found.len() == len && found.nlink() == 1
}

/// Whether a file of this length can reuse a file that left the cache.
pub(super) fn takes_spare(len: u64) -> bool {
    len <= SPARE_BYTES_MAX
}

/// How much of a disk the cache leaves free, for written data that waits for the cluster and for other users of the
/// disk: 5 %, at most 1 GiB, unless [`KEEP_FREE_VARIABLE`] asks for more.
fn reserve_bytes(disk_bytes: u64, keep_free_percent: u64) -> u64 {
    (disk_bytes / 20).min(1 << 30).max(disk_bytes / 100 * keep_free_percent)
}

fn keep_free_percent(text: &str) -> Result<u64> {
    match text.strip_suffix('%').map(str::parse) {
        Some(Ok(percent @ 0..100)) => Ok(percent),
        _ if text.is_empty() => Ok(0),
        _ => Err(Error::new(ErrorKind::InvalidInput, format!("{KEEP_FREE_VARIABLE} is {text:?}: expected 0% to 99%"))),
    }
}

/// Frees the disk space of a part of a cache file. Returns false if the file system cannot.
pub(super) fn punch(file: &File, range: Range<u64>) -> bool {
    let flags = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(file, flags, range.start, range.end - range.start).is_ok()
}

/// Writes to a cache file at a position.
pub(super) fn write_at(file: &File, bytes: &[u8], offset: u64) -> Result<()> {
    file.write_all_at(bytes, offset).io(|| "write to the cache")
}

/// Writes the pieces of a whole chunk past the page cache.
pub(super) fn write_direct(file: &File, pieces: impl Iterator<Item = Bytes>, offset: u64) -> Result<()> {
    let (mut chunk, mut at) = (AlignedBuffer::take(super::CHUNK_BYTES as usize), 0);
    for piece in pieces {
        chunk[at..at + piece.len()].copy_from_slice(&piece);
        at += piece.len();
    }
    write_at(file, &chunk, offset)
}

/// Reads bytes that the kernel has in memory, without waiting for the disk (RWF_NOWAIT, preadv2(2)). Returns false if
/// that is not all of them.
pub(super) fn read_nonblocking(file: &File, out: &mut [u8], offset: u64) -> bool {
    let bytes = out.len();
    preadv2(file, &mut [IoSliceMut::new(out)], offset, ReadWriteFlags::NOWAIT).is_ok_and(|read| read == bytes)
}

/// Reads a range of a cache file. Fails with `Io` if the file ends before the range does.
pub(super) fn read_range(file: &File, range: Range<u64>) -> Result<Bytes> {
    let len = (range.end - range.start) as usize;
    buffer_pool::fill(len, |bytes| file.read_exact_at(bytes, range.start)).io(|| "read from the cache")
}

fn file_path(files: &Path, name: u64) -> PathBuf {
    files.join(format!("{:02x}", name & 0xff)).join(format!("{name:016x}"))
}

/// The path of a content file in the directory of a process.
pub(super) fn content_path(dir: &Path, name: u64) -> PathBuf {
    file_path(&dir.join("files"), name)
}

/// Four threads list the 256 directories of content. Programs wait for that when the server of a mount restarts.
const DIRECTORIES_PER_THREAD: usize = 64;

/// Frees all content that has no record, and returns the records whose content exists at its full length.
fn retain_recorded(files: &Path, records: Vec<IndexRecord>) -> Result<Vec<IndexRecord>> {
    let newest: FxHashMap<FileKey, usize> = records.iter().map(IndexRecord::key).zip(0..).collect();
    let without_chunks = records.iter().zip(0..).filter(|(record, _)| record.chunks.is_empty());
    let restarts: FxHashMap<FileKey, usize> = without_chunks.map(|(record, number)| (record.key(), number)).collect();
    let names: Vec<u64> = records.iter().map(|record| record.name).collect();
    let FoundContent { mut lengths, strays } = FoundContent::below(files)?;
    // The length of each segment, and the pages of its members.
    let mut segments: BTreeMap<u64, (u64, Vec<Range<u64>>)> = BTreeMap::new();
    let own_len = |name| lengths.get(&name).copied();
    let mut is_whole = |record: &IndexRecord| {
        if record.checksums.len() as u64 != record.len.div_ceil(super::CHUNK_BYTES) {
            return false;
        }
        let Some(place) = record.place else { return own_len(record.name) == Some(record.len) };
        let (len, members) =
            segments.entry(place.segment).or_insert_with(|| (own_len(place.segment).unwrap_or(0), Vec::new()));
        let pages = (1..=MEMBER_BYTES_MAX).contains(&record.len).then(|| place.pages(record.len));
        pages.filter(|pages| pages.end <= *len).map(|pages| members.push(pages)).is_some()
    };
    let kept: Vec<IndexRecord> = (records.into_iter().enumerate())
        .filter(|(number, record)| {
            let last = newest[&record.key()];
            if record.chunks.is_empty() {
                return last == *number && is_whole(record);
            }
            let is_current = names[last] == record.name && restarts.get(&record.key()).is_none_or(|it| it < number);
            is_current && record.len <= super::CACHED_FILE_BYTES_MAX && own_len(record.name) == Some(record.len)
        })
        .map(|(_, record)| record)
        .collect();
    for (name, (len, mut members)) in segments.into_iter().filter(|(_, (_, members))| !members.is_empty()) {
        members.sort_unstable_by_key(|pages| pages.start);
        let unused = uncovered(0..len, members);
        if !unused.is_empty() {
            let path = file_path(files, name);
            let file = File::options().write(true).open(&path).io(|| format!("open {}", path.display()))?;
            unused.into_iter().for_each(|range| _ = punch(&file, range));
        }
    }
    kept.iter().for_each(|record| _ = lengths.remove(&record.location().0));
    for path in lengths.into_keys().map(|name| file_path(files, name)).chain(strays) {
        std::fs::remove_file(&path).io(|| format!("remove {}", path.display()))?;
    }
    Ok(kept)
}

/// The files below `files`.
#[derive(Default)]
struct FoundContent {
    /// The length of each content file, by its name.
    lengths: FxHashMap<u64, u64>,
    /// Files with other names, or with hard links.
    strays: Vec<PathBuf>,
}

impl FoundContent {
    fn below(files: &Path) -> Result<FoundContent> {
        let directories = list(files)?;
        std::thread::scope(|scope| {
            let start = |share| std::thread::Builder::new().spawn_scoped(scope, move || FoundContent::within(share));
            let threads: Vec<_> = directories.chunks(DIRECTORIES_PER_THREAD).map(start).collect();
            let mut all = FoundContent::default();
            for thread in threads {
                let joined = thread.io(|| "start a thread that lists the cache")?.join();
                let FoundContent { lengths, strays } =
                    joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
                all.lengths.extend(lengths);
                all.strays.extend(strays);
            }
            Ok(all)
        })
    }

    fn within(directories: &[PathBuf]) -> Result<FoundContent> {
        let mut found = FoundContent::default();
        for directory in directories {
            let what = || format!("list {}", directory.display());
            let low_byte = directory.file_name().and_then(|name| parse_hex(name, 2));
            for entry in std::fs::read_dir(directory).io(what)? {
                let entry = entry.io(what)?;
                let name = parse_hex(&entry.file_name(), 16).filter(|name| Some(name & 0xff) == low_byte);
                match (name, entry.metadata()) {
                    (Some(name), Ok(it)) if it.is_file() && it.nlink() == 1 => _ = found.lengths.insert(name, it.len()),
                    _ => found.strays.push(entry.path()),
                }
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::super::index_file::record;
    use super::*;

    #[test]
    fn space_for_a_write_in_progress_is_not_free() {
        let dir = tempfile::tempdir().expect("directory");
        let (disk, _) = Disk::open(dir.path(), ClusterId(5)).expect("opened");
        let reservation = disk.reserve(1 << 60);
        assert!(disk.missing_bytes(1) > 0);
        drop(reservation);
        assert_eq!(disk.missing_bytes(1), 0);
    }

    #[test]
    fn the_environment_can_only_raise_the_free_part() {
        let reserve = |text| keep_free_percent(text).ok().map(|percent| reserve_bytes(100 << 30, percent) >> 30);
        assert_eq!(["", "0%", "20%"].map(reserve), [Some(1), Some(1), Some(20)]);
        assert_eq!(["20", "100%", "-1%", "1G"].map(reserve), [None; 4]);
    }

    #[test]
    fn evicted_files_are_reused() {
        let dir = tempfile::tempdir().expect("directory");
        let (disk, _) = Disk::open(dir.path(), ClusterId(5)).expect("opened");
        let number = |file: &File| file.metadata().expect("stat").ino();
        let first = number(&disk.make_file(1, 100).expect("made"));
        disk.complete(&[record(1, 100)], |_| true).expect("noted");
        disk.spare(1, 100, 150);
        disk.make_file(2, 60).expect("made");
        assert!(!disk.path(1).exists());
        assert_eq!(number(&disk.make_file(2, 60).expect("is there")), first);
        disk.make_file(8, 100).expect("made");
        disk.spare(8, 100, 150);
        disk.take_spare(&disk.path(2));
        assert_eq!(number(&disk.make_file(2, 60).expect("is there")), first, "it was created in the meantime");
        assert!(disk.path(8).exists() && disk.spares.lock().pop() == Some((8, 100)), "it waits for the next");
        disk.remove(8);
        disk.spare(2, 60, 150);
        let large = disk.make_file(3, SPARE_BYTES_MAX + 1).expect("made");
        assert_ne!(number(&large), first);
        disk.make_file(4, 100).expect("made");
        assert!(!disk.path(2).exists() && disk.path(4).exists());
        for name in [3, 4, 5] {
            disk.spare(name, disk.path(name).metadata().map_or(60, |found| found.len()), 150);
        }
        assert!(!disk.path(3).exists() && disk.path(4).exists(), "too large, and not");
        assert_eq!(disk.spares.lock().bytes, 100, "5 would be too much");
        disk.remove_spares();
        assert!(!disk.path(4).exists() && disk.spares.lock().bytes == 0);
        disk.spare(6, 50, 150);
        disk.make_file(7, 50).expect("made, as 6 never was");
        drop((large, disk));
        let (_, records) = Disk::open(dir.path(), ClusterId(5)).expect("opened again");
        assert!(records.is_empty(), "1 is not there any more: {records:?}");
    }

    #[test]
    fn a_file_with_a_hard_link_is_not_written() {
        let dir = tempfile::tempdir().expect("directory");
        let (disk, _) = Disk::open(dir.path(), ClusterId(5)).expect("opened");
        let link = dir.path().join("files/00/link");
        let files: Vec<File> = (0..3).map(|name| disk.make_file(name, 100).expect("made")).collect();
        write_at(&files[0], &[1; 100], 0).expect("written");
        std::fs::hard_link(disk.path(0), &link).expect("linked");
        assert_eq!(disk.open_file(0, 100).expect_err("is linked").kind(), ErrorKind::Corrupt);
        assert!(disk.open_nonblocking(0, 100).is_none() && disk.open_nonblocking(1, 100).is_some());
        // Written in place, and as a reused file.
        write_at(&disk.make_file(0, 100).expect("made anew"), &[2; 100], 0).expect("written");
        std::fs::hard_link(disk.path(1), dir.path().join("files/00/other")).expect("linked");
        disk.spare(1, 100, 1000);
        write_at(&disk.make_file(7, 100).expect("made anew"), &[3; 100], 0).expect("written");
        assert!(std::fs::read(&link).expect("reads") == [1; 100]);
        assert!(std::fs::read(dir.path().join("files/00/other")).expect("reads") == [0; 100]);
        disk.complete(&[record(2, 100)], |_| true).expect("noted");
        std::fs::hard_link(disk.path(2), dir.path().join("files/01/third")).expect("linked");
        drop(disk);
        let (_, records) = Disk::open(dir.path(), ClusterId(5)).expect("opened again");
        assert!(records.is_empty(), "{records:?}");
    }

    #[test]
    fn only_files_in_the_index_survive_a_restart() {
        let dir = tempfile::tempdir().expect("directory");
        let cluster = ClusterId(5);
        let (disk, records) = Disk::open(dir.path(), cluster).expect("opened");
        assert!(records.is_empty());
        for number in 0..4 {
            disk.make_file(number, 100).expect("made");
        }
        disk.complete(&[record(0, 100)], |_| true).expect("noted");
        disk.complete(&[record(1, 200)], |_| true).expect("noted");
        disk.complete(&[record(2, 100)], |_| true).expect("noted");
        drop(disk);
        // A crash in the middle of a record.
        let index = dir.path().join("index");
        let bytes = std::fs::read(&index).expect("read");
        std::fs::write(&index, &bytes[..bytes.len() - 1]).expect("cut");

        let (disk, records) = Disk::open(dir.path(), cluster).expect("opened again");
        assert_eq!(records, [record(0, 100)], "1 has another length, 2 is half a record, 3 was never complete");
        assert!(disk.path(0).exists());
        (1..4).for_each(|number| assert!(!disk.path(number).exists(), "{number}"));
        drop(disk);
        let (disk, records) = Disk::open(dir.path(), ClusterId(6)).expect("another cluster");
        assert!(records.is_empty() && !disk.path(0).exists());
    }

    #[test]
    fn a_restart_deletes_what_only_resembles_content() {
        let dir = tempfile::tempdir().expect("directory");
        let (disk, _) = Disk::open(dir.path(), ClusterId(5)).expect("opened");
        let records = [0xab, 0x1ff, 0x40, 0x80].map(|number| record(number, 100));
        records.iter().for_each(|record| _ = disk.make_file(record.name, 100).expect("made"));
        disk.complete(&records, |_| true).expect("noted");
        let strays = ["00/00000000000000ab", "ab/00000000000000AB", "ab/ab", "80/0000000000000080"];
        let strays = strays.map(|name| dir.path().join("files").join(name));
        strays.iter().for_each(|path| std::fs::write(path, [0; 100]).expect("written"));
        std::fs::hard_link(disk.path(0x80), dir.path().join("mount.log")).expect("linked");
        drop(disk);
        assert_eq!(Disk::open(dir.path(), ClusterId(5)).expect("opened again").1, records[..3]);
        assert!(strays.iter().all(|path| !path.exists()));
    }

    #[test]
    fn a_cache_with_a_lost_or_damaged_index_starts_empty() {
        let damages = |index: &[u8]| {
            let flipped = [&[index[0] ^ 1], &index[1..]].concat();
            [Vec::new(), vec![0; index.len()], flipped, index[..5].to_vec(), index[..20].to_vec()]
        };
        for number in 0..5 {
            let dir = tempfile::tempdir().expect("directory");
            let (disk, _) = Disk::open(dir.path(), ClusterId(1)).expect("opened");
            disk.make_file(0, 100).expect("made");
            disk.complete(&[record(0, 100)], |_| true).expect("noted");
            drop(disk);
            std::fs::create_dir(dir.path().join("recover")).expect("made");
            let (index, kept) = (dir.path().join("index"), dir.path().join("recover/1.data"));
            std::fs::write(&kept, "not stored").expect("written");
            let damaged = &damages(&std::fs::read(&index).expect("read"))[number];
            std::fs::write(&index, damaged).expect("damaged");
            let (disk, records) =
                Disk::open(dir.path(), ClusterId(1)).unwrap_or_else(|error| panic!("{number}: {error}"));
            assert!(records.is_empty() && !disk.path(0).exists() && kept.exists(), "{number}");
        }
        // A power cut left only an empty index.
        let dir = tempfile::tempdir().expect("directory");
        std::fs::write(dir.path().join("index"), "").expect("written");
        Disk::open(dir.path(), ClusterId(1)).expect("opened");
    }
}
