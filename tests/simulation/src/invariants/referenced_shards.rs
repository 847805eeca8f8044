//! No shard that a file needs is deleted from its node.

use crate::committed::CommittedState;
use std::sync::Arc;
use torchfs_core::{NodeId, ShardId};
use torchfs_protocol::integrity::ShardHash;
use torchfs_simulation::disk::DeletionObserver;
use torchfs_simulation::trace::Trace;

/// Compares each deletion with the metadata. A node may replace a damaged copy.
#[derive(Debug)]
pub struct DeletionCheck {
    pub committed: Arc<CommittedState>,
    pub trace: Arc<Trace>,
}

impl DeletionObserver for DeletionCheck {
    fn before_deletion(&self, own: NodeId, shard: ShardId, hash: Option<ShardHash>) {
        let Some(stripe) = self.committed.stripe(shard.stripe) else { return };
        let index = usize::from(shard.index);
        let is_good = hash.is_some() && hash == stripe.hash(index);
        if is_good && stripe.nodes.get(index).copied().flatten() == Some(own) {
            self.trace.violation(&format!("storage node {own} deletes shard {shard}, which files need"));
        }
    }
}
