//! Orders whose next entries wait in memory: those of [`Client::announce_records`], and small files of a listing.
//!
//! The cache keeps records only if their files fit. Reads start the next fetches; there is no task between them.

mod fetch;
mod footprint;
mod order;
mod part;
mod planner;

pub(in crate::client) use fetch::PrefetchedRecord;
pub use order::{RecordOrder, RecordRange};
pub(super) use part::{ListedOrder, OrderPart, PartEntries};

use crate::blocking::blocking;
use crate::cache::{Availability, Cache, ReadBuffers, RecordRead};
use crate::client::batch::file::{BatchFile, LOOKUPS_AT_A_TIME};
use crate::client::{AnnouncedOrder, Client};
use crate::content::RangeReader;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::namespace::shown;
use crate::policy::prefetch::{PREDICTED_EPOCHS, Prefetch};
use crate::policy::{DataFile, EpochProgress, OrderName};
use crate::serial::SerialMutex;
use fetch::RecordFetcher;
use footprint::Footprints;
use futures::{FutureExt, StreamExt, stream};
use part::RecordKey;
use planner::RecordPlanner;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::BTreeMap;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Most unread records of all orders of a client: 1 GiB.
const RECORDS_MAX: u64 = 1 << 26;

const FILES_MAX: usize = RecordOrder::FILES_MAX as usize;

/// Most epochs of all orders of records. Each part of an epoch counts.
const EPOCHS_MAX: usize = 1024;

/// Most memory of one order: its prefetch depth, and two windows of 512 MiB.
const SHARE_BYTES_MAX: u64 = (64 + 1024) << 20;

/// The orders of a client whose entries wait in memory.
#[derive(Debug)]
pub(in crate::client) struct RecordOrders {
    state: SerialMutex<RecordPlanners>,
    fetcher: RecordFetcher,
    /// For each name, the epoch in which it got the id of its dataset, and that id.
    dataset_ids: parking_lot::Mutex<BTreeMap<OrderName, (u64, u64)>>,
}

#[derive(Debug, Default)]
struct RecordPlanners {
    planners: BTreeMap<OrderName, RecordPlanner<PrefetchedRecord>>,
    /// The files of the records of all planners.
    files: FxHashMap<FileKey, Arc<BatchFile>>,
    footprints: Footprints,
}

/// What the orders have for a read.
#[derive(Debug)]
pub(in crate::client) enum ExpectedRead {
    Prefetched(PrefetchedRecord),
    /// An order names it, but has not fetched it.
    Unfetched,
    Unexpected,
}

impl Client {
    /// Announces the byte ranges that a reader will read in an epoch. [`Client::read_batch`] then finds them in memory.
    /// Only these bytes are fetched, shortly before their turn and within the [read
    /// buffers](crate::client::ClientBuilder::read_buffer_bytes) and the surplus of a large [budget](crate::client::ClientBuilder::memory).
    /// It needs no cache. One that has room for their files keeps them for later epochs.
    ///
    /// Names and epochs follow the rules of [`Client::announce`]. Records that are empty or in no regular file are skipped
    /// and counted in the result.
    ///
    /// ```
    /// use torchfs_core::policy::OrderName;
    /// use torchfs_core::{BatchEntry, Client, RecordOrder, RecordRange};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = Client::in_memory().await?;
    /// client.write_file("/tokens", "aaaabbbbcccc").await?;
    /// let shuffled = [8, 0, 4].map(|offset| RecordRange::new(0, offset, 4)).to_vec();
    /// let order = RecordOrder::new(OrderName::new("train")?, 0, vec!["/tokens".to_owned()], shuffled);
    /// client.announce_records(order).await?;
    /// assert_eq!(client.read_batch(&[BatchEntry::range("/tokens", 8, 4)]).await.remove(0)?, "cccc");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - `InvalidInput` for an empty order, or a record whose file is not in the order
    /// - `NotFound` if no record lies in a file
    /// - `TooLarge` if the client would have more than 67,108,864 records, 1,048,576 files or 1,024 epochs
    /// - other errors of metadata
    pub async fn announce_records(&self, order: RecordOrder) -> Result<AnnouncedOrder> {
        self.begin_announcement()?;
        if order.paths.len() > FILES_MAX {
            return Err(too_many(FILES_MAX as u64, "files"));
        }
        let mut files = Vec::with_capacity(order.paths.len());
        let paths: Vec<&[u8]> = (0..order.paths.len()).filter_map(|at| order.paths.get(at)).collect();
        let archives = self.inner.orders.frozen.archives(self, &paths).await;
        if self.inner.orders.caches_metadata && archives.iter().any(Option::is_none) {
            self.namespace().cache_metadata().await;
        }
        if archives.iter().filter(|it| it.is_none()).count() > LOOKUPS_AT_A_TIME {
            Box::pin(self.use_index_for(&order.paths)).await?;
        }
        let finding = stream::iter(archives.into_iter().enumerate()).map(|(at, archive)| match archive {
            Some(archive) => ready(Ok(archive)).boxed(),
            None => BatchFile::find(self.namespace(), paths[at]).boxed(),
        });
        let mut finding = finding.buffered(LOOKUPS_AT_A_TIME).boxed();
        while let Some(found) = finding.next().await {
            match found {
                Err(error) if error.kind().is_transient() => return Err(error),
                found => files.push(found.ok().map(Arc::new)),
            }
        }
        drop(finding);
        let client = self.clone();
        let announced = blocking(move || client.inner.orders.records.announce_records(order, files)).await?;
        self.inner.orders.records.prefetch();
        Ok(announced)
    }
}

