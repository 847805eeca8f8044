//! What repair, rebalancing, `status` and idling cost a leader as its stripes grow, and how repair spreads over disks.
//!
//! The metadata node is real. Storage nodes store nothing: they send heartbeats, and report each assigned shard at once.
//! Arguments: numbers of stripes, by default 100,000 and a million.

use futures::future::join_all;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_benches::meta_cluster::{MetaCluster, bench_directory, inode, name};
use torchfs_core::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_core::{InodeId, NodeId, NodeUuid};
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use torchfs_protocol::meta::{
    Allocate, Allocation, ContentChange, Heartbeat, IfExists, MetaOp, MetaSession, NewKind, NodeLoad, OpReply, SetTime,
};
use torchfs_protocol::settings::{HEARTBEAT_INTERVAL, NODE_DOWN_AFTER, SHARD_BYTES_MAX};

const SHARD_BYTES: u64 = SHARD_BYTES_MAX as u64;
const STRIPES_PER_FILE: u32 = 50;
const IDLE: Duration = Duration::from_secs(15);
const STATUS_CALLS: u32 = 500;
const DEADLINE: Duration = Duration::from_secs(3600);

struct GeneratedDisks {
    session: MetaSession,
    /// The first disks become half full.
    capacity_bytes: u64,
    disks: RefCell<BTreeMap<NodeId, Heartbeat>>,
    silent: RefCell<BTreeSet<NodeId>>,
}

impl GeneratedDisks {
    async fn add(&self, machine: u32) {
        let (number, capacity_bytes) = (self.disks.borrow().len() + 1, self.capacity_bytes);
        let (uuid, addr) = (NodeUuid(number as u128), format!("127.1.0.{machine}:{number}"));
        let domain = format!("host=m{machine}").parse().expect("a domain");
        let reply = self.session.apply(MetaOp::Register { uuid, addr: addr.clone(), domain, capacity_bytes }).await;
        let Ok(OpReply::Registered { node, .. }) = reply else { panic!("{reply:?}") };
        let load = NodeLoad { capacity_bytes, ..NodeLoad::default() };
        let beat = Heartbeat { node, uuid, addr, load, deleted: Vec::new(), damaged: Vec::new() };
        self.session.store().heartbeat(beat.clone()).await.expect("answers");
        self.disks.borrow_mut().insert(node, beat);
    }

    fn running(&self) -> Vec<Heartbeat> {
        self.disks.borrow().values().filter(|disk| !self.silent.borrow().contains(&disk.node)).cloned().collect()
    }

    fn count(&self, node: NodeId, shards: i64) {
        let mut disks = self.disks.borrow_mut();
        let load = &mut disks.get_mut(&node).expect("is known").load;
        load.shards = load.shards.saturating_add_signed(shards);
        load.used_bytes = load.shards * SHARD_BYTES;
    }

