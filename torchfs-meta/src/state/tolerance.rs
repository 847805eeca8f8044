//! Keeps the [`ToleranceTable`], from format level 13 on. The leader decides its content, because only it knows the machines.

use super::inode::counters;
use super::keys;
use super::levels::FORMAT_LEVEL_0_7;
use super::tx::{Tx, TxResult, fail};
use crate::kv::KvRead;
use torchfs_protocol::meta::tolerance::{ToleranceChange, ToleranceTable};
use torchfs_protocol::{ErrorKind, Result};

/// `None` if the cluster has stripes of an earlier level and no table yet, or still has that level.
pub(crate) fn tolerance_table(view: &dyn KvRead) -> Result<Option<ToleranceTable>> {
    let tx = Tx::new(view);
    if let Some(table) = tx.get(&keys::tolerances())? {
        return Ok(Some(table));
    }
    let is_new = tx.format_level()? >= FORMAT_LEVEL_0_7 && counters(&tx).is_ok_and(|all| all.stripes == 0);
    Ok(is_new.then(ToleranceTable::default))
}

/// Does nothing if the stored table has changed since the revision that this one was derived from.
pub(super) fn store(tx: &mut Tx<'_>, table: &ToleranceTable) -> TxResult<()> {
    let stored: ToleranceTable = tx.get(&keys::tolerances())?.unwrap_or_default();
    if stored.revision != table.revision {
        return Ok(());
    }
    tx.put(keys::tolerances(), &ToleranceTable { revision: table.revision + 1, ..table.clone() })
}

/// Changes the tolerance of all codes.
pub(super) fn change(tx: &mut Tx<'_>, change: ToleranceChange) -> TxResult<()> {
    let Some(mut table) = tx.get::<ToleranceTable>(&keys::tolerances())? else {
        return fail(ErrorKind::Conflict, "the cluster has no tolerance yet; try again");
    };
    table.change(change);
    store(tx, &table)
}
