//! [`PrefetchBackoff`]: pauses the prefetching of entries whose bytes go unread, in memory and in the cache alike.
//!
//! Each prefetched entry has a [`ReadTally`]. When that is settled, its read bytes earn credit and its unread ones cost credit.
//! Entries of a similar length share an account, so an unused kind of file does not pause the others. A paused account still
//! gets some *probes*, and resumes when they are read (docs/internals/cache.md).
//!
//! Entries that are withdrawn say nothing about the reader. They limit the prefetch depth instead: see [`withdrawals`].

mod reach;
mod withdrawals;

pub(crate) use reach::EpochReach;

use crate::policy::{DataFile, OrderName};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use withdrawals::{SharedDebt, WithdrawalDebts};

/// So many read bytes pay for an unread one.
const READ_PER_UNREAD: u64 = 4;

/// All accounts of an order share it.
const FIRST_CREDIT_BYTES: i64 = 16 << 20;

/// A reader that changes after a long time wastes at most this, or so many entries. All workers may stop within their shards.
const CREDIT_BYTES_MAX: i64 = 1 << 30;
const CREDIT_ENTRIES_MAX: i64 = 16;

/// After so many entries in a row of which less than half was read, those ahead of the reader are taken for lost too.
const CROPS_IN_A_ROW: u8 = 4;

/// A paused account owes at least this, or twice the length of an entry. So chance seldom resumes it.
const DEBT_BYTES: i64 = 1 << 20;

/// Probes may waste this part of the traffic, and as much of their own read bytes. So a reader that passes over a little too
/// much, as with a partly warm page cache, keeps many of its hits.
const PROBE_PART: u64 = 8;

/// After so many files in a row that were opened and not read, the page cache seems to hold the dataset. From then on, one
/// of so many cached files is still loaded, to notice when that ends.
const PAGE_CACHE_RUN_FILES: u64 = 32;

/// What an account may fetch during its [`FileTrial`].
const TRIAL_BYTES: u64 = 2 << 20;

/// The lengths of an account differ by a factor of four at most.
fn account_of(len: u64) -> usize {
    (len.max(1).ilog2() / 2) as usize
}

/// What the back-offs of all orders share.
#[derive(Debug, Default)]
pub(crate) struct BackoffLedger {
    pub probes: ProbeBudget,
    debts: WithdrawalDebts,
    /// All prefetched bytes that went unread.
    wasted_bytes: AtomicU64,
}

impl BackoffLedger {
    /// Lets probes follow the fetched bytes that were not wasted. So a reader whose cache has all that it reads pays for none.
    pub fn note_fetched(&self, total_bytes: u64) {
        self.probes.note_traffic(total_bytes.saturating_sub(self.wasted_bytes.load(Relaxed)));
    }
}

/// The bytes that the probes of all paused orders may take.
#[derive(Debug, Default)]
pub(crate) struct ProbeBudget {
    traffic_bytes: AtomicU64,
    /// The part of the traffic that allows no further probe.
    spent_bytes: AtomicU64,
}

impl ProbeBudget {
    pub fn note_traffic(&self, total_bytes: u64) {
        self.traffic_bytes.store(total_bytes, Relaxed);
    }

    fn allows(&self, len: u64) -> bool {
        self.traffic_bytes.load(Relaxed).saturating_sub(self.spent_bytes.load(Relaxed)) / PROBE_PART >= len
    }

    fn refund(&self, used_bytes: u64) {
        let refund = |spent: u64| Some(spent.saturating_sub(used_bytes * (PROBE_PART + 1)));
        self.spent_bytes.try_update(Relaxed, Relaxed, refund).ok();
    }

    fn use_up(&self) {
        self.spent_bytes.store(self.traffic_bytes.load(Relaxed), Relaxed);
    }
}

/// Holds back the files of an account until one of them is opened, if an order has files of several accounts. A table may
/// name large originals beside the copies that are read, and the first fetches would take them all.
#[derive(Debug, Default)]
pub(crate) struct FileTrial {
    /// A bit for each account that has files, and for each with an opened one.
    seen: u32,
    proven: u32,
    offered_bytes: [u64; 32],
}

