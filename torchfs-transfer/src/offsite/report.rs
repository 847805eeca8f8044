//! [`SnapshotSyncReport`]: the result of exporting or receiving a snapshot.

use crate::sync::report::SyncReport;
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::meta::SnapshotInfo;

/// A transfer stops after so many damaged files.
const DAMAGED_FILES_MAX: usize = 1000;

/// The result of [`export_snapshot`](crate::export_snapshot) and [`receive_snapshot`](crate::receive_snapshot).
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct SnapshotSyncReport {
    /// What was transferred and deleted. If an entry has failed, no manifest or snapshot was made.
    pub sync: SyncReport,
    /// Files that were not transferred, because they share the data of the target's latest snapshot.
    pub shared_files: u64,
    /// Their sizes.
    pub shared_bytes: u64,
    /// The digest of the complete export or snapshot, in hexadecimal. `None` after a failure or a dry run.
    pub digest: Option<String>,
    /// The snapshot that was received.
    pub snapshot: Option<SnapshotInfo>,
}

/// Lets a transfer continue after a damaged file, so that it saves the others.
pub fn tolerate_damage(error: &Error, earlier_failures: usize) -> Result<()> {
    if !is_damage(error) {
        return Err(error.clone());
    }
    if earlier_failures >= DAMAGED_FILES_MAX {
        return Err(error.clone().context(format!("stopped after {DAMAGED_FILES_MAX} other damaged files")));
    }
    Ok(())
}

pub fn is_damage(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::DataLoss)
}
