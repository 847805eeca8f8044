//! The rules of snapshots, for [`fsck`](crate::state::fsck()).

use super::copy::weight;
use super::details::DetailsRecord;
use super::jobs::SnapshotJobs;
use super::{hold, index};
use crate::state::frozen::{self, FrozenRecord, SnapshotPhase, SnapshotRecord};
use crate::state::key::Key;
use crate::state::keys::{self, TreeTable};
use crate::state::record::{EntryRecord, InodeRecord, StripeHold};
use crate::state::tx::{Tx, TxResult, decode};
use crate::state::{extent, list, stripe, tree_totals};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::meta::{FileKind, TreeTotals};
use torchfs_protocol::{InodeId, StripeId};

/// `inodes` are all inodes by their numbers.
pub(in crate::state) fn faults(tx: &Tx<'_>, inodes: &BTreeMap<u64, InodeRecord>) -> TxResult<Vec<String>> {
    let mut check =
        SnapshotChecker { tx, inodes, names: BTreeMap::new(), reached: BTreeSet::new(), faults: Vec::new() };
    check.snapshots()?;
    let (indexes, index_bytes) = check.indexes()?;
    check.frozen_inodes(&indexes)?;
    check.stripes()?;
    check.faults.extend(super::account::faults(tx, inodes, &index_bytes)?);
    Ok(check.faults)
}

struct SnapshotChecker<'a> {
    tx: &'a Tx<'a>,
    inodes: &'a BTreeMap<u64, InodeRecord>,
    /// The number of names of each frozen inode that is no directory, in each directory.
    names: BTreeMap<(InodeId, InodeId), u32>,
    /// The inodes in the trees of all snapshots.
    reached: BTreeSet<InodeId>,
    faults: Vec<String>,
}

