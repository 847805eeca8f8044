//! [`RecoveryStore`]: writes that could not be committed, saved in the cache directory until a user recovers them.
//!
//! ```text
//! recover/<id>.data      the written bytes at their offsets in the file; sparse
//! recover/<id>.record    the written ranges, the file and the error
//! recover/<id>.progress  the changes of a queue that `recover` has stored so far
//! recover/<id>.queue     a [`QueueMark`]; once its process has ended, a lost queue
//! ```
//! The record is written last and renamed into place, and both files are synced, so each record that exists is
//! complete. The total size is limited; the oldest writes are removed first.

use super::overlay::{FilePiece, PieceSource};
use super::queue_mark::{MARK_EXTENSION, MarkRecord, QueueMark};
use super::record_frame;
use super::staging::Staging;
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::{ClusterId, InodeId, Version};
use crate::layout::Stripe;
use crate::meta::{Name, Timestamp, WRITE_BACK_INODE};
use crate::{cache, private_dir};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

const DIRECTORY: &str = "recover";

const MAGIC: &[u8; 8] = b"TFSASIDE";

/// Longest record: a file with a million small written ranges.
const RECORD_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Bytes that are copied and checksummed together.
const SAVED_PART_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Describes a saved write. Serialised into the record file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecoveryRecord {
    pub cluster: ClusterId,
    pub ino: InodeId,
    /// A name of the file, with the inode of its directory.
    pub name: Option<(InodeId, Name)>,
    /// The version of the file that the write was based on.
    pub version: Version,
    /// Bytes of that version, from its start, that are still visible.
    pub visible: u64,
    pub size: u64,
    pub at: Timestamp,
    /// The process that wrote the data.
    pub pid: u32,
    pub why: String,
    pub parts: Vec<SavedRange>,
}

/// A written range of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedRange {
    pub start: u64,
    pub end: u64,
    pub location: RangeLocation,
}

/// The location of its bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum RangeLocation {
    /// In the data file, at the same offset as in the file.
    DataFile { crc32c: u32 },
    /// In a stripe that no commit refers to, starting at `at`.
    Stripe { stripe: Stripe, at: u32 },
    /// Zeros, stored nowhere.
    Hole,
}

/// A write that could not be committed. See [`unsaved_writes`].
#[derive(Clone, Debug)]
pub struct UnsavedWrite {
    directory: PathBuf,
    id: String,
    pub(super) record: RecoveryRecord,
    /// Allocated size on disk.
    bytes: u64,
    /// The directories of a lost queue.
    lost_in: Option<Vec<InodeId>>,
}

/// The file whose removal settles a queue.
#[derive(Clone, Debug)]
pub(super) struct RecoveryEntry {
    pub id: String,
    path: PathBuf,
}

impl RecoveryEntry {
    pub fn at(path: PathBuf) -> RecoveryEntry {
        RecoveryEntry { id: path.file_stem().unwrap_or_default().to_string_lossy().into_owned(), path }
    }

    /// Blocks on the disk. A disk that fails settles nothing.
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
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The reason it cannot be read.
    #[must_use]
    pub fn error(&self) -> &Error {
        &self.error
    }