fn too_many(limit: u64, what: &str) -> Error {
    let message = format!("orders of records may have {limit} {what} in all: announce a part at a time");
    Error::new(ErrorKind::TooLarge, message)
}

/// Cuts the records of an order at the ends of their files, and removes those without bytes.
fn keep_readable(order: &mut RecordOrder, files: &[Option<Arc<BatchFile>>]) -> Result<AnnouncedOrder> {
    let mut announced = AnnouncedOrder { epoch: order.epoch, ..AnnouncedOrder::default() };
    order.records.retain_mut(|record| {
        let size = files[record.file as usize].as_ref().map_or(0, |file| file.file.bytes);
        record.len = u64::from(record.len).min(size.saturating_sub(record.offset)) as u32;
        announced.bytes += u64::from(record.len);
        if record.len == 0 {
            let path = || shown(order.paths.get(record.file as usize).unwrap_or_default());
            announced.unknown += 1;
            announced.first_unknown.get_or_insert_with(|| format!("{} at byte {}", path(), record.offset));
        }
        record.len > 0
    });
    announced.entries = order.records.len() as u64;
    match &announced.first_unknown {
        Some(first) if announced.entries == 0 => {
            let message = format!("epoch {}: none of its records lies in a file, the first is {first}", order.epoch);
            Err(Error::new(ErrorKind::NotFound, message))
        }
        _ => Ok(announced),
    }
}

