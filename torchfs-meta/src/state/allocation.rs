//! The stripes that tokens with a scope have allocated and not committed.
//!
//! A stripe counts for its token from its allocation until its commit, or until the nodes that are up have deleted it. A
//! stripe with a record in `stripe.rs` is never given up here, and one that is given up never gets such a record.

use super::inode::counters;
use super::key::Key;
use super::keys::{self, TreeTable};
use super::levels::FORMAT_LEVEL_0_4;
use super::tx::{Tx, TxResult, decode, fail};
use super::{file_hashes, quota, tree_totals};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{
    ALLOCATION_OP_STRIPES_MAX, Allocation, AllocationOp, NodeRecord, NodeState, ReleaseCause, Timestamp, TreeTotals,
    quota_exceeded,
};
use torchfs_protocol::security::{TokenDescription, TokenId, TokenRecord};
use torchfs_protocol::shard::space_is_being_freed;
use torchfs_protocol::{ErrorKind, NodeId, Result, ShardId, StripeId};

/// A token may hold its quota so many times: once to replace all its files, and once for what a killed job has left.
const QUOTA_FACTOR: u64 = 2;

/// It may hold this much more, because small stripes are counted with a rounded size.
const SPARE_BYTES: u64 = 32 << 20;

/// Maximum number of stripes of one token: 64 TiB with the default erasure code.
const STRIPES_MAX: u64 = 1 << 22;

/// Stripes are allocated in advance only within this fraction of the limit.
const AHEAD_DIVISOR: u64 = 4;

/// A stripe that may still be committed.
#[derive(Debug, Serialize, Deserialize)]
struct AllocationRecord {
    token: TokenId,
    profile: Profile,
    shard_bytes: u32,
    /// Any of them may have any shard.
    nodes: Vec<NodeId>,
    /// See [`ReleaseCause::Saved`].
    is_saved: bool,
}

/// A stripe that was given up, on one node.
#[derive(Debug, Serialize, Deserialize)]
struct PendingDeletion {
    token: TokenId,
    shards: u8,
    /// The node's part of the stripe's bytes.
    bytes: u64,
}

/// What a token holds. Bytes are counted without parity, as in quotas.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct TokenHoldings {
    stripes: u64,
    bytes: u64,
    /// The part of `bytes` in saved stripes.
    saved_bytes: u64,
    /// The bytes of the deletions that each node has yet to confirm.
    deleting: BTreeMap<NodeId, u64>,
}

/// An empty stripe counts too, so that [`TokenHoldings`] shows its deletion.
fn data_bytes(profile: Profile, shard_bytes: u32) -> u64 {
    u64::from(profile.data) * u64::from(shard_bytes.max(1))
}

fn record_key(stripe: StripeId) -> Key {
    TreeTable::Allocations.key(stripe.0)
}

fn holdings_key(token: TokenId) -> Key {
    TreeTable::TokenHoldings.key(token.0.into())
}

/// The keys of a token's stripes begin with this. Their values are the times of the allocation, or of the saving.
fn index_prefix(token: TokenId, is_saved: bool) -> Key {
    Key::of(&[&TreeTable::TokenAllocations.key(token.0.into()), &[is_saved.into()]])
}

fn index_key(record: &AllocationRecord, stripe: StripeId) -> Vec<u8> {
    [&index_prefix(record.token, record.is_saved)[..], &stripe.0.to_be_bytes()].concat()
}

fn deletions_prefix(node: NodeId) -> Key {
    TreeTable::PendingDeletions.key(node.0.into())
}

fn deletion_key(node: NodeId, stripe: StripeId) -> Vec<u8> {
    [&deletions_prefix(node)[..], &stripe.0.to_be_bytes()].concat()
}

fn edit_holdings(tx: &mut Tx<'_>, token: TokenId, edit: impl FnOnce(&mut TokenHoldings)) -> TxResult<()> {
    let mut holdings: TokenHoldings = tx.get(&holdings_key(token))?.unwrap_or_default();
    edit(&mut holdings);
    holdings.deleting.retain(|_, bytes| *bytes > 0);
    if holdings == TokenHoldings::default() {
        tx.delete(holdings_key(token));
        return Ok(());
    }
    tx.put(holdings_key(token), &holdings)
}

