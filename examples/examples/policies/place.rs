//! A [`PlacementPolicy`] that looks only at space. The default one spreads its shards over failure domains.

use torchfs_core::NodeId;
use torchfs_core::placement::{Candidate, LeastLoaded, PlacementPolicy, Placing};

#[derive(Debug)]
pub struct IgnoreRequests;

impl PlacementPolicy for IgnoreRequests {
    fn place(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        let idle: Vec<_> = nodes.iter().map(|node| Candidate { requests: 0, ..node.clone() }).collect();
        LeastLoaded.place(&idle, placing)
    }
}