impl FileTrial {
    /// Notes the length of one of the first entries of an order.
    pub fn expect(&mut self, len: u64) {
        self.seen |= 1 << account_of(len);
    }

    /// Whether a file of this length may be prefetched now.
    pub fn admits(&mut self, len: u64) -> bool {
        let account = account_of(len);
        if self.proven & (1 << account) != 0 || self.seen.is_power_of_two() {
            return true;
        }
        self.offered_bytes[account] += len;
        self.offered_bytes[account] - len < TRIAL_BYTES
    }

    /// An entry of this length is read. Returns whether files may have been held back for that.
    pub fn prove(&mut self, len: u64) -> bool {
        self.proven |= 1 << account_of(len);
        std::mem::take(&mut self.offered_bytes[account_of(len)]) > TRIAL_BYTES
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct PrefetchAccount {
    /// It is negative while the account is paused.
    credit_bytes: i64,
    crops_in_a_row: u8,
}

#[derive(Debug)]
struct PrefetchAccounts {
    each: [PrefetchAccount; 32],
    /// What is left of [`FIRST_CREDIT_BYTES`].
    shared_credit_bytes: i64,
}

/// The accounts of one order.
#[derive(Debug)]
pub(crate) struct PrefetchBackoff {
    ledger: Arc<BackoffLedger>,
    accounts: Mutex<PrefetchAccounts>,
    /// A bit for each account with debt.
    paused: AtomicU32,
    /// Since the last report.
    unread_bytes: AtomicU64,
    /// The latest entries in a row that were opened and not read.
    unread_opens: AtomicU64,
    /// The files that were offered during such runs.
    offered_files: AtomicU64,
    is_withdrawing: AtomicBool,
    /// What the present withdrawal has wasted.
    withdrawn_bytes: AtomicU64,
    withdrawals: SharedDebt,
    /// Whether they have limited the depth when that was last needed.
    is_limited: AtomicBool,
    /// The length of the prefetched entries that the reader has not begun.
    ahead_bytes: AtomicU64,
    /// They are taken before each group, so there are at most those of one prefetch depth.
    skipped: Mutex<Vec<SkippedRange>>,
}

/// Bytes that an order has fetched, and that its reader has passed over.
#[derive(Debug)]
pub(crate) struct SkippedRange {
    pub file: DataFile,
    pub range: Range<u64>,
}

/// What the statistics of an epoch learn from a [`PrefetchBackoff`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BackoffReport {
    pub unread_bytes: u64,
    pub is_paused: bool,
}

impl PrefetchBackoff {
    pub fn new(ledger: Arc<BackoffLedger>, name: Option<&OrderName>) -> Arc<Self> {
        Arc::new(PrefetchBackoff {
            accounts: Mutex::new(PrefetchAccounts {
                each: Default::default(),
                shared_credit_bytes: FIRST_CREDIT_BYTES,
            }),
            paused: 0.into(),
            unread_bytes: 0.into(),
            unread_opens: 0.into(),
            offered_files: 0.into(),
            is_withdrawing: false.into(),
            withdrawn_bytes: 0.into(),
            withdrawals: ledger.debts.of(name),
            is_limited: false.into(),
            ledger,
            ahead_bytes: 0.into(),
            skipped: Mutex::default(),
        })
    }

    fn is_paused(&self, len: u64) -> bool {
        self.paused.load(Relaxed) & (1 << account_of(len)) != 0
    }

    /// Whether an entry of this length is left to its reader.
    pub fn declines(&self, len: u64) -> bool {
        self.is_paused(len) && !self.ledger.probes.allows(len)
    }

    /// Whether any account is paused, or the depth is limited.
    pub fn has_backed_off(&self) -> bool {
        self.paused.load(Relaxed) != 0 || self.is_limited.load(Relaxed)
    }

    /// Whether more has gone unread than the reads have paid for, and entries of this length have earned no credit since.
    pub fn lives_on_credit(&self, len: u64) -> bool {
        let accounts = self.accounts.lock();
        accounts.shared_credit_bytes < FIRST_CREDIT_BYTES && accounts.each[account_of(len)].credit_bytes < DEBT_BYTES
    }

