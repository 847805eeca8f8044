//! Keeps the delegation alive during a slow upload of a sequence's content.
//!
//! The leader revokes a recalled delegation whose holder makes no progress. So the client sends an empty sequence as a
//! heartbeat while bytes are being transferred. It also polls for a revocation, which aborts the upload.

use crate::client::write_back::ChangeQueue;
use crate::error::{Error, ErrorKind};
use std::time::Duration;
use tokio::time::sleep;
use torchfs_protocol::meta::DeferredOp;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl ChangeQueue {
    /// Keeps the leader from revoking the delegation while bytes move. Ends if it is revoked all the same: without
    /// storage nodes, the queue would else stay unsaved, and visible.
    pub(super) async fn keep_delegation(&self) -> Error {
        loop {
            sleep(CHECK_INTERVAL).await;
            let delegation = self.state.lock().delegation;
            if matches!(self.session.is_delegated(delegation).await, Ok(false)) {
                let message =
                    "the cluster has revoked the delegation, because this machine did not store its changes in time";
                return Error::new(ErrorKind::Stale, message);
            }
            // After a failed attempt, bytes that reach only some of the nodes are no progress.
            if self.retry_timeout.storage_outage().is_none()
                && self.stripes.has_moved_bytes_within(CHECK_INTERVAL).await
            {
                let empty = DeferredOp::Sequence { delegation, steps: Vec::new(), is_last: false };
                // The next check finds the cause of a failure.
                drop(self.session.batch(vec![empty.into()]).await);
            }
        }
    }
}
