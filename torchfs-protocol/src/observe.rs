//! [`RequestStats`]: the number and latency of a client's requests to its cluster.
//!
//! `Client` wraps the two traits of a cluster once, so the statistics are the same for every
//! transport. Nodes count the requests that they answer in the same way. Each request also counts in the [metrics] of
//! the process.
//!
//! [metrics]: crate::metrics

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, ShardId};
use crate::integrity::pages::PageDigests;
use crate::latency::{Latency, LatencyStats};
use crate::meta::{
    Allocate, Allocation, Command, Heartbeat, HeartbeatReply, MembersReply, MembersRequest, MetaQuery, MetaResponse,
    MetaStore, OpenFilesReport, QueryReply, Watch, WatchAnswer,
};
use crate::metrics::{
    CLIENT_READ_BYTES, CLIENT_REQUEST_FAILURES, CLIENT_REQUEST_SECONDS, CLIENT_WRITTEN_BYTES, Counter, Histogram,
    LabeledMetric, SERVER_READ_BYTES, SERVER_REQUEST_FAILURES, SERVER_REQUEST_SECONDS, SERVER_WRITTEN_BYTES,
};
use crate::payload::Payload;
use crate::security::TokenId;
use crate::shard::{KeyedRead, ShardBlocks, ShardRead, ShardStat, ShardStore, ShardStores};
use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

/// The requests of a client to its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    /// Requests in flight.
    pub in_flight: u64,
    /// Metadata queries.
    pub metadata_reads: LatencyStats,
    /// Metadata changes and allocations.
    pub metadata_writes: LatencyStats,
    /// Requests to storage nodes for ranges of shards. One request may have many ranges.
    pub storage_reads: LatencyStats,
    /// Shards sent to storage nodes.
    pub storage_writes: LatencyStats,
}

/// The latency of one kind of request: of one client or node, and in the metrics of the process.
#[derive(Debug)]
pub(crate) struct RequestLatency {
    own: Latency,
    seconds: Histogram,
    failures: Counter,
}

impl RequestLatency {
    fn add(&self, time: Duration, is_failure: bool) {
        self.own.add(time, is_failure);
        self.seconds.record(time);
        self.failures.increment(is_failure.into());
    }
}

/// Counts requests where they are sent, or where they are answered.
#[derive(Debug)]
pub struct RequestCounters {
    in_flight: AtomicU64,
    pub(crate) metadata_reads: RequestLatency,
    pub(crate) metadata_writes: RequestLatency,
    storage_reads: RequestLatency,
    storage_writes: RequestLatency,
    read_bytes: Counter,
    written_bytes: Counter,
    /// The same two, without the other clients of the process.
    own_bytes: [AtomicU64; 2],
}

/// The requests that the nodes of this process answer.
pub(crate) static ANSWERED_REQUESTS: LazyLock<Arc<RequestCounters>> = LazyLock::new(|| {
    let bytes: [&Counter; 2] = [&SERVER_READ_BYTES, &SERVER_WRITTEN_BYTES];
    Arc::new(RequestCounters::new(&SERVER_REQUEST_SECONDS, &SERVER_REQUEST_FAILURES, bytes))
});

/// Counts a request as in flight until it is dropped.
#[derive(Debug)]
pub struct InFlight<'a>(&'a AtomicU64);

impl<'a> InFlight<'a> {
    /// Adds one to `count`, until the result is dropped.
    pub fn new(count: &'a AtomicU64) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        InFlight(count)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RequestCounters {
    /// The requests that a client sends.
    pub fn of_client() -> Self {
        let bytes: [&Counter; 2] = [&CLIENT_READ_BYTES, &CLIENT_WRITTEN_BYTES];
        RequestCounters::new(&CLIENT_REQUEST_SECONDS, &CLIENT_REQUEST_FAILURES, bytes)
    }

    fn new(
        seconds: &LabeledMetric<Histogram>,
        failures: &LabeledMetric<Counter>,
        [read_bytes, written_bytes]: [&Counter; 2],
    ) -> Self {
        let latency = |request: &str| RequestLatency {
            own: Latency::default(),
            seconds: seconds.of(request),
            failures: failures.of(request),
        };
        RequestCounters {
            in_flight: AtomicU64::new(0),
            metadata_reads: latency("metadata_read"),
            metadata_writes: latency("metadata_write"),
            storage_reads: latency("storage_read"),
            storage_writes: latency("storage_write"),
            read_bytes: read_bytes.clone(),
            written_bytes: written_bytes.clone(),
            own_bytes: Default::default(),
        }
    }

    /// Measures a request. `is_failure` says which errors are failures.
    pub(crate) async fn watch<T, E>(
        &self,
        latency: &RequestLatency,
        request: impl Future<Output = Result<T, E>>,
        is_failure: impl Fn(&E) -> bool,
    ) -> Result<T, E> {
        let _in_flight = InFlight::new(&self.in_flight);
        let start = Instant::now();
        let result = request.await;
        latency.add(start.elapsed(), result.as_ref().is_err_and(is_failure));
        result
    }

    fn count_read(&self, bytes: u64) {
        self.read_bytes.increment(bytes);
        self.own_bytes[0].fetch_add(bytes, Ordering::Relaxed);
    }

    fn count_written(&self, bytes: u64) {
        self.written_bytes.increment(bytes);
        self.own_bytes[1].fetch_add(bytes, Ordering::Relaxed);
    }

    /// The bytes that were read from storage nodes so far, and those that were written.
    pub fn storage_bytes(&self) -> [u64; 2] {
        self.own_bytes.each_ref().map(|bytes| bytes.load(Ordering::Relaxed))
    }

    /// Returns the statistics so far.
    pub fn stats(&self) -> RequestStats {
        RequestStats {
            in_flight: self.in_flight.load(Ordering::Relaxed),
            metadata_reads: self.metadata_reads.own.stats(),
            metadata_writes: self.metadata_writes.own.stats(),
            storage_reads: self.storage_reads.own.stats(),
            storage_writes: self.storage_writes.own.stats(),
        }
    }
}

/// Whether an error of a metadata node is a failure. `NotFound` and `Exists` are answers.
pub(crate) fn is_metadata_failure(error: &Error) -> bool {
    // Clients ask for totals and quotas also where the format level has none.
    !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NoAttribute | ErrorKind::Exists | ErrorKind::Unsupported)
}

