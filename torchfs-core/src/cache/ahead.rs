//! Prefetching: chooses files, reserves space for them, and lets readers wait for files in flight.
//!
//! Space is reserved when a fetch begins, by
//! [`ResidencyEngine::next_fetch`](crate::policy::ResidencyEngine::next_fetch). So fetches in flight cannot evict files
//! that are needed sooner. If a prefetch fails, the reader of the file fetches it.

mod streaming;

use super::backoff::ReadTally;
use super::budget::MemoryPermit;
use super::chunks::cut;
use super::entry::{CacheEntry, EntryHold, ExpectedPart};
use super::fetched_part::{FetchedPart, PartWrite};
use super::inflight::FetchedRange;
use super::prefetched_files::EarlierOpens;
use super::{
    Availability, ByteSource, CHUNK_BYTES, Cache, CachedFile, DataFile, EpochRow, EpochStats, Index,
    SMALL_FILE_BYTES_MAX, Shared,
};
use crate::error::{Error, Result};
use crate::ids::FileKey;
use crate::policy::prefetch::{AHEAD_PART, PREDICTED_EPOCHS};
use crate::policy::{
    AffectedFiles, EpochProgress, Fetch, InsertCause, OrderName, OrderPosition, PreparedSchedule, Timeline,
};
use bytes::Bytes;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use torchfs_protocol::waits::ReadPriority;

/// A prefetched file arrives in parts of at most this length: a stripe of four full shards.
pub(super) const PART_BYTES: u64 = 16 * CHUNK_BYTES;

/// How much one batch contains.
#[derive(Clone, Copy, Debug)]
pub struct BatchLimits {
    /// Most files.
    pub files: usize,
    /// Most bytes of these files. A larger file is fetched alone.
    pub bytes: u64,
    /// How far ahead of the reader files are fetched, at most a quarter of the cache: see
    /// [`CacheView::ahead_bytes_max`](crate::policy::prefetch::CacheView::ahead_bytes_max).
    pub ahead_bytes: u64,
}

/// A file to prefetch, part by part. It has its space in the cache, and its readers wait for its bytes. Deliver them
/// soon, or drop this: then readers fetch the rest themselves.
#[derive(Debug)]
pub struct PendingFetch {
    shared: Arc<Shared>,
    key: FileKey,
    len: u64,
    parts: VecDeque<PendingPart>,
    cause: FetchCause,
    tally: Weak<ReadTally>,
}

/// Why a file is fetched before it is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchCause {
    /// An announced or predicted order.
    Order,
    /// A [`Warming`](super::Warming).
    Warming,
}

#[derive(Debug)]
struct PendingPart {
    range: Range<u64>,
    sender: oneshot::Sender<Result<FetchedPart>>,
    /// A reader that waits for the part raises it.
    priority: ReadPriority,
    /// Set when a part of a large file may be requested.
    memory: Option<MemoryPermit>,
}

impl PendingPart {
    fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }
}

impl PendingFetch {
    /// The file.
    pub fn key(&self) -> FileKey {
        self.key
    }

    /// Its length.
    pub fn size(&self) -> u64 {
        self.len
    }

    /// Whether it is fetched for a [`Warming`](super::Warming), and not for an order.
    pub(crate) fn is_warmed(&self) -> bool {
        self.cause == FetchCause::Warming
    }

    /// Whether the whole file is still to be delivered.
    pub fn is_untouched(&self) -> bool {
        self.parts.iter().map(PendingPart::bytes).sum::<u64>() == self.len
    }

    /// The range to deliver next, at most 16 MiB. `None` if nothing is left.
    pub fn next_range(&self) -> Option<Range<u64>> {
        self.parts.front().map(|part| part.range.clone())
    }

