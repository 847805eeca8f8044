//! [`LeastLoaded`]: places new stripes on the nodes with the most space and the least work. This is the default policy.

use super::spread::{choose, stable_hash};
use super::{Candidate, PlacementPolicy, Placing};
use crate::ids::NodeId;
use std::collections::VecDeque;

/// Draws nodes with a chance that grows with their free space and falls with their load. A new disk gets more than its
/// share, but not so much that it limits all writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeastLoaded;

/// The free part of a node counts up to this multiple of the mean.
const FREE_RATIO_MAX: f64 = 1.5;

/// Nodes take turns with all that have at least this part of their weight.
const EQUAL_WEIGHT_PART: f64 = 0.8;

/// So many requests in progress halve the weight of a node.
const REQUESTS_PER_STEP: u32 = 16;

/// Nodes with so many requests come last.
const REQUESTS_MAX: u32 = 128;

impl PlacementPolicy for LeastLoaded {
    fn place(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        let drawn = draw(nodes, &weights(nodes), placing.key);
        choose(&drawn.into_iter().map(|at| &nodes[at]).collect::<Vec<_>>(), placing)
    }

    /// The draw chooses a group of about equal nodes, and the turn one of them.
    fn place_in_turn(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        let weights = weights(nodes);
        let mut heaviest_first: Vec<usize> = (0..nodes.len()).collect();
        heaviest_first.sort_by(|a, b| weights[*b].total_cmp(&weights[*a]));
        let (mut group_of, mut groups, mut least) = (vec![0; nodes.len()], Vec::new(), f64::INFINITY);
        for at in heaviest_first {
            if weights[at] < least {
                least = weights[at] * EQUAL_WEIGHT_PART;
                groups.push(VecDeque::new());
            }
            group_of[at] = groups.len() - 1;
        }
        nodes.iter().zip(&group_of).for_each(|(node, group)| groups[*group].push_back(node));
        let drawn = draw(nodes, &weights, placing.key).into_iter();
        choose(&drawn.filter_map(|at| groups[group_of[at]].pop_front()).collect::<Vec<_>>(), placing)
    }

    fn leaves_spreading_to_leader(&self) -> bool {
        true
    }
}

/// The free part counts twice, so that nodes of all sizes become full together.
fn weights(nodes: &[Candidate]) -> Vec<f64> {
    let free_part = |node: &Candidate| node.free_bytes() as f64 / node.capacity_bytes.max(1) as f64;
    let most = FREE_RATIO_MAX * nodes.iter().map(free_part).sum::<f64>() / nodes.len() as f64;
    let weight = |node: &Candidate| {
        let load = if node.requests < REQUESTS_MAX { f64::from(1 + node.requests / REQUESTS_PER_STEP) } else { 1e12 };
        node.capacity_bytes as f64 * free_part(node).min(most).powi(2) / load
    };
    nodes.iter().map(weight).collect()
}

/// The positions of all nodes in a weighted random order: each arrives after an exponentially distributed time.
fn draw(nodes: &[Candidate], weights: &[f64], key: u64) -> Vec<usize> {
    let uniform = |at: usize| ((stable_hash(key, nodes[at].node) >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
    let mut order: Vec<usize> = (0..nodes.len()).collect();
    // Positive numbers are ordered like their bits.
    order.sort_by_cached_key(|&at| (-uniform(at).ln() / weights[at]).to_bits());
    order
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

    /// Regression: the emptiest node was in every stripe.
    #[test]
    fn fullness_is_a_weight_and_an_overloaded_node_comes_last() {
        let mut nodes: Vec<Candidate> = (0..24).map(|number| node(number, 800 << 20, 0)).collect();
        (nodes[0].used_bytes, nodes[1].used_bytes, nodes[2].requests) = (0, 950 << 20, 500);
        for place in [LeastLoaded::place, LeastLoaded::place_in_turn] {
            let mut counts = [0; 24];
            for key in 0..800 {
                let order = place(&LeastLoaded, &nodes, &Placing { shards: 3, shard_bytes: 1, key });
                order[..3].iter().for_each(|node| counts[node.0 as usize] += 1);
            }
            assert!((150..300).contains(&counts[0]) && (1..50).contains(&counts[1]) && counts[2] == 0, "{counts:?}");
        }
    }

    #[test]
    fn nodes_of_all_sizes_become_full_together() {
        let mut nodes: Vec<Candidate> = (1..=10).map(|number| node(number, 0, 0)).collect();
        nodes.iter_mut().for_each(|node| node.capacity_bytes *= u64::from(node.node.0 / 4 + 1));
        nodes.push(node(11, 300 << 20, 0));
        for key in 0.. {
            let order = LeastLoaded.place(&nodes, &Placing { shards: 6, shard_bytes: 4 << 20, key });
            let Some(chosen) = order.get(..6) else { break };
            chosen.iter().for_each(|node| nodes[node.0 as usize - 1].used_bytes += 4 << 20);
        }
        let sum = |of: fn(&Candidate) -> u64| nodes.iter().map(of).sum::<u64>();
        assert!(sum(Candidate::free_bytes) < sum(|node| node.capacity_bytes) / 25, "{nodes:#?}");
    }
}