    async fn keep_beating(&self) {
        loop {
            for reply in join_all(self.running().into_iter().map(|beat| self.session.store().heartbeat(beat))).await {
                reply.expect("answers");
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    async fn add_file(&self, number: u32) {
        let (profile, len) = (Profile::DEFAULT, Profile::DEFAULT.stripe_bytes_max());
        let wish = Allocate { profile, stripes: STRIPES_PER_FILE, shard_bytes: SHARD_BYTES as u32, avoid: Vec::new() };
        let (mut stripes, mut extents) = (Vec::new(), Vec::new());
        for (Allocation { stripe: id, nodes }, at) in
            self.session.allocate(wish).await.expect("places").into_iter().zip(0..)
        {
            let nodes =
                nodes[..profile.shards()].iter().inspect(|node| self.count(**node, 1)).copied().map(Some).collect();
            let hash =
                |index: usize| Some(torchfs_protocol::integrity::ShardHash::of(format!("{id} {index}").as_bytes()));
            let hashes = (0..profile.shards()).map(hash).collect();
            stripes.push(Stripe { id, shape: StripeShape::for_content(profile, len), nodes, hashes });
            extents.push(Extent { offset: at * len, len: len as u32, stripe: id, stripe_offset: 0 });
        }
        let size_min = u64::from(STRIPES_PER_FILE) * len;
        let content = Some(ContentChange {
            keep_bytes: None,
            extents,
            holes: Vec::new(),
            stripes,
            size_min,
            mtime: SetTime::Now,
        });
        let (name, inode) = (name(number.to_string()), inode(NewKind::File));
        let create = MetaOp::Create { parent: InodeId::ROOT, name, inode, if_exists: IfExists::Fail, content };
        self.session.apply(create).await.expect("creates");
    }

    /// Returns the shards that each node has received.
    async fn move_until(&self, is_done: impl AsyncFn() -> bool) -> Vec<u64> {
        let work = async |to: NodeId| {
            let moves = self.session.shard_moves(to).await.expect("answers");
            let results =
                join_all(moves.iter().map(|next| self.session.move_shard(next.shard(), next.from(), to))).await;
            for (next, result) in moves.iter().zip(results) {
                result.expect("moves");
                self.count(next.from().expect("has a node"), -1);
                self.count(to, 1);
            }
            moves.len() as u64
        };
        let mut received = vec![0; self.running().len()];
        let mut busy: Vec<usize> = Vec::new();
        // Like real nodes, those without work ask only now and then.
        while !busy.is_empty() || !is_done().await {
            if busy.is_empty() {
                sleep(HEARTBEAT_INTERVAL).await;
                busy.extend(0..received.len());
            }
            let running = self.running();
            let mut counts = join_all(busy.iter().map(|at| work(running[*at].node))).await.into_iter();
            busy.retain(|at| counts.next().inspect(|count| received[*at] += count) > Some(0));
        }
        received
    }

    /// The first disk dies, and its machine gets an empty one.
    async fn replace_disk(&self) -> Vec<u64> {
        self.silent.borrow_mut().insert(NodeId(1));
        self.add(1).await;
        self.move_until(async || self.disks.borrow()[&NodeId(1)].load.shards == 0).await
    }

    async fn settle(&self) {
        sleep(2 * NODE_DOWN_AFTER).await;
        while self.session.overview().await.expect("answers").is_counting {
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    async fn ask_status(&self) {
        for _ in 0..STATUS_CALLS {
            let meta = &self.session;
            let answers = tokio::try_join!(meta.health(), meta.machine_health(), meta.overview(), meta.repair_status());
            assert!(answers.expect("answers").0.status.degraded_stripes > 0);
        }
    }
}

async fn with_disks<T>((machines, each): (u32, u32), stripes: u32, work: impl AsyncFnOnce(&GeneratedDisks) -> T) -> T {
    let (directory, settings) =
        (bench_directory(), MetaSettings { repair_after: NODE_DOWN_AFTER, ..Default::default() });
    let cluster = MetaCluster::start_with(directory.path(), 1, settings).await;
    let capacity_bytes = u64::from(stripes) * 12 * SHARD_BYTES / u64::from(machines * each);
    let (disks, silent) = Default::default();
    let disks = GeneratedDisks { session: cluster.session().await, capacity_bytes, disks, silent };
    let measure = async {
        sleep(Duration::from_secs(1)).await;
        for disk in 0..machines * each {
            disks.add(1 + disk / each).await;
        }
        for file in 0..stripes / STRIPES_PER_FILE {
            disks.add_file(file).await;
        }
        work(&disks).await
    };
    let result = tokio::select! {
        result = timeout(DEADLINE, Box::pin(measure)) => result.expect("ends in time"),
        () = disks.keep_beating() => unreachable!(),
    };
    cluster.shutdown().await;
    result
}

/// The CPU time of all other threads, in microseconds. The generated nodes run on this one.
async fn leader_time<T>(work: impl Future<Output = T>) -> (f64, T) {
    use rustix::time::{ClockId, clock_gettime};
    let micros = |clock| Duration::try_from(clock_gettime(clock)).expect("is positive").as_secs_f64() * 1e6;
    let now = || micros(ClockId::ProcessCPUTime) - micros(ClockId::ThreadCPUTime);
    let (before, result) = (now(), work.await);
    (now() - before, result)
}

async fn costs(disks: &GeneratedDisks) -> [(&'static str, f64); 5] {
    let each = |(micros, received): (f64, Vec<u64>)| micros / received.iter().sum::<u64>() as f64;
    disks.settle().await;
    let idle = leader_time(sleep(IDLE)).await.0 / IDLE.as_secs_f64();
    let repaired = each(leader_time(disks.replace_disk()).await);
    disks.session.apply(MetaOp::SetRebalancing(true)).await.expect("begins");
    let is_level = async || !disks.session.repair_status().await.expect("answers").is_rebalancing;
    let moved = each(leader_time(disks.move_until(is_level)).await);
    let nodes = disks.session.stop_effects("m2").await.expect("answers").nodes;
    disks.silent.borrow_mut().extend(&nodes);
    disks.session.maintain(MaintenanceOp::HoldRepair { nodes, seconds: DEADLINE.as_secs() }).await.expect("holds");
    let counted = leader_time(disks.settle()).await.0;
    let status = leader_time(disks.ask_status()).await.0 / f64::from(STATUS_CALLS);
    [
        ("a repaired stripe, µs", repaired),
        ("a moved stripe, µs", moved),
        ("an idle second, µs", idle),
        ("`status` with a dead machine, µs", status),
        ("counting the stripes of that machine once, ms", counted / 1e3),
    ]
}

#[tokio::main]
async fn main() {
    let given = std::env::args().skip(1).filter(|argument| argument != "--bench");
    let given: Vec<u32> = given.map(|text| text.parse().expect("a number of stripes")).collect();
    let mut first = None;
    for stripes in if given.is_empty() { vec![100_000, 1_000_000] } else { given } {
        let (began, costs) = (Instant::now(), with_disks((12, 4), stripes, costs).await);
        println!("{stripes} stripes, in {:.0?}", began.elapsed());
        for ((label, cost), (_, base)) in costs.iter().zip(first.get_or_insert(costs)) {
            println!("  {label}: {cost:.0} ({:.2} of the first size)", cost / *base);
        }
    }
    let share = async |layout| {
        let received = with_disks(layout, 5_000, GeneratedDisks::replace_disk).await;
        let most = received.iter().max().expect("has nodes") * received.len() as u64;
        let times = most as f64 / received.iter().sum::<u64>() as f64;
        println!("{} machines with {} disks: a node receives at most {times:.1} times its share", layout.0, layout.1);
    };
    join_all([(24, 1), (12, 2), (8, 3), (6, 4), (4, 6), (3, 8)].map(share)).await;
}
