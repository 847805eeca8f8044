//! Checkpoints: the changes in a segment are made durable in `data/`, and the segment can be used again.
//!
//! One thread per store does this, with a few more threads for the fsyncs. It ends with the store.

use super::record::{SegmentEpoch, ShardChange};
use super::segment::Segment;
use super::{Journal, JournalPhase, SegmentSlot, SegmentState};
use crate::disk::Inner;
use crate::disk::data_dir::{StripeGroup, create_dir};
use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use torchfs_core::{Error, ErrorKind, IoContext, Result, ShardId};
use torchfs_protocol::IfFound;
use tracing::{info, warn};

/// Concurrent fsyncs. ext4 then combines several into one commit, which halves the time of a checkpoint.
const SYNCS_AT_ONCE: usize = 4;

/// A new journal takes at most 1 / `ROOM_PARTS` of the free space.
const ROOM_PARTS: u64 = 8;

/// Pause after a failed checkpoint, for example one without free file descriptors.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A task of the journal's worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum JournalTask {
    Make,
    Checkpoint,
}

/// Starts the journal's worker thread. It runs until the store is closed or dropped.
pub fn start_worker(inner: &Arc<Inner>) -> Result<()> {
    let (journal, store) = (inner.journal.clone(), Arc::downgrade(inner));
    let spawned = std::thread::Builder::new().name("journal".to_owned()).spawn(move || run(&journal, &store));
    let worker = spawned.io(|| "start the journal's thread")?;
    *inner.journal.worker.lock() = Some(worker);
    Ok(())
}

fn run(journal: &Journal, store: &Weak<Inner>) {
    while let Some(work) = journal.next_work() {
        let Some(inner) = store.upgrade() else { return };
        let root = inner.data_dir.root().display();
        match work {
            JournalTask::Make => match make(&inner) {
                Ok(()) => {}
                Err(error) if error.is_out_of_descriptors() => {
                    drop(inner);
                    journal.pause();
                }
                Err(error) => {
                    warn!(%error, "no journal for small shards in {root} until the next start");
                    return journal.stop();
                }
            },
            JournalTask::Checkpoint => match checkpoint_sealed(&inner) {
                Ok(()) => {}
                // The failure was logged when it happened. The next start replays the journal.
                Err(_) if inner.durable.poisoned().is_some() => return,
                Err(error) => {
                    warn!(%error, "cannot checkpoint the journal in {root}; will retry");
                    drop(inner);
                    journal.pause();
                }
            },
        }
    }
}

/// Checkpoints everything, ends the worker and closes the segments, so that the next start has nothing to replay. The
/// store must not change any more. After a failure, changes that were not checkpointed stay in the journal.
pub fn close(inner: &Inner) -> Result<()> {
    inner.journal.stop();
    let done = checkpoint_all(inner);
    let worker = inner.journal.worker.lock().take();
    if worker.is_some_and(|worker| worker.join().is_err()) {
        return Err(broken_off());
    }
    inner.journal.state.lock().slots.clear();
    done
}

/// Checkpoints all current records. After a failure, changes that were not checkpointed stay in the journal.
pub fn checkpoint_all(inner: &Inner) -> Result<()> {
    inner.journal.state.lock().seal();
    checkpoint_sealed(inner)
}

impl Journal {
    /// Waits for the next task; `None` when the journal is off.
    fn next_work(&self) -> Option<JournalTask> {
        let mut state = self.state.lock();
        loop {
            match state.phase {
                JournalPhase::Off => return None,
                JournalPhase::Wanted => return Some(JournalTask::Make),
                JournalPhase::Absent | JournalPhase::Ready => {}
            }
            let left = state.active.and_then(|slot| state.slots[slot].since);
            let left = left.map(|since| self.settings.age_max.saturating_sub(since.elapsed()));
            if std::mem::take(&mut state.checkpoint_requested) || left.is_some_and(|left| left.is_zero()) {
                state.seal();
            }
            if state.slots.iter().any(|slot| slot.state == SegmentState::Sealed && slot.unapplied == 0) {
                return Some(JournalTask::Checkpoint);
            }
            match left {
                Some(left) if !left.is_zero() => drop(self.work.wait_for(&mut state, left)),
                _ => self.work.wait(&mut state),
            }
        }
    }

    /// Waits before a retry, unless the store is closed meanwhile.
    fn pause(&self) {
        let begin = Instant::now();
        let mut state = self.state.lock();
        while state.phase != JournalPhase::Off && begin.elapsed() < RETRY_PAUSE {
            let left = RETRY_PAUSE.saturating_sub(begin.elapsed());
            self.work.wait_for(&mut state, left);
        }
    }

