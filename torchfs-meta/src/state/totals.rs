//! Queries of the metadata node itself: nodes, totals, garbage and the low watermark.

use super::inode::{self, counters};
use super::parity::ParityCounts;
use super::record::{InodeBody, StateCounters, StripeRecord};
use super::tx::{Tx, TxResult, broken, decode, fail, successor};
use super::{extent, keys, origin, stripe, version};
use crate::kv::KvRead;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use torchfs_protocol::meta::{
    ClusterMap, FsStat, MetaStatus, NodeLoad, NodeRecord, NodeState, Status, StoreStatus, Timestamp,
};
use torchfs_protocol::{ClusterId, ErrorKind, InodeId, MapVersion, MetaId, NodeId, Result, ShardId, StripeId};

/// Number of keys that one scan reads.
const PAGE: usize = 4096;

/// Number of answers that one scan reads. Some are long.
const ANSWERS_PAGE: usize = 64;

/// Totals for the status of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Regular files that have a name.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
    /// Total shard size of the stripes that files with a name use.
    pub stored_bytes: u64,
    /// Number of these stripes.
    pub stripes: u64,
    /// How many of them have less redundancy than their erasure code requires, given the nodes that are down.
    pub degraded_stripes: u64,
    /// How many of their shards are known to be damaged or missing.
    pub bad_shards: u64,
    /// Total shard size of all other stripes.
    pub deleted_bytes: u64,
}

impl Totals {
    /// The status of a cluster with these totals.
    pub(crate) fn status(
        self,
        map: ClusterMap,
        leader: MetaId,
        metas: Vec<MetaStatus>,
        load: impl Fn(NodeId) -> Option<NodeLoad>,
    ) -> Status {
        let Totals { files, bytes, stored_bytes, stripes, degraded_stripes, bad_shards, deleted_bytes } = self;
        Status {
            cluster: map.cluster,
            leader,
            metas,
            stores: map.nodes.into_iter().map(|record| StoreStatus { load: load(record.id), record }).collect(),
            files,
            bytes,
            stored_bytes,
            stripes,
            degraded_stripes,
            bad_shards,
            map: map.version,
            deleted_bytes,
        }
    }
}

/// Computes the totals. Stripes on nodes in `down` and stripes of deleted files are counted one by one. The other
/// totals are stored in the state. Fails if the cluster is not founded.
pub fn totals(view: &dyn KvRead, down: &BTreeSet<NodeId>) -> Result<Totals> {
    Ok(totals_and_stripes(&Tx::new(view), down)?.0)
}

/// The totals, the ids of degraded stripes, and the parity counts of all stripes.
pub(super) fn totals_and_stripes(
    tx: &Tx<'_>,
    down: &BTreeSet<NodeId>,
) -> TxResult<(Totals, BTreeSet<u64>, ParityCounts)> {
    let (mut parity_counts, mut degraded) = (ParityCounts::of_all(tx)?, degraded(tx, down)?);
    let totals = of_named_files(tx, |record| {
        degraded.remove(&record.stripe.id.0);
        parity_counts.remove(&record.stripe);
    })?;
    Ok((Totals { degraded_stripes: degraded.len() as u64, ..totals }, degraded, parity_counts))
}

/// The totals without the number of degraded stripes. `on_deleted` gets each stripe that only deleted files use.
pub(super) fn of_named_files(tx: &Tx<'_>, mut on_deleted: impl FnMut(&StripeRecord)) -> TxResult<Totals> {
    let StateCounters { files, bytes, stored_bytes, stripes, bad_shards, .. } = counters(tx)?;
    let bytes = u64::try_from(bytes).unwrap_or(u64::MAX);
    let deleted_bytes = stripe::garbage_bytes(tx)?;
    let mut totals = Totals { files, bytes, stored_bytes, stripes, degraded_stripes: 0, bad_shards, deleted_bytes };
    for (id, bytes) in of_orphans(tx)? {
        let record = stripe::get_named(tx, id)?;
        // If the numbers differ, a file with a name uses the stripe too.
        if record.live_bytes == bytes {
            totals.stripes -= 1;
            totals.stored_bytes -= record.stored_bytes();
            totals.bad_shards -= u64::from(record.bad.count_ones());
            totals.deleted_bytes += record.stored_bytes();
            on_deleted(&record);
        }
    }
    Ok(totals)
}

/// Total size of the shards that are garbage and not deleted yet.
pub fn garbage_bytes(view: &dyn KvRead) -> Result<u64> {
    Ok(stripe::garbage_bytes(&Tx::new(view))?)
}

/// How many bytes of each stripe belong to inodes without a name.
fn of_orphans(tx: &Tx<'_>) -> TxResult<BTreeMap<StripeId, u64>> {
    let mut all = BTreeMap::new();
    let add = |_, live: BTreeMap<_, _>| live.into_iter().for_each(|(id, bytes)| *all.entry(id).or_default() += bytes);
    each_orphan(tx, &keys::end_of(&[keys::ORPHANS]), add)?;
    Ok(all)
}

