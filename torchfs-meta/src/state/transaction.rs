//! Transactions: batches that move and remove names and set attributes, all or none. They publish directories.

use super::directory_setting::{RETENTION, WRITE_BACK};
use super::record::InodeBody;
use super::scope_cache::Right;
use super::tx::{Tx, TxResult, fail};
use super::{EntryTimes, inode, keys, run_in_batch, scope, tree_totals};
use torchfs_protocol::meta::publish::ExpectedDirectory;
use torchfs_protocol::meta::{MetaOp, MetaResponse, OpReply, RenameMode};
use torchfs_protocol::{ErrorKind, InodeId};

/// See [`PublishOp::Transaction`](torchfs_protocol::meta::publish::PublishOp::Transaction). After a failure, the caller
/// rolls back.
pub(super) fn apply(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    without_settings: Option<InodeId>,
    ops: &[MetaOp],
    expected: &[ExpectedDirectory],
) -> TxResult<MetaResponse> {
    without_settings.map_or(Ok(()), |ino| refuse_settings(tx, ino))?;
    let mut replies = vec![Ok(OpReply::Done)];
    for op in ops {
        if !matches!(op, MetaOp::Rename { .. } | MetaOp::Unlink { .. } | MetaOp::Rmdir { .. } | MetaOp::SetXattr { .. })
        {
            return fail(ErrorKind::InvalidInput, "a transaction can only move and remove names, and set attributes");
        }
        let reply = run_in_batch(tx, times, op)?;
        let removed = match (op, &reply) {
            (MetaOp::Rmdir { parent, .. }, OpReply::Named { attr, .. }) => Some((*parent, attr.ino)),
            (
                MetaOp::Rename { new_parent, mode: RenameMode::Replace, .. },
                OpReply::Renamed { other: Some(other), .. },
            ) => Some((*new_parent, *other)),
            _ => None,
        };
        // A removed directory has taken its totals from before the transaction along. The charges that have emptied it are
        // not settled yet, and will take them from its parent again.
        if let Some((parent, ino)) = removed {
            tree_totals::charge(tx, parent, tree_totals::record(tx, ino)?.totals);
        }
        replies.push(Ok(reply));
    }
    for ExpectedDirectory { parent, name, ino, entries } in expected {
        scope::require(tx, *ino, Right::Write)?;
        let is_named = inode::entry(tx, (*parent, name))?.is_some_and(|entry| entry.ino == *ino);
        if !is_named || inode::get_named(tx, *ino)?.size != *entries {
            return fail(ErrorKind::Stale, format!("another client has changed '{name}'"));
        }
    }
    Ok(MetaResponse::Batch(replies))
}

fn refuse_settings(tx: &Tx<'_>, ino: InodeId) -> TxResult<()> {
    scope::require(tx, ino, Right::Write)?;
    if matches!(inode::directory(tx, ino)?.body, InodeBody::Directory { profile: Some(_), .. })
        || RETENTION.table(tx)?.contains_key(&ino)
        || WRITE_BACK.table(tx)?.contains_key(&ino)
        || tx.get::<String>(&keys::quota(ino))?.is_some()
        || scope::named_directories(tx)?.contains(&ino)
    {
        return fail(ErrorKind::NotEmpty, "the directory has a policy, a quota or a scope");
    }
    Ok(())
}
