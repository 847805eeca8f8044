//! What the state knows about metadata nodes and backups. Raft stores the members themselves.

use super::inode::edit_counters;
use super::tx::{Tx, TxResult};
use super::{delegation, format, keys};
use crate::kv::{KvRead, WriteBatch};
use crate::settings::FORMAT_LEVEL_LISTED_ACCESS;
use torchfs_protocol::meta::{BACKUP_HOLD, FORMAT_LEVEL, RestoredBackup, Timestamp};
use torchfs_protocol::{MetaId, NodeId, Result};

/// More storage nodes than a cluster gains between two backups. Running clients may still know their numbers.
const SKIPPED_NODES: u32 = 1000;

/// The same for metadata nodes. Their old directories and certificates may still exist.
const SKIPPED_META_IDS: u64 = 100;

/// See [`InternalOp::UseMetaId`](torchfs_protocol::meta::InternalOp::UseMetaId).
pub(super) fn use_meta_id(tx: &mut Tx<'_>, id: MetaId) -> TxResult<()> {
    let last: Option<MetaId> = tx.get(&keys::last_meta_id())?;
    if last < Some(id) { tx.put(keys::last_meta_id(), &id) } else { Ok(()) }
}

/// The highest id of the metadata nodes that were added or removed; `None` before the first change.
///
/// # Errors
/// If the store fails.
pub fn last_meta_id(view: &dyn KvRead) -> Result<Option<MetaId>> {
    Ok(Tx::new(view).get(&keys::last_meta_id())?)
}

/// See [`InternalOp::BeginBackup`](torchfs_protocol::meta::InternalOp::BeginBackup).
pub(super) fn begin_backup(tx: &mut Tx<'_>, now: Timestamp) -> TxResult<()> {
    tx.put(keys::last_backup(), &now)
}

/// The cluster time from which no backup needs a stripe that compaction empties now.
pub(super) fn backup_hold_end(tx: &Tx<'_>, now: Timestamp) -> TxResult<Timestamp> {
    let last: Option<Timestamp> = tx.get(&keys::last_backup())?;
    Ok(last.map_or(now, |last| last.plus(BACKUP_HOLD).max(now)))
}

/// See [`InternalOp::ConfirmRestore`](torchfs_protocol::meta::InternalOp::ConfirmRestore).
pub(super) fn confirm_restore(tx: &mut Tx<'_>, now: Timestamp) -> TxResult<()> {
    if tx.format_level()? >= FORMAT_LEVEL_LISTED_ACCESS && tx.get::<RestoredBackup>(&keys::restored_backup())?.is_some()
    {
        tx.put(keys::listed_access(), &now)?;
        super::security::forget_recovered_scopes(tx)?;
    }
    tx.delete(keys::restored_backup());
    Ok(())
}

/// The backup from which the state was restored, until an administrator has confirmed it.
///
/// # Errors
/// If the store fails.
pub fn restored_backup(view: &dyn KvRead) -> Result<Option<RestoredBackup>> {
    Ok(Tx::new(view).get(&keys::restored_backup())?)
}

/// The changes that make the state of a backup the first state of a new cluster. Releases that would delete shards
/// before the confirmation cannot use it.
///
/// # Errors
/// If the store fails, or if this release does not support the state.
pub fn restore(view: &dyn KvRead, backup: RestoredBackup, last_id: MetaId) -> Result<WriteBatch> {
    let mut tx = Tx::new(view);
    format::set(&mut tx, FORMAT_LEVEL, env!("CARGO_PKG_VERSION"))?;
    let last_id = last_meta_id(view)?.map_or(last_id, |recorded| recorded.max(last_id));
    use_meta_id(&mut tx, MetaId(last_id.0.saturating_add(SKIPPED_META_IDS)))?;
    edit_counters(&mut tx, |counters| counters.next_node = NodeId(counters.next_node.0.saturating_add(SKIPPED_NODES)))?;
    tx.put(keys::restored_backup(), &backup)?;
    // Their holders may have used reserved numbers since the backup.
    delegation::end(&mut tx, |_, _| true)?;
    super::snapshot::cancel_restored_builds(&mut tx)?;
    // Storage nodes that were added since the backup must be able to register again.
    tx.delete(keys::listed_access());
    Ok(tx.into_batch())
}
