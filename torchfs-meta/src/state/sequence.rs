//! Sequences: batches that the holder of a delegation has already shown to programs. All operations are applied with
//! the holder's times and numbers, or none.

use super::delegation::{self, DelegationRecord};
use super::tree_totals::{OnExcess, tracked};
use super::tx::{Tx, TxResult, fail};
use super::{EntryTimes, inode, run_in_batch};
use torchfs_protocol::meta::{Attr, DeferredOp, IfExists, MetaOp, MetaResponse, OpReply, SequenceStep};
use torchfs_protocol::{ErrorKind, InodeId};

/// Applies a batch that is a sequence; `None` for another batch. After a failure, the caller rolls back.
pub(super) fn apply(tx: &mut Tx<'_>, times: EntryTimes, batch: &[MetaOp]) -> TxResult<Option<MetaResponse>> {
    let Some((first, ops)) = batch.split_first() else { return Ok(None) };
    let Some(DeferredOp::Sequence { delegation: id, steps, is_last }) = first.deferred() else { return Ok(None) };
    let held = delegation::own(tx, *id)?;
    if steps.len() != ops.len() {
        return fail(ErrorKind::InvalidInput, "a sequence needs one step for each operation");
    }
    let (mut replies, mut is_near_quota) = (vec![Ok(OpReply::Done)], false);
    for (op, step) in ops.iter().zip(steps) {
        check(tx, &held, op, step)?;
        tx.given_inode = step.shown.as_ref().map(|shown| shown.ino);
        let times = EntryTimes { wall: step.time.checked()?, ..times };
        let (mut reply, room) = tracked(tx, OnExcess::Accept, |tx| run_in_batch(tx, times, op))?;
        is_near_quota |= !room.permits_queues();
        if let (Some(shown), OpReply::Attr(attr) | OpReply::Named { attr, .. }) = (&step.shown, &mut reply) {
            *attr = adopt(tx, shown)?;
        }
        replies.push(Ok(reply));
    }
    if *is_last {
        delegation::give_back(tx, *id)?;
    } else if is_near_quota {
        delegation::recall(tx, *id)?;
    }
    Ok(Some(MetaResponse::Batch(replies)))
}

/// Checks that an operation changes only what is delegated, and that its step belongs to it.
fn check(tx: &Tx<'_>, held: &DelegationRecord, op: &MetaOp, step: &SequenceStep) -> TxResult<()> {
    let shown: Option<InodeId> = step.shown.as_ref().map(|shown| shown.ino);
    let is_valid = match (op, shown) {
        (_, Some(shown)) if !held.has_reserved(shown) => false,
        (MetaOp::Create { parent, if_exists: IfExists::Fail, .. }, Some(new)) => {
            held.holds(*parent) && inode::find(tx, new)?.is_none()
        }
        (MetaOp::SetAttr { ino, .. } | MetaOp::Commit { ino, .. }, Some(shown)) => *ino == shown,
        (
            MetaOp::SetAttr { ino, .. } | MetaOp::Unlink { parent: ino, .. } | MetaOp::Rmdir { parent: ino, .. },
            None,
        ) => held.holds(*ino),
        (MetaOp::Rename { parent, new_parent, .. }, None) => held.holds(*parent) && held.holds(*new_parent),
        _ => false,
    };
    if is_valid { Ok(()) } else { fail(ErrorKind::InvalidInput, "a sequence can change only what is delegated") }
}

/// Gives an inode the attributes that the holder has shown.
fn adopt(tx: &mut Tx<'_>, shown: &Attr) -> TxResult<Attr> {
    inode::check_mode(shown.mode)?;
    let mut inode = inode::get_named(tx, shown.ino)?;
    let before = inode.attr(shown.ino);
    // A commit raises the version by one, or to the first number of a new leader. The holder knows only the former.
    if shown.version > inode.version {
        return fail(ErrorKind::InvalidInput, format!("inode {} cannot have version {}", shown.ino, shown.version));
    }
    (inode.mode, inode.uid, inode.gid, inode.version) = (shown.mode, shown.uid, shown.gid, shown.version);
    (inode.atime, inode.mtime, inode.ctime) = (shown.atime.checked()?, shown.mtime.checked()?, shown.ctime.checked()?);
    let attr = inode.attr(shown.ino);
    if attr != before {
        inode::put(tx, shown.ino, &inode)?;
    }
    Ok(attr)
}