impl RecordOrders {
    /// Entries wait in `further_bytes` of their own, and in a part of the read buffers.
    pub fn new(reader: RangeReader, cache: Option<Cache>, buffers: Arc<ReadBuffers>, further_bytes: u64) -> Self {
        RecordOrders {
            state: SerialMutex::default(),
            fetcher: RecordFetcher::new(reader, cache, buffers, further_bytes),
            dataset_ids: parking_lot::Mutex::default(),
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
        if ids.len() >= EPOCHS_MAX {
            ids.clear();
        }
        ids.insert(name.clone(), (epoch, first));
        first
    }

    fn announce_records(&self, mut order: RecordOrder, files: Vec<Option<Arc<BatchFile>>>) -> Result<AnnouncedOrder> {
        order.check()?;
        let announced = keep_readable(&mut order, &files)?;
        let RecordOrder { name, epoch, records, turn_records, continues, .. } = order;
        let lowest = files.iter().flatten().map(|file| file.file.key.ino.0).min();
        self.dataset_id(&name, epoch, continues, lowest.unwrap_or_default());
        let keys = files.iter().map(|file| file.as_ref().map(|file| file.file.key)).collect();
        let part = OrderPart { epoch, continues, turn_records, entries: PartEntries::Records { files: keys, records } };
        self.announce(name, part, files.into_iter().flatten().collect())?;
        Ok(announced)
    }

    /// Adds a part. `files` are those of its records.
    pub(super) fn announce(&self, name: OrderName, part: OrderPart, files: Vec<Arc<BatchFile>>) -> Result<()> {
        if part.epoch >= PREDICTED_EPOCHS {
            let message = format!("epoch {}: the highest number is {}", part.epoch, PREDICTED_EPOCHS - 1);
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let room = self.fetcher.cache.as_ref().map_or(0, Cache::unpinned_bytes);
        let mut state = self.state.lock();
        state.check_room(&name, &part, &files)?;
        if let Some(listed) = part.listed() {
            let since = state.footprints.add_files(&name, (part.epoch, self.fetcher.buffers.tick()), listed, room);
            let earlier = state.planners.get(&name).into_iter().flat_map(RecordPlanner::parts);
            earlier.filter_map(OrderPart::listed).chain([listed]).for_each(|it| it.used_since.store(since, Relaxed));
        } else {
            state.footprints.add_records(&name, &files, room);
        }
        for file in files {
            state.files.entry(file.file.key).or_insert(file);
        }
        let announced = state.planners.entry(name).or_default().announce(part);
        state.drop_unused();
        announced
    }

    pub fn has(&self, name: &OrderName) -> bool {
        self.state.lock().planners.contains_key(name)
    }

    pub fn begin_epoch(&self, name: &OrderName, epoch: u64) {
        self.change(name, |planner| planner.begin(epoch));
        self.prefetch();
    }

    /// Removes the epochs of a name from this number on.
    pub fn forget_from(&self, name: &OrderName, epoch: u64) {
        self.change(name, |planner| planner.forget_from(epoch));
    }

    fn change(&self, name: &OrderName, change: impl FnOnce(&mut RecordPlanner<PrefetchedRecord>)) {
        let mut state = self.state.lock();
        if let Some(planner) = state.planners.get_mut(name) {
            change(planner);
            state.drop_unused();
        }
    }

    pub fn progress(&self) -> Vec<(OrderName, EpochProgress)> {
        let state = self.state.lock();
        state
            .planners
            .iter()
            .flat_map(|(name, planner)| planner.progress().map(|epoch| (name.clone(), epoch)))
            .collect()
    }

    /// This version of a file, if an order has records of it.
    pub fn source(&self, file: DataFile) -> Option<Arc<BatchFile>> {
        self.state.lock().files.get(&file.key).filter(|known| known.file == file).cloned()
    }

    /// Counts each read of a batch for the order that expects it soonest, and starts the next fetches.
    pub fn take(&self, reads: &[(DataFile, Range<u64>)]) -> Vec<ExpectedRead> {
        let mut state = self.state.lock();
        let taken: Vec<_> = reads.iter().map(|(file, range)| state.take(file.key, range)).collect();
        self.prefetch_in(&mut state);
        drop(state);
        let (mut expected, mut counted) = (Vec::with_capacity(reads.len()), Vec::new());
        let cache = self.fetcher.cache.as_ref();
        for ((file, range), taken) in reads.iter().zip(taken) {
            let Some((name, epoch, record)) = taken else {
                expected.push(ExpectedRead::Unexpected);
                continue;
            };
            let found = match &record {
                Some(record) if record.has_arrived() => Availability::Complete,
                Some(_) => Availability::InFlight,
                None if range.is_empty() || cache.is_some_and(|it| it.has_range(*file, range)) => {
                    Availability::Complete
                }
                None => Availability::Missing,
            };
            counted.push(RecordRead { name, epoch, file: file.key.ino, found, is_prefetched: record.is_some() });
            expected.push(record.map_or(ExpectedRead::Unfetched, ExpectedRead::Prefetched));
        }
        if let Some(cache) = cache.filter(|_| !counted.is_empty()) {
            cache.records_read(&counted);
        }
        expected
    }

    /// Starts to fetch the next entries of all orders, as far as their shares of the memory allow.
    pub fn prefetch(&self) {
        self.prefetch_in(&mut self.state.lock());
    }

    fn prefetch_in(&self, RecordPlanners { planners, files, footprints }: &mut RecordPlanners) {
        let is_off = self.fetcher.cache.as_ref().is_some_and(|cache| cache.policies().1 == Prefetch::None);
        // Outside of a runtime, the next read starts them.
        if is_off || planners.is_empty() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let share_bytes = (self.fetcher.bytes_max / planners.len() as u64).min(SHARE_BYTES_MAX);
        planners.values_mut().for_each(|planner| planner.set_share(share_bytes));
        if planners.values().all(|planner| planner.due_bytes().is_none()) {
            return;
        }
        let listed: Vec<_> =
            planners.values().flat_map(RecordPlanner::parts).filter_map(OrderPart::listed).cloned().collect();
        for (name, planner) in planners {
            let dataset = self.dataset_ids.lock().get(name).map_or(0, |&(_, id)| id);
            while planner.due_bytes().and_then(|bytes| self.fetcher.take_memory(bytes)).is_some() {
                let mut group = planner.next_group();
                group.retain(|(_, key)| (1..=share_bytes).contains(&key.len.into()));
                self.start_group(planner, dataset, &group, files, &listed, &|file| footprints.keeps(name, file));
            }
        }
    }

    fn start_group(
        &self,
        planner: &mut RecordPlanner<PrefetchedRecord>,
        dataset: u64,
        group: &[(u64, RecordKey)],
        record_files: &FxHashMap<FileKey, Arc<BatchFile>>,
        listed: &[Arc<ListedOrder>],
        is_kept: &dyn Fn(FileKey) -> bool,
    ) {
        let (mut ranges, mut of_ranges, mut files, mut of_files) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for &(place, key) in group {
            let Some((part, at)) = planner.part_at(place) else { continue };
            let range = key.offset..key.offset + u64::from(key.len);
            let is_cached = |file| self.fetcher.cache.as_ref().is_some_and(|cache| cache.has_range(file, &range));
            if let Some(order) = part.listed() {
                files.push((order.clone(), order.fetched(at)));
                of_files.push((place, key));
            } else if let Some(file) = record_files.get(&key.file).filter(|file| !is_cached(file.file)) {
                ranges.push((file.clone(), range));
                of_ranges.push((place, key));
            }
        }
        let memory = |entries: &[(u64, RecordKey)]| {
            let bytes: u64 = entries.iter().map(|(_, key)| u64::from(key.len)).sum();
            Some(bytes).filter(|&bytes| bytes > 0).and_then(|bytes| self.fetcher.take_memory(bytes))
        };
        let ranges = memory(&of_ranges).map(|memory| self.fetcher.fetch_records(ranges, is_kept, dataset, memory));
        let files = memory(&of_files).map(|memory| self.fetcher.fetch_files(files, listed.to_vec(), memory));
        for (entries, records) in [(of_ranges, ranges), (of_files, files)] {
            for ((place, _), record) in entries.into_iter().zip(records.into_iter().flatten()) {
                planner.fetching(place, record);
            }
        }
    }
}

impl RecordPlanners {
    fn take(&mut self, file: FileKey, range: &Range<u64>) -> Option<(OrderName, (u64, u64), Option<PrefetchedRecord>)> {
        let key = RecordKey { offset: range.start, len: (range.end - range.start).try_into().ok()?, file };
        let expecting =
            self.planners.iter_mut().filter_map(|(name, planner)| Some((planner.find(key)?, name, planner)));
        let ((place, _), name, planner) = expecting.min_by_key(|((_, distance), ..)| *distance)?;
        let (epoch, record) = planner.take(place)?;
        Some((name.clone(), epoch, record))
    }

    fn check_room(&self, name: &OrderName, part: &OrderPart, files: &[Arc<BatchFile>]) -> Result<()> {
        let staying = self.planners.iter().flat_map(|(other, planner)| {
            planner.parts().filter(move |known| other != name || part.continues || known.epoch < part.epoch)
        });
        let kept: Vec<u64> = staying.map(OrderPart::count).collect();
        let new_files = files.iter().filter(|file| !self.files.contains_key(&file.file.key));
        if kept.iter().sum::<u64>() + part.count() > RECORDS_MAX {
            Err(too_many(RECORDS_MAX, "records"))
        } else if kept.len() >= EPOCHS_MAX {
            Err(too_many(EPOCHS_MAX as u64, "epochs"))
        } else if self.files.len() + new_files.count() > FILES_MAX {
            Err(too_many(FILES_MAX as u64, "files"))
        } else {
            Ok(())
        }
    }

    /// Removes names without epochs, and files without records.
    fn drop_unused(&mut self) {
        self.planners.retain(|_, planner| planner.parts().next().is_some());
        self.footprints.retain(|name| self.planners.contains_key(name));
        let parts = self.planners.values().flat_map(RecordPlanner::parts);
        let used: FxHashSet<FileKey> = parts.flat_map(OrderPart::record_files).collect();
        self.files.retain(|key, _| used.contains(key));
    }
}