    /// The file with the written bytes at their offsets.
    #[must_use]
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
///
/// # Errors
/// Errors of the operating system.
pub fn damaged_records(cache_dir: &Path) -> Result<Vec<DamagedRecord>> {
    Ok(all_records(cache_dir)?.into_iter().filter_map(Result::err).collect())
}

fn all_records(cache_dir: &Path) -> Result<Vec<Result<UnsavedWrite, DamagedRecord>>> {
    let lists: Result<Vec<_>> =
        cache::instance_dirs(cache_dir).iter().map(|directory| records(&directory.join(DIRECTORY))).collect();
    Ok(lists?.into_iter().flatten().collect())
}

/// Reads all records of a directory, the oldest first.
fn records(directory: &Path) -> Result<Vec<Result<UnsavedWrite, DamagedRecord>>> {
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
    /// Returns `None` if the record was removed in the meantime, and for a mark that is no lost queue.
    fn read(directory: &Path, path: &Path) -> Result<Option<UnsavedWrite>, DamagedRecord> {
        let id = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let damaged = |error| DamagedRecord { directory: directory.to_owned(), id: id.clone(), error };
        if path.extension().is_some_and(|extension| extension == MARK_EXTENSION) {
            let mark = MarkRecord::read_lost(path).map_err(damaged)?;
            return Ok(mark.map(|mark| UnsavedWrite::of_mark(directory, id, mark)));
        }
        let Some(bytes) = private_dir::read_bounded(path, RECORD_BYTES_MAX).map_err(damaged)? else { return Ok(None) };
        let record = decode(&bytes).map_err(|error| damaged(error.context(path.display())))?;
        let mut unsaved = UnsavedWrite { directory: directory.to_owned(), id, record, bytes: 0, lost_in: None };
        unsaved.bytes = std::fs::metadata(unsaved.path("data")).map_or(0, |found| found.blocks() * 512);
        Ok(Some(unsaved))
    }

    fn of_mark(directory: &Path, id: String, mark: MarkRecord) -> UnsavedWrite {
        let MarkRecord { cluster, pid, since, directories, cause } = mark;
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
        UnsavedWrite { directory: directory.to_owned(), id, record, bytes: 0, lost_in: Some(directories) }
    }

    pub(super) fn entry(&self) -> RecoveryEntry {
        RecoveryEntry::at(self.path(if self.is_lost() { MARK_EXTENSION } else { "record" }))
    }

    pub(super) fn path(&self, extension: &str) -> PathBuf {
        path(&self.directory, &self.id, extension)
    }

    /// Identifies the write within its cache directory.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// The file that was written to.
    #[must_use]
    pub fn ino(&self) -> InodeId {
        self.record.ino
    }

    /// Whether these are the changes of a write-back queue, and not writes to one file. Its name then counts them.
    #[must_use]
    pub fn is_queue(&self) -> bool {
        self.record.ino == WRITE_BACK_INODE
    }

    /// Whether this is a [queue](UnsavedWrite::is_queue) whose changes were not saved: its process was killed, or the
    /// disk was full. Changes [since then](UnsavedWrite::at) may be missing in the cluster. It can only be removed.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lost_in.is_some()
    }

    /// The changes of a [lost](UnsavedWrite::is_lost) queue were in or below these directories. It names the first 64.
    #[must_use]
    pub fn lost_in(&self) -> &[InodeId] {
        self.lost_in.as_deref().unwrap_or_default()
    }

    /// A name of the file with the inode of its directory, if known.
    #[must_use]
    pub fn name(&self) -> Option<&(InodeId, Name)> {
        self.record.name.as_ref()
    }

    /// The version of the file that the write was based on.
    #[must_use]
    pub fn version(&self) -> Version {
        self.record.version
    }

    /// The size of the file after this write.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.record.size
    }

    /// Number of bytes written.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.record.parts.iter().map(|part| part.end - part.start).sum()
    }

    /// Whether all written ranges lie behind the visible part of the old version: an append, or the content of an empty
    /// file.
    #[must_use]
    pub fn is_append(&self) -> bool {
        let parts = &self.record.parts;
        !parts.is_empty() && parts.iter().all(|part| part.start >= self.record.visible)
    }

    /// The time at which it was saved. For a lost queue, the time since which it was not empty.
    #[must_use]
    pub fn at(&self) -> Timestamp {
        self.record.at
    }

    /// The process that could not commit it.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.record.pid
    }

    /// The error of the commit.
    #[must_use]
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

    /// Reads what [`RecoveryStore::save_bytes`] has saved. Blocks on the disk.
    pub(super) fn read_all(&self) -> Result<Vec<u8>> {
        let read = |part: &SavedRange| match part.location {
            RangeLocation::DataFile { crc32c } => self.read_saved(part.start..part.end, crc32c),
            _ => Err(Error::new(ErrorKind::Corrupt, format!("a part of {} is not in its data file", self.id))),
        };
        Ok(self.record.parts.iter().map(read).collect::<Result<Vec<_>>>()?.concat())
    }

    /// Reads a range that is in the data file. Blocks on the disk.
    ///
    /// # Errors
    /// `Corrupt` if the checksum does not match.
    pub(super) fn read_saved(&self, range: Range<u64>, crc32c: u32) -> Result<Bytes> {
        let path = self.path("data");
        let file = File::open(&path).io(|| format!("open {}", path.display()))?;
        let mut bytes = BytesMut::zeroed((range.end - range.start).min(SAVED_PART_BYTES_MAX) as usize);
        file.read_exact_at(&mut bytes, range.start).io(|| format!("read {}", path.display()))?;
        if bytes.len() as u64 != range.end - range.start || crc32c::crc32c(&bytes) != crc32c {
            let message = format!("{} is damaged at {}", path.display(), range.start);
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(bytes.freeze())
    }
}

