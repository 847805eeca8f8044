//! [`ForwardedStripes`]: where the bytes of deleted stripes are now. Open files, listings and indexes keep naming the old
//! stripes after a recode or a compaction.

use super::StripeRead;
use crate::ids::StripeId;
use crate::layout::Stripe;
use crate::recent_map::RecentMap;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use torchfs_protocol::meta::moves::{StripeFate, StripeForward};

/// Stripes that are remembered at least. Those that were not read for longest are looked up again.
const STRIPES_KEPT: usize = 64 * 1024;

/// A read follows its bytes through so many moves.
pub(super) const MOVES_MAX: usize = 16;

#[derive(Debug, Default)]
pub(super) struct ForwardedStripes {
    /// Unset until the first move, so that other reads take no lock.
    tables: OnceLock<Mutex<RecentMap<StripeId, ForwardTable, STRIPES_KEPT>>>,
}

#[derive(Debug)]
struct ForwardTable {
    forwards: Vec<StripeForward>,
    targets: Vec<Arc<Stripe>>,
}

impl ForwardedStripes {
    pub fn insert(&self, id: StripeId, StripeFate { forwards, targets, .. }: StripeFate) {
        if !forwards.is_empty() {
            let table = ForwardTable { forwards, targets: targets.into_iter().map(Arc::new).collect() };
            self.tables.get_or_init(Mutex::default).lock().insert(id, table);
        }
    }

    pub fn contains(&self, id: StripeId) -> bool {
        self.tables.get().is_some_and(|tables| tables.lock().get(id).is_some())
    }

    /// The reads that replace one. `None` unless all its bytes are known to have moved.
    pub fn replacements(&self, id: StripeId, range: &Range<u32>) -> Option<Vec<StripeRead>> {
        let mut tables = self.tables.get()?.lock();
        let table = tables.get(id)?;
        let read_of = |forward: StripeForward| {
            let stripe = table.targets.iter().find(|stripe| stripe.id == forward.target)?;
            Some(StripeRead { stripe: stripe.clone(), range: forward.target_range() })
        };
        let reads: Vec<StripeRead> =
            StripeForward::within(&table.forwards, range.clone()).filter_map(read_of).collect();
        (reads.iter().map(|read| read.range.len()).sum::<usize>() == range.len()).then_some(reads)
    }

    /// Redirects a read, as far as its bytes have stayed in one piece.
    pub fn redirect(&self, read: &mut StripeRead) {
        for _ in 0..MOVES_MAX {
            match self.replacements(read.stripe.id, &read.range).as_deref() {
                Some([only]) => read.clone_from(only),
                _ => return,
            }
        }
    }
}
