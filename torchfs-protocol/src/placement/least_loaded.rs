//! [`LeastLoaded`]: places new stripes on the nodes with the most space and the least work. This is the default policy.

use super::spread::{choose, stable_hash};
use super::{Candidate, PlacementPolicy, Placing};
use crate::ids::NodeId;

/// Prefers nodes by fullness and load. Nodes that are about equal take turns by the stripe's number. Otherwise every
/// stripe would go to one node until the next heartbeat.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeastLoaded;

/// The number of steps of fullness. Differences below 1/32 of the capacity (3 %) do not justify overloading a node.
const FULLNESS_STEPS: u64 = 32;

/// Requests in progress that count as one step of fullness.
const REQUESTS_PER_STEP: u32 = 16;

/// Maximum number of steps for requests, because a queue disappears by itself and fullness does not.
const BUSY_STEPS_MAX: u32 = 8;

impl PlacementPolicy for LeastLoaded {
    fn place(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        let mut ranked: Vec<&Candidate> = nodes.iter().collect();
        ranked.sort_by_key(|node| (burden(node), stable_hash(placing.key, node.node), node.node));
        choose(&ranked, placing)
    }

    fn place_in_turn(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        let mut ranked: Vec<&Candidate> = nodes.iter().collect();
        ranked.sort_by_key(|node| burden(node));
        choose(&ranked, placing)
    }
}

/// Returns fullness and load of a node in steps.
fn burden(node: &Candidate) -> u64 {
    let capacity = u128::from(node.capacity_bytes.max(1));
    let full = u128::from(node.used_bytes.min(node.capacity_bytes)) * u128::from(FULLNESS_STEPS) / capacity;
    full as u64 + u64::from((node.requests / REQUESTS_PER_STEP).min(BUSY_STEPS_MAX))
}

#[cfg(test)]
mod tests {
    use super::super::conformance;
    use super::*;

    fn node(number: u32, used_bytes: u64, requests: u32) -> Candidate {
        Candidate { node: NodeId(number), domain: Default::default(), capacity_bytes: 1 << 30, used_bytes, requests }
    }

    #[test]
    fn conforms() {
        conformance::run(&LeastLoaded);
    }

    #[test]
    fn fuller_and_busier_nodes_are_left_out() {
        let nodes = [node(1, 800 << 20, 0), node(2, 0, 500), node(3, 0, 0), node(4, 1 << 20, 3), node(5, 0, 1)];
        for key in 0..100 {
            let order = LeastLoaded.place(&nodes, &Placing { shards: 3, shard_bytes: 1, key });
            let mut choice = order[..3].to_vec();
            choice.sort_unstable();
            assert_eq!(choice, [NodeId(3), NodeId(4), NodeId(5)], "key {key}");
            assert_eq!(order[3..], [NodeId(2), NodeId(1)], "key {key}");
        }
    }

    /// Checks the policy's bound: over many stripes, the fullness of nodes of different sizes stays within two steps.
    #[test]
    fn nodes_of_all_sizes_fill_at_the_same_pace() {
        let mut nodes: Vec<Candidate> = (1..=8).map(|number| node(number, 0, 0)).collect();
        nodes.iter_mut().for_each(|node| node.capacity_bytes *= u64::from(node.node.0 / 3 + 1));
        nodes.push(Candidate { used_bytes: 300 << 20, ..node(9, 0, 0) });
        for key in 0..500 {
            for chosen in &LeastLoaded.place(&nodes, &Placing { shards: 6, shard_bytes: 4 << 20, key })[..6] {
                nodes[chosen.0 as usize - 1].used_bytes += 4 << 20;
            }
        }
        let full: Vec<u64> = nodes.iter().map(burden).collect();
        let (least, most) = (full.iter().min().expect("nodes"), full.iter().max().expect("nodes"));
        assert!(most - least <= 2, "{full:?} of {FULLNESS_STEPS} steps");
    }
}
