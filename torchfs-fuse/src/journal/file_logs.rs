//! [`FileLogs`]: the changes of open files that no commit has covered, for the next server to repeat.
//!
//! Each file has a slot, and a region of the journal's sparse file. Positions there only rise. A change that is not
//! logged takes a position too: the file is *marked* until a commit has covered that, and a crash loses its changes.

use super::crash_points::crash_point;
use super::slots::{JournalSlot, SlotTable};
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, VecDeque};
use std::io::IoSlice;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use torchfs_core::client::CommitWitness;
use torchfs_core::{File, InodeId, Result};
use torchfs_protocol::meta::{AttrChange, EarlierOutcome, MetaSession, Name, SentOp};

/// The most that is logged of one file. Logging all would copy each checkpoint once more.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// A change counts as at least this much.
const CHANGE_BYTES_MIN: u64 = 64;

const REGION_BYTES: u64 = 1 << 40;

/// The first position. The name of a marked file lies before it.
const NAME_BYTES: u64 = 512;

/// The first regions keep this much of their memory, because most files are small and take these regions in turn.
const REUSED_REGIONS: usize = 16;
const REUSED_BYTES: u64 = 128 << 10;

/// The words of a slot. The first is the inode.
const START_AT: usize = 1;
const END_AT: usize = 2;
/// The position after the last change that is not logged.
const UNLOGGED_END_AT: usize = 3;
/// The operation of a commit that is on its way, and the position up to which it covers the log.
const SEQUENCE_AT: usize = 4;
const INDEX_AT: usize = 5;
const COMMIT_END_AT: usize = 6;

/// The encoding depends on the order of the variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileChange {
    /// The data follows.
    Write {
        offset: u64,
    },
    Truncate {
        size: u64,
    },
    Punch {
        start: u64,
        end: u64,
    },
    Attributes(AttrChange),
    /// The data is a [`CopyRecord`](torchfs_core::client::CopyRecord).
    Copy,
}

/// What an earlier server has left of a file.
#[derive(Debug)]
pub enum InheritedLog {
    /// Each with its handle and its data.
    Changes(Vec<(u64, FileChange, Bytes)>),
    /// The file is marked. It has this name if the mount has created it.
    Lost(Option<(InodeId, Name)>),
}

#[derive(Debug)]
pub struct FileLogs {
    table: &'static SlotTable,
    file: &'static std::fs::File,
    files: Mutex<HashMap<InodeId, Arc<Mutex<FileLog>>>>,
    bytes: AtomicU64,
    bytes_max: AtomicU64,
}

#[derive(Debug, Default)]
struct FileLog {
    /// `None` without uncommitted changes.
    slot: Option<JournalSlot>,
    /// Oldest first.
    changes: VecDeque<LoggedChange>,
    bytes: u64,
    /// Set by a mark, until the next commit begins. Changes meanwhile are not worth a copy.
    is_paused: bool,
}

#[derive(Clone, Copy, Debug)]
struct LoggedChange {
    /// See [`File::uncommitted_changes`].
    count: u64,
    end: u64,
    bytes: u64,
    has_copy: bool,
}

fn region(slot: JournalSlot) -> u64 {
    (slot.index as u64 + 1) * REGION_BYTES
}

fn is_marked(slot: JournalSlot) -> bool {
    slot.get(START_AT) < slot.get(UNLOGGED_END_AT)
}

impl FileLogs {
    pub(super) fn new(table: &'static SlotTable, file: &'static std::fs::File) -> Self {
        let log = |slot| Arc::new(Mutex::new(FileLog { slot: Some(slot), ..FileLog::default() }));
        let files = Mutex::new(table.occupied().map(|slot| (InodeId(slot.get(0)), log(slot))).collect());
        FileLogs { table, file, files, bytes: AtomicU64::new(0), bytes_max: AtomicU64::new(0) }
    }

    pub(super) fn set_limit(&self, bytes: u64) {
        self.bytes_max.store(bytes, Relaxed);
    }

    fn with_log<T>(&self, ino: InodeId, work: impl FnOnce(&mut FileLog, JournalSlot) -> T) -> Option<T> {
        let log = self.files.lock().get(&ino).cloned()?;
        let mut log = log.lock();
        let slot = log.slot?;
        Some(work(&mut log, slot))
    }

    /// The files with uncommitted changes.
    pub fn inodes(&self) -> Vec<InodeId> {
        self.table.occupied().map(|slot| InodeId(slot.get(0))).collect()
    }

