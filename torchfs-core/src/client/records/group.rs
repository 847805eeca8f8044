//! [`RecordGroup`]: the shared buffer of records that are fetched together. A [`PrefetchedRecord`] is a
//! reference-counted handle to one of its rows.
//!
//! The fetch task fills each row once, and wakes the readers that wait. Dropping the last handle cancels the task and
//! frees the memory. Each row also counts its fetched and read bytes for the back-off. An open file keeps only those
//! counters alive, through a [`WeakRecord`].

use crate::cache::{ReadTally, RecordMemory};
use bytes::Bytes;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::waits::ReadPriority;

#[derive(Debug)]
pub(super) struct RecordGroup {
    contents: Arc<GroupContents>,
    priority: ReadPriority,
    _memory: FetchMemory,
    _task: AbortOnDropHandle<()>,
}

/// The memory of a group, until it is dropped.
#[derive(Debug)]
#[expect(dead_code, reason = "it is only dropped")]
pub(super) enum FetchMemory {
    Further(OwnedSemaphorePermit),
    ReadBuffers(RecordMemory),
}

/// What the task of a group shares with its readers.
#[derive(Debug)]
pub(super) struct GroupContents {
    rows: Box<[GroupRow]>,
    tallies: Arc<[HeldTally]>,
    arrived: Notify,
}

#[derive(Debug)]
struct GroupRow {
    /// `None` for an entry that could not be fetched.
    content: OnceLock<Option<Bytes>>,
    /// Its offset in its file.
    offset: u64,
    /// Readers set it before they wait, and the task after the content. So only a row with a reader wakes any.
    is_met: AtomicBool,
}

/// It is settled when its last record is dropped.
#[derive(Debug)]
struct HeldTally {
    tally: ReadTally,
    records: AtomicU32,
}

/// An entry that is in memory, or on its way there.
#[derive(Debug)]
pub(in crate::client) struct PrefetchedRecord {
    group: Arc<RecordGroup>,
    row: usize,
}

/// A [`PrefetchedRecord`] that keeps no memory. A file may stay open for long.
#[derive(Debug)]
pub(in crate::client) struct WeakRecord {
    group: Weak<RecordGroup>,
    tallies: Arc<[HeldTally]>,
    row: usize,
}

impl RecordGroup {
    pub fn new(
        contents: Arc<GroupContents>,
        priority: ReadPriority,
        memory: FetchMemory,
        task: AbortOnDropHandle<()>,
    ) -> Arc<Self> {
        Arc::new(RecordGroup { contents, priority, _memory: memory, _task: task })
    }

    pub fn record(self: &Arc<Self>, row: usize) -> PrefetchedRecord {
        self.contents.tallies[row].hold();
        PrefetchedRecord { group: self.clone(), row }
    }
}

impl GroupContents {
    /// For entries at these offsets of their files.
    pub fn new(offsets: impl Iterator<Item = u64>, tallies: Vec<ReadTally>) -> GroupContents {
        GroupContents {
            rows: offsets.map(|offset| GroupRow { content: OnceLock::new(), offset, is_met: false.into() }).collect(),
            tallies: tallies.into_iter().map(|tally| HeldTally { tally, records: 0.into() }).collect(),
            arrived: Notify::new(),
        }
    }

    pub fn note_fetched(&self, row: usize, bytes: u64) {
        self.tallies[row].tally.note_fetched(bytes);
    }

    /// The first call for a row counts.
    pub fn set(&self, row: usize, content: Option<Bytes>) {
        let row = &self.rows[row];
        if row.content.set(content).is_ok() && row.is_met.swap(true, Ordering::AcqRel) {
            self.arrived.notify_waiters();
        }
    }

    async fn wait(&self, row: usize) {
        let row = &self.rows[row];
        loop {
            let arrived = self.arrived.notified();
            row.is_met.swap(true, Ordering::AcqRel);
            if row.content.get().is_some() {
                return;
            }
            arrived.await;
        }
    }
}

impl HeldTally {
    fn hold(&self) {
        self.records.fetch_add(1, Ordering::Relaxed);
    }

    fn release(&self) {
        if self.records.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.tally.settle();
        }
    }
}

impl PrefetchedRecord {
    pub(super) fn tally(&self) -> &ReadTally {
        &self.group.contents.tallies[self.row].tally
    }

    pub fn has_arrived(&self) -> bool {
        self.group.contents.rows[self.row].content.get().is_some()
    }

    /// A range of the file that lies within the entry, if that has arrived.
    pub fn ready_bytes(&self, range: &Range<u64>) -> Option<Bytes> {
        if !self.has_arrived() {
            return None;
        }
        // A failed fetch is not the reader's fault.
        self.tally().note_read(range);
        self.peek_bytes(range)
    }

    /// [`PrefetchedRecord::ready_bytes`] that does not count as a read.
    pub fn peek_bytes(&self, range: &Range<u64>) -> Option<Bytes> {
        let GroupRow { content, offset, .. } = &self.group.contents.rows[self.row];
        Some(content.get()?.as_ref()?.slice((range.start - offset) as usize..(range.end - offset) as usize))
    }

    /// Whether it is a whole file, and its reader has begun to read it.
    pub(super) fn is_read_file(&self) -> bool {
        self.tally().is_whole_file && self.tally().has_reads()
    }

    /// As [`ReadTally::note_needed_whole`].
    pub fn note_needed_whole(&self) {
        self.tally().note_needed_whole();
    }

    /// Waits for such a range. `None` if the fetch has failed.
    pub async fn bytes(&self, range: &Range<u64>) -> Option<Bytes> {
        if !self.has_arrived() {
            self.group.priority.raise();
            self.group.contents.wait(self.row).await;
        }
        self.ready_bytes(range)
    }

    pub fn downgrade(&self) -> WeakRecord {
        let tallies = self.group.contents.tallies.clone();
        tallies[self.row].hold();
        WeakRecord { group: Arc::downgrade(&self.group), tallies, row: self.row }
    }
}

impl Clone for PrefetchedRecord {
    fn clone(&self) -> Self {
        self.group.record(self.row)
    }
}

impl Drop for PrefetchedRecord {
    fn drop(&mut self) {
        self.group.contents.tallies[self.row].release();
    }
}

impl WeakRecord {
    pub fn upgrade(&self) -> Option<PrefetchedRecord> {
        Some(self.group.upgrade()?.record(self.row))
    }
}

impl Drop for WeakRecord {
    fn drop(&mut self) {
        self.tallies[self.row].release();
    }
}
