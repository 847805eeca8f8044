//! [`Reading`]: one read of a file, from read buffers, the disk of the cache and storage. [`UncachedFile`]: a file that is
//! read without a cache.

use super::chunks::{PAGE_BYTES, cut, widen};
use super::entry::EntryHold;
use super::entry_file::DiskRead;
use super::epoch_detector::SLICED_BYTES_MIN;
use super::inflight::{FetchedRange, SharedFetch};
use super::readahead::{FetchRequest, Fetcher, PieceOrigin, ReadBuffers, ReadPiece, Readahead};
use super::stream::RUN_BYTES_MAX;
use super::{ByteSource, CHUNK_BYTES, Cache, READAHEAD_BYTES_DEFAULT, SMALL_FILE_BYTES_MAX, Shared};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::waits::{ReadPriority, WaitCause, waiting_for};

/// A file of at most this length is fetched whole when its first bytes are read.
pub(crate) fn whole_bytes_max(has_cache: bool) -> u64 {
    if has_cache { SMALL_FILE_BYTES_MAX } else { CHUNK_BYTES }
}

/// A longer read is done in parts of this length, one after the other.
const PART_BYTES: u64 = 4 * RUN_BYTES_MAX;

/// While a reader waits, its window is examined this often.
const GROWTH_INTERVAL: Duration = Duration::from_millis(30);

/// One version of a file that no cache holds, open for reading.
#[derive(Debug)]
pub(crate) struct UncachedFile {
    ino: InodeId,
    len: u64,
    readahead: Arc<Readahead>,
    /// Counts the reads.
    cache: Option<Cache>,
}

impl UncachedFile {
    pub fn new(ino: InodeId, len: u64, buffers: Arc<ReadBuffers>, cache: Option<Cache>) -> Self {
        UncachedFile { ino, len, readahead: Readahead::new(buffers), cache }
    }

    /// Reads a range that lies within the file.
    pub async fn read(&self, source: &Arc<dyn ByteSource>, range: Range<u64>) -> Result<Bytes> {
        let shared = self.cache.as_ref().map(|cache| &cache.shared);
        if let Some(shared) = shared.filter(|_| self.len >= SLICED_BYTES_MIN && !range.is_empty()) {
            shared.epochs.lock().read_unannounced(self.ino, self.len, &range);
        }
        let reading = Reading { readahead: &self.readahead, source, len: self.len, hold: None, shared };
        reading.read(range).await.map(buffer_pool::join)
    }
}

/// All that a read needs.
pub(super) struct Reading<'a> {
    pub readahead: &'a Arc<Readahead>,
    pub source: &'a Arc<dyn ByteSource>,
    pub len: u64,
    /// The file in the cache.
    pub hold: Option<&'a EntryHold>,
    /// The cache that counts the read.
    pub shared: Option<&'a Arc<Shared>>,
}

impl Reading<'_> {
    /// Returns the bytes in the pieces in which it has found them. A failure of the cache is not an error.
    pub fn read(&self, range: Range<u64>) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        Box::pin(async move {
            let (mut out, mut has_waited) = (Vec::new(), false);
            for part in cut(range, PART_BYTES) {
                has_waited |= self.read_part(part, &mut out).await?;
            }
            if let Some(shared) = self.counting() {
                if has_waited { &shared.counters.misses } else { &shared.counters.hits }.add(1);
            }
            Ok(out)
        })
    }

    /// A prefetch may wait for another one. The reader that needs its bytes counts its own wait.
    fn counting(&self) -> Option<&Arc<Shared>> {
        self.shared.filter(|_| !ReadPriority::current().is_prefetch())
    }

    /// Returns whether it waited for storage.
    async fn read_part(&self, range: Range<u64>, out: &mut Vec<Bytes>) -> Result<bool> {
        let (stream, pieces) = self.readahead.begin(self, range);
        let mut pieces: VecDeque<(ReadPiece, u32)> = pieces.into_iter().map(|piece| (piece, 0)).collect();
        let mut has_waited = false;
        while let Some((ReadPiece { range, source }, failures)) = pieces.pop_front() {
            let fetch = match (&source, self.hold) {
                (PieceOrigin::Own(fetch) | PieceOrigin::Earlier(fetch, _), _) => Some(fetch.clone()),
                (PieceOrigin::Disk, Some(hold)) if failures < 2 => match hold.read(range.clone()).await {
                    DiskRead::Bytes(bytes) => {
                        out.push(bytes);
                        continue;
                    }
                    DiskRead::Missing => None,
                    DiskRead::Unavailable => Some(self.start_uncached(range.clone(), FetchRequest::needed(stream))),
                },
                (PieceOrigin::Disk, _) => Some(self.start_uncached(range.clone(), FetchRequest::needed(stream))),
            };
            if let Some(fetch) = fetch {
                let ended = fetch.ended();
                has_waited |= ended.is_none();
                let fetched = if let Some(ended) = ended { ended } else { self.wait_for(&fetch, stream).await };
                match fetched {
                    Ok(fetched) => {
                        out.extend(fetched.read(range));
                        continue;
                    }
                    // A prefetch was cancelled, or the shards have moved since, or the nodes of another reader failed.
                    Err(error) if matches!(source, PieceOrigin::Earlier(..)) && failures < retries_max(&error) => {}
                    Err(error) => return Err(error),
                }
            }
            let again = self.readahead.locate_again(self, range, stream);
            again.into_iter().rev().for_each(|piece| pieces.push_front((piece, failures + 1)));
        }
        Ok(has_waited)
    }

    async fn wait_for(&self, fetch: &SharedFetch, stream: u64) -> Result<FetchedRange> {
        let began = Instant::now();
        let wait = async {
            let mut wait = pin!(fetch.wait());
            loop {
                let step = Instant::now();
                let fetched = match self.source.readahead_bytes() {
                    Some(_) => timeout(GROWTH_INTERVAL, &mut wait).await,
                    None => Ok(wait.as_mut().await),
                };
                self.readahead.waited(self, stream, step.elapsed());
                if let Ok(fetched) = fetched {
                    return fetched;
                }
            }
        };
        let fetched = waiting_for(WaitCause::Storage, wait).await;
        if let Some(shared) = self.counting() {
            shared.epochs.lock().stalled(began.elapsed());
        }
        fetched
    }

    /// Fetches bytes that are not stored. The fetch ends when the result is dropped.
    fn start_uncached(&self, range: Range<u64>, request: FetchRequest) -> SharedFetch {
        let (source, shared, wanted) = (self.source.clone(), self.shared.cloned(), range.clone());
        let fetch = async move {
            let fetched = FetchedRange::new(wanted.clone(), source.fetch_pieces(wanted).await?)?;
            if let Some(shared) = shared {
                shared.count_fetched(fetched.bytes());
                shared.counters.unkept_bytes.add(fetched.bytes());
            }
            Ok(fetched)
        };
        let task = AbortOnDropHandle::new(tokio::spawn(request.priority.clone().scope(fetch)));
        SharedFetch::new(range, request.priority, task)
    }
}

