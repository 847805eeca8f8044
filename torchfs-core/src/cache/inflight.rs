//! [`InflightFetches`]: each byte is fetched once, however many readers need it at the same time.

use super::chunks::uncovered;
use crate::error::{Error, ErrorKind, Result};
use crate::waits::ReadPriority;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Fetched bytes, in the pieces in which they arrived.
#[derive(Clone, Debug)]
pub(super) struct FetchedRange {
    pub range: Range<u64>,
    pieces: Arc<[Bytes]>,
}

impl FetchedRange {
    /// # Errors
    /// `Io` if the pieces do not have the length of the range.
    pub fn new(range: Range<u64>, pieces: Vec<Bytes>) -> Result<Self> {
        let bytes: u64 = pieces.iter().map(|piece| piece.len() as u64).sum();
        if bytes != range.end - range.start {
            return Err(Error::new(ErrorKind::Io, format!("received {bytes} bytes for the range {range:?}")));
        }
        Ok(FetchedRange { range, pieces: pieces.into() })
    }

    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// The bytes of it that are in `range`, in order.
    pub fn slices(&self, range: Range<u64>) -> impl Iterator<Item = Bytes> {
        let mut end = self.range.start;
        self.pieces.iter().filter_map(move |piece| {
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
        if ReadPriority::current().is_waited_for() {
            self.priority.raise();
        }
        self.result.clone().await
    }
}

/// The current fetches of one file.
#[derive(Debug, Default)]
pub(super) struct InflightFetches {
    /// With their numbers, sorted by start. Those of readers and of the prefetcher may overlap.
    fetches: Vec<(u64, SharedFetch)>,
    last: u64,
    tasks: JoinSet<()>,
}

impl InflightFetches {
    /// The fetch of the byte at `at`.
    pub fn get(&self, at: u64) -> Option<&SharedFetch> {
        self.all().find(|fetch| fetch.range.contains(&at))
    }

    fn all(&self) -> impl Iterator<Item = &SharedFetch> {
        self.fetches.iter().map(|(_, fetch)| fetch)
    }

    /// Whether all bytes of a range were fetched.
    pub fn has_arrived(&self, range: Range<u64>) -> bool {
        let arrived = self.all().take_while(|fetch| fetch.ended().is_some_and(|result| result.is_ok()));
        uncovered(range, arrived.map(|fetch| fetch.range.clone())).is_empty()
    }

    /// The parts of a range that are not being fetched.
    pub fn idle(&self, range: Range<u64>) -> Vec<Range<u64>> {
        uncovered(range, self.all().map(|fetch| fetch.range.clone()))
    }

    /// The bytes of all fetches.
    pub fn bytes(&self) -> u64 {
        self.all().map(|fetch| fetch.range.end - fetch.range.start).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.fetches.is_empty()
    }

    /// Adds a fetch. Returns its number for [`InflightFetches::end`], and the sender for the bytes.
    pub fn add(&mut self, range: Range<u64>, priority: ReadPriority) -> (SharedFetch, u64, FetchSender) {
        self.last += 1;
        let (sender, receiver) = oneshot::channel();
        let at = self.fetches.partition_point(|(_, other)| other.range.start <= range.start);
        let fetch = SharedFetch::new(range, priority, receiver);
        self.fetches.insert(at, (self.last, fetch.clone()));
        (fetch, self.last, sender)
    }

    /// Runs the task of a fetch. Readers have the bytes once they are sent, while the task may go on.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(task);
    }

    /// Removes a fetch.
    pub fn end(&mut self, number: u64) {
        self.fetches.retain(|(current, _)| *current != number);
        if self.fetches.is_empty() {
            self.fetches = Vec::new();
        }
    }
}