pub(super) fn run(tx: &mut Tx<'_>, now: Timestamp, op: &AllocationOp) -> TxResult<()> {
    match op {
        AllocationOp::Record { token, profile, shard_bytes, stripes } => {
            let (token, profile, shard_bytes) = (*token, *profile, *shard_bytes);
            check_room(tx, token, data_bytes(profile, shard_bytes) * stripes.len() as u64)?;
            stripes.iter().try_for_each(|Allocation { stripe, nodes }| {
                let record = AllocationRecord { token, profile, shard_bytes, nodes: nodes.clone(), is_saved: false };
                insert(tx, now, *stripe, &record)
            })
        }
        AllocationOp::Release(stripes) if stripes.len() > ALLOCATION_OP_STRIPES_MAX => {
            let count = stripes.len();
            fail(ErrorKind::InvalidInput, format!("{count} stripes; at most {ALLOCATION_OP_STRIPES_MAX} are possible"))
        }
        AllocationOp::Release(stripes) => stripes.iter().try_for_each(|&(id, cause)| release(tx, now, id, cause)),
        AllocationOp::Expire(stripes) => stripes.iter().try_for_each(|&id| match tx.get(&record_key(id))? {
            Some(record) => give_up(tx, id, &record),
            None => Ok(()),
        }),
        AllocationOp::Deleted { node, stripes } => stripes.iter().try_for_each(|&id| note_deleted(tx, *node, id)),
    }
}

fn insert(tx: &mut Tx<'_>, now: Timestamp, stripe: StripeId, record: &AllocationRecord) -> TxResult<()> {
    let bytes = data_bytes(record.profile, record.shard_bytes);
    tx.put(record_key(stripe), record)?;
    tx.put(index_key(record, stripe), &now)?;
    edit_holdings(tx, record.token, |holdings| {
        holdings.stripes += 1;
        holdings.bytes += bytes;
        holdings.saved_bytes += if record.is_saved { bytes } else { 0 };
    })
}

fn remove(tx: &mut Tx<'_>, stripe: StripeId, record: &AllocationRecord) -> TxResult<()> {
    let bytes = data_bytes(record.profile, record.shard_bytes);
    tx.delete(record_key(stripe));
    tx.delete(index_key(record, stripe));
    edit_holdings(tx, record.token, |holdings| {
        holdings.stripes -= 1;
        holdings.bytes -= bytes;
        holdings.saved_bytes -= if record.is_saved { bytes } else { 0 };
    })
}

fn release(tx: &mut Tx<'_>, now: Timestamp, stripe: StripeId, cause: ReleaseCause) -> TxResult<()> {
    let record: Option<AllocationRecord> = tx.get(&record_key(stripe))?;
    let Some(record) = record.filter(|record| Some(record.token) == tx.scoped_token()) else { return Ok(()) };
    match cause {
        ReleaseCause::Unused => remove(tx, stripe, &record).and_then(|()| file_hashes::forget(tx, stripe)),
        ReleaseCause::GivenUp => give_up(tx, stripe, &record),
        ReleaseCause::Saved => {
            remove(tx, stripe, &record)?;
            insert(tx, now, stripe, &AllocationRecord { is_saved: true, ..record })
        }
    }
}

/// No client can read the stripe, so it needs no grace period.
fn give_up(tx: &mut Tx<'_>, stripe: StripeId, record: &AllocationRecord) -> TxResult<()> {
    remove(tx, stripe, record)?;
    file_hashes::forget(tx, stripe)?;
    if stripe >= counters(tx)?.low_watermark {
        tx.put(keys::forgotten(stripe), &())?;
    }
    let (token, shards) = (record.token, record.profile.shards());
    let bytes = data_bytes(record.profile, record.shard_bytes).div_ceil(shards.min(record.nodes.len()).max(1) as u64);
    for &node in &record.nodes {
        tx.put(deletion_key(node, stripe), &PendingDeletion { token, shards: shards as u8, bytes })?;
    }
    edit_holdings(tx, token, |holdings| {
        record.nodes.iter().for_each(|&node| *holdings.deleting.entry(node).or_default() += bytes);
    })
}

