//! Quotas. Totals are found by a walk over everything, before and after each operation.

use super::{NamespaceModel, fail};
use crate::error::{ErrorKind, Result};
use crate::ids::InodeId;
use crate::meta::{MetaOp, OpReply, Quota, QuotaRoom, QuotaUsage, TOTALS_MAX, TreeTotals};
use std::collections::BTreeMap;

impl NamespaceModel {
    /// The totals of all directories that have a name.
    fn tree_totals(&self) -> Result<BTreeMap<InodeId, TreeTotals>> {
        let mut all: BTreeMap<_, _> = self.directories.keys().map(|ino| (*ino, TreeTotals::default())).collect();
        let mut seen = std::collections::BTreeSet::new();
        for (directory, entries) in &self.directories {
            for &ino in entries.values() {
                let is_shared = self.links.get(&ino).is_some_and(|links| *links > 1);
                let mut own = TreeTotals::of_shared_names(is_shared.into());
                if seen.insert(ino) {
                    own += TreeTotals::of(&self.attr(ino)?, self.inode(ino)?.origin_bytes());
                }
                self.upwards(*directory).for_each(|above| *all.entry(above).or_default() += own);
            }
        }
        Ok(all)
    }

    /// The quotas of directories that have a name, with their totals and the change of these since `before`.
    fn quota_changes(&self, before: &NamespaceModel) -> Result<Vec<(Quota, TreeTotals, TreeTotals)>> {
        let (old, new) = (before.tree_totals()?, self.tree_totals()?);
        let change = |(ino, quota): (&InodeId, &Quota)| {
            let (totals, mut change) = (*new.get(ino)?, -old.get(ino).copied().unwrap_or_default());
            change += totals;
            Some((*quota, totals, change))
        };
        Ok(self.quotas.iter().filter_map(change).collect())
    }

    /// Runs an operation, and takes it back if it exceeds a quota.
    pub(super) fn run_within_quotas(&mut self, op: &MetaOp) -> Result<OpReply> {
        if self.quotas.is_empty() || matches!(op, MetaOp::Unlink { .. }) {
            return self.run(op);
        }
        self.within_quotas(|model| model.run(op))
    }

    /// Undoes a change that fails, or passes a quota.
    pub(super) fn within_quotas<T>(&mut self, change: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let before = self.clone();
        let reply = change(self).inspect_err(|_| *self = before.clone())?;
        for (quota, totals, change) in self.quota_changes(&before)? {
            if let Err(excess) = quota.check(totals, change) {
                *self = before;
                return Err(excess.error("a directory"));
            }
        }
        Ok(reply)
    }

    /// Runs an operation of a sequence, and recalls its sender if it adds to a directory with little remaining quota.
    pub(super) fn run_queued(&mut self, op: &MetaOp) -> Result<OpReply> {
        if self.quotas.is_empty() {
            return self.run(op);
        }
        let before = self.clone();
        let (reply, mut room) = (self.run(op)?, QuotaRoom::default());
        for (quota, totals, change) in self.quota_changes(&before)? {
            if change.allocated > 0 || change.inodes() > 0 {
                room.narrow(quota, totals);
            }
        }
        self.recall(|holder, _| holder == before.client && !room.permits_queues());
        Ok(reply)
    }

    pub(super) fn set_quota(&mut self, ino: InodeId, quota: Quota) -> Result<()> {
        self.entries(ino)?;
        self.recall_in_tree(ino);
        self.quotas.insert(ino, quota);
        self.quotas.retain(|_, quota| *quota != Quota::default());
        Ok(())
    }

    pub(super) fn quota_room(&self, ino: InodeId) -> Result<QuotaRoom> {
        let mut room = QuotaRoom::default();
        let holds = |(directory, entries): &(&InodeId, &BTreeMap<_, InodeId>)| match self.directories.contains_key(&ino)
        {
            true => **directory == ino,
            false => entries.values().any(|other| *other == ino),
        };
        if !self.quotas.is_empty()
            && let Some((&ino, _)) = self.directories.iter().find(holds)
        {
            let all = self.tree_totals()?;
            for (quota, totals) in self.upwards(ino).filter_map(|ino| self.quotas.get(&ino).zip(all.get(&ino))) {
                room.narrow(*quota, *totals);
            }
        }
        Ok(room)
    }

    pub(super) fn exact_totals(&self, directories: &[InodeId]) -> Result<Vec<Option<TreeTotals>>> {
        if directories.len() > TOTALS_MAX {
            return fail(ErrorKind::InvalidInput, format!("{} directories in one query", directories.len()));
        }
        let mut all = self.tree_totals()?;
        for &ino in self.directories.keys() {
            if self.check_free(None, ino).is_err() {
                self.upwards(ino).for_each(|above| _ = all.remove(&above));
            }
        }
        Ok(directories.iter().map(|ino| all.get(ino).copied().filter(|totals| totals.shared_names == 0)).collect())
    }

    pub(super) fn list_quotas(&self, after: Option<InodeId>) -> Result<Vec<QuotaUsage>> {
        let all = self.tree_totals()?;
        let usage = |(ino, quota): (&InodeId, &Quota)| {
            let totals = *all.get(ino)?;
            Some(QuotaUsage::new(*ino, self.path_of(*ino), *quota, totals))
        };
        Ok(self.quotas.iter().filter(|(ino, _)| Some(**ino) > after).filter_map(usage).take(TOTALS_MAX).collect())
    }

    fn path_of(&self, directory: InodeId) -> Vec<u8> {
        let name = |ino| self.directories.values().flatten().find(|(_, other)| **other == ino).map(|(name, _)| name);
        let mut names: Vec<&[u8]> = self.upwards(directory).filter_map(name).map(|name| name.as_bytes()).collect();
        names.reverse();
        [b"/".to_vec(), names.join(&b'/')].concat()
    }
}
