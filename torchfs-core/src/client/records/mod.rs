//! [`RecordOrders`]: the in-memory prefetcher. A *record* is one entry of an order: a whole file, or a byte range of
//! one.
//!
//! Each named order has a sliding window of records ahead of its reader, within its share of the memory:
//!
//! 1. [`planner`] tracks the reader's position, and selects the next *group*: the records that are fetched together.
//! 2. [`fetch`] reads the group in one task, through the disk cache if there is one.
//! 3. A read is matched by file version, offset and length, and takes its bytes from the [`group`]. That advances the
//!    window, so reads start the next fetches, and there is no scheduling task.
//!
//! Each order has its own lock. If several orders contain a read, it counts for the one that expects it soonest. A read
//! that is next in the order of its [caller](callers) looks into no other. An order backs off if its prefetched bytes go
//! unread. [`batches`] name their records exactly. [`open_files`] and [`open_ranges`] match the calls of a mount, which
//! do not.

mod batches;
mod callers;
mod demand;
pub(super) mod entries;
mod fetch;
mod group;
mod group_size;
mod neighbours;
mod open_files;
mod open_ranges;
mod order;
mod overlap;
mod part;
mod planner;
mod slots;

pub(super) use batches::ExpectedRead;
pub(super) use group::{PrefetchedRecord, WeakRecord};
pub(super) use open_ranges::ReadTurn;
pub use order::{RecordOrder, RecordRange};
pub(super) use part::EntryList;
#[cfg(test)]
pub(super) use planner::tests::lookups_of_thread;

use crate::cache::{
    AdmissionPriority, Availability, BackoffLedger, BackoffReport, Cache, CachedFile, EpochReach, FileTrial,
    PrefetchBackoff, ReadBuffers, RecordRead,
};
use crate::client::tables::file::BatchFile;
use crate::content::RangeReader;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::policy::prefetch::Prefetch;
use crate::policy::{DataFile, EpochProgress, OrderName};
use callers::CallerOrders;
use demand::{Footprint, OrderDemand, OrderTable};
use entries::OrderPlace;
use fetch::{GroupEntry, OrderFetches, RecordFetcher};
use group_size::{GroupSize, PREFETCH_DEPTH_BYTES, ReadVolume};
use open_files::{RecentEntries, UnexpectedOpens};
use overlap::{JoinedRecords, join_overlapping};
use parking_lot::{Mutex, RwLock};
use part::{OrderPart, RecordKey};
use planner::RecordPlanner;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use torchfs_protocol::serial::SerialMutex;

/// Most unread records of all orders of a client: 1 GiB, or twice that with hashes.
const RECORDS_MAX: u64 = 1 << 26;

/// Most epochs of all orders. Each part of an epoch counts.
const EPOCHS_MAX: usize = 4096;

const NAMES_MAX: usize = 1024;

/// So many first entries show the kinds of files that a sample has.
const TRIAL_ENTRIES: u64 = 16;

/// An order's prefetch depth begins with this part of the memory, and grows as it reads. Further ranks may be about to announce
/// theirs, and prefetched bytes cannot be taken back.
const FIRST_MEMORY_PART: u64 = 4;

/// The orders of a client whose entries wait in memory.
#[derive(Debug)]
pub(super) struct RecordOrders {
    /// Only announcing and withdrawing lock it for writing.
    registry: RwLock<OrderRegistry>,
    callers: CallerOrders,
    fetcher: RecordFetcher,
    ledger: Arc<BackoffLedger>,
    /// For each name, the epoch in which it got the id of its dataset, and that id.
    dataset_ids: Mutex<BTreeMap<OrderName, (u64, u64)>>,
}

#[derive(Debug, Default)]
struct OrderRegistry {
    orders: BTreeMap<OrderName, SerialMutex<FollowedOrder>>,
    /// The orders that have entries to read. They share the memory.
    unfinished: usize,
    demand: Arc<OrderDemand>,
    /// The files of which they have ranges.
    ranged_files: FxHashMap<FileKey, Weak<BatchFile>>,
}

/// The epochs of one name.
#[derive(Debug)]
struct FollowedOrder {
    backoff: Arc<PrefetchBackoff>,
    trial: FileTrial,
    planner: RecordPlanner<PrefetchedRecord>,
    footprint: Footprint,
    reach: EpochReach,
    recent: RecentEntries,
    unexpected: UnexpectedOpens,
    fetches: OrderFetches,
    is_finished: bool,
    /// Whether the cache has room for its epoch.
    fits: bool,
    /// Whether it has backed off, or its epochs end early. It then says little about what will be read.
    is_doubted: bool,
}

