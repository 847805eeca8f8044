//! Orders of records: [`Client::announce_records`]. The next records of each order wait in the read buffers.
//!
//! A record is read once in an epoch and is much smaller than its file, so it is not written to the cache. Reads start
//! the next fetches; there is no task between them.

mod order;
mod window;

pub use order::{RecordOrder, RecordRange};

use crate::blocking::blocking;
use crate::cache::{Availability, Cache, ReadBuffers, RecordMemory};
use crate::client::batch::file::{BatchFile, LOOKUPS_AT_A_TIME, fetch_ranges};
use crate::client::{AnnouncedOrder, Client};
use crate::content::RangeReader;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::namespace::shown;
use crate::policy::{DataFile, EpochProgress, OrderName};
use crate::waits::{ReadPriority, note_announced};
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use window::{AHEAD_RECORDS, RecordEpoch, RecordKey, RecordWindow};

/// Most records of all orders of a client: 1 GiB.
const RECORDS_MAX: u64 = 1 << 26;

const FILES_MAX: usize = RecordOrder::FILES_MAX as usize;

/// Most epochs of all orders of records.
const EPOCHS_MAX: usize = 1024;

/// Most bytes that one order has ahead of its reader.
const AHEAD_BYTES_MAX: u64 = 64 << 20;

/// The records ahead of a reader are fetched in this many groups. Each group needs few requests for each node.
const FETCHES_AHEAD: u64 = 8;

/// The orders of records of a client.
#[derive(Debug)]
pub(in crate::client) struct RecordOrders {
    state: Mutex<RecordWindows>,
    reader: RangeReader,
    buffers: Arc<ReadBuffers>,
    cache: Option<Cache>,
}

#[derive(Debug, Default)]
struct RecordWindows {
    windows: BTreeMap<OrderName, RecordWindow<PrefetchedRecord>>,
    /// The files of all windows.
    files: FxHashMap<FileKey, Arc<BatchFile>>,
}

/// A record that is in memory, or on its way there.
#[derive(Clone, Debug)]
pub(in crate::client) struct PrefetchedRecord {
    fetch: Arc<RecordFetch>,
    index: usize,
}

/// Records that are fetched together. Their memory is free when all are read.
#[derive(Debug)]
struct RecordFetch {
    /// `None` for a record that could not be fetched.
    records: watch::Receiver<Option<Vec<Option<Bytes>>>>,
    priority: ReadPriority,
    _memory: RecordMemory,
    _task: AbortOnDropHandle<()>,
}

impl PrefetchedRecord {
    pub fn ready_bytes(&self) -> Option<Bytes> {
        self.fetch.records.borrow().as_ref()?[self.index].clone()
    }

    /// Waits for the record. `None` if its fetch has failed.
    pub async fn bytes(&self) -> Option<Bytes> {
        self.fetch.priority.raise();
        self.fetch.records.clone().wait_for(Option::is_some).await.ok()?;
        self.ready_bytes()
    }
}

impl Client {
    /// Announces the byte ranges that a reader will read in an epoch. [`Client::read_batch`] then finds them in memory.
    /// Only these bytes are fetched, shortly before their turn and within the [read
    /// buffers](crate::client::ClientBuilder::read_buffer_bytes). It needs no cache.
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
        note_announced();
        if order.paths.len() > FILES_MAX {
            return Err(too_many(FILES_MAX as u64, "files"));
        }
        if self.inner.orders.caches_metadata {
            self.namespace().cache_metadata().await;
        }
        let mut files = Vec::with_capacity(order.paths.len());
        let paths = (0..order.paths.len()).filter_map(|at| order.paths.get(at));
        let finding = stream::iter(paths).map(|path| BatchFile::find(self.namespace(), path).boxed());
        let mut finding = finding.buffered(LOOKUPS_AT_A_TIME).boxed();
        while let Some(found) = finding.next().await {
            match found {
                Err(error) if error.kind().is_transient() => return Err(error),
                found => files.push(found.ok().map(Arc::new)),
            }
        }
        drop(finding);
        let client = self.clone();
        let announced = blocking(move || client.inner.orders.records.announce(order, files)).await?;
        self.inner.orders.records.prefetch();
        Ok(announced)
    }
}

