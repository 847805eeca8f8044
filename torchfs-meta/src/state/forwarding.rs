//! Remembers where the bytes of a stripe have moved, from format level 12 on. A reader with an old location then needs
//! one query for the whole stripe.
//!
//! Stripes never change, so a forward stays true. It is forgotten [`FORWARD_LIFETIME`] after its stripe became garbage.

use super::keys::{self, TreeTable};
use super::record::StripeRecord;
use super::rule_checker::RuleChecker;
use super::sorted_sums::join;
use super::tx::{Tx, TxResult, decode};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;
use torchfs_protocol::integrity::{ReadKey, ShardHash};
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::meta::moves::{StripeFate, StripeForward};
use torchfs_protocol::meta::{StripeCondition, Timestamp};
use torchfs_protocol::{Result, ShardId, StripeId};

const FORWARD_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// The forwards that the answer for one stripe reads, and the stripes that it names. Readers open the other files again.
pub(super) const FORWARDS_MAX: usize = 32 * 1024;
pub(super) const TARGETS_MAX: usize = 256;

/// An answer follows content through so many moves.
const HOPS_MAX: usize = 8;

/// The records that one expiry deletes.
const EXPIRED_MAX: usize = 2048;

/// A stripe that files have moved out of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MovedStripe {
    /// When a file last left that a backup may have.
    backed_up_file_left: Option<Timestamp>,
    /// That of its first shard. With it, a token with a scope proves that it could read the stripe.
    hash: Option<ShardHash>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ForwardRecord {
    pub forward: StripeForward,
    /// Whether the target has no other bytes.
    pub is_copy: bool,
}

/// Notes a move out of a stripe. `backed_up_file_left` is its time, if a backup may have the file.
pub(super) fn add(
    tx: &mut Tx<'_>,
    source: &Stripe,
    record: &ForwardRecord,
    backed_up_file_left: Option<Timestamp>,
) -> TxResult<()> {
    let key = TreeTable::MovedStripes.key(source.id.0);
    let earlier = tx.get::<MovedStripe>(&key)?.and_then(|moved| moved.backed_up_file_left);
    tx.put(key, &MovedStripe { backed_up_file_left: backed_up_file_left.max(earlier), hash: source.hash(0) })?;

    // A token with a scope could send the readers of other files to bytes of its choice.
    if tx.scoped_token().is_some() {
        return Ok(());
    }
    tx.put(keys::forward(source.id, record.forward.range.start), record)
}

/// Notes that a stripe becomes garbage. Returns when a file last moved out of it that a backup may have.
pub(super) fn note_emptied(tx: &mut Tx<'_>, id: StripeId) -> TxResult<Option<Timestamp>> {
    let Some(moved) = tx.get::<MovedStripe>(&TreeTable::MovedStripes.key(id.0))? else { return Ok(None) };
    tx.put(keys::forward_expiry(tx.now, id), &id)?;
    Ok(moved.backed_up_file_left)
}

fn expired(tx: &Tx<'_>, now: Timestamp, limit: usize) -> TxResult<Vec<(Vec<u8>, StripeId)>> {
    let end = keys::forward_expiry(now.minus(FORWARD_LIFETIME), StripeId(0));
    tx.read_range(&TreeTable::ForwardExpiries.start(), &end, limit, |key, id| Ok((key.to_vec(), decode(key, id)?)))
}

pub(crate) fn has_expired_forwards(view: &dyn KvRead, now: Timestamp) -> Result<bool> {
    Ok(!expired(&Tx::new(view), now, 1)?.is_empty())
}

pub(super) fn expire(tx: &mut Tx<'_>) -> TxResult<()> {
    let mut left = EXPIRED_MAX / 2;
    for (expiry, id) in expired(tx, tx.now, EXPIRED_MAX / 4)? {
        let prefix = TreeTable::Forwards.key(id.0);
        for (key, _) in tx.scan(&prefix, &keys::end_of(&prefix), left)? {
            tx.delete(key);
            left -= 1;
        }
        if left == 0 {
            break;
        }
        tx.delete(TreeTable::MovedStripes.key(id.0));
        tx.delete(expiry);
    }
    Ok(())
}

