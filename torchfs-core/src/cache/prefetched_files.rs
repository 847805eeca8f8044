//! [`PrefetchedFiles`]: keeps the [`ReadTally`] of each file that a timeline has prefetched, until its epoch is done with it.

use super::backoff::{BackoffLedger, BackoffReport, PrefetchBackoff, ReadTally};
use super::entry::CacheEntry;
use super::{Index, SMALL_FILE_BYTES_MAX};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use crate::policy::{DataFile, OrderName};
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Each open examines so many files, in turn.
const EXAMINED_PER_OPEN: usize = 4;

/// A closed file may be opened again at once, and a read-only mount closes files between two reads.
const IDLE_TIME: Duration = Duration::from_secs(2);

/// A file has been read once its order has had a turn of all workers, and at least so many further opens.
const LATER_OPENS_MIN: u64 = 8;

/// It has at most the files of the cache.
#[derive(Debug, Default)]
pub(super) struct PrefetchedFiles {
    pub ledger: Arc<BackoffLedger>,
    orders: Vec<PrefetchedOrder>,
    files: BTreeMap<FileKey, PrefetchedFile>,
    examined: Option<FileKey>,
}

#[derive(Debug)]
struct PrefetchedOrder {
    name: Option<OrderName>,
    backoff: Arc<PrefetchBackoff>,
    /// Its latest opens, the oldest first.
    opened: VecDeque<DataFile>,
}

/// The files that may be finished when their order has a further open.
#[derive(Debug, Default)]
pub(super) struct EarlierOpens {
    previous: Option<DataFile>,
    turn_ago: Option<DataFile>,
}

#[derive(Debug)]
struct PrefetchedFile {
    name: Option<OrderName>,
    epoch: u64,
    tally: Arc<ReadTally>,
    /// Its unread bytes, and since when nothing has happened to it.
    idle: Option<(u64, Instant)>,
}

impl PrefetchedFiles {
    fn backoff(&self, name: Option<&OrderName>) -> Option<&Arc<PrefetchBackoff>> {
        self.orders.iter().find(|order| order.name.as_ref() == name).map(|order| &order.backoff)
    }

    /// All orders share `ahead_bytes_max`.
    pub fn declines(&self, name: Option<&OrderName>, len: u64, ahead_bytes_max: u64) -> bool {
        let depth_bytes = ahead_bytes_max / self.orders.len().max(1) as u64;
        self.backoff(name).is_some_and(|backoff| backoff.declines(len) || backoff.exceeds_depth(len, depth_bytes))
    }

    /// The reader of a name has opened an announced file. `epoch` has the number and the entries of its epoch.
    pub fn note_opened(
        &mut self,
        name: Option<&OrderName>,
        file: DataFile,
        epoch: (u64, u64),
        turn_files: u64,
    ) -> EarlierOpens {
        let Some(order) = self.orders.iter_mut().find(|order| order.name.as_ref() == name) else {
            return EarlierOpens::default();
        };
        order.backoff.note_reached_file(file.bytes, epoch);
        let previous = order.opened.back().copied();
        order.opened.push_back(file);
        let is_full = order.opened.len() as u64 > turn_files.max(LATER_OPENS_MIN);
        EarlierOpens { previous, turn_ago: if is_full { order.opened.pop_front() } else { None } }
    }

    pub fn doubted_lengths(&self, name: Option<&OrderName>) -> Vec<Range<u64>> {
        self.backoff(name).map(|backoff| backoff.doubted_lengths()).unwrap_or_default()
    }

    pub fn take_report(&self, name: Option<&OrderName>) -> BackoffReport {
        self.backoff(name).map(|backoff| backoff.take_report()).unwrap_or_default()
    }

    /// The back-off of an order. Call it when that is announced, because an inherited debt concerns its first file too.
    pub fn begin(&mut self, name: Option<&OrderName>) -> Arc<PrefetchBackoff> {
        self.backoff(name).cloned().unwrap_or_else(|| {
            let backoff = PrefetchBackoff::new(self.ledger.clone(), name);
            self.orders.push(PrefetchedOrder {
                name: name.cloned(),
                backoff: backoff.clone(),
                opened: VecDeque::new(),
            });
            backoff
        })
    }

