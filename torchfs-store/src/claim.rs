//! Claims: tells metadata that was restored from a backup which shards have moved to this node since the backup.
//!
//! The backup names their former nodes, which have deleted their copies or are gone. The leader accepts such claims until
//! an administrator confirms the restore.

use crate::background::BackgroundWork;
use crate::engine::usable_hash;
use crate::inventory;
use std::collections::BTreeSet;
use std::time::Duration;
use torchfs_core::layout::Stripe;
use torchfs_core::{ErrorKind, NodeId, Result, ShardId, StripeId};
use torchfs_protocol::backoff::Backoff;
use tracing::{info, warn};

/// The low watermark that the leader sends between a restore and its confirmation.
pub(crate) const RESTORED_LOW_WATERMARK: StripeId = StripeId(0);

/// The first and the longest pause between two passes.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Shards whose records are requested at a time.
const SHARDS_AT_ONCE: u32 = 512;

/// Claims the shards that are on this node, and not on the node that metadata names.
impl BackgroundWork {
    /// Runs passes from each restore until its confirmation.
    pub(crate) async fn keep_claiming(mut self) {
        while self.low_watermark.wait_for(|low_watermark| *low_watermark == Some(RESTORED_LOW_WATERMARK)).await.is_ok()
        {
            let mut pauses = Backoff::new(PAUSE_MIN, PAUSE_MAX);
            while *self.low_watermark.borrow() == Some(RESTORED_LOW_WATERMARK) {
                match self.claim_all().await {
                    Ok(0) => {}
                    Ok(shards) => {
                        info!(shards, "reported shards that have moved here since the backup of the metadata")
                    }
                    Err(error) => warn!(%error, "cannot compare the shards with the restored metadata"),
                }
                tokio::time::sleep(pauses.next_pause()).await;
            }
        }
    }

    /// Claims shards, then reports those that have left this node. Returns the number of claimed shards.
    async fn claim_all(&self) -> Result<usize> {
        let (mut claimed, mut after, mut silent) = (0, None, BTreeSet::new());
        loop {
            let page = self.store.list(after, SHARDS_AT_ONCE).await?;
            let Some(last) = page.last() else { break };
            after = Some(last.shard);
            let records = self.meta.stripe_records(page.iter().map(|stat| stat.shard.stripe).collect()).await?;
            for (stat, stripe) in page.iter().zip(records) {
                let Some(stripe) = stripe else { continue };
                claimed += usize::from(self.claim(stat.shard, &stripe, &mut silent).await?);
            }
        }
        inventory::compare(&*self.store, &self.meta).await?;
        Ok(claimed)
    }

    /// Claims a shard if it is good here and its node does not return it. Nodes in `silent` are not asked again.
    async fn claim(&self, shard: ShardId, stripe: &Stripe, silent: &mut BTreeSet<NodeId>) -> Result<bool> {
        let (node, index) = (*self.number.borrow(), usize::from(shard.index));
        let Some(&holder) = stripe.nodes.get(index).filter(|holder| **holder != Some(node)) else {
            return Ok(false);
        };
        if let Some(holder) = holder.filter(|holder| !silent.contains(holder)) {
            let Err(error) = self.stripes.check_shard(stripe, shard.index, 0).await else { return Ok(false) };
            silent.extend(error.kind().is_transient().then_some(holder));
        }
        let _lock = self.lock.read().await;
        let hash = usable_hash(&*self.store, shard).await?;
        if hash.is_none() || stripe.hash(index).is_some_and(|known| Some(known) != hash) {
            return Ok(false);
        }
        match self.meta.move_shard(shard, holder, node).await {
            Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::Conflict) => Ok(false),
            moved => moved.map(|()| true),
        }
    }
}
