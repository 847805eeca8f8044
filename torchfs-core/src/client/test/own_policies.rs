//! The policies and the erasure code of a program decide on each way of reading.

use super::datasets::{SAMPLE_BYTES, indexed_snapshot, numbered, read, write_named};
use super::snapshots::start;
use super::{ClientRig, pattern};
use crate::cache::{Cache, CacheBuilder};
use crate::data::Source;
use crate::erasure::{self, ErasureCode};
use crate::layout::{Codec, Profile};
use crate::policy::Timeline;
use crate::policy::eviction::{CacheEvent, EvictionPolicy, Fifo};
use crate::policy::prefetch::{
    CacheView, FetchCandidate, NoPrefetch, Prefetch, PrefetchEvent, PrefetchPolicy, Scheduled,
};
use crate::{Client, EpochOrder, ErrorKind, FileKey, RecordRange, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use torchfs_protocol::shard::fault::Fault;

/// Counts the decisions of a policy that take effect.
#[derive(Debug)]
struct Counting<P>(P, Arc<AtomicU64>);

impl PrefetchPolicy for Counting<Scheduled> {
    fn note(&mut self, event: PrefetchEvent<'_>, timeline: &mut Timeline) {
        self.1.fetch_add(matches!(event, PrefetchEvent::Started(_)).into(), Relaxed);
        self.0.note(event, timeline);
    }

    fn next(&mut self, timeline: &Timeline, view: &CacheView<'_>) -> Option<FetchCandidate> {
        self.0.next(timeline, view)
    }

    fn expects(&self, key: FileKey) -> bool {
        self.0.expects(key)
    }
}

impl EvictionPolicy for Counting<Fifo> {
    fn name(&self) -> &'static str {
        "counting"
    }

    fn note(&mut self, event: CacheEvent) {
        self.1.fetch_add(matches!(event, CacheEvent::Removed(_)).into(), Relaxed);
        self.0.note(event);
    }

    fn candidates(&self) -> Box<dyn Iterator<Item = FileKey> + '_> {
        self.0.candidates()
    }
}

impl ErasureCode for Counting<Arc<dyn ErasureCode>> {
    fn profile(&self) -> Profile {
        self.0.profile()
    }

    fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<()> {
        self.1.fetch_add(1, Relaxed);
        self.0.encode(data, parity)
    }

    fn reconstruct(&self, shards: &[Option<&[u8]>], len: usize, wanted: &[usize]) -> Result<Vec<Vec<u8>>> {
        self.1.fetch_add(1, Relaxed);
        self.0.reconstruct(shards, len, wanted)
    }
}

/// Reads 120 files with room for 40, in each way. `check` gets the number of prefetched files.
async fn on_each_way(configure: impl Fn(CacheBuilder) -> CacheBuilder, check: impl Fn(u64)) {
    let (rig, writer) = start().await;
    write_named(&writer, numbered(120)).await;
    indexed_snapshot(&writer, "v1").await;
    for root in [Some("/d"), Some("/d@v1"), None] {
        let dir = tempfile::tempdir().unwrap();
        let cache = configure(Cache::builder(dir.path()).max_bytes(40 * SAMPLE_BYTES as u64));
        let client = rig.client(Client::builder().cache(cache)).await;
        if let Some(root) = root {
            read(&client.dataset(Source::files(root)).await.unwrap(), 0..120, 2).await;
        } else {
            client.announce(EpochOrder::indices(0, "/d", (0..120).collect())).await.unwrap();
            for name in numbered(120) {
                client.read_file(format!("/d/{name}")).await.unwrap();
            }
        }
        client.clone().shutdown().await.unwrap();
        check(client.cache_stats().unwrap().ahead_files);
    }
}

#[tokio::test]
async fn a_prefetch_policy_chooses_all_files_that_are_prefetched() {
    let chosen = Arc::new(AtomicU64::new(0));
    let configure = |cache: CacheBuilder| {
        let chosen = chosen.clone();
        cache.prefetch_with(move || Counting(Scheduled::default(), chosen.clone()))
    };
    on_each_way(configure, |files| assert!(files > 0 && files == chosen.swap(0, Relaxed), "{files}")).await;
    on_each_way(|cache| cache.prefetch_with(|| NoPrefetch), |files| assert_eq!(files, 0)).await;
}

#[tokio::test]
async fn without_prefetching_neither_files_nor_ranges_are_fetched_ahead() {
    on_each_way(|cache| cache.prefetch(Prefetch::None), |files| assert_eq!(files, 0)).await;
    let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().unwrap());
    let client = rig.client_with(Client::builder().cache(Cache::builder(dir.path()).prefetch(Prefetch::None))).await;
    rig.client().await.write_file("/f", pattern(1, 1000)).await.unwrap();
    let data =
        client.dataset(Source::ranges(["/f"], (0..10).map(|at| RecordRange::new(0, at * 100, 100)))).await.unwrap();
    read(&data, 0..10, 2).await;
    assert_eq!(client.epochs().unwrap()[0].misses, 10);
}

#[tokio::test]
async fn an_eviction_policy_also_evicts_the_small_files_of_datasets() {
    let evicted = Arc::new(AtomicU64::new(0));
    let configure = |cache: CacheBuilder| cache.eviction_with(Counting(Fifo::default(), evicted.clone()));
    on_each_way(configure, |_| assert!(evicted.swap(0, Relaxed) > 0)).await;
}

#[tokio::test]
async fn an_erasure_code_encodes_and_restores_unless_it_gives_other_bytes() {
    let (rig, calls, content) = (ClientRig::new().await, Arc::new(AtomicU64::new(0)), pattern(1, 2 << 20));
    let other = Client::builder().erasure(|profile| erasure::code(Profile { codec: Codec::Novelpoly, ..profile }));
    let error = rig.client_with(other).await.write_file("/f", content.clone()).await.unwrap_err();
    assert!(error.to_string().contains("computes other parity"), "{error}");

    let counter = calls.clone();
    let own =
        Client::builder().erasure(move |profile| Ok(Arc::new(Counting(erasure::code(profile)?, counter.clone()))));
    let client = rig.client_with(own).await;
    client.write_file("/trial", "bytes").await.unwrap();
    calls.store(0, Relaxed);
    client.write_file("/f", content.clone()).await.unwrap();
    assert_eq!(calls.swap(0, Relaxed), 1);
    for node in &rig.nodes {
        node.set(Some(Fault::Fail(ErrorKind::Unavailable)));
        assert!(client.read_file("/f").await.unwrap() == content);
        node.set(None);
    }
    assert!(calls.load(Relaxed) > 0);
}