/// A read that counts for an order.
#[derive(Clone, Debug)]
struct TakenEntry {
    name: OrderName,
    /// The number of its epoch, and the entries of that.
    epoch: (u64, u64),
    key: RecordKey,
    record: Option<PrefetchedRecord>,
    backoff: BackoffReport,
    /// Whether the back-off has left it to its reader. It is then read as without an order.
    is_declined: bool,
}

pub(super) fn too_many(limit: u64, what: &str) -> Error {
    let message = format!("orders of records may have {limit} {what} in all: announce a part at a time");
    Error::new(ErrorKind::TooLarge, message)
}

impl RecordOrders {
    /// Entries wait in `further_bytes` of their own, and in a part of the read buffers.
    pub fn new(reader: RangeReader, cache: Option<Cache>, buffers: Arc<ReadBuffers>, further_bytes: u64) -> Self {
        RecordOrders {
            registry: RwLock::default(),
            callers: CallerOrders::default(),
            fetcher: RecordFetcher::new(reader, cache, buffers, further_bytes),
            ledger: Arc::default(),
            dataset_ids: Mutex::default(),
        }
    }

    /// The id by which a cache group knows the dataset of an order. Parts and epochs name different files, so an order
    /// keeps the id of its `first` ones until it starts over. Ranks need not agree: each keeps its own id in use.
    pub fn dataset_id(&self, name: &OrderName, epoch: u64, continues: bool, first: u64) -> u64 {
        let mut ids = self.dataset_ids.lock();
        if let Some(&(since, id)) = ids.get(name)
            && (continues || epoch > since)
        {
            return id;
        }
        if ids.len() >= NAMES_MAX {
            ids.clear();
        }
        ids.insert(name.clone(), (epoch, first));
        first
    }

    /// Adds a part.
    pub(super) fn announce(&self, place: OrderPlace, entries: EntryList) -> Result<()> {
        let turn_records = place.turn_entries();
        let OrderPlace { name, epoch, continues, .. } = place;
        let mut dataset_id = entries.tables().map(|table| table.dataset_id()).min().unwrap_or_default();
        if entries.tables.iter().any(|table| table.is_partial) {
            dataset_id = self.dataset_id(&name, epoch, continues, dataset_id);
        }
        let mut part = OrderPart { epoch, continues, turn_records, entries };
        let room = self.fetcher.cache.as_ref().map_or(0, Cache::unpinned_bytes);

        let mut registry = self.registry.write();
        registry.check_room(&name, &part)?;
        for file in part.entries.ranged_files.values_mut() {
            match registry.ranged_file(file.file) {
                Some(known) => *file = known,
                None => _ = registry.ranged_files.insert(file.file.key, Arc::downgrade(file)),
            }
        }
        let new = || SerialMutex::new(FollowedOrder::new(PrefetchBackoff::new(self.ledger.clone(), Some(&name))));
        let mut order = registry.orders.entry(name.clone()).or_insert_with(new).lock();
        order.fetches.dataset_id = dataset_id;
        let announced = order.announce(part, room, self.fetcher.buffers.tick());
        self.report_withdrawn(&name, &order);
        drop(order);
        self.note_changed(&mut registry);
        announced
    }

    pub fn has(&self, name: &OrderName) -> bool {
        self.registry.read().orders.contains_key(name)
    }

    /// The memory that a further order would get.
    pub fn next_share_bytes(&self) -> u64 {
        GroupSize::new(0, ReadVolume::default(), self.share_bytes(self.registry.read().unfinished + 1)).share_bytes
    }

    fn share_bytes(&self, orders: usize) -> u64 {
        self.fetcher.bytes_max / orders as u64
    }

    pub fn begin_epoch(&self, name: &OrderName, epoch: u64) {
        self.change(name, |order| {
            order.planner.begin(epoch);
            let entries = order.planner.progress().find(|it| it.epoch == epoch).map_or(0, |it| it.entries);
            order.reach.begin(epoch, entries);
            order.recent = RecentEntries::default();
        });
        self.prefetch();
    }

    /// Removes the epochs of a name from this number on.
    pub fn forget_from(&self, name: &OrderName, epoch: u64) {
        self.change(name, |order| order.planner.forget_from(epoch));
    }

