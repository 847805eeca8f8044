//! [`DamageReporter`]: looks up the present nodes of shards that reads could not use. If a shard has moved, later reads
//! ask its new node. Otherwise a damaged or missing shard is reported to metadata.
//!
//! Reads do not wait for this and do not fail because of it. There is one task with a bounded queue. Each shard is
//! looked up once per [`REPEAT_AFTER`]. One that is dropped is looked up when it fails again after that time.

use super::relocated::RelocatedStripes;
use crate::error::Result;
use crate::ids::{NodeId, ShardId, StripeId};
use crate::layout::Stripe;
use crate::recent_map::RecentMap;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::meta::MetaSession;

/// Maximum number of waiting shards. Further ones are dropped.
const QUEUE_MAX: usize = 1024;
/// Shards that are remembered as looked up, at least. Others may be looked up again.
const REMEMBERED: usize = 16 * 1024;
/// Maximum number of shards in one request.
const BATCH_MAX: usize = 256;
/// Pause before a request that would not be full. When a node fails, all machines of a job look up the same shards.
const BATCH_PAUSE: Duration = Duration::from_millis(100);
/// A shard that fails after this time is looked up again. It may have moved or was repaired meanwhile.
const REPEAT_AFTER: Duration = Duration::from_secs(30);

/// A shard that a read could not use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct FailedShard {
    pub(super) shard: ShardId,
    /// The node that was asked. `None` if the client's record of the stripe has no node for this shard.
    pub(super) node: Option<NodeId>,
    /// Whether the node answered that the shard is missing, or sent a damaged one. Otherwise it is unreachable.
    pub(super) is_bad: bool,
}

/// Looks up failed shards in the background. Its task ends when it is dropped.
#[derive(Debug)]
pub(super) struct DamageReporter {
    meta: MetaSession,
    relocated: Arc<RelocatedStripes>,
    /// Until when each shard is not looked up.
    muted: Mutex<RecentMap<FailedShard, Instant, REMEMBERED>>,
    task: Mutex<Option<Task>>,
}

#[derive(Debug)]
struct Task {
    queue: mpsc::Sender<FailedShard>,
    handle: AbortOnDropHandle<()>,
}

impl DamageReporter {
    pub(super) fn new(meta: MetaSession, relocated: Arc<RelocatedStripes>) -> Self {
        DamageReporter { meta, relocated, muted: Mutex::default(), task: Mutex::new(None) }
    }

    /// Queues shards that were not reported recently. Must be called within a runtime.
    pub(super) fn report(&self, shards: impl IntoIterator<Item = FailedShard>) {
        for shard in shards {
            if self.is_new(shard) && self.queue().try_send(shard).is_err() {
                tracing::debug!(shard = %shard.shard, "too many shards fail; this one is not looked up");
            }
        }
    }

    /// Treats a shard as just reported.
    pub(super) fn mute(&self, shard: FailedShard) {
        self.muted.lock().insert(shard, Instant::now() + REPEAT_AFTER);
    }

    pub(super) fn unmute(&self, shard: FailedShard) {
        self.muted.lock().insert(shard, Instant::now());
    }

    fn is_new(&self, shard: FailedShard) -> bool {
        let (mut muted, now) = (self.muted.lock(), Instant::now());
        if muted.get(shard).is_some_and(|until| now < *until) {
            return false;
        }
        muted.insert(shard, now + REPEAT_AFTER);
        true
    }

    /// Returns the queue, and starts the task on first use.
    fn queue(&self) -> mpsc::Sender<FailedShard> {
        let mut task = self.task.lock();
        let running = task.take().filter(|task| !task.handle.is_finished());
        let running = running.unwrap_or_else(|| {
            let (queue, waiting) = mpsc::channel(QUEUE_MAX);
            let handle = tokio::spawn(look_up_all(self.meta.clone(), self.relocated.clone(), waiting));
            Task { queue, handle: AbortOnDropHandle::new(handle) }
        });
        task.insert(running).queue.clone()
    }
}

async fn look_up_all(meta: MetaSession, relocated: Arc<RelocatedStripes>, mut waiting: mpsc::Receiver<FailedShard>) {
    let mut shards = Vec::new();
    while waiting.recv_many(&mut shards, BATCH_MAX).await > 0 {
        if let Err(error) = look_up(&meta, &relocated, &shards).await {
            tracing::warn!(%error, shards = shards.len(), "failed shards could not be looked up or reported");
        }
        if waiting.len() < BATCH_MAX {
            sleep(BATCH_PAUSE).await;
        }
        shards.clear();
    }
}

/// Remembers the new nodes of shards that have moved, and reports the damaged and missing ones among the others. A
/// report names no node, so one about the former node of a shard would condemn the good copy on its new node.
async fn look_up(meta: &MetaSession, relocated: &RelocatedStripes, shards: &[FailedShard]) -> Result<()> {
    let stripes: BTreeSet<StripeId> = shards.iter().map(|failed| failed.shard.stripe).collect();
    let records = meta.stripe_records(stripes.into_iter().collect()).await?;
    let records: BTreeMap<StripeId, Stripe> = records.into_iter().flatten().map(|record| (record.id, record)).collect();
    let mut bad = Vec::new();
    for failed in shards {
        // Without a record, no file uses the stripe.
        let Some(record) = records.get(&failed.shard.stripe) else { continue };
        if record.nodes.get(usize::from(failed.shard.index)) != Some(&failed.node) {
            relocated.insert(record.clone());
        } else if failed.is_bad {
            bad.push(failed.shard);
        }
    }
    if bad.is_empty() { Ok(()) } else { meta.report_shards(bad).await }
}