    /// Delivers the bytes of [`PendingFetch::next_range`]. Then waits until the next range has memory, unless a reader
    /// takes over the rest. Only a file that is warmed or pinned waits for the disk.
    ///
    /// # Errors
    /// `Io` if the number of bytes is wrong. Readers then fetch the rest.
    pub async fn deliver(&mut self, data: Bytes) -> Result<()> {
        let sent_bytes = data.len() as u64;
        self.deliver_pieces((vec![data], sent_bytes)).await?;
        self.admit_next().await;
        Ok(())
    }

    /// Takes a result of [`Shared::fetch_pages`].
    async fn deliver_pieces(&mut self, (pieces, sent_bytes): (Vec<Bytes>, u64)) -> Result<()> {
        let Some(range) = self.next_range() else { return Ok(()) };
        let fetched = FetchedRange::new(range, pieces).inspect_err(|error| self.give_up(error))?;
        self.tally.upgrade().inspect(|tally| tally.note_fetched(sent_bytes));
        match self.cause {
            FetchCause::Order => self.shared.count_fetched(sent_bytes),
            // It belongs to no epoch.
            FetchCause::Warming => {
                self.shared.counters.storage_bytes.add(sent_bytes);
                self.shared.epochs.lock().exclude_traffic(sent_bytes);
            }
        }
        self.accept(fetched).await;
        Ok(())
    }

    /// Delivers all remaining bytes from a source of this file.
    ///
    /// # Errors
    /// What the source reports. Try again, or drop this: then readers fetch the rest.
    pub async fn deliver_from(&mut self, source: &dyn ByteSource) -> Result<()> {
        self.stream_from(source, &|| 0).await
    }

    /// Leaves the remaining bytes to the readers. `error` is the reason.
    pub fn give_up(&mut self, error: &Error) {
        for part in self.parts.drain(..) {
            part.sender.send(Err(error.clone())).ok();
        }
    }

    /// Copies the file from the cache of another process in the same directory. Returns whether anything is still
    /// missing.
    pub async fn copy_from_peers(&mut self) -> bool {
        while let Some(range) = self.next_range() {
            let copied = self.shared.copy_from_peer(self.key, self.len, range.clone()).await;
            let Some(Ok(fetched)) = copied.map(|data| FetchedRange::new(range, vec![data])) else { return true };
            self.accept(fetched).await;
            self.admit_next().await;
        }
        false
    }

    async fn accept(&mut self, fetched: FetchedRange) {
        let write = match self.cause {
            FetchCause::Order => PartWrite::Later {
                expected: self.shared.delayed_writes.expect(fetched.bytes()),
                handover: self.shared.delayed_writes.begin_handover().await,
            },
            FetchCause::Warming => PartWrite::Now(self.shared.write_permit(fetched.bytes() as usize).await),
        };
        if let Some(part) = self.parts.pop_front() {
            part.sender.send(Ok(FetchedPart { fetched, write })).ok();
        }
    }
}

impl Cache {
    /// Adds the order of an epoch. Preparing it takes CPU time, and all files in the cache are examined.
    ///
    /// # Errors
    /// As [`Timeline::announce`](crate::policy::Timeline::announce).
    pub fn announce(&self, schedule: impl Into<PreparedSchedule>) -> Result<()> {
        let prepared: PreparedSchedule = schedule.into();
        self.change_orders(|index| {
            index.withdraw_prefetched(None, |epoch| prepared.replaces(epoch));
            index.residency.announce(prepared).inspect(|()| _ = index.prefetched.begin(None))
        })
    }

    /// As [`Cache::announce`], for one of several readers.
    ///
    /// # Errors
    /// As [`ResidencyEngine::announce_named`](crate::policy::ResidencyEngine::announce_named).
    pub fn announce_named(&self, name: &OrderName, schedule: impl Into<PreparedSchedule>) -> Result<()> {
        let prepared: PreparedSchedule = schedule.into();
        self.change_orders(|index| {
            index.withdraw_prefetched(Some(name), |epoch| prepared.replaces(epoch));
            index.residency.announce_named(name, prepared).inspect(|()| _ = index.prefetched.begin(Some(name)))
        })
    }

