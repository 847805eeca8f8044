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

/// What a node has got in excess is remembered up to this many turns. A new node thus gets little more than others.
const TURNS_AHEAD_MAX: u8 = 2;

/// Limit of [`NodeTurn::data_excess`], for the same reason: some stripes of the widest profile.
const DATA_EXCESS_MAX: i32 = 256;

/// The turns of all nodes.
#[derive(Debug, Default)]
pub(super) struct NodeTurns {
    nodes: BTreeMap<NodeId, NodeTurn>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct NodeTurn {
    /// Shards that it has got more than the nodes whose turn it is.
    ahead: u8,
    /// Grows by m with each data shard, and falls by k with each parity shard.
    data_excess: i32,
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
        let data = usize::from(profile.data);
        let mut order = candidates.to_vec();
        order.sort_by_cached_key(|node| (self.turn(node.node), stable_hash(placing.key, node.node)));
        // Of the nodes whose turn it is, those with the least data get data shards, and those with the most get parity.
        let due = order.iter().take_while(|node| self.turn(node.node).ahead == self.turn(order[0].node).ahead).count();
        order[data.min(due)..due].reverse();
        let mut nodes = policy.place_in_turn(&order, placing);
        let chosen = nodes.len().min(placing.shards);
        nodes[..chosen].sort_by_key(|&node| self.turn(node).data_excess);

        let is_round_over = nodes[..chosen].iter().all(|&node| self.turn(node).ahead > 0);
        for (index, &node) in nodes[..chosen].iter().enumerate() {
            let turn = self.nodes.entry(node).or_default();
            let excess = if index < data { i32::from(profile.parity) } else { -i32::from(profile.data) };
            turn.data_excess = (turn.data_excess + excess).clamp(-DATA_EXCESS_MAX, DATA_EXCESS_MAX);
            turn.ahead = (turn.ahead + 1).min(TURNS_AHEAD_MAX);
        }
        if is_round_over || nodes.iter().all(|&node| self.turn(node).ahead > 0) {
            self.nodes.values_mut().for_each(|turn| turn.ahead = turn.ahead.saturating_sub(1));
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
            for key in 0..100 {
                let chosen = place(&mut turns, &nodes, key);
                chosen[..6].iter().for_each(|node| shards[node.0 as usize] += 1);
                chosen[..4].iter().for_each(|node| data[node.0 as usize] += 1);
                assert!(spread(&shards) <= 1 && spread(&data) <= 2, "{count} nodes, {key}: {shards:?} {data:?}");
            }
        }
    }

    #[test]
    fn failure_domains_and_fullness_go_before_turns() {
        let mut nodes = candidates(13, |number| format!("rack=r{}", number.div_ceil(6)));
        nodes[1].used_bytes = 1 << 39;
        let mut turns = NodeTurns::default();
        for key in 0..50 {
            let chosen = &place(&mut turns, &nodes, key)[..6];
            assert!(chosen.contains(&NodeId(0)), "the only node of its rack: {chosen:?}");
            assert!(!chosen.contains(&NodeId(1)), "the fullest node: {chosen:?}");
        }
    }
}