/// How often a reader looks for its bytes again after a fetch that it did not start has failed.
fn retries_max(error: &Error) -> u32 {
    if error.kind() == ErrorKind::Cancelled { 8 } else { 1 }
}

impl Fetcher for Reading<'_> {
    fn file_bytes(&self) -> u64 {
        self.len
    }

    fn whole_bytes_max(&self) -> u64 {
        whole_bytes_max(self.hold.is_some())
    }

    fn readahead_bytes(&self) -> u64 {
        self.source.readahead_bytes().unwrap_or(READAHEAD_BYTES_DEFAULT)
    }

    fn missing(&self, range: Range<u64>) -> Vec<Range<u64>> {
        match self.hold {
            Some(hold) => {
                // What is stored of it is read soon, and must not be evicted for the rest.
                let mut state = hold.entry.state();
                state.chunks.touch(&range, hold.shared.buffers.tick());
                state.missing(widen(&range, PAGE_BYTES, self.len))
            }
            None => vec![range],
        }
    }

    fn start(&self, range: Range<u64>, request: FetchRequest) -> SharedFetch {
        let Some(hold) = self.hold else { return self.start_uncached(range, request) };
        let (fetch, task) = hold.add_fetch(&mut hold.entry.state(), self.source, range, request);
        hold.entry.spawn(task);
        fetch
    }

    fn locate(&self, mut range: Range<u64>, since: u64, pieces: &mut Vec<ReadPiece>) {
        let Some(hold) = self.hold else {
            let source = PieceOrigin::Own(self.start_uncached(range.clone(), FetchRequest::needed(since)));
            return pieces.push(ReadPiece { range, source });
        };
        let mut state = hold.entry.state();
        state.chunks.touch(&range, hold.shared.buffers.tick());
        let runs =
            state.missing(widen(&range, PAGE_BYTES, self.len)).into_iter().flat_map(|gap| cut(gap, RUN_BYTES_MAX));
        let (own, tasks): (Vec<_>, Vec<_>) =
            runs.map(|run| hold.add_fetch(&mut state, self.source, run, FetchRequest::needed(since))).unzip();
        while !range.is_empty() {
            let (is_stored, run_end) = state.chunks.first_run(&range);
            let own = own.iter().find(|fetch| fetch.range.contains(&range.start));
            let (end, source) = match (own, state.fetches.get(range.start)) {
                (Some(fetch), _) => (fetch.range.end, PieceOrigin::Own(fetch.clone())),
                (None, Some(fetch)) if !is_stored => (fetch.range.end, PieceOrigin::Earlier(fetch.clone(), None)),
                (None, _) => (run_end, PieceOrigin::Disk),
            };
            pieces.push(ReadPiece { range: range.start..end.min(range.end), source });
            range.start = end;
        }
        drop(state);
        tasks.into_iter().for_each(|task| hold.entry.spawn(task));
    }
}
