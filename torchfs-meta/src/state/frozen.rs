//! The records of snapshots and of their frozen inodes, and what other operations must know about them.

use super::keys::{self, TreeTable};
use super::record::{InodeRecord, SnapshotSummary, StripeHold, StripeRecord};
use super::tx::{Tx, TxResult, broken, fail};
use serde::{Deserialize, Serialize};
use torchfs_protocol::layout::StripeShape;
use torchfs_protocol::meta::{ContentHash, Name, Timestamp};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{ErrorKind, InodeId, Version};

/// A snapshot, from its request until its last entry is removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotRecord {
    pub source: InodeId,
    /// The directory of its name.
    pub parent: InodeId,
    /// The path of `parent` according to the client.
    pub parent_path: String,
    pub name: Name,
    pub phase: SnapshotPhase,
    /// The number of builds that were given up.
    pub attempt: u32,
    pub created: Timestamp,
    /// While the root has no name, it is its own parent.
    pub root: Option<InodeId>,
    pub expected_files: u64,
    pub added_bytes: u64,
    pub digest: Option<ContentHash>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SnapshotPhase {
    Queued,
    Building,
    Ready,
    /// Its tree is being removed.
    Clearing {
        /// The directories from the root down to the present one, each with the last name that was removed from it.
        /// They have no names any more.
        trail: Vec<(InodeId, Option<Name>)>,
        /// Whether another attempt follows.
        is_repeated: bool,
    },
}

/// A frozen inode that is part of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FrozenRecord {
    pub source: InodeId,
    pub source_version: Version,
    /// The snapshot that made it. Later ones share it, unless it is a directory.
    pub snapshot: u64,
    /// Its names in frozen directories. Only a root has none. `nlink` stays that of the source, so caches stay valid.
    pub names: u64,
    pub hash: Option<FrozenHash>,
}

/// The hash of the bytes of a frozen file, as a client has computed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FrozenHash {
    pub hash: ContentHash,
    /// The client's token, if that has a scope. No other token gets the hash then: snapshots outside may share the file.
    pub only_for: Option<TokenId>,
}

impl FrozenRecord {
    /// The hash that the sender of a request can trust.
    pub(super) fn trusted_hash(&self, tx: &Tx<'_>) -> Option<ContentHash> {
        self.hash
            .filter(|stored| stored.only_for.is_none() || stored.only_for == tx.scoped_token())
            .map(|stored| stored.hash)
    }
}

pub(super) fn find(tx: &Tx<'_>, ino: InodeId) -> TxResult<Option<FrozenRecord>> {
    tx.get(&keys::frozen(ino))
}

/// Reads the record of a frozen inode that has a name.
pub(super) fn get_named(tx: &Tx<'_>, ino: InodeId) -> TxResult<FrozenRecord> {
    find(tx, ino)?.map_or_else(|| broken(format!("inode {ino} is in a snapshot and has no record of that")), Ok)
}

/// The latest frozen copy of an inode, while a snapshot has it.
pub(super) fn latest_copy(tx: &Tx<'_>, source: InodeId) -> TxResult<Option<InodeId>> {
    tx.get(&TreeTable::LatestCopies.key(source.0))
}

/// The copy of a directory, or of an inode with several names, that a build has chosen. Only from format level 10 on.
pub(super) fn build_copy(tx: &Tx<'_>, number: u64, source: InodeId) -> TxResult<Option<InodeId>> {
    tx.get(&keys::build_copy(number, source))
}

pub(super) fn snapshot(tx: &Tx<'_>, number: u64) -> TxResult<Option<SnapshotRecord>> {
    tx.get(&TreeTable::Snapshots.key(number))
}

/// The snapshot that a frozen directory is in, with its number.
pub(super) fn snapshot_of(tx: &Tx<'_>, directory: InodeId) -> TxResult<Option<(u64, SnapshotRecord)>> {
    let Some(FrozenRecord { snapshot: number, .. }) = find(tx, directory)? else { return Ok(None) };
    Ok(snapshot(tx, number)?.map(|record| (number, record)))
}

/// The source of the snapshot whose root this inode is.
pub(super) fn source_of_root(tx: &Tx<'_>, ino: InodeId, inode: &InodeRecord) -> TxResult<Option<InodeId>> {
    let record = if inode.is_frozen() { find(tx, ino)? } else { None };
    Ok(record.filter(|record| record.names == 0).map(|record| record.source))
}

/// Whether a directory may lack entries, because its snapshot is being built or removed.
pub(super) fn is_incomplete(tx: &Tx<'_>, ino: InodeId, directory: &InodeRecord) -> TxResult<bool> {
    Ok(directory.is_frozen() && snapshot_of(tx, ino)?.is_none_or(|(_, record)| record.phase != SnapshotPhase::Ready))
}

pub(super) fn require_changeable(inode: &InodeRecord) -> TxResult<()> {
    if inode.is_frozen() {
        return fail(ErrorKind::ReadOnly, "a snapshot cannot be changed; 'torchfs snapshot rm' removes a whole one");
    }
    Ok(())
}

pub(super) fn summary(tx: &Tx<'_>) -> TxResult<SnapshotSummary> {
    Ok(tx.get(&keys::snapshot_summary())?.unwrap_or_default())
}

pub(super) fn edit_summary(tx: &mut Tx<'_>, edit: impl FnOnce(&mut SnapshotSummary)) -> TxResult<()> {
    let mut summary = summary(tx)?;
    edit(&mut summary);
    tx.put(keys::snapshot_summary(), &summary)
}

/// `None` if the cluster has never had a snapshot. A command that changes the hold changes no stripe afterwards.
pub(super) fn stripe_hold(tx: &Tx<'_>) -> TxResult<Option<StripeHold>> {
    let summary = match tx.snapshots.get() {
        Some(summary) => *summary,
        None => tx.get(&keys::snapshot_summary())?,
    };
    Ok(tx.snapshots.get_or_init(|| summary).map(|summary| summary.hold))
}

/// Updates what only snapshots keep. A stripe has gained `bytes`, of which `frozen_bytes` belong to frozen files.
pub(super) fn count_stripe(tx: &mut Tx<'_>, record: &StripeRecord, bytes: i64, frozen_bytes: i64) -> TxResult<()> {
    let (id, key) = (record.stripe.id, TreeTable::FrozenBytes.key(record.stripe.id.0));
    let before: u64 = tx.get(&key)?.unwrap_or(0);
    let Some(after) = before.checked_add_signed(frozen_bytes) else {
        return broken(format!("stripe {id} has {before} frozen bytes, {frozen_bytes} are to be added"));
    };
    match after {
        _ if after == before => {}
        0 => tx.delete(key),
        _ => tx.put(key, &after)?,
    }
    let was_kept = before > 0 && before.checked_add_signed(bytes) == Some(record.live_bytes);
    let is_kept = after > 0 && after == record.live_bytes;
    if was_kept == is_kept {
        return Ok(());
    }
    let size = disk_bytes(record.stripe.shape);
    edit_summary(tx, |SnapshotSummary { totals, .. }| {
        totals.kept_bytes = if is_kept { totals.kept_bytes + size } else { totals.kept_bytes.saturating_sub(size) };
    })
}

/// The size of all shards of a stripe, also of those that are missing now.
pub(super) fn disk_bytes(shape: StripeShape) -> u64 {
    shape.stored_shards().map(|index| shape.shard_len(index) as u64).sum()
}
