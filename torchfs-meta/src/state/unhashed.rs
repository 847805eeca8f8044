//! [`UnhashedCount`]: the number of stripes in use that lack the hash of a stored shard.
//!
//! From format level 10 on, [`count_stripes`] counts the existing stripes in bounded steps.

use super::keys;
use super::levels::FORMAT_LEVEL_0_4;
use super::record::StripeRecord;
use super::tx::{Tx, TxResult, decode};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::{Result, StripeId};

/// Number of stripes that one operation counts.
const COUNTED_AT_A_TIME: usize = 4096;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UnhashedCount {
    /// Stripes from this id on are not counted yet.
    counted_below: StripeId,
    pub stripes: u64,
}

impl UnhashedCount {
    pub(super) fn read(tx: &Tx<'_>) -> TxResult<Self> {
        Ok(tx.get(&keys::unhashed_stripes())?.unwrap_or(UnhashedCount { counted_below: StripeId(0), stripes: 0 }))
    }

    /// `None` until all stripes are counted.
    pub(super) fn of_all(self) -> Option<u64> {
        (self.counted_below == StripeId(u64::MAX)).then_some(self.stripes)
    }

    /// Whether a stripe in use is part of the count.
    pub(super) fn includes(self, stripe: &Stripe) -> bool {
        stripe.id < self.counted_below && lacks_hashes(stripe)
    }
}

fn lacks_hashes(stripe: &Stripe) -> bool {
    stripe.shape.stored_shards().any(|index| stripe.hash(index).is_none())
}

/// Adds a stripe that is now in use, or whose hashes have changed.
pub(super) fn add(tx: &mut Tx<'_>, stripe: &Stripe) -> TxResult<()> {
    edit(tx, stripe, 1)
}

/// Removes a stripe that is now garbage, or whose hashes are about to change.
pub(super) fn remove(tx: &mut Tx<'_>, stripe: &Stripe) -> TxResult<()> {
    edit(tx, stripe, -1)
}

fn edit(tx: &mut Tx<'_>, stripe: &Stripe, change: i64) -> TxResult<()> {
    if !lacks_hashes(stripe) {
        return Ok(());
    }
    let count = UnhashedCount::read(tx)?;
    if !count.includes(stripe) {
        return Ok(());
    }
    tx.put(keys::unhashed_stripes(), &UnhashedCount { stripes: count.stripes.saturating_add_signed(change), ..count })
}

/// Whether [`count_stripes`] has nothing to do at the present format level.
pub(crate) fn are_hashes_counted(view: &dyn KvRead) -> Result<bool> {
    Ok(is_done(&Tx::new(view))?)
}

fn is_done(tx: &Tx<'_>) -> TxResult<bool> {
    Ok(tx.format_level()? < FORMAT_LEVEL_0_4 || UnhashedCount::read(tx)?.of_all().is_some())
}

/// Counts the next stripes that are not counted yet.
pub(super) fn count_stripes(tx: &mut Tx<'_>) -> TxResult<()> {
    if is_done(tx)? {
        return Ok(());
    }
    let mut count = UnhashedCount::read(tx)?;
    let found = tx.scan(&keys::stripe(count.counted_below), &keys::end_of(&[keys::STRIPES]), COUNTED_AT_A_TIME)?;
    for (key, bytes) in &found {
        let record: StripeRecord = decode(key, bytes)?;
        count.counted_below = StripeId(record.stripe.id.0 + 1);
        count.stripes += u64::from(record.garbage_since.is_none() && lacks_hashes(&record.stripe));
    }
    if found.len() < COUNTED_AT_A_TIME {
        count.counted_below = StripeId(u64::MAX);
    }
    tx.put(keys::unhashed_stripes(), &count)
}

#[cfg(test)]
mod tests {
    use super::super::state_test::{Machine, create, one_stripe};
    use super::*;
    use torchfs_protocol::integrity::ShardHash;
    use torchfs_protocol::meta::{InternalOp, MetaOp};
    use torchfs_protocol::{InodeId, NodeId};

    #[test]
    fn stripes_without_hashes_are_counted_until_they_get_them_or_become_garbage() {
        let mut machine = Machine::at_level(FORMAT_LEVEL_0_4 - 1);
        machine.keep_versions(0);
        let count = |machine: &Machine| {
            machine.sound();
            UnhashedCount::read(&Tx::new(&machine.kv)).expect("reads").of_all()
        };
        let hash = ShardHash::of(b"shard");
        let [scrubbed, copied, replaced] = [1, 2, 3].map(|id| one_stripe(id, 0, 1 << 20));
        let with_hashes = |id| {
            let mut change = one_stripe(id, 0, 1 << 20);
            change.stripes[0].hashes = vec![Some(hash); 6];
            change
        };
        machine.made(create(InodeId::ROOT, "scrubbed", Some(scrubbed.clone())));
        machine.made(create(InodeId::ROOT, "copied", Some(copied)));
        assert_eq!(count(&machine), None);
        let raise = InternalOp::SetFormatLevel { level: FORMAT_LEVEL_0_4, release: "0.4.0".to_owned() };
        machine.run(MetaOp::Internal(raise)).expect("raises");
        assert!(!are_hashes_counted(&machine.kv).expect("reads"));
        machine.run(MetaOp::Internal(InternalOp::CountStripes)).expect("counts");
        let ino = machine.made(create(InodeId::ROOT, "replaced", Some(replaced)));
        assert_eq!(count(&machine), Some(3));
        machine.made(MetaOp::Commit { ino, change: with_hashes(4) });
        machine.made(create(InodeId::ROOT, "copy", Some(with_hashes(2))));
        for index in 0..6 {
            assert_eq!(count(&machine), Some(1));
            let hashes = vec![(scrubbed.stripes[0].shard(index), hash)];
            machine.run(MetaOp::ReportHashes { node: NodeId(index as u32 + 1), hashes }).expect("reports");
        }
        assert_eq!(count(&machine), Some(0));
    }
}
