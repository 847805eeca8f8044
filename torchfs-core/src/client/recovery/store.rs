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

use super::entries::{DIRECTORY, RecoveryEntry, UnsavedWrite, has_id, path, records, remove, unsaved_writes};
use super::queue_mark::{MarkMirror, MarkRecord, QueueMark, adopt_marks};
use super::record::{RangeLocation, RecoveryRecord, SAVED_PART_BYTES_MAX, SavedRange, encode, encode_loss};
use crate::cache::{self, Cache};
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::client::writing::staging::Staging;
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::{ClusterId, InodeId};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_protocol::private_dir;

/// Writes a data file, and returns its parts.
type FillDataFile<'a> = dyn Fn(&File, &Path) -> Result<Vec<SavedRange>> + 'a;

/// Stores writes that a client could not commit.
#[derive(Debug)]
pub(in crate::client) struct RecoveryStore {
    cache_dir: PathBuf,
    directory: PathBuf,
    pub limit_bytes: u64,
    pub cluster: ClusterId,
    pub mark: Arc<QueueMark>,
    /// The queues and lost files of this cluster when the store was opened. They include those of the other instances
    /// of the cache directory, because a process may get another instance than its predecessor.
    pub inherited: Vec<UnsavedWrite>,
    /// A lost queue of the last process that only its [`MarkMirror`] has, because the disk takes no entry.
    pub unrecorded: Option<UnsavedWrite>,
    /// The error of all saves, if this process has not opened the cache directory.
    access: Result<()>,
    cache_root: PathBuf,
    turn: Mutex<()>,
    /// Files that may have saved writes. Most clients have none, and skip the disk when a file is deleted.
    files: Mutex<HashSet<InodeId>>,
}

impl RecoveryStore {
    /// Opens the store in the directory of a cache, with the entries that can be read. Removes incomplete files of earlier
    /// processes. Blocks on the disk.
    pub fn open(cache: &Cache, limit_bytes: u64, cluster: ClusterId, mirror: Option<&'static dyn MarkMirror>) -> Self {
        let (cache_dir, health) = (cache.dir().to_owned(), cache.disk_health().clone());
        let (directory, cache_root) = (cache_dir.join(DIRECTORY), cache::root_of_instance(&cache_dir).to_owned());
        let warn =
            |error: &Error| tracing::error!("writes that earlier processes have not stored may be unknown: {error}");
        let access = if cache.owns_dir() { Ok(()) } else { health.require_in_use() };
        if access.is_ok() {
            adopt_marks(&directory).and_then(|()| remove_unfinished(&directory)).inspect_err(warn).ok();
        }
        let found = access.clone().and_then(|()| records(&directory)).unwrap_or_default();
        found.iter().filter_map(|record| record.as_ref().err()).for_each(|damaged| warn(damaged.error()));
        let ours: Vec<_> = found.into_iter().flatten().filter(|unsaved| unsaved.record.cluster == cluster).collect();
        let is_listed = |mark: &MarkRecord| {
            let has_all = |lost: &UnsavedWrite| mark.directories.iter().all(|ino| lost.lost_in().contains(ino));
            ours.iter().any(|lost| lost.at() == mark.since && has_all(lost))
        };
        let unlisted = mirror.and_then(MarkRecord::mirrored).filter(|mark| !is_listed(mark));
        let unrecorded =
            unlisted.filter(|mark| access.is_err() || mark.write_lost(&directory).inspect_err(warn).is_err());
        let mut inherited = unsaved_writes(&cache_root).inspect_err(warn).unwrap_or_default();
        inherited.retain(|unsaved| (unsaved.is_queue() || unsaved.is_lost()) && unsaved.record.cluster == cluster);
        RecoveryStore {
            // The mirror keeps that queue for the next process.
            mark: Arc::new(QueueMark::open(&directory, cluster, health, mirror.filter(|_| unrecorded.is_none()))),
            unrecorded: unrecorded.map(|mark| UnsavedWrite::of_mark(&directory, String::new(), mark)),
            files: Mutex::new(ours.iter().map(UnsavedWrite::ino).collect()),
            turn: Mutex::default(),
            cache_dir,
            directory,
            limit_bytes,
            cluster,
            inherited,
            access,
            cache_root,
        }
    }

    /// The cache directory that this process shares with others.
    pub fn cache_root(&self) -> &Path {
        &self.cache_root
    }

    /// The cache directory.
    pub fn cache_dir(&self) -> &Path {
        &self.cache_dir
    }

    /// Saves written pieces of a file and returns their id. Removes the oldest writes to free space. Blocks on the disk.
    /// Fails with `TooLarge` if the pieces alone exceed the limit.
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

