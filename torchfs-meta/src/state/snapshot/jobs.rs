//! [`SnapshotJobs`]: the snapshots that the leader has to work on.

use crate::kv::KvRead;
use crate::state::frozen::{self, SnapshotPhase, SnapshotRecord};
use crate::state::keys;
use crate::state::tx::{Tx, TxResult, broken};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use torchfs_protocol::meta::Name;
use torchfs_protocol::{Error, InodeId, Result};

/// In the order of their requests.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SnapshotJobs {
    /// Only the first one of each token has a tree. Below format level 10, only the first of all has one, and stays
    /// after its failure until the tree is removed.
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

    /// The only job that may advance below format level 10.
    pub(super) fn next(&self) -> Option<u64> {
        self.builds.front().or(self.removals.front()).copied()
    }

    /// The build that will get a name.
    pub(super) fn build_for(&self, tx: &Tx<'_>, location: (InodeId, &Name)) -> TxResult<Option<u64>> {
        for &number in &self.builds {
            let record = record(tx, number)?;
            let has_failed = matches!(record.phase, SnapshotPhase::Clearing { is_repeated: false, .. });
            if (record.parent, &record.name) == location && !has_failed {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }
}

/// The numbers of the snapshots whose removal has not ended.
pub(crate) fn snapshots_being_removed(view: &dyn KvRead) -> Result<Vec<u64>> {
    Ok(SnapshotJobs::read(&Tx::new(view))?.removals.into())
}

/// The record of a snapshot that a job names.
pub(super) fn record(tx: &Tx<'_>, number: u64) -> TxResult<SnapshotRecord> {
    frozen::snapshot(tx, number)?.map_or_else(|| broken(format!("snapshot {number} is named and not there")), Ok)
}