    /// The lengths of the paused accounts, or all if the depth is limited and the epochs end early.
    pub fn doubted_lengths(&self) -> Vec<Range<u64>> {
        if self.is_limited.load(Relaxed) && self.withdrawals.lock().timeline_reach.is_short() {
            return std::iter::once(0..u64::MAX).collect();
        }
        let paused = self.paused.load(Relaxed);
        let accounts = (0..u32::BITS - paused.leading_zeros()).filter(|account| paused & (1 << account) != 0);
        accounts.map(|account| 4_u64.pow(account)..4_u64.saturating_pow(account + 1)).collect()
    }

    /// A further epoch is announced at the tick `now`. Returns a tick before the epoch that its reader has read last, also
    /// under an earlier name.
    pub fn note_epoch(&self, now: u64) -> u64 {
        self.withdrawals.lock().note_epoch(now)
    }

    /// The reader has come to an entry of this length, prefetched or not.
    pub fn note_reached(&self, len: u64) {
        self.withdrawals.lock().note_reached(len);
    }

    /// The same for a file that waits in the cache. Only those that are not cached need a prefetch depth.
    pub fn note_reached_file(&self, len: u64, (epoch, entries): (u64, u64)) {
        let mut debt = self.withdrawals.lock();
        debt.note_reached_within(len, self.useful_traffic_bytes());
        debt.timeline_reach.begin(epoch, entries);
        debt.timeline_reach.note_read();
    }

    /// The waste of one order must not pay the debt of another.
    fn useful_traffic_bytes(&self) -> u64 {
        self.ledger.probes.traffic_bytes.load(Relaxed).saturating_sub(self.ledger.wasted_bytes.load(Relaxed))
    }

    /// What remains of a prefetch depth, if withdrawals have wasted too much.
    pub fn depth_limit(&self, depth_bytes: u64) -> Option<u64> {
        let limit = self.withdrawals.lock().depth_limit(depth_bytes);
        self.is_limited.store(limit.is_some_and(|limit| limit < depth_bytes), Relaxed);
        limit
    }

    /// Whether a further entry of this length would exceed [`PrefetchBackoff::depth_limit`].
    pub fn exceeds_depth(&self, len: u64, depth_bytes: u64) -> bool {
        self.depth_limit(depth_bytes).is_some_and(|limit| self.ahead_bytes.load(Relaxed) + len > limit)
    }

    /// Whether the next whole file is left on the cache disk, if it is there. Its reader will find it in the page cache.
    pub fn declines_cached_file(&self) -> bool {
        self.unread_opens.load(Relaxed) >= PAGE_CACHE_RUN_FILES
            && !self.offered_files.fetch_add(1, Relaxed).is_multiple_of(PAGE_CACHE_RUN_FILES)
    }

    /// Call this when an entry is prefetched. It has `len` bytes together with the entries that overlap it.
    pub fn tally(self: &Arc<Self>, own_len: u64, len: u64, is_whole_file: bool) -> ReadTally {
        let is_probe = self.is_paused(own_len);
        if is_probe {
            self.ledger.probes.spent_bytes.fetch_add(len.saturating_mul(PROBE_PART), Relaxed);
        }
        self.ahead_bytes.fetch_add(len, Relaxed);
        ReadTally {
            backoff: self.clone(),
            own_len,
            is_probe,
            len,
            is_whole_file,
            evicted_if_skipped: None,
            fetched_bytes: 0.into(),
            read_bytes: 0.into(),
            is_opened: false.into(),
            is_ahead: true.into(),
            is_settled: false.into(),
        }
    }

    /// Runs a change that withdraws entries. Their tallies pause no account.
    pub fn withdrawing<T>(&self, change: impl FnOnce() -> T) -> T {
        self.is_withdrawing.store(true, Relaxed);
        let result = change();
        self.is_withdrawing.store(false, Relaxed);
        self.withdrawals.lock().note_withdrawn(self.withdrawn_bytes.swap(0, Relaxed), self.useful_traffic_bytes());
        result
    }

