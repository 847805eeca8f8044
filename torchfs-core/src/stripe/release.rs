//! [`ReleaseQueue`]: tells metadata which stripes a client with a scope will not commit.
//!
//! Such a client cannot delete shards, and each stripe counts for its token from the allocation on. So every allocation
//! that is not committed must end here. What gets lost expires in the cluster.

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, StripeId};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::meta::{
    ALLOCATION_OP_STRIPES_MAX, Allocate, Allocation, AllocationOp, FeatureOp, MetaSession, ReleaseCause,
};
use torchfs_protocol::settings::{HEARTBEAT_INTERVAL, META_DEADLINE, OPEN_FILES_EXPIRY};
use torchfs_protocol::shard::ShardStores;

/// Maximum number of stripes that wait. Further ones are left to expire.
const QUEUED_MAX: usize = 1 << 20;

/// Sends releases in the background, one request at a time.
#[derive(Debug)]
pub(super) struct ReleaseQueue {
    meta: MetaSession,
    stores: Arc<dyn ShardStores>,
    /// `Some` while a task sends.
    queued: Mutex<Option<VecDeque<(StripeId, ReleaseCause)>>>,
    tasks: TaskTracker,
}

/// A stripe of which no shard was sent. Dropping it releases the stripe.
#[derive(Debug)]
pub(super) struct UnusedStripe {
    id: StripeId,
    pub nodes: Vec<NodeId>,
    releases: Option<Arc<ReleaseQueue>>,
}

impl UnusedStripe {
    /// The caller takes over the duty to release the stripe.
    pub fn into_id(mut self) -> StripeId {
        self.releases = None;
        self.id
    }
}

impl Drop for UnusedStripe {
    fn drop(&mut self) {
        if let Some(releases) = &self.releases {
            releases.push([self.id], ReleaseCause::Unused);
        }
    }
}

impl ReleaseQueue {
    pub fn new(meta: MetaSession, stores: Arc<dyn ShardStores>) -> Arc<Self> {
        Arc::new(ReleaseQueue { meta, stores, queued: Mutex::default(), tasks: TaskTracker::new() })
    }

    /// Allocates stripes. If the caller does not wait for them, they are released.
    pub async fn allocate(self: &Arc<Self>, request: Allocate) -> Result<Vec<UnusedStripe>> {
        let releases = self.clone();
        let allocate = async move {
            let unused =
                |Allocation { stripe, nodes }| UnusedStripe { id: stripe, nodes, releases: Some(releases.clone()) };
            Ok(releases.meta.allocate(request).await?.into_iter().map(unused).collect())
        };
        if !self.stores.is_scoped() {
            return allocate.await;
        }
        let allocated = self.tasks.spawn(allocate).await;
        allocated.map_err(|error| Error::caused(ErrorKind::Cancelled, "allocate a stripe", error))?
    }

    /// Releases stripes. It does nothing for a client without a scope.
    pub fn push(self: &Arc<Self>, stripes: impl IntoIterator<Item = StripeId>, cause: ReleaseCause) {
        if !self.stores.is_scoped() {
            return;
        }
        let _entered = self.meta.home().enter();
        let Ok(runtime) = Handle::try_current() else { return };
        let is_idle = {
            let mut queued = self.queued.lock();
            let is_idle = queued.is_none();
            let queued = queued.get_or_insert_default();
            queued.extend(stripes.into_iter().take(QUEUED_MAX - queued.len()).map(|stripe| (stripe, cause)));
            is_idle
        };
        if is_idle {
            self.tasks.spawn_on(self.clone().send_all(), &runtime);
        }
    }

    /// Gives up a stripe when its shards have arrived or failed. A shard that arrived after the deletion would stay.
    pub fn give_up_after(self: &Arc<Self>, stripe: StripeId, sends: impl Future<Output = ()> + Send + 'static) {
        let releases = self.clone();
        self.tasks.spawn(async move {
            sends.await;
            releases.push([stripe], ReleaseCause::GivenUp);
        });
    }

    /// Waits until everything is sent.
    pub async fn settle(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    async fn send_all(self: Arc<Self>) {
        // A refused write-back queue must not stop this.
        let meta = self.meta.below_layer();
        while let Some(stripes) = self.next_batch() {
            let op = FeatureOp::Allocation(AllocationOp::Release(stripes));
            let (began, mut pauses) = (Instant::now(), Backoff::new(HEARTBEAT_INTERVAL, META_DEADLINE));
            while let Err(error) = meta.apply(op.clone().into()).await {
                if !error.kind().is_transient() || began.elapsed() >= OPEN_FILES_EXPIRY {
                    tracing::debug!(%error, "uncommitted stripes are left to expire");
                    break;
                }
                tokio::time::sleep(pauses.next_pause()).await;
            }
        }
    }

    fn next_batch(&self) -> Option<Vec<(StripeId, ReleaseCause)>> {
        let mut queued = self.queued.lock();
        queued.take_if(|queued| queued.is_empty());
        queued.as_mut().map(|queued| queued.drain(..queued.len().min(ALLOCATION_OP_STRIPES_MAX)).collect())
    }
}