/// The record of a target lets a token with a scope read all of it, so such a token learns only of copies.
fn visible_forwards(tx: &Tx<'_>, id: StripeId, limit: usize) -> TxResult<Vec<StripeForward>> {
    let prefix = TreeTable::Forwards.key(id.0);
    let records = tx.read_range(&prefix, &keys::end_of(&prefix), limit, decode::<ForwardRecord>)?;
    let visible = records.into_iter().filter(|record| record.is_copy || tx.scoped_token().is_none());
    Ok(visible.map(|record| record.forward).collect())
}

fn may_follow(tx: &Tx<'_>, id: StripeId, given: Option<ShardHash>) -> TxResult<bool> {
    let Some(moved) = tx.get::<MovedStripe>(&TreeTable::MovedStripes.key(id.0))? else { return Ok(false) };
    let shard = ShardId { stripe: id, index: 0 };
    let is_proven = |(given, hash)| ReadKey::of(shard, &given).check(shard, &hash).is_ok();
    Ok(tx.scoped_token().is_none() || given.zip(moved.hash).is_some_and(is_proven))
}

fn in_use(tx: &Tx<'_>, id: StripeId) -> TxResult<Option<Stripe>> {
    let record = tx.get::<StripeRecord>(&keys::stripe(id))?;
    Ok(record.filter(|record| record.garbage_since.is_none()).map(|record| record.stripe))
}

/// Follows the bytes of a deleted stripe to stripes in use. `given` is the hash of its first shard.
pub(super) fn of_deleted(tx: &Tx<'_>, id: StripeId, given: Option<ShardHash>) -> TxResult<StripeFate> {
    let mut pending = if may_follow(tx, id, given)? { visible_forwards(tx, id, FORWARDS_MAX)? } else { Vec::new() };
    let mut reads_left = FORWARDS_MAX - pending.len();
    let mut forwards = Vec::new();
    // The record of each target that is in use, and the forwards of each other one.
    let mut targets = BTreeMap::<StripeId, (Option<Stripe>, Vec<StripeForward>)>::new();
    for _ in 0..HOPS_MAX {
        for forward in std::mem::take(&mut pending) {
            let has_room = targets.len() < TARGETS_MAX;
            let (stripe, onward) = match targets.entry(forward.target) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(_) if !has_room => continue,
                Entry::Vacant(unknown) => {
                    let stripe = in_use(tx, forward.target)?;
                    let is_followed = stripe.is_none() && reads_left > 0;
                    let onward =
                        if is_followed { visible_forwards(tx, forward.target, reads_left)? } else { Vec::new() };
                    reads_left -= onward.len();
                    unknown.insert((stripe, onward))
                }
            };
            if stripe.is_some() {
                forwards.push(forward);
                continue;
            }
            let in_source = |offset: u32| offset - forward.target_offset + forward.range.start;
            for next in StripeForward::within(onward, forward.target_range()).take(FORWARDS_MAX - pending.len()) {
                pending.push(StripeForward { range: in_source(next.range.start)..in_source(next.range.end), ..next });
            }
        }
    }
    forwards.sort_by_key(|forward| forward.range.start);
    let targets = targets.into_values().filter_map(|(stripe, _)| stripe).collect();
    Ok(StripeFate { condition: StripeCondition::Deleted, forwards, targets })
}

/// The rules of forwards, for [`fsck`](super::fsck()).
pub(super) fn check_rules(check: &mut RuleChecker<'_>) -> TxResult<()> {
    let stripes_in = |table: TreeTable, trailing_bytes: usize| {
        let mut ids = check.sums();
        for row in check.table(table) {
            let (key, _) = row?;
            if let Some(id) = keys::last_number(&key[..key.len().saturating_sub(trailing_bytes)]) {
                ids.add(StripeId(id), ())?;
            }
        }
        TxResult::Ok(ids.into_rows())
    };
    let sources = join(stripes_in(TreeTable::Forwards, size_of::<u32>())?, stripes_in(TreeTable::MovedStripes, 0)?);
    for row in join(sources, stripes_in(TreeTable::ForwardExpiries, 0)?) {
        let (id, (Some((_, moved)), expiring)) = row? else { continue };
        let will_expire = moved.is_some() && in_use(check.tx, id)?.is_some() != expiring.is_some();
        check.expect(will_expire, || format!("the forwards of stripe {id} would not expire after it"));
    }
    Ok(())
}
