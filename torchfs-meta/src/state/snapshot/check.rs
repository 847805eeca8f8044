//! The rules of snapshots, for [`fsck`](crate::state::fsck()). Only tables with a record for each snapshot are kept in memory.

use super::copy::weight;
use super::details::DetailsRecord;
use super::jobs::SnapshotJobs;
use super::{hold, index};
use crate::state::frozen::{self, FrozenRecord, SnapshotPhase, SnapshotRecord};
use crate::state::keys::{self, TreeTable};
use crate::state::record::{EntryRecord, InodeRecord, StripeHold};
use crate::state::rule_checker::{PAGE, RuleChecker};
use crate::state::sorted_sums::{Rows, SortedSums, join};
use crate::state::tx::{Tx, TxResult, decode};
use crate::state::{extent, inode, stripe, tree_totals};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::meta::{FileKind, TreeTotals};
use torchfs_protocol::{InodeId, StripeId};

type Snapshots = BTreeMap<u64, SnapshotRecord>;

/// The inodes in the trees of all snapshots: how often each was entered as a directory, and the directory of each other name.
type ReachedInodes<'a> = SortedSums<'a, u64, (u64, Vec<InodeId>)>;

/// A directory on the path of a walk.
struct CheckedDirectory<'a> {
    ino: InodeId,
    entries: Rows<'a, Vec<u8>, Vec<u8>>,
    totals: TreeTotals,
}

pub(in crate::state) fn check_rules(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let all: Snapshots = check.numbered(TreeTable::Snapshots).collect::<TxResult<_>>()?;
    jobs(check, &all)?;
    details(check, &all)?;
    roots(check, &all)?;

    let mut reached = check.sums();
    for (&number, record) in &all {
        let tops = match &record.phase {
            SnapshotPhase::Clearing { trail, .. } => trail.iter().map(|(directory, _)| *directory).collect(),
            _ => Vec::from_iter(record.root),
        };
        tops.into_iter().try_for_each(|top| walk(check, (number, record), top, &mut reached))?;
    }
    let (indexes, index_bytes) = indexes(check)?;
    frozen_inodes(check, reached, &indexes)?;
    stripes(check)?;
    super::account::check_rules(check, &index_bytes)
}

fn jobs(check: &mut RuleChecker<'_>, all: &Snapshots) -> TxResult<()> {
    let jobs = SnapshotJobs::read(check.tx)?;
    let summary = frozen::summary(check.tx)?;
    check.expect(summary.totals.snapshots == all.len() as u64, || format!("{summary:?}, with {} snapshots", all.len()));
    let unready = all.iter().filter(|(_, record)| record.phase != SnapshotPhase::Ready).map(|(number, _)| number);
    let has_jobs = unready.eq(jobs.builds.iter().chain(&jobs.removals).collect::<BTreeSet<_>>());
    check.expect(has_jobs, || "the jobs are not those of the snapshots that are not ready".to_owned());
    let building: Vec<_> = all.iter().filter(|(_, it)| it.phase == SnapshotPhase::Building).map(|it| it.0).collect();
    let running = hold::running(check.tx)?;
    let fits = match summary.hold {
        StripeHold::Off | StripeHold::Releasing(_) => building.is_empty() && running.is_empty(),
        StripeHold::On => building.len() == 1 && running.is_empty(),
        StripeHold::Shared { .. } => !building.is_empty() && running.keys().eq(building),
    };
    check.expect(fits, || format!("{summary:?} does not fit the builds"));
    Ok(())
}

fn details(check: &mut RuleChecker<'_>, all: &Snapshots) -> TxResult<()> {
    let mut counts = BTreeMap::<u64, u64>::new();
    for row in check.numbered::<DetailsRecord>(TreeTable::SnapshotDetails) {
        let (number, record) = row?;
        check.expect(all.contains_key(&number), || format!("snapshot {number} has only its details"));
        record.details.token.into_iter().for_each(|token| *counts.entry(token.0.into()).or_default() += 1);
    }
    let stored: BTreeMap<u64, u64> = check.numbered(TreeTable::SnapshotCounts).collect::<TxResult<_>>()?;
    check.expect(stored == counts, || format!("tokens count {stored:?} snapshots, and have {counts:?}"));
    for row in check.table(TreeTable::BuildCopies) {
        let (key, _) = row?;
        let number = keys::last_number(&key[..key.len().saturating_sub(size_of::<u64>())]).unwrap_or_default();
        let has_tree = all.get(&number).is_some_and(|record| record.root.is_some());
        check.expect(has_tree, || format!("snapshot {number} has copies and no tree"));
    }
    Ok(())
}

