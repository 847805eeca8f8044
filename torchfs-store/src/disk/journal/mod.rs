//! The journal of small shards: one append makes a put durable, instead of one fsync of its file and one of its
//! directory.
//!
//! A put writes its shard file without an fsync and appends a record with the file's bytes to the journal. When the
//! record is durable, the file is renamed to its name. Concurrent puts share one write and one fdatasync.
//!
//! A segment that is full or some seconds old is *checkpointed* in the background: its shard files are synced, and the
//! segment can be used again. A start [replays](replay) the records that were not checkpointed.
//!
//! Invariant: while a file under its name is not durable, a live segment holds its bytes. A put never waits for a free
//! segment. If there is none, the put is made durable without the journal.

mod checkpoint;
#[cfg(test)]
mod journal_test;
mod record;
mod replay;
mod segment;

pub use checkpoint::{close, start_worker};
pub use record::JournalRecord;
pub use replay::replay;

use super::durable::FsyncCoordinator;
use parking_lot::{Condvar, Mutex, MutexGuard};
use record::{PAGE_BYTES, RecordPosition, SegmentEpoch, ShardChange};
use segment::Segment;
use std::collections::HashMap;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use torchfs_core::{Error, ErrorKind, Result, ShardId};

/// Maximum size of shards that go through the journal. They are written twice, which costs less than the saved fsyncs
/// up to about this size.
pub const JOURNALED_SHARD_BYTES_MAX: usize = 64 * 1024;

/// How long a put or deletion waits until no segment names a shard. A checkpoint takes some tens of milliseconds.
const CHECKPOINT_DEADLINE: Duration = Duration::from_secs(5);

/// Size of the journal and age of its checkpoints.
#[derive(Clone, Copy, Debug)]
pub struct JournalSettings {
    /// Bytes of one segment: 120 shards of 64 KiB.
    pub segment_bytes: u64,
    /// Number of segments, which are used in turn.
    pub segments: u64,
    /// Age at which a segment is checkpointed even if it is not full, so that a restart has little to replay.
    pub age_max: Duration,
}

impl Default for JournalSettings {
    fn default() -> Self {
        JournalSettings { segment_bytes: 8 << 20, segments: 2, age_max: Duration::from_secs(5) }
    }
}

/// The journal of one store.
#[derive(Debug)]
pub struct Journal {
    settings: JournalSettings,
    state: Mutex<JournalState>,
    /// Signals the end of a write round.
    written: Condvar,
    /// Signals that the worker may have something to do.
    work: Condvar,
    /// Signals that a segment was freed.
    freed: Condvar,
    /// Locked while segments are checkpointed or created.
    checkpointing: Mutex<()>,
    worker: Mutex<Option<JoinHandle<()>>>,
}

/// Whether the segments exist.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum JournalPhase {
    /// Not created yet: no small shard has arrived.
    #[default]
    Absent,
    /// Requested from the worker.
    Wanted,
    /// The segments exist.
    Ready,
    /// No journal until the next start: the disk has too little space, or the store stops.
    Off,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentState {
    /// Holds no live records.
    Free,
    /// Accepts records.
    Active,
    /// Full or old, waits for its checkpoint.
    Sealed,
}

#[derive(Debug)]
struct SegmentSlot {
    segment: Arc<Segment>,
    epoch: SegmentEpoch,
    state: SegmentState,
    /// Offset of the next record.
    end: u64,
    records: u32,
    /// Records whose change is not made in `data/` yet.
    unapplied: usize,
    /// The last change of every shard with a record in this segment.
    shards: HashMap<ShardId, ShardChange>,
    /// Time of the first record.
    since: Option<Instant>,
}

/// Records collected for one write, all for one segment. Each round writes the records collected during the previous
/// round.
#[derive(Debug, Default)]
struct RecordBatch {
    slot: usize,
    at: u64,
    bytes: Vec<u8>,
}

#[derive(Debug, Default)]
struct JournalState {
    phase: JournalPhase,
    slots: Vec<SegmentSlot>,
    active: Option<usize>,
    batch: RecordBatch,
    /// Reusable memory for the next batch.
    spare: Vec<u8>,
    collecting: u64,
    written: u64,
    writing: bool,
    /// Set while a caller waits until no segment names a shard.
    checkpoint_requested: bool,
}

