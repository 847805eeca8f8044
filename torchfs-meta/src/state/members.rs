//! What the state knows about metadata nodes and backups. Raft stores the members themselves.

use super::keys;
use super::levels::FORMAT_LEVEL_LISTED_ACCESS;
use super::tx::{Tx, TxResult};
use crate::kv::KvRead;
use torchfs_protocol::meta::{BACKUP_HOLD, RestoredBackup, Timestamp};
use torchfs_protocol::{MetaId, Result};

/// See [`InternalOp::UseMetaId`](torchfs_protocol::meta::InternalOp::UseMetaId).
pub(super) fn use_meta_id(tx: &mut Tx<'_>, id: MetaId) -> TxResult<()> {
    let last: Option<MetaId> = tx.get(&keys::last_meta_id())?;
    if last < Some(id) { tx.put(keys::last_meta_id(), &id) } else { Ok(()) }
}

/// The highest id of the metadata nodes that were added or removed; `None` before the first change.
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
pub fn restored_backup(view: &dyn KvRead) -> Result<Option<RestoredBackup>> {
    Ok(Tx::new(view).get(&keys::restored_backup())?)
}