/// The frozen inodes in live directories are the roots of the snapshots that are ready.
fn roots(check: &mut RuleChecker<'_>, all: &Snapshots) -> TxResult<()> {
    let tx = check.tx;
    let mut expected = BTreeSet::new();
    for (number, record) in all.iter().filter(|(_, record)| record.phase == SnapshotPhase::Ready) {
        let Some(root) = record.root else { continue };
        let entry: Option<EntryRecord> = tx.get(&keys::entry(record.parent, &record.name))?;
        let is_named = entry.is_some_and(|entry| entry.ino == root);
        check.expect(is_named, || format!("the name of snapshot {number} does not lead to it"));
        expected.insert((root.0, record.parent));
    }

    let mut last = None;
    let live_names = check.names(|key| {
        let directory: InodeId = keys::numbered(key)?;
        let is_live = match last {
            Some((same, is_live)) if same == directory => is_live,
            _ => !is_frozen(tx, directory)?,
        };
        last = Some((directory, is_live));
        Ok(is_live)
    })?;
    for row in check.with_inodes(live_names) {
        let (ino, (inode, names)) = row?;
        let names = names.filter(|_| inode.as_ref().is_some_and(InodeRecord::is_frozen));
        for (directory, _) in names.unwrap_or_default() {
            let is_root = expected.remove(&(ino, directory));
            check.expect(is_root, || {
                format!("frozen inode {ino} is in the live directory {directory}, and no snapshot")
            });
        }
    }
    check.expect(expected.is_empty(), || "a snapshot is no frozen inode in a live directory".to_owned());
    Ok(())
}

fn is_frozen(tx: &Tx<'_>, ino: InodeId) -> TxResult<bool> {
    Ok(inode::find(tx, ino)?.is_some_and(|inode| inode.is_frozen()))
}

/// Notes the names in a tree, depth first. Checks the totals of its directories, unless it is being cleared.
fn walk(
    check: &mut RuleChecker<'_>,
    (number, record): (u64, &SnapshotRecord),
    top: InodeId,
    reached: &mut ReachedInodes<'_>,
) -> TxResult<()> {
    let tx = check.tx;
    let mut path: Vec<CheckedDirectory<'_>> = Vec::new();
    let mut next = Some(top);
    loop {
        if let Some(ino) = next.take() {
            reached.add(ino.0, (1, Vec::new()))?;
            let is_own = frozen::find(tx, ino)?.is_some_and(|found| found.snapshot == number);
            check.expect(is_own, || format!("directory {ino} is in snapshot {number}, and does not belong to it"));
            // Damaged records may form a circle.
            if is_own && path.iter().all(|above| above.ino != ino) {
                let prefix = keys::entries(ino);
                let entries = Box::new(tx.entries(&prefix, &keys::end_of(&prefix), PAGE));
                path.push(CheckedDirectory { ino, entries, totals: TreeTotals::default() });
            }
        }
        let Some(open) = path.last_mut() else { return Ok(()) };

        if let Some((key, bytes)) = open.entries.next().transpose()? {
            let entry: EntryRecord = decode(&key, &bytes)?;
            if let Some(inode) = inode::find(tx, entry.ino)? {
                open.totals += weight(&inode.attr(entry.ino));
            }
            match entry.kind {
                FileKind::Directory => next = Some(entry.ino),
                _ => reached.add(entry.ino.0, (0, vec![open.ino]))?,
            }
            continue;
        }

        let CheckedDirectory { ino, totals: expected, .. } = *open;
        let totals = tree_totals::record(tx, ino)?.totals;
        let is_right = totals == expected || matches!(record.phase, SnapshotPhase::Clearing { .. });
        check.expect(is_right, || format!("directory {ino} has {totals:?}, not {expected:?}"));
        path.pop();
        if let Some(parent) = path.last_mut() {
            parent.totals += expected;
        }
    }
}

