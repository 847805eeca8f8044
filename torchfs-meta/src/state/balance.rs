//! [`BalancePlan`]: which shards to move so that all storage nodes are equally full, as far as the limits of the
//! tolerance permit.

use super::census::StripeTally;
use super::keys;
use super::tx::{Tx, TxResult};
use crate::kv::KvRead;
use crate::tolerance::StripeLimits;
use crate::topology::Topology;
use std::collections::BTreeMap;
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::meta::{NodeState, ShardMove};
use torchfs_protocol::{NodeId, Result};

/// A cluster is balanced if the use of each node differs from its fair share by at most one part in this many.
const TOLERANCE: u64 = 50;

/// Shards to move from fuller nodes to emptier ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BalancePlan {
    /// The moves with their new nodes, at most the requested number.
    pub moves: Vec<(NodeId, ShardMove)>,
    /// Bytes that have to move in total.
    pub bytes: u64,
}

pub(super) fn set_rebalancing(tx: &mut Tx<'_>, is_rebalancing: bool) -> TxResult<()> {
    tx.put(keys::rebalancing(), &is_rebalancing)
}

/// Whether an administrator has requested that shards move from fuller nodes to emptier ones.
pub fn is_rebalancing(view: &dyn KvRead) -> Result<bool> {
    Ok(Tx::new(view).get(&keys::rebalancing())?.unwrap_or(false))
}

/// How many bytes each node has too many or too few. Only nodes that are up count.
pub(crate) struct NodeBalance {
    surplus: BTreeMap<NodeId, i64>,
    topology: Topology,
    limits: StripeLimits,
}

impl NodeBalance {
    /// A node's capacity counts as far as stripes of the main code can fill it.
    pub(crate) fn of(topology: Topology, capacities: &BTreeMap<NodeId, u64>, tally: &StripeTally) -> Self {
        let used = tally.nodes.iter().map(|(node, shards)| (*node, shards.all.bytes)).collect();
        let fillable = tally.profiles().pop().map(|profile| {
            let space = topology.space(topology.limits(profile), capacities.clone().into_iter());
            space.fillable(tally.stored_bytes(), tally.first_shards.bytes)
        });
        let fillable = fillable.filter(|nodes| nodes.values().any(|bytes| *bytes > 0));
        NodeBalance::new(topology, fillable.as_ref().unwrap_or(capacities), &used)
    }

    fn new(topology: Topology, capacities: &BTreeMap<NodeId, u64>, used: &BTreeMap<NodeId, u64>) -> Self {
        let up = topology.nodes_in(NodeState::Up);
        let of = |bytes: &BTreeMap<NodeId, u64>, node: &NodeId| u128::from(bytes.get(node).copied().unwrap_or(0));
        let sum = |bytes: &BTreeMap<NodeId, u64>| up.iter().map(|node| of(bytes, node)).sum::<u128>();
        let (total, capacity) = (sum(used), sum(capacities).max(1));
        let mean = |node: &NodeId| total * of(capacities, node) / capacity;
        // Small differences are not worth the moves, unless they add up to a large one on another node.
        let is_close = |node: &NodeId| of(used, node).abs_diff(mean(node)) <= mean(node) / u128::from(TOLERANCE);
        let is_balanced = up.iter().all(is_close);
        let surplus = |node: &NodeId| (*node, if is_balanced { 0 } else { of(used, node) as i64 - mean(node) as i64 });
        NodeBalance { surplus: up.iter().map(surplus).collect(), topology, limits: StripeLimits::default() }
    }

    pub(super) fn surplus_bytes(&self) -> u64 {
        let sum = |sign: i64| self.surplus.values().map(|bytes| (bytes * sign).max(0) as u64).sum::<u64>();
        sum(1).min(sum(-1))
    }

    /// Moves one shard of a stripe, if that makes the nodes more equal and exceeds no limit further. `bad` marks damaged shards.
    pub(crate) fn take_move(&mut self, stripe: &Stripe, bad: u64) -> Option<(NodeId, ShardMove)> {
        let limits = self.limits.of(&self.topology, &stripe.shape);
        for (index, from) in stripe.nodes.iter().enumerate() {
            let bytes = stripe.shape.shard_len(index) as i64;
            let Some(from) = from.filter(|from| bad & 1 << index == 0 && self.has_surplus(*from, bytes)) else {
                continue;
            };
            let others: Vec<NodeId> = stripe.nodes.iter().flatten().copied().filter(|node| *node != from).collect();
            let excess = self.topology.excess(limits, &others);
            let before = excess(from);
            let can_take = |(node, surplus): &(&NodeId, &i64)| {
                **surplus <= -bytes
                    && !stripe.nodes.contains(&Some(**node))
                    && excess(**node)
                        .as_flattened()
                        .iter()
                        .zip(before.as_flattened())
                        .all(|(after, before)| after <= before)
            };
            let target = self.surplus.iter().filter(can_take).min_by_key(|(_, surplus)| **surplus);
            if let Some(to) = target.map(|(node, _)| *node) {
                *self.surplus.entry(from).or_default() -= bytes;
                *self.surplus.entry(to).or_default() += bytes;
                return Some((to, ShardMove { stripe: stripe.clone(), index: index as u8 }));
            }
        }
        None
    }

    fn has_surplus(&self, node: NodeId, bytes: i64) -> bool {
        self.surplus.get(&node).is_some_and(|surplus| *surplus >= bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::NodeUuid;
    use torchfs_protocol::meta::NodeRecord;

    /// Regression: each of the full nodes was close to the mean, so none gave up a shard.
    #[test]
    fn a_new_node_is_filled_from_a_hundred_others() {
        let record = |id: u32| NodeRecord {
            id: NodeId(id),
            uuid: NodeUuid(id.into()),
            addr: format!("n{id}:1"),
            domain: Default::default(),
            capacity_bytes: 1 << 30,
            state: NodeState::Up,
        };
        let nodes: Vec<NodeRecord> = (0..=100).map(record).collect();
        let capacities = nodes.iter().map(|node| (node.id, node.capacity_bytes)).collect();
        let to_move = |first: u64| {
            let used = nodes.iter().map(|node| (node.id, if node.id.0 == 0 { first } else { 101_000 })).collect();
            NodeBalance::new(Topology::new(&nodes), &capacities, &used).surplus_bytes()
        };
        assert_eq!((to_move(0), to_move(100_000)), (100_000, 0));
    }
}
