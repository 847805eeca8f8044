//! [`RecordFetcher`]: fetches groups of records or small files into memory, with one task for each group.

use super::part::ListedOrder;
use super::planner::{GAP_BYTES_MAX, PREFETCH_DEPTH_RECORDS};
use crate::cache::{ByteSource, Cache, PassingSource, ReadBuffers, RecordMemory};
use crate::cache_group::ReadIntent;
use crate::client::batch::file::{BatchFile, SharingFile, fetch_ranges, shared_fetches};
use crate::content::RangeReader;
use crate::error::{ErrorKind, Result};
use crate::ids::FileKey;
use crate::stripe::StripeRead;
use crate::waits::ReadPriority;
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;

/// Most memory beside the read buffers.
const FURTHER_BYTES_MAX: u64 = 64 << 30;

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

impl PrefetchedRecord {
    pub fn has_arrived(&self) -> bool {
        self.fetch.records.borrow().is_some()
    }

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

/// The sources and the memory of all groups of a client.
#[derive(Debug)]
pub(super) struct RecordFetcher {
    reader: RangeReader,
    pub cache: Option<Cache>,
    pub buffers: Arc<ReadBuffers>,
    further: Arc<Semaphore>,
    /// Bounds the files that are being read. The runs of tiny files would otherwise delay the first group for seconds.
    files_in_progress: Arc<Semaphore>,
    /// The memory of all groups together.
    pub bytes_max: u64,
}

/// Whole files as the source of a cache.
struct WholeFiles<'a> {
    reader: RangeReader,
    files: &'a [(Arc<ListedOrder>, u32)],
}

impl WholeFiles<'_> {
    fn open(&self, number: usize) -> Arc<BatchFile> {
        let (order, file) = &self.files[number];
        Arc::new(order.table.batch_file(*file))
    }

    /// Reads from the places in the tables. `None` for a file that has none, or has moved, and in a cache group.
    async fn fetch_placed(&self, numbers: &[usize]) -> Vec<Option<Result<Bytes>>> {
        let mut fetched = vec![None; numbers.len()];
        let Some(stripes) = self.reader.direct_stripes() else { return fetched };
        let placed = |(target, &number): (usize, &usize)| {
            let (table, file) = (&self.files[number].0.table, self.files[number].1);
            let (stripe, at) = table.place(file)?;
            let range = at..at.saturating_add(table.file(file).bytes as u32);
            Some((target, StripeRead { stripe: stripe.clone(), range }, table.hash(file)))
        };
        let (targets, reads, hashes): (Vec<_>, _, _) = numbers.iter().enumerate().filter_map(placed).collect();
        let mut answers = stripes.read_each_hashed(reads, hashes).boxed();
        while let Some((read, answer)) = answers.next().await {
            fetched[targets[read]] =
                Some(answer).filter(|it| !matches!(it, Err(error) if error.kind() == ErrorKind::Stale));
        }
        fetched
    }
}

#[async_trait]
impl PassingSource for WholeFiles<'_> {
    async fn fetch_files(&self, numbers: &[usize]) -> Vec<Result<Bytes>> {
        let placed = self.fetch_placed(numbers).await;
        let others = numbers.iter().zip(&placed).filter(|(_, it)| it.is_none()).map(|(&number, _)| self.open(number));
        let ranges: Vec<_> = others.map(|file| (file.clone(), 0..file.file.bytes)).collect();
        let mut others = fetch_ranges(&self.reader, &ranges).await.into_iter();
        placed.into_iter().filter_map(|placed| placed.or_else(|| others.next())).collect()
    }

    async fn source_of(&self, number: usize) -> Result<Arc<dyn ByteSource>> {
        self.open(number).source(&self.reader).await
    }
}

impl RecordFetcher {
    /// Groups take `further_bytes` of their own, and then a part of the read buffers.
    pub fn new(reader: RangeReader, cache: Option<Cache>, buffers: Arc<ReadBuffers>, further_bytes: u64) -> Self {
        let further_bytes = further_bytes.min(FURTHER_BYTES_MAX);
        let further = Arc::new(Semaphore::new(further_bytes as usize));
        let files_in_progress = Arc::new(Semaphore::new(PREFETCH_DEPTH_RECORDS as usize));
        let bytes_max = buffers.record_bytes_max() + further_bytes;
        RecordFetcher { reader, cache, buffers, further, files_in_progress, bytes_max }
    }

    /// `None` if there is no room.
    pub fn take_memory(&self, bytes: u64) -> Option<FetchMemory> {
        let further =
            u32::try_from(bytes).ok().and_then(|bytes| self.further.clone().try_acquire_many_owned(bytes).ok());
        further.map(FetchMemory::Further).or_else(|| self.buffers.take_for_records(bytes).map(FetchMemory::ReadBuffers))
    }

