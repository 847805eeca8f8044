//! [`InflightFetches`]: each byte is fetched once, however many readers need it at the same time.

use super::chunks::uncovered;
use crate::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use torchfs_protocol::waits::ReadPriority;

/// Fetched bytes, in the pieces in which they arrived.
#[derive(Clone, Debug)]
pub(super) struct FetchedRange {
    pub range: Range<u64>,
    content: Arc<FetchedPieces>,
}

#[derive(Debug)]
struct FetchedPieces {
    pieces: Vec<Bytes>,
    read_bytes: AtomicU64,
}

impl FetchedRange {
    /// Fails with `Io` if the pieces do not have the length of the range.
    pub fn new(range: Range<u64>, pieces: Vec<Bytes>) -> Result<Self> {
        let bytes: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
        if bytes != range.end - range.start {
            return Err(Error::new(ErrorKind::Io, format!("received {bytes} bytes for the range {range:?}")));
        }
        Ok(FetchedRange { range, content: Arc::new(FetchedPieces { pieces, read_bytes: AtomicU64::new(0) }) })
    }

    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// As [`FetchedRange::slices`], for a reader.
    pub fn read(&self, range: Range<u64>) -> impl Iterator<Item = Bytes> {
        self.content.read_bytes.fetch_add(range.end - range.start, Ordering::Relaxed);
        self.slices(range)
    }

    /// How many bytes readers have taken.
    pub fn read_bytes(&self) -> u64 {
        self.content.read_bytes.load(Ordering::Relaxed)
    }

    /// The bytes of it that are in `range`, in order.
    pub fn slices(&self, range: Range<u64>) -> impl Iterator<Item = Bytes> {
        let mut end = self.range.start;
        self.content.pieces.iter().filter_map(move |piece| {
            let start = end;
            end += piece.len() as u64;
            let (from, to) = (range.start.max(start), range.end.min(end));
            (from < to).then(|| piece.slice((from - start) as usize..(to - start) as usize))
        })
    }
}

/// Sends the bytes of a fetch to its readers, or the error.
pub(super) type FetchSender = oneshot::Sender<Result<FetchedRange>>;

/// A fetch that any number of readers wait for. Each clone keeps the bytes in memory.
#[derive(Clone, Debug)]
pub(super) struct SharedFetch {
    pub range: Range<u64>,
    priority: ReadPriority,
    result: Shared<BoxFuture<'static, Result<FetchedRange>>>,
}

impl SharedFetch {
    /// `result` reports what a task has fetched with this priority.
    pub fn new<E: std::error::Error + Send + Sync + 'static>(
        range: Range<u64>,
        priority: ReadPriority,
        result: impl Future<Output = Result<Result<FetchedRange>, E>> + Send + 'static,
    ) -> Self {
        let given_up = |error| Err(Error::caused(ErrorKind::Cancelled, "the fetch was cancelled", error));
        SharedFetch { range, priority, result: result.map(move |sent| sent.unwrap_or_else(given_up)).boxed().shared() }
    }

    /// The result, if the fetch has ended.
    pub fn ended(&self) -> Option<Result<FetchedRange>> {
        self.result.clone().now_or_never()
    }

    /// Waits for the result. From now on the fetch goes before those that no reader waits for.
    pub async fn wait(&self) -> Result<FetchedRange> {
        self.inherit_priority();
        self.result.clone().await
    }

    /// Raises its priority if a reader waits for the caller.
    pub fn inherit_priority(&self) {
        if ReadPriority::current().is_waited_for() {
            self.priority.raise();
        }
    }
}

/// Identifies a fetch of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FetchNumber {
    start: u64,
    sequence: u64,
}

/// The current fetches of one file.
#[derive(Debug, Default)]
pub(super) struct InflightFetches {
    /// An order of ranges has thousands. Those of readers and of the prefetcher may overlap.
    fetches: BTreeMap<FetchNumber, SharedFetch>,
    /// None of them is longer.
    bytes_max: u64,
    last: u64,
    tasks: JoinSet<()>,
}

impl InflightFetches {
    /// The fetch of the byte at `at`.
    pub fn get(&self, at: u64) -> Option<&SharedFetch> {
        self.near(&(at..at + 1)).find(|fetch| fetch.range.contains(&at))
    }

    fn all(&self) -> impl Iterator<Item = &SharedFetch> {
        self.fetches.values()
    }

    /// The fetches that may have bytes of a range, sorted by start.
    fn near(&self, range: &Range<u64>) -> impl Iterator<Item = &SharedFetch> + use<'_> {
        let first_at = |start| FetchNumber { start, sequence: 0 };
        self.fetches.range(first_at(range.start.saturating_sub(self.bytes_max))..first_at(range.end)).map(|(_, it)| it)
    }

    /// Whether all bytes of a range were fetched.
    pub fn has_arrived(&self, range: Range<u64>) -> bool {
        let arrived = self.all().take_while(|fetch| fetch.ended().is_some_and(|result| result.is_ok()));
        uncovered(range, arrived.map(|fetch| fetch.range.clone())).is_empty()
    }

    /// The parts of a range that are not being fetched.
    pub fn idle(&self, range: Range<u64>) -> Vec<Range<u64>> {
        uncovered(range.clone(), self.near(&range).map(|fetch| fetch.range.clone()))
    }

    /// Where the first fetch within a range begins, or the end of the range. Its first byte is not being fetched.
    pub fn idle_end(&self, range: Range<u64>) -> u64 {
        self.near(&range).map(|fetch| fetch.range.start).find(|&start| start > range.start).unwrap_or(range.end)
    }

    /// The bytes of all fetches.
    pub fn bytes(&self) -> u64 {
        self.all().map(|fetch| fetch.range.end - fetch.range.start).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.fetches.is_empty()
    }

    /// Adds a fetch. Returns its number for [`InflightFetches::end`], and the sender for the bytes.
    pub fn add(&mut self, range: Range<u64>, priority: ReadPriority) -> (SharedFetch, FetchNumber, FetchSender) {
        self.last += 1;
        let (sender, receiver) = oneshot::channel();
        let number = FetchNumber { start: range.start, sequence: self.last };
        self.bytes_max = self.bytes_max.max(range.end - range.start);
        let fetch = SharedFetch::new(range, priority, receiver);
        self.fetches.insert(number, fetch.clone());
        (fetch, number, sender)
    }

    /// Runs the task of a fetch. Readers have the bytes once they are sent, while the task may continue.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(task);
    }

    /// Removes a fetch.
    pub fn end(&mut self, number: FetchNumber) {
        self.fetches.remove(&number);
        if self.fetches.is_empty() {
            self.fetches = BTreeMap::new();
            self.bytes_max = 0;
        }
    }
}
