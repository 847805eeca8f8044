//! The indexes of snapshots: frozen files without a name, which clients write. The state machine never reads them.
//!
//! An index tells where the bytes of files are, so its readers trust its writer. That of a token with a scope is therefore
//! for this token alone.

use super::account::{AccountId, LimitCheck};
use crate::state::frozen::{self, SnapshotRecord};
use crate::state::keys::{self, TreeTable};
use crate::state::record::{InodeBody, InodeRecord};
use crate::state::scope_cache::Right;
use crate::state::tx::{Tx, TxResult, decode, fail};
use crate::state::{EntryTimes, content, extent, inode, scope, stripe};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use torchfs_protocol::meta::{Content, ContentChange, FROZEN_VERSION, SnapshotIndex, Timestamp};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{ErrorKind, InodeId};

/// Maximum number of indexes of one snapshot that are for one token each.
const SCOPED_INDEXES_MAX: usize = 8;

/// An index stays this long after its renewal, for the readers that still use it.
const RENEWED_INDEX_KEPT: Duration = Duration::from_secs(7 * 24 * 3600);

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct SnapshotIndexRecord {
    pub ino: InodeId,
    pub only_for: Option<TokenId>,
}

fn of_snapshot(tx: &Tx<'_>, number: u64) -> TxResult<Vec<SnapshotIndexRecord>> {
    Ok(tx.get(&TreeTable::SnapshotIndexes.key(number))?.unwrap_or_default())
}

/// The indexes of all snapshots, by their numbers.
pub(super) fn all(tx: &Tx<'_>) -> TxResult<BTreeMap<u64, Vec<SnapshotIndexRecord>>> {
    let records = tx.scan(&TreeTable::SnapshotIndexes.start(), &TreeTable::SnapshotIndexes.end(), usize::MAX)?;
    records.iter().map(|(key, bytes)| Ok((keys::last_number(key).unwrap_or_default(), decode(key, bytes)?))).collect()
}

/// The index that the sender of a request can trust.
fn trusted(tx: &Tx<'_>, indexes: &[SnapshotIndexRecord]) -> Option<InodeId> {
    let of = |token| indexes.iter().find(|index| index.only_for == token).map(|index| index.ino);
    of(None).or_else(|| of(tx.scoped_token()))
}

pub(super) fn add(tx: &mut Tx<'_>, times: EntryTimes, number: u64, change: &ContentChange) -> TxResult<()> {
    let (mut indexes, only_for) = (of_snapshot(tx, number)?, tx.scoped_token());
    let account = AccountId::of_snapshot(tx, number)?;
    if trusted(tx, &indexes).is_some() {
        return fail(ErrorKind::Exists, "the snapshot has an index");
    }
    // Without an account, no limit would count its bytes.
    if only_for.is_some() && account.is_none() {
        return fail(ErrorKind::NotPermitted, "only a token without a scope can index a snapshot of release 0.3");
    }
    if only_for.is_some() && indexes.len() >= SCOPED_INDEXES_MAX {
        let message =
            format!("{SCOPED_INDEXES_MAX} other tokens have indexed the snapshot; one without a scope can for all");
        return fail(ErrorKind::TooLarge, message);
    }
    content::check(change)?;
    let Some(first) = change.stripes.first() else { return fail(ErrorKind::InvalidInput, "an index has stripes") };
    let (ino, body) = (inode::new_id(tx)?, InodeBody::File { profile: first.shape.profile, directory: None });
    let mut file = InodeRecord { version: FROZEN_VERSION, ..InodeRecord::new(body, 0o444, times.wall) };
    content::change(tx, times, ino, &mut file, change)?;
    if file.allocated != file.size {
        return fail(ErrorKind::InvalidInput, "an index has no holes");
    }
    inode::put_any(tx, ino, &InodeRecord { version: FROZEN_VERSION, nlink: 1, ..file })?;
    account.map_or(Ok(()), |account| account.add_bytes(tx, file.allocated.into()))?;
    LimitCheck::of_snapshot(number).run_in(tx)?;
    indexes.push(SnapshotIndexRecord { ino, only_for });
    tx.put(TreeTable::SnapshotIndexes.key(number), &indexes)
}