fn note_deleted(tx: &mut Tx<'_>, node: NodeId, stripe: StripeId) -> TxResult<()> {
    let Some(PendingDeletion { token, bytes, .. }) = tx.get(&deletion_key(node, stripe))? else { return Ok(()) };
    tx.delete(deletion_key(node, stripe));
    edit_holdings(tx, token, |holdings| *holdings.deleting.entry(node).or_default() -= bytes)
}

/// Ends the allocation of a stripe at its first commit. A token with a scope cannot take the stripe of another one.
pub(super) fn note_committed(tx: &mut Tx<'_>, stripe: StripeId) -> TxResult<()> {
    if tx.format_level()? < FORMAT_LEVEL_0_4 {
        return Ok(());
    }
    let Some(record) = tx.get::<AllocationRecord>(&record_key(stripe))? else { return Ok(()) };
    if tx.scoped_token().is_some_and(|token| token != record.token) {
        // A mount that has got another token then sends the bytes again.
        return fail(ErrorKind::Stale, format!("stripe {stripe} belongs to another token; write its content again"));
    }
    remove(tx, stripe, &record)
}

/// What the sender may write to an uncommitted stripe.
pub(super) fn bytes_of_sender(tx: &Tx<'_>, stripe: StripeId) -> TxResult<u64> {
    let Some(token) = tx.scoped_token() else { return Ok(u64::MAX) };
    let record = tx.get::<AllocationRecord>(&record_key(stripe))?.filter(|record| record.token == token);
    Ok(record.map_or(0, |record| data_bytes(record.profile, record.shard_bytes)))
}

fn is_valid(tx: &Tx<'_>, token: TokenId) -> TxResult<bool> {
    Ok(match tx.get::<TokenRecord>(&keys::token(token))? {
        Some(record) => !record.is_revoked(),
        // Until a restore is confirmed, a token from after the backup has only its scope.
        None => tx.get::<TokenDescription>(&keys::token_description(token))?.is_some(),
    })
}

/// The bytes that a token may hold; `None` if it can write where no quota applies.
fn limit_bytes(tx: &Tx<'_>, token: TokenId) -> TxResult<Option<u64>> {
    let description: TokenDescription = tx.get(&keys::token_description(token))?.unwrap_or_default();
    let mut quotas = BTreeSet::new();
    for directory in description.scope.iter().filter(|directory| directory.is_writable) {
        let (above, mut limits) = (quota::upwards(tx, directory.ino, &BTreeSet::new())?, Vec::new());
        for &ino in &above {
            let record = tree_totals::record(tx, ino)?;
            // Files can be replaced also after the quota was set below their size.
            limits
                .extend(record.quota.bytes.map(|limit| (limit.max(TreeTotals::clamped(record.totals.allocated)), ino)));
        }
        if limits.is_empty() && !above.is_empty() {
            return Ok(None);
        }
        quotas.extend(limits.into_iter().min());
    }
    let quota_bytes = quotas.iter().fold(0u64, |sum, (bytes, _)| sum.saturating_add(*bytes));
    Ok(Some(quota_bytes.saturating_mul(QUOTA_FACTOR).saturating_add(SPARE_BYTES)))
}

/// Checks that a token may hold so many bytes more. Returns the bytes that it may also get in advance.
fn check_room(tx: &Tx<'_>, token: TokenId, bytes: u64) -> TxResult<u64> {
    if !is_valid(tx, token)? {
        return fail(
            ErrorKind::PermissionDenied,
            format!("token {token} was revoked, or the cluster does not know it"),
        );
    }
    let holdings: TokenHoldings = tx.get(&holdings_key(token))?.unwrap_or_default();
    let refuse = |what: String| {
        let cause = format!("token {token} may have {what}; those of a killed client are freed within 13 minutes");
        Err(quota_exceeded(&cause).into())
    };
    if holdings.stripes >= STRIPES_MAX {
        return refuse(format!("{STRIPES_MAX} uncommitted stripes"));
    }
    let Some(limit) = limit_bytes(tx, token)? else { return Ok(u64::MAX) };
    let mut total = holdings.bytes + bytes;
    if total - holdings.saved_bytes > limit {
        return refuse(format!("{limit} uncommitted bytes, and would have {total}"));
    }
    for (&node, deleting) in &holdings.deleting {
        if tx.get::<NodeRecord>(&keys::node(node))?.is_some_and(|node| node.state != NodeState::Down) {
            total += deleting;
        }
    }
    if total > limit {
        // Clients of all releases wait after this error.
        return Err(space_is_being_freed().into());
    }
    Ok((limit / AHEAD_DIVISOR).saturating_sub(total))
}

