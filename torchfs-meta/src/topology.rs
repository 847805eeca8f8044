//! [`Topology`]: which storage nodes fail together, as numbers, and how shards are best spread over them.
//!
//! Shards are spread over the widest domains first, unless a stripe then survives fewer machine failures. A rack is
//! everything that a label says above the host.

use crate::even_shares::{self, DomainRoom};
use std::collections::BTreeMap;
use torchfs_protocol::NodeId;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{NodeRecord, NodeState};
use torchfs_protocol::placement::{Candidate, LEVELS, PlacementPolicy, Placing};

/// Positions in [`LEVELS`].
const RACK: usize = 4;
const HOST: usize = 5;

/// The storage nodes. A domain or machine is known by its node with the lowest number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology(BTreeMap<NodeId, NodePlace>);

#[derive(Clone, Copy, Debug)]
struct NodePlace {
    domains: [NodeId; LEVELS.len()],
    machine: NodeId,
    state: NodeState,
    is_replaced: bool,
}

/// What fails as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FailureUnit {
    Node,
    Machine,
    Rack,
}

/// The failures that a stripe survives, whichever they are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tolerance {
    pub nodes: u32,
    pub machines: u32,
    pub racks: u32,
}

impl Tolerance {
    pub(crate) fn is_below(self, other: Tolerance) -> bool {
        self.nodes < other.nodes || self.machines < other.machines || self.racks < other.racks
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spreading {
    RacksFirst,
    MachinesFirst,
}

/// How many other shards share each domain with a node, the most important first. Less is better.
pub(crate) type Crowding = [u8; LEVELS.len() + 1];

impl Topology {
    /// The records are ordered by number, and name their machines as hosts.
    pub(crate) fn new(records: &[NodeRecord]) -> Self {
        let (mut domains, mut machines, mut nodes) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for record @ NodeRecord { id, domain, state, .. } in records {
            let mut above = NodeId(0);
            let domains = LEVELS.map(|level| {
                above = *domains.entry((above, level, domain.at(level))).or_insert(*id);
                above
            });
            let machine = *machines.entry(domain.at(LEVELS[HOST])).or_insert(*id);
            nodes.insert(*id, NodePlace { domains, machine, state: *state, is_replaced: record.is_replaced(records) });
        }
        Topology(nodes)
    }

    /// A node that has registered since is up, and alone.
    fn place(&self, node: NodeId) -> NodePlace {
        let alone =
            NodePlace { domains: [node; LEVELS.len()], machine: node, state: NodeState::Up, is_replaced: false };
        self.0.get(&node).copied().unwrap_or(alone)
    }

    pub(crate) fn unit_of(&self, unit: FailureUnit, node: NodeId) -> NodeId {
        match unit {
            FailureUnit::Node => node,
            FailureUnit::Machine => self.place(node).machine,
            FailureUnit::Rack => self.place(node).domains[RACK],
        }
    }

    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        self.place(node).state == NodeState::Down
    }

    pub(crate) fn is_replaced(&self, node: NodeId) -> bool {
        self.place(node).is_replaced
    }

    pub(crate) fn nodes_in(&self, state: NodeState) -> Vec<NodeId> {
        self.0.iter().filter(|(_, place)| place.state == state).map(|(node, _)| *node).collect()
    }

    pub(crate) fn has_racks(&self) -> bool {
        self.differs_at(RACK)
    }

    fn differs_at(&self, level: usize) -> bool {
        self.0.values().any(|place| self.0.keys().next() != Some(&place.domains[level]))
    }

    /// The nodes whose stripes may have another tolerance than before.
    pub(crate) fn changes_since(&self, before: &Topology) -> Vec<NodeId> {
        let facts =
            |place: NodePlace| (place.machine, place.domains[RACK], place.state == NodeState::Down, place.is_replaced);
        self.0.keys().copied().filter(|&node| facts(self.place(node)) != facts(before.place(node))).collect()
    }

    /// Of shards on these nodes, of which `spare` may be lost.
    pub(crate) fn tolerance(&self, holders: &[NodeId], spare: usize) -> Tolerance {
        let of = |unit| survivable_losses(holders.iter().map(|node| self.unit_of(unit, *node)), spare);
        Tolerance { nodes: of(FailureUnit::Node), machines: of(FailureUnit::Machine), racks: of(FailureUnit::Rack) }
    }

    /// The units that hold more of the shards on these nodes than may be lost.
    pub(crate) fn indispensable(&self, unit: FailureUnit, holders: &[NodeId], spare: usize) -> Vec<NodeId> {
        let mut all: Vec<NodeId> = holders.iter().map(|node| self.unit_of(unit, *node)).collect();
        all.sort_unstable();
        all.chunk_by(PartialEq::eq).filter(|same| same.len() > spare).map(|same| same[0]).collect()
    }

    /// Returns a function that compares nodes for one more shard beside those on `others`.
    pub(crate) fn crowding(&self, others: &[NodeId], spreading: Spreading) -> impl Fn(NodeId) -> Crowding + use<'_> {
        let others: Vec<NodePlace> = others.iter().map(|node| self.place(*node)).collect();
        move |node| {
            let (own, mut crowding) = (self.place(node), Crowding::default());
            for other in &others {
                crowding[0] += u8::from(spreading == Spreading::MachinesFirst && other.machine == own.machine);
                for level in 0..LEVELS.len() {
                    crowding[level + 1] += u8::from(other.domains[level] == own.domains[level]);
                }
            }
            crowding
        }
    }

