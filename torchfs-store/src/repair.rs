//! Repair: stores the shards that the leader assigns to this node.
//!
//! The node reads a shard from its present node, or restores it from k others. It reports the shard to metadata only when
//! the shard is durable here.

use crate::background::BackgroundWork;
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_core::layout::Stripe;
use torchfs_core::{ErrorKind, NodeId, Result};
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::ShardMove;
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use tracing::{debug, info, warn};

/// Pause after the answer that there is nothing to repair.
const IDLE_PAUSE: Duration = Duration::from_secs(2);

/// Maximum pause after metadata did not answer.
const FAILURE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// After this time, a change that metadata has not answered can no longer take effect: another leader leads by then.
const UNCERTAIN_PAUSE: Duration = Duration::from_secs(60);

/// Shards that are restored at the same time.
const MOVES_AT_ONCE: usize = 4;

/// Stores assigned shards.
impl BackgroundWork {
    /// Repairs until dropped.
    pub(crate) async fn keep_repairing(self) {
        let first_pauses = Backoff::new(IDLE_PAUSE, FAILURE_PAUSE_MAX);
        let mut pauses = first_pauses;
        loop {
            let repaired = self.repair_next().await;
            if repaired.is_ok() {
                pauses = first_pauses;
            }
            match repaired {
                Ok(0) => tokio::time::sleep(IDLE_PAUSE).await,
                Ok(shards) => info!(shards, "restored or moved shards to this node"),
                Err(error) => {
                    debug!(%error, "cannot ask metadata for shards to repair");
                    tokio::time::sleep(pauses.next_pause()).await;
                }
            }
        }
    }

    /// Stores the next assigned shards. Returns how many were assigned. Metadata assigns failed ones again later.
    pub(crate) async fn repair_next(&self) -> Result<usize> {
        let node = *self.number.borrow();
        let moves = self.meta.shard_moves(node).await?;
        let count = moves.len();
        let repairs = moves.into_iter().map(|next| async move {
            let shard = next.shard();
            match self.repair_shard(next, node).await {
                Ok(()) => {}
                // The copy here is deleted later: see `gc`.
                Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::Conflict) => {
                    debug!(%shard, %error, "a restored shard is not needed any more");
                }
                Err(error) => warn!(%shard, %error, "cannot restore a shard; will retry"),
            }
        });
        futures::stream::iter(repairs).buffer_unordered(MOVES_AT_ONCE).collect::<()>().await;
        Ok(count)
    }

    /// Parity that was wrong when it was hashed cannot be restored, or metadata refuses it because a scrub has reported it.
    /// This node then reports the hash that it finds right, and tries again.
    async fn repair_shard(&self, next: ShardMove, node: NodeId) -> Result<()> {
        let is_parity = next.index >= next.stripe.shape.profile.data;
        let failure = match self.store_shard(next.clone(), node).await {
            Err(error) if is_parity && error.kind() == ErrorKind::Corrupt => error,
            stored => return stored,
        };

        let shard = next.shard();
        let right = self.stripes.right_parity(&next.stripe).await?.unwrap_or_default();
        let Some(&(_, hash)) = right.iter().find(|(parity, _)| *parity == shard) else { return Err(failure) };
        self.meta.maintain(MaintenanceOp::ClaimParity { node, shard, hash: Some(hash) }).await?;
        let record = self.meta.stripe_records(vec![shard.stripe]).await?.pop().flatten();
        let Some(record) = record.filter(|record| record.hash(shard.index.into()) == Some(hash)) else {
            return Err(failure);
        };
        let stripe = Stripe { hashes: record.hashes, ..next.stripe };
        self.store_shard(ShardMove { stripe, ..next }, node).await
    }

    async fn store_shard(&self, next: ShardMove, node: NodeId) -> Result<()> {
        let (shard, from, index) = (next.shard(), next.from(), next.index);
        self.rate.admit_repair(next.stripe.shape.shard_len(index.into())).await;
        let stripe = Arc::new(next.stripe);
        let bytes = self.stripes.read_replacement(&stripe, index).await?;
        let checksums = block_checksums(&bytes);
        // Unknown if no node could take the shard when its file was written.
        let new_hash = stripe.hash(index.into()).is_none().then(|| ShardHash::of(&bytes));
        let uncertain_until = self.lock.read().await;
        match self.store.put(shard, bytes.clone().into(), checksums.clone()).await {
            // The file here has other bytes with matching checksums. The hash in metadata shows which are right.
            Err(error) if error.kind() == ErrorKind::Exists && stripe.hash(index.into()).is_some() => {
                self.store.delete(vec![shard]).await?;
                self.store.put(shard, bytes.into(), checksums).await?;
            }
            result => result?,
        }
        let moved = self.meta.move_shard(shard, from, node).await;
        if moved.as_ref().is_err_and(|error| error.kind().is_transient()) {
            // The change may still be made, and the present node would then delete its copy. So no copy is deleted here
            // meanwhile. Even a refusal may answer the second attempt of a request. Repair continues.
            *uncertain_until.lock() = Some(Instant::now() + UNCERTAIN_PAUSE);
        }
        moved?;
        if let Some(hash) = new_hash
            && let Err(error) = self.meta.report_hashes(node, vec![(shard, hash)]).await
        {
            debug!(%shard, %error, "the next scrub reports the hash of a restored shard");
        }
        Ok(())
    }
}
