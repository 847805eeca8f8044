//! Answers queries about snapshots.

use super::jobs::SnapshotJobs;
use super::{details, index};
use crate::state::frozen::{self, SnapshotPhase, SnapshotRecord};
use crate::state::keys::{self, TreeTable};
use crate::state::quota::{DirectoryPaths, PAGE_PATH_BYTES};
use crate::state::scope_cache::Right;
use crate::state::tx::{Tx, TxResult, decode, fail, successor};
use crate::state::{inode, scope, totals, tree_totals};
use torchfs_protocol::meta::{
    FROZEN_HASHES_MAX, SNAPSHOT_DETAILS_MAX, SnapshotAnswer, SnapshotInfo, SnapshotQuery, SnapshotState,
    SnapshotTotals, TreeTotals, with_quota_detail,
};
use torchfs_protocol::{ErrorKind, InodeId};

/// Maximum number of snapshots in one answer.
const PAGE_SNAPSHOTS: usize = 1024;

pub(in crate::state) fn answer(tx: &Tx<'_>, query: &SnapshotQuery) -> TxResult<SnapshotAnswer> {
    let names = &mut DirectoryPaths::default();
    Ok(match query {
        SnapshotQuery::List { after } => SnapshotAnswer::Snapshots(list(tx, *after, names)?),
        SnapshotQuery::Progress(number) => SnapshotAnswer::Snapshots(vec![progress(tx, *number, names)?]),
        SnapshotQuery::OfRoot(ino) | SnapshotQuery::OfDirectory(ino) => {
            // An ancestor directory is in no snapshot.
            scope::require(tx, *ino, Right::Pass)?;
            inode::directory(tx, *ino)?;
            let is_wanted =
                |record: &SnapshotRecord| record.root == Some(*ino) || *query == SnapshotQuery::OfDirectory(*ino);
            let found = frozen::snapshot_of(tx, *ino)?.filter(|(_, record)| is_wanted(record));
            let found = found.map(|(number, record)| describe(tx, number, &record, names)).transpose()?;
            SnapshotAnswer::Snapshots(found.into_iter().collect())
        }
        SnapshotQuery::Index(directory) => {
            let id_of = |number, record: &SnapshotRecord| Ok(describe(tx, number, record, names)?.id());
            SnapshotAnswer::Index(Box::new(index::find(tx, *directory, id_of)?))
        }
        SnapshotQuery::Totals => {
            // The files of a removed snapshot count until they are collected.
            let totals = frozen::summary(tx)?.totals;
            SnapshotAnswer::Totals(if totals.snapshots == 0 { SnapshotTotals::default() } else { totals })
        }
        SnapshotQuery::Hashes(files) => {
            check_count(files.len())?;
            let hash = |&ino: &InodeId| {
                scope::require(tx, ino, Right::Read)?;
                Ok(frozen::find(tx, ino)?.and_then(|record| record.trusted_hash(tx)))
            };
            SnapshotAnswer::Hashes(files.iter().map(hash).collect::<TxResult<_>>()?)
        }
        SnapshotQuery::Details(numbers) if numbers.len() > SNAPSHOT_DETAILS_MAX => {
            let message =
                format!("{} snapshots in one query; at most {SNAPSHOT_DETAILS_MAX} are possible", numbers.len());
            return fail(ErrorKind::InvalidInput, message);
        }
        SnapshotQuery::Details(numbers) => {
            let details = |&number: &u64| match frozen::snapshot(tx, number)? {
                Some(record) if is_shown(tx, &record)? => Ok(Some(details::of(tx, number)?.details)),
                _ => Ok(None),
            };
            SnapshotAnswer::Details(numbers.iter().map(details).collect::<TxResult<_>>()?)
        }
    })
}

fn is_shown(tx: &Tx<'_>, record: &SnapshotRecord) -> TxResult<bool> {
    let is_own = record.root.map_or(Ok(false), |root| scope::permits(tx, root, Right::Read))?;
    Ok(is_own || scope::shows_snapshot(tx, record.source, record.parent)?)
}