    /// Moves the nodes for so many shards to the front. Between equal nodes, the earlier one wins.
    fn spread(&self, mut nodes: Vec<NodeId>, shards: usize, spreading: Spreading) -> Vec<NodeId> {
        for chosen in 0..shards.min(nodes.len()) {
            let crowding = self.crowding(&nodes[..chosen], spreading);
            let best = (chosen..nodes.len()).min_by_key(|&at| crowding(nodes[at])).unwrap_or(chosen);
            nodes[chosen..=best].rotate_right(1);
        }
        nodes
    }

    fn tolerance_of_first(&self, order: &[NodeId], profile: Profile) -> Tolerance {
        // With too few nodes, a second shard on a node is as good as one that is left out.
        let holders: Vec<NodeId> = order.iter().copied().cycle().take(profile.shards()).collect();
        self.tolerance(&holders, profile.parity.into())
    }

    /// What a new stripe on some of these nodes survives, and how it is spread for that.
    pub(crate) fn best(&self, nodes: &[NodeId], profile: Profile) -> (Tolerance, Spreading) {
        let [racks, machines] = [Spreading::RacksFirst, Spreading::MachinesFirst].map(|spreading| {
            (self.tolerance_of_first(&self.spread(nodes.to_vec(), profile.shards(), spreading), profile), spreading)
        });
        if machines.0.machines > racks.0.machines { machines } else { racks }
    }

    /// What a new stripe survives if all running nodes have space.
    pub(crate) fn ideal(&self, profile: Profile) -> (Tolerance, Spreading) {
        self.best(&self.nodes_in(NodeState::Up), profile)
    }

    /// A whole stripe that survives less is crowded. Full nodes excuse only the loss of a second machine or rack.
    pub(crate) fn wanted(&self, with_room: &[NodeId], profile: Profile) -> Tolerance {
        let (ideal, possible) = (self.ideal(profile).0, self.best(with_room, profile).0);
        let (machines, racks) = (possible.machines.max(1).min(ideal.machines), possible.racks.max(1).min(ideal.racks));
        Tolerance { nodes: 0, machines, racks }
    }

    /// Estimates the content that fits into whole stripes that are not crowded. `None` with fewer nodes than shards.
    pub(crate) fn writable_bytes(&self, nodes: &[Candidate], profile: Profile) -> Option<u64> {
        let (ideal, spreading) = self.ideal(profile);
        let shards = profile.shards() as u128;
        let most = |tolerated: u32| if tolerated > 0 { profile.parity.into() } else { shards };
        // Whether each shard of a stripe can have so many bytes in all.
        let fits = |bytes: u128| {
            let (mut machines, mut racks) = (BTreeMap::<_, u128>::new(), BTreeMap::<_, u128>::new());
            for node in nodes {
                let domains = self.place(node.node).domains;
                *machines.entry((domains[RACK], domains[HOST])).or_default() += bytes.min(node.free_bytes().into());
            }
            for ((rack, _), room) in machines {
                *racks.entry(rack).or_default() += room.min(bytes * most(ideal.machines));
            }
            racks.values().map(|room| (bytes * most(ideal.racks)).min(*room)).sum::<u128>() >= bytes * shards
        };
        let rooms = self.widest_rooms(nodes, spreading, most(ideal.machines), most(ideal.racks));
        // The first bound sees each node, but assumes the best placement. The second sees only the widest domains.
        let bytes = even_shares::largest(fits).min(even_shares::bytes_per_shard(rooms, shards));
        (nodes.len() >= profile.shards()).then(|| u64::try_from(bytes * u128::from(profile.data)).unwrap_or(u64::MAX))
    }