    fn change_orders<T>(&self, change: impl FnOnce(&mut Index) -> T) -> T {
        let mut index = self.shared.index();
        index.prefetched.ledger.probes.note_traffic(self.shared.counters.storage_bytes.get());
        let result = change(&mut index);
        drop(index);
        self.shared.note_orders();
        self.shared.update_next_uses(AffectedFiles::All);
        self.shared.index().pace.restart();
        self.shared.work.notify_one();
        result
    }

    /// Removes the announced orders of some epochs.
    pub fn forget_epochs(&self, is_forgotten: impl Fn(u64) -> bool) {
        self.change_orders(|index| {
            index.residency.forget_epochs(&is_forgotten);
            index.withdraw_prefetched(None, &is_forgotten);
            index.epochs.lock().forgotten(None, &is_forgotten);
        });
    }

    /// Removes all epochs of a name.
    pub fn forget_named(&self, name: &OrderName) {
        self.end_named(name, |index| index.residency.forget_named(name, |_| true));
    }

    /// Ends the epochs of a name. Their files still count as read, so other files are evicted first.
    pub(crate) fn finish_named(&self, name: &OrderName) {
        self.end_named(name, |index| index.residency.finish_named(name));
    }

    fn end_named(&self, name: &OrderName, end: impl FnOnce(&mut Index)) {
        self.change_orders(|index| {
            end(index);
            index.withdraw_prefetched(Some(name), |_| true);
            index.epochs.lock().forgotten(Some(name), |_| true);
        });
    }

    /// Records that the reader of a name begins an epoch. What it has left of earlier epochs is removed.
    pub fn begin_epoch(&self, name: &OrderName, epoch: u64) {
        let mut passed_over = self.shared.index().residency.passed_over(name);
        self.shared.index().residency.begin_epoch(name, epoch);
        self.note_owner(name, epoch);
        let is_left = |earlier: &EpochProgress| earlier.epoch < epoch && earlier.read < earlier.entries;
        if self.named_progress().iter().any(|(other, earlier)| other == name && is_left(earlier)) {
            let evicted = self.change_orders(|index| {
                index.residency.forget_named(name, |earlier| earlier < epoch);
                index.withdraw_prefetched(Some(name), |earlier| earlier < epoch);
                passed_over.retain(|&key| !index.warmings.is_selected(key) && !index.is_demanded(key));
                // They cause no further traffic, so no back-off would keep them from taking the place of useful files.
                let removed =
                    passed_over.into_iter().filter_map(|key| index.residency.remove_unread(key)).collect::<Vec<_>>();
                index.evicted(removed)
            });
            self.shared.remove_later(evicted);
        }
    }

    /// Learns files of a directory in the order of their names. `first` files of the directory come before them.
    pub fn listed(&self, mut first: u64, files: &[DataFile]) {
        self.shared.in_steps(files, |index, files| {
            index.residency.listed(first, files);
            first += files.len() as u64;
        });
    }

