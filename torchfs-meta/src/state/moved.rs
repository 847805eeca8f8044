//! Shards that storage nodes have stored again: on another node, or after damage. Also hashes of shards that earlier
//! releases wrote.

use super::inode::edit_counters;
use super::keys;
use super::levels::FORMAT_LEVEL_VERSIONS;
use super::record::StripeRecord;
use super::stripe::find;
use super::tx::{Tx, TxResult, fail};
use super::{claim_table, unhashed};
use crate::kv::KvRead;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::meta::{NodeRecord, RestoredBackup, StripeUsage};
use torchfs_protocol::{ErrorKind, NodeId, Result, ShardId, StripeId};

/// See [`MetaOp::MoveShard`](torchfs_protocol::meta::MetaOp::MoveShard).
pub(super) fn move_shard(tx: &mut Tx<'_>, shard: ShardId, from: Option<NodeId>, to: NodeId) -> TxResult<()> {
    let Some(mut record) = find_in_use(tx, shard.stripe)? else {
        return fail(ErrorKind::Stale, format!("no file uses stripe {} any more", shard.stripe));
    };
    let index = usize::from(shard.index);
    if !record.stripe.shape.stored_shards().any(|stored| stored == index) {
        return fail(ErrorKind::InvalidInput, format!("there is no shard {shard}"));
    }
    if tx.get::<NodeRecord>(&keys::node(to))?.is_none() {
        return fail(ErrorKind::NotFound, format!("there is no storage node {to}"));
    }
    if record.stripe.nodes[index] != from {
        return fail(ErrorKind::Conflict, format!("shard {shard} has moved to another storage node meanwhile"));
    }
    if from != Some(to) && record.stripe.nodes.contains(&Some(to)) && !may_swap(tx)? {
        let message = format!("storage node {to} has another shard of stripe {}", shard.stripe);
        return fail(ErrorKind::Conflict, message);
    }
    if claim_table::is_claimed(tx, shard)? {
        return fail(ErrorKind::Corrupt, format!("shard {shard} is reported as wrong parity"));
    }
    let was_bad = record.bad & 1 << index != 0;
    record.stripe.nodes[index] = Some(to);
    record.bad &= !(1 << index);
    if let Some(from) = from.filter(|from| !record.stripe.nodes.contains(&Some(*from))) {
        tx.delete(keys::stripe_of_node(from, shard.stripe));
    }
    tx.put(keys::stripe_of_node(to, shard.stripe), &())?;
    if record.is_flawed() {
        tx.put(keys::flawed(shard.stripe), &())?;
    } else {
        tx.delete(keys::flawed(shard.stripe));
    }
    tx.put(keys::stripe(shard.stripe), &record)?;
    let added = if from.is_none() { record.stripe.shape.shard_len(index) as u64 } else { 0 };
    edit_counters(tx, |counters| {
        counters.stored_bytes += added;
        counters.bad_shards -= u64::from(was_bad);
    })
}

/// Whether a node may get a second shard of a stripe. Two nodes may have swapped theirs since a restored backup, and one
/// of them has to report that first.
fn may_swap(tx: &Tx<'_>) -> TxResult<bool> {
    Ok(tx.format_level()? >= FORMAT_LEVEL_VERSIONS && tx.get::<RestoredBackup>(&keys::restored_backup())?.is_some())
}

/// See [`MetaOp::ReportHashes`](torchfs_protocol::meta::MetaOp::ReportHashes).
pub(super) fn report_hashes(tx: &mut Tx<'_>, node: NodeId, hashes: &[(ShardId, ShardHash)]) -> TxResult<()> {
    for (shard, hash) in hashes {
        let Some(mut record) = find_in_use(tx, shard.stripe)? else { continue };
        let index = usize::from(shard.index);
        if record.stripe.nodes.get(index) != Some(&Some(node)) {
            continue;
        }
        let (known, was_bad) = (record.stripe.hash(index), record.bad & 1 << index != 0);
        if known.is_some_and(|known| known != *hash || !was_bad) || claim_table::is_claimed(tx, *shard)? {
            continue;
        }
        unhashed::remove(tx, &record.stripe)?;
        record.stripe.set_hash(index, *hash);
        unhashed::add(tx, &record.stripe)?;
        record.bad &= !(1 << index);
        if was_bad {
            edit_counters(tx, |counters| counters.bad_shards -= 1)?;
        }
        if !record.is_flawed() {
            tx.delete(keys::flawed(shard.stripe));
        }
        tx.put(keys::stripe(shard.stripe), &record)?;
    }
    Ok(())
}

pub(super) fn find_in_use(tx: &Tx<'_>, id: StripeId) -> TxResult<Option<StripeRecord>> {
    Ok(find(tx, id)?.filter(|record| record.garbage_since.is_none()))
}

/// Answers [`MetaQuery::StripeRecords`](torchfs_protocol::meta::MetaQuery::StripeRecords).
pub fn stripe_records(view: &dyn KvRead, stripes: &[StripeId]) -> Result<Vec<Option<Stripe>>> {
    super::health::check_count(stripes.len())?;
    let tx = Tx::new(view);
    let record = |id: &StripeId| Ok(find_in_use(&tx, *id)?.map(|record| record.stripe));
    Ok(stripes.iter().map(record).collect::<TxResult<Vec<_>>>()?)
}

/// Answers [`MetaQuery::StripeUsage`](torchfs_protocol::meta::MetaQuery::StripeUsage).
pub fn stripe_usage(view: &dyn KvRead, stripes: &[StripeId]) -> Result<Vec<Option<StripeUsage>>> {
    super::health::check_count(stripes.len())?;
    let tx = Tx::new(view);
    let usage = |record: StripeRecord| StripeUsage { live_bytes: record.live_bytes, bad_shards: record.bad };
    Ok(stripes.iter().map(|id| Ok(find_in_use(&tx, *id)?.map(usage))).collect::<TxResult<Vec<_>>>()?)
}