    /// The domains over which stripes are spread first. A machine and a rack may have so many shards of one.
    fn widest_rooms(
        &self,
        nodes: &[Candidate],
        spreading: Spreading,
        per_machine: u128,
        per_rack: u128,
    ) -> Vec<DomainRoom> {
        let level =
            (0..HOST).find(|level| spreading == Spreading::RacksFirst && self.differs_at(*level)).unwrap_or(HOST);
        let mut rooms = BTreeMap::<NodeId, DomainRoom>::new();
        let mut in_machines = BTreeMap::<NodeId, u128>::new();
        let mut in_racks = BTreeMap::<NodeId, u128>::new();
        for node in nodes.iter().filter(|node| node.free_bytes() > 0) {
            let domains = self.place(node.node).domains;
            let room = rooms.entry(domains[level]).or_default();
            room.free_bytes += u128::from(node.free_bytes());
            room.nodes += 1;
            let in_machine = in_machines.entry(domains[HOST]).or_default();
            // If the rooms are machines, they share no limit of their rack.
            let in_rack = in_racks.entry(domains[level.max(RACK)]).or_default();
            if *in_machine < per_machine && *in_rack < per_rack {
                *in_machine += 1;
                *in_rack += 1;
                room.shards_max += 1;
            }
        }
        rooms.into_values().collect()
    }
}

/// A policy whose spread over racks is overruled where it lowers the tolerance for machines.
#[derive(Debug)]
pub(crate) struct MachineSafePlacement<'a> {
    pub policy: &'a dyn PlacementPolicy,
    pub topology: &'a Topology,
    pub profile: Profile,
}

impl MachineSafePlacement<'_> {
    fn corrected(&self, order: Vec<NodeId>) -> Vec<NodeId> {
        let machines = |order: &[NodeId]| self.topology.tolerance_of_first(order, self.profile).machines;
        if !self.topology.has_racks() || machines(&order) == u32::from(self.profile.parity) {
            return order;
        }
        let other = self.topology.spread(order.clone(), self.profile.shards(), Spreading::MachinesFirst);
        if machines(&other) > machines(&order) { other } else { order }
    }
}

impl PlacementPolicy for MachineSafePlacement<'_> {
    fn place(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        self.corrected(self.policy.place(nodes, placing))
    }

    fn place_in_turn(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        self.corrected(self.policy.place_in_turn(nodes, placing))
    }
}