    /// Skips all entries of a name. Its last part stays, and still tells the cache which files are in use.
    pub fn finish(&self, name: &OrderName) {
        self.change(name, |order| {
            order.planner.finish();
            order.footprint.finish(self.fetcher.buffers.tick());
            order.tables().for_each(|table| order.footprint.apply_finish(table));
            order.recent = RecentEntries::default();
            order.is_finished = true;
        });
    }

    fn change(&self, name: &OrderName, change: impl FnOnce(&mut FollowedOrder)) {
        let mut registry = self.registry.write();
        if let Some(order) = registry.orders.get(name) {
            let mut order = order.lock();
            order.backoff.clone().withdrawing(|| change(&mut order));
            self.report_withdrawn(name, &order);
            drop(order);
            self.note_changed(&mut registry);
        }
    }

    fn note_changed(&self, registry: &mut OrderRegistry) {
        registry.drop_unused(self.fetcher.cache.as_ref());
        // A further order may have the same ranges as the latest one of a caller now.
        if !registry.ranged_files.is_empty() {
            self.callers.forget_all();
        }
    }

    /// No read may follow that would report it.
    fn report_withdrawn(&self, name: &OrderName, order: &FollowedOrder) {
        if let Some(cache) = &self.fetcher.cache {
            cache.records_withdrawn(name, order.backoff.take_report().unread_bytes);
        }
    }

    pub fn progress(&self) -> Vec<(OrderName, EpochProgress)> {
        let mut progress = Vec::new();
        for (name, order) in &self.registry.read().orders {
            progress.extend(order.lock().planner.progress().map(|epoch| (name.clone(), epoch)));
        }
        progress
    }

    /// This version of a file, if an order has ranges of it.
    pub fn source(&self, file: DataFile) -> Option<Arc<BatchFile>> {
        self.registry.read().ranged_file(file)
    }

    /// Whether an order of the cache will read a file. That order gets the reads which are out of turn here.
    fn is_on_timeline(&self, file: DataFile) -> bool {
        self.fetcher.cache.as_ref().is_some_and(|cache| cache.is_announced(file.key))
    }

    /// Whether the cache has all of a file. It then counts as used, so that it stays there.
    fn touch_cached(&self, file: DataFile) -> bool {
        let cached = self.fetcher.cache.as_ref().and_then(|cache| cache.open_range(file, &(0..file.bytes)));
        cached.inspect(CachedFile::touch).is_some()
    }

