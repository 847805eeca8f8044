//! [`FileCheck`]: reads the shards of files from their nodes, and reports bad ones so that the leader restores them.

use crate::args::RemotePath;
use crate::cmd::tree;
use crate::exit::{CommandError, CommandResult};
use futures::future::join_all;
use futures::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::layout::{Extent, Stripe};
use torchfs_core::meta::{DirEntry, FileKind, NodeState, STRIPE_CONDITIONS_MAX, StripeCondition};
use torchfs_core::settings::{BLOCK_BYTES, SHARDS_MAX};
use torchfs_core::{Client, Error, ErrorKind, NodeId, ShardId, StripeId};
use torchfs_transfer::Progress;

/// Shards that are read at the same time, each with up to 4 MiB.
const READS: usize = 16;

/// Stripes that are checked at a time. All their shards may be faulty, and one query must be able to name them.
const STRIPES_AT_ONCE: usize = STRIPE_CONDITIONS_MAX / SHARDS_MAX;

/// Shards in one report to metadata.
const REPORT_MAX: usize = 256;

/// Why a shard is not good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShardFault {
    Damaged,
    Missing,
    /// Metadata has a report that it is damaged or missing.
    Reported,
    /// The node does not answer.
    Unreachable,
}

impl ShardFault {
    fn of(error: &Error) -> Self {
        match error.kind() {
            // A copy that is too short fails with `InvalidInput`.
            ErrorKind::Corrupt | ErrorKind::InvalidInput => ShardFault::Damaged,
            ErrorKind::NotFound => ShardFault::Missing,
            _ => ShardFault::Unreachable,
        }
    }

    pub fn word(self) -> &'static str {
        match self {
            ShardFault::Damaged => "damaged",
            ShardFault::Missing => "missing",
            ShardFault::Reported => "reported as damaged or missing",
            ShardFault::Unreachable => "unreachable",
        }
    }
}

/// A shard that its node did not return.
#[derive(Clone, Copy, Debug)]
pub struct FaultyShard {
    pub shard: ShardId,
    pub node: NodeId,
    pub fault: ShardFault,
}

/// Reads all shards of some stripes. Returns the faulty ones.
pub async fn read_shards(client: &Client, progress: &Progress, stripes: &[Stripe]) -> Vec<FaultyShard> {
    let mut shards = Vec::new();
    for stripe in stripes {
        let stored = stripe.shape.stored_shards();
        shards.extend(stored.filter_map(|index| Some((stripe, index, stripe.nodes[index]?))));
    }
    let bytes = |stripe: &Stripe, index| stripe.shape.shard_len(index) as u64;
    let total = shards.iter().map(|(stripe, index, _)| bytes(stripe, *index)).sum();
    progress.bytes_total.fetch_add(total, Relaxed);
    let reads = shards.into_iter().map(async |(stripe, index, node)| {
        let read = client.stripes().verify_shard(stripe, index as u8).await;
        progress.bytes.fetch_add(bytes(stripe, index), Relaxed);
        let fault = ShardFault::of(&read.err()?);
        Some(FaultyShard { shard: stripe.shard(index), node, fault })
    });
    stream::iter(reads).buffer_unordered(READS).filter_map(std::future::ready).collect().await
}

/// Finds out whether a stripe with more bad shards than parity is `Lost`, `Unavailable` or only `Degraded`. All commands
/// take their verdict from here. Readers and repair restore each block from the same block of other shards, so content
/// is lost only where too many shards are bad at the same place. Reads the shards up to that place, and reports nothing.
pub async fn condition_by_blocks(client: &Client, stripe: &Stripe) -> StripeCondition {
    let parity = usize::from(stripe.shape.profile.parity);
    let mut condition = StripeCondition::Degraded;
    // A shard that is missing or whose node is silent is not asked for again.
    let mut lasting = BTreeMap::<usize, ShardFault>::new();
    for at in (0..stripe.shape.shard_bytes).step_by(BLOCK_BYTES) {
        let shards = stripe.shape.stored_shards().filter(|index| stripe.shape.shard_len(*index) > at as usize);
        let checks = shards.map(async |index| {
            let fault = match lasting.get(&index) {
                Some(fault) => *fault,
                None => ShardFault::of(&client.stripes().check_shard(stripe, index as u8, at).await.err()?),
            };
            Some((index, fault))
        });
        let faults: Vec<(usize, ShardFault)> = join_all(checks).await.into_iter().flatten().collect();
        if faults.iter().filter(|(_, fault)| *fault != ShardFault::Unreachable).count() > parity {
            return StripeCondition::Lost;
        }
        if faults.len() > parity {
            condition = StripeCondition::Unavailable;
        }
        lasting.extend(faults.into_iter().filter(|(_, fault)| *fault != ShardFault::Damaged));
    }
    condition
}

/// Replaces the verdict `Lost` of metadata, which knows bad shards but not their blocks, by [`condition_by_blocks`].
pub async fn confirm_loss(client: &Client, stripe: StripeId) -> torchfs_core::Result<StripeCondition> {
    Ok(match client.meta().stripe_records(vec![stripe]).await?.pop().flatten() {
        Some(record) => condition_by_blocks(client, &record).await,
        None => StripeCondition::Deleted,
    })
}