    /// Records that a file is about to be read, counts it for its epoch, and may start further prefetches. If the file
    /// has changed since it was announced, it counts as the announced one. A file that is cached in part counts as
    /// a miss.
    ///
    /// Returns the file, opened as by [`Cache::open_file`]. So it cannot be evicted between this call and the first read.
    pub fn opened(&self, file: DataFile) -> Option<CachedFile> {
        let pinned;
        let (changed, may_have_work, announced, position) = {
            let mut index = self.shared.index();
            let found = index.availability(file.key);
            pinned = self.open_in(&mut index, file.key, file.bytes);
            let now = Instant::now();
            index.pace.opened(file.bytes, now);
            index.prefetched.ledger.probes.note_traffic(self.shared.counters.storage_bytes.get());
            index.examine_prefetched(now);
            let Index { epochs, residency, prefetched, .. } = &mut *index;
            let (order, file) = residency.orders().reader_of(file);
            let (name, timeline) = residency.orders().get(order);
            let announced = timeline.announced_open(file.key).filter(|announced| announced.epoch < PREDICTED_EPOCHS);
            let position = announced.and_then(|_| timeline.place_in_turn(file.key)).map(|place| {
                OrderPosition::new(name.cloned(), place, timeline.announced_loader_entries() / 2, timeline.drift())
            });
            let of = |number| timeline.progress().find(|epoch| epoch.epoch == number);
            let epoch = announced.map(|announced| announced.epoch);
            let mut epochs = epochs.lock();
            epochs.opened((name, epoch), file.key.ino, |number| of(number).map_or(0, |epoch| epoch.entries), found);
            let mut earlier = EarlierOpens::default();
            if let Some(number) = epoch {
                let entries = of(number).map_or(0, |epoch| epoch.entries);
                earlier = prefetched.note_opened(name, file, (number, entries), timeline.announced_loader_entries());
                epochs.note_backoff((name, epoch), prefetched.take_report(name));
            }
            drop(epochs);
            let doubted_lengths = prefetched.doubted_lengths(name);
            let is_doubt_changed = residency.set_doubted_lengths(order, doubted_lengths);
            let changed = residency.opened_in((order, file));
            let changed = if is_doubt_changed { AffectedFiles::All } else { changed };
            index.settle_opened(earlier);
            (changed, index.may_have_work(), announced, position)
        };
        self.shared.update_next_uses(changed);
        // Most opens start no prefetch, and waking the prefetcher takes longer than an open.
        if may_have_work {
            self.shared.work.notify_one();
        }
        pinned.map(|pinned| pinned.with_announced(announced, position))
    }

    /// As [`CachedFile::with_content`], for a file that is opened soon. This counts neither as an open nor as a read.
    pub fn with_content<T>(&self, file: DataFile, use_content: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let entry = {
            let mut index = self.shared.index();
            let entry = index.entry(file.key).filter(|entry| entry.len == file.bytes)?;
            index.hold(&entry);
            entry
        };
        CachedFile::new(self.shared.clone(), entry).peek_content(use_content)
    }

    /// As [`Timeline::unread_files`].
    pub(crate) fn unread_files(&self, name: Option<&OrderName>, places: Range<u64>) -> Vec<Option<DataFile>> {
        let index = self.shared.index();
        let own = index.residency.timelines().find(|(other, _)| *other == name);
        own.map(|(_, timeline)| timeline.unread_files(places)).unwrap_or_default()
    }

    /// How far each epoch that was announced without a name is read, by number.
    pub fn progress(&self) -> Vec<EpochProgress> {
        let index = self.shared.index();
        index.residency.timeline().progress().filter(|epoch| epoch.epoch < PREDICTED_EPOCHS).collect()
    }

    /// How far each epoch of each name is read.
    pub fn named_progress(&self) -> Vec<(OrderName, EpochProgress)> {
        let index = self.shared.index();
        let named = index.residency.timelines().filter_map(|(name, timeline)| Some((name?, timeline)));
        named.flat_map(|(name, timeline)| timeline.progress().map(|epoch| (name.clone(), epoch))).collect()
    }

    /// Statistics of each epoch, the latest last.
    pub fn epochs(&self) -> Vec<EpochStats> {
        self.epoch_rows().into_iter().map(|row| row.stats).collect()
    }

    /// As [`Cache::epochs`], with the names of their orders.
    pub fn epoch_rows(&self) -> Vec<EpochRow> {
        self.shared.epochs.lock().stats()
    }

    /// Returns when there may be something to prefetch, or to [write](Cache::write_due).
    pub async fn wait_for_work(&self) {
        let quiet_at = self.shared.index().pace.quiet_at();
        let wake_at = quiet_at.into_iter().chain(self.write_due_at()).min();
        tokio::select! {
            () = self.shared.work.notified() => {}
            () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
        }
    }

    /// Starts to prefetch the next files, if they are worth the requests.
    pub async fn start_prefetches(&self, limits: BatchLimits) -> Vec<PendingFetch> {
        let batch = self.reserve_prefetches(limits).await;
        self.shared.remove_evicted().await;
        batch
    }

