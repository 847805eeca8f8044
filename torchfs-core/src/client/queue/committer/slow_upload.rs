//! What a holder does while the content of a sequence takes long: it reports progress, and notices a revocation.

use crate::client::Client;
use crate::client::queue::ChangeQueue;
use crate::error::{Error, ErrorKind};
use crate::meta::AddedOp;
use crate::settings::SHARD_DEADLINE;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A write fails when its connection has stood still for `SHARD_DEADLINE`. So bytes move if none has failed for longer.
const PROGRESS_AFTER: Duration = SHARD_DEADLINE.saturating_add(CHECK_INTERVAL);

impl ChangeQueue {
    /// Keeps the leader from revoking the delegation while bytes move. Ends if it is revoked all the same: without
    /// storage nodes, the queue would else stay unsaved, and visible.
    pub(super) async fn keep_delegation(&self) -> Error {
        let (mut failures, mut failed_at) = (self.failed_writes(), Instant::now());
        loop {
            sleep(CHECK_INTERVAL).await;
            let delegation = self.state.lock().delegation;
            // A leader of an earlier release cannot tell.
            if matches!(self.namespace.is_delegated(delegation).await, Ok(false)) {
                let message =
                    "the cluster has revoked the delegation, because this machine did not store its changes in time";
                return Error::new(ErrorKind::Stale, message);
            }
            let before = std::mem::replace(&mut failures, self.failed_writes());
            if failures.is_none() || failures != before {
                failed_at = Instant::now();
            } else if failed_at.elapsed() >= PROGRESS_AFTER {
                let empty = AddedOp::Sequence { delegation, steps: Vec::new(), is_last: false };
                // The next check finds the cause of a failure.
                drop(self.namespace.batch(vec![empty.into()]).await);
            }
        }
    }

    /// The number of failed requests to store a shard; `None` when the client is gone.
    fn failed_writes(&self) -> Option<u64> {
        Some(Client::of(self.client.upgrade()?).request_stats().storage_writes.failures)
    }
}
