//! [`Topology`]: which storage nodes fail together, as numbers, and which failures shards on them can survive.
//!
//! A rack is everything that a label says above the host.

use crate::domain_space::{DomainSpace, NodeSpace};
use crate::shard_limits::{DomainPath, Excess, ShardLimits, highest};
use std::collections::BTreeMap;
use torchfs_protocol::NodeId;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::tolerance::{DomainFailures, FailureCounts, HOST, RACK, ToleranceTable};
use torchfs_protocol::meta::{NodeRecord, NodeState};
use torchfs_protocol::placement::LEVELS;

/// The storage nodes. A domain or machine is known by its node with the lowest number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Topology {
    nodes: BTreeMap<NodeId, NodePlace>,
    /// The stored tolerance. `None` in an upgraded cluster that has none yet.
    pub table: Option<ToleranceTable>,
    /// The nodes that have reported space for any shard. Only a cluster without a table depends on them.
    pub with_room: Vec<NodeId>,
}

#[derive(Clone, Copy, Debug)]
struct NodePlace {
    /// Each lies within the one before. So a machine whose nodes name several racks is several hosts.
    domains: DomainPath,
    machine: NodeId,
    state: NodeState,
    is_replaced: bool,
    capacity_bytes: u64,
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
    pub(crate) fn counts(self) -> FailureCounts {
        FailureCounts { machines: self.machines as u8, racks: self.racks as u8 }
    }
}

impl Topology {
    /// The records are ordered by number, and name their machines as hosts.
    pub(crate) fn new(records: &[NodeRecord]) -> Self {
        let (mut domains, mut machines, mut nodes) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for record @ NodeRecord { id, domain, state, capacity_bytes, .. } in records {
            let mut above = NodeId(0);
            let domains = LEVELS.map(|level| {
                above = *domains.entry((above, level, domain.at(level))).or_insert(*id);
                above
            });
            let machine = *machines.entry(domain.at(LEVELS[HOST])).or_insert(*id);
            let is_replaced = record.is_replaced(records);
            nodes.insert(
                *id,
                NodePlace { domains, machine, state: *state, is_replaced, capacity_bytes: *capacity_bytes },
            );
        }
        Topology { nodes, table: None, with_room: Vec::new() }
    }

    /// A node that has registered since is up, and alone.
    fn place(&self, node: NodeId) -> NodePlace {
        let alone = NodePlace {
            domains: [node; LEVELS.len()],
            machine: node,
            state: NodeState::Up,
            is_replaced: false,
            capacity_bytes: 0,
        };
        self.nodes.get(&node).copied().unwrap_or(alone)
    }

    /// The domains whose limits apply to a node.
    pub(crate) fn path(&self, node: NodeId) -> DomainPath {
        let NodePlace { mut domains, machine, .. } = self.place(node);
        domains[HOST] = machine;
        domains
    }

    pub(crate) fn capacity_bytes(&self, node: NodeId) -> u64 {
        self.place(node).capacity_bytes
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
        self.nodes.iter().filter(|(_, place)| place.state == state).map(|(node, _)| *node).collect()
    }

    /// The nodes that stay, whether they run or not.
    pub(crate) fn members(&self) -> Vec<NodeId> {
        let staying = self.nodes.iter().filter(|(_, place)| place.state != NodeState::Draining && !place.is_replaced);
        staying.map(|(node, _)| *node).collect()
    }

    pub(crate) fn node_ids(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub(crate) fn last_node(&self) -> Option<NodeId> {
        self.nodes.keys().next_back().copied()
    }

    pub(crate) fn has_racks(&self) -> bool {
        self.differs_at(RACK)
    }

    fn differs_at(&self, level: usize) -> bool {
        self.nodes.values().any(|place| self.nodes.keys().next() != Some(&place.domains[level]))
    }

    /// The nodes whose stripes may have another tolerance than before.
    pub(crate) fn changes_since(&self, before: &Topology) -> Vec<NodeId> {
        let facts =
            |place: NodePlace| (place.machine, place.domains[RACK], place.state == NodeState::Down, place.is_replaced);
        self.nodes.keys().copied().filter(|&node| facts(self.place(node)) != facts(before.place(node))).collect()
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
    pub(crate) fn excess(&self, limits: ShardLimits, others: &[NodeId]) -> impl Fn(NodeId) -> Excess + use<'_> {
        let others: Vec<DomainPath> = others.iter().map(|node| self.path(*node)).collect();
        move |node| limits.excess(&self.path(node), &others)
    }

    /// As much of a tolerance as a stripe on some of these nodes can have.
    pub(crate) fn reachable(&self, profile: Profile, upto: DomainFailures, nodes: &[NodeId]) -> DomainFailures {
        let upto = DomainFailures(std::array::from_fn(|level| match self.differs_at(level) {
            true => upto.0[level].min(profile.parity),
            false => 0,
        }));
        let is_reached = |failures: DomainFailures| {
            let mut order = nodes.to_vec();
            ShardLimits::new(profile, failures).arrange(&mut order, |node| self.path(node));
            // With too few nodes, a second shard on a node is as good as one that is left out.
            let paths: Vec<_> = order.iter().cycle().take(profile.shards()).map(|node| self.path(*node)).collect();
            let survived = |level| survivable_losses(paths.iter().map(|path| path[level]), profile.parity.into());
            (0..LEVELS.len()).all(|level| failures.0[level] == 0 || survived(level) >= failures.0[level].into())
        };
        if is_reached(upto) { upto } else { highest(profile, DomainFailures::default(), upto, is_reached) }
    }

    /// The space of nodes with so many bytes.
    pub(crate) fn space(&self, limits: ShardLimits, bytes: impl Iterator<Item = (NodeId, u64)>) -> DomainSpace {
        let nodes = bytes.map(|(node, bytes)| NodeSpace { path: self.place(node).domains, node, bytes });
        DomainSpace::new(nodes.collect(), limits)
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
    use torchfs_protocol::NodeUuid;
    use torchfs_protocol::placement::Candidate;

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
}