fn too_many(limit: u64, what: &str) -> Error {
    let message = format!("orders of records may have {limit} {what} in all: announce a part at a time, as an epoch");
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
    pub fn new(reader: RangeReader, buffers: Arc<ReadBuffers>, cache: Option<Cache>) -> Self {
        RecordOrders { state: Mutex::default(), reader, buffers, cache }
    }

    fn announce(&self, mut order: RecordOrder, files: Vec<Option<Arc<BatchFile>>>) -> Result<AnnouncedOrder> {
        order.check()?;
        let announced = keep_readable(&mut order, &files)?;
        let keys = files.iter().map(|file| file.as_ref().map(|file| file.file.key)).collect();
        let mut state = self.state.lock();
        state.check_room(&order, &files)?;
        for file in files.into_iter().flatten() {
            state.files.entry(file.file.key).or_insert(file);
        }
        let epoch = RecordEpoch { number: order.epoch, files: keys, records: order.records };
        state.windows.entry(order.name).or_default().announce(epoch, order.turn_records);
        state.drop_unused_files();
        Ok(announced)
    }

    pub fn begin_epoch(&self, name: &OrderName, epoch: u64) {
        if let Some(window) = self.state.lock().windows.get_mut(name) {
            window.begin(epoch);
        }
        self.prefetch();
    }

    pub fn forget(&self, name: &OrderName) {
        let mut state = self.state.lock();
        if state.windows.remove(name).is_some() {
            state.drop_unused_files();
        }
    }

    pub fn progress(&self) -> Vec<(OrderName, EpochProgress)> {
        let state = self.state.lock();
        state.windows.iter().flat_map(|(name, window)| window.progress().map(|epoch| (name.clone(), epoch))).collect()
    }

    /// This version of a file, if an order has it.
    pub fn source(&self, file: DataFile) -> Option<Arc<BatchFile>> {
        self.state.lock().files.get(&file.key).filter(|known| known.file == file).cloned()
    }

    /// Counts a read for the order that expects it soonest. Returns the record if it was prefetched.
    pub fn take(&self, file: FileKey, range: &Range<u64>) -> Option<PrefetchedRecord> {
        let key = RecordKey { offset: range.start, len: (range.end - range.start).try_into().ok()?, file };
        let RecordWindows { windows, files } = &mut *self.state.lock();
        let source = files.get(&file)?.file;
        let expecting = windows.iter_mut().filter_map(|(name, window)| Some((window.find(key)?, name, window)));
        let ((place, _), name, window) = expecting.min_by_key(|((_, distance), ..)| *distance)?;
        let (epoch, record) = window.take(place)?;
        if let Some(cache) = &self.cache {
            let found = match &record {
                Some(record) if record.fetch.records.borrow().is_some() => Availability::Complete,
                Some(_) => Availability::InFlight,
                None if cache.has_range(source, range) => Availability::Complete,
                None => Availability::Missing,
            };
            cache.record_read(name, epoch, file.ino, found);
        }
        record
    }

    /// Starts to fetch the next records of all orders, as far as their shares of the memory allow.
    pub fn prefetch(&self) {
        let RecordWindows { windows, files } = &mut *self.state.lock();
        // Outside of a runtime, the next read starts them.
        if windows.is_empty() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let share_bytes = (self.buffers.record_bytes_max() / windows.len() as u64).min(AHEAD_BYTES_MAX);
        for window in windows.values_mut() {
            while self.start_fetch(window, files, share_bytes).is_some() {}
        }
    }

    /// Starts one group of records if it is due and has room.
    fn start_fetch(
        &self,
        window: &mut RecordWindow<PrefetchedRecord>,
        files: &FxHashMap<FileKey, Arc<BatchFile>>,
        share_bytes: u64,
    ) -> Option<()> {
        let (group_bytes, group_records) = (share_bytes / FETCHES_AHEAD, AHEAD_RECORDS / FETCHES_AHEAD);
        let is_due = window.ahead_records() + group_records <= AHEAD_RECORDS || window.is_near_end();
        if !is_due || window.ahead_bytes() + group_bytes > share_bytes {
            return None;
        }
        let next = window.unfetched(group_bytes, group_records as usize);
        let &(last, _) = next.last()?;
        let (mut places, mut ranges) = (Vec::new(), Vec::new());
        for (place, key) in next {
            let (file, range) = (files.get(&key.file)?, key.offset..key.offset + u64::from(key.len));
            let is_cached = self.cache.as_ref().is_some_and(|cache| cache.has_range(file.file, &range));
            if !is_cached && u64::from(key.len) <= share_bytes {
                places.push(place);
                ranges.push((file.clone(), range));
            }
        }
        let bytes: u64 = ranges.iter().map(|(_, range)| range.end - range.start).sum();
        if window.ahead_bytes() + bytes > share_bytes {
            return None;
        }
        if !ranges.is_empty() {
            let fetch = Arc::new(self.spawn_fetch(ranges, self.buffers.take_for_records(bytes)?));
            for (index, place) in places.into_iter().enumerate() {
                window.offered(place, Some(PrefetchedRecord { fetch: fetch.clone(), index }));
            }
        }
        window.offered(last, None);
        Some(())
    }

    fn spawn_fetch(&self, ranges: Vec<(Arc<BatchFile>, Range<u64>)>, memory: RecordMemory) -> RecordFetch {
        let (reader, cache, priority) = (self.reader.clone(), self.cache.clone(), ReadPriority::prefetch());
        let (sender, records) = watch::channel(None);
        let task = tokio::spawn(priority.clone().scope(async move {
            // The reader of a failed record tries again, and gets the error.
            let fetched: Vec<_> = fetch_ranges(&reader, &ranges).await.into_iter().map(Result::ok).collect();
            if let Some(cache) = cache {
                cache.ranges_fetched(fetched.iter().flatten().map(|bytes| bytes.len() as u64).sum());
            }
            sender.send_replace(Some(fetched));
        }));
        RecordFetch { records, priority, _memory: memory, _task: AbortOnDropHandle::new(task) }
    }
}

impl RecordWindows {
    fn check_room(&self, order: &RecordOrder, files: &[Option<Arc<BatchFile>>]) -> Result<()> {
        let epochs = self.windows.iter().flat_map(|(name, window)| {
            window.progress().filter(move |epoch| *name != order.name || epoch.epoch < order.epoch)
        });
        let kept: Vec<u64> = epochs.map(|epoch| epoch.entries).collect();
        let new_files = files.iter().flatten().filter(|file| !self.files.contains_key(&file.file.key));
        if kept.iter().sum::<u64>() + order.records.len() as u64 > RECORDS_MAX {
            Err(too_many(RECORDS_MAX, "records"))
        } else if kept.len() >= EPOCHS_MAX {
            Err(too_many(EPOCHS_MAX as u64, "epochs"))
        } else if self.files.len() + new_files.count() > FILES_MAX {
            Err(too_many(FILES_MAX as u64, "files"))
        } else {
            Ok(())
        }
    }

    fn drop_unused_files(&mut self) {
        let used: FxHashSet<FileKey> = self.windows.values().flat_map(RecordWindow::files).collect();
        self.files.retain(|key, _| used.contains(key));
    }
}