    /// Counts reads in the statistics of their epochs.
    fn count<'a>(&self, reads: impl IntoIterator<Item = (DataFile, &'a TakenEntry)>) {
        let Some(cache) = &self.fetcher.cache else { return };
        let counted = |(file, TakenEntry { name, epoch, key, record, backoff, .. }): (DataFile, &'a TakenEntry)| {
            let found = match record {
                Some(record) if record.has_arrived() => Availability::Complete,
                Some(_) => Availability::InFlight,
                None if key.len == 0 || cache.has_range(file, &key.range()) => Availability::Complete,
                None => Availability::Missing,
            };
            RecordRead { name, epoch: *epoch, found, is_prefetched: record.is_some(), backoff: *backoff }
        };
        let counted: SmallVec<RecordRead<'_>, 1> = reads.into_iter().map(counted).collect();
        if !counted.is_empty() {
            cache.records_read(&counted);
        }
    }

    /// Starts to fetch the next entries of all orders, as far as their shares of the memory allow.
    pub fn prefetch(&self) {
        let names: Vec<OrderName> = self.registry.read().orders.keys().cloned().collect();
        for name in names {
            while self.prepare_or_prefetch(&name).is_continue() {}
        }
    }

    /// A new window is indexed in steps. Between them, readers and announcements get the locks.
    fn prepare_or_prefetch(&self, name: &OrderName) -> ControlFlow<()> {
        let registry = self.registry.read();
        let Some(order) = registry.orders.get(name) else { return ControlFlow::Break(()) };
        let mut order = order.lock();
        self.update_share(&registry, &mut order);
        if order.planner.index_step() {
            return ControlFlow::Continue(());
        }
        self.prefetch_in(&registry, &mut order);
        ControlFlow::Break(())
    }

    fn update_share(&self, registry: &OrderRegistry, order: &mut FollowedOrder) {
        let share_bytes = self.share_bytes(registry.unfinished.max(1));
        let depth_limit = order.backoff.depth_limit(share_bytes.min(PREFETCH_DEPTH_BYTES));
        let own_bytes = depth_limit.map_or(share_bytes, |limit| limit.min(share_bytes));
        order.set_doubted(order.backoff.has_backed_off() || order.reach.is_short());
        let planner = &mut order.planner;
        planner.set_share(own_bytes);
        order.recent.trim(share_bytes, planner.parts().next().map_or(1, |part| part.turn_records));
    }

    fn prefetch_in(&self, registry: &OrderRegistry, order: &mut FollowedOrder) {
        self.update_share(registry, order);
        let is_off = self.fetcher.cache.as_ref().is_some_and(|cache| cache.policies().1 == Prefetch::None);
        // Outside of a runtime, the next read starts them.
        if is_off || order.planner.due_bytes().is_none() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        order.planner.set_nodes(self.fetcher.reader.nodes_in_use());
        match &self.fetcher.cache {
            Some(cache) => {
                self.ledger.note_fetched(cache.fetched_bytes());
                cache.evict_skipped(order.backoff.take_skipped());
            }
            None => self.ledger.probes.note_traffic(self.fetcher.reader.used_bytes()),
        }
        while order.planner.is_within_earned(self.fetcher.bytes_max / FIRST_MEMORY_PART)
            && order.planner.due_bytes().and_then(|bytes| self.fetcher.take_memory(bytes)).is_some()
        {
            let mut group = order.planner.next_group();
            group.retain(|(_, key)| (1..=order.planner.size().share_bytes).contains(&key.len.into()));
            self.start_group(registry, order, &group);
        }
    }

    fn start_group(&self, registry: &OrderRegistry, order: &mut FollowedOrder, group: &[(u64, RecordKey)]) {
        let mut entries = Vec::with_capacity(group.len());
        let mut tallies = Vec::with_capacity(group.len());
        let mut places = Vec::with_capacity(group.len());
        let is_range =
            |place| order.planner.part_at(place).is_some_and(|(part, at)| part.entries.ranged_file(at).is_some());
        for JoinedRecords { place, key, further_places, range } in join_overlapping(group, is_range) {
            let len = key.len.into();
            let Some((part, at)) = order.planner.part_at(place).filter(|_| !order.backoff.declines(len)) else {
                continue;
            };
            let (table, number) = part.entries.file(at);
            let ranged_file = part.entries.ranged_file(at).cloned();
            match ranged_file {
                Some(_) => {}
                None if order.backoff.declines_cached_file() && self.touch_cached(table.files.file(number)) => {
                    table.note_fetched(number);
                    continue;
                }
                None if order.trial.admits(len) => table.note_fetched(number),
                None => continue,
            }
            let mut tally = order.backoff.tally(len, range.end - range.start, ranged_file.is_none());
            if !order.fits && self.fetcher.cache.is_some() {
                tally.evicted_if_skipped = Some((table.files.file(number), range.start));
            }
            places.extend(further_places.into_iter().chain([place]).map(|place| (place, entries.len())));
            let table = table.files.clone();
            let hash = part.entries.hash(at).filter(|_| range == key.range());
            entries.push(GroupEntry { table, number, range, hash, ranged_file });
            tallies.push(tally);
        }

        let bytes: u64 = entries.iter().map(|entry| entry.range.end - entry.range.start).sum();
        let Some(memory) = self.fetcher.take_memory(bytes).filter(|_| bytes > 0) else { return };
        let fetches = (&order.fetches, order.planner.size());
        let group = self.fetcher.fetch_group((entries, tallies), fetches, registry.demand.clone(), memory);
        for (place, index) in places {
            order.planner.fetching(place, group.record(index));
        }
    }
}

impl FollowedOrder {
    fn new(backoff: Arc<PrefetchBackoff>) -> FollowedOrder {
        FollowedOrder {
            backoff,
            trial: FileTrial::default(),
            planner: RecordPlanner::default(),
            footprint: Footprint::default(),
            reach: EpochReach::default(),
            recent: RecentEntries::default(),
            unexpected: UnexpectedOpens::default(),
            fetches: OrderFetches::default(),
            is_finished: false,
            fits: false,
            is_doubted: false,
        }
    }