    /// As [`Cache::start_prefetches`], but the caller deletes the evicted files.
    pub(super) async fn reserve_prefetches(&self, limits: BatchLimits) -> Vec<PendingFetch> {
        let shared = self.shared.clone();
        shared.start_due_writes();
        if shared.delayed_writes.pause_if_full() {
            return Vec::new();
        }
        let mut limits = BatchLimits { ahead_bytes: limits.ahead_bytes.min(shared.limit_bytes / AHEAD_PART), ..limits };
        if shared.prefetches_into_memory() {
            limits.ahead_bytes = limits.ahead_bytes.min(shared.delayed_writes.ahead_bytes_max());
        }
        let (first, limits) = {
            let mut index = shared.index();
            let timelines = index.residency.timelines().map(|(_, timeline)| timeline);
            let mean_bytes = timelines.map(Timeline::mean_bytes).max().unwrap_or(0);
            let limits = index.pace.limit(limits, mean_bytes, Instant::now());
            if !index.is_due() {
                return Vec::new();
            }
            (index.next_prefetch(&shared, limits.ahead_bytes), limits)
        };
        let Some(first) = first else {
            if self.make_room_for_orders().await {
                shared.work.notify_one();
            } else {
                shared.index().pace.nothing_left();
            }
            return Vec::new();
        };
        self.start_batch(first, limits, FetchCause::Order).await
    }

    /// Starts to fetch files that are [warmed](Cache::warm).
    pub async fn start_warm_fetches(&self, limits: BatchLimits) -> Vec<PendingFetch> {
        let shared = self.shared.clone();
        let Some(first) = shared.index().next_warm_fetch(&shared) else { return Vec::new() };
        let batch = self.start_batch(first, limits, FetchCause::Warming).await;
        shared.remove_evicted().await;
        batch
    }

    async fn start_batch(&self, first: ReservedFetch, limits: BatchLimits, cause: FetchCause) -> Vec<PendingFetch> {
        let shared = self.shared.clone();
        // The task fails only when the runtime ends.
        let batch = tokio::task::spawn_blocking(move || shared.begin_batch(first, limits, cause)).await;
        batch.unwrap_or_default()
    }
}

impl Shared {
    /// Tells the eviction policy when files are read next.
    fn update_next_uses(&self, changed: AffectedFiles) {
        let keys = match changed {
            AffectedFiles::Keys(keys) => keys,
            AffectedFiles::All => self.index().residency.keys().collect(),
        };
        self.in_steps(&keys, |index, keys| index.residency.replan(keys.iter().copied()));
    }

    /// Starts a batch. Readers wait for its files, so it does not touch the disk.
    fn begin_batch(
        self: &Arc<Self>,
        first: ReservedFetch,
        limits: BatchLimits,
        cause: FetchCause,
    ) -> Vec<PendingFetch> {
        let (mut coming, mut evicted, mut bytes) = (Vec::new(), Vec::new(), 0);
        let mut next = Some(first);
        while let Some(begun) = next {
            bytes += begun.entry.len;
            coming.push(PendingFetch::expected(self, &begun.entry, begun.parts, cause));
            evicted.extend(begun.evicted);
            let is_full = coming.len() >= limits.files || bytes >= limits.bytes;
            let mut index = self.index();
            next = match cause {
                _ if is_full => None,
                FetchCause::Order => index.next_prefetch(self, limits.ahead_bytes),
                FetchCause::Warming => index.next_warm_fetch(self),
            };
            if cause == FetchCause::Order {
                index.pace.took(is_full);
            }
        }
        self.remove_later(evicted);
        coming
    }
}

