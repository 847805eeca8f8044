//! [`StorageComparison`]: the part of `fsck` that compares the shards in metadata with those on the storage nodes.
//!
//! It pages through each node's list of shards, or reads the shards, depending on the [`CheckDepth`]. The cluster keeps
//! running, so shards may move and files may be deleted during the check. A stripe that looks faulty is therefore
//! fetched from metadata and compared again, before it counts. Nothing is changed or reported to the leader.

use super::faults::{ExaminedPart, FaultyShard, ShardFault, condition_by_blocks, present_records, read_shards};
use crate::layout::Stripe;
use crate::progress::Progress;
use crate::{Client, NodeId, Result, ShardId, StripeId};
use futures::future::{join_all, try_join_all};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use torchfs_protocol::meta::{NodeRecord, NodeState, Redundancy, STRIPE_CONDITIONS_MAX, StripeCondition};
use torchfs_protocol::rpc::StoreClient;
use torchfs_protocol::settings::LIST_ENTRIES_MAX;
use torchfs_protocol::shard::{ShardStat, ShardStore};

/// A storage node may list a shard with up to this many bytes less than it has.
const LENGTH_TOLERANCE: u32 = 2048;

/// A node examines each shard that it lists. So a list has at most so many for each that the last one has confirmed, or
/// the minimum.
const LISTED_PER_EXPECTED: usize = 8;
const LISTED_MIN: usize = 64;

/// How thoroughly shards are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CheckDepth {
    /// Asks storage nodes which shards they have, and how long they are. A client with a scope may not, and reads the last
    /// block of each shard instead.
    Lists,
    /// Reads and verifies all shards, and compares the parity with the data.
    Data,
}

/// A stripe that is not whole.
#[derive(Clone, Debug)]
pub(super) struct StripeFinding {
    pub redundancy: Redundancy,
    pub faulty: Vec<FaultyShard>,
}

/// Shards on a storage node that no file needs.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct UnneededShards {
    /// Their number.
    pub shards: u64,
    /// Their size.
    pub bytes: u64,
}

/// Compares stripes with the storage nodes.
#[derive(Debug)]
pub(super) struct StorageComparison {
    pub client: Client,
    progress: Arc<Progress>,
    depth: CheckDepth,
    /// The storage nodes that answer.
    stores: BTreeMap<NodeId, StoreClient>,
    pub nodes: Vec<NodeRecord>,
}

impl StorageComparison {
    /// Connects to all storage nodes that are up.
    pub async fn connect(client: &Client, progress: Arc<Progress>, depth: CheckDepth) -> Result<Self> {
        let call = async {
            let (endpoint, nodes) = (&client.endpoint()?, client.meta().map().await?.nodes);
            let up = nodes.iter().filter(|node| node.state != NodeState::Down);
            let connections = up.map(|node| async move {
                let store = StoreClient::new(&node.addr, endpoint.clone()).of_node(node);
                store.connect().await.is_ok().then_some((node.id, store))
            });
            let stores = join_all(connections).await.into_iter().flatten().collect();
            Ok(StorageComparison { client: client.clone(), progress, depth, stores, nodes })
        };
        client.home().run(call).await
    }

    /// The storage nodes that do not answer.
    pub fn silent_nodes(&self) -> Vec<NodeId> {
        self.nodes.iter().map(|node| node.id).filter(|node| !self.stores.contains_key(node)).collect()
    }

    /// Returns the stripes that are not whole.
    pub async fn check(&mut self, stripes: &[Stripe]) -> Result<BTreeMap<StripeId, StripeFinding>> {
        let mut findings = BTreeMap::new();
        for some in stripes.chunks(STRIPE_CONDITIONS_MAX) {
            let suspects = self.compare(some).await?;
            if suspects.is_empty() {
                continue;
            }
            // Shards may have moved, and files may have been deleted, since the records were read.
            let records = present_records(&self.client, suspects.into_keys().collect(), some).await?;
            findings.extend(self.compare(&records).await?);
            for record in &records {
                // The blocks of wrong parity would count as good.
                if let Some(finding) = findings.get_mut(&record.id)
                    && finding.redundancy.condition == StripeCondition::Lost
                    && finding.faulty.iter().all(|found| found.fault != ShardFault::WrongParity)
                {
                    finding.redundancy.condition = condition_by_blocks(&self.client, record).await;
                }
            }
        }
        Ok(findings)
    }

