//! What reads of exact byte ranges need from the cache.

use super::budget::{BufferUse, MemoryPermit};
use super::chunks::{PAGE_BYTES, widen};
use super::epoch_detector::SLICED_BYTES_MIN;
use super::epochs::Availability;
use super::readahead::ReadBuffers;
use super::{BackoffReport, Cache, CachedFile};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use crate::policy::prefetch::{AHEAD_PART, PREDICTED_EPOCHS};
use crate::policy::{DataFile, OrderName};
use std::ops::Range;
use std::time::Duration;

/// Prefetched records take at most this part of the read buffers.
const RECORDS_PART: u64 = 2;

/// A part of the read buffers that holds prefetched records, until it is dropped.
#[derive(Debug)]
pub(crate) struct RecordMemory(#[expect(dead_code, reason = "it is only dropped")] MemoryPermit);

/// A read that an order of records or of listed files has expected.
#[derive(Debug)]
pub(crate) struct RecordRead<'a> {
    pub name: &'a OrderName,
    /// The number of its epoch, and the entries of that.
    pub epoch: (u64, u64),
    pub found: Availability,
    /// Whether its bytes come from the memory of the order. Other reads count as reads when they reach the cache.
    pub is_prefetched: bool,
    pub backoff: BackoffReport,
}

impl ReadBuffers {
    /// The memory for the records of all orders.
    pub(crate) fn record_bytes_max(&self) -> u64 {
        self.budget.bytes_max(BufferUse::Readahead) / RECORDS_PART
    }

    /// `None` if the read buffers are full.
    pub(crate) fn take_for_records(&self, bytes: u64) -> Option<RecordMemory> {
        self.budget.take(bytes, BufferUse::Readahead).map(RecordMemory)
    }
}

impl Cache {
    /// Whether all bytes of a range are cached, or are being fetched into the cache.
    pub(crate) fn has_range(&self, file: DataFile, range: &Range<u64>) -> bool {
        let entry = self.shared.index().entry(file.key).filter(|entry| entry.len == file.bytes);
        entry.is_some_and(|entry| entry.state().missing(widen(range, PAGE_BYTES, file.bytes)).is_empty())
    }

    /// Opens a file if the cache [has this range](Cache::has_range) of it. This does not count as an open.
    pub(crate) fn open_range(&self, file: DataFile, range: &Range<u64>) -> Option<CachedFile> {
        self.has_range(file, range).then(|| self.open_file(file.key, file.bytes))?.map(CachedFile::without_readahead)
    }

    /// As [`Cache::open_range`], and also if it can keep the range without evicting anything.
    pub(crate) fn open_unless_evicting(&self, file: DataFile, range: &Range<u64>) -> Option<CachedFile> {
        let pages = widen(range, PAGE_BYTES, file.bytes);
        let used_bytes = self.shared.index().residency.usage().bytes + (pages.end - pages.start);
        // Prefetches take space until the range has arrived.
        if used_bytes > self.shared.limit_bytes - self.shared.limit_bytes / AHEAD_PART {
            return self.open_range(file, range);
        }
        self.open_file(file.key, file.bytes).map(CachedFile::without_readahead)
    }

    /// The space that it has for files that are not pinned.
    pub(crate) fn unpinned_bytes(&self) -> u64 {
        let limit = if self.disk_health().is_disabled() { 0 } else { self.shared.limit_bytes };
        limit.saturating_sub(self.shared.index().residency.pins_bytes())
    }

    /// Whether it keeps files for the next uses that a timeline knows.
    pub(crate) fn knows_next_uses(&self) -> bool {
        self.shared.limit_bytes > 0 && !self.shared.store.has_other_writers()
    }

    /// Whether a timeline has the orders of this name.
    pub(crate) fn has_order(&self, name: &OrderName) -> bool {
        self.named_progress().iter().any(|(other, _)| other == name)
    }

    /// Whether an announced order on a timeline will read this file.
    pub(crate) fn is_announced(&self, key: FileKey) -> bool {
        self.shared.index().residency.timelines().any(|(_, timeline)| {
            timeline.epoch().is_some_and(|epoch| epoch < PREDICTED_EPOCHS)
                && matches!(timeline.next_use(key), NextUse::At(_))
        })
    }

    /// Counts each read like an opened file of its epoch.
    pub(crate) fn records_read(&self, reads: &[RecordRead<'_>]) {
        let count = |found| reads.iter().filter(|read| read.is_prefetched && read.found == found).count() as u64;
        self.shared.counters.hits.add(count(Availability::Complete));
        self.shared.counters.misses.add(count(Availability::InFlight));
        let mut epochs = self.shared.epochs.lock();
        let is_alike = |one: &RecordRead<'_>, next: &RecordRead<'_>| {
            (one.epoch, one.found) == (next.epoch, next.found) && one.name == next.name
        };
        for alike in reads.chunk_by(is_alike) {
            let RecordRead { name, epoch: (epoch, entries), found, .. } = alike[0];
            epochs.count_opens((Some(name), Some(epoch)), entries, found, alike.len() as u64);
            alike.iter().for_each(|read| epochs.note_backoff((Some(name), Some(epoch)), read.backoff));
        }
    }

    /// Counts prefetched bytes that an order has withdrawn.
    pub(crate) fn records_withdrawn(&self, name: &OrderName, bytes: u64) {
        self.shared.epochs.lock().note_unread(Some(name), bytes);
    }

    /// Counts bytes that were fetched from storage and are not cached.
    pub(crate) fn ranges_fetched(&self, bytes: u64) {
        self.shared.count_fetched(bytes);
        self.shared.counters.unkept_bytes.add(bytes);
    }

    /// All bytes that its client has fetched.
    pub(crate) fn fetched_bytes(&self) -> u64 {
        self.shared.counters.storage_bytes.get()
    }

    /// Notes reads of an open file that bypass its entry. They show whether another open begins an epoch.
    pub(crate) fn slices_read<'a>(&self, file: DataFile, ranges: impl Iterator<Item = &'a Range<u64>>) {
        let mut ranges = ranges.filter(|range| !range.is_empty()).peekable();
        if file.bytes >= SLICED_BYTES_MIN && ranges.peek().is_some() {
            let mut epochs = self.shared.epochs.lock();
            ranges.for_each(|range| epochs.read_unannounced(file.key.ino, file.bytes, range));
        }
    }

    /// Counts the time that a reader waited for ranges.
    pub(crate) fn ranges_awaited(&self, time: Duration) {
        self.shared.epochs.lock().stalled(time);
    }
}
