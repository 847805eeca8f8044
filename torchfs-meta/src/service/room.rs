//! Tells writers whether the storage nodes have space, before they have sent anything.

use super::{MetadataServer, SHARD_OVERHEAD_BYTES};
use crate::state;
use torchfs_protocol::layout::{Profile, StripeShape};
use torchfs_protocol::meta::{Allocate, StorageRoom};
use torchfs_protocol::settings::SHARD_BYTES_MAX;
use torchfs_protocol::{Error, ErrorKind, Result};

/// Storage is short when the nodes have no space for so many shards of the largest size.
const SPARE_SHARDS: u32 = 16;

impl MetadataServer {
    /// Judges as an allocation does, and reserves nothing.
    ///
    /// # Errors
    /// `NoSpace` if a stripe with so many bytes does not fit, and no deleted data gives way.
    pub(super) async fn storage_room(&self, term: u64, profile: Profile, bytes: u64) -> Result<StorageRoom> {
        let profile = profile.checked()?;
        let shape = StripeShape::for_content(profile, bytes.clamp(1, profile.stripe_bytes_max()));
        // A small stripe has fewer data shards.
        let stored = Profile { data: shape.stored_shards().count() as u8 - profile.parity, ..profile };
        let nodes = state::nodes(&*self.state.view()?)?;
        let lacks = |profile, shard_bytes| {
            let request = Allocate { profile, stripes: 1, shard_bytes, avoid: Vec::new() };
            self.node_tracker.lock().for_term(term).is_full(&nodes, &request)
        };
        if lacks(stored, shape.shard_bytes + SHARD_OVERHEAD_BYTES) {
            let full = || Error::new(ErrorKind::NoSpace, "the storage nodes are full");
            return self.note_refused_write().await?.then_some(StorageRoom::BeingFreed).ok_or_else(full);
        }
        Ok(if lacks(profile, SPARE_SHARDS * SHARD_BYTES_MAX as u32) { StorageRoom::Short } else { StorageRoom::Ample })
    }
}
