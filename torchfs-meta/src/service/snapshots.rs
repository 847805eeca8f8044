//! The leader as the host of the work on snapshots.

use super::MetadataServer;
use crate::kv::KvRead;
use crate::state::{BlockingDelegation, SnapshotHost, run_snapshot_work};
use async_trait::async_trait;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::meta::{FeatureAnswer, MetaOp, SnapshotAnswer, SnapshotState};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::{Error, ErrorKind, Result};
use tracing::debug;

/// Time between two looks for work.
const WORK_INTERVAL: Duration = Duration::from_millis(100);

/// A step without an answer makes all builds start again. So it is repeated for this time, unless another node leads.
const STEP_DEADLINE: Duration = Duration::from_secs(60);
const STEP_RETRY_PAUSE: Duration = Duration::from_millis(20);

impl MetadataServer {
    /// Builds and removes snapshots while this node leads, until dropped.
    pub(crate) async fn work_on_snapshots(self: Arc<Self>) {
        loop {
            sleep(WORK_INTERVAL).await;
            if self.consensus.leading().is_some()
                && let Err(error) = run_snapshot_work(&*self).await
            {
                debug!(%error, "the work on snapshots is postponed");
            }
        }
    }

    /// If a snapshot is ready, waits until no client's cache can lack its name.
    pub(super) async fn announce_if_ready(&self, term: u64, answer: &FeatureAnswer) -> Result<(), MetaFault> {
        if let FeatureAnswer::Snapshots(SnapshotAnswer::Snapshots(found)) = answer
            && found.iter().any(|snapshot| snapshot.state == SnapshotState::Ready)
        {
            // The state has a change a moment before the feed. A barrier ends after both.
            self.read_barrier().await?;
            self.leases.leads(term);
            self.leases.seen_by_all(self.state.feed().last_change()).await;
        }
        Ok(())
    }
}

fn error_of(fault: MetaFault) -> Error {
    match fault {
        MetaFault::NotLeader(_) => Error::new(ErrorKind::Unavailable, "no quorum follows this metadata node"),
        MetaFault::Failed(error) => error,
    }
}

#[async_trait]
impl SnapshotHost for MetadataServer {
    fn present_view(&self) -> Result<Box<dyn KvRead>> {
        self.state.view()
    }

    async fn propose(&self, op: MetaOp) -> Result<()> {
        let (request, end) = (self.proposer.open(op), Instant::now() + STEP_DEADLINE);
        loop {
            let fault = match self.skip_numbers().await {
                Ok(()) => match request.propose().await {
                    Err(MetaFault::Failed(error)) if error.kind() != ErrorKind::Timeout => return Err(error),
                    // A leader also answers `NotLeader` while its followers are late, as when their disks are busy.
                    Err(fault) => fault,
                    Ok(_) => return Ok(()),
                },
                Err(fault) => fault,
            };
            let is_replaced = self.consensus.leader().is_some_and(|leader| leader != self.consensus.id());
            if is_replaced || Instant::now() >= end {
                return Err(error_of(fault));
            }
            sleep(STEP_RETRY_PAUSE).await;
        }
    }

    async fn ask_to_return(&self, blocking: BlockingDelegation) -> Result<()> {
        self.begin_recall(blocking).await.map_err(error_of)
    }

    fn spool_directory(&self) -> PathBuf {
        self.state.snapshot_directory().to_owned()
    }

    fn is_metadata_full(&self) -> bool {
        self.consensus.is_disk_short()
    }

    fn is_storage_full(&self) -> Result<bool> {
        self.consensus.leading().map_or(Ok(false), |term| Ok(self.does_write_wait(term)? || self.is_nearly_full(term)?))
    }
}
