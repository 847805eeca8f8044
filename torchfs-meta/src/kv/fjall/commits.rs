//! [`CommitGate`]: keeps half a batch out of snapshots.
//!
//! Each flush and each merge raises the sequence number that fjall's snapshots see, also beyond a batch that is being inserted.

use super::leave_runtime;
use fjall::{Database, OwnedWriteBatch, Snapshot};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

#[derive(Debug)]
pub(super) struct CommitGate {
    committing: Mutex<()>,
    /// All batches with a lower sequence number are complete.
    complete_below: AtomicU64,
}

impl CommitGate {
    pub(super) fn new() -> Self {
        CommitGate { committing: Mutex::new(()), complete_below: u64::MAX.into() }
    }

    pub(super) fn commit(&self, database: &Database, batch: OwnedWriteBatch) -> fjall::Result<()> {
        let _committing = self.committing.lock();
        self.complete_below.store(database.seqno(), SeqCst);
        let committed = batch.commit();
        self.complete_below.store(u64::MAX, SeqCst);
        committed
    }

    /// Waits only for a batch of which the snapshot would see a part.
    pub(super) fn snapshot(&self, database: &Database) -> Snapshot {
        let snapshot = database.snapshot();
        if snapshot.seqno() > self.complete_below.load(SeqCst) {
            leave_runtime(|| drop(self.committing.lock()));
        }
        snapshot
    }
}
