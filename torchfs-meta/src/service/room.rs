//! Tells writers whether the storage nodes have space, before they have sent anything.

use super::{MetadataServer, SHARD_OVERHEAD_BYTES};
use crate::state;
use torchfs_protocol::layout::{Profile, StripeShape};
use torchfs_protocol::meta::{Allocate, NodeRecord, StorageRoom};
use torchfs_protocol::placement::Candidate;
use torchfs_protocol::settings::SHARD_BYTES_MAX;
use torchfs_protocol::{Error, ErrorKind, Result};

/// Storage is short when the nodes have no space for so many shards of the largest size.
const SPARE_SHARDS: u32 = 16;

impl MetadataServer {
    /// Judges as an allocation does, and reserves nothing.
    /// Fails with `NoSpace` if a stripe with so many bytes does not fit, and no deleted data is reclaimed.
    pub(super) async fn storage_room(&self, term: u64, profile: Profile, bytes: u64) -> Result<StorageRoom> {
        let profile = profile.checked()?;
        let shape = StripeShape::for_content(profile, bytes.clamp(1, profile.stripe_bytes_max()));
        // A small stripe has fewer data shards.
        let stored = Profile { data: shape.stored_shards().count() as u8 - profile.parity, ..profile };
        let nodes = state::nodes(&*self.state.view()?)?;
        let request = |profile, shard_bytes| Allocate { profile, stripes: 1, shard_bytes, avoid: Vec::new() };
        let lacks = |request: &Allocate| self.node_tracker.lock().for_term(term).is_full(&nodes, request);
        let needed = request(stored, shape.shard_bytes + SHARD_OVERHEAD_BYTES);
        if lacks(&needed) {
            if self.note_refused_write(needed).await? {
                return Ok(StorageRoom::BeingFreed);
            }
            self.blame_backup()?;
            return Err(Error::new(ErrorKind::NoSpace, "the storage nodes are full"));
        }
        let is_short = lacks(&request(profile, SPARE_SHARDS * SHARD_BYTES_MAX as u32));
        Ok(if is_short { StorageRoom::Short } else { StorageRoom::Ample })
    }

    /// The content that fits with the full redundancy of a code.
    pub(super) fn writable_bytes(&self, term: u64, profile: Profile) -> Result<Option<u64>> {
        let (nodes, machines) = self.located_nodes(term)?;
        Ok(machines.topology.writable_bytes(&self.writable_nodes(term, &nodes), profile.checked()?))
    }

    /// The nodes that take shards, with the free space that they have reported.
    pub(super) fn writable_nodes(&self, term: u64, nodes: &[NodeRecord]) -> Vec<Candidate> {
        let mut nodes = self.node_tracker.lock().for_term(term).as_reported(nodes);
        nodes.retain(|node| node.capacity_bytes > 0);
        nodes
    }
}
