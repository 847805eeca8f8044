//! Lists, reads and removes the entries of a directory `recover`. Any process may do that, without a client.

use super::queue_mark::{MARK_EXTENSION, MarkRecord};
use super::record::{
    RECORD_BYTES_MAX, RangeLocation, RecoveryRecord, SAVED_PART_BYTES_MAX, SavedRange, decode, is_loss,
};
use crate::cache;
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::{InodeId, Version};
use bytes::{Bytes, BytesMut};
use std::ffi::OsStr;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use torchfs_protocol::meta::{Name, Timestamp, WRITE_BACK_INODE};
use torchfs_protocol::private_dir;

pub(super) const DIRECTORY: &str = "recover";

/// A write that could not be committed. See [`unsaved_writes`].
#[derive(Clone, Debug)]
pub struct UnsavedWrite {
    directory: PathBuf,
    pub(super) id: String,
    pub(in crate::client) record: RecoveryRecord,
    /// Allocated size on disk.
    pub(super) bytes: u64,
    /// Set if the changes are lost: the directories of a queue, or none for a file.
    lost_in: Option<Vec<InodeId>>,
    lost_programs: Option<Vec<u64>>,
}

/// The file whose removal ends a refused or lost queue.
#[derive(Clone, Debug)]
pub(in crate::client) struct RecoveryEntry {
    pub id: String,
    path: PathBuf,
}

impl RecoveryEntry {
    pub fn at(path: PathBuf) -> RecoveryEntry {
        RecoveryEntry { id: path.file_stem().unwrap_or_default().to_string_lossy().into_owned(), path }
    }

    /// Blocks on the disk. A disk that fails ends no queue.
    pub fn is_gone(&self) -> bool {
        self.path.try_exists().is_ok_and(|exists| !exists)
    }

    /// Blocks on the disk.
    pub fn remove(&self) -> Result<()> {
        private_dir::remove_file(&self.path)
    }
}

/// A record that cannot be read: damaged, or written by another release.
#[derive(Clone, Debug)]
pub struct DamagedRecord {
    directory: PathBuf,
    id: String,
    error: Error,
}

impl DamagedRecord {
    /// Identifies the record within its cache directory.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The reason it cannot be read.
    pub fn error(&self) -> &Error {
        &self.error
    }

    /// The file with the written bytes at their offsets.
    pub fn data_path(&self) -> PathBuf {
        path(&self.directory, &self.id, "data")
    }

    /// Deletes the record and its data permanently. Blocks on the disk.
    ///
    /// # Errors
    /// Errors of the operating system. A missing file is not an error.
    pub fn remove(&self) -> Result<()> {
        remove(&self.directory, &self.id)
    }
}

/// Lists the saved writes in a cache directory, the oldest first. [`damaged_records`] lists unreadable records. Blocks
/// on the disk.
///
/// # Errors
/// Errors of the operating system. A missing directory is not an error.
pub fn unsaved_writes(cache_dir: &Path) -> Result<Vec<UnsavedWrite>> {
    let mut found: Vec<UnsavedWrite> = all_records(cache_dir)?.into_iter().flatten().collect();
    found.sort_by_key(|unsaved| (unsaved.record.at, unsaved.id.clone()));
    Ok(found)
}

/// Lists the records in a cache directory that cannot be read. Blocks on the disk.
pub fn damaged_records(cache_dir: &Path) -> Result<Vec<DamagedRecord>> {
    Ok(all_records(cache_dir)?.into_iter().filter_map(Result::err).collect())
}

fn all_records(cache_dir: &Path) -> Result<Vec<Result<UnsavedWrite, DamagedRecord>>> {
    let lists: Result<Vec<_>> =
        cache::instance_dirs(cache_dir).iter().map(|directory| records(&directory.join(DIRECTORY))).collect();
    Ok(lists?.into_iter().flatten().collect())
}

