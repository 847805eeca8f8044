//! The inventory: compares the shards on this disk with the shards that files need from this node: all after each start,
//! and a part each hour.
//!
//! Metadata learns of missing shards before a client reads them. It also learns of shards that were reported as damaged
//! or missing and are good again, for example after their disk was mounted.

use crate::background::HOURLY_SHARDS;
use crate::engine::{StorageEngine, usable_hash};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use torchfs_core::{NodeId, Result, ShardId, StripeId};
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::{MetaSession, NodeShard};
use tracing::{info, warn};

const COMPARE_EVERY: Duration = Duration::from_secs(3600);

/// Pause after a failure. Metadata may be unreachable or in the middle of an upgrade.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Maximum number of shards in one report.
const REPORT_MAX: usize = 256;

/// Differences that an inventory has reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Differences {
    /// Shards that files need and that are missing here.
    pub(crate) missing: usize,
    /// Good shards that metadata counts as damaged or missing.
    pub(crate) good: usize,
}

/// Runs inventories until dropped.
pub(crate) async fn run(store: Arc<dyn StorageEngine>, meta: MetaSession) {
    let (mut after, mut shards) = (None, usize::MAX);
    loop {
        let pause = match compare_some(&*store, &meta, &mut after, shards).await {
            Ok(Differences { missing, good }) => {
                shards = HOURLY_SHARDS;
                if missing > 0 {
                    warn!(missing, "shards that files need are not in {}", store.root().display());
                }
                if good > 0 {
                    info!(good, "shards reported as damaged or missing are good again");
                }
                COMPARE_EVERY
            }
            Err(error) => {
                warn!(%error, "cannot compare the shards on this node with those that files need; retrying in a minute");
                RETRY_PAUSE
            }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Compares all shards once and reports the differences.
pub(crate) async fn compare(store: &dyn StorageEngine, meta: &MetaSession) -> Result<Differences> {
    compare_some(store, meta, &mut None, usize::MAX).await
}

/// Goes on after a stripe, until so many shards were in pages without a missing one.
async fn compare_some(
    store: &dyn StorageEngine,
    meta: &MetaSession,
    after: &mut Option<StripeId>,
    mut shards_left: usize,
) -> Result<Differences> {
    let mut differences = Differences::default();
    let Some(registration) = store.identity().registration else { return Ok(differences) };
    loop {
        let (page, before) = (meta.node_shards(registration.node, *after).await?, differences.missing);
        for shards in page.chunks(REPORT_MAX) {
            let with = |is_bad: bool| -> Vec<ShardId> {
                shards.iter().filter(|found| found.is_bad == is_bad).map(|found| found.shard).collect()
            };
            let missing = store.missing(with(false)).await?;
            let good = good_shards(store, meta, with(true)).await?;
            differences.missing += missing.len();
            differences.good += good.len();
            if !missing.is_empty() {
                meta.report_shards(missing).await?;
            }
            if !good.is_empty() {
                meta.report_hashes(registration.node, good).await?;
            }
        }
        *after = page.last().map(|last| last.shard.stripe);
        shards_left = shards_left.saturating_sub(if differences.missing == before { page.len() } else { 0 });
        if page.is_empty() || shards_left == 0 {
            return Ok(differences);
        }
    }
}

/// Returns those of the given shards that are good, with their hashes.
async fn good_shards(
    store: &dyn StorageEngine,
    meta: &MetaSession,
    shards: Vec<ShardId>,
) -> Result<Vec<(ShardId, ShardHash)>> {
    let mut good = Vec::new();
    if shards.is_empty() {
        return Ok(good);
    }
    let hashes = meta.shard_hashes(shards.clone()).await?;
    for (shard, hash) in shards.into_iter().zip(hashes) {
        if let Some(found) = usable_hash(store, shard).await?.filter(|found| hash.is_none_or(|hash| hash == *found)) {
            good.push((shard, found));
        }
    }
    Ok(good)
}

/// Returns whether files have shards on `node` that are not reported as damaged or missing.
pub(crate) async fn has_good_shards(meta: &MetaSession, node: NodeId) -> Result<bool> {
    pages(meta, node).try_any(|page| ready(page.iter().any(|shard| !shard.is_bad))).await
}

/// The shards that files have on a node, page by page.
pub(crate) fn pages(meta: &MetaSession, node: NodeId) -> BoxStream<'_, Result<Vec<NodeShard>>> {
    let pages = stream::try_unfold(None, move |after| async move {
        let page = meta.node_shards(node, after).await?;
        Ok(page.last().map(|last| last.shard.stripe).map(|last| (page, Some(last))))
    });
    pages.boxed()
}
