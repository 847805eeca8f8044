//! [`BalancePlan`]: which shards to move so that all storage nodes are equally full.

use super::keys;
use super::record::StripeRecord;
use super::tx::{Tx, TxResult, decode};
use crate::kv::KvRead;
use std::collections::BTreeMap;
use torchfs_protocol::meta::{NodeRecord, NodeState, ShardMove};
use torchfs_protocol::placement::{FailureDomain, crowding};
use torchfs_protocol::{NodeId, Result};

/// Number of stripes that one scan reads.
const PAGE: usize = 4096;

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
///
/// # Errors
/// If the store fails.
pub fn is_rebalancing(view: &dyn KvRead) -> Result<bool> {
    Ok(Tx::new(view).get(&keys::rebalancing())?.unwrap_or(false))
}

/// Plans at most `limit` moves between nodes that are up, for these capacities in bytes. Reads the records of all
/// stripes.
///
/// # Errors
/// If the store fails.
pub fn balance_plan(
    view: &dyn KvRead,
    nodes: &[NodeRecord],
    capacities: &BTreeMap<NodeId, u64>,
    limit: usize,
) -> Result<BalancePlan> {
    let tx = Tx::new(view);
    let mut used: BTreeMap<NodeId, u64> = BTreeMap::new();
    each_stripe(&tx, |record| {
        for (index, node) in record.stripe.nodes.iter().enumerate() {
            let Some(node) = node else { continue };
            *used.entry(*node).or_default() += record.stripe.shape.shard_len(index) as u64;
        }
        true
    })?;
    let up = nodes.iter().filter(|node| node.state == NodeState::Up);
    let mut balance = NodeBalance::new(up, capacities, &used);
    let mut plan = BalancePlan { moves: Vec::new(), bytes: balance.surplus_bytes() };
    if plan.bytes > 0 {
        each_stripe(&tx, |record| {
            plan.moves.extend(balance.take_move(record));
            plan.moves.len() < limit
        })?;
    }
    Ok(plan)
}

/// Calls `each` for the stripes in use until it returns false.
pub(super) fn each_stripe(tx: &Tx<'_>, mut each: impl FnMut(&StripeRecord) -> bool) -> TxResult<()> {
    for entry in tx.entries(&[keys::STRIPES], &keys::end_of(&[keys::STRIPES]), PAGE) {
        let record: StripeRecord = entry.and_then(|(key, bytes)| decode(&key, &bytes))?;
        if record.garbage_since.is_none() && !each(&record) {
            break;
        }
    }
    Ok(())
}

/// How many bytes each node has too many or too few. Only nodes that are up count.
struct NodeBalance {
    surplus: BTreeMap<NodeId, i64>,
    domains: BTreeMap<NodeId, FailureDomain>,
}

impl NodeBalance {
    fn new<'a>(
        nodes: impl Iterator<Item = &'a NodeRecord>,
        capacities: &BTreeMap<NodeId, u64>,
        used: &BTreeMap<NodeId, u64>,
    ) -> Self {
        let domains: BTreeMap<NodeId, FailureDomain> = nodes.map(|node| (node.id, node.domain.clone())).collect();
        let of = |bytes: &BTreeMap<NodeId, u64>, node: &NodeId| u128::from(bytes.get(node).copied().unwrap_or(0));
        let sum = |bytes: &BTreeMap<NodeId, u64>| domains.keys().map(|node| of(bytes, node)).sum::<u128>();
        let (total, capacity) = (sum(used), sum(capacities).max(1));
        let mean = |node: &NodeId| total * of(capacities, node) / capacity;
        // Small differences are not worth the moves, unless they add up to a large one on another node.
        let is_close = |node: &NodeId| of(used, node).abs_diff(mean(node)) <= mean(node) / u128::from(TOLERANCE);
        let is_balanced = domains.keys().all(is_close);
        let surplus = |node: &NodeId| (*node, if is_balanced { 0 } else { of(used, node) as i64 - mean(node) as i64 });
        NodeBalance { surplus: domains.keys().map(surplus).collect(), domains }
    }

    fn surplus_bytes(&self) -> u64 {
        let sum = |sign: i64| self.surplus.values().map(|bytes| (bytes * sign).max(0) as u64).sum::<u64>();
        sum(1).min(sum(-1))
    }

    /// Moves one shard of a stripe, if that makes the nodes more equal and the stripe is spread as well as before.
    fn take_move(&mut self, record: &StripeRecord) -> Option<(NodeId, ShardMove)> {
        let stripe = &record.stripe;
        for (index, from) in stripe.nodes.iter().enumerate() {
            let bytes = stripe.shape.shard_len(index) as i64;
            let Some(from) = from.filter(|from| record.bad & 1 << index == 0 && self.has_surplus(*from, bytes)) else {
                continue;
            };
            let others = stripe.nodes.iter().flatten().filter(|node| **node != from);
            let others: Vec<FailureDomain> = others.filter_map(|node| self.domains.get(node).cloned()).collect();
            let before = crowding(self.domains.get(&from)?, &others);
            let can_take = |(node, surplus): &(&NodeId, &i64)| {
                **surplus <= -bytes
                    && !stripe.nodes.contains(&Some(**node))
                    && self.domains.get(node).is_some_and(|domain| crowding(domain, &others) <= before)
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

    /// Regression: each of the full nodes was close to the mean, so none gave up a shard.
    #[test]
    fn a_new_node_is_filled_from_a_hundred_others() {
        let record = |id: u32| NodeRecord {
            id: NodeId(id),
            uuid: NodeUuid(id.into()),
            addr: format!("n{id}:1"),
            domain: FailureDomain::default(),
            capacity_bytes: 1 << 30,
            state: NodeState::Up,
        };
        let nodes: Vec<NodeRecord> = (0..=100).map(record).collect();
        let capacities = nodes.iter().map(|node| (node.id, node.capacity_bytes)).collect();
        let to_move = |first: u64| {
            let used = nodes.iter().map(|node| (node.id, if node.id.0 == 0 { first } else { 101_000 })).collect();
            NodeBalance::new(nodes.iter(), &capacities, &used).surplus_bytes()
        };
        assert_eq!((to_move(0), to_move(100_000)), (100_000, 0));
    }
}