/// How many stripes a token may get now, at least one.
pub(crate) fn allocatable(view: &dyn KvRead, token: TokenId, profile: Profile, shard_bytes: u32) -> Result<u32> {
    let bytes = data_bytes(profile, shard_bytes);
    let ahead = check_room(&Tx::new(view), token, bytes)? / bytes;
    Ok(ahead.min(ALLOCATION_OP_STRIPES_MAX as u64 - 1) as u32 + 1)
}

/// The first stripes of a token, saved or not, with their times.
fn oldest(tx: &Tx<'_>, token: TokenId, is_saved: bool, limit: usize) -> TxResult<Vec<(StripeId, Timestamp)>> {
    stripe_table(tx, &index_prefix(token, is_saved), limit)
}

/// The first records of a table whose keys end with a stripe.
fn stripe_table<T: serde::de::DeserializeOwned>(
    tx: &Tx<'_>,
    prefix: &[u8],
    limit: usize,
) -> TxResult<Vec<(StripeId, T)>> {
    let found = tx.scan(prefix, &keys::end_of(prefix), limit)?;
    found.iter().map(|(key, bytes)| Ok((StripeId(keys::last_number(key).unwrap_or(0)), decode(key, bytes)?))).collect()
}

/// The oldest saved stripes that must be reclaimed before a token can get another stripe.
pub(crate) fn saved_in_the_way(
    view: &dyn KvRead,
    token: TokenId,
    profile: Profile,
    shard_bytes: u32,
) -> Result<Vec<StripeId>> {
    let (tx, mut stripes) = (Tx::new(view), Vec::new());
    let holdings: TokenHoldings = tx.get(&holdings_key(token))?.unwrap_or_default();
    let limit = limit_bytes(&tx, token)?.unwrap_or(u64::MAX);
    let mut total = holdings.bytes + data_bytes(profile, shard_bytes);
    for (stripe, _) in oldest(&tx, token, true, ALLOCATION_OP_STRIPES_MAX)? {
        let record: Option<AllocationRecord> = tx.get(&record_key(stripe))?;
        let Some(record) = record.filter(|_| total > limit) else { break };
        total -= data_bytes(record.profile, record.shard_bytes);
        stripes.push(stripe);
    }
    Ok(stripes)
}

/// What the leader knows about the clients that may still commit stripes.
#[derive(Debug)]
pub(crate) struct AllocationExpiry {
    /// Clients have reported the stripes from before this time that they need. `None` while reports may be missing.
    pub reported_before: Option<Timestamp>,
    /// The oldest of those for each token.
    pub oldest_reported: BTreeMap<TokenId, StripeId>,
    /// Stripes that were saved before this time have expired.
    pub saved_before: Timestamp,
}

/// The next changes that free what no client will commit, and end the deletions on nodes that were removed.
pub(crate) fn expired_allocations(view: &dyn KvRead, expiry: &AllocationExpiry) -> Result<Vec<AllocationOp>> {
    let (tx, mut ops) = (Tx::new(view), Vec::new());
    let (from, to) = (TreeTable::TokenHoldings.start(), TreeTable::TokenHoldings.end());
    let mut deleting_nodes = BTreeSet::new();
    for (key, bytes) in tx.scan(&from, &to, usize::MAX)? {
        let token = keys::token_id(&key)?;
        deleting_nodes.extend(decode::<TokenHoldings>(&key, &bytes)?.deleting.into_keys());
        let is_revoked = !is_valid(&tx, token)?;
        let is_unreported = |stripe| expiry.oldest_reported.get(&token).is_none_or(|oldest| stripe < *oldest);
        for (is_saved, before) in [(false, expiry.reported_before), (true, Some(expiry.saved_before))] {
            let is_old = |since| expiry.reported_before.and(before).is_some_and(|before| since < before);
            let found = oldest(&tx, token, is_saved, ALLOCATION_OP_STRIPES_MAX)?.into_iter();
            let expired = found.filter(|&(stripe, since)| is_revoked || is_old(since) && is_unreported(stripe));
            let stripes: Vec<StripeId> = expired.map(|(stripe, _)| stripe).collect();
            ops.extend((!stripes.is_empty()).then_some(AllocationOp::Expire(stripes)));
        }
    }
    for node in deleting_nodes {
        if tx.get::<NodeRecord>(&keys::node(node))?.is_none() {
            let pending = stripe_table::<PendingDeletion>(&tx, &deletions_prefix(node), ALLOCATION_OP_STRIPES_MAX)?;
            ops.push(AllocationOp::Deleted { node, stripes: pending.into_iter().map(|(stripe, _)| stripe).collect() });
        }
    }
    Ok(ops)
}

