//! Sets and lists quotas, and answers queries for totals. `tree_totals.rs` enforces the limits.

use super::keys::TreeTable;
use super::levels::FORMAT_LEVEL_0_4;
use super::record::{EntryRecord, InodeBody, InodeRecord};
use super::scope_cache::Right;
use super::tx::{Tx, TxResult, broken, decode, fail, successor};
use super::xattr::name_in;
use super::{charges, inode, keys, scope, tree_totals};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::meta::{
    FileKind, LimitRoom, Name, Quota, QuotaRoom, QuotaUsage, TOTALS_MAX, TreeTotals, quota_exceeded,
};
use torchfs_protocol::settings::PACK_BYTES_MAX;
use torchfs_protocol::text::printable;
use torchfs_protocol::{ErrorKind, InodeId};

/// Errors name a directory with at most this many characters.
pub(super) const LABEL_CHARS_MAX: usize = 256;

/// A page of quotas or snapshots ends when its paths have this many bytes.
pub(super) const PAGE_PATH_BYTES: usize = 256 << 10;

/// See [`FeatureOp::SetQuota`](torchfs_protocol::meta::FeatureOp::SetQuota).
pub(super) fn set(tx: &mut Tx<'_>, ino: InodeId, quota: Quota, path: &str) -> TxResult<()> {
    inode::changeable_directory(tx, ino)?;
    store(tx, ino, quota, snapshot_limit(tx, ino)?, path)
}

/// See [`FeatureOp::SetSnapshotQuota`](torchfs_protocol::meta::FeatureOp::SetSnapshotQuota).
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

/// `None` unless `ino` is a file with a counted name.
fn charged_for(tx: &Tx<'_>, ino: InodeId) -> TxResult<Option<InodeId>> {
    let file = inode::find(tx, ino)?.filter(|inode| !inode.is_directory());
    Ok(file.map_or(Ok(None), |inode| charges::names(tx, ino, &inode))?.map(|names| names.charged))
}

/// See [`FeatureQuery::FileDirectory`](torchfs_protocol::meta::FeatureQuery::FileDirectory).
pub(super) fn charged_directory(tx: &Tx<'_>, ino: InodeId) -> TxResult<Option<InodeId>> {
    let Some(directory) = charged_for(tx, ino)? else { return Ok(None) };
    Ok(scope::permits(tx, directory, Right::Read)?.then_some(directory))
}

/// See [`FeatureQuery::QuotaRoom`](torchfs_protocol::meta::FeatureQuery::QuotaRoom).
pub(super) fn room(tx: &Tx<'_>, ino: InodeId) -> TxResult<QuotaRoom> {
    let mut room = QuotaRoom::default();
    for directory in upwards(tx, charged_for(tx, ino)?.unwrap_or(ino), &BTreeSet::new())? {
        let record = tree_totals::record(tx, directory)?;
        room.narrow(record.quota, record.totals);
    }
    Ok(room)
}

/// What a writer may add to a file, or to a directory.
pub(super) fn write_room(tx: &Tx<'_>, ino: InodeId) -> TxResult<Option<LimitRoom>> {
    let Some(file) = inode::find(tx, ino)?.filter(|inode| inode.nlink == 0) else { return Ok(room(tx, ino)?.bytes) };
    let rest = |room: LimitRoom| LimitRoom { free: room.free.saturating_sub(file.allocated), ..room };
    Ok(room_without_name(tx, &file)?.map(rest))
}

/// Fails if a file that has grown has no name, and would not fit with one.
pub(super) fn check_without_name(tx: &Tx<'_>, file: &InodeRecord) -> TxResult<()> {
    let Some(LimitRoom { free, limit }) = room_without_name(tx, file)?.filter(|room| file.allocated > room.free) else {
        return Ok(());
    };
    let bytes = file.allocated;
    Err(quota_exceeded(&format!("a file without a name would have {bytes} bytes, and {free} of {limit} are free"))
        .into())
}

/// No total counts a file without a name, so a token with a scope could fill the cluster with one temporary file. It gets
/// the remaining quota of its last directory. A small file always fits, because a write-back queue must not fail for a
/// quota.
fn room_without_name(tx: &Tx<'_>, file: &InodeRecord) -> TxResult<Option<LimitRoom>> {
    let InodeBody::File { directory: Some(mut directory), .. } = file.body else { return Ok(None) };
    if file.nlink > 0 || tx.scoped_token().is_none() || tx.format_level()? < FORMAT_LEVEL_0_4 {
        return Ok(None);
    }
    while let Some(removed) = inode::find(tx, directory)?.filter(|inode| inode.nlink == 0) {
        directory = inode::parent_of(directory, &removed)?;
    }
    Ok(room(tx, directory)?.bytes.map(|room| LimitRoom { free: room.free.max(PACK_BYTES_MAX), ..room }))
}

/// See [`FeatureQuery::TreeTotals`](torchfs_protocol::meta::FeatureQuery::TreeTotals). Changes may be queued in the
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

/// See [`FeatureQuery::Quotas`](torchfs_protocol::meta::FeatureQuery::Quotas).
pub(super) fn list(tx: &Tx<'_>, after: Option<InodeId>) -> TxResult<Vec<QuotaUsage>> {
    let from = after.map_or_else(|| keys::quotas().to_vec(), |after| successor(&keys::quota(after)));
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