/// See [`SnapshotOp::RenewIndex`](torchfs_protocol::meta::SnapshotOp::RenewIndex).
pub(super) fn renew(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    number: u64,
    outdated: InodeId,
    change: &ContentChange,
) -> TxResult<()> {
    let mut indexes = of_snapshot(tx, number)?;
    if trusted(tx, &indexes) == Some(outdated) {
        retire(tx, number, outdated, times.cluster.plus(RENEWED_INDEX_KEPT))?;
        indexes.retain(|index| index.ino != outdated);
        tx.put(TreeTable::SnapshotIndexes.key(number), &indexes)?;
    }
    add(tx, times, number, change)
}

/// Makes an index a file that counts as deleted from a time on.
fn retire(tx: &mut Tx<'_>, number: u64, ino: InodeId, since: Timestamp) -> TxResult<()> {
    let file = InodeRecord { nlink: 0, orphan_since: Some(since), ..inode::get_named(tx, ino)? };
    AccountId::of_snapshot(tx, number)?.map_or(Ok(()), |account| account.add_bytes(tx, -i128::from(file.allocated)))?;
    inode::put_any(tx, ino, &file)?;
    tx.put(keys::orphan(since, ino), &())
}

/// Queues the index of one token for collection, or all. Their readers can continue until then.
pub(super) fn remove(tx: &mut Tx<'_>, times: EntryTimes, number: u64, of_token: Option<TokenId>) -> TxResult<()> {
    let is_removed = |index: &SnapshotIndexRecord| of_token.is_none() || index.only_for == of_token;
    let (removed, kept): (Vec<_>, Vec<_>) = of_snapshot(tx, number)?.into_iter().partition(is_removed);
    if removed.is_empty() {
        if kept.iter().any(|index| index.only_for.is_none()) {
            return fail(
                ErrorKind::NotPermitted,
                "a token without a scope has built the index, so only such a token can remove it",
            );
        }
        return Ok(());
    }
    for SnapshotIndexRecord { ino, .. } in removed {
        retire(tx, number, ino, times.cluster)?;
    }
    if kept.is_empty() {
        tx.delete(TreeTable::SnapshotIndexes.key(number));
        return Ok(());
    }
    tx.put(TreeTable::SnapshotIndexes.key(number), &kept)
}

/// See [`SnapshotQuery::Index`](torchfs_protocol::meta::SnapshotQuery::Index).
pub(super) fn find(
    tx: &Tx<'_>,
    directory: InodeId,
    id_of: impl FnOnce(u64, &SnapshotRecord) -> TxResult<String>,
) -> TxResult<SnapshotIndex> {
    scope::require(tx, directory, Right::Pass)?;
    inode::directory(tx, directory)?;
    let Some((number, record)) = frozen::snapshot_of(tx, directory)? else {
        return fail(ErrorKind::InvalidInput, "this directory is in no snapshot");
    };
    // It has the names of all files, and the hashes that are the keys of their shards.
    let may_read_all = record.root.map_or(Ok(false), |root| scope::permits(tx, root, Right::Read))?;
    let open = |ino| -> TxResult<_> {
        let extents = extent::all(tx, ino)?;
        let ids: BTreeSet<_> = extents.iter().map(|extent| extent.stripe).collect();
        let stripes = ids.into_iter().map(|id| Ok(stripe::get_named(tx, id)?.stripe)).collect::<TxResult<_>>()?;
        Ok((inode::get_named(tx, ino)?.attr(ino), Content { extents, stripes }))
    };
    let indexes = of_snapshot(tx, number)?;
    let file = trusted(tx, &indexes).filter(|_| may_read_all).map(open).transpose()?;
    Ok(SnapshotIndex { id: id_of(number, &record)?, is_indexed: !indexes.is_empty(), file })
}
