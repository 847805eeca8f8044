//! The redundancy of stored files, given the nodes that are down.

use super::inode::{self, counters};
use super::record::{InodeBody, StripeRecord};
use super::totals::{self, Totals, node_records};
use super::tx::{Tx, TxResult, successor};
use super::{keys, stripe};
use crate::kv::KvRead;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::layout::{Profile, Stripe};
use torchfs_protocol::meta::{NodeShard, NodeState, Redundancy, STRIPE_CONDITIONS_MAX, StorageHealth, StripeCondition};
use torchfs_protocol::{Error, ErrorKind, InodeId, NodeId, Result, ShardId, StripeId};

/// Number of stripes that one scan reads.
const PAGE: usize = 4096;

/// Number of stripes from which one operation drops shards.
const DROPPED_AT_A_TIME: usize = 512;

/// The totals, the erasure code of the root directory, and the redundancy of all files. Reads the records of all degraded
/// stripes. Fails if the cluster is not founded.
pub fn health(view: &dyn KvRead) -> Result<(Totals, Profile, StorageHealth)> {
    let tx = Tx::new(view);
    let down = down_nodes(&tx)?;
    let (totals, degraded, mut parity_counts) = totals::totals_and_stripes(&tx, &down.all)?;
    let profile = root_profile(view)?;
    let mut storage = StorageHealth::whole(profile.parity);
    for id in degraded {
        let record = stripe::get_named(&tx, StripeId(id))?;
        parity_counts.remove(&record.stripe);
        storage.add(redundancy(&record, &down));
    }
    // All other stripes have their full redundancy.
    let least = parity_counts.least().map_or(u32::MAX, u32::from);
    storage.failures_tolerated = storage.failures_tolerated.min(least);
    Ok((totals, profile, storage))
}

/// The nodes that are down, and whose shards an uncommitted one of these stripes needs. It reads only their own nodes.
pub(crate) fn nodes_missed_by_new<'a>(
    view: &dyn KvRead,
    stripes: impl Iterator<Item = &'a Stripe>,
) -> Result<BTreeSet<NodeId>> {
    let (tx, mut states, mut missed) = (Tx::new(view), BTreeMap::new(), BTreeSet::new());
    for given in stripes.filter(|given| given.nodes.len() == given.shape.profile.shards()) {
        for &node in given.nodes.iter().flatten() {
            if let Entry::Vacant(entry) = states.entry(node) {
                entry.insert(totals::node_record(view, node)?.map(|record| record.state));
            }
        }
        let is_down = |node: &NodeId| states[node] == Some(NodeState::Down);
        let exists = |index: usize| given.nodes[index].is_some_and(|node| states[&node].is_some());
        // The commit itself refuses a stripe that is malformed, or lost with removed nodes.
        if given.nodes.iter().flatten().any(is_down)
            && stripe::check(given).is_ok()
            && Redundancy::of(given, exists, |node| !is_down(&node)).condition == StripeCondition::Unavailable
            && stripe::find(&tx, given.id)?.is_none()
        {
            missed.extend(given.nodes.iter().flatten().copied().filter(is_down));
        }
    }
    Ok(missed)
}

/// The erasure code of the root directory.
pub(crate) fn root_profile(view: &dyn KvRead) -> Result<Profile> {
    Ok(match inode::get_named(&Tx::new(view), InodeId::ROOT)?.body {
        InodeBody::Directory { profile: Some(profile), .. } => profile,
        _ => Profile::DEFAULT,
    })
}

/// Some of the stripes of files with more damaged and missing shards than their parity.
pub fn suspect_stripes(view: &dyn KvRead, limit: usize) -> Result<Vec<StripeId>> {
    let tx = Tx::new(view);
    let down = down_nodes(&tx)?;
    let mut suspects = Vec::new();
    for id in totals::totals_and_stripes(&tx, &down.replaced)?.1 {
        let record = stripe::get_named(&tx, StripeId(id))?;
        if redundancy(&record, &down).condition == StripeCondition::Lost {
            suspects.push(record.stripe.id);
        }
        if suspects.len() == limit {
            break;
        }
    }
    Ok(suspects)
}

/// The condition of each of these stripes.
/// Fails with `InvalidInput` if there are too many, and if the cluster is not founded.
pub fn stripe_conditions(view: &dyn KvRead, stripes: &[StripeId]) -> Result<Vec<StripeCondition>> {
    check_count(stripes.len())?;
    let tx = Tx::new(view);
    let down = down_nodes(&tx)?;
    Ok(stripes.iter().map(|&id| condition(&tx, id, &down)).collect::<TxResult<Vec<_>>>()?)
}

pub(super) fn check_count(stripes: usize) -> Result<()> {
    if stripes <= STRIPE_CONDITIONS_MAX {
        return Ok(());
    }
    let message = format!("{stripes} stripes in one query; at most {STRIPE_CONDITIONS_MAX} are possible");
    Err(Error::new(ErrorKind::InvalidInput, message))
}

/// Answers [`MetaQuery::ShardHashes`](torchfs_protocol::meta::MetaQuery::ShardHashes).
/// Fails with `InvalidInput` if there are too many.
pub fn shard_hashes(view: &dyn KvRead, shards: &[ShardId]) -> Result<Vec<Option<ShardHash>>> {
    check_count(shards.len())?;
    let tx = Tx::new(view);
    let hash =
        |shard: &ShardId| Ok(stripe::find(&tx, shard.stripe)?.and_then(|found| found.stripe.hash(shard.index.into())));
    Ok(shards.iter().map(hash).collect::<TxResult<Vec<_>>>()?)
}

