//! [`FileRepair`]: repairs chosen files now, instead of waiting for a scrub or for the timeout of a node that is down.
//!
//! The client writes no shards. It reads all shards of the files, and reports the bad ones to the leader, which has
//! storage nodes restore them. Then it polls until each stripe is whole, and verifies it again.

use super::faults::{ExaminedPart, FaultyShard, ShardFault, WRONG_PARITY_REMEDY, confirm_loss, read_shards};
use super::files::{StoredFile, StoredFiles, is_affected};
use super::repair_status::{POLL_INTERVAL, RepairDeadline};
use crate::AsPath;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, ShardId, StripeId};
use crate::layout::Stripe;
use crate::messages::hinted;
use crate::progress::Progress;
use crate::remote_path::RemotePath;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_protocol::meta::{NodeState, STRIPE_CONDITIONS_MAX, StripeCondition};
use torchfs_protocol::settings::SHARDS_MAX;

/// Stripes that are checked at a time. All their shards may be faulty, and one query must be able to name them.
const STRIPES_AT_ONCE: usize = STRIPE_CONDITIONS_MAX / SHARDS_MAX;

/// Shards in one report to metadata.
const REPORT_MAX: usize = 256;

/// Repairs a file, or all files below a directory, and waits until they are whole. [`FileRepair`] has the steps.
///
/// # Errors
/// `NotFound`.
pub async fn repair<F>(client: &Client, path: impl AsPath<F>) -> Result<RepairReport> {
    let mut repair = FileRepair::new(client, Arc::default()).await?;
    repair.check(path).await?;
    repair.finish(&Progress::default()).await
}

/// What a repair has found. It is complete if `unchecked` and `failed` are empty.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RepairReport {
    /// The number of faulty shards of each node.
    pub faults: BTreeMap<(NodeId, ShardFault), u64>,
    /// The number of stripes that were not whole.
    pub affected_stripes: u64,
    /// Nodes that answer the metadata leader but not this machine, with the number of shards that were not checked.
    pub unchecked: BTreeMap<NodeId, u64>,
    /// Files that cannot be made whole now: `DataLoss`, `Unavailable`, or `Corrupt` for wrong parity.
    pub failed: BTreeMap<RemotePath, Error>,
}

/// The repair of several paths. It reads each shard once.
#[derive(Debug)]
pub struct FileRepair {
    client: Client,
    progress: Arc<Progress>,
    seen: HashSet<StripeId>,
    /// Stripes that are not whole, with their files.
    degraded: BTreeMap<StripeId, Vec<RemotePath>>,
    /// Stripes that only a scrub can make whole.
    with_wrong_parity: HashSet<StripeId>,
    report: RepairReport,
}

impl FileRepair {
    /// `progress` counts the files and bytes that are checked.
    ///
    /// # Errors
    /// `PermissionDenied` for a client with a scope.
    pub async fn new(client: &Client, progress: Arc<Progress>) -> Result<Self> {
        if client.is_scoped() {
            let error =
                Error::new(ErrorKind::PermissionDenied, "a client with a scope cannot report shards for repair");
            return Err(hinted(error, "`torchfs fsck` checks the files; ask an administrator to repair them"));
        }
        Ok(FileRepair {
            client: client.clone(),
            progress,
            seen: HashSet::new(),
            degraded: BTreeMap::new(),
            with_wrong_parity: HashSet::new(),
            report: RepairReport::default(),
        })
    }

    /// Reads a file, or all files below a directory. The cluster begins to restore their bad shards.
    ///
    /// # Errors
    /// `NotFound`; `InvalidInput` for a special file.
    pub async fn check<F>(&mut self, path: impl AsPath<F>) -> Result<()> {
        let mut files = StoredFiles::below(&self.client, path.path_bytes()).await?;
        while let Some(batch) = files.next_batch().await? {
            self.progress.files_total.fetch_add(batch.files.len() as u64, Relaxed);
            let mut new: Vec<StripeId> = batch.stripes.iter().map(|stripe| stripe.id).collect();
            new.retain(|stripe| self.seen.insert(*stripe));
            let conditions = self.client.home().clone().run(self.verify(&new)).await?;
            let affected = new
                .into_iter()
                .zip(conditions)
                .filter(|(stripe, condition)| is_affected(*condition) || self.with_wrong_parity.contains(stripe));
            self.degraded.extend(affected.map(|(stripe, _)| (stripe, Vec::new())));
            self.report.affected_stripes = self.degraded.len() as u64;
            self.progress.files.fetch_add(batch.files.len() as u64, Relaxed);
            for StoredFile { path, stripes, .. } in batch.files {
                for stripe in stripes {
                    self.degraded.entry(stripe).and_modify(|files| files.push(path.clone()));
                }
            }
        }
        Ok(())
    }

    /// What the checks have found so far.
    pub fn report(&self) -> &RepairReport {
        &self.report
    }

    /// Waits until the checked files are whole, or cannot become so. `progress` counts stripes as its files.
    pub async fn finish(self, progress: &Progress) -> Result<RepairReport> {
        self.client.home().clone().run(self.wait_for_repairs(progress)).await
    }