/// Writes a data file, and returns its parts.
type FillDataFile<'a> = dyn Fn(&File, &Path) -> Result<Vec<SavedRange>> + 'a;

/// Stores writes that a client could not commit.
#[derive(Debug)]
pub(super) struct RecoveryStore {
    cache_dir: PathBuf,
    directory: PathBuf,
    pub limit_bytes: u64,
    pub cluster: ClusterId,
    pub mark: Arc<QueueMark>,
    /// The queues of this cluster that were saved or lost when the store was opened. They include those of the other
    /// instances of the cache directory, because a process may get another instance than its predecessor.
    pub inherited: Vec<UnsavedWrite>,
    cache_root: PathBuf,
    turn: Mutex<()>,
    /// Files that may have saved writes. Most clients have none, and skip the disk when a file is deleted.
    files: Mutex<HashSet<InodeId>>,
}

impl RecoveryStore {
    /// Opens the store in a cache directory that only this process uses. Removes incomplete files of earlier processes.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn open(cache_dir: &Path, limit_bytes: u64, cluster: ClusterId) -> Result<RecoveryStore> {
        let directory = cache_dir.join(DIRECTORY);
        for path in private_dir::list(&directory)?.iter().filter(|path| is_unfinished(path)) {
            private_dir::remove_file(path)?;
        }
        // Other processes use this path, with other working directories.
        let cache_dir = std::path::absolute(cache_dir).io(|| cache_dir.display().to_string())?;
        let ours = records(&directory)?.into_iter().flatten().filter(|unsaved| unsaved.record.cluster == cluster);
        let files = Mutex::new(ours.map(|unsaved| unsaved.record.ino).collect());
        let (directory, cache_root) = (cache_dir.join(DIRECTORY), cache::root_of_instance(&cache_dir).to_owned());
        let mut inherited = unsaved_writes(&cache_root)?;
        inherited.retain(|unsaved| unsaved.is_queue() && unsaved.record.cluster == cluster);
        let (mark, turn) = (Arc::new(QueueMark::open(&directory, cluster)?), Mutex::default());
        Ok(RecoveryStore { cache_dir, directory, limit_bytes, cluster, mark, inherited, cache_root, turn, files })
    }

    /// The cache directory that this process shares with others.
    pub fn cache_root(&self) -> &Path {
        &self.cache_root
    }

    /// The cache directory.
    pub fn cache_dir(&self) -> &Path {
        &self.cache_dir
    }

    /// Saves written pieces of a file and returns their id. Removes the oldest writes to make room. Blocks on the disk.
    ///
    /// # Errors
    /// `TooLarge` if the pieces alone exceed the limit; otherwise errors of the operating system.
    pub fn save(&self, staging: &Staging, record: RecoveryRecord, pieces: &[FilePiece]) -> Result<String> {
        let bytes = pieces.iter().filter(|piece| is_staged(piece)).map(FilePiece::len).sum();
        self.save_with(staging, record, bytes, &|file, path| {
            pieces.iter().flat_map(split_piece).map(|piece| save_piece(file, path, piece)).collect()
        })
    }

    /// As [`RecoveryStore::save`], for bytes that are in memory.
    pub fn save_bytes(&self, staging: &Staging, record: RecoveryRecord, bytes: &[u8]) -> Result<String> {
        self.save_with(staging, record, bytes.len() as u64, &|file, path| {
            file.write_all_at(bytes, 0).io(|| format!("write {}", path.display()))?;
            let starts = (0..).step_by(SAVED_PART_BYTES_MAX as usize);
            let range = |(start, part): (u64, &[u8])| SavedRange {
                start,
                end: start + part.len() as u64,
                location: RangeLocation::DataFile { crc32c: crc32c::crc32c(part) },
            };
            Ok(starts.zip(bytes.chunks(SAVED_PART_BYTES_MAX as usize)).map(range).collect())
        })
    }

    /// The entry of a saved write.
    pub fn entry(&self, id: &str) -> RecoveryEntry {
        RecoveryEntry::at(path(&self.directory, id, "record"))
    }

    fn save_with(
        &self,
        staging: &Staging,
        mut record: RecoveryRecord,
        bytes: u64,
        fill: &FillDataFile<'_>,
    ) -> Result<String> {
        let _turn = self.turn.lock();
        private_dir::make_private(&self.directory)?;
        self.make_room(bytes)?;
        self.files.lock().insert(record.ino);
        let id = format!("{:08x}", rand::random::<u32>());
        let saved = staging.with_room(0, || self.write(&id, &mut record, fill));
        if saved.is_err() {
            // If this fails, the next start removes the incomplete files.
            drop(remove(&self.directory, &id));
        }
        saved.map(|()| id)
    }

    /// Whether the file may have saved writes.
    pub fn may_contain(&self, ino: InodeId) -> bool {
        self.files.lock().contains(&ino)
    }

    /// Deletes all saved writes of a file of this cluster. Files of other clusters may have the same inode number.
    /// Blocks on the disk.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn remove_writes_of(&self, ino: InodeId) -> Result<()> {
        let _turn = self.turn.lock();
        self.files.lock().remove(&ino);
        let found = records(&self.directory)?.into_iter().flatten();
        let is_of_file = |unsaved: &UnsavedWrite| (unsaved.record.cluster, unsaved.record.ino) == (self.cluster, ino);
        found.filter(is_of_file).try_for_each(|unsaved| unsaved.remove())
    }

    /// Deletes a saved write.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn remove(&self, id: &str) -> Result<()> {
        remove(&self.directory, id)
    }

    fn make_room(&self, bytes: u64) -> Result<()> {
        if bytes > self.limit_bytes {
            let message = format!("{bytes} bytes exceed the limit of {} for saved writes", self.limit_bytes);
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        // Unreadable records do not prevent saving.
        let found: Vec<UnsavedWrite> = records(&self.directory)?.into_iter().flatten().collect();
        let mut total: u64 = found.iter().map(|unsaved| unsaved.bytes).sum();
        // A queue stays until a user settles it: removing it would end the errors of programs.
        for unsaved in found.into_iter().filter(|unsaved| !unsaved.is_queue()) {
            if total + bytes <= self.limit_bytes {
                break;
            }
            total -= unsaved.bytes;
            unsaved.remove()?;
            let (id, ino) = (&unsaved.id, unsaved.record.ino);
            tracing::warn!("removed the saved write {id} of file {ino} to make room for a newer one");
        }
        Ok(())
    }

    fn write(&self, id: &str, record: &mut RecoveryRecord, fill: &FillDataFile<'_>) -> Result<()> {
        let path = path(&self.directory, id, "data");
        let file = File::create(&path).io(|| format!("make {}", path.display()))?;
        record.parts = fill(&file, &path)?;
        file.sync_all().io(|| format!("sync {}", path.display()))?;
        self.write_record(id, &encode(record)?)
    }

    fn write_record(&self, id: &str, bytes: &[u8]) -> Result<()> {
        private_dir::replace_file(&path(&self.directory, id, "record"), &path(&self.directory, id, "new"), bytes)
    }
}

