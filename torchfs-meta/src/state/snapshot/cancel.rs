//! Ends builds that will not finish: those that fail or are cancelled, and those of a revoked token or a backup.

use super::jobs::{self, FailedSnapshot, SnapshotJobs};
use super::{BUILDS_MAX, clean, details, hold};
use crate::state::frozen::{self, SnapshotPhase, SnapshotRecord};
use crate::state::keys::TreeTable;
use crate::state::scope;
use crate::state::tx::{Tx, TxResult, fail};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{Error, ErrorKind};

/// See [`SnapshotOp::Cancel`](torchfs_protocol::meta::SnapshotOp::Cancel).
pub(super) fn by_number(tx: &mut Tx<'_>, number: u64) -> TxResult<()> {
    let Some(record) = frozen::snapshot(tx, number)? else { return Ok(()) };
    if !details::may_change(tx, &record)? {
        return scope::refuse(tx, "change this");
    }
    if record.phase == SnapshotPhase::Ready {
        return fail(ErrorKind::InvalidInput, "the snapshot is complete, so its build cannot be cancelled");
    }
    cancel(tx, &[number], "the build of the snapshot was cancelled")
}

/// Only builds from format level 10 on have a token.
pub(in crate::state) fn cancel_builds_of(tx: &mut Tx<'_>, token: TokenId) -> TxResult<()> {
    let builds = details::builds_of(tx, &SnapshotJobs::read(tx)?, Some(token))?;
    cancel(tx, &builds, "the build of the snapshot was cancelled, because its token was revoked")
}

/// The lost cluster may have finished the builds of a backup. Another build would give their ids another content.
pub(in crate::state) fn cancel_restored_builds(tx: &mut Tx<'_>) -> TxResult<()> {
    let builds = Vec::from(SnapshotJobs::read(tx)?.builds);
    cancel(tx, &builds, "the build of the snapshot was cancelled, because the metadata was restored from a backup")
}

/// Skips those that have failed already.
fn cancel(tx: &mut Tx<'_>, builds: &[u64], reason: &str) -> TxResult<()> {
    for &number in builds {
        let record = jobs::record(tx, number)?;
        if !matches!(record.phase, SnapshotPhase::Clearing { is_repeated: false, .. }) {
            give_up(tx, number, record, Error::new(ErrorKind::Conflict, reason))?;
        }
    }
    Ok(())
}

/// Takes a build out of the queue for good. Its tree is removed like that of any snapshot.
pub(super) fn give_up(tx: &mut Tx<'_>, number: u64, mut record: SnapshotRecord, error: Error) -> TxResult<()> {
    let mut jobs = SnapshotJobs::read(tx)?;
    stop(tx, &mut jobs, (number, &mut record), Some(error))?;
    if record.root.is_none() {
        return clean::forget(tx, jobs, number);
    }
    jobs.builds.retain(|other| *other != number);
    jobs.removals.push_back(number);
    jobs.write(tx)?;
    tx.put(TreeTable::Snapshots.key(number), &record)
}

/// Ends the present attempt. Without an error, another one follows. The caller writes the jobs and the record.
pub(super) fn stop(
    tx: &mut Tx<'_>,
    jobs: &mut SnapshotJobs,
    (number, record): (u64, &mut SnapshotRecord),
    error: Option<Error>,
) -> TxResult<()> {
    if record.phase == SnapshotPhase::Building {
        hold::end(tx, number)?;
    }
    let trail = match &mut record.phase {
        SnapshotPhase::Clearing { trail, .. } => std::mem::take(trail),
        _ => record.root.map(|root| (root, None)).into_iter().collect(),
    };
    record.phase = SnapshotPhase::Clearing { trail, is_repeated: error.is_none() };
    let (source, parent) = (record.source, record.parent);
    jobs.failures.extend(error.map(|error| FailedSnapshot { number, source, parent, error }));
    jobs.failures.drain(..jobs.failures.len().saturating_sub(BUILDS_MAX));
    Ok(())
}
