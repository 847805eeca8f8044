//! [`NodeTurns`]: lets equal storage nodes take turns with large stripes.
//!
//! With a random choice, the busiest of 24 nodes gets half again its share of a file of some hundred MB, and limits its
//! transfer. In turns, consecutive stripes use all nodes evenly. The same holds for their data shards, from which small
//! files are read.

use std::collections::BTreeMap;
use torchfs_protocol::NodeId;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::placement::{Candidate, PlacementPolicy, Placing, stable_hash};

/// Stripes with smaller shards take no turn: there are enough of them for a random choice to be even.
pub(super) const TURN_SHARD_BYTES_MIN: u32 = 1 << 20;

/// The order of the nodes is drawn again after this many shards for each. In a fixed order, a node would share stripes
/// with few others, and only those could help to repair its shards.
const ROUNDS_PER_ORDER: u64 = 64;

/// The turns of all nodes.
#[derive(Debug, Default)]
pub(super) struct NodeTurns {
    nodes: BTreeMap<NodeId, NodeTurn>,
    /// Shards that were placed in this order.
    shards: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct NodeTurn {
    /// The number of its last shard. The node with the lowest is next.
    last_shard: u64,
    /// Grows by m with each data shard, and falls by k with each parity shard.
    data_excess: i64,
}

impl NodeTurns {
    /// Returns the nodes for the data shards of a stripe, then those for its parity, then the spares.
    pub(super) fn place(
        &mut self,
        policy: &dyn PlacementPolicy,
        candidates: &[Candidate],
        profile: Profile,
        placing: &Placing,
    ) -> Vec<NodeId> {
        if self.shards >= ROUNDS_PER_ORDER * candidates.len() as u64 {
            *self = NodeTurns::default();
        }
        let mut order = candidates.to_vec();
        order.sort_by_cached_key(|node| (self.turn(node.node).last_shard, stable_hash(placing.key, node.node)));
        let mut nodes = policy.place_in_turn(&order, placing);
        let count = nodes.len().min(placing.shards);
        let chosen = &mut nodes[..count];
        for node in chosen.iter() {
            self.shards += 1;
            self.nodes.entry(*node).or_default().last_shard = self.shards;
        }
        chosen.sort_by_key(|&node| self.turn(node).data_excess);
        for (index, node) in chosen.iter().enumerate() {
            let is_data = index < usize::from(profile.data);
            let excess = if is_data { i64::from(profile.parity) } else { -i64::from(profile.data) };
            self.nodes.entry(*node).or_default().data_excess += excess;
        }
        nodes
    }

    fn turn(&self, node: NodeId) -> NodeTurn {
        self.nodes.get(&node).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use torchfs_protocol::placement::LeastLoaded;

    fn candidates(count: u32, domain: impl Fn(u32) -> String) -> Vec<Candidate> {
        let node = |number| {
            let domain = domain(number).parse().expect("a failure domain");
            Candidate { node: NodeId(number), domain, capacity_bytes: 1 << 40, used_bytes: 0, requests: 0 }
        };
        (0..count).map(node).collect()
    }

    fn place(turns: &mut NodeTurns, nodes: &[Candidate], key: u64) -> Vec<NodeId> {
        turns.place(&LeastLoaded, nodes, Profile::DEFAULT, &Placing { shards: 6, shard_bytes: 4 << 20, key })
    }

    #[test]
    fn consecutive_stripes_and_their_data_use_all_nodes_evenly() {
        for count in [6, 7, 8, 9, 12, 16, 24, 50] {
            let (nodes, mut turns) = (candidates(count, |_| String::new()), NodeTurns::default());
            let (mut shards, mut data) = (vec![0; count as usize], vec![0; count as usize]);
            let spread = |counts: &[u32]| counts.iter().max().expect("nodes") - counts.iter().min().expect("nodes");
            for key in 0..60 {
                let chosen = place(&mut turns, &nodes, key);
                chosen[..6].iter().for_each(|node| shards[node.0 as usize] += 1);
                chosen[..4].iter().for_each(|node| data[node.0 as usize] += 1);
                assert!(spread(&shards) <= 1 && spread(&data) <= 2, "{count} nodes, {key}: {shards:?} {data:?}");
            }
        }
    }

    #[test]
    #[ignore = "long tier"]
    fn a_node_shares_stripes_with_most_others_over_time() {
        let (nodes, mut turns) = (candidates(24, |_| String::new()), NodeTurns::default());
        let stripes = (0..2000).map(|key| place(&mut turns, &nodes, key)[..6].to_vec());
        let partners: BTreeSet<NodeId> = stripes.filter(|stripe| stripe.contains(&NodeId(0))).flatten().collect();
        assert!(partners.len() > 12, "{partners:?}");
    }

    #[test]
    fn failure_domains_and_fullness_go_before_turns() {
        let mut nodes = candidates(13, |number| format!("rack=r{}", number.div_ceil(6)));
        nodes[1].used_bytes = (1 << 40) - (1 << 30);
        let mut turns = NodeTurns::default();
        for key in 0..50 {
            let chosen = &place(&mut turns, &nodes, key)[..6];
            assert!(chosen.contains(&NodeId(0)), "the only node of its rack: {chosen:?}");
            assert!(!chosen.contains(&NodeId(1)), "the fullest node: {chosen:?}");
        }
    }
}