/// Reads each shard of the added files once.
#[derive(Debug)]
pub struct FileCheck<'a> {
    client: &'a Client,
    progress: Arc<Progress>,
    seen: HashSet<StripeId>,
    /// The number of faulty shards of each node.
    pub faults: BTreeMap<(NodeId, ShardFault), u64>,
    /// Nodes that answer the metadata leader but not this machine, with the number of shards that were not checked.
    pub unchecked: BTreeMap<NodeId, u64>,
    /// Stripes that are not whole, with their files.
    pub degraded: BTreeMap<StripeId, Vec<RemotePath>>,
}

impl<'a> FileCheck<'a> {
    pub fn new(client: &'a Client, progress: Arc<Progress>) -> Self {
        let (seen, faults) = (HashSet::new(), BTreeMap::new());
        FileCheck { client, progress, seen, faults, unchecked: BTreeMap::new(), degraded: BTreeMap::new() }
    }

    /// Checks a file, or all files below a directory.
    pub async fn add(&mut self, path: &RemotePath) -> CommandResult {
        let attr = self.client.stat(path.bytes()).await?;
        match attr.kind {
            FileKind::Directory => {
                tree::walk_with_extents(self.client, (attr.ino, path.clone()), async |directory, page| {
                    let files = page.entries.iter().filter(|entry| entry.attr.kind == FileKind::File);
                    let file = |entry: &DirEntry| (directory.join(entry.name.as_bytes()), stripes(&entry.extents));
                    self.check(files.map(file).collect()).await
                })
                .await
            }
            FileKind::File => {
                let (_, content) = self.client.meta().open(attr.ino).await?;
                self.check(vec![(path.clone(), stripes(&content.extents))]).await
            }
            _ => Err(CommandError::usage("is neither a file nor a directory")),
        }
    }

    async fn check(&mut self, files: Vec<(RemotePath, BTreeSet<StripeId>)>) -> CommandResult {
        self.progress.files_total.fetch_add(files.len() as u64, Relaxed);
        let stripes = files.iter().flat_map(|(_, stripes)| stripes.iter().copied());
        let new: Vec<StripeId> = stripes.filter(|stripe| self.seen.insert(*stripe)).collect();
        for (stripe, condition) in new.iter().zip(self.verify(&new).await?) {
            if (StripeCondition::Degraded..=StripeCondition::Lost).contains(&condition) {
                self.degraded.insert(*stripe, Vec::new());
            }
        }
        self.progress.files.fetch_add(files.len() as u64, Relaxed);
        for (path, stripes) in files {
            for stripe in stripes {
                self.degraded.entry(stripe).and_modify(|files| files.push(path.clone()));
            }
        }
        Ok(())
    }

    /// Reads all shards of stripes from their present nodes, and reports the faulty ones. Returns the conditions after that.
    pub async fn verify(&mut self, stripes: &[StripeId]) -> CommandResult<Vec<StripeCondition>> {
        let mut conditions = Vec::new();
        for some in stripes.chunks(STRIPES_AT_ONCE) {
            let records = self.client.meta().stripe_records(some.to_vec()).await?;
            let records: Vec<Stripe> = records.into_iter().flatten().collect();
            let faulty = read_shards(self.client, &self.progress, &records).await;
            self.report(faulty).await?;
            conditions.extend(self.client.meta().stripe_conditions(some).await?);
        }
        Ok(conditions)
    }

    /// Reports faulty shards, so that the leader restores them at once.
    async fn report(&mut self, mut faulty: Vec<FaultyShard>) -> CommandResult {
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
        faulty.iter().for_each(|found| *self.faults.entry((found.node, found.fault)).or_default() += 1);

        let (unreachable, bad): (Vec<_>, Vec<_>) =
            faulty.into_iter().partition(|found| found.fault == ShardFault::Unreachable);
        self.report_shards(bad.iter().map(|found| found.shard).collect()).await?;
        // A node that only this machine does not reach keeps its shards.
        let down = meta.map().await?.nodes.into_iter().filter(|node| node.state == NodeState::Down);
        let down: BTreeSet<NodeId> = down.map(|node| node.id).collect();
        let (down, unchecked): (Vec<_>, Vec<_>) = unreachable.into_iter().partition(|found| down.contains(&found.node));
        unchecked.iter().for_each(|found| *self.unchecked.entry(found.node).or_default() += 1);
        // A shard counts as lost once it is reported, so the other shards of its stripe must suffice.
        let stripes: Vec<StripeId> = down.iter().map(|found| found.shard.stripe).collect();
        let conditions = meta.stripe_conditions(&stripes).await?;
        let restorable = down.iter().zip(conditions).filter(|(_, condition)| *condition == StripeCondition::Degraded);
        let lost = restorable.map(|(found, _)| found.shard);
        self.report_shards(lost.collect()).await
    }

    async fn report_shards(&self, shards: Vec<ShardId>) -> CommandResult {
        for some in shards.chunks(REPORT_MAX) {
            self.client.meta().report_shards(some.to_vec()).await?;
        }
        Ok(())
    }
}

fn stripes(extents: &[Extent]) -> BTreeSet<StripeId> {
    extents.iter().map(|extent| extent.stripe).collect()
}