/// Reads all records of a directory, the oldest first.
pub(super) fn records(directory: &Path) -> Result<Vec<Result<UnsavedWrite, DamagedRecord>>> {
    let mut found = Vec::new();
    for path in private_dir::list(directory)? {
        if has_id(&path)
            && path.extension().is_some_and(|extension| extension == "record" || extension == MARK_EXTENSION)
            && let Some(unsaved) = UnsavedWrite::read(directory, &path).transpose()
        {
            found.push(unsaved);
        }
    }
    found.sort_by_key(|unsaved| unsaved.as_ref().ok().map(|unsaved| (unsaved.record.at, unsaved.id.clone())));
    Ok(found)
}

impl UnsavedWrite {
    /// Returns `None` if the record was removed in the meantime, and for a dirty marker that is no lost queue.
    fn read(directory: &Path, path: &Path) -> Result<Option<UnsavedWrite>, DamagedRecord> {
        let id = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let damaged = |error| DamagedRecord { directory: directory.to_owned(), id: id.clone(), error };
        if path.extension().is_some_and(|extension| extension == MARK_EXTENSION) {
            let mark = MarkRecord::read_lost(path).map_err(damaged)?;
            return Ok(mark.map(|mark| UnsavedWrite::of_mark(directory, id, mark)));
        }
        let Some(bytes) = private_dir::read_bounded(path, RECORD_BYTES_MAX).map_err(damaged)? else { return Ok(None) };
        let record = decode(&bytes).map_err(|error| damaged(error.context(path.display())))?;
        let lost_in = is_loss(&bytes).then(Vec::new);
        let mut unsaved =
            UnsavedWrite { directory: directory.to_owned(), id, record, bytes: 0, lost_in, lost_programs: None };
        unsaved.bytes = std::fs::metadata(unsaved.path("data")).map_or(0, |found| found.blocks() * 512);
        Ok(Some(unsaved))
    }

    pub(super) fn of_mark(directory: &Path, id: String, mark: MarkRecord) -> UnsavedWrite {
        let MarkRecord { cluster, pid, since, directories, cause, programs } = mark;
        let record = RecoveryRecord {
            cluster,
            ino: WRITE_BACK_INODE,
            name: Name::new("lost changes").ok().map(|name| (InodeId::ROOT, name)),
            version: Version::NEW,
            visible: 0,
            size: 0,
            at: since,
            pid,
            why: cause.unwrap_or_else(|| format!("process {pid} ended before its queue was committed")),
            parts: Vec::new(),
        };
        UnsavedWrite {
            directory: directory.to_owned(),
            id,
            record,
            bytes: 0,
            lost_in: Some(directories),
            lost_programs: programs,
        }
    }

    pub(in crate::client) fn entry(&self) -> RecoveryEntry {
        RecoveryEntry::at(self.path(if self.is_lost() && self.is_queue() { MARK_EXTENSION } else { "record" }))
    }

    pub(in crate::client) fn path(&self, extension: &str) -> PathBuf {
        path(&self.directory, &self.id, extension)
    }

    /// Identifies the write within its cache directory.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The file that was written to.
    pub fn ino(&self) -> InodeId {
        self.record.ino
    }

    /// Whether these are the changes of a write-back queue, and not writes to one file. Its name then counts them.
    pub fn is_queue(&self) -> bool {
        self.record.ino == WRITE_BACK_INODE
    }

    /// Whether the changes were not saved: their process was killed, or the disk was full. The changes of a
    /// [queue](UnsavedWrite::is_queue) [since then](UnsavedWrite::at) may be missing in the cluster. It can only be removed.
    pub fn is_lost(&self) -> bool {
        self.lost_in.is_some()
    }

    /// The changes of a [lost](UnsavedWrite::is_lost) queue were in these directories. The cluster may lack some of
    /// them. A queue of release 0.3 names up to 64 directories at or above its changes.
    pub fn lost_in(&self) -> &[InodeId] {
        self.lost_in.as_deref().unwrap_or_default()
    }

