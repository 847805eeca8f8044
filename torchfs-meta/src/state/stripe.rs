//! The life of a stripe: it is added by the first commit that names it, becomes garbage when it has no live bytes left,
//! and is forgotten when its last shard is deleted.
//!
//! Garbage is never used again. A commit that names a garbage, forgotten or abandoned stripe fails as `Stale`.
//! Therefore a node may delete its shards without asking again.

use super::inode::{counters, edit_counters};
use super::keys::TreeTable;
use super::levels::{FORMAT_LEVEL_LOST_SHARDS, FORMAT_LEVEL_REPAIR};
use super::record::{StateCounters, StripeHold, StripeRecord};
use super::tx::{Tx, TxResult, broken, fail};
use super::{allocation, backup_hold, claim_table, forwarding, frozen, keys, origin, parity, unhashed};
use std::collections::BTreeMap;
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::meta::moves::StripeSafety;
use torchfs_protocol::meta::{
    ContentChange, FORMAT_LEVEL_14, NodeRecord, NodeState, OriginObjectId, Redundancy, StripeCondition, Timestamp,
};
use torchfs_protocol::{Error, ErrorKind, NodeId, Result, ShardId, StripeId};

pub(super) fn find(tx: &Tx<'_>, id: StripeId) -> TxResult<Option<StripeRecord>> {
    tx.get(&keys::stripe(id))
}

/// Reads a stripe that an extent refers to. It must exist.
pub(super) fn get_named(tx: &Tx<'_>, id: StripeId) -> TxResult<StripeRecord> {
    match find(tx, id)? {
        Some(record) => Ok(record),
        None => broken(format!("stripe {id} is named and not there")),
    }
}

/// What a stripe survives. It must exist.
pub(super) fn safety(tx: &Tx<'_>, id: StripeId) -> TxResult<StripeSafety> {
    let record = get_named(tx, id)?;
    let mut up = Vec::new();
    for node in distinct_nodes(&record.stripe) {
        if tx.get::<NodeRecord>(&keys::node(node))?.is_some_and(|found| found.state != NodeState::Down) {
            up.push(node);
        }
    }
    Ok(StripeSafety::of(&record.stripe, |index| record.bad & 1 << index == 0, |node| up.contains(&node)))
}

/// Checks everything that depends only on the stripe itself: its shape, one node per shard, no node for empty shards,
/// and enough shards to read it.
pub(super) fn check(stripe: &Stripe) -> Result<()> {
    let shape = stripe.shape.checked()?;
    let impossible = |what: &str| Err(Error::new(ErrorKind::InvalidInput, format!("stripe {}: {what}", stripe.id)));
    if stripe.nodes.len() != shape.profile.shards() {
        return impossible("one place per shard is needed");
    }
    if stripe.nodes.iter().enumerate().any(|(index, node)| node.is_some() && shape.shard_len(index) == 0) {
        return impossible("a shard without bytes has no place");
    }
    let needed = (0..usize::from(shape.profile.data)).filter(|&index| shape.shard_len(index) > 0).count();
    if stripe.nodes.iter().flatten().count() < needed {
        return impossible("too few shards were written to read it");
    }
    Ok(())
}

/// Adds the new stripes of a change, and checks that all stripes of its extents exist.
pub(super) fn admit(tx: &mut Tx<'_>, change: &ContentChange) -> TxResult<()> {
    let given = given_stripes(change)?;
    let mut lengths = BTreeMap::new();
    for extent in &change.extents {
        let data_bytes = match lengths.get(&extent.stripe) {
            Some(&data_bytes) => data_bytes,
            None => {
                let data_bytes = admit_one(tx, extent.stripe, given.get(&extent.stripe).copied())?;
                lengths.insert(extent.stripe, data_bytes);
                data_bytes
            }
        };
        if extent.stripe_offset.checked_add(extent.len).is_none_or(|end| end > data_bytes) {
            return fail(ErrorKind::InvalidInput, format!("{extent:?} reaches past its stripe of {data_bytes} bytes"));
        }
    }
    match given.keys().find(|id| !lengths.contains_key(id)) {
        Some(id) => fail(ErrorKind::InvalidInput, format!("stripe {id} is given and no extent names it")),
        None => Ok(()),
    }
}

fn given_stripes(change: &ContentChange) -> TxResult<BTreeMap<StripeId, &Stripe>> {
    let mut given: BTreeMap<StripeId, &Stripe> = BTreeMap::new();
    for stripe in &change.stripes {
        if given.insert(stripe.id, stripe).is_some_and(|other| other != stripe) {
            return fail(ErrorKind::InvalidInput, format!("stripe {} is given twice and differently", stripe.id));
        }
    }
    Ok(given)
}

