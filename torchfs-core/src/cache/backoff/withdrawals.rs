//! [`WithdrawalDebt`]: limits the prefetch depth of an order whose prefetched entries are withdrawn again and again.
//!
//! Its epochs may end early, or may read nothing. Each withdrawal wastes one depth, so the depth must follow what is read.

/// So many bytes that the reader reaches pay for one that is withdrawn.
const REACHED_PER_WITHDRAWN: u64 = 8;

/// The first withdrawal may be a look at the first batch, which must not slow down the training that follows.
const FREE_WITHDRAWALS: u64 = 1;

#[derive(Debug, Default)]
pub(super) struct WithdrawalDebt {
    /// Those that have wasted anything.
    withdrawals: u64,
    debt_bytes: u64,
    /// Since the last such withdrawal.
    reached_bytes: u64,
    /// Between the last two.
    earlier_bytes: u64,
}

impl WithdrawalDebt {
    pub fn note_reached(&mut self, bytes: u64) {
        self.reached_bytes = self.reached_bytes.saturating_add(bytes);
    }

    pub fn note_withdrawn(&mut self, wasted_bytes: u64) {
        if wasted_bytes > 0 {
            self.withdrawals += 1;
            self.earlier_bytes = std::mem::take(&mut self.reached_bytes);
            self.debt_bytes =
                (self.debt_bytes + wasted_bytes).saturating_sub(self.earlier_bytes / REACHED_PER_WITHDRAWN);
        }
    }

    /// `None` while the debt is at most one depth.
    pub fn depth_limit(&self, depth_bytes: u64) -> Option<u64> {
        let debt_bytes = self.debt_bytes.saturating_sub(self.reached_bytes / REACHED_PER_WITHDRAWN);
        let is_limited = self.withdrawals > FREE_WITHDRAWALS && debt_bytes > depth_bytes;
        is_limited.then(|| self.reached_bytes.max(self.earlier_bytes) / REACHED_PER_WITHDRAWN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    const DEPTH_BYTES: u64 = 64 << 20;

    /// Returns the depth at the end of an epoch, which its withdrawal wastes.
    fn end_epoch(debt: &mut WithdrawalDebt, reached_bytes: u64) -> u64 {
        debt.note_reached(reached_bytes);
        let depth = debt.depth_limit(DEPTH_BYTES).map_or(DEPTH_BYTES, |limit| limit.min(DEPTH_BYTES));
        debt.note_withdrawn(depth);
        depth
    }

    #[test]
    fn any_epochs_waste_at_most_two_depths_and_a_quarter_of_their_reads() {
        for seed in 0..200 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut debt = WithdrawalDebt::default();
            let largest: u64 = 1 << random.random_range(0..33);
            let mut reached = 0;
            let mut wasted = 0;
            for _ in 0..100 {
                let bytes = random.random_range(0..largest) * u64::from(seed % 2 == 0 || random.random_bool(0.5));
                reached += bytes;
                wasted += end_epoch(&mut debt, bytes);
                assert!(wasted <= 2 * DEPTH_BYTES + reached / 4, "seed {seed}: {wasted} for {reached}");
            }
        }
    }

    #[test]
    fn long_epochs_keep_or_regain_the_whole_depth() {
        let mut debt = WithdrawalDebt::default();
        end_epoch(&mut debt, 0);
        assert_eq!(debt.depth_limit(DEPTH_BYTES), None);
        for _ in 0..10 {
            end_epoch(&mut debt, 0);
        }
        assert_eq!(debt.depth_limit(DEPTH_BYTES), Some(0));

        for _ in 0..10 {
            assert_eq!(end_epoch(&mut debt, 10 * DEPTH_BYTES), DEPTH_BYTES);
        }
        assert_eq!(debt.depth_limit(DEPTH_BYTES), None);
    }
}
