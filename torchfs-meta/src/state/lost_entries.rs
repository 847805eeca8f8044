//! Each directory remembers its latest deleted entry that cannot be restored, from format level 13 on. So a client can tell
//! whether it has restored all of a deletion.

use super::keys::{self, TreeTable};
use super::levels::FORMAT_LEVEL_0_7;
use super::record::{InodeRecord, VersionOwner};
use super::tx::{Tx, TxResult};
use super::version;
use torchfs_protocol::InodeId;
use torchfs_protocol::meta::maintenance::{EntryLoss, LostEntries};
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{MetaOp, MetaRequest, Name, Timestamp, VersionEnd};

/// Whether a request drops versions. A client's request needs an author, because the leader's own have none.
pub(crate) fn drops_versions(request: &MetaRequest) -> bool {
    request.ops().iter().any(|op| matches!(op, MetaOp::DropVersions(_)))
}

pub(super) fn of(tx: &Tx<'_>, directory: InodeId) -> TxResult<Option<LostEntries>> {
    tx.get(&TreeTable::LostEntries.key(directory.0))
}

/// Notes an entry that is deleted without becoming a version.
pub(super) fn note_entry(
    tx: &mut Tx<'_>,
    location: (InodeId, &Name),
    deleted: Timestamp,
    cause: EntryLoss,
) -> TxResult<()> {
    note(tx, location, LostEntries { deleted, cause, reclaimed_until: None })
}

/// Notes the end of an inode that is queued at `until`, if a restoration would have chosen it. Call it while it is listed.
pub(super) fn note_version(tx: &mut Tx<'_>, ino: InodeId, until: Timestamp) -> TxResult<()> {
    let Some(owner) = version::owner(tx, ino, until)? else { return Ok(()) };
    let VersionOwner { ino: directory, name: Some(name) } = &owner else { return Ok(()) };
    let latest = version::list(tx, &owner)?.pop();
    let Some(record) = latest.filter(|it| it.ino == ino && it.end == VersionEnd::Deleted) else { return Ok(()) };
    let Some(parent) = tx.get::<InodeRecord>(&keys::inode(*directory))? else { return Ok(()) };

    let cause = match (until <= tx.now, &tx.author) {
        (true, _) => EntryLoss::Expired,
        (false, None) => EntryLoss::Reclaimed,
        // A later deletion of the directory does not include this file.
        (false, Some(_)) if parent.nlink > 0 => return Ok(()),
        (false, Some(_)) => EntryLoss::Purged,
    };
    let reclaimed_until = (cause == EntryLoss::Reclaimed).then(|| record.ended.plus(record.retention()));
    note(tx, (*directory, name), LostEntries { deleted: record.ended, cause, reclaimed_until })
}

fn note(tx: &mut Tx<'_>, (directory, name): (InodeId, &Name), new: LostEntries) -> TxResult<()> {
    if tx.format_level()? < FORMAT_LEVEL_0_7 || is_staging_name(name.as_bytes()) {
        return Ok(());
    }
    let old = of(tx, directory)?.unwrap_or(new);
    let latest = if old.deleted > new.deleted { old } else { new };
    let reclaimed_until = old.reclaimed_until.max(new.reclaimed_until);
    tx.put(TreeTable::LostEntries.key(directory.0), &LostEntries { reclaimed_until, ..latest })
}

/// Removes the record of a directory that is collected.
pub(super) fn forget(tx: &mut Tx<'_>, directory: InodeId) -> TxResult<()> {
    tx.delete_if_present(TreeTable::LostEntries.key(directory.0))
}

/// The violated rules, for [`fsck`](super::fsck()).
pub(super) fn faults(tx: &Tx<'_>) -> TxResult<Vec<String>> {
    let mut faults = Vec::new();
    for (key, _) in tx.scan(&TreeTable::LostEntries.start(), &TreeTable::LostEntries.end(), usize::MAX)? {
        let ino = InodeId(keys::last_number(&key).unwrap_or_default());
        let is_directory = tx.get::<InodeRecord>(&keys::inode(ino))?.is_some_and(|found| found.is_directory());
        faults.extend((!is_directory).then(|| format!("inode {ino} has lost entries and is no directory")));
    }
    Ok(faults)
}