/// Checks or adds a stripe that an extent names. Returns the length of its data.
fn admit_one(tx: &mut Tx<'_>, id: StripeId, given: Option<&Stripe>) -> TxResult<u32> {
    if let Some(object) = OriginObjectId::of(id)
        && origin::is_new(tx, object)?
    {
        return Ok(u32::MAX);
    }
    if let Some(known) = find(tx, id)? {
        if known.garbage_since.is_some() {
            return stale(id);
        }
        let data_bytes = known.stripe.shape.data_bytes;
        if let Some(given) = given {
            check_same(tx, &known.stripe, given)?;
            add_hashes(tx, known, given)?;
        }
        return Ok(data_bytes);
    }
    let counters = counters(tx)?;
    if id < counters.low_watermark || tx.get::<()>(&keys::forgotten(id))?.is_some() {
        return stale(id);
    }
    match given {
        Some(_) if id >= counters.next_stripe => {
            fail(ErrorKind::InvalidInput, format!("stripe {id} was never handed out"))
        }
        Some(stripe) => insert(tx, stripe).map(|()| stripe.shape.data_bytes),
        None => fail(ErrorKind::InvalidInput, format!("an extent names stripe {id}, which is not known and not given")),
    }
}

fn stale<T>(id: StripeId) -> TxResult<T> {
    fail(ErrorKind::Stale, format!("stripe {id} was given up or deleted; write its content again"))
}

/// Checks that a stripe is the same as at its first commit. Since then its shards may have moved, or were lost with
/// removed nodes.
fn check_same(tx: &Tx<'_>, known: &Stripe, given: &Stripe) -> TxResult<()> {
    let has_lost_shards = || {
        let mut places = known.nodes.iter().zip(&given.nodes);
        known.shape == given.shape && places.all(|(known, given)| known.is_none() || known == given)
    };
    let is_same = match tx.format_level()? {
        ..FORMAT_LEVEL_LOST_SHARDS => known == given,
        FORMAT_LEVEL_LOST_SHARDS..FORMAT_LEVEL_REPAIR => known == given || has_lost_shards(),
        level @ FORMAT_LEVEL_REPAIR.. => has_same_content(level, known, given),
    };
    if is_same {
        return Ok(());
    }
    fail(ErrorKind::InvalidInput, format!("stripe {} is known and was committed differently", known.id))
}

/// From format level 14 on, the hash of wrong parity may have been replaced since a client has read the record.
pub(super) fn has_same_content(level: u32, known: &Stripe, given: &Stripe) -> bool {
    let is_same_data = || {
        let mut hashes =
            (0..known.shape.profile.data.into()).filter_map(|at| known.hash(at).zip(given.hash(at))).peekable();
        known.shape == given.shape && hashes.peek().is_some() && hashes.all(|(known, given)| known == given)
    };
    known.has_content_of(given) || level >= FORMAT_LEVEL_14 && is_same_data()
}

/// Stores hashes that the first commit of a stripe did not have. A client sends them with one of several commits, and
/// that one may have failed.
fn add_hashes(tx: &mut Tx<'_>, mut known: StripeRecord, given: &Stripe) -> TxResult<()> {
    if !known.stripe.hashes.is_empty() || given.hashes.is_empty() || tx.format_level()? < FORMAT_LEVEL_REPAIR {
        return Ok(());
    }
    unhashed::remove(tx, &known.stripe)?;
    known.stripe.hashes.clone_from(&given.hashes);
    unhashed::add(tx, &known.stripe)?;
    tx.put(keys::stripe(known.stripe.id), &known)
}

/// Returns the stripe without shards on nodes that were removed after these shards were written.
fn without_removed_nodes(tx: &Tx<'_>, given: &Stripe) -> TxResult<Stripe> {
    let handed_out = NodeId(1)..counters(tx)?.next_node;
    let mut stripe = given.clone();
    for place in &mut stripe.nodes {
        let Some(node) = *place else { continue };
        if tx.get::<NodeRecord>(&keys::node(node))?.is_some() {
            continue;
        }
        if !handed_out.contains(&node) {
            let message = format!("stripe {} has a shard on node {node}, which is not known", given.id);
            return fail(ErrorKind::InvalidInput, message);
        }
        *place = None;
    }
    if Redundancy::of(&stripe, |_| true, |_| true).condition == StripeCondition::Lost {
        let message = format!("stripe {} was lost with removed storage nodes; write its content again", given.id);
        return fail(ErrorKind::Stale, message);
    }
    Ok(stripe)
}

