//! [`RecordFetcher`]: reserves the memory of a group of records, and fetches it in one task.
//!
//! The task reads through the disk cache if there is one, and requests all missing ranges together. Each record becomes
//! readable when its own bytes arrive, so no reader waits for the slowest request of its group. A failed record stays
//! empty. Its reader then fetches it itself, and gets any error.

use super::demand::OrderDemand;
use super::group::{FetchMemory, GroupContents, RecordGroup};
use super::group_size::GroupSize;
use crate::cache::{AdmissionPriority, Cache, PassingSource, ReadBuffers, ReadTally, WantedRange};
use crate::cache_group::ReadIntent;
use crate::client::tables::file::{BatchFile, LOOKUPS_AT_A_TIME};
use crate::client::tables::file_table::FileTable;
use crate::content::{FileRange, RangeReader};
use crate::error::{ErrorKind, Result};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::waits::ReadPriority;

/// Most memory beside the read buffers.
const FURTHER_BYTES_MAX: u64 = 64 << 30;

/// The entries of an order that are being read may fill so many groups. The runs of tiny ones would otherwise delay the first
/// group for seconds.
const GROUPS_IN_PROGRESS: usize = 8;

/// A full group takes so many permits.
const GROUP_PERMITS: u64 = 1024;

/// An entry to fetch.
pub(super) struct GroupEntry {
    pub table: Arc<FileTable>,
    pub number: u32,
    pub range: Range<u64>,
    /// That of a record in an index. The table has those of whole files.
    pub hash: Option<FileHash>,
    /// Its file, if the order has parts of that.
    pub ranged_file: Option<Arc<BatchFile>>,
}

/// What the groups of one order share.
#[derive(Debug)]
pub(super) struct OrderFetches {
    /// By this a cache group knows its dataset.
    pub dataset_id: u64,
    /// That of the entries which no order names again.
    pub priority: AdmissionPriority,
    in_progress: Arc<Semaphore>,
}

impl Default for OrderFetches {
    fn default() -> Self {
        let in_progress = Arc::new(Semaphore::new(GROUPS_IN_PROGRESS * GROUP_PERMITS as usize));
        OrderFetches { dataset_id: 0, priority: AdmissionPriority::Idle, in_progress }
    }
}

/// The sources and the memory of all groups of a client.
#[derive(Debug)]
pub(super) struct RecordFetcher {
    pub reader: RangeReader,
    pub cache: Option<Cache>,
    pub buffers: Arc<ReadBuffers>,
    further: Arc<Semaphore>,
    /// The memory of all groups together.
    pub bytes_max: u64,
}

impl RecordFetcher {
    /// Groups take `further_bytes` of their own, and then a part of the read buffers.
    pub fn new(reader: RangeReader, cache: Option<Cache>, buffers: Arc<ReadBuffers>, further_bytes: u64) -> Self {
        let further_bytes = further_bytes.min(FURTHER_BYTES_MAX);
        let further = Arc::new(Semaphore::new(further_bytes as usize));
        let bytes_max = buffers.record_bytes_max() + further_bytes;
        RecordFetcher { reader, cache, buffers, further, bytes_max }
    }

    /// `None` if there is no room.
    pub fn take_memory(&self, bytes: u64) -> Option<FetchMemory> {
        let further =
            u32::try_from(bytes).ok().and_then(|bytes| self.further.clone().try_acquire_many_owned(bytes).ok());
        further.map(FetchMemory::Further).or_else(|| self.buffers.take_for_records(bytes).map(FetchMemory::ReadBuffers))
    }

    /// Starts to read entries of an order, from the cache or from storage.
    pub fn fetch_group(
        &self,
        (entries, tallies): (Vec<GroupEntry>, Vec<ReadTally>),
        (order, size): (&OrderFetches, GroupSize),
        demand: Arc<OrderDemand>,
        memory: FetchMemory,
    ) -> Arc<RecordGroup> {
        let contents = Arc::new(GroupContents::new(entries.iter().map(|entry| entry.range.start), tallies));
        let permits = (entries.len() as u64 * GROUP_PERMITS).div_ceil(size.records);
        let turn = order.in_progress.clone().acquire_many_owned(permits as u32);
        let reader = self.reader.with_intent(ReadIntent::Order(order.dataset_id));
        let group = EntryGroup { reader, entries, contents: contents.clone() };
        let cache = self.cache.clone();
        let own_priority = order.priority;
        let read = async move {
            let turn = turn.await;
            let Some(cache) = cache else { return group.read_uncached().await };
            let writes = cache.read_through(group.wanted(&demand, own_priority), demand, &group).await;
            drop((turn, group));
            writes.await;
        };

        let priority = ReadPriority::prefetch();
        let task = AbortOnDropHandle::new(tokio::spawn(priority.clone().scope(read.boxed())));
        RecordGroup::new(contents, priority, memory, task)
    }
}