    /// Adds a part at the tick `now`. The cache has `room` for so many bytes.
    fn announce(&mut self, part: OrderPart, room: u64, now: u64) -> Result<()> {
        let epoch = part.epoch;
        let bytes = part.entries.announced.bytes;
        let dataset_bytes = part.entries.dataset_bytes_min();
        let first = (0..part.entries.count().min(TRIAL_ENTRIES)).filter_map(|at| part.entries.whole_file(at as usize));
        first.for_each(|file| self.trial.expect(file.bytes));
        part.entries.tables.iter().for_each(|table| table.set_epoch(epoch));
        self.backoff.withdrawing(|| self.planner.announce(part))?;
        self.is_finished = false;
        self.fits = self.footprint.add(epoch, bytes, now, &self.backoff).max(dataset_bytes) <= room;
        for table in self.tables() {
            self.footprint.apply_to(table, self.fits);
            table.set_doubted(self.is_doubted);
        }
        Ok(())
    }

    fn set_doubted(&mut self, is_doubted: bool) {
        if std::mem::replace(&mut self.is_doubted, is_doubted) != is_doubted {
            self.tables().for_each(|table| table.set_doubted(is_doubted));
            self.fetches.priority = if is_doubted { AdmissionPriority::Doubted } else { AdmissionPriority::Idle };
        }
    }

    fn tables(&self) -> impl Iterator<Item = &Arc<OrderTable>> {
        self.planner.parts().flat_map(|part| &part.entries.tables)
    }

    fn take(&mut self, name: &OrderName, key: RecordKey, place: u64) -> Option<TakenEntry> {
        let (epoch, record) = self.planner.take(place)?;
        self.unexpected = UnexpectedOpens::default();
        if self.trial.prove(key.len.into()) {
            self.planner.offer_again();
        }
        self.backoff.note_reached(key.len.into());
        self.reach.note_read();
        // Skipped files can fill the memory long before the back-off begins, so that the reader overtakes the fetches.
        let is_file = || self.planner.part_at(place).is_some_and(|(part, at)| part.entries.ranged_file(at).is_none());
        let is_declined =
            record.is_none() && (self.is_doubted || (is_file() && self.backoff.lives_on_credit(key.len.into())));
        Some(TakenEntry { name: name.clone(), epoch, key, record, backoff: self.backoff.take_report(), is_declined })
    }
}

impl OrderRegistry {
    fn ranged_file(&self, file: DataFile) -> Option<Arc<BatchFile>> {
        self.ranged_files.get(&file.key)?.upgrade().filter(|known| known.file == file)
    }

    fn check_room(&self, name: &OrderName, part: &OrderPart) -> Result<()> {
        let mut kept = Vec::new();
        for (other, order) in &self.orders {
            let stays = |known: &&OrderPart| other != name || part.continues || known.epoch < part.epoch;
            kept.extend(order.lock().planner.parts().filter(stays).map(|known| known.entries.count()));
        }
        let files = part.entries.ranged_files.values();
        let new_files = files.filter(|file| !self.ranged_files.contains_key(&file.file.key));
        if kept.iter().sum::<u64>() + part.entries.count() > RECORDS_MAX {
            Err(too_many(RECORDS_MAX, "records"))
        } else if kept.len() >= EPOCHS_MAX {
            Err(too_many(EPOCHS_MAX as u64, "epochs"))
        } else if self.orders.len() >= NAMES_MAX && !self.orders.contains_key(name) {
            Err(Error::new(ErrorKind::TooLarge, format!("at most {NAMES_MAX} names may have orders: withdraw one")))
        } else if (self.ranged_files.len() + new_files.count()) as u64 > RecordOrder::FILES_MAX {
            Err(too_many(RecordOrder::FILES_MAX, "files"))
        } else {
            Ok(())
        }
    }

    /// Removes names without epochs, and the tables and files of parts that have ended.
    fn drop_unused(&mut self, cache: Option<&Cache>) {
        self.orders.retain(|_, order| order.lock().planner.parts().next().is_some());
        self.unfinished = self.orders.values().filter(|order| !order.lock().is_finished).count();
        self.ranged_files.retain(|_, file| file.strong_count() > 0);
        let mut tables = Vec::new();
        for order in self.orders.values() {
            let order = order.lock();
            let is_exhausted = order.planner.progress().all(|epoch| epoch.read >= epoch.entries);
            order.tables().for_each(|table| table.set_exhausted(is_exhausted));
            tables.extend(order.tables().cloned());
        }
        self.demand = Arc::new(OrderDemand::new(tables));
        if let Some(cache) = cache {
            cache.set_demand(self.demand.clone());
        }
    }
}
