//! Does what builds and removals have left, in bounded steps: releases held stripes, and removes trees.
//!
//! A frozen inode that loses its last name is collected like any other, so readers that have it open can finish.

use super::jobs::{self, SnapshotJobs};
use crate::state::frozen::{self, FrozenRecord, SnapshotPhase, SnapshotRecord};
use crate::state::keys::{self, TreeTable};
use crate::state::record::{InodeRecord, StripeHold};
use crate::state::tx::{Tx, TxResult};
use crate::state::{EntryTimes, inode, list, stripe};
use torchfs_protocol::meta::{FileKind, Name};
use torchfs_protocol::{InodeId, StripeId};

/// Maximum number of stripes that one step releases, and about that of the entries that it removes.
const STEP_RECORDS: usize = 512;

/// Number of entries that one scan reads. Those behind a directory are read again.
const PAGE_ENTRIES: usize = 32;

pub(super) fn step(tx: &mut Tx<'_>, times: EntryTimes) -> TxResult<()> {
    tx.delete(keys::unwatched());
    if let StripeHold::Releasing(from) = frozen::summary(tx)?.hold {
        return release_stripes(tx, from);
    }
    let mut jobs = SnapshotJobs::read(tx)?;
    let Some(number) = jobs.next() else { return Ok(()) };
    let (key, mut record) = (TreeTable::Snapshots.key(number), jobs::record(tx, number)?);
    let SnapshotPhase::Clearing { trail, is_repeated } = &mut record.phase else { return Ok(()) };
    remove_entries(tx, times, trail)?;
    if !trail.is_empty() {
        return tx.put(key, &record);
    }
    if *is_repeated {
        return tx.put(key, &SnapshotRecord { phase: SnapshotPhase::Queued, root: None, added_bytes: 0, ..record });
    }
    tx.delete(key);
    frozen::edit_summary(tx, |summary| summary.totals.snapshots = summary.totals.snapshots.saturating_sub(1))?;
    jobs.builds.pop_front().or_else(|| jobs.removals.pop_front());
    jobs.write(tx)
}

fn release_stripes(tx: &mut Tx<'_>, from: StripeId) -> TxResult<()> {
    let held = tx.scan(&TreeTable::HeldStripes.key(from.0), &TreeTable::HeldStripes.end(), STEP_RECORDS + 1)?;
    let mut held = held.iter().filter_map(|(key, _)| keys::last_number(key)).map(StripeId);
    held.by_ref().take(STEP_RECORDS).try_for_each(|id| stripe::release(tx, id))?;
    frozen::edit_summary(tx, |summary| summary.hold = held.next().map_or(StripeHold::Off, StripeHold::Releasing))
}

/// Goes on with a depth-first removal. The totals of the directories are not updated, because no query reads them.
fn remove_entries(tx: &mut Tx<'_>, times: EntryTimes, trail: &mut Vec<(InodeId, Option<Name>)>) -> TxResult<()> {
    let mut work = 0;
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
                _ => remove_name(tx, times, directory, entry.ino)?,
            }
        }
    }
    Ok(())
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