/// Returns the inodes of all indexes, and their bytes for each snapshot.
fn indexes(check: &mut RuleChecker<'_>) -> TxResult<(BTreeSet<u64>, BTreeMap<u64, u128>)> {
    let mut inodes = BTreeSet::new();
    let mut bytes = BTreeMap::<u64, u128>::new();
    for (number, indexes) in index::all(check.tx)? {
        let is_ready = frozen::snapshot(check.tx, number)?.is_some_and(|it| it.phase == SnapshotPhase::Ready);
        for ino in indexes.iter().map(|index| index.ino) {
            let file = inode::find(check.tx, ino)?.filter(|file| file.is_frozen() && file.nlink == 1);
            *bytes.entry(number).or_default() += file.as_ref().map_or(0, |file| u128::from(file.allocated));
            let is_sound = is_ready && file.is_some() && inodes.insert(ino.0);
            check.expect(is_sound, || format!("inode {ino} cannot be an index of snapshot {number}"));
        }
    }
    Ok((inodes, bytes))
}

fn frozen_inodes(check: &mut RuleChecker<'_>, reached: ReachedInodes<'_>, indexes: &BTreeSet<u64>) -> TxResult<()> {
    let mut known_records = 0;
    for row in join(check.with_inodes(reached), check.numbered::<FrozenRecord>(TreeTable::Frozen)) {
        let (ino, (found, record)) = row?;
        let (inode, reached) = found.unwrap_or_default();
        let is_named = inode.is_some_and(|inode| inode.is_frozen() && inode.nlink > 0) && !indexes.contains(&ino);
        let has_record = record.is_some();
        let is_reached = reached.is_some();
        check.expect(is_named == has_record && is_named == is_reached, || {
            format!("inode {ino}: frozen with a name {is_named}, recorded {has_record}, in a snapshot {is_reached}")
        });
        known_records += u64::from(has_record);

        let (visits, mut directories) = reached.unwrap_or_default();
        check.expect(visits <= 1, || format!("directory {ino} is in snapshots {visits} times"));
        directories.sort_unstable();
        for same in directories.chunk_by(PartialEq::eq) {
            let (directory, count) = (same[0], same.len() as u32);
            let stored = check.tx.get(&keys::frozen_names_in(InodeId(ino), directory))?;
            check.expect(stored == Some(count), || {
                format!("inode {ino} counts {stored:?} of {count} names in {directory}")
            });
            known_records += 1;
        }
        let count = directories.len() as u64;
        let stored = record.map(|record| record.names);
        check.expect(count == 0 || stored == Some(count), || format!("inode {ino} counts {stored:?} of {count} names"));
    }
    let records = check.count(TreeTable::Frozen)?;
    check.expect(records == known_records, || "frozen inodes have records of other names".to_owned());

    for row in check.numbered::<InodeId>(TreeTable::LatestCopies) {
        let (source, copy) = row?;
        let is_copy = frozen::find(check.tx, copy)?.is_some_and(|record| record.source.0 == source);
        check.expect(is_copy, || format!("inode {copy} is no frozen copy of {source}"));
    }
    Ok(())
}

fn stripes(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let tx = check.tx;
    let mut expected = check.sums();
    for row in check.inodes() {
        let (ino, inode) = row?;
        if inode.is_frozen() {
            extent::live(tx, InodeId(ino))?.into_iter().try_for_each(|(id, bytes)| expected.add(id.0, bytes))?;
        }
    }
    let mut kept_bytes = 0;
    for row in join(check.numbered::<u64>(TreeTable::FrozenBytes), expected.into_rows()) {
        let (id, (counted, bytes)) = row?;
        check.expect(counted == bytes, || format!("stripe {id} counts {counted:?} of {bytes:?} frozen bytes"));
        let kept = stripe::find(tx, StripeId(id))?.filter(|record| Some(record.live_bytes) == bytes);
        kept_bytes += kept.map_or(0, |record| frozen::disk_bytes(record.stripe.shape));
    }
    let summary = frozen::summary(tx)?;
    check.expect(summary.totals.kept_bytes == kept_bytes, || {
        format!("{summary:?}, and snapshots keep {kept_bytes} bytes")
    });

    let will_be_released = first_unneeded(tx)?.is_none_or(|first| {
        summary.hold == StripeHold::On || summary.hold.releasing().is_some_and(|from| from <= first)
    });
    check.expect(will_be_released, || "a stripe is held for no snapshot".to_owned());
    Ok(())
}

/// The first held stripe that no running build needs.
fn first_unneeded(tx: &Tx<'_>) -> TxResult<Option<StripeId>> {
    let mut from = StripeId(0);
    loop {
        let page = hold::held(tx, from, PAGE)?;
        let unneeded = page.iter().find(|(_, is_needed)| !is_needed).map(|(id, _)| *id);
        match page.get(PAGE - 1) {
            Some((last, _)) if unneeded.is_none() => from = *last,
            _ => return Ok(unneeded),
        }
    }
}