    /// The entries that were fetched and never opened, as far as their tallies [name them](ReadTally::evicted_if_skipped).
    pub fn take_skipped(&self) -> Vec<SkippedRange> {
        std::mem::take(&mut self.skipped.lock())
    }

    pub fn take_report(&self) -> BackoffReport {
        BackoffReport { unread_bytes: self.unread_bytes.swap(0, Relaxed), is_paused: self.has_backed_off() }
    }

    fn settle(&self, tally: &ReadTally, used_bytes: u64, unread_bytes: u64) {
        let len = tally.own_len;
        let account = account_of(len);
        let debt = DEBT_BYTES.max(len.cast_signed().saturating_mul(2));
        let PrefetchAccounts { each, shared_credit_bytes } = &mut *self.accounts.lock();
        let PrefetchAccount { credit_bytes: credit, crops_in_a_row } = &mut each[account];
        let was_paused = *credit < 0;
        // Probes have a budget of their own, and the page cache of a busy machine soon loses a dataset again. All other waste is
        // owed, or each resumption could waste a prefetch depth.
        let credit_min = if tally.is_probe || tally.is_in_page_cache() { (*credit).min(-debt) } else { i64::MIN };
        *credit += (used_bytes / READ_PER_UNREAD).cast_signed() - unread_bytes.cast_signed();
        *crops_in_a_row = if (1..unread_bytes).contains(&used_bytes) { crops_in_a_row.saturating_add(1) } else { 0 };
        if !was_paused && *credit < 0 {
            let loan = (-*credit).min(*shared_credit_bytes);
            *shared_credit_bytes -= loan;
            *credit += loan;
        }
        *credit = (*credit).clamp(credit_min, CREDIT_BYTES_MAX.max(CREDIT_ENTRIES_MAX * len.cast_signed()));

        let lost_bytes = if *crops_in_a_row >= CROPS_IN_A_ROW { self.ahead_bytes.load(Relaxed) } else { 0 };
        let is_paused = *credit < 0 || *credit + *shared_credit_bytes < lost_bytes.cast_signed();
        if was_paused == is_paused {
            return;
        }
        *credit = if was_paused { DEBT_BYTES } else { (*credit).min(-debt) };
        self.paused.fetch_xor(1 << account, Relaxed);
        self.ledger.probes.use_up();
    }
}

/// How much of a prefetched entry was fetched, and how much was read.
#[derive(Debug)]
pub(crate) struct ReadTally {
    backoff: Arc<PrefetchBackoff>,
    own_len: u64,
    is_probe: bool,
    len: u64,
    pub is_whole_file: bool,
    /// Its file and offset, if it competes for the space of the cache with those that are read.
    pub evicted_if_skipped: Option<(DataFile, u64)>,
    fetched_bytes: AtomicU64,
    read_bytes: AtomicU64,
    is_opened: AtomicBool,
    is_ahead: AtomicBool,
    is_settled: AtomicBool,
}

impl ReadTally {
    pub fn note_fetched(&self, bytes: u64) {
        self.fetched_bytes.fetch_add(bytes, Relaxed);
    }

    pub fn note_opened(&self) {
        self.is_opened.store(true, Relaxed);
        self.leave_depth();
    }

    fn leave_depth(&self) {
        if self.is_ahead.swap(false, Relaxed) {
            self.backoff.ahead_bytes.fetch_sub(self.len, Relaxed);
        }
    }

    pub fn note_read(&self, range: &Range<u64>) {
        self.read_bytes.fetch_add(range.end - range.start, Relaxed);
    }

    /// Without an order, this read would have fetched the whole file too.
    pub fn note_needed_whole(&self) {
        if self.is_whole_file {
            self.read_bytes.fetch_add(self.len, Relaxed);
        }
    }

    pub fn has_reads(&self) -> bool {
        self.read_bytes.load(Relaxed) > 0
    }

    /// A file that is opened and not read is usually in the page cache. It costs credit, but is no mistake of the order.
    fn is_in_page_cache(&self) -> bool {
        self.is_opened.load(Relaxed) && !self.has_reads()
    }

