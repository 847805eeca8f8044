//! Does what builds and removals have left, in bounded steps: releases held stripes, and removes trees.
//!
//! A frozen inode that loses its last name is collected like any other, so readers that have it open can finish.

use super::account::AccountId;
use super::jobs::SnapshotJobs;
use super::{STEP_RECORDS, details, hold};
use crate::state::frozen::{self, FrozenRecord, SnapshotPhase, SnapshotRecord};
use crate::state::keys::{self, TreeTable};
use crate::state::record::InodeRecord;
use crate::state::tx::{Tx, TxResult};
use crate::state::{EntryTimes, inode, list};
use torchfs_protocol::InodeId;
use torchfs_protocol::meta::{FileKind, Name};

/// Number of entries that one scan reads. Those behind a directory are read again.
const PAGE_ENTRIES: usize = 32;

pub(super) fn step(tx: &mut Tx<'_>, times: EntryTimes) -> TxResult<()> {
    tx.delete(keys::unwatched());
    if let Some(from) = frozen::summary(tx)?.hold.releasing() {
        return hold::release(tx, from);
    }
    SnapshotJobs::read(tx)?.next().map_or(Ok(()), |number| clear(tx, times, number))
}

/// Removes a part of the tree of a snapshot that is removed, or whose build has ended without it.
pub(super) fn clear(tx: &mut Tx<'_>, times: EntryTimes, number: u64) -> TxResult<()> {
    tx.delete(keys::unwatched());
    let Some(mut record) = frozen::snapshot(tx, number)? else { return Ok(()) };
    let SnapshotPhase::Clearing { trail, is_repeated } = &mut record.phase else { return Ok(()) };
    let key = TreeTable::Snapshots.key(number);
    remove_entries(tx, times, trail)?;
    if !trail.is_empty() || remove_build_copies(tx, number)? == STEP_RECORDS {
        return tx.put(key, &record);
    }
    if *is_repeated {
        return tx.put(key, &SnapshotRecord { phase: SnapshotPhase::Queued, root: None, added_bytes: 0, ..record });
    }
    forget(tx, SnapshotJobs::read(tx)?, number)
}

/// Deletes the records of a snapshot that has no tree.
pub(super) fn forget(tx: &mut Tx<'_>, mut jobs: SnapshotJobs, number: u64) -> TxResult<()> {
    tx.delete(TreeTable::Snapshots.key(number));
    details::delete(tx, number)?;
    frozen::edit_summary(tx, |summary| summary.totals.snapshots = summary.totals.snapshots.saturating_sub(1))?;
    jobs.builds.retain(|other| *other != number);
    jobs.removals.retain(|other| *other != number);
    jobs.write(tx)
}

/// Returns how many records it has deleted.
fn remove_build_copies(tx: &mut Tx<'_>, number: u64) -> TxResult<usize> {
    let prefix = TreeTable::BuildCopies.key(number);
    let records = tx.scan(&prefix, &keys::end_of(&prefix), STEP_RECORDS)?;
    let count = records.len();
    records.into_iter().for_each(|(key, _)| tx.delete(key));
    Ok(count)
}

/// Goes on with a depth-first removal. The totals of the directories are not updated, because no query reads them.
fn remove_entries(tx: &mut Tx<'_>, times: EntryTimes, trail: &mut Vec<(InodeId, Option<Name>)>) -> TxResult<()> {
    let Some(&(top, _)) = trail.first() else { return Ok(()) };
    let number = frozen::get_named(tx, top)?.snapshot;
    let (account, mut account_bytes, mut work) = (AccountId::of_snapshot(tx, number)?, 0, 0);
    while work < STEP_RECORDS
        && let Some((directory, after)) = trail.pop()
    {
        let mut page = list::entries(tx, directory, after.as_ref(), PAGE_ENTRIES)?;
        let below = page.iter().position(|(_, entry)| entry.kind == FileKind::Directory);
        page.truncate(below.map_or(PAGE_ENTRIES, |at| at + 1));
        work += 1 + page.len();
        let Some((last, _)) = page.last() else {
            tx.delete(keys::tree_totals(directory));
            orphan(tx, times, directory, &frozen::get_named(tx, directory)?)?;
            continue;
        };
        trail.push((directory, Some(last.clone())));
        let mut inode = inode::get_named(tx, directory)?;
        inode.size = inode.size.saturating_sub(page.len() as u64);
        inode.nlink = inode.nlink.saturating_sub(below.is_some().into());
        inode::put_any(tx, directory, &inode)?;
        for (name, entry) in page {
            tx.delete(keys::entry(directory, &name));
            match entry.kind {
                FileKind::Directory => trail.push((entry.ino, None)),
                _ => {
                    account_bytes -= i128::from(account.map_or(Ok(0), |account| account.remove_name(tx, entry.ino))?);
                    remove_name(tx, times, directory, entry.ino)?;
                }
            }
        }
    }
    let Some(account) = account else { return Ok(()) };
    account.add_bytes(tx, account_bytes)?;
    if trail.is_empty() { account.leave(tx, number) } else { Ok(()) }
}

fn remove_name(tx: &mut Tx<'_>, times: EntryTimes, directory: InodeId, ino: InodeId) -> TxResult<()> {
    let key = keys::frozen_names_in(ino, directory);
    match tx.get::<u32>(&key)? {
        Some(names @ 2..) => tx.put(key, &(names - 1))?,
        _ => tx.delete(key),
    }
    match frozen::get_named(tx, ino)? {
        record if record.names > 1 => tx.put(keys::frozen(ino), &FrozenRecord { names: record.names - 1, ..record }),
        record => orphan(tx, times, ino, &record),
    }
}

/// Queues a frozen inode that no snapshot has any more for collection.
fn orphan(tx: &mut Tx<'_>, times: EntryTimes, ino: InodeId, record: &FrozenRecord) -> TxResult<()> {
    tx.delete(keys::frozen(ino));
    if frozen::latest_copy(tx, record.source)? == Some(ino) {
        tx.delete(TreeTable::LatestCopies.key(record.source.0));
    }
    let inode = InodeRecord { nlink: 0, orphan_since: Some(times.cluster), ..inode::get_named(tx, ino)? };
    inode::put_any(tx, ino, &inode)?;
    tx.put(keys::orphan(times.cluster, ino), &())
}
