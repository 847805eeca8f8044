//! Repair: what the leader asks storage nodes to store, and how far it is.

use crate::ids::{NodeId, ShardId};
use crate::layout::Stripe;
use serde::{Deserialize, Serialize};

/// A shard that a storage node should store from now on, because it is missing or damaged, or because its present node
/// is lost or is being drained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardMove {
    /// The stripe, with the present nodes of its shards.
    pub stripe: Stripe,
    /// The index of the shard.
    pub index: u8,
}

impl ShardMove {
    /// The shard.
    pub fn shard(&self) -> ShardId {
        self.stripe.shard(self.index.into())
    }

    /// The node that has the shard now, according to metadata.
    pub fn from(&self) -> Option<NodeId> {
        self.stripe.nodes.get(usize::from(self.index)).copied().flatten()
    }
}

/// The progress of repair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairStatus {
    /// Shards that have to be restored or moved.
    pub waiting_shards: u64,
    /// Their size.
    pub waiting_bytes: u64,
    /// How many of them no storage node can take: another node is needed.
    pub homeless_shards: u64,
    /// Stripes that cannot be repaired now, because too few of their shards can be read.
    pub unreadable_stripes: u64,
    /// Whether shards move from fuller storage nodes to emptier ones. They do not count as waiting.
    pub is_rebalancing: bool,
    /// Bytes that still have to move for that.
    pub unbalanced_bytes: u64,
    /// Throughput of restoring and moving shards in the last minute, in bytes per second.
    pub bytes_per_second: u64,
    /// Silent storage nodes, with the seconds until their shards are restored on other nodes.
    pub silent_nodes: Vec<(NodeId, u64)>,
    /// Storage nodes whose shards are stored elsewhere, because they are lost or being drained, with the number of shards
    /// that files still need from them. A node is missing until the leader has counted its shards.
    pub leaving_nodes: Vec<(NodeId, u64)>,
}
