//! Garbage collection: deletes shards that no file needs from this node.
//!
//! - Shards of stripes that were written and never committed, because the client died first. Only stripes below the
//!   low watermark are examined. The metadata cluster refuses any commit that names one of them, so a stripe that no file
//!   names now stays unnamed.
//! - Copies of shards that have moved to another node, or that their writer sent to two nodes. The other node must
//!   confirm that it has the shard.

use crate::background::{BackgroundWork, HOURLY_SHARDS};
use crate::claim::RESTORED_LOW_WATERMARK;
use crate::heartbeat::delete_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_core::{Error, ErrorKind, Result, ShardId, StripeId};
use torchfs_protocol::meta::{MetaQuery, MetaSession, QueryReply};
use torchfs_protocol::settings::LIST_ENTRIES_MAX;
use tracing::{info, warn};

/// Garbage only costs space.
const COLLECT_EVERY: Duration = Duration::from_secs(3600);

/// How often the node asks the leader for its orders.
const ORDERS_INTERVAL: Duration = Duration::from_secs(5);

/// Stripes whose records are requested at a time.
const STRIPES_AT_ONCE: usize = 512;

/// Deletes shards that no file needs.
impl BackgroundWork {
    /// Runs a collection every hour. Only the first one examines all shards.
    pub(crate) async fn keep_collecting(self) {
        let (mut after, mut shards) = (None, usize::MAX);
        loop {
            tokio::time::sleep(COLLECT_EVERY).await;
            match self.collect_some(&mut after, std::mem::replace(&mut shards, HOURLY_SHARDS)).await {
                Ok(0) => {}
                Ok(shards) => info!(shards, "deleted shards that no file needs from this node"),
                Err(error) => warn!(%error, "cannot collect garbage; retrying in an hour"),
            }
        }
    }

    /// Takes the rate of repair from the leader, and deletes the old copies of the shards that it has moved.
    pub(crate) async fn follow_orders(self) {
        loop {
            let followed = async {
                let orders = self.meta.node_orders(self.store.identity().uuid).await?;
                self.rate.set_for_repair(orders.repair_bytes_per_second);
                self.delete_moved(if self.deletion_low_watermark().is_some() { &orders.moved } else { &[] }).await
            };
            if let Err(error) = followed.await {
                tracing::debug!(%error, "cannot follow the orders of the leader");
            }
            tokio::time::sleep(ORDERS_INTERVAL).await;
        }
    }

    /// The low watermark; `None` while nothing may be deleted.
    fn deletion_low_watermark(&self) -> Option<StripeId> {
        self.low_watermark.borrow().filter(|low_watermark| *low_watermark != RESTORED_LOW_WATERMARK)
    }

    /// Deletes shards of abandoned stripes below the low watermark, and copies of moved shards. Then removes empty
    /// directories. Returns the number of deleted shards.
    pub(crate) async fn collect(&self) -> Result<usize> {
        self.collect_some(&mut None, usize::MAX).await
    }

    /// Goes on after a shard, until so many were in pages without garbage.
    async fn collect_some(&self, after: &mut Option<ShardId>, mut shards_left: usize) -> Result<usize> {
        let Some(low_watermark) = self.deletion_low_watermark() else { return Ok(0) };
        let mut deleted = 0;
        while shards_left > 0 {
            let page = self.store.list(*after, LIST_ENTRIES_MAX as u32).await?;
            *after = page.last().map(|last| last.shard);
            if page.is_empty() {
                self.store.remove_empty_groups().await?;
                break;
            }
            let shards: Vec<ShardId> = page.iter().map(|stat| stat.shard).collect();
            let old = shards.iter().copied().take_while(|shard| shard.stripe < low_watermark).collect();
            match self.delete_abandoned(old).await? + self.delete_moved(&shards).await? {
                0 => shards_left = shards_left.saturating_sub(shards.len()),
                some => deleted += some,
            }
        }
        Ok(deleted)
    }

    async fn delete_abandoned(&self, old: Vec<ShardId>) -> Result<usize> {
        if old.is_empty() {
            return Ok(0);
        }
        let abandoned = abandoned(&self.meta, &old).await?;
        let shards = old.into_iter().filter(|shard| abandoned.contains(&shard.stripe)).collect();
        Ok(delete_all(self.store.clone(), shards).await.len())
    }

    /// Deletes shards that another node has now.
    async fn delete_moved(&self, shards: &[ShardId]) -> Result<usize> {
        let (node, mut deleted, mut silent) = (*self.number.borrow(), 0, BTreeSet::new());
        for some in shards.chunks(STRIPES_AT_ONCE) {
            // Repairs wait for the lock, so it is released after some shards.
            let _lock = loop {
                let mut lock = self.lock.write().await;
                let Some(until) = lock.get_mut().filter(|until| *until > Instant::now()) else { break lock };
                drop(lock);
                tokio::time::sleep_until(until).await;
            };
            let (stripes, mut moved) = (some.iter().map(|shard| shard.stripe).collect(), Vec::new());
            for (shard, stripe) in some.iter().zip(self.meta.stripe_records(stripes).await?) {
                let Some(stripe) = stripe else { continue };
                let Some(holder) = stripe.nodes.get(usize::from(shard.index)).copied().flatten() else { continue };
                if holder == node || silent.contains(&holder) {
                    continue;
                }
                match self.stripes.check_shard(&stripe, shard.index, 0).await {
                    Ok(()) => moved.push(*shard),
                    // Each further request to this node would wait for its deadline too.
                    Err(error) if error.kind().is_transient() => drop(silent.insert(holder)),
                    Err(error) => {
                        warn!(%shard, %error, "the new node is missing a moved shard; keeping the local copy")
                    }
                }
            }
            deleted += delete_all(self.store.clone(), moved).await.len();
        }
        Ok(deleted)
    }
}

async fn abandoned(meta: &MetaSession, shards: &[ShardId]) -> Result<BTreeSet<StripeId>> {
    let stripes: BTreeSet<StripeId> = shards.iter().map(|shard| shard.stripe).collect();
    match meta.store().query(MetaQuery::Abandoned(stripes.into_iter().collect())).await? {
        QueryReply::Stripes(stripes) => Ok(stripes.into_iter().collect()),
        other => Err(Error::new(
            ErrorKind::Protocol,
            format!("unexpected response of metadata to a query for stripes: {other:?}"),
        )),
    }
}