/// The entries of one task. The reader of a failed one tries again, and gets the error.
struct EntryGroup {
    reader: RangeReader,
    entries: Vec<GroupEntry>,
    contents: Arc<GroupContents>,
}

impl Drop for EntryGroup {
    fn drop(&mut self) {
        for number in 0..self.entries.len() {
            self.contents.set(number, None);
        }
    }
}

impl EntryGroup {
    fn wanted(&self, demand: &OrderDemand, own_priority: AdmissionPriority) -> Vec<WantedRange> {
        let wanted = |GroupEntry { table, number, range, hash, ranged_file }: &GroupEntry| WantedRange {
            file: table.file(*number),
            range: range.clone(),
            has_hash: hash.is_some(),
            priority: match ranged_file {
                None if demand.needs_fetched(table, *number) => AdmissionPriority::Needed,
                _ => own_priority,
            },
        };
        self.entries.iter().map(wanted).collect()
    }

    async fn read_uncached(&self) {
        let mut answers = self.fetch_each(self.entries.iter().map(|entry| entry.range.clone()).enumerate().collect());
        while let Some((number, answer)) = answers.next().await {
            self.deliver(number, answer);
        }
    }

    /// Reads ranges, each with the index of its read.
    fn fetch_located(&self, located: Vec<(usize, Result<FileRange>)>) -> BoxStream<'_, (usize, Result<Bytes>)> {
        let mut reads = Vec::with_capacity(located.len());
        let mut ranges = Vec::with_capacity(located.len());
        let mut failed = Vec::new();
        for (read, range) in located {
            match range {
                Ok(range) => {
                    reads.push((read, range.key(), range.offsets()));
                    ranges.push(range);
                }
                Err(error) => failed.push((read, Err(error))),
            }
        }

        // Only a range that has moved needs a future of its own. These follow the others.
        let (moved, repeats) = futures::channel::mpsc::unbounded();
        let answers = self.reader.fetch_each(ranges).filter_map(move |(at, answer)| {
            let (read, key, offsets) = reads[at].clone();
            std::future::ready(match answer {
                Err(error) if error.kind() == ErrorKind::Stale => {
                    if let Some(entry) = self.entries.iter().find(|entry| entry.table.file(entry.number).key == key) {
                        entry.table.note_moved();
                    }
                    let repeat = self.reader.read_moved(key, offsets, error).map(move |answer| (read, answer));
                    moved.unbounded_send(repeat.boxed()).ok();
                    None
                }
                answer => Some((read, answer)),
            })
        });
        stream::iter(failed).chain(answers).chain(repeats.buffer_unordered(LOOKUPS_AT_A_TIME)).boxed()
    }
}

impl PassingSource for EntryGroup {
    fn fetch_each(&self, reads: Vec<(usize, Range<u64>)>) -> BoxStream<'_, (usize, Result<Bytes>)> {
        let mut located = Vec::with_capacity(reads.len());
        let mut lookups = Vec::new();
        // Ranges of one file share a lookup, and stay together to share requests too.
        let mut together = 2 * LOOKUPS_AT_A_TIME;
        for (read, (entry, range)) in reads.into_iter().enumerate() {
            let GroupEntry { table, number, range: whole, hash, ranged_file } = &self.entries[entry];
            let hash = hash.filter(|_| range == *whole);
            let with_hash = move |located: FileRange| located.with_hash(hash);
            self.contents.note_fetched(entry, range.end - range.start);
            let known = table.locate(*number, &range).map(Ok).or_else(|| ranged_file.as_ref()?.locate_known(&range));
            if let Some(known) = known {
                located.push((read, known.map(with_hash)));
                continue;
            }
            together += usize::from(ranged_file.is_some());
            let file = ranged_file.clone().unwrap_or_else(|| Arc::new(table.batch_file(*number)));
            lookups.push(async move { (read, file.locate(&self.reader, range).await.map(with_hash)) }.boxed());
        }
        if lookups.is_empty() {
            return self.fetch_located(located);
        }
        let later = stream::iter(lookups).buffered(LOOKUPS_AT_A_TIME).chunks(together);
        stream::iter([located]).chain(later).flat_map_unordered(None, |some| self.fetch_located(some)).boxed()
    }

    fn deliver(&self, number: usize, content: Result<Bytes>) {
        self.contents.set(number, content.ok());
    }
}
