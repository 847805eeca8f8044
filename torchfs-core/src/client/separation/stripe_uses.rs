//! [`StripeUses`]: finds the stripes in which a set of files shares space with other bytes.
//!
//! Metadata knows neither the files of a stripe nor whose its dead bytes were. But padding is zeros, so any other byte
//! that none of the files uses counts as foreign.

use crate::error::{ErrorKind, Result};
use crate::ids::StripeId;
use crate::layout::{Extent, Stripe};
use crate::stripe::StripeIo;
use futures::future::try_join_all;
use rangemap::RangeSet;
use rustc_hash::FxHashSet;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Stripes whose unused bytes are read at a time.
const PROBES_AT_ONCE: usize = 32;

/// The length of one read of unused bytes.
const PROBE_BYTES: u32 = 256 << 10;

#[derive(Debug, Default)]
pub(super) struct StripeUses {
    partial: BTreeMap<StripeId, StripeUse>,
    /// The stripes of which all bytes are used, as those of large files.
    whole: FxHashSet<StripeId>,
}

#[derive(Debug)]
pub(super) struct StripeUse {
    pub stripe: Arc<Stripe>,
    bytes: RangeSet<u32>,
    users: RangeSet<u64>,
}

impl StripeUses {
    /// Notes an extent of the file that the caller knows by the number `user`.
    pub fn add(&mut self, user: u64, extent: &Extent, stripe: impl FnOnce() -> Arc<Stripe>) {
        if self.whole.contains(&extent.stripe) {
            return;
        }
        let unused = || StripeUse { stripe: stripe(), bytes: RangeSet::new(), users: RangeSet::new() };
        let used = self.partial.entry(extent.stripe).or_insert_with(unused);
        used.bytes.insert(extent.stripe_offset..extent.stripe_offset + extent.len);
        used.users.insert(user..user + 1);

        if used.bytes.get(&0).is_some_and(|first| first.end >= used.stripe.shape.data_bytes) {
            self.partial.remove(&extent.stripe);
            self.whole.insert(extent.stripe);
        }
    }

    /// The stripes that have foreign bytes.
    pub async fn into_mixed(self, stripes: &StripeIo) -> Result<Vec<StripeUse>> {
        let partial: Vec<StripeUse> = self.partial.into_values().collect();
        let mut are_mixed = Vec::with_capacity(partial.len());
        for some in partial.chunks(PROBES_AT_ONCE) {
            are_mixed.extend(try_join_all(some.iter().map(|used| used.is_mixed(stripes))).await?);
        }
        Ok(partial.into_iter().zip(are_mixed).filter_map(|(used, is_mixed)| is_mixed.then_some(used)).collect())
    }
}

impl StripeUse {
    pub fn users(&self) -> Vec<u64> {
        self.users.iter().cloned().flatten().collect()
    }

    pub fn used_bytes(&self) -> u64 {
        self.bytes.iter().map(|range| u64::from(range.end - range.start)).sum()
    }

    async fn is_mixed(&self, stripes: &StripeIo) -> Result<bool> {
        let gaps: Vec<_> = self.bytes.gaps(&(0..self.stripe.shape.data_bytes)).collect();
        for gap in gaps {
            for start in gap.clone().step_by(PROBE_BYTES as usize) {
                match stripes.read(&self.stripe, start..gap.end.min(start + PROBE_BYTES)).await {
                    Ok(bytes) if bytes.iter().any(|&byte| byte != 0) => return Ok(true),
                    Ok(_) => {}
                    // It is deleted, so no client can read it.
                    Err(error) if error.kind() == ErrorKind::Stale => return Ok(false),
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(false)
    }
}