/// Whether a path is named like a data file or new record that was not completed. Other files must not be removed.
fn is_unfinished(path: &Path) -> bool {
    has_id(path)
        && path
            .extension()
            .is_some_and(|extension| extension == "data" || extension == "new" || extension == "progress")
        && !path.with_extension("record").exists()
}

/// Whether the file name has the form of a record id.
fn has_id(path: &Path) -> bool {
    let is_id = |stem: &str| stem.len() == 8 && stem.bytes().all(|byte| byte.is_ascii_hexdigit());
    path.file_stem().and_then(OsStr::to_str).is_some_and(is_id)
}

fn path(directory: &Path, id: &str, extension: &str) -> PathBuf {
    directory.join(format!("{id}.{extension}"))
}

fn remove(directory: &Path, id: &str) -> Result<()> {
    // The record goes first: without it the other files are incomplete and removed at the next start.
    let extensions = ["record", MARK_EXTENSION, "data", "new", "progress"];
    extensions.iter().try_for_each(|extension| private_dir::remove_file(&path(directory, id, extension)))
}

fn is_staged(piece: &FilePiece) -> bool {
    matches!(piece.source, PieceSource::Staged { .. } | PieceSource::Sending { .. })
}

fn split_piece(piece: &FilePiece) -> impl Iterator<Item = FilePiece> {
    let (range, step) = (piece.range.clone(), if is_staged(piece) { SAVED_PART_BYTES_MAX } else { u64::MAX });
    let starts = std::iter::successors(Some(range.start), move |at| at.checked_add(step));
    let starts = starts.take_while(move |at| *at < range.end);
    starts.map(move |start| piece.slice(&(start..start.saturating_add(step))))
}

