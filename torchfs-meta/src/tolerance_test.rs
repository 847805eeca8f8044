//! Fills, grows and rebalances generated clusters with the leader's own allocation, and counts shards independently.

use crate::limited_placement::LimitedPlacement;
use crate::node_tracker::NodeTracker;
use crate::repair_targets::RepairTargets;
use crate::state::{NodeBalance, StripeTally};
use crate::topology::Topology;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use tokio::time::Instant;
use torchfs_protocol::layout::{Profile, Stripe, StripeShape};
use torchfs_protocol::meta::tolerance::{FailureCounts, ToleranceChange, ToleranceTable};
use torchfs_protocol::meta::{Allocate, NodeLoad, NodeRecord, NodeState, ShardMove};
use torchfs_protocol::placement::{Candidate, LeastLoaded, PlacementPolicy, Placing};
use torchfs_protocol::{ErrorKind, NodeId, NodeUuid, StripeId};

/// Large enough for nodes to take turns.
const SHARD_BYTES: u64 = 1 << 20;

/// The disks of a machine of size 1 hold so many shards, beside their reserve.
const UNIT_SHARDS: u64 = 15;

/// Racks, each with the sizes of its machines.
type RackSizes<'a> = &'a [&'a [u64]];

struct ModelCluster {
    profile: Profile,
    records: Vec<NodeRecord>,
    /// `None` places stripes as far apart as possible, as before an upgrade.
    table: Option<ToleranceTable>,
    stripes: Vec<Stripe>,
}

impl ModelCluster {
    /// Each machine has two disks.
    fn new(racks: RackSizes<'_>) -> Self {
        let table = Some(ToleranceTable::default());
        let mut cluster = ModelCluster { profile: Profile::DEFAULT, records: Vec::new(), table, stripes: Vec::new() };
        for (rack, machines) in racks.iter().enumerate() {
            machines.iter().for_each(|size| cluster.add_machine(&format!("rack=r{rack}"), 2, *size));
        }
        cluster
    }

    fn drawn(random: &mut StdRng) -> Self {
        let (data, parity) = *[(2, 1), (4, 2), (6, 3)].choose(random).expect("a code");
        let mut cluster =
            ModelCluster { profile: Profile { data, parity, ..Profile::DEFAULT }, ..ModelCluster::new(&[]) };
        let racks = random.random_range(1..=5);
        for _ in 0..random.random_range(3..=10) {
            cluster.add_drawn_machine(random, racks);
        }
        cluster
    }

    fn add_drawn_machine(&mut self, random: &mut StdRng, racks: u32) {
        let rack = format!("rack=r{}", random.random_range(0..racks));
        self.add_machine(&rack, random.random_range(3..=4), *[1, 2, 6].choose(random).expect("a size"));
    }

    fn add_machine(&mut self, labels: &str, disks: u32, size: u64) {
        let first = self.records.last().map_or(1, |last| last.id.0 + 1);
        self.records.extend((first..first + disks).map(|id| NodeRecord {
            id: NodeId(id),
            uuid: NodeUuid(id.into()),
            addr: format!("n{id}:1"),
            domain: format!("{labels},host=m{first}").parse().expect("a domain"),
            capacity_bytes: size * (UNIT_SHARDS + 1) * SHARD_BYTES,
            state: NodeState::Up,
        }));
    }

    fn topology(&self) -> Topology {
        let mut topology = Topology::new(&self.records);
        topology.table.clone_from(&self.table);
        topology.with_room = self.tracker().with_room();
        topology
    }

    fn tally(&self) -> StripeTally {
        StripeTally::of(&self.stripes, &Topology::new(&self.records))
    }

    fn tracker(&self) -> NodeTracker {
        let mut tracker = NodeTracker::new(1, Instant::now());
        let tally = self.tally();
        for record in &self.records {
            let used_bytes = tally.nodes.get(&record.id).map_or(0, |shards| shards.all.bytes);
            let load = NodeLoad { capacity_bytes: record.capacity_bytes, used_bytes, ..NodeLoad::default() };
            tracker.report(record.id, load, Instant::now());
        }
        tracker
    }

    fn candidates(&self) -> Vec<Candidate> {
        self.tracker().as_reported(&self.records)
    }

    /// What `df` promises.
    fn free_stripes(&self) -> usize {
        let bytes = self.topology().writable_bytes(&self.candidates(), self.profile).expect("enough nodes");
        (bytes / SHARD_BYTES / u64::from(self.profile.data)) as usize
    }

    fn target(&self) -> FailureCounts {
        self.topology().target(self.profile)
    }

    /// How many domains of a level a stripe can lose, the fullest first.
    fn survived(&self, nodes: &[NodeId], level: &str) -> u8 {
        let mut shards = BTreeMap::<_, u8>::new();
        for node in nodes {
            let record = self.records.iter().find(|record| record.id == *node).expect("is a node");
            *shards.entry(record.domain.at(level)).or_default() += 1;
        }
        let mut shards: Vec<u8> = shards.into_values().collect();
        shards.sort_unstable();
        let is_survived = |lost: &usize| shards.iter().rev().take(*lost).sum::<u8>() <= self.profile.parity;
        (1..=shards.len()).take_while(is_survived).count() as u8
    }

    fn survives(&self, nodes: &[NodeId], failures: FailureCounts) -> bool {
        self.survived(nodes, "host") >= failures.machines && self.survived(nodes, "rack") >= failures.racks
    }

    /// Writes stripes until one would be incomplete or below the target. Returns their number.
    fn write(&mut self, most: usize) -> usize {
        self.table = self.topology().table_for_allocation(self.profile).or(self.table.take());
        let topology = self.topology();
        let request =
            Allocate { profile: self.profile, stripes: 1, shard_bytes: SHARD_BYTES as u32, avoid: Vec::new() };
        let shape = StripeShape::for_content(self.profile, SHARD_BYTES * u64::from(self.profile.data));
        let target = self.target();
        let mut tracker = self.tracker();

        for written in 0..most {
            let policy = LimitedPlacement::new(&LeastLoaded, &topology, self.profile);
            let id = StripeId(self.stripes.len() as u64);
            let order = tracker.allocate(&policy, &self.records, &request, vec![id]).map(|mut all| all.remove(0).nodes);
            match order.unwrap_or_default().get(..self.profile.shards()) {
                Some(nodes) if self.survives(nodes, target) => {
                    let nodes = nodes.iter().copied().map(Some).collect();
                    self.stripes.push(Stripe { id, shape, nodes, hashes: Vec::new() });
                }
                _ => return written,
            }
        }
        most
    }

    fn adjust(&mut self) {
        self.table = self.topology().adjusted_table(&self.tally(), &self.candidates()).or(self.table.take());
    }

    /// Spreads and levels, as the leader's plans do.
    fn rebalance(&mut self) {
        for round in 0..100 {
            let mut targets = RepairTargets::new(self.topology(), self.candidates(), Vec::new(), round);
            let target = self.target();
            let below = self.stripes.iter().filter(|stripe| !self.survives(&holders(stripe), target));
            let mut moves: Vec<_> = below.filter_map(|stripe| targets.spread(&LeastLoaded, stripe)).collect();
            if moves.is_empty() {
                let capacities = self.records.iter().map(|node| (node.id, node.capacity_bytes)).collect();
                let mut balance = NodeBalance::of(self.topology(), &capacities, &self.tally());
                moves.extend(self.stripes.iter().filter_map(|stripe| balance.take_move(stripe, 0)));
            }
            if moves.is_empty() {
                return;
            }
            for (to, ShardMove { stripe, index }) in moves {
                self.stripes[stripe.id.0 as usize].nodes[usize::from(index)] = Some(to);
            }
        }
        panic!("the moves do not end");
    }

    /// Of all space beside the reserves.
    fn percent_full(&self) -> u64 {
        let shards: u64 = self.records.iter().map(|node| node.capacity_bytes / SHARD_BYTES / 16 * UNIT_SHARDS).sum();
        (self.stripes.len() * self.profile.shards()) as u64 * 100 / shards
    }

    fn crowded_stripes(&self) -> u64 {
        let topology = self.topology();
        self.tally().stripes(|class| class.is_crowded(&topology))
    }
}

fn holders(stripe: &Stripe) -> Vec<NodeId> {
    stripe.nodes.iter().flatten().copied().collect()
}

fn counts(machines: u8, racks: u8) -> FailureCounts {
    FailureCounts { machines, racks }
}

/// With the machines and racks that may fail, and the percentage of the disks that the best placement fills.
const LAYOUTS: [(RackSizes<'_>, (u8, u8), u64); 9] = [
    (&[&[2, 2, 2]], (1, 0), 100),
    (&[&[2, 2, 2, 6]], (1, 0), 75),
    (&[&[2, 2, 2, 6, 6]], (1, 0), 100),
    (&[&[2, 2, 2, 6, 6, 6]], (1, 0), 100),
    (&[&[2, 2, 2, 2, 8, 8]], (1, 0), 100),
    (&[&[2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 5, 5, 5, 5, 5, 5, 5, 5]], (2, 0), 100),
    (&[&[1; 6], &[1; 6], &[1; 6], &[1]], (2, 1), 100),
    (&[&[1; 8], &[1; 8], &[1; 2], &[1; 2], &[1; 2]], (2, 0), 100),
    (&[&[1; 9], &[1; 9], &[1; 2]], (2, 0), 100),
];

#[test]
fn unequal_machines_and_racks_are_filled() {
    for (racks, (machines, tolerated_racks), optimum_percent) in LAYOUTS {
        let mut cluster = ModelCluster::new(racks);
        assert_eq!(cluster.target(), counts(machines, tolerated_racks), "{racks:?}");
        let promised = cluster.free_stripes();
        let written = cluster.write(usize::MAX);
        println!("{racks:?}: {written} of {promised} stripes fit, {} % of the disks", cluster.percent_full());
        assert!(cluster.percent_full() * 100 >= optimum_percent * 95 && written <= promised, "{racks:?}");
    }
}

#[test]
#[ignore = "long tier"]
fn rebalancing_frees_the_space_that_even_spreading_has_blocked() {
    for (racks, (machines, tolerated_racks), optimum_percent) in LAYOUTS {
        let mut cluster = ModelCluster { table: None, ..ModelCluster::new(racks) };
        cluster.write(cluster.free_stripes() * 9 / 10);
        cluster.adjust();
        let change = ToleranceChange { machines: Some(machines), racks: Some(tolerated_racks) };
        cluster.table.as_mut().expect("is adopted").change(change);

        cluster.rebalance();
        cluster.write(usize::MAX);
        println!("{racks:?}: {} % of the disks", cluster.percent_full());
        assert!(cluster.percent_full() * 100 >= optimum_percent * 95, "{racks:?}");
        assert!(cluster.stripes.iter().all(|stripe| cluster.survives(&holders(stripe), cluster.target())));
    }
}

#[test]
#[ignore = "long tier"]
fn new_hardware_lowers_neither_health_nor_free_space_and_the_promised_space_fits() {
    let mut rises = 0;
    for seed in 0..20 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut cluster = ModelCluster::drawn(random);
        for _ in 0..3 {
            cluster.write(1 + cluster.free_stripes() * random.random_range(0..7) / 10);
            let free = cluster.free_stripes();
            let target = cluster.target();
            for _ in 0..random.random_range(1..=3) {
                cluster.add_drawn_machine(random, 6);
            }
            assert_eq!(cluster.crowded_stripes(), 0, "seed {seed}");
            cluster.adjust();
            assert!(cluster.free_stripes() >= free && !cluster.target().is_below(target), "seed {seed}");
            assert_eq!(cluster.crowded_stripes(), 0, "seed {seed}");
            rises += u32::from(cluster.target() != target);

            if random.random_bool(0.3) {
                cluster.rebalance();
                cluster.adjust();
                assert_eq!(cluster.crowded_stripes(), 0, "seed {seed}");
            }
        }

        let promised = cluster.free_stripes();
        let share = cluster.write(usize::MAX) as f64 / promised as f64;
        println!("seed {seed}: {share:.2} of {promised} stripes fit");
        assert!((0.85..1.05).contains(&share), "seed {seed}");
    }
    assert!(rises > 5, "{rises}");
}

#[test]
fn an_upgraded_cluster_keeps_what_its_stripes_survive_and_moves_none() {
    for seed in 0..10 {
        let random = &mut StdRng::seed_from_u64(seed);
        let mut cluster = ModelCluster { table: None, ..ModelCluster::drawn(random) };
        let before = cluster.target();
        cluster.write([5, usize::MAX][seed as usize % 2]);
        cluster.adjust();
        let report = cluster.topology().report(cluster.profile, &cluster.tally(), &cluster.candidates());
        assert!(cluster.table.is_some());
        assert_eq!(
            (cluster.target(), cluster.crowded_stripes(), report.awaiting_stripes),
            (before, 0, 0),
            "seed {seed}"
        );
    }
}

#[test]
fn older_stripes_await_rebalancing_after_a_rise() {
    let mut cluster = ModelCluster::new(&[&[2, 2, 2]]);
    cluster.write(10);
    (0..3).for_each(|_| cluster.add_machine("rack=r0", 2, 2));
    let state = |cluster: &mut ModelCluster| {
        cluster.adjust();
        let topology = cluster.topology();
        let report = topology.report(cluster.profile, &cluster.tally(), &cluster.candidates());
        (cluster.target().machines, topology.assured(cluster.profile).machines, report.awaiting_stripes)
    };
    assert_eq!(state(&mut cluster), (2, 1, 10));
    cluster.rebalance();
    assert_eq!(state(&mut cluster), (2, 2, 0));
}

#[test]
fn a_small_machine_after_a_removal_lowers_no_free_space_and_a_first_machine_is_never_given_up() {
    for (machines, size, target) in [(6, 1, 1), (6, 8, 2), (3, 8, 1)] {
        let mut cluster = ModelCluster::new(&[&vec![8; machines]]);
        cluster.write(0);
        cluster.records.drain(..2);
        cluster.adjust();
        let free = if machines > 3 { cluster.free_stripes() } else { 0 };
        cluster.add_machine("rack=r0", 2, size);
        cluster.adjust();
        assert!(cluster.free_stripes() >= free, "{machines} machines, and one of size {size}");
        assert_eq!(cluster.topology().assured(cluster.profile).machines, target);
    }
}

#[test]
fn new_hardware_is_judged_when_all_nodes_are_up() {
    let mut cluster = ModelCluster::new(&[&[4; 5]]);
    cluster.write(80);
    let free = cluster.free_stripes();
    cluster.add_machine("rack=r0", 2, 4);
    for state in [NodeState::Down, NodeState::Up] {
        cluster.records[0].state = state;
        cluster.records[1].state = state;
        cluster.adjust();
        assert!(state == NodeState::Up || cluster.table.as_ref().expect("a table").last_node == Some(NodeId(10)));
    }
    assert!(cluster.free_stripes() >= free);
}

#[test]
fn a_further_code_inherits_only_what_an_administrator_has_set() {
    let mut cluster = ModelCluster::new(&[&[1, 1, 1, 6, 6, 6]]);
    cluster.table = cluster.topology().table_for_allocation(Profile { data: 1, ..Profile::DEFAULT });
    assert_eq!(cluster.target(), counts(1, 0));
    cluster.table.as_mut().expect("a table").change(ToleranceChange { machines: Some(2), racks: None });
    assert_eq!(cluster.target(), counts(2, 0));
}

/// With three parity shards, one machine may hold two and the others one.
#[test]
fn the_remainder_of_a_limit_counts_as_space() {
    let mut cluster =
        ModelCluster { profile: Profile { parity: 3, ..Profile::DEFAULT }, ..ModelCluster::new(&[&[6; 6]]) };
    cluster.write(1);
    let free = cluster.free_stripes();
    cluster.add_machine("rack=r0", 1, 1);
    cluster.adjust();
    assert!(cluster.target().machines == 2 && cluster.free_stripes() >= free);
    assert_eq!(cluster.topology().report(cluster.profile, &cluster.tally(), &cluster.candidates()).higher, None);
    assert!(cluster.free_stripes() * 95 / 100 <= cluster.write(usize::MAX));
}

#[test]
fn without_a_table_a_stripe_is_crowded_if_nodes_with_space_could_spread_it() {
    let mut cluster = ModelCluster { table: None, ..ModelCluster::new(&[&[2; 5]]) };
    cluster.write(3);
    cluster.add_machine("rack=r0", 2, 2);
    assert_eq!(cluster.crowded_stripes(), 3);
}

#[test]
fn an_administrator_learns_what_another_tolerance_costs() {
    let mut cluster = ModelCluster { table: None, ..ModelCluster::new(&[&[1, 1, 1, 3, 3, 3]]) };
    cluster.write(usize::MAX);
    cluster.adjust();
    let report = cluster.topology().report(cluster.profile, &cluster.tally(), &cluster.candidates());
    let lower = report.lower.expect("frees space");
    assert_eq!((report.present.writable_bytes, lower.failures, lower.writable_bytes), (0, counts(1, 0), 120 << 20));

    let mut cluster = ModelCluster::new(&[&[1, 1, 1, 3, 3, 3]]);
    let check = |cluster: &ModelCluster, machines, racks| {
        let change = ToleranceChange { machines, racks };
        cluster.topology().check_change(cluster.profile, change, &cluster.tally()).map_err(|error| error.kind())
    };
    assert_eq!(check(&cluster, Some(2), None), Ok(()));
    assert_eq!([check(&cluster, Some(3), None), check(&cluster, None, Some(1))], [Err(ErrorKind::InvalidInput); 2]);
    cluster.write(45);
    assert_eq!([check(&cluster, Some(2), None), check(&cluster, Some(0), None)], [Err(ErrorKind::NoSpace), Ok(())]);
}

#[test]
fn stripes_survive_a_zone_with_several_racks() {
    let mut cluster = ModelCluster::new(&[]);
    for machine in 0..12 {
        cluster.add_machine(&format!("zone=z{},rack=r{}", machine % 3, machine % 6), 2, 1);
    }
    assert_eq!(cluster.write(40), 40);
    assert!(cluster.stripes.iter().all(|stripe| cluster.survived(&holders(stripe), "zone") == 1));
}

#[test]
fn no_label_lowers_the_tolerance_for_machines() {
    use crate::topology::tests::{candidates, records};

    /// Spreads over racks first, as the contract asks.
    #[derive(Debug)]
    struct OwnPolicy;

    impl PlacementPolicy for OwnPolicy {
        fn place(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
            LeastLoaded.place(nodes, placing)
        }
    }

    for (layout, machines, racks) in
        [("abcdef ggg", 2, 0), ("aabb ccc", 1, 0), ("aa bb cde", 1, 1), ("ab cd ef", 2, 1), ("aaa bbb", 0, 0)]
    {
        let cluster = ModelCluster { records: records(layout), table: None, ..ModelCluster::new(&[]) };
        let topology = cluster.topology();
        assert_eq!(cluster.target(), counts(machines, racks), "{layout}");
        for (key, policy) in (0..20).zip([&OwnPolicy as &dyn PlacementPolicy, &LeastLoaded].into_iter().cycle()) {
            let policy = LimitedPlacement::new(policy, &topology, cluster.profile);
            let order = policy.place(&candidates(&cluster.records), &Placing { shards: 6, shard_bytes: 1, key });
            assert!(cluster.survives(&order[..6], cluster.target()), "{layout}: {order:?}");
        }
    }
}

#[test]
fn a_small_file_survives_one_of_two_machines() {
    let mut cluster = ModelCluster::new(&[]);
    cluster.add_machine("rack=r0", 8, 6);
    cluster.add_machine("rack=r0", 2, 1);
    let topology = cluster.topology();
    let policy = LimitedPlacement::new(&LeastLoaded, &topology, cluster.profile);
    for key in 0..20 {
        let order = policy.place(&cluster.candidates(), &Placing { shards: 6, shard_bytes: 16 << 10, key });
        assert_eq!(cluster.survived(&order[..3], "host"), 1, "{order:?}");
    }
}

#[test]
fn one_empty_disk_among_many_full_ones_is_not_in_every_stripe() {
    let mut cluster = ModelCluster::new(&[&[1; 20]]);
    cluster.write(80);
    cluster.add_machine("rack=r0", 1, 1);
    let topology = cluster.topology();
    let policy = LimitedPlacement::new(&LeastLoaded, &topology, cluster.profile);
    let nodes = cluster.candidates();
    let has_new_disk = |key: &u64| {
        policy.place(&nodes, &Placing { shards: 6, shard_bytes: SHARD_BYTES, key: *key })[..6].contains(&NodeId(41))
    };
    assert!((5..30).contains(&(0..50).filter(has_new_disk).count()));
}