    /// The programs of a lost queue. With `None`, its directories are not complete either.
    pub(in crate::client) fn lost_programs(&self) -> Option<&[u64]> {
        self.lost_programs.as_deref()
    }

    /// A name of the file with the inode of its directory, if known.
    pub fn name(&self) -> Option<&(InodeId, Name)> {
        self.record.name.as_ref()
    }

    /// The version of the file that the write was based on.
    pub fn version(&self) -> Version {
        self.record.version
    }

    /// The size of the file after this write.
    pub fn size(&self) -> u64 {
        self.record.size
    }

    /// Number of bytes written.
    pub fn written_bytes(&self) -> u64 {
        self.record.written_bytes()
    }

    /// Whether all written ranges lie behind the visible part of the old version: an append, or the content of an empty
    /// file.
    pub fn is_append(&self) -> bool {
        let parts = &self.record.parts;
        !parts.is_empty() && parts.iter().all(|part| part.start >= self.record.visible)
    }

    /// The time at which it was saved. For a lost queue, the time since which it was not empty.
    pub fn at(&self) -> Timestamp {
        self.record.at
    }

    /// The process that could not commit it.
    pub fn pid(&self) -> u32 {
        self.record.pid
    }

    /// The error of the commit.
    pub fn why(&self) -> &str {
        &self.record.why
    }

    /// Deletes the saved write permanently. Blocks on the disk.
    ///
    /// # Errors
    /// Errors of the operating system. A missing file is not an error.
    pub fn remove(&self) -> Result<()> {
        remove(&self.directory, &self.id)
    }

    /// Reads what `RecoveryStore::save_bytes` has saved. Blocks on the disk.
    pub(in crate::client) fn read_all(&self) -> Result<Vec<u8>> {
        let read = |part: &SavedRange| match part.location {
            RangeLocation::DataFile { crc32c } => self.read_saved(part.start..part.end, crc32c),
            _ => Err(Error::new(ErrorKind::Corrupt, format!("a part of {} is not in its data file", self.id))),
        };
        Ok(self.record.parts.iter().map(read).collect::<Result<Vec<_>>>()?.concat())
    }

    /// Reads a range that is in the data file. Blocks on the disk.
    /// Fails with `Corrupt` if the checksum does not match.
    pub(in crate::client) fn read_saved(&self, range: Range<u64>, crc32c: u32) -> Result<Bytes> {
        let path = self.path("data");
        let file = File::open(&path).io(|| format!("open {}", path.display()))?;
        let mut bytes = BytesMut::zeroed((range.end - range.start).min(SAVED_PART_BYTES_MAX) as usize);
        let is_cut = match file.read_exact_at(&mut bytes, range.start) {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => true,
            read => read.map(|()| false).io(|| format!("read {}", path.display()))?,
        };
        if is_cut || bytes.len() as u64 != range.end - range.start || crc32c::crc32c(&bytes) != crc32c {
            let message = format!("{} is damaged at {}", path.display(), range.start);
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(bytes.freeze())
    }
}

/// Whether the file name has the form of a record id.
pub(super) fn has_id(path: &Path) -> bool {
    let is_id = |stem: &str| stem.len() == 8 && stem.bytes().all(|byte| byte.is_ascii_hexdigit());
    path.file_stem().and_then(OsStr::to_str).is_some_and(is_id)
}

pub(super) fn path(directory: &Path, id: &str, extension: &str) -> PathBuf {
    directory.join(format!("{id}.{extension}"))
}

pub(super) fn remove(directory: &Path, id: &str) -> Result<()> {
    // The record goes first: without it the other files are incomplete and removed at the next start.
    let extensions = ["record", MARK_EXTENSION, "data", "new", "progress"];
    extensions.iter().try_for_each(|extension| private_dir::remove_file(&path(directory, id, extension)))
}
