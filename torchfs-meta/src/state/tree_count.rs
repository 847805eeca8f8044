//! Adds the directory entries from before format level 9 to the totals, in steps, and checks the totals.

use super::keys::TreeTable;
use super::record::{EntryRecord, InodeRecord, NamesRecord};
use super::rule_checker::{RuleChecker, first_number};
use super::sorted_sums::{SortedSums, join};
use super::tree_cache::{CountProgress, TreeRecord};
use super::tree_totals::{self, OnExcess};
use super::tx::{Tx, TxResult, decode, successor};
use super::{charges, inode, keys};
use crate::kv::KvRead;
use std::collections::BTreeSet;
use torchfs_protocol::meta::{Quota, TreeTotals};
use torchfs_protocol::{InodeId, Result};

/// Maximum number of entries that one operation counts.
pub(crate) const COUNTED_ENTRIES_MAX: u32 = 2048;

/// Whether the totals include all entries.
pub(crate) fn are_entries_counted(view: &dyn KvRead) -> Result<bool> {
    Ok(tree_totals::is_complete(&Tx::new(view))?)
}

/// Counts at most `limit` further entries, in the order of their keys.
pub(super) fn count_entries(tx: &mut Tx<'_>, limit: u32) -> TxResult<()> {
    let mut next = match tree_totals::progress(tx)? {
        None => vec![keys::ENTRIES],
        Some(CountProgress::Below(next)) => next.clone(),
        Some(CountProgress::Complete { .. }) => return Ok(()),
    };
    let limit = limit.clamp(1, COUNTED_ENTRIES_MAX) as usize;
    let found = tx.scan(&next, &[keys::ENTRIES + 1], limit)?;
    for (key, bytes) in &found {
        if tree_totals::is_exhausted(tx) {
            return tree_totals::set_progress(tx, &CountProgress::Below(next));
        }
        charges::add_name(tx, keys::numbered(key)?, decode::<EntryRecord>(key, bytes)?.ino)?;
        tree_totals::settle(tx, OnExcess::Accept)?;
        next = successor(key);
    }
    let plain_from = InodeId(inode::counters(tx)?.next_inode);
    let is_last = found.len() < limit;
    tree_totals::set_progress(
        tx,
        &if is_last { CountProgress::Complete { plain_from } } else { CountProgress::Below(next) },
    )
}

/// The rules of totals and quotas, for [`fsck`](super::fsck()). Snapshots have rules of their own.
pub(super) fn check_rules(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let own = check_names(check)?;
    let expected = with_all_below(check, own)?;
    let mut limited = BTreeSet::new();
    for row in join(check.numbered::<TreeRecord>(TreeTable::Totals), expected.into_rows()) {
        let (directory, (record, expected)) = row?;
        let inode = inode::find(check.tx, InodeId(directory))?;
        let is_directory = inode.as_ref().is_some_and(InodeRecord::is_directory);
        check.expect(record.is_none() || is_directory, || format!("inode {directory} has totals and is no directory"));
        let Some(TreeRecord { totals, quota }) = record.filter(|_| !inode.is_some_and(|inode| inode.is_frozen()))
        else {
            check.expect(expected.is_none(), || format!("directory {directory} has no totals"));
            continue;
        };
        let expected = expected.unwrap_or_default();
        check.expect(totals == expected, || format!("directory {directory} has {totals:?}, not {expected:?}"));
        limited.extend((quota != Quota::default()).then_some(directory));
    }
    for row in check.table(TreeTable::SnapshotLimits) {
        limited.extend(keys::last_number(&row?.0));
    }

    let mut listed = BTreeSet::new();
    for row in check.table(TreeTable::Quotas) {
        let directory = keys::last_number(&row?.0).unwrap_or_default();
        let is_directory = inode::find(check.tx, InodeId(directory))?.is_some_and(|inode| inode.is_directory());
        check.expect(is_directory, || format!("inode {directory} has a quota and is no directory"));
        listed.insert(directory);
    }
    check.expect(limited == listed, || "the list of quotas is not what the directories say".to_owned());
    Ok(())
}

/// Checks the records of names. Returns what the entries of each directory add to its totals.
fn check_names<'a>(check: &mut RuleChecker<'a>) -> TxResult<SortedSums<'a, u64, TreeTotals>> {
    let tx = check.tx;
    let progress = tree_totals::progress(tx)?;
    let counted = check.names(|key| Ok(progress.is_some_and(|progress| progress.includes(key))))?;
    let mut own = check.sums();
    // The keys that may exist, each with the names that it must count.
    let mut expected = check.sums::<Vec<u8>, u64>();
    for row in check.with_inodes(counted) {
        // Another rule reports an entry without an inode.
        let (number, (Some(inode), Some(names))) = row? else { continue };
        let ino = InodeId(number);
        let Some(&(charged, _)) = names.first().filter(|_| !inode.is_frozen()) else { continue };
        own.add(charged.0, charges::weight(tx, ino, &inode)?)?;
        expected.add(keys::names(ino).to_vec(), 0)?;
        for &(directory, _) in names.iter().filter(|_| names.len() > 1) {
            own.add(directory.0, TreeTotals::of_shared_names(1))?;
            expected.add(keys::names_in(ino, directory).to_vec(), 1)?;
        }
        let record = NamesRecord { count: names.len() as u32, charged };
        let is_recorded = inode.is_directory() || charges::names(tx, ino, &inode)? == Some(record);
        check.expect(is_recorded, || format!("inode {ino} lacks the record of its names, {record:?}"));
    }
    for row in join(check.table(keys::NAMES), expected.into_rows()) {
        let (key, (stored, expected)) = row?;
        let is_right = match (stored, expected) {
            (_, Some(0)) => true,
            (Some(bytes), Some(count)) => u64::from(decode::<u32>(&key, &bytes)?) == count,
            _ => false,
        };
        check.expect(is_right, || format!("the records of the names of inode {} are wrong", first_number(&key)));
    }
    Ok(own)
}

/// Adds the totals of each directory to all above it.
fn with_all_below<'a>(
    check: &mut RuleChecker<'a>,
    own: SortedSums<'a, u64, TreeTotals>,
) -> TxResult<SortedSums<'a, u64, TreeTotals>> {
    let mut all = check.sums();
    for row in own.into_rows() {
        let (directory, totals) = row?;
        let mut path = BTreeSet::new();
        let mut next = Some(InodeId(directory));
        while let Some(above) = next.filter(|above| path.insert(*above)) {
            all.add(above.0, totals)?;
            let inode = inode::find(check.tx, above)?.filter(|_| above != InodeId::ROOT);
            next = inode.and_then(|inode| inode::parent_of(above, &inode).ok());
        }
        check.expect(next.is_none(), || format!("the directories above {directory} form a circle"));
    }
    Ok(all)
}
