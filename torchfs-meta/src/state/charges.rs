//! Which directory is charged for an inode.
//!
//! A commit names only the inode, so each file must lead to its directory. Most files have it in their inode. The
//! others, and symbolic links and special files, have a [`NamesRecord`]. An inode with several names is charged once,
//! to the directory with the lowest number.

use super::record::{EntryRecord, InodeBody, InodeRecord, NamesRecord};
use super::tree_cache::CountProgress;
use super::tree_totals::{charge, progress};
use super::tx::{Tx, TxResult, broken};
use super::{inode, keys, origin, tree_totals};
use torchfs_protocol::InodeId;
use torchfs_protocol::meta::{FileKind, TreeTotals};

/// What an inode adds to the totals of its directory.
pub(super) fn weight(tx: &Tx<'_>, ino: InodeId, inode: &InodeRecord) -> TxResult<TreeTotals> {
    Ok(TreeTotals::of(&inode.attr(ino), origin::bytes_of(tx, ino, inode)?))
}

/// The directory in the inode of a file that needs no record while it has one name.
fn plain_directory(tx: &Tx<'_>, ino: InodeId, inode: &InodeRecord) -> TxResult<Option<InodeId>> {
    Ok(match (progress(tx)?, &inode.body) {
        (Some(CountProgress::Complete { plain_from }), InodeBody::File { directory, .. }) if ino >= *plain_from => {
            *directory
        }
        _ => None,
    })
}

/// The names of an inode that the totals include. It is no directory.
pub(super) fn names(tx: &Tx<'_>, ino: InodeId, inode: &InodeRecord) -> TxResult<Option<NamesRecord>> {
    if inode.nlink == 0 || progress(tx)?.is_none() {
        return Ok(None);
    }
    let plain = plain_directory(tx, ino, inode)?.map(|charged| NamesRecord { count: 1, charged });
    Ok(tx.get(&keys::names(ino))?.or(plain))
}

/// Records the name of an inode that is about to get another one.
pub(super) fn prepare_link(tx: &mut Tx<'_>, ino: InodeId, inode: &InodeRecord) -> TxResult<()> {
    names(tx, ino, inode)?.map_or(Ok(()), |names| tx.put(keys::names(ino), &names))
}

/// Runs a change of a file's content, and charges the difference.
pub(super) fn reweigh(
    tx: &mut Tx<'_>,
    ino: InodeId,
    inode: &mut InodeRecord,
    change: impl FnOnce(&mut Tx<'_>, &mut InodeRecord) -> TxResult<()>,
) -> TxResult<()> {
    let Some(names) = names(tx, ino, inode)? else { return change(tx, inode) };
    let mut difference = -weight(tx, ino, inode)?;
    change(tx, inode)?;
    difference += weight(tx, ino, inode)?;
    charge(tx, names.charged, difference);
    Ok(())
}

/// Charges for the entry that is stored under `key` in a directory. Its inode is written.
pub(super) fn entry_added(tx: &mut Tx<'_>, directory: InodeId, key: &[u8], entry: EntryRecord) -> TxResult<()> {
    let Some(is_counted) = progress(tx)?.map(|progress| progress.includes(key)) else { return Ok(()) };
    if entry.kind == FileKind::Directory {
        tx.tree.parents.remove(&entry.ino);
        charge(tx, directory, tree_totals::record(tx, entry.ino)?.totals);
    }
    if is_counted { add_name(tx, directory, entry.ino) } else { Ok(()) }
}

/// The reverse of [`entry_added`]. The inode still has the name.
pub(super) fn entry_removed(tx: &mut Tx<'_>, directory: InodeId, key: &[u8], entry: EntryRecord) -> TxResult<()> {
    let Some(is_counted) = progress(tx)?.map(|progress| progress.includes(key)) else { return Ok(()) };
    if entry.kind == FileKind::Directory {
        charge(tx, directory, -tree_totals::record(tx, entry.ino)?.totals);
    }
    if is_counted { remove_name(tx, directory, entry.ino) } else { Ok(()) }
}

/// Includes one name of an inode in the totals.
pub(super) fn add_name(tx: &mut Tx<'_>, directory: InodeId, ino: InodeId) -> TxResult<()> {
    let inode = inode::get_named(tx, ino)?;
    let weight = weight(tx, ino, &inode)?;
    let may_have_others = inode.nlink > 1 && !inode.is_directory();
    let others: Option<NamesRecord> = if may_have_others { tx.get(&keys::names(ino))? } else { None };
    let Some(others) = others else {
        charge(tx, directory, weight);
        if inode.is_directory() || plain_directory(tx, ino, &inode)?.is_some() {
            return Ok(());
        }
        return tx.put(keys::names(ino), &NamesRecord { count: 1, charged: directory });
    };
    if others.count == 1 {
        share_name(tx, ino, others.charged, 1)?;
    }
    share_name(tx, ino, directory, 1)?;
    let names = NamesRecord { count: others.count + 1, charged: others.charged.min(directory) };
    move_charge(tx, weight, others.charged, names.charged);
    tx.put(keys::names(ino), &names)
}

fn remove_name(tx: &mut Tx<'_>, directory: InodeId, ino: InodeId) -> TxResult<()> {
    let inode = inode::get_named(tx, ino)?;
    let weight = weight(tx, ino, &inode)?;
    let stored: Option<NamesRecord> = if inode.is_directory() { None } else { tx.get(&keys::names(ino))? };
    let Some(before) = stored.filter(|names| names.count > 1) else {
        if stored.is_some() {
            tx.delete(keys::names(ino));
        }
        charge(tx, directory, -weight);
        return Ok(());
    };
    let is_left = share_name(tx, ino, directory, -1)? == 0 && directory == before.charged;
    let charged = if is_left { next_directory(tx, ino, directory)? } else { before.charged };
    let names = NamesRecord { count: before.count - 1, charged };
    if names.count == 1 {
        share_name(tx, ino, charged, -1)?;
    }
    move_charge(tx, weight, before.charged, charged);
    tx.put(keys::names(ino), &names)
}

/// Changes how many names an inode with several has in a directory, and returns the new number.
fn share_name(tx: &mut Tx<'_>, ino: InodeId, directory: InodeId, change: i32) -> TxResult<u32> {
    let key = keys::names_in(ino, directory);
    let Some(count) = tx.get::<u32>(&key)?.unwrap_or(0).checked_add_signed(change) else {
        return broken(format!("inode {ino} has no record of its name in {directory}"));
    };
    match count {
        0 => tx.delete(key),
        _ => tx.put(key, &count)?,
    }
    charge(tx, directory, TreeTotals::of_shared_names(change.into()));
    Ok(count)
}

/// The directory with the lowest number above `after` that names an inode with several names.
fn next_directory(tx: &Tx<'_>, ino: InodeId, after: InodeId) -> TxResult<InodeId> {
    let found = tx.scan(&keys::names_in(ino, after), &keys::end_of(&keys::names(ino)), 1)?;
    match found.first().and_then(|(key, _)| keys::last_number(key)) {
        Some(directory) => Ok(InodeId(directory)),
        None => broken(format!("inode {ino} has no record of its other names")),
    }
}

fn move_charge(tx: &mut Tx<'_>, weight: TreeTotals, from: InodeId, to: InodeId) {
    if from != to {
        charge(tx, from, -weight);
        charge(tx, to, weight);
    }
}