    /// The files whose changes a crash may lose: marked ones, and copies, whose logged stripes may be deleted by now.
    pub fn at_risk(&self) -> Vec<InodeId> {
        let inodes: Vec<InodeId> = self.files.lock().keys().copied().collect();
        let is_at_risk = |log: &mut FileLog, slot| is_marked(slot) || log.changes.iter().any(|change| change.has_copy);
        inodes.into_iter().filter(|&ino| self.with_log(ino, is_at_risk) == Some(true)).collect()
    }

    /// Call this after a change through a handle, before the reply.
    pub fn record(&self, file: &File, handle: u64, change: FileChange, data: &[u8]) {
        self.add(file, |log, slot, count| self.append(log, slot, count, (handle, change), data));
    }

    /// Call this after a copy to a range of the file, before the reply.
    pub async fn record_copy(&self, file: &File, handle: u64, range: Range<u64>) {
        let copy = file.record_copy(range, FILE_BYTES_MAX).await.ok().flatten();
        match copy.and_then(|copy| postcard::to_vec(&copy).ok()) {
            Some(data) => self.record(file, handle, FileChange::Copy, &data),
            None => self.mark(file),
        }
    }

    /// Call this after a change that cannot be repeated, and after a failure that the next server must not forget.
    pub fn mark(&self, file: &File) {
        self.add(file, |_, _, _| false);
    }

    /// Marks the file unless `append` succeeds.
    fn add(&self, file: &File, append: impl FnOnce(&mut FileLog, JournalSlot, u64) -> bool) {
        let log = self.files.lock().entry(file.ino()).or_default().clone();
        let mut log = log.lock();
        // A commit may have covered the change already.
        let Some(count) = file.uncommitted_changes() else { return };
        let slot = *log.slot.get_or_insert_with(|| self.table.insert(&[file.ino().0, NAME_BYTES, NAME_BYTES]));
        if !log.is_paused && append(&mut log, slot, count) {
            return;
        }
        let end = slot.get(END_AT) + 1;
        if !log.is_paused {
            // Without the name, `torchfs recover` shows the inode.
            let name = postcard::to_vec(&file.created_as()).unwrap_or_default();
            let _ = self.file.write_all_at(&name, region(slot));
        }
        slot.set(UNLOGGED_END_AT, end);
        slot.set(END_AT, end);
        self.release(&mut log, slot, u64::MAX);
        log.changes.push_back(LoggedChange { count, end, bytes: 0, has_copy: false });
        log.is_paused = true;
    }

    fn append(&self, log: &mut FileLog, slot: JournalSlot, count: u64, change: (u64, FileChange), data: &[u8]) -> bool {
        let has_copy = change.1 == FileChange::Copy;
        let Ok(head) = postcard::to_vec(&(change, data.len() as u64)) else { return false };
        let (at, len) = (slot.get(END_AT), head.len() + data.len());
        let (end, bytes) = (at + len as u64, CHANGE_BYTES_MIN.max(data.len() as u64));
        let take = |all: u64| Some(all + bytes).filter(|all| *all <= self.bytes_max.load(Relaxed));
        if log.bytes + bytes > FILE_BYTES_MAX
            || end > REGION_BYTES
            || self.bytes.try_update(Relaxed, Relaxed, take).is_err()
        {
            return false;
        }
        log.bytes += bytes;
        log.changes.push_back(LoggedChange { count, end, bytes, has_copy });
        crash_point();
        let is_written =
            rustix::io::pwritev(self.file, &[IoSlice::new(&head), IoSlice::new(data)], region(slot) + at) == Ok(len);
        if is_written {
            slot.set(END_AT, end);
        }
        is_written
    }

    /// Frees the memory of the first `count` changes of the file.
    fn release(&self, log: &mut FileLog, slot: JournalSlot, count: u64) {
        let released = log.changes.drain(..log.changes.partition_point(|change| change.count <= count));
        let (end, bytes) = released.fold((0, 0), |(_, bytes), change| (change.end, bytes + change.bytes));
        log.bytes -= bytes;
        self.bytes.fetch_sub(bytes, Relaxed);
        let kept = if slot.index < REUSED_REGIONS { REUSED_BYTES } else { NAME_BYTES };
        if bytes > 0 && end > kept {
            self.punch(slot, kept, end);
        }
    }

    fn punch(&self, slot: JournalSlot, start: u64, end: u64) {
        // A failure costs only memory.
        let _ = fallocate(
            self.file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            region(slot) + start,
            end - start,
        );
    }