    async fn compare(&mut self, stripes: &[Stripe]) -> Result<BTreeMap<StripeId, StripeFinding>> {
        let mut faulty = match self.depth {
            CheckDepth::Data => read_shards(&self.client, &self.progress, stripes, ExaminedPart::Whole).await?,
            CheckDepth::Lists if self.client.is_scoped() => {
                read_shards(&self.client, &self.progress, stripes, ExaminedPart::LastBlock).await?
            }
            CheckDepth::Lists => self.compare_lists(stripes).await,
        };
        let found: BTreeSet<ShardId> = faulty.iter().map(|found| found.shard).collect();
        let reported = self.reported(stripes).await?;
        faulty.extend(reported.into_iter().filter(|reported| !found.contains(&reported.shard)));
        let mut faulty_of = BTreeMap::<StripeId, Vec<FaultyShard>>::new();
        faulty.into_iter().for_each(|found| faulty_of.entry(found.shard.stripe).or_default().push(found));
        let findings = stripes.iter().map(|stripe| {
            let faulty = faulty_of.remove(&stripe.id).unwrap_or_default();
            (stripe.id, StripeFinding { redundancy: redundancy(stripe, &faulty), faulty })
        });
        Ok(findings.filter(|(_, finding)| finding.redundancy.condition != StripeCondition::Whole).collect())
    }

    /// The shards that metadata counts as damaged or missing.
    async fn reported(&self, stripes: &[Stripe]) -> Result<Vec<FaultyShard>> {
        let ids = stripes.iter().map(|stripe| stripe.id).collect();
        let usage = self.client.meta().stripe_usage(ids).await?;
        let mut reported = Vec::new();
        for (stripe, usage) in stripes.iter().zip(usage) {
            let bad_shards = usage.map_or(0, |usage| usage.bad_shards);
            let bad = stripe.shape.stored_shards().filter(|index| bad_shards & 1 << index != 0);
            let fault = ShardFault::Reported;
            let faulty = |index| Some(FaultyShard { shard: stripe.shard(index), node: stripe.nodes[index]?, fault });
            reported.extend(bad.filter_map(faulty));
        }
        Ok(reported)
    }

    /// Compares with the lists of the storage nodes. A node that fails to answer is not asked again.
    async fn compare_lists(&mut self, stripes: &[Stripe]) -> Vec<FaultyShard> {
        let mut expected = BTreeMap::<NodeId, BTreeMap<ShardId, u32>>::new();
        for stripe in stripes {
            for index in stripe.shape.stored_shards() {
                if let Some(node) = stripe.nodes[index] {
                    let bytes = stripe.shape.shard_len(index) as u32;
                    expected.entry(node).or_default().insert(stripe.shard(index), bytes);
                }
            }
        }
        let lists = expected.into_iter().map(|(node, shards)| {
            let store = self.stores.get(&node);
            async move {
                let shards: Vec<(ShardId, u32)> = shards.into_iter().collect();
                let faults = match store {
                    Some(store) => faults_in_list(|after, limit| store.list(after, limit), &shards).await.ok(),
                    None => None,
                };
                (node, shards, faults)
            }
        });
        let mut faulty = Vec::new();
        for (node, shards, faults) in join_all(lists).await {
            let faults = faults.unwrap_or_else(|| {
                self.stores.remove(&node);
                let is_replaced = self.nodes.iter().any(|record| record.id == node && record.is_replaced(&self.nodes));
                let fault = if is_replaced { ShardFault::Missing } else { ShardFault::Unreachable };
                shards.into_iter().map(|(shard, _)| (shard, fault)).collect()
            });
            faulty.extend(faults.into_iter().map(|(shard, fault)| FaultyShard { shard, node, fault }));
        }
        faulty
    }

    /// Counts the shards that no file needs, for each storage node that has some.
    pub async fn unneeded_shards(&self) -> Result<BTreeMap<NodeId, UnneededShards>> {
        let call = async {
            let counts = try_join_all(self.stores.iter().map(|(node, store)| self.unneeded_on(*node, store))).await?;
            let counts = self.stores.keys().copied().zip(counts);
            Ok(counts.filter(|(_, unneeded)| unneeded.shards > 0).collect())
        };
        self.client.home().run(call).await
    }

