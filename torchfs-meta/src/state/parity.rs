//! [`ParityCounts`]: the number of stripes in use for each number of parity shards. The smallest number limits how many
//! failures all files survive.
//!
//! Before format level 2 stripes were not counted. [`count_stripes`] counts older stripes in bounded steps.

use super::inode::counters;
use super::keys;
use super::record::StripeRecord;
use super::tx::{Tx, TxResult, decode};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::{Result, StripeId};

/// Number of stripes that one operation counts.
const COUNTED_AT_A_TIME: usize = 4096;

/// The smallest parity of any erasure code.
const PARITY_MIN: u8 = 1;

/// The stripes in use by their number of parity shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ParityCounts {
    /// Stripes from this id on are not counted yet.
    pub counted_below: StripeId,
    /// The number of stripes for each number of parity shards; never 0.
    pub stripes: BTreeMap<u8, u64>,
}

impl ParityCounts {
    pub(super) fn read(tx: &Tx<'_>) -> TxResult<Self> {
        let counts = tx.get(&keys::parity_counts())?;
        Ok(counts.unwrap_or(ParityCounts { counted_below: StripeId(0), stripes: BTreeMap::new() }))
    }

    /// The counts of all stripes in use. Stripes that are not counted yet are assumed to have the smallest parity.
    pub(super) fn of_all(tx: &Tx<'_>) -> TxResult<Self> {
        let mut counts = ParityCounts::read(tx)?;
        let uncounted = counters(tx)?.stripes.saturating_sub(counts.stripes.values().sum());
        if uncounted > 0 {
            *counts.stripes.entry(PARITY_MIN).or_default() += uncounted;
        }
        Ok(counts)
    }

    fn add(&mut self, stripe: &Stripe) {
        if stripe.id < self.counted_below {
            *self.stripes.entry(stripe.shape.profile.parity).or_default() += 1;
        }
    }

    pub(super) fn remove(&mut self, stripe: &Stripe) {
        let parity = stripe.shape.profile.parity;
        if let Some(count) = self.stripes.get_mut(&parity).filter(|_| stripe.id < self.counted_below) {
            *count -= 1;
            if *count == 0 {
                self.stripes.remove(&parity);
            }
        }
    }

    /// The smallest parity of all stripes, if there are any.
    pub(super) fn least(&self) -> Option<u8> {
        self.stripes.keys().next().copied()
    }
}

/// Adds a stripe that is now in use.
pub(super) fn add(tx: &mut Tx<'_>, stripe: &Stripe) -> TxResult<()> {
    edit(tx, |counts| counts.add(stripe))
}

/// Removes a stripe that is now garbage.
pub(super) fn remove(tx: &mut Tx<'_>, stripe: &Stripe) -> TxResult<()> {
    edit(tx, |counts| counts.remove(stripe))
}

/// Writes the counts only if they have changed. Before format level 2 they never change.
fn edit(tx: &mut Tx<'_>, edit: impl FnOnce(&mut ParityCounts)) -> TxResult<()> {
    let before = ParityCounts::read(tx)?;
    let mut counts = before.clone();
    edit(&mut counts);
    if counts == before { Ok(()) } else { tx.put(keys::parity_counts(), &counts) }
}

/// Whether all stripes in use are counted.
pub fn are_stripes_counted(view: &dyn KvRead) -> Result<bool> {
    Ok(ParityCounts::read(&Tx::new(view))?.counted_below == StripeId(u64::MAX))
}

/// Counts the next stripes that are not counted yet.
pub(super) fn count_stripes(tx: &mut Tx<'_>) -> TxResult<()> {
    let mut counts = ParityCounts::read(tx)?;
    let end = keys::end_of(&[keys::STRIPES]);
    let found = tx.scan(&keys::stripe(counts.counted_below), &end, COUNTED_AT_A_TIME)?;
    let records = found.iter().map(|(key, bytes)| decode(key, bytes)).collect::<TxResult<Vec<StripeRecord>>>()?;
    counts.counted_below = match records.last() {
        Some(last) if records.len() == COUNTED_AT_A_TIME => StripeId(last.stripe.id.0 + 1),
        _ => StripeId(u64::MAX),
    };
    records.iter().filter(|record| record.garbage_since.is_none()).for_each(|record| counts.add(&record.stripe));
    tx.put(keys::parity_counts(), &counts)
}
