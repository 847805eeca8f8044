//! Small reads receive few bytes, and are verified whatever release the node runs.

use super::links_test::LinkedStores;
use super::rig_test::{StripeRig, Trouble};
use super::{StripeIo, StripeRead};
use crate::ids::NodeId;
use crate::layout::{Profile, Stripe};
use crate::meta::MetaSession;
use crate::shard::memory::MemoryStore;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// One stripe on six nodes, and a reader whose received bytes are counted.
struct MeteredStripe {
    rig: StripeRig,
    io: StripeIo,
    links: Arc<LinkedStores>,
    stripe: Arc<Stripe>,
    content: Bytes,
}

impl MeteredStripe {
    async fn new(len: usize) -> Self {
        let rig = StripeRig::new(6);
        let (stripe, content) = rig.write(Profile::DEFAULT, len, 1).await;
        let links = LinkedStores::new(&rig, f64::INFINITY, Duration::ZERO);
        let io = StripeIo::new(MetaSession::new(rig.meta.clone()), links.clone());
        MeteredStripe { rig, io, links, stripe, content }
    }

    fn on_all_nodes(&self, change: impl Fn(&MemoryStore)) {
        (1..=6).for_each(|node| change(self.rig.memory(NodeId(node))));
    }

    /// Reads the ranges one by one, then as a batch. Returns the most bytes that one of the two received.
    async fn read(&self, ranges: &[Range<u32>]) -> u64 {
        let before = self.links.carried_bytes();
        let expected = |range: &Range<u32>| self.content.slice(range.start as usize..range.end as usize);
        for range in ranges {
            assert!(self.io.read(&self.stripe, range.clone()).await.expect("read") == expected(range), "{range:?}");
        }
        let between = self.links.carried_bytes();
        let reads = ranges.iter().map(|range| StripeRead { stripe: self.stripe.clone(), range: range.clone() });
        for (range, answer) in ranges.iter().zip(self.io.read_many(reads.collect()).await) {
            assert!(answer.expect("read") == expected(range), "{range:?}");
        }
        (between - before).max(self.links.carried_bytes() - between)
    }
}

fn scattered(count: u32, len: u32, step: u32) -> Vec<Range<u32>> {
    (0..count).map(|number| number * step..number * step + len).collect()
}

#[tokio::test(start_paused = true)]
async fn small_reads_receive_little_more_than_their_size() {
    let metered = MeteredStripe::new(16 << 20).await;
    for (len, step, factor) in [(1000, 161_000, 2.6), (12_000, 156_000, 1.15), (4096, 39 * 4096, 1.1)] {
        let received = metered.read(&scattered(100, len, step)).await;
        assert!(received as f64 <= factor * f64::from(100 * len), "{received} bytes for 100 times {len}");
    }
    metered.rig.make(Trouble::Lost, &metered.stripe, 0);
    let received = metered.read(&scattered(10, 4096, 39 * 4096)).await;
    assert!(received < 10 * 6 * 4096, "{received} bytes: four shards restore a range, and one confirms it");
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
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