fn save_piece(file: &File, path: &Path, piece: FilePiece) -> Result<SavedRange> {
    let Range { start, end } = piece.range;
    let location = match piece.source {
        PieceSource::Staged { block, at } | PieceSource::Sending { block, at, .. } => {
            let mut bytes = vec![0; (end - start) as usize];
            block.read(at as usize, &mut bytes)?;
            file.write_all_at(&bytes, start).io(|| format!("write {}", path.display()))?;
            RangeLocation::DataFile { crc32c: crc32c::crc32c(&bytes) }
        }
        PieceSource::Sent { stripe, at, .. } => RangeLocation::Stripe { stripe: Arc::unwrap_or_clone(stripe), at },
        PieceSource::Hole { .. } => RangeLocation::Hole,
    };
    Ok(SavedRange { start, end, location })
}

fn encode(record: &RecoveryRecord) -> Result<Vec<u8>> {
    record_frame::encode(MAGIC, record)
}

fn decode(bytes: &[u8]) -> Result<RecoveryRecord> {
    let (record, rest): (RecoveryRecord, _) = record_frame::decode(MAGIC, bytes)?;
    if rest.is_empty() && are_valid_ranges(&record.parts) { Ok(record) } else { Err(record_frame::damaged()) }
}

/// Whether the parts are sorted, do not overlap, and fit into their stripes.
fn are_valid_ranges(parts: &[SavedRange]) -> bool {
    let has_room = |part: &SavedRange| match &part.location {
        RangeLocation::Stripe { stripe, at } => {
            part.end - part.start <= u64::from(stripe.shape.data_bytes.saturating_sub(*at))
        }
        RangeLocation::DataFile { .. } | RangeLocation::Hole => true,
    };
    parts.iter().all(|part| part.start < part.end && has_room(part))
        && parts.is_sorted_by(|one, next| one.end <= next.start)
}

/// The current time and process id, for a new record.
pub(super) fn time_and_pid() -> (Timestamp, u32) {
    (SystemTime::now().into(), std::process::id())
}

#[cfg(test)]
mod tests {
    use super::record_frame::{FORMAT_VERSION, HEADER_BYTES};
    use super::*;
    use torchfs_corpus::Corpus;