/// A durable record whose change is not made in `data/` yet. Drop it when the change is made or abandoned.
#[derive(Debug)]
pub struct UnappliedRecord<'a> {
    journal: &'a Journal,
    slot: usize,
}

enum AppendTarget {
    In(usize),
    AfterRound,
    Nowhere,
}

impl Journal {
    /// Creates a journal from free segments. Without segments, the worker creates them when the first small shard
    /// arrives.
    pub fn new(settings: JournalSettings, segments: Vec<(Segment, SegmentEpoch)>) -> Self {
        let phase = if segments.is_empty() { JournalPhase::Absent } else { JournalPhase::Ready };
        let slots = segments.into_iter().map(|(segment, epoch)| SegmentSlot::free(Arc::new(segment), epoch)).collect();
        let state = JournalState { phase, slots, collecting: 1, ..JournalState::default() };
        Journal {
            settings,
            state: Mutex::new(state),
            written: Condvar::new(),
            work: Condvar::new(),
            freed: Condvar::new(),
            checkpointing: Mutex::default(),
            worker: Mutex::default(),
        }
    }

    /// Makes a record durable, together with the records of concurrent callers. Returns `None` if there is no free
    /// segment. The caller orders the changes of one shard. Blocking.
    /// Fails with `Io` if this write or an earlier fsync failed.
    pub fn append(
        &self,
        durable: &FsyncCoordinator,
        record: &JournalRecord<'_>,
    ) -> Result<Option<UnappliedRecord<'_>>> {
        durable.check()?;
        let mut state = self.state.lock();
        let slot = loop {
            match state.append_target(record.padded_bytes() as u64, &self.settings) {
                AppendTarget::In(slot) => break slot,
                AppendTarget::AfterRound => state = self.round(state, durable),
                AppendTarget::Nowhere => {
                    self.work.notify_one();
                    return Ok(None);
                }
            }
        };
        let mine = state.collecting;
        if state.push(slot, record) {
            // The age of the segment counts from its first record.
            self.work.notify_one();
        }
        let recorded = UnappliedRecord { journal: self, slot };
        while state.written < mine {
            state = self.round(state, durable);
        }
        drop(state);
        durable.check()?;
        Ok(Some(recorded))
    }

    /// Returns whether a replay would put this shard.
    pub fn replay_would_put(&self, shard: ShardId) -> bool {
        self.state.lock().last(shard) == Some(ShardChange::Put)
    }

    /// Waits until a replay would not delete this shard. Blocking.
    pub fn wait_until_not_deleted(&self, shard: ShardId) -> Result<()> {
        let is_deleted = self.state.lock().last(shard) == Some(ShardChange::Delete);
        if is_deleted { self.wait_until_absent(shard) } else { Ok(()) }
    }

    /// Waits until no live segment names the shard. Blocking. Fails with `Timeout` if the checkpoints take too long.
    pub fn wait_until_absent(&self, shard: ShardId) -> Result<()> {
        let begin = Instant::now();
        let mut state = self.state.lock();
        while state.last(shard).is_some() {
            let left = CHECKPOINT_DEADLINE.saturating_sub(begin.elapsed());
            if left.is_zero() {
                let message =
                    format!("shard {shard} is still in the journal after {CHECKPOINT_DEADLINE:?}: try again later");
                return Err(Error::new(ErrorKind::Timeout, message));
            }
            state.checkpoint_requested = true;
            self.work.notify_one();
            self.freed.wait_for(&mut state, left);
        }
        Ok(())
    }

    /// Stops accepting records. The worker ends after its current task.
    pub fn stop(&self) {
        let mut state = self.state.lock();
        state.phase = JournalPhase::Off;
        state.seal();
        drop(state);
        self.work.notify_one();
    }

    /// Waits for the current round, or runs the next one.
    fn round<'a>(
        &'a self,
        mut state: MutexGuard<'a, JournalState>,
        durable: &FsyncCoordinator,
    ) -> MutexGuard<'a, JournalState> {
        if !state.writing {
            return self.write(state, durable);
        }
        self.written.wait(&mut state);
        state
    }

    fn write<'a>(
        &'a self,
        mut state: MutexGuard<'a, JournalState>,
        durable: &FsyncCoordinator,
    ) -> MutexGuard<'a, JournalState> {
        state.writing = true;
        let this = state.collecting;
        state.collecting += 1;
        let spare = std::mem::take(&mut state.spare);
        let mut batch = std::mem::take(&mut state.batch);
        state.batch.bytes = spare;
        let segment = state.slots[batch.slot].segment.clone();
        drop(state);
        // Callers that wait for this round check `durable` for its result.
        let _ = durable.write(segment.path(), || segment.append(&batch.bytes, batch.at));
        let mut state = self.state.lock();
        batch.bytes.clear();
        state.spare = batch.bytes;
        state.writing = false;
        state.written = this;
        self.written.notify_all();
        state
    }
}