    fn clear(&self, log: &mut FileLog) {
        let Some(slot) = log.slot else { return };
        let end = slot.get(END_AT);
        slot.set(START_AT, end.max(slot.get(UNLOGGED_END_AT)));
        self.bytes.fetch_sub(log.bytes, Relaxed);
        let kept = if slot.index < REUSED_REGIONS { REUSED_BYTES } else { 0 };
        if end > kept {
            self.punch(slot, kept, REGION_BYTES);
        }
        slot.free();
        *log = FileLog::default();
    }

    /// Forgets a file if it `is_closed`. Nothing is logged for it during that call.
    pub fn close(&self, ino: InodeId, is_closed: impl FnOnce() -> bool) {
        let mut files = self.files.lock();
        if files.contains_key(&ino)
            && is_closed()
            && let Some(log) = files.remove(&ino)
        {
            self.clear(&mut log.lock());
        }
    }

    /// Asks metadata whether the last commit of an earlier server has succeeded. If so, its changes are not repeated.
    pub async fn settle(&self, meta: &MetaSession, ino: InodeId) -> Result<()> {
        let Some(slot) = self.with_log(ino, |_, slot| slot) else { return Ok(()) };
        let sent = SentOp { sequence: slot.get(SEQUENCE_AT), index: slot.get(INDEX_AT) };
        if sent.sequence != 0 && matches!(meta.earlier_outcome(sent).await?, EarlierOutcome::Applied(_)) {
            slot.set(START_AT, slot.get(START_AT).max(slot.get(COMMIT_END_AT)));
        }
        slot.set(SEQUENCE_AT, 0);
        Ok(())
    }

    /// Reads the log of an earlier server.
    pub fn inherited(&self, ino: InodeId) -> InheritedLog {
        let read = |slot, start: u64, end: u64| {
            let mut bytes = vec![0; end.saturating_sub(start) as usize];
            // The file ends with the last byte that was written.
            let len = self.file.read_at(&mut bytes, region(slot) + start).ok()?;
            bytes.truncate(len);
            Some(Bytes::from(bytes))
        };
        let found = self.with_log(ino, |_, slot| {
            let changes = (!is_marked(slot)).then(|| decode(read(slot, slot.get(START_AT), slot.get(END_AT))?));
            let name = || postcard::from_bytes(&read(slot, 0, NAME_BYTES)?).ok().flatten();
            changes.flatten().map_or_else(|| InheritedLog::Lost(name()), InheritedLog::Changes)
        });
        found.unwrap_or(InheritedLog::Changes(Vec::new()))
    }

    /// Call this when the file has the inherited changes. The next commit covers them.
    pub fn repeated(&self, file: &File, changes: &[(u64, FileChange, Bytes)]) {
        let has_copy = changes.iter().any(|(_, change, _)| *change == FileChange::Copy);
        self.with_log(file.ino(), |log, slot| {
            let Some(count) = file.uncommitted_changes() else { return self.clear(log) };
            let end = slot.get(END_AT);
            log.bytes = end - slot.get(START_AT);
            log.changes.push_back(LoggedChange { count, end, bytes: log.bytes, has_copy });
            self.bytes.fetch_add(log.bytes, Relaxed);
        });
    }
}

fn decode(mut bytes: Bytes) -> Option<Vec<(u64, FileChange, Bytes)>> {
    let mut changes = Vec::new();
    while !bytes.is_empty() {
        let (((handle, change), len), rest): (((u64, FileChange), usize), _) =
            postcard::take_from_bytes(&bytes).ok()?;
        let (data, rest) = rest.split_at_checked(len)?;
        changes.push((handle, change, bytes.slice_ref(data)));
        bytes = bytes.slice_ref(rest);
    }
    Some(changes)
}

impl FileLog {
    /// The position up to which a commit of so many changes covers the log.
    fn covered(&self, count: u64) -> Option<u64> {
        self.changes.iter().rev().find(|change| change.count <= count).map(|change| change.end)
    }
}

impl CommitWitness for FileLogs {
    fn commit_begins(&self, ino: InodeId) {
        self.with_log(ino, |log, _| log.is_paused = false);
    }

    fn commit_sent(&self, ino: InodeId, changes: u64, sent: SentOp) {
        self.with_log(ino, |log, slot| {
            slot.set(SEQUENCE_AT, 0);
            slot.set(INDEX_AT, sent.index);
            slot.set(COMMIT_END_AT, log.covered(changes).unwrap_or(0));
            slot.set(SEQUENCE_AT, sent.sequence);
        });
    }

    fn committed(&self, ino: InodeId, changes: u64) {
        self.with_log(ino, |log, slot| match log.covered(changes) {
            Some(end) if end == slot.get(END_AT) => self.clear(log),
            Some(end) => {
                slot.set(START_AT, end);
                self.release(log, slot, changes);
            }
            None => {}
        });
    }
}
