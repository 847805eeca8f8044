//! The safety of the stored files: [`Redundancy`] of one stripe, [`Health`] of the cluster.

use super::types::Status;
use crate::ids::{MetaId, NodeId, ShardId};
use crate::layout::{Profile, Stripe};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of stripes in one [`MetaQuery::StripeConditions`](super::MetaQuery::StripeConditions).
pub const STRIPE_CONDITIONS_MAX: usize = 4096;

/// The condition of a stripe. Readable stripes come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StripeCondition {
    /// Every shard exists, on a node of its own that is up.
    Whole,
    /// It can be read, but has less redundancy than its erasure code requires.
    Degraded,
    /// Too many of its nodes are down. It can be read again when they are back.
    Unavailable,
    /// Fewer than k of its shards exist: its content cannot be restored.
    Lost,
    /// No file uses it any more, or it was never committed and has expired.
    Deleted,
    /// No commit has named it yet.
    Uncommitted,
}

/// What files use of a stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StripeUsage {
    /// Total length of the extents that name it.
    pub live_bytes: u64,
    /// Bit `i` is set if shard `i` was reported as damaged or missing.
    pub bad_shards: u64,
}

/// A shard on a storage node that files use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeShard {
    /// The shard.
    pub shard: ShardId,
    /// Whether it was reported as damaged or missing.
    pub is_bad: bool,
}

/// The redundancy of a committed stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Redundancy {
    /// Whether it can be read.
    pub condition: StripeCondition,
    /// Number of further nodes that may fail, whichever they are.
    pub failures_tolerated: u32,
}

impl Redundancy {
    /// Computes the redundancy of a stripe. `is_good` tells which shards are usable, and `is_up` which nodes are up.
    pub fn of(stripe: &Stripe, is_good: impl Fn(usize) -> bool, is_up: impl Fn(NodeId) -> bool) -> Self {
        let stored = stripe.shape.stored_shards().count();
        let needed = stored.saturating_sub(stripe.shape.profile.parity.into());
        let holders =
            || stripe.nodes.iter().enumerate().filter(|(index, _)| is_good(*index)).filter_map(|(_, node)| *node);
        let mut shards_of_node = BTreeMap::<NodeId, usize>::new();
        holders().filter(|node| is_up(*node)).for_each(|node| *shards_of_node.entry(node).or_default() += 1);
        let readable: usize = shards_of_node.values().sum();
        let condition = match () {
            () if holders().count() < needed => StripeCondition::Lost,
            () if readable < needed => StripeCondition::Unavailable,
            () if shards_of_node.len() < stored => StripeCondition::Degraded,
            () => StripeCondition::Whole,
        };
        let mut shards: Vec<usize> = shards_of_node.into_values().collect();
        shards.sort_unstable_by(|a, b| b.cmp(a));
        let mut spare = readable.saturating_sub(needed);
        let survives = |shards: &usize| match spare.checked_sub(*shards) {
            Some(left) => {
                spare = left;
                true
            }
            None => false,
        };
        Redundancy { condition, failures_tolerated: shards.iter().copied().take_while(survives).count() as u32 }
    }

    /// Whether the content of a stripe would be lost without one of its shards, even with every node up.
    pub fn is_lost_without(stripe: &Stripe, shard: usize, is_good: impl Fn(usize) -> bool) -> bool {
        let without = Redundancy::of(stripe, |index| index != shard && is_good(index), |_| true);
        without.condition == StripeCondition::Lost
    }
}

/// The safety of all stored files, given the nodes that are down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageHealth {
    /// Stripes that cannot be read because nodes are down.
    pub unavailable_stripes: u64,
    /// Stripes whose content cannot be restored.
    pub lost_stripes: u64,
    /// Number of further storage nodes that may fail, whichever they are, with every readable file still readable.
    pub failures_tolerated: u32,
}

impl StorageHealth {
    /// The health of a cluster whose stripes are all whole and have at least this much parity.
    pub fn whole(parity: u8) -> Self {
        StorageHealth { unavailable_stripes: 0, lost_stripes: 0, failures_tolerated: parity.into() }
    }

    /// Counts a stripe that is not whole.
    pub fn add(&mut self, stripe: Redundancy) {
        match stripe.condition {
            StripeCondition::Lost => self.lost_stripes += 1,
            StripeCondition::Unavailable => self.unavailable_stripes += 1,
            _ => self.failures_tolerated = self.failures_tolerated.min(stripe.failures_tolerated),
        }
    }
}

/// The state of a metadata node, as the node reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaHealth {
    /// The node's Raft id.
    pub id: MetaId,
    /// Size of the file system that holds its data directory.
    pub disk_capacity_bytes: u64,
    /// Bytes that the node can still write there.
    pub disk_available_bytes: u64,
    /// Milliseconds by which its clock is ahead of that of most metadata nodes.
    pub clock_ahead_ms: i64,
    /// Why its data directory is damaged.
    pub damage: Option<String>,
}

/// The state of the cluster and how safe its files are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Nodes and totals.
    pub status: Status,
    /// The erasure code of the root directory.
    pub profile: Profile,
    /// The safety of the stored files.
    pub storage: StorageHealth,
    /// The metadata nodes that answered the leader recently.
    pub metas: Vec<MetaHealth>,
}

impl Health {
    /// Number of further metadata nodes that may fail with a quorum left.
    pub fn meta_failures_tolerated(&self) -> u32 {
        let votes = |state: &str| state == "leader" || state == "follower";
        let voting = self.status.metas.iter().filter(|meta| votes(&meta.state)).count();
        let majority = self.status.metas.len() / 2 + 1;
        voting.saturating_sub(majority) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::StripeId;
    use crate::layout::StripeShape;

    fn redundancy(bytes: u64, nodes: [u32; 6], bad: &[usize], down: &[u32]) -> (StripeCondition, u32) {
        let shape = StripeShape::for_content(Profile::DEFAULT, bytes);
        let nodes = nodes.map(|node| (node > 0).then_some(NodeId(node))).to_vec();
        let stripe = Stripe { id: StripeId(1), shape, nodes, hashes: Vec::new() };
        let found = Redundancy::of(&stripe, |index| !bad.contains(&index), |node| !down.contains(&node.0));
        (found.condition, found.failures_tolerated)
    }

    #[test]
    fn tolerance_counts_nodes_and_not_shards() {
        use StripeCondition::{Degraded, Lost, Unavailable, Whole};
        let large = 1 << 20;
        let spread = [1, 2, 3, 4, 5, 6];
        assert_eq!(redundancy(large, spread, &[], &[]), (Whole, 2));
        assert_eq!(redundancy(large, spread, &[], &[2]), (Degraded, 1));
        assert_eq!(redundancy(large, spread, &[0], &[2]), (Degraded, 0));
        assert_eq!(redundancy(large, spread, &[0], &[1]), (Degraded, 1), "the bad shard is on the node that is down");
        assert_eq!(redundancy(large, spread, &[0], &[2, 3]), (Unavailable, 0));
        assert_eq!(redundancy(large, spread, &[0, 1, 2], &[]), (Lost, 0));
        assert_eq!(redundancy(large, [1, 2, 3, 4, 1, 2], &[], &[]), (Degraded, 1), "two shards on one node");
        assert_eq!(redundancy(large, [1, 2, 3, 4, 5, 0], &[], &[]), (Degraded, 1));
        assert_eq!(redundancy(100, [1, 0, 0, 0, 2, 3], &[], &[]), (Whole, 2), "one data shard has bytes");
        assert_eq!(redundancy(100, [1, 0, 0, 0, 2, 3], &[0], &[2, 3]), (Unavailable, 0));
    }
}
