//! Turns the state of a backup into the first state of a new cluster.

use super::inode::edit_counters;
use super::members::{last_meta_id, use_meta_id};
use super::tx::Tx;
use super::{backup_hold, delegation, format, keys, revocations, snapshot};
use crate::kv::{KvRead, WriteBatch};
use torchfs_protocol::meta::{FORMAT_LEVEL, RestoredBackup};
use torchfs_protocol::{MetaId, NodeId, Result};

/// More storage nodes than a cluster gains between two backups. Running clients may still know their numbers.
const SKIPPED_NODES: u32 = 1000;

/// The same for metadata nodes. Their old directories and certificates may still exist.
const SKIPPED_META_IDS: u64 = 100;

/// The changes that make the state of a backup the first state of a new cluster. Releases that would delete shards
/// before the confirmation cannot use it. Fails if this release does not support the state.
pub fn restore(view: &dyn KvRead, backup: RestoredBackup, last_id: MetaId) -> Result<WriteBatch> {
    let mut tx = Tx::new(view);
    format::set(&mut tx, FORMAT_LEVEL, env!("CARGO_PKG_VERSION"))?;
    let last_id = last_meta_id(view)?.map_or(last_id, |recorded| recorded.max(last_id));
    use_meta_id(&mut tx, MetaId(last_id.0.saturating_add(SKIPPED_META_IDS)))?;
    edit_counters(&mut tx, |counters| counters.next_node = NodeId(counters.next_node.0.saturating_add(SKIPPED_NODES)))?;
    tx.put(keys::restored_backup(), &backup)?;
    backup_hold::restore(&mut tx)?;
    // Their holders may have used reserved numbers since the backup.
    delegation::end(&mut tx, |_, _| true)?;
    snapshot::cancel_restored_builds(&mut tx)?;
    // Storage nodes that were added since the backup must be able to register again.
    tx.delete(keys::listed_access());
    revocations::await_reports(&mut tx)?;
    Ok(tx.into_batch())
}