    pub fn unread_bytes(&self) -> u64 {
        self.len.saturating_sub(self.read_bytes.load(Relaxed))
    }

    /// Counts it for its account. Later reads do not count.
    pub fn settle(&self) {
        if self.is_settled.swap(true, Relaxed) {
            return;
        }
        let backoff = &self.backoff;
        self.leave_depth();
        if self.has_reads() {
            backoff.unread_opens.store(0, Relaxed);
        } else if self.is_opened.load(Relaxed) {
            backoff.unread_opens.fetch_add(1, Relaxed);
        }

        let fetched = self.fetched_bytes.load(Relaxed).min(self.len);
        if fetched == 0 {
            return;
        }
        let used = self.read_bytes.load(Relaxed).min(fetched);
        if used < fetched {
            backoff.ledger.wasted_bytes.fetch_add(fetched - used, Relaxed);
        }
        if !self.is_in_page_cache() {
            backoff.unread_bytes.fetch_add(fetched - used, Relaxed);
        }
        if backoff.is_withdrawing.load(Relaxed) {
            backoff.withdrawn_bytes.fetch_add(fetched - used, Relaxed);
            return;
        }
        if let Some((file, offset)) = self.evicted_if_skipped.filter(|_| used == 0 && !self.is_opened.load(Relaxed)) {
            backoff.skipped.lock().push(SkippedRange { file, range: offset..offset + self.len });
        }
        if self.is_probe {
            backoff.ledger.probes.refund(used);
        }
        backoff.settle(self, used, fetched - used);
    }
}

impl Drop for ReadTally {
    fn drop(&mut self) {
        self.settle();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};
    use std::collections::VecDeque;

    /// Entries between the prefetcher and the reader.
    const DEPTH: usize = 64;

    /// Follows entries, each with its length and the bytes that are read of it. Returns the traffic per read byte, and the
    /// share of those that were prefetched.
    fn follow(backoff: &Arc<PrefetchBackoff>, mut entry: impl FnMut() -> (u64, u64)) -> (f64, f64) {
        let mut ahead = VecDeque::new();
        let mut traffic = 0;
        let mut read = 0;
        let mut early = 0;
        for _ in 0..40_000 {
            let (len, used) = entry();
            ahead.push_back(((!backoff.declines(len)).then(|| backoff.tally(len, len, false)), used));
            if ahead.len() > DEPTH
                && let Some((tally, used)) = ahead.pop_front()
            {
                traffic += tally.as_ref().map_or(used, |tally| tally.len);
                read += used;
                backoff.ledger.probes.traffic_bytes.fetch_add(used, Relaxed);
                if let Some(tally) = tally {
                    tally.note_fetched(tally.len);
                    tally.note_read(&(0..used));
                    early += used;
                }
            }
        }
        (traffic as f64 / read as f64, early as f64 / read as f64)
    }

    #[test]
    fn any_reader_costs_little_more_than_its_reads_and_prefetching_resumes() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let len = 1 << random.random_range(16..30);
            let share = f64::from(seed as u32 + 1) / 20.0;
            let backoff = PrefetchBackoff::new(Arc::default(), None);
            let (traffic, early) = follow(&backoff, || match seed % 2 {
                0 => (len, if random.random_bool(share) { len } else { 0 }),
                _ => (len, (len as f64 * share) as u64),
            });
            assert!(
                traffic <= 1.3 && (share < 0.9 || early > 0.9) && (share < 0.74 || early > 0.4),
                "seed {seed}: {traffic}, {early}"
            );
            assert!(follow(&backoff, || (len, len)).1 > 0.95, "seed {seed}");
        }
    }

    #[test]
    fn an_unread_kind_of_entry_does_not_pause_the_others() {
        let mut kinds = [(20_000, 20_000), (300_000, 0)].into_iter().cycle();
        let (traffic, early) = follow(&PrefetchBackoff::new(Arc::default(), None), || kinds.next().unwrap());
        assert!(traffic <= 1.3 && early > 0.999, "{traffic}, {early}");
    }
}