    /// Starts to fetch these ranges of the dataset with an id: through the cache if it keeps their files, and else exactly.
    pub fn fetch_records(
        &self,
        ranges: Vec<(Arc<BatchFile>, Range<u64>)>,
        is_kept: &dyn Fn(FileKey) -> bool,
        dataset: u64,
        memory: FetchMemory,
    ) -> Vec<PrefetchedRecord> {
        let (reader, cache) = (self.reader.with_intent(ReadIntent::Order(dataset)), self.cache.clone());
        if let Some(cache) = cache.clone().filter(|_| ranges.iter().all(|(it, _)| is_kept(it.file.key))) {
            return spawn(ranges.len(), memory, fetch_kept(cache, reader, ranges));
        }
        spawn(ranges.len(), memory, async move {
            let fetched: Vec<_> = fetch_ranges(&reader, &ranges).await.into_iter().map(Result::ok).collect();
            if let Some(cache) = cache {
                cache.ranges_fetched(fetched.iter().flatten().map(|bytes| bytes.len() as u64).sum());
            }
            fetched
        })
    }

    /// Starts to read files of these orders, from the cache or from storage. `all` are the orders of all names.
    pub fn fetch_files(
        &self,
        files: Vec<(Arc<ListedOrder>, u32)>,
        all: Vec<Arc<ListedOrder>>,
        memory: FetchMemory,
    ) -> Vec<PrefetchedRecord> {
        let dataset = files.first().map_or(0, |(order, _)| order.table.dataset_id());
        let (reader, cache) = (self.reader.with_intent(ReadIntent::Order(dataset)), self.cache.clone());
        let turn =
            self.files_in_progress.clone().acquire_many_owned((files.len() as u64).min(PREFETCH_DEPTH_RECORDS) as u32);
        spawn(files.len(), memory, async move {
            let _turn = turn.await;
            let source = WholeFiles { reader, files: &files };
            let Some(cache) = cache else {
                let numbers: Vec<usize> = (0..files.len()).collect();
                return source.fetch_files(&numbers).await.into_iter().map(Result::ok).collect();
            };
            let mut judged = Vec::with_capacity(files.len());
            for (order, number) in &files {
                let file = order.table.file(*number);
                judged.push((file, ListedOrder::worth(&all, (file.key, u64::MAX), Some((&order.table, *number)))));
            }
            cache.pass_files(judged, move |key, used| ListedOrder::worth(&all, (key, used), None), &source).await
        })
    }
}

/// Reads each run of neighbours through the cache. All share their requests.
async fn fetch_kept(
    cache: Cache,
    reader: RangeReader,
    ranges: Vec<(Arc<BatchFile>, Range<u64>)>,
) -> Vec<Option<Bytes>> {
    let (shared, mut sorted) = (shared_fetches(reader), Vec::from_iter(0..ranges.len()));
    sorted.sort_unstable_by_key(|&at| (ranges[at].0.file.key, ranges[at].1.start));
    let is_next = |&one: &usize, &next: &usize| {
        ranges[one].0.file == ranges[next].0.file && ranges[next].1.start <= ranges[one].1.end + GAP_BYTES_MAX
    };
    let (runs, mut reads): (Vec<&[usize]>, _) = (sorted.chunk_by(is_next).collect(), Vec::new());
    for run in &runs {
        let (file, first) = &ranges[run[0]];
        let range = first.start..run.iter().fold(0, |end, &at| ranges[at].1.end.max(end));
        reads.push(cache.keep_range(file.file, range, Arc::new(SharingFile(file.clone(), shared.clone()))));
    }
    let (read, mut records) = (join_all(reads).await, vec![None; ranges.len()]);
    for (run, bytes) in runs.into_iter().zip(read) {
        let (Ok(bytes), start) = (bytes, ranges[run[0]].1.start) else { continue };
        for &at in run {
            // A slice would keep whole pages in memory.
            let Range { start: from, end } = ranges[at].1;
            records[at] = Some(Bytes::copy_from_slice(&bytes[(from - start) as usize..(end - start) as usize]));
        }
    }
    records
}

/// Runs the fetch of a group. The reader of a failed record tries again, and gets the error.
fn spawn(
    count: usize,
    memory: FetchMemory,
    fetch: impl Future<Output = Vec<Option<Bytes>>> + Send + 'static,
) -> Vec<PrefetchedRecord> {
    let ((sender, records), priority) = (watch::channel(None), ReadPriority::prefetch());
    let task = tokio::spawn(priority.clone().scope(async move { drop(sender.send_replace(Some(fetch.await))) }));
    let fetch = Arc::new(RecordFetch { records, priority, _memory: memory, _task: AbortOnDropHandle::new(task) });
    (0..count).map(|index| PrefetchedRecord { fetch: fetch.clone(), index }).collect()
}
