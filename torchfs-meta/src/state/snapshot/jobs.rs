//! [`SnapshotJobs`]: the snapshots that the leader has to work on.

use crate::state::frozen::{self, SnapshotRecord};
use crate::state::keys;
use crate::state::tx::{Tx, TxResult, broken};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use torchfs_protocol::{Error, InodeId};

/// Builds come first, because clients wait for them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SnapshotJobs {
    /// Only the first one has a tree. If its build was given up, it stays until the tree is removed: no other snapshot may
    /// share a file that is copied in part.
    pub builds: VecDeque<u64>,
    pub removals: VecDeque<u64>,
    /// The latest failures, for clients that wait.
    pub failures: VecDeque<FailedSnapshot>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FailedSnapshot {
    pub number: u64,
    pub source: InodeId,
    pub parent: InodeId,
    pub error: Error,
}

impl SnapshotJobs {
    pub(super) fn read(tx: &Tx<'_>) -> TxResult<Self> {
        Ok(tx.get(&keys::snapshot_jobs())?.unwrap_or_default())
    }

    pub(super) fn write(&self, tx: &mut Tx<'_>) -> TxResult<()> {
        tx.put(keys::snapshot_jobs(), self)
    }

    pub(super) fn next(&self) -> Option<u64> {
        self.builds.front().or(self.removals.front()).copied()
    }
}

/// The record of a snapshot that a job names.
pub(super) fn record(tx: &Tx<'_>, number: u64) -> TxResult<SnapshotRecord> {
    frozen::snapshot(tx, number)?.map_or_else(|| broken(format!("snapshot {number} is named and not there")), Ok)
}