    async fn wait_for_repairs(mut self, progress: &Progress) -> Result<RepairReport> {
        let (mut degraded, mut deadline) = (std::mem::take(&mut self.degraded), RepairDeadline::default());
        progress.files_total.store(degraded.len() as u64, Relaxed);
        let mut restorable = BTreeSet::new();
        while !degraded.is_empty() {
            let ids: Vec<StripeId> = degraded.keys().copied().collect();
            let conditions = self.client.meta().stripe_conditions(&ids).await?;
            for (id, mut condition) in ids.iter().zip(conditions) {
                if self.with_wrong_parity.contains(id) {
                    progress.files.fetch_add(1, Relaxed);
                    for path in degraded.remove(id).unwrap_or_default() {
                        self.report.failed.insert(path, Error::new(ErrorKind::Corrupt, WRONG_PARITY_REMEDY));
                    }
                    continue;
                }
                if condition == StripeCondition::Whole {
                    // Metadata knows only what storage nodes have reported.
                    condition = self.verify(&[*id]).await?.pop().unwrap_or(condition);
                }
                if condition == StripeCondition::Lost {
                    // Storage nodes restore it block by block if they can.
                    condition = if restorable.insert(*id) {
                        confirm_loss(&self.client, *id, &[]).await?
                    } else {
                        StripeCondition::Degraded
                    };
                }
                if condition == StripeCondition::Degraded {
                    continue;
                }
                progress.files.fetch_add(1, Relaxed);
                let files = degraded.remove(id).unwrap_or_default();
                if let Some(failure) = unrepairable(condition) {
                    self.report.failed.extend(files.into_iter().map(|path| (path, failure.clone())));
                }
            }
            if let Err(failure) = deadline.check(degraded.len() as u64, &self.client.meta().repair_status().await?) {
                let files = std::mem::take(&mut degraded).into_values().flatten();
                self.report.failed.extend(files.map(|path| (path, failure.clone())));
            } else if !degraded.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(self.report)
    }

    /// Reads all shards of stripes from their present nodes, and reports the faulty ones. Returns the conditions after that.
    async fn verify(&mut self, stripes: &[StripeId]) -> Result<Vec<StripeCondition>> {
        let mut conditions = Vec::new();
        for some in stripes.chunks(STRIPES_AT_ONCE) {
            let records = self.client.meta().stripe_records(some.to_vec()).await?;
            let records: Vec<Stripe> = records.into_iter().flatten().collect();
            let faulty = read_shards(&self.client, &self.progress, &records, ExaminedPart::Whole).await?;
            self.report_faults(faulty).await?;
            conditions.extend(self.client.meta().stripe_conditions(some).await?);
        }
        Ok(conditions)
    }

    /// Reports faulty shards, so that the leader restores them at once.
    async fn report_faults(&mut self, mut faulty: Vec<FaultyShard>) -> Result<()> {
        if faulty.is_empty() {
            return Ok(());
        }
        let meta = self.client.meta();
        // Shards may have moved, and files may have been deleted, since the records were read.
        let stripes: Vec<StripeId> = faulty.iter().map(|found| found.shard.stripe).collect();
        let records = meta.stripe_records(stripes).await?;
        let is_there = |found: &FaultyShard, record: Option<Stripe>| {
            record.is_some_and(|record| record.nodes[usize::from(found.shard.index)] == Some(found.node))
        };
        let mut records = records.into_iter();
        faulty.retain(|found| is_there(found, records.next().flatten()));
        faulty.iter().for_each(|found| *self.report.faults.entry((found.node, found.fault)).or_default() += 1);

        let wrong = faulty.extract_if(.., |found| found.fault == ShardFault::WrongParity);
        self.with_wrong_parity.extend(wrong.map(|found| found.shard.stripe));
        // A node that is down may have the only right copy of their data, so it keeps its shard.
        faulty.retain(|found| {
            found.fault != ShardFault::Unreachable || !self.with_wrong_parity.contains(&found.shard.stripe)
        });
        let (unreachable, bad): (Vec<_>, Vec<_>) =
            faulty.into_iter().partition(|found| found.fault == ShardFault::Unreachable);
        let bad = bad.into_iter().map(|found| found.shard).collect();
        self.report_shards(bad).await?;
        // A node that only this machine does not reach keeps its shards.
        let down = meta.map().await?.nodes.into_iter().filter(|node| node.state == NodeState::Down);
        let down: BTreeSet<NodeId> = down.map(|node| node.id).collect();
        let (down, unchecked): (Vec<_>, Vec<_>) = unreachable.into_iter().partition(|found| down.contains(&found.node));
        unchecked.iter().for_each(|found| *self.report.unchecked.entry(found.node).or_default() += 1);
        // A shard counts as lost once it is reported, so the other shards of its stripe must suffice.
        let stripes: Vec<StripeId> = down.iter().map(|found| found.shard.stripe).collect();
        let conditions = meta.stripe_conditions(&stripes).await?;
        let restorable = down.iter().zip(conditions).filter(|(_, condition)| *condition == StripeCondition::Degraded);
        let lost = restorable.map(|(found, _)| found.shard).collect();
        self.report_shards(lost).await
    }

    async fn report_shards(&self, shards: Vec<ShardId>) -> Result<()> {
        for some in shards.chunks(REPORT_MAX) {
            self.client.meta().report_shards(some.to_vec()).await?;
        }
        Ok(())
    }
}

fn unrepairable(condition: StripeCondition) -> Option<Error> {
    let (kind, message) = match condition {
        StripeCondition::Lost => {
            (ErrorKind::DataLoss, "too few of its shards are left to restore it: replace it by a copy")
        }
        StripeCondition::Unavailable => (
            ErrorKind::Unavailable,
            "too many of its storage nodes are down: start them (`torchfs status`), and repeat the command",
        ),
        _ => return None,
    };
    Some(Error::new(kind, message))
}