impl SnapshotChecker<'_> {
    fn expect(&mut self, holds: bool, otherwise: impl FnOnce() -> String) {
        self.faults.extend((!holds).then(otherwise));
    }

    /// The records of a table whose keys have one number.
    fn table<T: DeserializeOwned>(&self, table: TreeTable) -> TxResult<BTreeMap<u64, T>> {
        let records = self.tx.scan(&table.start(), &table.end(), usize::MAX)?.into_iter();
        let numbered = records.filter(|(key, _)| key.len() == table.key(0).len());
        numbered.map(|(key, bytes)| Ok((keys::last_number(&key).unwrap_or_default(), decode(&key, &bytes)?))).collect()
    }

    fn snapshots(&mut self) -> TxResult<()> {
        let (all, jobs) = (self.table::<SnapshotRecord>(TreeTable::Snapshots)?, SnapshotJobs::read(self.tx)?);
        let summary = frozen::summary(self.tx)?;
        self.expect(summary.totals.snapshots == all.len() as u64, || {
            format!("{summary:?}, with {} snapshots", all.len())
        });
        let unready = all.iter().filter(|(_, record)| record.phase != SnapshotPhase::Ready).map(|(number, _)| number);
        let has_jobs = unready.eq(jobs.builds.iter().chain(&jobs.removals).collect::<BTreeSet<_>>());
        self.expect(has_jobs, || "the jobs are not those of the snapshots that are not ready".to_owned());
        let building: Vec<_> =
            all.iter().filter(|(_, it)| it.phase == SnapshotPhase::Building).map(|it| it.0).collect();
        let running = hold::running(self.tx)?;
        let fits = match summary.hold {
            StripeHold::Off | StripeHold::Releasing(_) => building.is_empty() && running.is_empty(),
            StripeHold::On => building.len() == 1 && running.is_empty(),
            StripeHold::Shared { .. } => !building.is_empty() && running.keys().eq(building),
        };
        self.expect(fits, || format!("{summary:?} does not fit the builds"));
        self.details(&all)?;
        let mut named_roots = BTreeSet::new();
        for (&number, record) in &all {
            if let SnapshotPhase::Clearing { trail, .. } = &record.phase {
                trail.iter().try_for_each(|(directory, _)| self.walk(number, *directory).map(drop))?;
                continue;
            }
            let Some(root) = record.root else { continue };
            for (directory, expected) in self.walk(number, root)? {
                let totals = tree_totals::record(self.tx, directory)?.totals;
                self.expect(totals == expected, || format!("directory {directory} has {totals:?}, not {expected:?}"));
            }
            if record.phase == SnapshotPhase::Ready {
                named_roots.insert((keys::entry(record.parent, &record.name), root));
            }
        }
        let mut entered = BTreeSet::new();
        for entry in self.tx.entries(&[keys::ENTRIES], &[keys::ENTRIES + 1], 4096) {
            let (key, bytes) = entry?;
            let ino = decode::<EntryRecord>(&key, &bytes)?.ino;
            if self.is_frozen(ino) && !self.is_frozen(keys::numbered(&key)?) {
                entered.insert((Key::of(&[&key]), ino));
            }
        }
        self.expect(entered == named_roots, || {
            "the frozen inodes in live directories are not the snapshots".to_owned()
        });
        Ok(())
    }

    fn details(&mut self, all: &BTreeMap<u64, SnapshotRecord>) -> TxResult<()> {
        let mut counts = BTreeMap::<u64, u64>::new();
        for (number, record) in self.table::<DetailsRecord>(TreeTable::SnapshotDetails)? {
            self.expect(all.contains_key(&number), || format!("snapshot {number} has only its details"));
            record.details.token.into_iter().for_each(|token| *counts.entry(token.0.into()).or_default() += 1);
        }
        let stored = self.table::<u64>(TreeTable::SnapshotCounts)?;
        self.expect(stored == counts, || format!("tokens count {stored:?} snapshots, and have {counts:?}"));
        for (key, _) in self.tx.scan(&TreeTable::BuildCopies.start(), &TreeTable::BuildCopies.end(), usize::MAX)? {
            let number = keys::last_number(&key[..key.len().saturating_sub(size_of::<u64>())]).unwrap_or_default();
            let has_tree = all.get(&number).is_some_and(|record| record.root.is_some());
            self.expect(has_tree, || format!("snapshot {number} has copies and no tree"));
        }
        Ok(())
    }

    fn is_frozen(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino.0).is_some_and(InodeRecord::is_frozen)
    }

    /// Notes the names in a tree, and returns the totals of its directories.
    fn walk(&mut self, number: u64, top: InodeId) -> TxResult<BTreeMap<InodeId, TreeTotals>> {
        let (mut totals, mut order, mut todo) = (BTreeMap::new(), Vec::new(), vec![(top, None)]);
        while let Some((directory, parent)) = todo.pop() {
            let is_own = frozen::find(self.tx, directory)?.is_some_and(|record| record.snapshot == number);
            if !self.reached.insert(directory) || !is_own {
                self.faults.push(format!("directory {directory} is in snapshot {number}, and not only there"));
                continue;
            }
            order.push((directory, parent));
            let own: &mut TreeTotals = totals.entry(directory).or_default();
            for (_, entry) in list::entries(self.tx, directory, None, usize::MAX)? {
                self.inodes.get(&entry.ino.0).into_iter().for_each(|inode| *own += weight(&inode.attr(entry.ino)));
                if entry.kind == FileKind::Directory {
                    todo.push((entry.ino, Some(directory)));
                } else {
                    self.reached.insert(entry.ino);
                    *self.names.entry((entry.ino, directory)).or_default() += 1;
                }
            }
        }
        for (directory, parent) in order.into_iter().rev() {
            let below = totals.get(&directory).copied().unwrap_or_default();
            parent.into_iter().for_each(|parent| *totals.entry(parent).or_default() += below);
        }
        Ok(totals)
    }

    /// Returns the inodes of all indexes, and their bytes for each snapshot.
    fn indexes(&mut self) -> TxResult<(BTreeSet<u64>, BTreeMap<u64, u128>)> {
        let (mut inodes, mut bytes) = (BTreeSet::new(), BTreeMap::<u64, u128>::new());
        for (number, indexes) in index::all(self.tx)? {
            let is_ready = frozen::snapshot(self.tx, number)?.is_some_and(|it| it.phase == SnapshotPhase::Ready);
            for ino in indexes.iter().map(|index| index.ino.0) {
                let file = self.inodes.get(&ino).filter(|file| file.is_frozen() && file.nlink == 1);
                *bytes.entry(number).or_default() += file.map_or(0, |file| u128::from(file.allocated));
                let is_sound = is_ready && file.is_some() && inodes.insert(ino);
                self.expect(is_sound, || format!("inode {ino} cannot be an index of snapshot {number}"));
            }
        }
        Ok((inodes, bytes))
    }

    fn frozen_inodes(&mut self, indexes: &BTreeSet<u64>) -> TxResult<()> {
        let records = self.table::<FrozenRecord>(TreeTable::Frozen)?;
        let named = self.inodes.iter().filter(|(_, inode)| inode.is_frozen() && inode.nlink > 0).map(|(ino, _)| ino);
        let named = named.filter(|ino| !indexes.contains(ino));
        let are_reached = named.eq(records.keys()) && self.reached.iter().map(|ino| &ino.0).eq(records.keys());
        self.expect(are_reached, || "the frozen inodes with a name are not those of the snapshots".to_owned());
        let (names, mut counts) = (std::mem::take(&mut self.names), BTreeMap::<u64, u64>::new());
        for (&(ino, directory), &count) in &names {
            let stored = self.tx.get(&keys::frozen_names_in(ino, directory))?;
            self.expect(stored == Some(count), || {
                format!("inode {ino} counts {stored:?} of {count} names in {directory}")
            });
            *counts.entry(ino.0).or_default() += u64::from(count);
        }
        let stored = self.tx.scan(&TreeTable::Frozen.start(), &TreeTable::Frozen.end(), usize::MAX)?.len();
        self.expect(stored == records.len() + names.len(), || "frozen inodes have records of other names".to_owned());
        for (ino, count) in counts {
            let stored = records.get(&ino).map(|record| record.names);
            self.expect(stored == Some(count), || format!("inode {ino} counts {stored:?} of {count} names"));
        }
        for (source, copy) in self.table::<InodeId>(TreeTable::LatestCopies)? {
            let is_copy = records.get(&copy.0).is_some_and(|record| record.source.0 == source);
            self.expect(is_copy, || format!("inode {copy} is no frozen copy of {source}"));
        }
        Ok(())
    }

    fn stripes(&mut self) -> TxResult<()> {
        let (summary, mut expected, mut kept_bytes) = (frozen::summary(self.tx)?, BTreeMap::new(), 0);
        for (&ino, _) in self.inodes.iter().filter(|(_, inode)| inode.is_frozen()) {
            extent::live(self.tx, InodeId(ino))?
                .into_iter()
                .for_each(|(id, bytes)| *expected.entry(id).or_default() += bytes);
        }
        for (&id, &bytes) in &expected {
            let kept = stripe::find(self.tx, id)?.filter(|record| record.live_bytes == bytes);
            kept_bytes += kept.map_or(0, |record| frozen::disk_bytes(record.stripe.shape));
        }
        let are_counted = self
            .table::<u64>(TreeTable::FrozenBytes)?
            .into_iter()
            .eq(expected.iter().map(|(id, bytes)| (id.0, *bytes)));
        self.expect(are_counted, || "the frozen bytes of stripes are not what the extents say".to_owned());
        self.expect(summary.totals.kept_bytes == kept_bytes, || {
            format!("{summary:?}, and snapshots keep {kept_bytes} bytes")
        });
        let first_unneeded =
            hold::held(self.tx, StripeId(0), usize::MAX)?.into_iter().find(|(_, is_needed)| !is_needed);
        let will_be_released = first_unneeded.is_none_or(|(first, _)| {
            summary.hold == StripeHold::On || summary.hold.releasing().is_some_and(|from| from <= first)
        });
        self.expect(will_be_released, || "a stripe is held for no snapshot".to_owned());
        Ok(())
    }
}
