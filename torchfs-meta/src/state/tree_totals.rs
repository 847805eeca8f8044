//! The totals of the tree below each directory.
//!
//! An operation charges the directories whose entries it changes. Then [`settle`] adds the charges to all directories
//! above them, and checks their quotas. The command writes each total once, in [`write`].

use super::tree_cache::{CountProgress, TreeRecord};
use super::tx::{Tx, TxResult, fail};
use super::{frozen, inode, keys};
use std::collections::BTreeMap;
use torchfs_protocol::meta::{Quota, QuotaRoom, TreeTotals};
use torchfs_protocol::{ErrorKind, InodeId};

/// After so many steps towards the root, a command takes no further operation. A full batch fits at the greatest depth.
const STEPS_MAX: usize = 1_100_000;

/// A step counts as this many more if it reads the directory's records.
const READ_STEPS: usize = 16;

/// What happens when an operation raises a total above its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OnExcess {
    Refuse,
    /// For removals, which can move the charge of a file with several names, and for changes that programs have seen.
    Accept,
}

/// `None` until the count has begun.
pub(super) fn progress<'a>(tx: &'a Tx<'_>) -> TxResult<Option<&'a CountProgress>> {
    if let Some(progress) = tx.tree.progress.get() {
        return Ok(progress.as_ref());
    }
    let progress = tx.get(&keys::count_progress())?;
    Ok(tx.tree.progress.get_or_init(|| progress).as_ref())
}

pub(super) fn set_progress(tx: &mut Tx<'_>, progress: &CountProgress) -> TxResult<()> {
    tx.tree.progress.take();
    tx.put(keys::count_progress(), progress)
}

/// Whether the totals include all entries.
pub(super) fn is_complete(tx: &Tx<'_>) -> TxResult<bool> {
    Ok(matches!(progress(tx)?, Some(CountProgress::Complete { .. })))
}

pub(super) fn require_complete(tx: &Tx<'_>) -> TxResult<()> {
    if is_complete(tx)? {
        return Ok(());
    }
    fail(
        ErrorKind::Conflict,
        "the cluster is still counting the files from before its upgrade; try again in a few minutes",
    )
}

/// The record of a directory before the present operation.
pub(super) fn record(tx: &Tx<'_>, directory: InodeId) -> TxResult<TreeRecord> {
    match tx.tree.records.get(&directory) {
        Some((_, record)) => Ok(*record),
        None => Ok(tx.get(&keys::tree_totals(directory))?.unwrap_or_default()),
    }
}

fn record_mut<'a>(tx: &'a mut Tx<'_>, directory: InodeId) -> TxResult<&'a mut TreeRecord> {
    let known = record(tx, directory)?;
    Ok(&mut tx.tree.records.entry(directory).or_insert((known, known)).1)
}

/// Sets the limits of a directory. No rollback undoes this, so it must be the last step that can fail.
pub(super) fn set_limits(tx: &mut Tx<'_>, directory: InodeId, quota: Quota) -> TxResult<()> {
    record_mut(tx, directory).map(|record| record.quota = quota)
}

pub(super) fn charge(tx: &mut Tx<'_>, directory: InodeId, change: TreeTotals) {
    if change != TreeTotals::default() {
        tx.tree.charges.push((directory, change));
    }
}

pub(super) fn is_exhausted(tx: &Tx<'_>) -> bool {
    tx.tree.steps > STEPS_MAX
}

/// Runs an operation, and settles its charges. Also returns what remains of the quotas that it has added to.
pub(super) fn tracked<T>(
    tx: &mut Tx<'_>,
    on_excess: OnExcess,
    operation: impl FnOnce(&mut Tx<'_>) -> TxResult<T>,
) -> TxResult<(T, QuotaRoom)> {
    if is_exhausted(tx) {
        let message =
            "the directories of this request have too many others above them; send fewer operations at a time";
        return fail(ErrorKind::TooLarge, message);
    }
    let outcome = operation(tx).and_then(|reply| Ok((reply, settle(tx, on_excess)?)));
    if outcome.is_err() {
        tx.tree.charges.clear();
    }
    outcome
}

/// Adds the charges to their directories and to all above them.
pub(super) fn settle(tx: &mut Tx<'_>, on_excess: OnExcess) -> TxResult<QuotaRoom> {
    let mut changes: BTreeMap<InodeId, TreeTotals> = BTreeMap::new();
    for (directory, change) in std::mem::take(&mut tx.tree.charges) {
        let mut next = Some(directory);
        while let Some(directory) = next {
            *changes.entry(directory).or_default() += change;
            next = parent(tx, directory)?;
        }
    }
    let mut room = QuotaRoom::default();
    for (&directory, &change) in changes.iter().filter(|(_, change)| change.allocated > 0 || change.inodes() > 0) {
        let TreeRecord { mut totals, quota } = *record_mut(tx, directory)?;
        totals += change;
        room.narrow(quota, totals);
        if let (Err(excess), OnExcess::Refuse) = (quota.check(totals, change), on_excess) {
            // The rollback may take a directory back to its old parent.
            tx.tree.parents.clear();
            let path: String = tx.get(&keys::quota(directory))?.unwrap_or_default();
            return Err(excess.error(&path).into());
        }
    }
    for (directory, change) in changes {
        record_mut(tx, directory)?.totals += change;
    }
    Ok(room)
}

/// The next directory whose totals include this one. Those of a snapshot end at its root.
fn parent(tx: &mut Tx<'_>, directory: InodeId) -> TxResult<Option<InodeId>> {
    tx.tree.steps += 1;
    if directory == InodeId::ROOT {
        return Ok(None);
    }
    if let Some(parent) = tx.tree.parents.get(&directory) {
        return Ok(Some(*parent));
    }
    let inode = inode::get_named(tx, directory)?;
    tx.tree.steps += READ_STEPS;
    if frozen::source_of_root(tx, directory, &inode)?.is_some() {
        return Ok(None);
    }
    let parent = inode::parent_of(directory, &inode)?;
    tx.tree.parents.insert(directory, parent);
    Ok(Some(parent))
}

/// Writes the records that the command has changed.
pub(super) fn write(tx: &mut Tx<'_>) -> TxResult<()> {
    for (directory, (stored, record)) in std::mem::take(&mut tx.tree.records) {
        match record {
            _ if record == stored => {}
            _ if record == TreeRecord::default() => tx.delete(keys::tree_totals(directory)),
            _ => tx.put(keys::tree_totals(directory), &record)?,
        }
    }
    Ok(())
}