    async fn unneeded_on(&self, node: NodeId, store: &StoreClient) -> Result<UnneededShards> {
        let (mut unneeded, mut after) = (UnneededShards::default(), None);
        loop {
            let mut page = store.list(after, LIST_ENTRIES_MAX as u32).await?;
            let Some(last) = page.last() else { return Ok(unneeded) };
            after = Some(last.shard);
            let stripes = page.iter().map(|stat| stat.shard.stripe).collect();
            let mut records = self.client.meta().stripe_records(stripes).await?.into_iter();
            page.retain(|stat| {
                let record = records.next().flatten();
                record.is_none_or(|record| record.nodes.get(usize::from(stat.shard.index)) != Some(&Some(node)))
            });
            let stripes: Vec<StripeId> = page.iter().map(|stat| stat.shard.stripe).collect();
            for (stat, condition) in page.iter().zip(self.client.meta().stripe_conditions(&stripes).await?) {
                // Files that are being written need the others.
                if condition != StripeCondition::Uncommitted {
                    unneeded.shards += 1;
                    unneeded.bytes += u64::from(stat.bytes);
                }
            }
        }
    }
}

fn redundancy(stripe: &Stripe, faulty: &[FaultyShard]) -> Redundancy {
    let is_unreachable = |found: &FaultyShard| found.fault == ShardFault::Unreachable;
    let is_bad = |index| faulty.iter().any(|found| usize::from(found.shard.index) == index && !is_unreachable(found));
    let is_silent = |node| faulty.iter().any(|found| found.node == node && is_unreachable(found));
    Redundancy::of(stripe, |index| !is_bad(index), |node| !is_silent(node))
}

/// Finds the shards that a node lacks, or has with another length. `expected` has shards and their lengths, in
/// ascending order. `list` is [`ShardStore::list`].
async fn faults_in_list<F: Future<Output = Result<Vec<ShardStat>>>>(
    list: impl Fn(Option<ShardId>, u32) -> F,
    expected: &[(ShardId, u32)],
) -> Result<Vec<(ShardId, ShardFault)>> {
    let mut rest = expected;
    let mut faults = Vec::new();
    let mut limit = LISTED_MIN;
    while let Some((first, _)) = rest.first() {
        // The shards of files that were written one after the other are neighbours in the list.
        let page = list(predecessor(*first), limit.min(rest.len()) as u32).await?;
        let listed: BTreeMap<ShardId, u32> = page.iter().map(|stat| (stat.shard, stat.bytes)).collect();
        let covered = match listed.last_key_value() {
            Some((last, _)) => rest.partition_point(|(shard, _)| shard <= last),
            None => rest.len(),
        };
        let (now, later) = rest.split_at(covered);
        faults.extend(now.iter().filter_map(|(shard, bytes)| match listed.get(shard) {
            None => Some((*shard, ShardFault::Missing)),
            Some(found) if found > bytes || found + LENGTH_TOLERANCE < *bytes => Some((*shard, ShardFault::Damaged)),
            Some(_) => None,
        }));
        rest = later;
        limit = (covered * LISTED_PER_EXPECTED).max(LISTED_MIN);
    }
    Ok(faults)
}

/// The greatest id before a shard. A list that starts after it begins with the shard.
fn predecessor(shard: ShardId) -> Option<ShardId> {
    match shard.index.checked_sub(1) {
        Some(index) => Some(ShardId { index, ..shard }),
        None => Some(ShardId { stripe: StripeId(shard.stripe.0.checked_sub(1)?), index: u8::MAX }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    /// Checks 1,000 shards at this distance, on a node that has lost each seventh. Returns the length of each list.
    async fn lists_for(distance: u64) -> Vec<usize> {
        let shard = |id| ShardId { stripe: StripeId(id), index: 0 };
        let lengths = RefCell::new(Vec::new());
        let list = |after: Option<ShardId>, limit: u32| {
            let stored = (after.map_or(0, |after| after.stripe.0 + 1)..).filter(|id| id % 7 != 0);
            lengths.borrow_mut().push(limit as usize);
            let stats = stored.take(limit as usize).map(|id| ShardStat { shard: shard(id), bytes: 9, age_seconds: 0 });
            std::future::ready(Ok(stats.collect()))
        };
        let expected = Vec::from_iter((1..=1000).map(|number| (shard(number * distance), 9)));
        let lost = (7..=1000).step_by(7).map(|number| (shard(number * distance), ShardFault::Missing));
        assert_eq!(faults_in_list(list, &expected).await.expect("lists"), Vec::from_iter(lost));
        lengths.into_inner()
    }

    #[tokio::test]
    async fn neighbours_need_few_lists_and_scattered_shards_short_ones() {
        assert_eq!(lists_for(1).await.len(), 3);
        assert_eq!(lists_for(1000).await.into_iter().max(), Some(LISTED_MIN));
    }
}
