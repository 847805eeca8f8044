//! Small reads receive few bytes, and are verified whatever release the node runs.

use super::rig_test::{StripeRig, Trouble};
use super::{StripeIo, StripeRead};
use crate::error::Result;
use crate::ids::{NodeId, ShardId};
use crate::layout::{Profile, Stripe};
use crate::meta::MetaSession;
use crate::rpc::Payload;
use crate::shard::memory::{MemoryStore, MemoryStores};
use crate::shard::{ShardBlocks, ShardRead, ShardStat, ShardStore, ShardStores};
use async_trait::async_trait;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Counts the bytes in the answers of a store.
#[derive(Debug)]
struct MeteredStore {
    inner: Arc<dyn ShardStore>,
    bytes: Arc<AtomicUsize>,
}

#[async_trait]
impl ShardStore for MeteredStore {
    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        self.get_many(vec![read]).await?.remove(0)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let answers = self.inner.get_many(reads).await?;
        self.bytes.fetch_add(answers.iter().flatten().map(|answer| answer.data.len()).sum(), Ordering::Relaxed);
        Ok(answers)
    }

    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        self.inner.put(shard, data, checksums).await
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

/// One stripe on six nodes, and a reader whose received bytes are counted.
struct MeteredStripe {
    rig: StripeRig,
    io: StripeIo,
    received: Arc<AtomicUsize>,
    stripe: Arc<Stripe>,
    content: Bytes,
}

impl MeteredStripe {
    async fn new(len: usize) -> Self {
        let rig = StripeRig::new(6);
        let (stripe, content) = rig.write(Profile::DEFAULT, len, 1).await;
        let (stores, received) = (MemoryStores::default(), Arc::<AtomicUsize>::default());
        for node in (1..=6).map(NodeId) {
            let inner = rig.stores.store(node).await.expect("up");
            stores.insert(node, Arc::new(MeteredStore { inner, bytes: received.clone() }));
        }
        let io = StripeIo::new(MetaSession::new(rig.meta.clone()), Arc::new(stores));
        MeteredStripe { rig, io, received, stripe, content }
    }

    fn on_all_nodes(&self, change: impl Fn(&MemoryStore)) {
        (1..=6).for_each(|node| change(self.rig.memory(NodeId(node))));
    }

    /// Reads the ranges one by one, then as a batch. Returns the most bytes that one of the two received.
    async fn read(&self, ranges: &[Range<u32>]) -> usize {
        let expected = |range: &Range<u32>| self.content.slice(range.start as usize..range.end as usize);
        for range in ranges {
            assert!(self.io.read(&self.stripe, range.clone()).await.expect("read") == expected(range), "{range:?}");
        }
        let singly = self.received.swap(0, Ordering::Relaxed);
        let reads = ranges.iter().map(|range| StripeRead { stripe: self.stripe.clone(), range: range.clone() });
        for (range, answer) in ranges.iter().zip(self.io.read_many(reads.collect()).await) {
            assert!(answer.expect("read") == expected(range), "{range:?}");
        }
        singly.max(self.received.swap(0, Ordering::Relaxed))
    }
}

fn scattered(count: u32, len: u32, step: u32) -> Vec<Range<u32>> {
    (0..count).map(|number| number * step..number * step + len).collect()
}

#[tokio::test]
async fn small_reads_receive_little_more_than_their_size() {
    let metered = MeteredStripe::new(16 << 20).await;
    for (len, step, factor) in [(1000, 161_000, 2.6), (12_000, 156_000, 1.15), (4096, 39 * 4096, 1.1)] {
        let received = metered.read(&scattered(100, len, step)).await;
        assert!(received as f64 <= factor * f64::from(100 * len), "{received} bytes for 100 times {len}");
    }
    metered.rig.make(Trouble::Lost, &metered.stripe, 0);
    let received = metered.read(&scattered(10, 4096, 39 * 4096)).await;
    assert!(received < 10 * 5 * 4096, "{received} bytes: four shards restore a range");
}

#[tokio::test(start_paused = true)]
async fn nodes_of_earlier_releases_are_read_and_cannot_alter_data() {
    let releases: [fn(&MemoryStore); 2] = [|store| store.set_sends_proofs(false), MemoryStore::remove_block_hashes];
    for release in releases {
        for len in [5000, 65_536, 1_000_000] {
            for trouble in [None].into_iter().chain(Trouble::ALL.map(Some)) {
                let metered = MeteredStripe::new(len as usize).await;
                metered.on_all_nodes(release);
                trouble.into_iter().for_each(|trouble| metered.rig.make(trouble, &metered.stripe, 0));
                metered.read(&[5..6, 3000..3001, len / 20..len - 2000, len - 1..len]).await;
                if matches!(trouble, Some(Trouble::AltersReplies | Trouble::Lost)) {
                    assert_eq!(metered.rig.reported().await, [metered.stripe.shard(0)], "{trouble:?}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_proofs_is_asked_for_one_once_a_minute() {
    let metered = MeteredStripe::new(1_000_000).await;
    let ranges = scattered(3, 1000, 70_000);
    assert!(metered.read(&ranges).await < 10_000);
    metered.on_all_nodes(|store| store.set_sends_proofs(false));
    metered.rig.take_requests();
    assert!(metered.read(&ranges).await > 3 * 65_536);
    assert_eq!(metered.rig.take_reads(), 1 + 3 + 1, "one in vain, three single reads and the batch");
    metered.on_all_nodes(|store| store.set_sends_proofs(true));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(metered.read(&ranges).await < 10_000, "the node was upgraded");
}
