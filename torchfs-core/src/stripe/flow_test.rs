//! Reads and writes over links of limited bandwidth fill them, send nothing twice, and do not fail for being slow.

use super::flow::{FlowControl, FlowPosition, RequestSlot};
use super::links_test::LinkedStores;
use super::rig_test::{StripeRig, Trouble};
use super::{StripeIo, StripeRead};
use crate::ids::NodeId;
use crate::layout::{Profile, Stripe, StripeShape};
use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, StreamExt, stream};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::meta::MetaSession;
use torchfs_protocol::shard::fault::Fault;
use torchfs_protocol::shard::{ShardRead, ShardStore};
use torchfs_protocol::waits::ReadPriority;

const STRIPE_BYTES: u32 = 16 << 20;
const MB: f64 = 1e6;

/// One full stripe on six nodes with equal links.
struct LinkRig {
    rig: StripeRig,
    stores: Arc<LinkedStores>,
    stripe: Arc<Stripe>,
    content: Bytes,
}

impl LinkRig {
    async fn new(bytes_per_second: f64, delay: Duration) -> Self {
        let rig = StripeRig::new(6);
        let (stripe, content) = rig.write(Profile::DEFAULT, STRIPE_BYTES as usize, 1).await;
        LinkRig { stores: LinkedStores::new(&rig, bytes_per_second, delay), rig, stripe, content }
    }

    fn client(&self) -> StripeIo {
        StripeIo::new(MetaSession::new(self.rig.meta.clone()), self.stores.clone())
    }

    /// Reads the stripe several times, as a sequential reader does with several stripes.
    async fn read_stripes(&self, io: &StripeIo, count: usize) {
        let read = async |_| assert!(io.read(&self.stripe, 0..STRIPE_BYTES).await.expect("read") == self.content);
        stream::iter(0..count).map(read).buffered(3).collect::<()>().await;
    }

    /// The stripe with copies of its data shards on nodes further on, as turns place them. Its parity is not there.
    async fn rotated_without_parity(&self, by: usize) -> Arc<Stripe> {
        let mut stripe = Stripe::clone(&self.stripe);
        stripe.nodes.rotate_left(by);
        for index in 0..4 {
            let [from, to] =
                [&*self.stripe, &stripe].map(|stripe| self.rig.memory(stripe.nodes[index].expect("stored")));
            let shard = stripe.shard(index);
            let copy = from.get(ShardRead { shard, range: 0..STRIPE_BYTES / 4 }).await.expect("read");
            to.put(shard, copy.data, copy.checksums).await.expect("stored");
        }
        Arc::new(stripe)
    }

    /// Reads 128 files of 100 KB that lie apart.
    async fn read_files(&self, io: &StripeIo) {
        let starts = (0..128).map(|file| file * 37 % 128 * (STRIPE_BYTES / 128));
        let reads: Vec<_> =
            starts.map(|at| StripeRead { stripe: self.stripe.clone(), range: at..at + 100_000 }).collect();
        for (read, answer) in reads.iter().zip(io.read_many(reads.clone()).await) {
            assert!(answer.expect("read") == self.content[read.range.start as usize..read.range.end as usize]);
        }
    }

    /// Runs work that needs `bytes`, and returns its bytes per second. The links must carry hardly more.
    async fn rate(&self, bytes: u64, work: impl Future) -> f64 {
        let carried = || self.stores.carried_bytes();
        let (began, before) = (Instant::now(), carried());
        work.await;
        let per_byte = (carried() - before) as f64 / bytes as f64;
        assert!(per_byte < 1.07, "{per_byte} bytes per byte");
        bytes as f64 / began.elapsed().as_secs_f64()
    }
}

