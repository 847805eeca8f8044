//! [`VerdictFacts`]: the one rule for whether files are safe. `torchfs status` and the leader's metric both apply it.

use super::health::MetaHealth;
use super::maintenance::reserve_bytes;
use super::types::{NodeLoad, NodeState, Status};
use crate::layout::Profile;
use crate::settings::BLOCK_BYTES;

/// Minimum number of storage nodes for writing any content.
pub const WRITING_NODES_MIN: usize = 2;

/// What the verdict on a cluster depends on.
#[derive(Clone, Copy, Debug)]
pub struct VerdictFacts<'a> {
    /// Of its totals, only the degraded stripes count. They include all stripes with a bad shard.
    pub status: &'a Status,
    /// The erasure code of the root directory.
    pub profile: Profile,
    /// The metadata nodes that answered the leader.
    pub metas: &'a [MetaHealth],
    /// Whether a stripe cannot be read until more storage nodes are up.
    pub has_unavailable_stripes: bool,
    /// Whether a stripe cannot be restored.
    pub has_lost_stripes: bool,
}

impl VerdictFacts<'_> {
    /// The verdict as a number: 0 healthy, 1 at risk, 2 unavailable, 3 data loss.
    pub fn severity(&self) -> u8 {
        match (self.has_lost_stripes, self.has_unavailable_stripes) {
            (true, _) => 3,
            (false, true) => 2,
            (false, false) => u8::from(self.is_at_risk()),
        }
    }

    /// The verdict if so many whole stripes have too many shards on one machine or rack.
    pub fn severity_with(&self, crowded_stripes: u64) -> u8 {
        self.severity().max(u8::from(crowded_stripes > 0))
    }

    /// `torchfs status` has a sentence for each of these cases.
    fn is_at_risk(&self) -> bool {
        let Status { metas, stores, degraded_stripes, .. } = self.status;
        *degraded_stripes > 0
            || metas.iter().any(|meta| matches!(meta.state.as_str(), "down" | "joining" | "learner" | "outdated"))
            || self.metas.iter().any(|meta| meta.damage.is_some())
            || stores.iter().filter(|store| store.record.state == NodeState::Up).count() < self.profile.shards()
            || !loads_without_room(self.status).is_empty()
    }
}

/// The loads of the full storage nodes, if enough nodes are up and yet not even a small file can be written.
pub fn loads_without_room(status: &Status) -> Vec<NodeLoad> {
    let up = status.stores.iter().filter(|store| store.record.state == NodeState::Up);
    let is_full = |load: &NodeLoad| {
        load.capacity_bytes.saturating_sub(load.used_bytes) < BLOCK_BYTES as u64 + reserve_bytes(load.capacity_bytes)
    };
    let full: Vec<NodeLoad> = up.clone().filter_map(|store| store.load).filter(is_full).collect();
    let up = up.count();
    if up >= WRITING_NODES_MIN && up - full.len() < WRITING_NODES_MIN { full } else { Vec::new() }
}