/// At most `limit` shards that a node may have of stripes that were given up. It has all of a stripe, or none.
pub(crate) fn given_up_shards(view: &dyn KvRead, node: NodeId, limit: usize) -> Result<Vec<ShardId>> {
    let mut shards = Vec::new();
    let pending = stripe_table::<PendingDeletion>(&Tx::new(view), &deletions_prefix(node), ALLOCATION_OP_STRIPES_MAX)?;
    for (stripe, deletion) in pending {
        if shards.len() + usize::from(deletion.shards) > limit {
            break;
        }
        shards.extend((0..deletion.shards).map(|index| ShardId { stripe, index }));
    }
    Ok(shards)
}

/// The stripes that were given up, and of which a node has now deleted every shard.
pub(crate) fn finished_deletions(view: &dyn KvRead, node: NodeId, deleted: &[ShardId]) -> Result<Vec<StripeId>> {
    let (tx, deleted, mut stripes) = (Tx::new(view), BTreeSet::from_iter(deleted.iter().copied()), Vec::new());
    for &ShardId { stripe, .. } in deleted.iter().filter(|shard| shard.index == 0) {
        let Some(PendingDeletion { shards, .. }) = tx.get(&deletion_key(node, stripe))? else { continue };
        stripes.extend((0..shards).all(|index| deleted.contains(&ShardId { stripe, index })).then_some(stripe));
    }
    Ok(stripes)
}

/// The violated rules of these tables.
pub(super) fn faults(tx: &Tx<'_>) -> TxResult<Vec<String>> {
    let (mut wrong, mut expected) = (Vec::new(), BTreeMap::<TokenId, TokenHoldings>::new());
    let records = stripe_table::<AllocationRecord>(tx, &TreeTable::Allocations.start(), usize::MAX)?;
    for (stripe, record) in &records {
        let (holdings, bytes) =
            (expected.entry(record.token).or_default(), data_bytes(record.profile, record.shard_bytes));
        holdings.stripes += 1;
        holdings.bytes += bytes;
        holdings.saved_bytes += if record.is_saved { bytes } else { 0 };
        if tx.get::<Timestamp>(&index_key(record, *stripe))?.is_none() {
            wrong.push(format!("stripe {stripe} is not listed for token {}", record.token));
        }
        if tx.get_with(&keys::stripe(*stripe), |_| Ok(()))?.is_some() {
            wrong.push(format!("stripe {stripe} is committed and counts for token {}", record.token));
        }
    }
    if stripe_table::<Timestamp>(tx, &TreeTable::TokenAllocations.start(), usize::MAX)?.len() != records.len() {
        wrong.push("the lists of the tokens have stripes that are not allocated".to_owned());
    }
    for (key, bytes) in tx.scan(&TreeTable::PendingDeletions.start(), &TreeTable::PendingDeletions.end(), usize::MAX)? {
        let deletion: PendingDeletion = decode(&key, &bytes)?;
        let node = NodeId(keys::last_number(&key[..key.len().saturating_sub(8)]).unwrap_or(0) as _);
        *expected.entry(deletion.token).or_default().deleting.entry(node).or_default() += deletion.bytes;
    }
    for (key, bytes) in tx.scan(&TreeTable::TokenHoldings.start(), &TreeTable::TokenHoldings.end(), usize::MAX)? {
        let (token, holdings) = (keys::token_id(&key)?, decode::<TokenHoldings>(&key, &bytes)?);
        if expected.remove(&token).as_ref() != Some(&holdings) {
            wrong.push(format!("the stripes of token {token} do not add up to {holdings:?}"));
        }
    }
    wrong.extend(expected.keys().map(|token| format!("token {token} has stripes that are not counted")));
    Ok(wrong)
}
