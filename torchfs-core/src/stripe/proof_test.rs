//! Small reads receive few bytes, and are verified.

use super::links_test::LinkedStores;
use super::rig_test::{StripeRig, Trouble};
use super::{StripeIo, StripeRead};
use crate::layout::{Profile, Stripe};
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use torchfs_protocol::meta::MetaSession;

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
async fn no_node_can_alter_a_small_read() {
    for len in [5000, 65_536, 1_000_000] {
        for trouble in Trouble::ALL {
            let metered = MeteredStripe::new(len as usize).await;
            metered.rig.make(trouble, &metered.stripe, 0);
            metered.read(&[5..6, 3000..3001, len / 20..len - 2000, len - 1..len]).await;
            if matches!(trouble, Trouble::AltersReplies | Trouble::Lost) {
                assert_eq!(metered.rig.reported().await, [metered.stripe.shard(0)], "{trouble:?}");
            }
        }
    }
}