impl SegmentSlot {
    fn free(segment: Arc<Segment>, epoch: SegmentEpoch) -> Self {
        SegmentSlot {
            segment,
            epoch,
            state: SegmentState::Free,
            end: PAGE_BYTES as u64,
            records: 0,
            unapplied: 0,
            shards: HashMap::new(),
            since: None,
        }
    }
}

impl JournalState {
    /// Finds a segment for a record of this size.
    fn append_target(&mut self, bytes: u64, settings: &JournalSettings) -> AppendTarget {
        match self.phase {
            JournalPhase::Ready => {}
            JournalPhase::Absent => {
                self.phase = JournalPhase::Wanted;
                return AppendTarget::Nowhere;
            }
            JournalPhase::Wanted | JournalPhase::Off => return AppendTarget::Nowhere,
        }
        if PAGE_BYTES as u64 + bytes > settings.segment_bytes {
            return AppendTarget::Nowhere;
        }
        if self.active.is_some_and(|slot| self.slots[slot].end + bytes > settings.segment_bytes) {
            self.seal();
        }
        let Some(slot) = self.active.or_else(|| self.begin()) else {
            return AppendTarget::Nowhere;
        };
        match self.batch.bytes.is_empty() || self.batch.slot == slot {
            true => AppendTarget::In(slot),
            false => AppendTarget::AfterRound,
        }
    }

    /// Activates the next free segment.
    fn begin(&mut self) -> Option<usize> {
        let free = (0..self.slots.len()).filter(|&slot| self.slots[slot].state == SegmentState::Free);
        let next = free.min_by_key(|&slot| self.slots[slot].epoch)?;
        self.slots[next].state = SegmentState::Active;
        self.active = Some(next);
        self.active
    }

    /// Closes the active segment for further records.
    fn seal(&mut self) {
        if let Some(slot) = self.active.take() {
            let is_used = self.slots[slot].records > 0;
            self.slots[slot].state = if is_used { SegmentState::Sealed } else { SegmentState::Free };
        }
    }

    /// Adds a record to the batch. Returns whether it is the first of its segment.
    fn push(&mut self, at: usize, record: &JournalRecord<'_>) -> bool {
        let slot = &mut self.slots[at];
        if self.batch.bytes.is_empty() {
            (self.batch.slot, self.batch.at) = (at, slot.end);
        }
        record.encode(RecordPosition { epoch: slot.epoch, index: slot.records }, &mut self.batch.bytes);
        slot.end += record.padded_bytes() as u64;
        slot.records += 1;
        slot.unapplied += 1;
        slot.shards.insert(record.shard(), record.change());
        let is_first = slot.since.is_none();
        slot.since.get_or_insert_with(Instant::now);
        is_first
    }

    /// Returns the last change of a shard in the live segments.
    fn last(&self, shard: ShardId) -> Option<ShardChange> {
        let named = self.slots.iter().filter_map(|slot| Some((slot.epoch, *slot.shards.get(&shard)?)));
        named.max_by_key(|(epoch, _)| *epoch).map(|(_, change)| change)
    }

    fn next_epoch(&self) -> SegmentEpoch {
        self.slots.iter().map(|slot| slot.epoch).max().map_or(SegmentEpoch(1), SegmentEpoch::next)
    }
}

impl Drop for UnappliedRecord<'_> {
    fn drop(&mut self) {
        let mut state = self.journal.state.lock();
        let slot = &mut state.slots[self.slot];
        slot.unapplied -= 1;
        let is_due = slot.unapplied == 0 && slot.state == SegmentState::Sealed;
        drop(state);
        if is_due {
            self.journal.work.notify_one();
        }
    }
}