/// A store whose requests are counted.
#[derive(Debug)]
pub struct Observed<T: ?Sized> {
    /// Counts the requests.
    pub requests: Arc<RequestCounters>,
    /// The store that answers them.
    pub inner: Arc<T>,
}

#[async_trait]
#[warn(clippy::missing_trait_methods)]
impl MetaStore for Observed<dyn MetaStore> {
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        self.requests.watch(&self.requests.metadata_writes, self.inner.apply(command), is_metadata_failure).await
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        self.requests.watch(&self.requests.metadata_reads, self.inner.query(query), is_metadata_failure).await
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        self.requests.watch(&self.requests.metadata_writes, self.inner.allocate(request), |_| true).await
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        self.inner.heartbeat(beat).await
    }

    /// Not counted, because it waits on purpose.
    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        self.inner.watch(watch).await
    }

    /// Not counted, because no program waits for it.
    async fn report_open_files(&self, report: OpenFilesReport) -> Result<()> {
        self.inner.report_open_files(report).await
    }

    fn token(&self) -> Option<TokenId> {
        self.inner.token()
    }

    async fn change_members(&self, request: MembersRequest) -> Result<MembersReply> {
        self.inner.change_members(request).await
    }
}

#[async_trait]
#[warn(clippy::missing_trait_methods)]
impl ShardStores for Observed<dyn ShardStores> {
    fn received_bytes(&self) -> u64 {
        self.inner.received_bytes()
    }

    async fn store(&self, node: NodeId) -> Result<Arc<dyn ShardStore>> {
        let inner = self.inner.store(node).await?;
        Ok(Arc::new(Observed { requests: self.requests.clone(), inner }))
    }

    fn last_progress(&self, node: NodeId) -> Option<tokio::time::Instant> {
        self.inner.last_progress(node)
    }

    fn is_scoped(&self) -> bool {
        self.inner.is_scoped()
    }
}

#[async_trait]
#[warn(clippy::missing_trait_methods)]
impl ShardStore for Observed<dyn ShardStore> {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        let bytes = data.len() as u64;
        self.requests.watch(&self.requests.storage_writes, self.inner.put(shard, data, checksums), |_| true).await?;
        self.requests.count_written(bytes);
        Ok(())
    }

    async fn put_without_replacing(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        let (bytes, put) = (data.len() as u64, self.inner.put_without_replacing(shard, data, checksums));
        self.requests.watch(&self.requests.storage_writes, put, |_| true).await?;
        self.requests.count_written(bytes);
        Ok(())
    }

    async fn put_hashed(&self, shard: ShardId, data: Payload, pages: PageDigests) -> Result<()> {
        let (bytes, put) = (data.len() as u64, self.inner.put_hashed(shard, data, pages));
        self.requests.watch(&self.requests.storage_writes, put, |_| true).await?;
        self.requests.count_written(bytes);
        Ok(())
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        let blocks = self.requests.watch(&self.requests.storage_reads, self.inner.get(read), |_| true).await?;
        self.requests.count_read(blocks.data.len() as u64);
        Ok(blocks)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let answers = self.requests.watch(&self.requests.storage_reads, self.inner.get_many(reads), |_| true).await?;
        self.requests.count_read(answers.iter().flatten().map(|blocks| blocks.data.len() as u64).sum());
        Ok(answers)
    }

    async fn get_with_keys(&self, reads: Vec<KeyedRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let get = self.inner.get_with_keys(reads);
        let answers = self.requests.watch(&self.requests.storage_reads, get, |_| true).await?;
        self.requests.count_read(answers.iter().flatten().map(|blocks| blocks.data.len() as u64).sum());
        Ok(answers)
    }

    async fn get_fold(&self, shard: ShardId, shard_bytes: u32) -> Result<Bytes> {
        self.inner.get_fold(shard, shard_bytes).await
    }

    async fn delete(&self, shards: Vec<ShardId>) -> Result<()> {
        self.inner.delete(shards).await
    }

    async fn stat(&self, shard: ShardId) -> Result<ShardStat> {
        self.inner.stat(shard).await
    }

    async fn list(&self, after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>> {
        self.inner.list(after, limit).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_file_is_no_failure_of_metadata() {
        let requests = RequestCounters::of_client();
        for (kind, failures) in [(ErrorKind::NotFound, 0), (ErrorKind::Unavailable, 1)] {
            let answer = async { Err::<(), _>(Error::new(kind, "for a test")) };
            requests.watch(&requests.metadata_reads, answer, is_metadata_failure).await.expect_err("fails");
            assert_eq!(requests.stats().metadata_reads.failures, failures);
        }
    }

    #[tokio::test]
    async fn a_request_that_is_given_up_is_no_longer_in_flight() {
        let requests = RequestCounters::of_client();
        let mut never =
            Box::pin(requests.watch(&requests.storage_reads, std::future::pending::<Result<()>>(), |_| true));
        assert!(futures::poll!(&mut never).is_pending());
        assert_eq!(requests.stats().in_flight, 1);
        drop(never);
        assert_eq!(requests.stats(), RequestStats::default());
    }
}
