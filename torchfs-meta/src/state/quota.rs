//! Sets and lists quotas, and answers queries for totals. `tree_totals.rs` enforces the limits.

use super::keys::TreeTable;
use super::record::EntryRecord;
use super::scope_cache::Right;
use super::tx::{Tx, TxResult, broken, decode, fail, successor};
use super::xattr::name_in;
use super::{charges, inode, keys, scope, tree_totals};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::meta::{FileKind, Name, Quota, QuotaRoom, QuotaUsage, TOTALS_MAX, TreeTotals};
use torchfs_protocol::text::printable;
use torchfs_protocol::{ErrorKind, InodeId};

/// Errors name a directory with at most this many characters.
pub(super) const LABEL_CHARS_MAX: usize = 256;

/// A page of quotas or snapshots ends when its paths have this many bytes.
pub(super) const PAGE_PATH_BYTES: usize = 256 << 10;

/// See [`ExtendedOp::SetQuota`](torchfs_protocol::meta::ExtendedOp::SetQuota).
pub(super) fn set(tx: &mut Tx<'_>, ino: InodeId, quota: Quota, path: &str) -> TxResult<()> {
    inode::changeable_directory(tx, ino)?;
    store(tx, ino, quota, snapshot_limit(tx, ino)?, path)
}

/// See [`ExtendedOp::SetSnapshotQuota`](torchfs_protocol::meta::ExtendedOp::SetSnapshotQuota).
pub(super) fn set_snapshot_limit(tx: &mut Tx<'_>, ino: InodeId, bytes: Option<u64>, path: &str) -> TxResult<()> {
    inode::changeable_directory(tx, ino)?;
    store(tx, ino, tree_totals::record(tx, ino)?.quota, bytes, path)
}

/// The limit on the bytes in the snapshots of a directory. `snapshot/account.rs` enforces it.
pub(super) fn snapshot_limit(tx: &Tx<'_>, directory: InodeId) -> TxResult<Option<u64>> {
    tx.get(&TreeTable::SnapshotLimits.key(directory.0))
}

fn store(tx: &mut Tx<'_>, ino: InodeId, quota: Quota, snapshot_bytes: Option<u64>, path: &str) -> TxResult<()> {
    if quota == Quota::default() && snapshot_bytes.is_none() {
        return forget(tx, ino);
    }
    tree_totals::require_complete(tx)?;
    let label: String = path.chars().take(LABEL_CHARS_MAX).collect();
    tx.put(keys::quota(ino), &printable(label.as_bytes()))?;
    match snapshot_bytes {
        Some(bytes) => tx.put(TreeTable::SnapshotLimits.key(ino.0), &bytes)?,
        None => tx.delete(TreeTable::SnapshotLimits.key(ino.0)),
    }
    tree_totals::set_limits(tx, ino, quota)
}

/// Removes the quota of a directory, if it has one.
pub(super) fn forget(tx: &mut Tx<'_>, directory: InodeId) -> TxResult<()> {
    if tx.get::<String>(&keys::quota(directory))?.is_none() {
        return Ok(());
    }
    tx.delete(keys::quota(directory));
    tx.delete(TreeTable::SnapshotLimits.key(directory.0));
    tree_totals::set_limits(tx, directory, Quota::default())
}

/// A directory and all above it, up to the first that is `known`. It is empty if `ino` is no directory with a name.
pub(super) fn upwards(tx: &Tx<'_>, mut ino: InodeId, known: &BTreeSet<InodeId>) -> TxResult<Vec<InodeId>> {
    let mut found = Vec::new();
    let mut has_next = inode::is_named_directory(tx, ino)?;
    while has_next && !known.contains(&ino) {
        found.push(ino);
        has_next = ino != InodeId::ROOT;
        ino = inode::parent_of(ino, &inode::get_named(tx, ino)?)?;
    }
    Ok(found)
}

/// See [`ExtendedQuery::QuotaRoom`](torchfs_protocol::meta::ExtendedQuery::QuotaRoom).
pub(super) fn room(tx: &Tx<'_>, ino: InodeId) -> TxResult<QuotaRoom> {
    let mut room = QuotaRoom::default();
    let file = inode::find(tx, ino)?.filter(|inode| !inode.is_directory());
    let names = file.map_or(Ok(None), |inode| charges::names(tx, ino, &inode))?;
    for directory in upwards(tx, names.map_or(ino, |names| names.charged), &BTreeSet::new())? {
        let record = tree_totals::record(tx, directory)?;
        room.narrow(record.quota, record.totals);
    }
    Ok(room)
}