/// Answers [`MetaQuery::BadShards`](torchfs_protocol::meta::MetaQuery::BadShards).
pub fn bad_shards(view: &dyn KvRead) -> Result<Vec<(NodeId, u64)>> {
    let (tx, mut nodes) = (Tx::new(view), BTreeMap::new());
    for id in totals::degraded(&tx, &BTreeSet::new())? {
        let record = stripe::get_named(&tx, StripeId(id))?;
        let is_bad = |index: &usize| record.bad & 1 << index != 0;
        let holders = (0..record.stripe.nodes.len()).filter(is_bad).filter_map(|index| record.stripe.nodes[index]);
        holders.for_each(|node| *nodes.entry(node).or_default() += 1);
    }
    Ok(nodes.into_iter().collect())
}

/// The stripes that would be lost without a node, even if every other node is up.
pub fn stripes_lost_without(view: &dyn KvRead, node: NodeId) -> Result<BTreeSet<StripeId>> {
    let (mut lost, mut after) = (BTreeSet::new(), None);
    loop {
        let stripes = stripes_of_node(view, node, after, PAGE)?;
        let is_lost = |record: &&StripeRecord| {
            let is_left = |index: usize| record.bad & 1 << index == 0 && record.stripe.nodes[index] != Some(node);
            Redundancy::of(&record.stripe, is_left, |_| true).condition == StripeCondition::Lost
        };
        lost.extend(stripes.iter().filter(is_lost).map(|record| record.stripe.id));
        match stripes.last() {
            Some(last) => after = Some(last.stripe.id),
            None => return Ok(lost),
        }
    }
}

/// The shards on a node, ordered by stripe and starting after `after`. The result fits into one operation.
pub fn shards_of_node(view: &dyn KvRead, node: NodeId, after: Option<StripeId>) -> Result<Vec<ShardId>> {
    let stripes = stripes_of_node(view, node, after, DROPPED_AT_A_TIME)?;
    Ok(shards_on(node, &stripes).map(|found| found.shard).collect())
}

/// Answers [`MetaQuery::NodeShards`](torchfs_protocol::meta::MetaQuery::NodeShards).
pub fn node_shards(view: &dyn KvRead, node: NodeId, after: Option<StripeId>) -> Result<Vec<NodeShard>> {
    Ok(shards_on(node, &stripes_of_node(view, node, after, PAGE)?).collect())
}

fn shards_on(node: NodeId, stripes: &[StripeRecord]) -> impl Iterator<Item = NodeShard> + '_ {
    stripes.iter().flat_map(move |record| {
        let indices = (0..record.stripe.nodes.len()).filter(move |&index| record.stripe.nodes[index] == Some(node));
        indices.map(|index| NodeShard { shard: record.stripe.shard(index), is_bad: record.bad & 1 << index != 0 })
    })
}

fn stripes_of_node(
    view: &dyn KvRead,
    node: NodeId,
    after: Option<StripeId>,
    limit: usize,
) -> Result<Vec<StripeRecord>> {
    let tx = Tx::new(view);
    let prefix = keys::stripes_of_node(node);
    let from = after.map_or(prefix.to_vec(), |after| successor(&keys::stripe_of_node(node, after)));
    let found = tx.scan(&from, &keys::end_of(&prefix), limit)?;
    let ids = found.iter().filter_map(|(key, _)| keys::last_number(key));
    Ok(ids.map(|id| stripe::get_named(&tx, StripeId(id))).collect::<TxResult<Vec<_>>>()?)
}

pub(super) fn condition(tx: &Tx<'_>, id: StripeId, down: &DownNodes) -> TxResult<StripeCondition> {
    Ok(match stripe::find(tx, id)? {
        Some(record) if record.garbage_since.is_some() => StripeCondition::Deleted,
        Some(record) => redundancy(&record, down).condition,
        None if id < counters(tx)?.low_watermark || tx.get::<()>(&keys::forgotten(id))?.is_some() => {
            StripeCondition::Deleted
        }
        None => StripeCondition::Uncommitted,
    })
}

fn redundancy(record: &StripeRecord, down: &DownNodes) -> Redundancy {
    let is_replaced = |index: usize| record.stripe.nodes[index].is_some_and(|node| down.replaced.contains(&node));
    let is_good = |index: usize| record.bad & 1 << index == 0 && !is_replaced(index);
    Redundancy::of(&record.stripe, is_good, |node| !down.all.contains(&node))
}

pub(super) struct DownNodes {
    all: BTreeSet<NodeId>,
    /// Their shards count as missing.
    replaced: BTreeSet<NodeId>,
}

pub(super) fn down_nodes(tx: &Tx<'_>) -> TxResult<DownNodes> {
    let nodes = node_records(tx)?;
    Ok(DownNodes {
        all: nodes.iter().filter(|node| node.state == NodeState::Down).map(|node| node.id).collect(),
        replaced: nodes.iter().filter(|node| node.is_replaced(&nodes)).map(|node| node.id).collect(),
    })
}