    /// Notes that writes to a file are lost, and returns the id of that entry. Blocks on the disk.
    pub fn save_loss(&self, record: &RecoveryRecord) -> Result<String> {
        let _turn = self.turn.lock();
        self.access.clone()?;
        self.files.lock().insert(record.ino);
        write_loss(&self.cache_dir, record)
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
        self.access.clone()?;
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
    pub fn remove_writes_of(&self, ino: InodeId) -> Result<()> {
        let _turn = self.turn.lock();
        self.files.lock().remove(&ino);
        let found = records(&self.directory)?.into_iter().flatten();
        let is_of_file = |unsaved: &UnsavedWrite| (unsaved.record.cluster, unsaved.record.ino) == (self.cluster, ino);
        found.filter(is_of_file).try_for_each(|unsaved| unsaved.remove())
    }

    /// Deletes the notes of lost writes to a file, but no saved bytes. Blocks on the disk.
    pub fn remove_losses_of(&self, ino: InodeId) -> Result<()> {
        let is_of_file = |unsaved: &UnsavedWrite| (unsaved.record.cluster, unsaved.record.ino) == (self.cluster, ino);
        own_entries(&self.cache_dir)?
            .into_iter()
            .filter(|it| it.is_lost() && is_of_file(it))
            .try_for_each(|it| it.remove())
    }

    /// Deletes a saved write.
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
        // A queue stays until a user replays or discards it: removing it would end the errors of programs.
        for unsaved in found.into_iter().filter(|unsaved| !unsaved.is_queue() && !unsaved.is_lost()) {
            if total + bytes <= self.limit_bytes {
                break;
            }
            total -= unsaved.bytes;
            unsaved.remove()?;
            let (id, ino) = (&unsaved.id, unsaved.record.ino);
            tracing::warn!("removed the saved write {id} of file {ino} to free space for a newer one");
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
        write_record(&self.directory, id, bytes)
    }
}

/// The readable entries in the cache directory of one process. Blocks on the disk.
pub(in crate::client) fn own_entries(cache_dir: &Path) -> Result<Vec<UnsavedWrite>> {
    Ok(records(&cache_dir.join(DIRECTORY))?.into_iter().flatten().collect())
}

/// [`RecoveryStore::save_loss`] for a process without a client.
pub(in crate::client) fn write_loss(cache_dir: &Path, record: &RecoveryRecord) -> Result<String> {
    let (directory, id) = (cache_dir.join(DIRECTORY), format!("{:08x}", rand::random::<u32>()));
    private_dir::make_private(&directory)?;
    write_record(&directory, &id, &encode_loss(record)?).map(|()| id)
}

fn write_record(directory: &Path, id: &str, bytes: &[u8]) -> Result<()> {
    private_dir::replace_file(&path(directory, id, "record"), &path(directory, id, "new"), bytes)
}

fn remove_unfinished(directory: &Path) -> Result<()> {
    private_dir::list(directory)?
        .iter()
        .filter(|path| is_unfinished(path))
        .try_for_each(|path| private_dir::remove_file(path))
}

/// Whether a path is named like a data file or new record that was not completed. Other files must not be removed.
fn is_unfinished(path: &Path) -> bool {
    has_id(path)
        && path
            .extension()
            .is_some_and(|extension| extension == "data" || extension == "new" || extension == "progress")
        && !path.with_extension("record").exists()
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

#[cfg(test)]
mod tests {
    use super::super::record::tests::record;
    use super::*;

    #[test]
    fn opening_removes_incomplete_records_but_no_other_files() {
        let dir = tempfile::tempdir().expect("directory");
        let cache = Cache::builder(dir.path()).open().expect("opens");
        let recover = dir.path().join(DIRECTORY);
        std::fs::create_dir_all(recover.join("directory")).expect("mkdir");
        let names = ["0123abcd.data", "0123abcd.new", "photo.jpg", "results.data", "0123abce.txt"];
        names.iter().for_each(|name| std::fs::write(recover.join(name), "x").expect("writes"));
        RecoveryStore::open(&cache, 1 << 20, ClusterId(1), None);
        let left: Vec<bool> = names.iter().map(|name| recover.join(name).exists()).collect();
        assert_eq!(left, [false, false, true, true, true]);
    }

    #[test]
    fn deleting_a_file_keeps_saved_writes_of_other_clusters() {
        let dir = tempfile::tempdir().expect("directory");
        let cache = Cache::builder(dir.path()).open().expect("opens");
        private_dir::make_private(&dir.path().join(DIRECTORY)).expect("makes");
        let open = |cluster| RecoveryStore::open(&cache, 1 << 20, ClusterId(cluster), None);
        open(1).write_record("00000001", &encode(&record()).expect("encodes")).expect("writes");
        let (one, other) = (open(1), open(2));
        assert!(one.may_contain(InodeId(2)) && !other.may_contain(InodeId(2)));
        let count = || records(&dir.path().join(DIRECTORY)).expect("lists").len();
        other.remove_writes_of(InodeId(2)).expect("removes nothing");
        assert_eq!(count(), 1);
        one.remove_writes_of(InodeId(2)).expect("removes");
        assert_eq!(count(), 0);
    }
}