/// See [`FeatureQuery::SnapshotSource`](torchfs_protocol::meta::FeatureQuery::SnapshotSource).
pub(in crate::state) fn source_of(tx: &Tx<'_>, directory: InodeId) -> TxResult<InodeId> {
    inode::directory(tx, directory)?;
    match frozen::find(tx, directory)? {
        Some(record) => Ok(record.source),
        None => fail(ErrorKind::InvalidInput, "this directory is in no snapshot"),
    }
}

pub(super) fn check_count(files: usize) -> TxResult<()> {
    if files > FROZEN_HASHES_MAX {
        return fail(
            ErrorKind::InvalidInput,
            format!("{files} hashes in one request; at most {FROZEN_HASHES_MAX} are possible"),
        );
    }
    Ok(())
}

fn list(tx: &Tx<'_>, after: Option<u64>, names: &mut DirectoryPaths) -> TxResult<Vec<SnapshotInfo>> {
    let table = TreeTable::Snapshots;
    let from = after.map_or_else(|| table.start().to_vec(), |after| successor(&table.key(after)));
    let (mut found, mut bytes) = (Vec::new(), 0);
    for entry in tx.entries(&from, &table.end(), PAGE_SNAPSHOTS) {
        let (key, value) = entry?;
        let record: SnapshotRecord = decode(&key, &value)?;
        if is_shown(tx, &record)? {
            let info = describe(tx, keys::last_number(&key).unwrap_or_default(), &record, names)?;
            bytes += info.path.len();
            found.push(info);
        }
        if found.len() == PAGE_SNAPSHOTS || bytes >= PAGE_PATH_BYTES {
            break;
        }
    }
    Ok(found)
}

fn progress(tx: &Tx<'_>, number: u64, names: &mut DirectoryPaths) -> TxResult<SnapshotInfo> {
    let failure = SnapshotJobs::read(tx)?.failures.into_iter().find(|failure| failure.number == number);
    match (failure, frozen::snapshot(tx, number)?) {
        (Some(failure), _) if scope::shows_snapshot(tx, failure.source, failure.parent)? => {
            Err(with_quota_detail(failure.error).into())
        }
        (_, Some(record)) if scope::shows_snapshot(tx, record.source, record.parent)? => {
            describe(tx, number, &record, names)
        }
        _ => fail(ErrorKind::NotFound, "the snapshot was removed"),
    }
}

fn describe(tx: &Tx<'_>, number: u64, record: &SnapshotRecord, names: &mut DirectoryPaths) -> TxResult<SnapshotInfo> {
    let state = match record.phase {
        SnapshotPhase::Queued => SnapshotState::Queued,
        SnapshotPhase::Building | SnapshotPhase::Clearing { is_repeated: true, .. } => SnapshotState::Building,
        SnapshotPhase::Ready => SnapshotState::Ready,
        SnapshotPhase::Clearing { is_repeated: false, .. } => SnapshotState::Removing,
    };
    let parent = match inode::is_named_directory(tx, record.parent)? {
        true => names.path(tx, record.parent, &record.parent_path)?,
        false => record.parent_path.clone().into_bytes(),
    };
    let path = [parent.strip_suffix(b"/").unwrap_or(&parent), b"/", record.name.as_bytes()].concat();
    let mut info = SnapshotInfo::new(totals::cluster_id(tx)?, number, path, state, record.created);
    let below = record.root.map(|root| tree_totals::record(tx, root)).transpose()?.unwrap_or_default().totals;
    (info.files, info.bytes) = (TreeTotals::clamped(below.files + below.others), TreeTotals::clamped(below.allocated));
    info.expected_files =
        if state == SnapshotState::Ready { info.files } else { record.expected_files.max(info.files) };
    (info.added_bytes, info.digest) = (record.added_bytes, details::trusted_digest(tx, number, record)?);
    Ok(info)
}