impl PendingFetch {
    /// The parts have their space, and the entry is held once for this.
    fn expected(
        shared: &Arc<Shared>,
        entry: &Arc<CacheEntry>,
        expected: Vec<ExpectedPart>,
        cause: FetchCause,
    ) -> PendingFetch {
        let hold = EntryHold::new(shared.clone(), entry.clone());
        // Warmed files count when they are on the disk. Other processes copy files from there, too.
        entry.state().is_written_later |=
            cause == FetchCause::Order && (!shared.peers.are_present() || shared.disk.health.is_disabled());
        let mut parts = VecDeque::new();
        for (hold, part) in std::iter::repeat_n(hold, expected.len()).zip(expected) {
            let (sender, receiver) = oneshot::channel();
            let range = part.range.clone();
            // The batch has found memory for the first part of each file.
            let is_admitted = cause == FetchCause::Order && parts.is_empty() && entry.len > SMALL_FILE_BYTES_MAX;
            let memory = is_admitted.then(|| shared.delayed_writes.expect(range.end - range.start));
            parts.push_back(PendingPart { range, sender, priority: part.priority.clone(), memory });
            hold.receive(part, receiver);
        }
        let tally = entry.tally.get().cloned().unwrap_or_default();
        PendingFetch { shared: shared.clone(), key: entry.key, len: entry.len, parts, cause, tally }
    }
}

/// Parts of a file to fetch, with reserved space. The entry is held once. `evicted` was removed for it.
pub(super) struct ReservedFetch {
    entry: Arc<CacheEntry>,
    parts: Vec<ExpectedPart>,
    evicted: Vec<Arc<CacheEntry>>,
}

impl ReservedFetch {
    /// Readers wait for these runs from now on.
    pub fn new(entry: Arc<CacheEntry>, runs: Vec<Range<u64>>, evicted: Vec<Arc<CacheEntry>>) -> ReservedFetch {
        let parts = runs.into_iter().map(|run| entry.expect(run)).collect();
        ReservedFetch { entry, parts, evicted }
    }
}

impl Index {
    fn is_due(&self) -> bool {
        let usage = self.residency.usage();
        // Of several orders, one has at least half of an equal share, and must not use it up before the next batch.
        let parts = match self.residency.orders().count() as u64 {
            0 | 1 => 1,
            orders => 4 * orders,
        };
        self.pace.is_due((usage.unread_files / parts) as usize, usage.unread_bytes / parts)
    }

    /// Whether the prefetcher may find something to fetch.
    fn may_have_work(&self) -> bool {
        self.warmings.has_pending() || self.is_due()
    }

    fn availability(&self, key: FileKey) -> Availability {
        match self.residency.get(key) {
            Some(resident) if resident.content.is_available() => Availability::Complete,
            Some(resident) if resident.cause() != InsertCause::Read => Availability::InFlight,
            _ => Availability::Missing,
        }
    }

    /// Chooses and reserves the next file to prefetch.
    fn next_prefetch(&mut self, shared: &Shared, ahead_bytes_max: u64) -> Option<ReservedFetch> {
        let entry = |file: DataFile| Arc::new(CacheEntry::empty(file.key, file.bytes, shared.disk.new_name()));
        let declines = |name: Option<&OrderName>, len| self.prefetched.declines(name, len, ahead_bytes_max);
        let (order, place, Fetch { file, evicted }) =
            self.residency.next_fetch_unless(&declines, ahead_bytes_max, entry)?;
        shared.counters.prefetched_files.add(1);
        let (entry, evicted) = (self.entry(file.key)?, self.evicted(evicted));
        self.hold(&entry);
        let (name, timeline) = self.residency.orders().get(order);
        if let Some((epoch, _)) = place.and_then(|place| timeline.epoch_bytes(place))
            && epoch < PREDICTED_EPOCHS
        {
            self.prefetched.add(name, epoch, &entry);
        }
        let runs = cut(0..file.bytes, PART_BYTES).collect();
        Some(ReservedFetch::new(entry, runs, evicted))
    }

    /// A part of a prefetch failed. Frees its space.
    pub(super) fn failed(&mut self, key: FileKey, bytes: u64, error: &Error) {
        self.residency.fetch_failed(key, bytes);
        self.warmings.fetch_failed(key, error);
    }
}

#[cfg(test)]
#[path = "ahead_test.rs"]
mod tests;