    #[test]
    fn opening_removes_incomplete_records_but_no_other_files() {
        let dir = tempfile::tempdir().expect("directory");
        let recover = dir.path().join(DIRECTORY);
        std::fs::create_dir_all(recover.join("directory")).expect("mkdir");
        let names = ["0123abcd.data", "0123abcd.new", "photo.jpg", "results.data", "0123abce.txt"];
        names.iter().for_each(|name| std::fs::write(recover.join(name), "x").expect("writes"));
        RecoveryStore::open(dir.path(), 1 << 20, ClusterId(1)).expect("opens");
        let left: Vec<bool> = names.iter().map(|name| recover.join(name).exists()).collect();
        assert_eq!(left, [false, false, true, true, true]);
    }

    fn record() -> RecoveryRecord {
        RecoveryRecord {
            cluster: ClusterId(1),
            ino: InodeId(2),
            name: Some((InodeId(1), Name::new("f").expect("a name"))),
            version: Version(3),
            visible: 4,
            size: 5,
            at: Timestamp::default(),
            pid: 6,
            why: "no reason".to_owned(),
            parts: vec![SavedRange { start: 0, end: 5, location: RangeLocation::DataFile { crc32c: 7 } }],
        }
    }

    #[test]
    fn deleting_a_file_keeps_saved_writes_of_other_clusters() {
        let dir = tempfile::tempdir().expect("directory");
        private_dir::make_private(&dir.path().join(DIRECTORY)).expect("makes");
        let open = |cluster| RecoveryStore::open(dir.path(), 1 << 20, ClusterId(cluster)).expect("opens");
        open(1).write_record("00000001", &encode(&record()).expect("encodes")).expect("writes");
        let (one, other) = (open(1), open(2));
        assert!(one.may_contain(InodeId(2)) && !other.may_contain(InodeId(2)));
        let count = || records(&dir.path().join(DIRECTORY)).expect("lists").len();
        other.remove_writes_of(InodeId(2)).expect("removes nothing");
        assert_eq!(count(), 1);
        one.remove_writes_of(InodeId(2)).expect("removes");
        assert_eq!(count(), 0);
    }

    #[test]
    fn a_record_is_read_as_it_was_written_and_damage_is_not() {
        let record = record();
        let bytes = encode(&record).expect("encodes");
        let body = b"\x01\x02\x01\x01\x01f\x03\x04\x05\x00\x00\x06\x09no reason\x01\x00\x05\x00\x07";
        assert_eq!(&bytes[HEADER_BYTES..], body, "as format 1 has it");
        assert_eq!(bytes[..HEADER_BYTES - 4], *b"TFSASIDE\x01\x00\x00\x00\x1b\x00\x00\x00");
        assert_eq!(decode(&bytes).expect("decodes"), record);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            let kind = decode(&damaged).expect_err("damaged").kind();
            assert_eq!(kind, if (8..12).contains(&at) { ErrorKind::Protocol } else { ErrorKind::Corrupt }, "byte {at}");
            assert_eq!(decode(&bytes[..at]).expect_err("short").kind(), ErrorKind::Corrupt);
        }
    }

    #[test]
    fn no_bytes_in_a_record_crash_recover_or_restore_other_content() {
        let corpus = Corpus::read("recovery_record");
        corpus.fuzz_checksummed(|bytes| decode(bytes).ok());
        corpus.fuzz(|bytes| {
            let body = bytes.get(HEADER_BYTES..).unwrap_or_default();
            let (length, checksum) = (body.len() as u32, crc32c::crc32c(body));
            let header = [&MAGIC[..], &FORMAT_VERSION.to_le_bytes(), &length.to_le_bytes(), &checksum.to_le_bytes()];
            if let Ok(record) = decode(&[&header.concat()[..], body].concat()) {
                let unsaved =
                    UnsavedWrite { directory: PathBuf::new(), id: String::new(), record, bytes: 0, lost_in: None };
                assert!(unsaved.written_bytes() > 0 || unsaved.record.parts.is_empty());
            }
        });
    }
}