/// How many units may fail if `spare` items may be lost. `units` has that of each item.
pub(crate) fn survivable_losses<T: Ord>(units: impl Iterator<Item = T>, spare: usize) -> u32 {
    let mut units: Vec<T> = units.collect();
    units.sort_unstable();
    let mut counts: Vec<usize> = units.chunk_by(PartialEq::eq).map(<[T]>::len).collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    let left = counts.iter().scan(spare, |left, count| {
        *left = left.checked_sub(*count)?;
        Some(())
    });
    left.count() as u32
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};
    use torchfs_protocol::NodeUuid;
    use torchfs_protocol::placement::LeastLoaded;

    /// Nodes from 1 on. Each letter is the machine of one, a capital if it is down. Spaces part the racks.
    pub(crate) fn records(layout: &str) -> Vec<NodeRecord> {
        let nodes = layout.split(' ').enumerate().flat_map(|(rack, hosts)| hosts.chars().map(move |host| (rack, host)));
        let record = |((rack, host), id): ((usize, char), u32)| NodeRecord {
            id: NodeId(id),
            uuid: NodeUuid(id.into()),
            addr: format!("n{id}:1"),
            domain: format!("rack=r{rack},host={}", host.to_ascii_lowercase()).parse().expect("a domain"),
            capacity_bytes: 1 << 30,
            state: if host.is_uppercase() { NodeState::Down } else { NodeState::Up },
        };
        nodes.zip(1..).map(record).collect()
    }

    pub(crate) fn candidates(records: &[NodeRecord]) -> Vec<Candidate> {
        let candidate = |NodeRecord { id: node, domain, capacity_bytes, .. }: NodeRecord| Candidate {
            node,
            domain,
            capacity_bytes,
            used_bytes: 0,
            requests: 0,
        };
        records.iter().filter(|record| record.state == NodeState::Up).cloned().map(candidate).collect()
    }

    #[test]
    fn no_label_lowers_the_tolerance_for_machines() {
        for (layout, machines, racks) in
            [("abcdef ggg", 2, 0), ("aabb ccc", 1, 0), ("aa bb cde", 1, 1), ("ab cd ef", 2, 1), ("aaa bbb", 0, 0)]
        {
            let (records, profile) = (records(layout), Profile::DEFAULT);
            let topology = &Topology::new(&records);
            assert_eq!(topology.ideal(profile).0, Tolerance { nodes: 2, machines, racks }, "{layout}");
            for key in 0..20 {
                let policy = MachineSafePlacement { policy: &LeastLoaded, topology, profile };
                let order = policy.place(&candidates(&records), &Placing { shards: 6, shard_bytes: 1, key });
                assert_eq!(topology.tolerance(&order[..6], 2), topology.ideal(profile).0, "{layout}: {order:?}");
            }
        }
    }

    #[test]
    fn only_space_for_whole_and_spread_stripes_is_writable() {
        for (layout, free, writable) in [
            ("abcdef", &[100, 100, 100, 100, 16, 16][..], Some(64)),
            ("abcdefg", &[60; 7], Some(280)),
            ("aaaabbbbcc", &[100; 10], Some(400)),
            ("abc def gh", &[100; 8], Some(400)),
            ("abcde", &[100; 5], None),
            ("aabbccddeeff", &[100, 100, 100, 100, 10, 10, 10, 10, 10, 10, 10, 10], Some(80)),
        ] {
            let mut records = records(layout);
            records.iter_mut().zip(free).for_each(|(record, free)| record.capacity_bytes = *free);
            let found = Topology::new(&records).writable_bytes(&candidates(&records), Profile::DEFAULT);
            assert_eq!(found, writable, "{layout}");
        }
    }

    #[test]
    fn a_zone_with_many_small_racks_is_writable_in_full() {
        let mut records = records("aabbccdd eeffgghh ii jj kk ll");
        for (at, record) in records.iter_mut().enumerate() {
            record.domain = format!("zone=z{},{}", at / 8, record.domain).parse().expect("a domain");
            record.capacity_bytes = 100 << 20;
        }
        let promised = Topology::new(&records).writable_bytes(&candidates(&records), Profile::DEFAULT);
        assert_eq!(promised, Some(1600 << 20));
        assert_eq!(written_bytes(&records, Profile::DEFAULT), 1600 << 20);
    }

    /// Places stripes until one is incomplete or crowded. Returns their content. All nodes must be up.
    fn written_bytes(records: &[NodeRecord], profile: Profile) -> u64 {
        const SHARD_BYTES: u64 = 1 << 20;
        let topology = &Topology::new(records);
        let mut nodes = candidates(records);
        let least = topology.wanted(&[], profile);
        let machine_safe = MachineSafePlacement { policy: &LeastLoaded, topology, profile };
        // Repair moves a stripe that is crowded in a rack to where the plain policy puts it.
        let policy: &dyn PlacementPolicy = match topology.ideal(profile).1 {
            Spreading::RacksFirst => &LeastLoaded,
            Spreading::MachinesFirst => &machine_safe,
        };
        let mut place = |key| {
            let order = policy.place(&nodes, &Placing { shards: profile.shards(), shard_bytes: SHARD_BYTES, key });
            let holders = order.get(..profile.shards())?;
            holders.iter().for_each(|node| nodes[node.0 as usize - 1].used_bytes += SHARD_BYTES);
            Some(topology.tolerance(holders, profile.parity.into()))
        };
        let stripes = (0..).take_while(|key| place(*key).is_some_and(|tolerance| !tolerance.is_below(least))).count();
        stripes as u64 * SHARD_BYTES * u64::from(profile.data)
    }

    #[test]
    fn placement_reaches_the_writable_bytes_on_unequal_machines() {
        for seed in 0..100 {
            let random = &mut StdRng::seed_from_u64(seed);
            let (data, parity) = [(2, 1), (4, 2), (6, 3)][random.random_range(0..3)];
            let profile = Profile { data, parity, ..Profile::DEFAULT };
            let racks = [1, 1, 3, 4, 5][random.random_range(0..5)];
            let mut layout = vec![String::new(); racks];
            for (at, machine) in ('a'..).take(random.random_range(racks.max(3)..=12)).enumerate() {
                layout[at % racks].extend(std::iter::repeat_n(machine, random.random_range(3..=4)));
            }
            let mut records = records(&layout.join(" "));
            for machine in records.chunk_by_mut(|one, next| one.domain == next.domain) {
                let capacity_bytes = [10, 20, 100][random.random_range(0..3)] << 20;
                machine.iter_mut().for_each(|record| record.capacity_bytes = capacity_bytes);
            }

            let promised =
                Topology::new(&records).writable_bytes(&candidates(&records), profile).expect("enough nodes");
            let share = written_bytes(&records, profile) as f64 / promised as f64;
            // The policy draws at random, and so wastes some of the space that even shares could use.
            assert!((0.7..1.1).contains(&share), "seed {seed}: {share:.2} of the promise fits into {layout:?}");
        }
    }
}