    /// Returns the oldest segment that can be checkpointed, with its changes.
    fn sealed(&self) -> Option<(usize, Arc<Segment>, HashMap<ShardId, ShardChange>)> {
        let state = self.state.lock();
        let slots = state.slots.iter().enumerate();
        let due = slots.filter(|(_, slot)| slot.state == SegmentState::Sealed && slot.unapplied == 0);
        let (at, slot) = due.min_by_key(|(_, slot)| slot.epoch)?;
        Some((at, slot.segment.clone(), slot.shards.clone()))
    }

    fn free(&self, at: usize, epoch: SegmentEpoch) {
        let mut state = self.state.lock();
        let slot = &mut state.slots[at];
        *slot = SegmentSlot::free(slot.segment.clone(), epoch);
        drop(state);
        self.freed.notify_all();
    }
}

/// Checkpoints the segments that are due, the oldest first.
fn checkpoint_sealed(inner: &Inner) -> Result<()> {
    let journal = &inner.journal;
    let _alone = journal.checkpointing.lock();
    while let Some((at, segment, shards)) = journal.sealed() {
        inner.durable.check()?;
        sync_shards(inner, &shards)?;
        let epoch = journal.state.lock().next_epoch();
        inner.durable.write(segment.path(), || segment.reset(epoch))?;
        journal.free(at, epoch);
    }
    Ok(())
}

/// Makes files and names of stored shards durable, and the removal of deleted ones.
fn sync_shards(inner: &Inner, shards: &HashMap<ShardId, ShardChange>) -> Result<()> {
    let put: Vec<ShardId> =
        shards.iter().filter(|(_, change)| **change == ShardChange::Put).map(|(&shard, _)| shard).collect();
    let part = put.len().div_ceil(SYNCS_AT_ONCE).max(1);
    std::thread::scope(|scope| {
        let lanes: Vec<_> = put.chunks(part).map(|some| scope.spawn(|| sync_files(inner, some))).collect();
        let ended = lanes.into_iter().map(|lane| lane.join().unwrap_or_else(|_| Err(broken_off())));
        ended.collect::<Result<()>>()
    })?;
    let groups: BTreeSet<StripeGroup> = shards.keys().map(|shard| StripeGroup::of(shard.stripe)).collect();
    for group in groups {
        inner.durable.sync_names(inner.data_dir.group(group))?;
    }
    // A group that became empty may have been removed. Then only this fsync makes its deletions durable.
    inner.durable.sync_names(inner.data_dir.data())
}

fn sync_files(inner: &Inner, shards: &[ShardId]) -> Result<()> {
    for &shard in shards {
        let path = inner.data_dir.shard(shard);
        // A file may be deleted meanwhile. The fsync of the directory makes that durable.
        if let Some(file) = File::open(&path).io(|| format!("open {}", path.display())).if_found()? {
            inner.durable.write(&path, || file.sync_data())?;
        }
    }
    Ok(())
}

/// Creates the segments, unless they would take too much of the free space.
fn make(inner: &Inner) -> Result<()> {
    let journal = &inner.journal;
    let _alone = journal.checkpointing.lock();
    let settings = journal.settings;
    if journal.state.lock().phase != JournalPhase::Wanted {
        return Ok(());
    }
    let usage = inner.space.usage()?;
    if usage.capacity_bytes.saturating_sub(usage.used_bytes) / ROOM_PARTS < settings.segments * settings.segment_bytes {
        info!("{} has little free space: no journal for small shards", inner.data_dir.root().display());
        journal.state.lock().phase = JournalPhase::Off;
        return Ok(());
    }
    create_dir(&inner.data_dir.journal())?;
    let mut slots = Vec::new();
    for number in 0..settings.segments {
        let epoch = SegmentEpoch(number + 1);
        let segment = Segment::make(&inner.data_dir.segment(number), settings.segment_bytes, epoch)?;
        slots.push(SegmentSlot::free(Arc::new(segment), epoch));
    }
    let mut state = journal.state.lock();
    // If the store was closed meanwhile, the next start finds the segments.
    if state.phase == JournalPhase::Wanted {
        state.slots = slots;
        state.phase = JournalPhase::Ready;
    }
    Ok(())
}

fn broken_off() -> Error {
    Error::new(ErrorKind::Io, "a checkpoint of the journal was interrupted")
}