/// Inodes that lost their last name before a time and use any of these stripes. Earlier versions are included.
pub fn orphans_in(view: &dyn KvRead, before: Timestamp, stripes: &BTreeSet<StripeId>) -> Result<Vec<InodeId>> {
    let (tx, mut found) = (Tx::new(view), Vec::new());
    let uses = |live: &BTreeMap<StripeId, u64>| live.keys().any(|id| stripes.contains(id));
    each_orphan(&tx, &keys::orphans_before(before), |ino, live| found.extend(uses(&live).then_some(ino)))?;
    for ino in version::ended_before(&tx, before)? {
        found.extend(uses(&extent::live(&tx, ino)?).then_some(ino));
    }
    // Versions whose retention has ended were found twice.
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// Whether no other inodes than these use any of the stripes.
pub fn are_used_only_by(view: &dyn KvRead, stripes: &BTreeSet<StripeId>, inodes: &[InodeId]) -> Result<bool> {
    let (tx, mut all_bytes, mut own_bytes) = (Tx::new(view), 0, 0);
    for &id in stripes {
        all_bytes += stripe::find(&tx, id)?.map_or(0, |record| record.live_bytes);
    }
    for &ino in inodes {
        let live = extent::live(&tx, ino)?.into_iter();
        own_bytes += live.filter(|(id, _)| stripes.contains(id)).map(|(_, bytes)| bytes).sum::<u64>();
    }
    Ok(own_bytes == all_bytes)
}

/// Calls `each` for all inodes without a name up to a key, with the bytes that they use of each stripe.
fn each_orphan(tx: &Tx<'_>, to: &[u8], mut each: impl FnMut(InodeId, BTreeMap<StripeId, u64>)) -> TxResult<()> {
    for entry in tx.entries(&[keys::ORPHANS], to, PAGE) {
        let Some(ino) = keys::last_number(&entry?.0).map(InodeId) else { continue };
        each(ino, extent::live(tx, ino)?);
    }
    Ok(())
}

/// Inodes that lost their last name before a time, oldest first. Returns at most `limit` inodes after the key `after`,
/// each with its key.
pub fn orphans(view: &dyn KvRead, after: &[u8], before: Timestamp, limit: usize) -> Result<Vec<(Vec<u8>, InodeId)>> {
    let from = if after.is_empty() { vec![keys::ORPHANS] } else { [after, &[0]].concat() };
    let found = Tx::new(view).scan(&from, &keys::orphans_before(before), limit)?;
    Ok(found.into_iter().filter_map(|(key, _)| keys::last_number(&key).map(|ino| (key, InodeId(ino)))).collect())
}

/// The key after which [`orphans`] finds the inodes that lost their last name at a time or later.
pub fn orphans_key(time: Timestamp) -> Vec<u8> {
    keys::orphans_before(time).to_vec()
}

/// At most `limit` inodes without a name that have content, and are due for collection within a range of time. Examines a
/// bounded number of inodes.
pub fn orphans_with_data(view: &dyn KvRead, due: Range<Timestamp>, limit: usize) -> Result<Vec<InodeId>> {
    const EXAMINED_MAX: usize = 16 * 1024;
    let (tx, mut found) = (Tx::new(view), Vec::new());
    for (_, ino) in orphans(view, &orphans_key(due.start), due.end, EXAMINED_MAX)? {
        if found.len() == limit {
            break;
        }
        let inode = inode::get(&tx, ino)?;
        found.extend((inode.allocated > origin::bytes_of(&tx, ino, &inode)?).then_some(ino));
    }
    Ok(found)
}

/// Whether the answers stored for retries take more than `bytes_max`.
pub fn do_answers_exceed(view: &dyn KvRead, bytes_max: u64) -> Result<bool> {
    let (mut from, to, mut bytes) = (vec![keys::ANSWERS], keys::end_of(&[keys::ANSWERS]), 0);
    loop {
        let page = view.scan(&from, &to, ANSWERS_PAGE)?;
        bytes += page.iter().map(|(key, answer)| (key.len() + answer.len()) as u64).sum::<u64>();
        match page.last() {
            _ if bytes > bytes_max => return Ok(true),
            Some((last, _)) if page.len() == ANSWERS_PAGE => from = successor(last),
            _ => return Ok(false),
        }
    }
}

/// Whether any client was last heard of before a time.
pub fn has_silent_clients(view: &dyn KvRead, before: Timestamp) -> Result<bool> {
    Ok(!Tx::new(view).scan(&[keys::CLIENTS_SEEN], &keys::clients_seen_before(before), 1)?.is_empty())
}

/// The stripes with a shard on one of these nodes, and those with a missing or bad shard.
pub(super) fn degraded(tx: &Tx<'_>, down: &BTreeSet<NodeId>) -> TxResult<BTreeSet<u64>> {
    let mut stripes = BTreeSet::new();
    let prefixes = down.iter().map(|&node| keys::stripes_of_node(node).to_vec());
    for prefix in prefixes.chain([vec![keys::FLAWED]]) {
        for entry in tx.entries(&prefix, &keys::end_of(&prefix), PAGE) {
            stripes.extend(keys::last_number(&entry?.0));
        }
    }
    Ok(stripes)
}

/// The cluster map. Fails if the cluster is not founded.
pub fn map(view: &dyn KvRead) -> Result<ClusterMap> {
    let tx = Tx::new(view);
    let version = counters(&tx)?.map_version;
    Ok(ClusterMap { cluster: cluster_id(&tx)?, version, nodes: node_records(&tx)? })
}

pub(crate) fn map_version(view: &dyn KvRead) -> Result<MapVersion> {
    Ok(counters(&Tx::new(view))?.map_version)
}

pub(crate) fn node_record(view: &dyn KvRead, node: NodeId) -> Result<Option<NodeRecord>> {
    Ok(Tx::new(view).get(&keys::node(node))?)
}

/// The storage nodes, ordered by id.
pub fn nodes(view: &dyn KvRead) -> Result<Vec<NodeRecord>> {
    Ok(node_records(&Tx::new(view))?)
}

pub(super) fn node_records(tx: &Tx<'_>) -> TxResult<Vec<NodeRecord>> {
    let found = tx.scan(&[keys::NODES], &keys::end_of(&[keys::NODES]), usize::MAX)?;
    found.iter().map(|(key, bytes)| decode(key, bytes)).collect()
}

/// Shards on a node whose stripes became garbage before `before`, oldest first.
pub fn garbage_shards(view: &dyn KvRead, node: NodeId, before: Timestamp, limit: usize) -> Result<Vec<ShardId>> {
    garbage_within(view, node, Timestamp { seconds: i64::MIN, nanos: 0 }..before, limit)
}

/// [`garbage_shards`] from a time on.
pub(crate) fn garbage_within(
    view: &dyn KvRead,
    node: NodeId,
    times: Range<Timestamp>,
    limit: usize,
) -> Result<Vec<ShardId>> {
    let [from, to] = [times.start, times.end].map(|time| keys::garbage_before(node, time));
    let found = Tx::new(view).scan(&from, &to, limit)?;
    let shards = found.iter().map(|(key, _)| match (key.len().checked_sub(9), key.last()) {
        (Some(at), Some(&index)) => match keys::last_number(&key[at..at + 8]) {
            Some(stripe) => Ok(ShardId { stripe: StripeId(stripe), index }),
            None => broken(format!("garbage key {key:02x?} is too short")),
        },
        _ => broken(format!("garbage key {key:02x?} is too short")),
    });
    Ok(shards.collect::<TxResult<Vec<_>>>()?)
}

/// Unknown stripes below this id are given up. Fails if the cluster is not founded.
pub fn low_watermark(view: &dyn KvRead) -> Result<StripeId> {
    Ok(counters(&Tx::new(view))?.low_watermark)
}

/// The first stripe id that is not reserved yet. Fails if the cluster is not founded.
pub fn next_stripe(view: &dyn KvRead) -> Result<StripeId> {
    Ok(counters(&Tx::new(view))?.next_stripe)
}

/// Returns those of these stripes that no file uses and no commit can use any more. Garbage is not included, because it
/// is deleted after its grace period. Fails if the cluster is not founded.
pub fn abandoned(view: &dyn KvRead, stripes: &[StripeId]) -> Result<Vec<StripeId>> {
    let tx = Tx::new(view);
    let low_watermark = counters(&tx)?.low_watermark;
    let mut abandoned = Vec::new();
    for &id in stripes {
        let given_up =
            id < low_watermark || tx.get::<()>(&keys::forgotten(id)).map_err(torchfs_protocol::Error::from)?.is_some();
        if given_up && stripe::find(&tx, id)?.is_none() {
            abandoned.push(id);
        }
    }
    Ok(abandoned)
}

/// How full the file system is, according to the reported loads. For nodes without a report, only the registered
/// capacity is known. Fails if the cluster is not founded.
pub fn fs_stat(view: &dyn KvRead, loads: &BTreeMap<NodeId, NodeLoad>) -> Result<FsStat> {
    let tx = Tx::new(view);
    let records = node_records(&tx)?;
    let usable = records.iter().filter(|record| record.state != NodeState::Down);
    let (mut capacity_bytes, mut used_bytes) = (0u64, 0u64);
    for record in usable {
        let load = loads.get(&record.id);
        // A node that accepts no writes has no capacity, but takes no space from the others.
        let capacity = load.map_or(record.capacity_bytes, |load| load.capacity_bytes.max(load.used_bytes));
        capacity_bytes = capacity_bytes.saturating_add(capacity);
        used_bytes = used_bytes.saturating_add(load.map_or(0, |load| load.used_bytes));
    }
    let profile = match inode::get_named(&tx, InodeId::ROOT)?.body {
        InodeBody::Directory { profile, .. } => profile,
        _ => None,
    };
    Ok(FsStat { capacity_bytes, used_bytes, inodes: counters(&tx)?.inodes, profile })
}

pub(super) fn cluster_id(tx: &Tx<'_>) -> TxResult<ClusterId> {
    match tx.get(&keys::cluster())? {
        Some(cluster) => Ok(cluster),
        None => fail(ErrorKind::Unavailable, "the metadata cluster is not founded yet; try again"),
    }
}