/// See [`ExtendedQuery::TreeTotals`](torchfs_protocol::meta::ExtendedQuery::TreeTotals). Changes may be queued in the
/// directories `delegated`.
pub(super) fn exact_totals(
    tx: &Tx<'_>,
    directories: &[InodeId],
    delegated: &[InodeId],
) -> TxResult<Vec<Option<TreeTotals>>> {
    if directories.len() > TOTALS_MAX {
        let message = format!("{} directories in one query; at most {TOTALS_MAX} are possible", directories.len());
        return fail(ErrorKind::InvalidInput, message);
    }
    let mut above_queues = BTreeSet::new();
    for &directory in delegated {
        above_queues.extend(upwards(tx, directory, &above_queues)?);
    }
    let totals = |&ino: &InodeId| {
        if !tree_totals::is_complete(tx)?
            || above_queues.contains(&ino)
            || !inode::is_named_directory(tx, ino)?
            || !scope::permits(tx, ino, Right::Read)?
        {
            return Ok(None);
        }
        Ok(Some(tree_totals::record(tx, ino)?.totals).filter(|totals| totals.shared_names == 0))
    };
    directories.iter().map(totals).collect()
}

/// See [`ExtendedQuery::Quotas`](torchfs_protocol::meta::ExtendedQuery::Quotas).
pub(super) fn list(tx: &Tx<'_>, after: Option<InodeId>) -> TxResult<Vec<QuotaUsage>> {
    let from = after.map_or_else(keys::quotas, |after| successor(&keys::quota(after)));
    let (mut found, mut names, mut bytes) = (Vec::new(), DirectoryPaths::default(), 0);
    for entry in tx.entries(&from, &keys::end_of(&keys::quotas()), 1024) {
        let (key, label) = entry?;
        let ino = InodeId(keys::last_number(&key).unwrap_or_default());
        if inode::is_named_directory(tx, ino)? && scope::permits(tx, ino, Right::Read)? {
            let (record, path) =
                (tree_totals::record(tx, ino)?, names.path(tx, ino, &decode::<String>(&key, &label)?)?);
            bytes += path.len();
            found.push(QuotaUsage::new(ino, path, record.quota, record.totals));
        }
        if found.len() == TOTALS_MAX || bytes >= PAGE_PATH_BYTES {
            break;
        }
    }
    Ok(found)
}

/// Finds the paths of directories. It keeps the names in the parents that were searched so far.
#[derive(Default)]
pub(super) struct DirectoryPaths(BTreeMap<InodeId, Name>);

impl DirectoryPaths {
    /// A parent is searched only if the directory in it has another name than in `label`.
    pub(super) fn path(&mut self, tx: &Tx<'_>, directory: InodeId, label: &str) -> TxResult<Vec<u8>> {
        let (mut names, mut guesses) = (Vec::new(), label.rsplit('/').filter_map(|name| Name::new(name).ok()));
        for pair in upwards(tx, directory, &BTreeSet::new())?.windows(2) {
            let name = match guesses.next() {
                Some(guess) if inode::entry(tx, (pair[1], &guess))?.is_some_and(|entry| entry.ino == pair[0]) => guess,
                _ => self.name(tx, pair[0], pair[1])?.clone(),
            };
            names.push(name.as_bytes().to_vec());
        }
        names.reverse();
        Ok([b"/".to_vec(), names.join(&b'/')].concat())
    }

    fn name(&mut self, tx: &Tx<'_>, directory: InodeId, parent: InodeId) -> TxResult<&Name> {
        if !self.0.contains_key(&directory) {
            let prefix = keys::entries(parent);
            for entry in tx.entries(&prefix, &keys::end_of(&prefix), 1024) {
                let (key, bytes) = entry?;
                if let EntryRecord { ino, kind: FileKind::Directory } = decode(&key, &bytes)? {
                    self.0.insert(ino, name_in(&key, &prefix)?);
                }
            }
        }
        self.0.get(&directory).map_or_else(|| broken(format!("directory {directory} has no name in {parent}")), Ok)
    }
}
