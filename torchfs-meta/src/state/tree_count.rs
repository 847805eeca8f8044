//! Adds the directory entries from before format level 9 to the totals, in steps, and checks the totals.

use super::keys::TreeTable;
use super::record::{EntryRecord, InodeRecord, NamesRecord};
use super::tree_cache::{CountProgress, TreeRecord};
use super::tree_totals::{self, OnExcess};
use super::tx::{Tx, TxResult, decode, successor};
use super::{charges, inode, keys};
use crate::kv::KvRead;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::meta::{FileKind, Quota, TreeTotals};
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

/// The violated rules of totals and quotas, for [`fsck`](super::fsck()). `inodes` are all inodes by their numbers.
pub(super) fn faults(tx: &Tx<'_>, inodes: &BTreeMap<u64, InodeRecord>) -> TxResult<Vec<String>> {
    let table = |table: u8| tx.entries(&[table], &[table + 1], 4096).collect::<TxResult<Vec<_>>>();
    let (progress, mut faults) = (tree_totals::progress(tx)?, Vec::new());
    // Snapshots have rules of their own.
    let is_frozen = |ino: InodeId| inodes.get(&ino.0).is_some_and(InodeRecord::is_frozen);
    let mut directories_of: BTreeMap<InodeId, Vec<InodeId>> = BTreeMap::new();
    for (key, bytes) in table(keys::ENTRIES)? {
        let ino = decode::<EntryRecord>(&key, &bytes)?.ino;
        if progress.is_some_and(|progress| progress.includes(&key)) && !is_frozen(ino) {
            directories_of.entry(ino).or_default().push(keys::numbered(&key)?);
        }
    }
    let mut own: BTreeMap<InodeId, TreeTotals> = BTreeMap::new();
    let mut shared: BTreeMap<Vec<u8>, u32> = BTreeMap::new();
    for (&ino, directories) in &directories_of {
        // Another rule reports an entry without an inode.
        let (Some(inode), Some(&charged)) = (inodes.get(&ino.0), directories.first()) else { continue };
        *own.entry(charged).or_default() += charges::weight(tx, ino, inode)?;
        for &directory in directories.iter().filter(|_| directories.len() > 1) {
            *own.entry(directory).or_default() += TreeTotals::of_shared_names(1);
            *shared.entry(keys::names_in(ino, directory).to_vec()).or_default() += 1;
        }
        let expected = NamesRecord { count: directories.len() as u32, charged };
        if inode.kind() != FileKind::Directory && charges::names(tx, ino, inode)? != Some(expected) {
            faults.push(format!("inode {ino} lacks the record of its names, {expected:?}"));
        }
    }
    for (key, bytes) in table(keys::NAMES)? {
        let ino = keys::numbered(&key)?;
        let is_right = match key == keys::names(ino) {
            true => directories_of.contains_key(&ino),
            false => shared.remove(&key) == Some(decode(&key, &bytes)?),
        };
        faults.extend((!is_right).then(|| format!("inode {ino} has a record of names that it does not have")));
    }
    faults.extend(shared.keys().map(|key| format!("the record of names {key:02x?} is missing")));

    let mut expected = with_all_below(&own, inodes);
    let (mut limited, mut listed) = (BTreeSet::new(), BTreeSet::new());
    for entry in tx.entries(&TreeTable::Totals.start(), &TreeTable::Quotas.end(), 4096) {
        let (key, bytes) = entry?;
        let directory = InodeId(keys::last_number(&key).unwrap_or_default());
        if !inodes.get(&directory.0).is_some_and(InodeRecord::is_directory) {
            faults.push(format!("inode {directory} has totals or a quota and is no directory"));
        }
        if key == keys::quota(directory) {
            listed.insert(directory);
            continue;
        }
        if is_frozen(directory) {
            continue;
        }
        let (TreeRecord { totals, quota }, expected) =
            (decode(&key, &bytes)?, expected.remove(&directory).unwrap_or_default());
        faults.extend((totals != expected).then(|| format!("directory {directory} has {totals:?}, not {expected:?}")));
        limited.extend((quota != Quota::default()).then_some(directory));
    }
    faults.extend(expected.keys().map(|directory| format!("directory {directory} has no totals")));
    for entry in tx.entries(&TreeTable::SnapshotLimits.start(), &TreeTable::SnapshotLimits.end(), 4096) {
        limited.extend(keys::last_number(&entry?.0).map(InodeId));
    }
    faults.extend((limited != listed).then(|| "the list of quotas is not what the directories say".to_owned()));
    Ok(faults)
}

/// Adds the totals of each directory to all above it.
fn with_all_below(
    own: &BTreeMap<InodeId, TreeTotals>,
    inodes: &BTreeMap<u64, InodeRecord>,
) -> BTreeMap<InodeId, TreeTotals> {
    let parent = |ino: &InodeId| inode::parent_of(*ino, inodes.get(&ino.0).filter(|_| *ino != InodeId::ROOT)?).ok();
    let mut all: BTreeMap<InodeId, TreeTotals> = BTreeMap::new();
    for (&directory, &totals) in own {
        // Damaged records may form a circle.
        for above in std::iter::successors(Some(directory), parent).take(inodes.len()) {
            *all.entry(above).or_default() += totals;
        }
    }
    all
}