fn stripes(count: u64) -> u64 {
    count * u64::from(STRIPE_BYTES)
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn a_large_read_fills_the_links_of_all_nodes_at_any_rate_and_delay() {
    for (rate, delay_ms, count) in [(0.01 * MB, 0, 2), (2.5 * MB, 1, 2), (12.5 * MB, 20, 6), (10.0 * MB, 150, 16)] {
        let links = LinkRig::new(rate, Duration::from_millis(delay_ms)).await;
        let share =
            links.rate(stripes(count), links.read_stripes(&links.client(), count as usize)).await / (6.0 * rate);
        assert!(share > 0.85, "{share} of {rate} bytes per second at {delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn fast_nodes_that_take_turns_with_data_shards_are_not_asked_for_parity() {
    let links = LinkRig::new(50.0 * MB, Duration::from_millis(1)).await;
    let turns = [links.stripe.clone(), links.rotated_without_parity(4).await, links.rotated_without_parity(2).await];
    // A request for parity would find none, and report that.
    (4..6).for_each(|index| links.rig.make(Trouble::Lost, &links.stripe, index));
    let io = links.client();
    let read = async |number: usize| drop(io.read_pieces(&turns[number % 3], 0..STRIPE_BYTES).await.expect("read"));
    let rate = links.rate(stripes(6), stream::iter(0..6).map(read).buffered(4).collect::<()>()).await;
    assert!(rate > 0.9 * 6.0 * 50.0 * MB, "{rate}");
    assert_eq!(links.rig.reported().await, []);
}

#[tokio::test(start_paused = true)]
async fn an_optional_request_waits_until_its_node_runs_dry_or_it_has_waited_long() {
    let flow = FlowControl::new(StripeRig::new(1).stores, 1 << 20);
    let slot = |position: FlowPosition| flow.slot(NodeId(1), 1000, Some(&position));
    let is_admitted = |slot: &RequestSlot| slot.admitted().now_or_never().is_some();
    let mut needed: Vec<RequestSlot> = (0..4).map(|_| slot(flow.position())).collect();
    let old = slot(flow.position().optional());
    assert!(!is_admitted(&old));
    sleep(Duration::from_secs(1)).await;
    let new = slot(flow.position().optional());
    needed.truncate(2);
    assert!(is_admitted(&old) && !is_admitted(&new));
    needed.truncate(1);
    assert!(is_admitted(&new));
}

#[tokio::test(start_paused = true)]
async fn the_read_window_covers_the_delay_beside_two_shards_for_each_node() {
    let links = LinkRig::new(50.0 * MB, Duration::from_millis(10)).await;
    let io = links.client();
    links.read_stripes(&io, 3).await;
    assert!((stripes(3) + 6 * 500_000..stripes(5)).contains(&io.read_window_bytes()), "{}", io.read_window_bytes());
}

#[tokio::test(start_paused = true)]
async fn clients_that_slow_each_other_down_send_no_hedged_reads() {
    let links = LinkRig::new(12.5 * MB, Duration::ZERO).await;
    let clients: Vec<StripeIo> = (0..8).map(|_| links.client()).collect();
    // The first one has seen idle links.
    links.read_stripes(&clients[0], 1).await;
    let rate = links.rate(stripes(8), join_all(clients.iter().map(|io| links.read_stripes(io, 1)))).await;
    assert!(rate > 0.85 * 6.0 * 12.5 * MB, "{rate}");
}

#[tokio::test(start_paused = true)]
async fn small_files_fill_the_links_of_their_nodes() {
    let links = LinkRig::new(2.5 * MB, Duration::from_millis(1)).await;
    let io = links.client();
    let rate = links.rate(3 * 128 * 100_000, join_all((0..3).map(|_| links.read_files(&io)))).await;
    assert!(rate > 0.9 * 4.0 * 2.5 * MB, "{rate}");
}

#[tokio::test(start_paused = true)]
async fn a_hung_or_slow_node_costs_a_large_read_only_its_own_link() {
    for is_hung in [true, false] {
        let links = LinkRig::new(12.5 * MB, Duration::from_millis(1)).await;
        match is_hung {
            true => links.rig.set(2, Some(Fault::Hang)),
            false => links.stores.set_rate(NodeId(2), 0.1 * MB),
        }
        let io = links.client();
        links.read_stripes(&io, 4).await;
        let rate = links.rate(stripes(4), links.read_stripes(&io, 4)).await;
        assert!(rate > 0.75 * 5.0 * 12.5 * MB, "hung: {is_hung}, {rate}");
    }
}

#[tokio::test(start_paused = true)]
async fn small_files_bypass_a_slow_node_among_fast_ones() {
    let links = LinkRig::new(100.0 * MB, Duration::from_millis(1)).await;
    let io = links.client();
    links.read_files(&io).await;
    links.stores.set_rate(NodeId(2), 0.5 * MB);
    let began = Instant::now();
    for _ in 0..4 {
        links.read_files(&io).await;
    }
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}; the slow node needs 25 s", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_waits_goes_before_prefetches() {
    let links = LinkRig::new(2.5 * MB, Duration::ZERO).await;
    let (io, raised) = (links.client(), ReadPriority::prefetch());
    let mut prefetches = std::pin::pin!(ReadPriority::prefetch().scope(links.read_stripes(&io, 3)));
    let reads = async {
        sleep(Duration::from_millis(500)).await;
        for (len, priority) in [(1000, ReadPriority::current()), (1 << 20, ReadPriority::current()), (1 << 20, raised)]
        {
            let began = Instant::now();
            let raise = async {
                sleep(Duration::from_millis(10)).await;
                priority.raise();
            };
            tokio::join!(priority.clone().scope(io.read(&links.stripe, 0..len)), raise).0.expect("read");
            assert!(began.elapsed() < Duration::from_secs(1), "{len} bytes took {:?}", began.elapsed());
        }
    };
    tokio::select! {
        () = reads => {}
        () = &mut prefetches => panic!("the prefetches went first"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_that_is_not_polled_blocks_no_other_and_a_dropped_one_ends() {
    let links = LinkRig::new(2.5 * MB, Duration::ZERO).await;
    let io = links.client();
    let mut suspended = Box::pin(io.read(&links.stripe, 0..STRIPE_BYTES));
    assert!(futures::poll!(&mut suspended).is_pending());
    links.read_stripes(&io, 1).await;
    let dropped = async {
        tokio::time::timeout(Duration::from_millis(10), links.read_stripes(&io, 3)).await.expect_err("takes longer");
        sleep(Duration::from_secs(10)).await;
    };
    links.rate(6 << 20, dropped).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn writes_over_slow_links_send_each_shard_once() {
    // Each shard takes twice the deadline of a silent node.
    let links = LinkRig::new(0.2 * MB, Duration::ZERO).await;
    let (io, shape) = (links.client(), StripeShape::for_content(Profile::DEFAULT, STRIPE_BYTES.into()));
    let write = async |_| assert!(!io.write(shape, links.content.clone()).await.expect("write").is_under_spread());
    let rate = links.rate(stripes(6) * 3 / 2, join_all((0..6).map(write))).await;
    assert!(rate > 0.95 * 6.0 * 0.2 * MB, "{rate}");
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_small_share_of_the_link_still_gets_its_shards() {
    let links = LinkRig::new(20.0 * MB, Duration::ZERO).await;
    links.stores.set_rate(NodeId(3), 2.5 * MB);
    let (io, shape) = (links.client(), StripeShape::for_content(Profile::DEFAULT, STRIPE_BYTES.into()));
    for _ in 0..3 {
        let stripe = io.write(shape, links.content.clone()).await.expect("write");
        assert_eq!(stripe.nodes.iter().flatten().count(), 6);
    }
}
