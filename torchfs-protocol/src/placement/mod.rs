//! [`PlacementPolicy`]: chooses the nodes for the shards of a new stripe. A pure decision over a view of the nodes.

#[cfg(any(test, feature = "test-util"))]
pub mod conformance;
mod domain;
mod least_loaded;
mod spread;

pub use domain::{FailureDomain, LEVELS};
pub use least_loaded::LeastLoaded;
pub use spread::stable_hash;

use crate::ids::NodeId;
use std::fmt::Debug;

/// A node as a policy sees it. Policies see only nodes that accept writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Its number.
    pub node: NodeId,
    /// Its failure domain. Nodes on one machine have the same `host`, which need not be that of their labels.
    pub domain: FailureDomain,
    /// Bytes that it may use.
    pub capacity_bytes: u64,
    /// Bytes that it uses, including allocations that it has not reported yet.
    pub used_bytes: u64,
    /// Requests in progress.
    pub requests: u32,
}

impl Candidate {
    /// Free bytes.
    pub fn free_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.used_bytes)
    }
}

/// The stripe to place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placing {
    /// Number of shards: k+m.
    pub shards: usize,
    /// Maximum size of a shard. Nodes with less free space are not chosen.
    pub shard_bytes: u64,
    /// The stripe's number. It varies the choice between stripes, and is the key for hashing policies.
    pub key: u64,
}

/// Chooses the nodes for the shards of a stripe.
///
/// # Contract for implementors
/// - Pure: the answer depends only on the arguments.
/// - No node is named twice, and none without space.
/// - The first `placing.shards` nodes (or all, if there are fewer) get the shards. They lie in failure domains as
///   evenly as possible, widest level first: no domain gets a second shard where another could take its first.
/// - All other nodes with space follow as spares.
///
/// The leader passes over nodes that would exceed the limits of the cluster's tolerance. With [`LeastLoaded`], it spreads
/// shards only as far as that tolerance needs, and by free space beyond that.
///
/// The suite in `conformance` runs against every implementation.
pub trait PlacementPolicy: Debug + Send + Sync {
    /// Returns the nodes in order of preference.
    fn place(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId>;

    /// As [`PlacementPolicy::place`], for nodes that the caller lets take turns: between equal nodes, the earlier one in
    /// `nodes` should win. By default, the order is ignored.
    fn place_in_turn(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        self.place(nodes, placing)
    }

    /// Whether the leader asks for the order alone, with no shards to spread.
    fn leaves_spreading_to_leader(&self) -> bool {
        false
    }
}