    pub fn add(&mut self, name: Option<&OrderName>, epoch: u64, entry: &CacheEntry) {
        let backoff = self.begin(name);
        let tally = Arc::new(backoff.tally(entry.len, entry.len, true));
        entry.tally.get_or_init(|| Arc::downgrade(&tally));
        self.files.insert(entry.key, PrefetchedFile { name: name.cloned(), epoch, tally, idle: None });
    }

    /// Settles a file that has left the cache.
    pub fn remove(&mut self, key: FileKey) {
        self.files.remove(&key);
    }
}

impl Index {
    /// Call this when epochs of a name are withdrawn or replaced.
    pub(super) fn withdraw_prefetched(&mut self, name: Option<&OrderName>, is_withdrawn: impl Fn(u64) -> bool) {
        let Index { prefetched, residency, epochs, .. } = self;
        let Some(backoff) = prefetched.backoff(name).cloned() else { return };
        backoff
            .withdrawing(|| prefetched.files.retain(|_, file| file.name.as_ref() != name || !is_withdrawn(file.epoch)));
        epochs.lock().note_unread(name, backoff.take_report().unread_bytes);
        if !residency.timelines().any(|(other, timeline)| other == name && timeline.last_epoch().is_some()) {
            prefetched.orders.retain(|order| order.name.as_ref() != name);
        }
    }

    /// Settles files that are finished. Waiting for [`IDLE_TIME`] would let a fast reader waste much meanwhile.
    pub(super) fn settle_opened(&mut self, EarlierOpens { previous, turn_ago }: EarlierOpens) {
        let has_reads = |key| self.prefetched.files.get(&key).is_some_and(|file| file.tally.has_reads());
        // A reader may return to a large file after its header. That of a small one counts as the whole file.
        let previous = previous
            .filter(|file| file.bytes <= SMALL_FILE_BYTES_MAX && has_reads(file.key) && !self.is_open(file.key));
        // A read-only mount keeps files open for a while. A small one is read at once.
        let turn_ago = turn_ago.filter(|file| file.bytes <= SMALL_FILE_BYTES_MAX || !self.is_open(file.key));
        for file in previous.into_iter().chain(turn_ago) {
            if !self.is_expected(file.key) {
                self.prefetched.remove(file.key);
            }
        }
    }

    /// Settles some files that stay in the cache, if nothing more of them is read in their epoch.
    pub(super) fn examine_prefetched(&mut self, now: Instant) {
        for _ in 0..EXAMINED_PER_OPEN {
            let after = self.prefetched.examined.take().map_or(Bound::Unbounded, Bound::Excluded);
            let Some((&key, _)) = self.prefetched.files.range((after, Bound::Unbounded)).next() else { continue };
            self.prefetched.examined = Some(key);

            let is_idle = !self.is_open(key) && !self.is_expected(key);
            let Some(file) = self.prefetched.files.get_mut(&key) else { continue };
            let unread = file.tally.unread_bytes();
            let since = file.idle.filter(|&(before, _)| before == unread).map_or(now, |(_, since)| since);
            file.idle = is_idle.then_some((unread, since));
            if unread == 0 || (is_idle && now >= since + IDLE_TIME) {
                self.prefetched.remove(key);
            }
        }
    }

    fn is_open(&self, key: FileKey) -> bool {
        self.residency.get(key).is_some_and(|resident| self.open.contains_key(&resident.content.name))
    }

    /// Whether the epoch for which a file was prefetched has a further entry for it.
    fn is_expected(&self, key: FileKey) -> bool {
        let Some(file) = self.prefetched.files.get(&key) else { return false };
        let mut own = self.residency.timelines().filter(|(name, _)| *name == file.name.as_ref());
        own.any(|(_, timeline)| match timeline.next_use(key) {
            NextUse::At(place) => timeline.epoch_bytes(place).is_some_and(|(epoch, _)| epoch <= file.epoch),
            NextUse::Read | NextUse::Unknown => false,
        })
    }
}