fn insert(tx: &mut Tx<'_>, given: &Stripe) -> TxResult<()> {
    let stripe = &without_removed_nodes(tx, given)?;
    allocation::note_committed(tx, stripe.id)?;
    super::file_hashes::note_committed(tx, stripe)?;
    let record = StripeRecord { stripe: stripe.clone(), live_bytes: 0, bad: 0, garbage_since: None };
    for node in distinct_nodes(stripe) {
        tx.put(keys::stripe_of_node(node, stripe.id), &())?;
    }
    if record.is_flawed() {
        tx.put(keys::flawed(stripe.id), &())?;
    }
    tx.put(keys::stripe(stripe.id), &record)?;
    parity::add(tx, stripe)?;
    unhashed::add(tx, stripe)?;
    edit_counters(tx, |counters| {
        counters.stripes += 1;
        counters.stored_bytes += record.stored_bytes();
    })
}

fn distinct_nodes(stripe: &Stripe) -> Vec<NodeId> {
    let mut nodes: Vec<_> = stripe.nodes.iter().flatten().copied().collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

/// Changes the number of live bytes of a stripe that is not garbage. At zero the stripe becomes garbage. `time` is the
/// last time at which a client could open these bytes. The latest of these times is when the stripe became garbage.
/// `frozen_bytes` is the part of `bytes` that belongs to frozen files.
pub(super) fn adjust(tx: &mut Tx<'_>, time: Timestamp, id: StripeId, bytes: i64, frozen_bytes: i64) -> TxResult<()> {
    let mut record = get_named(tx, id)?;
    let Some(live_bytes) = record.live_bytes.checked_add_signed(bytes) else {
        return broken(format!("stripe {id} has {} live bytes, {bytes} are to be added", record.live_bytes));
    };
    record.live_bytes = live_bytes;
    let trimmed = if bytes < 0 { tx.get::<Timestamp>(&keys::trimmed(id))? } else { None };
    let last = trimmed.map_or(time, |trimmed| trimmed.max(time));
    let hold = frozen::stripe_hold(tx)?;
    if hold.is_some() {
        frozen::count_stripe(tx, &record, bytes, frozen_bytes)?;
    }
    if live_bytes == 0 && matches!(hold, Some(StripeHold::On | StripeHold::Shared { .. })) {
        tx.put(keys::trimmed(id), &last)?;
        match hold {
            Some(StripeHold::Shared { epoch, .. }) => tx.put(TreeTable::HeldStripes.key(id.0), &epoch)?,
            _ => tx.put(TreeTable::HeldStripes.key(id.0), &())?,
        }
    } else if live_bytes == 0 {
        tx.delete(keys::trimmed(id));
        become_garbage(tx, last, &mut record)?;
    } else if bytes < 0 && trimmed != Some(last) {
        tx.put(keys::trimmed(id), &last)?;
    }
    tx.put(keys::stripe(id), &record)
}

/// Makes garbage of a stripe that was held for a snapshot, unless it has got live bytes since.
pub(super) fn release(tx: &mut Tx<'_>, id: StripeId) -> TxResult<()> {
    tx.delete(TreeTable::HeldStripes.key(id.0));
    let is_unused = |record: &StripeRecord| record.live_bytes == 0 && record.garbage_since.is_none();
    let Some(mut record) = find(tx, id)?.filter(is_unused) else { return Ok(()) };
    let Some(since) = tx.get(&keys::trimmed(id))? else {
        return broken(format!("stripe {id} is held and has no time"));
    };
    tx.delete(keys::trimmed(id));
    become_garbage(tx, since, &mut record)?;
    tx.put(keys::stripe(id), &record)
}

/// Total size of garbage shards that are not deleted yet.
pub(super) fn garbage_bytes(tx: &Tx<'_>) -> TxResult<u64> {
    Ok(tx.get(&keys::garbage_bytes())?.unwrap_or(0))
}

fn edit_garbage_bytes(tx: &mut Tx<'_>, edit: impl FnOnce(u64) -> u64) -> TxResult<()> {
    let bytes = edit(garbage_bytes(tx)?);
    tx.put(keys::garbage_bytes(), &bytes)
}

fn become_garbage(tx: &mut Tx<'_>, time: Timestamp, record: &mut StripeRecord) -> TxResult<()> {
    let stripe = &record.stripe;
    let moved_at = forwarding::note_emptied(tx, stripe.id)?;
    let time = backup_hold::keep(tx, stripe.id, record.stored_bytes(), moved_at)?.unwrap_or(time);
    tx.delete_if_present(TreeTable::StripeCopies.key(stripe.id.0))?;
    claim_table::forget(tx, stripe.id)?;
    record.garbage_since = Some(time);
    for node in distinct_nodes(stripe) {
        tx.delete(keys::stripe_of_node(node, stripe.id));
    }
    tx.delete(keys::flawed(stripe.id));
    for (index, node) in stripe.nodes.iter().enumerate() {
        if let Some(node) = node {
            tx.put(keys::garbage(*node, time, stripe.shard(index)), &())?;
        }
    }
    parity::remove(tx, stripe)?;
    unhashed::remove(tx, stripe)?;
    let (stored, bad) = (record.stored_bytes(), u64::from(record.bad.count_ones()));
    edit_garbage_bytes(tx, |bytes| bytes + stored)?;
    edit_counters(tx, |counters: &mut StateCounters| {
        counters.stripes -= 1;
        counters.stored_bytes -= stored;
        counters.bad_shards -= bad;
    })
}

/// Marks shards as damaged or missing. Skips shards without a node, and shards of unknown or garbage stripes.
pub(super) fn mark_bad(tx: &mut Tx<'_>, shards: &[ShardId]) -> TxResult<()> {
    for shard in shards {
        let Some(mut record) = find(tx, shard.stripe)?.filter(|record| record.garbage_since.is_none()) else {
            continue;
        };
        let placed = record.stripe.nodes.get(usize::from(shard.index)).is_some_and(Option::is_some);
        if !placed || record.bad & 1 << shard.index != 0 {
            continue;
        }
        record.bad |= 1 << shard.index;
        tx.put(keys::stripe(shard.stripe), &record)?;
        tx.put(keys::flawed(shard.stripe), &())?;
        edit_counters(tx, |counters| counters.bad_shards += 1)?;
    }
    Ok(())
}

/// Marks shards as good again.
pub(super) fn mark_good(tx: &mut Tx<'_>, shards: &[ShardId]) -> TxResult<()> {
    for shard in shards {
        let Some(mut record) = find(tx, shard.stripe)?.filter(|record| record.garbage_since.is_none()) else {
            continue;
        };
        let bit = 1u64.checked_shl(shard.index.into()).unwrap_or(0);
        if record.bad & bit == 0 {
            continue;
        }
        record.bad &= !bit;
        if !record.is_flawed() {
            tx.delete(keys::flawed(shard.stripe));
        }
        tx.put(keys::stripe(shard.stripe), &record)?;
        edit_counters(tx, |counters| counters.bad_shards -= 1)?;
    }
    Ok(())
}

/// Removes shards from the records of their stripes, which are degraded from then on. Skips shards of unknown or
/// garbage stripes, and shards without which a stripe is lost.
pub(super) fn drop_shards(tx: &mut Tx<'_>, shards: &[ShardId]) -> TxResult<()> {
    for shard in shards {
        let Some(mut record) = find(tx, shard.stripe)?.filter(|record| record.garbage_since.is_none()) else {
            continue;
        };
        let index = usize::from(shard.index);
        let is_good = |index: usize| record.bad & 1 << index == 0;
        let Some(node) = record.stripe.nodes.get(index).copied().flatten() else { continue };
        if Redundancy::is_lost_without(&record.stripe, index, is_good) {
            continue;
        }
        let was_bad = !is_good(index);
        record.stripe.nodes[index] = None;
        record.bad &= !(1 << index);
        if !record.stripe.nodes.contains(&Some(node)) {
            tx.delete(keys::stripe_of_node(node, shard.stripe));
        }
        tx.put(keys::stripe(shard.stripe), &record)?;
        tx.put(keys::flawed(shard.stripe), &())?;
        let len = record.stripe.shape.shard_len(index) as u64;
        edit_counters(tx, |counters| {
            counters.stored_bytes -= len;
            counters.bad_shards -= u64::from(was_bad);
        })?;
    }
    Ok(())
}

/// Records that nodes have deleted garbage shards. A stripe without shards is forgotten.
pub(super) fn deleted(tx: &mut Tx<'_>, shards: &[ShardId]) -> TxResult<()> {
    for &shard in shards {
        let Some(mut record) = find(tx, shard.stripe)? else { continue };
        let Some(since) = record.garbage_since else { continue };
        let Some(node) = record.stripe.nodes.get_mut(usize::from(shard.index)).and_then(Option::take) else { continue };
        tx.delete(keys::garbage(node, since, shard));
        let len = record.stripe.shape.shard_len(usize::from(shard.index)) as u64;
        edit_garbage_bytes(tx, |bytes| bytes.saturating_sub(len))?;
        backup_hold::note_deleted(tx, &record, len)?;
        if record.stripe.nodes.iter().any(Option::is_some) {
            tx.put(keys::stripe(shard.stripe), &record)?;
        } else {
            forget(tx, shard.stripe)?;
        }
    }
    Ok(())
}

/// Forgets a stripe. Above the low watermark a record remains, which distinguishes it from stripes that are not committed
/// yet.
fn forget(tx: &mut Tx<'_>, id: StripeId) -> TxResult<()> {
    tx.delete(keys::stripe(id));
    super::file_hashes::forget(tx, id)?;
    if id >= counters(tx)?.low_watermark {
        tx.put(keys::forgotten(id), &())?;
    }
    Ok(())
}
