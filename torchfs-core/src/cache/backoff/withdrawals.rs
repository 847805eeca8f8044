//! [`WithdrawalDebt`]: limits the prefetch depth of an order whose prefetched entries are withdrawn again and again.
//!
//! Its epochs may end early, or may read nothing. Each withdrawal wastes one depth, so the depth must follow what is read.

use super::EpochReach;
use crate::policy::OrderName;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// So many bytes that the reader reaches pay for one that is withdrawn.
const REACHED_PER_WITHDRAWN: u64 = 8;

/// The first withdrawal may be a look at the first batch, which must not slow down the training that follows.
const FREE_WITHDRAWALS: u64 = 1;

/// A reader that has had no new order for this long begins without debt.
const DEBT_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// Beyond so many debts, those without an order are forgotten.
const DEBTS_MAX: usize = 4096;

pub(super) type SharedDebt = Arc<Mutex<WithdrawalDebt>>;

/// The debts of readers, which outlast their orders. A program may make a new loader or new workers for each epoch.
#[derive(Debug, Default)]
pub(super) struct WithdrawalDebts(Mutex<BTreeMap<String, (Instant, SharedDebt)>>);

impl WithdrawalDebts {
    /// The debt for a new order.
    pub fn of(&self, name: Option<&OrderName>) -> SharedDebt {
        let now = Instant::now();
        let mut debts = self.0.lock();
        let is_full = debts.len() >= DEBTS_MAX;
        debts.retain(|_, (used, debt)| Arc::strong_count(debt) > 1 || (!is_full && now < *used + DEBT_LIFETIME));

        let reader = reader_of(name.map_or("", OrderName::as_str));
        let (used, debt) = debts.entry(reader).or_insert_with(|| (now, Arc::default()));
        *used = now;
        debt.lock().timeline_reach.end();
        debt.clone()
    }
}

/// What `LABEL #2 (PROCESS)` shares with the earlier orders of its reader. Workers are new processes in each epoch.
fn reader_of(name: &str) -> String {
    let Some((label, process)) = name.rsplit_once(" (pid ") else { return name.to_owned() };
    let label = label.rsplit_once(" #").map_or(label, |(label, _)| label);
    if label.contains(" worker ") { label.to_owned() } else { format!("{label} {process}") }
}

#[derive(Debug, Default)]
pub(super) struct WithdrawalDebt {
    /// Those that have wasted anything.
    withdrawals: u64,
    debt_bytes: u64,
    /// Since the last such withdrawal.
    reached_bytes: u64,
    /// Between the last two.
    earlier_bytes: u64,
    /// The part of the client's traffic that has been matched with reached bytes, or that came before the last withdrawal.
    matched_bytes: u64,
    /// The ticks at which its last three epochs were announced, the oldest first. One may be announced ahead.
    epoch_ticks: Option<[u64; 3]>,
    pub timeline_reach: EpochReach,
}

impl WithdrawalDebt {
    /// Notes a further epoch at the tick `now`. Returns a tick before the epoch that was read last.
    pub fn note_epoch(&mut self, now: u64) -> u64 {
        let [_, oldest, previous] = self.epoch_ticks.unwrap_or([now; 3]);
        self.epoch_ticks = Some([oldest, previous, now]);
        oldest
    }

    pub fn note_reached(&mut self, bytes: u64) {
        self.reached_bytes = self.reached_bytes.saturating_add(bytes);
    }

    /// As [`WithdrawalDebt::note_reached`], as far as the client has had traffic. A reader of cached files pays nothing.
    pub fn note_reached_within(&mut self, bytes: u64, traffic_bytes: u64) {
        let paid_bytes = bytes.min(traffic_bytes.saturating_sub(self.matched_bytes));
        self.matched_bytes += paid_bytes;
        self.note_reached(paid_bytes);
    }

    /// `traffic_bytes` is all useful traffic of the client so far.
    pub fn note_withdrawn(&mut self, wasted_bytes: u64, traffic_bytes: u64) {
        if wasted_bytes > 0 {
            self.matched_bytes = traffic_bytes;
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
    use rand::{RngExt, SeedableRng};

    const DEPTH_BYTES: u64 = 64 << 20;

    /// Returns the depth at the end of an epoch, which its withdrawal wastes.
    fn end_epoch(debt: &mut WithdrawalDebt, reached_bytes: u64) -> u64 {
        debt.note_reached(reached_bytes);
        let depth = debt.depth_limit(DEPTH_BYTES).map_or(DEPTH_BYTES, |limit| limit.min(DEPTH_BYTES));
        debt.note_withdrawn(depth, 0);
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

    #[tokio::test(start_paused = true)]
    async fn new_loaders_and_workers_inherit_a_debt_for_a_while_and_other_jobs_do_not() {
        let debts = WithdrawalDebts::default();
        let withdrawals = |name: &str| {
            let debt = debts.of(Some(&OrderName::new(name).expect("is a name")));
            let mut debt = debt.lock();
            debt.note_withdrawn(1, 0);
            debt.withdrawals
        };
        assert_eq!(["val (pid 7)", "val #2 (pid 7)", "val (pid 8)", "train (pid 7)"].map(withdrawals), [1, 2, 1, 1]);
        assert_eq!(["a worker 0 (pid 9)", "a worker 0 (pid 10)", "a worker 1 (pid 11)"].map(withdrawals), [1, 2, 1]);
        tokio::time::advance(DEBT_LIFETIME).await;
        assert_eq!(withdrawals("val (pid 7)"), 1);
    }

    #[test]
    fn only_files_that_cost_traffic_pay_a_debt() {
        let mut debt = WithdrawalDebt::default();
        debt.note_withdrawn(DEPTH_BYTES, DEPTH_BYTES);
        debt.note_withdrawn(DEPTH_BYTES, 2 * DEPTH_BYTES);
        debt.note_reached_within(100 * DEPTH_BYTES, 2 * DEPTH_BYTES);
        assert_eq!(debt.depth_limit(DEPTH_BYTES), Some(0));
        debt.note_reached_within(100 * DEPTH_BYTES, 10 * DEPTH_BYTES);
        assert_eq!(debt.depth_limit(DEPTH_BYTES), None);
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
