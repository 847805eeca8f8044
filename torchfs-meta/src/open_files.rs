//! [`OpenFileTracker`]: tracks which files clients have open, so that deleted files stay usable while they are open.
//!
//! It may report a closed file as open, but never an open file as closed. It keeps no list of clients. Each report
//! counts for [`OPEN_FILES_EXPIRY`](torchfs_protocol::settings::OPEN_FILES_EXPIRY), so the number of clients is not
//! limited.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::meta::OpenFilesReport;
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{InodeId, StripeId};

/// Number of periods in the expiry. All reports of a period expire together.
const PERIODS: u32 = 4;

/// A new leader waits for this fraction of the expiry. Each client reports several times within it.
const SETTLING: u32 = 4;

/// Size of a filter: 8 MiB. With ten million files it uses about 7 bits per file, and 4 % of other files appear open.
const FILTER_BITS: u64 = 1 << 26;

/// Number of bits that a file sets in the filter.
const FILTER_HASHES: u64 = 4;

/// Open files that clients reported to one metadata node.
#[derive(Debug)]
pub struct OpenFileTracker {
    expiry: Duration,
    since: Instant,
    periods: VecDeque<Period>,
}

/// All reports within one period.
#[derive(Debug)]
struct Period {
    began: Instant,
    files: InodeFilter,
    oldest_uncommitted: Option<StripeId>,
    /// The same for each token with a scope.
    oldest_of_tokens: BTreeMap<TokenId, StripeId>,
}

impl OpenFileTracker {
    /// Creates a tracker that receives reports from `now` on.
    pub fn new(expiry: Duration, now: Instant) -> Self {
        OpenFileTracker { expiry, since: now, periods: VecDeque::new() }
    }

    /// Records a client's report.
    pub fn add(&mut self, report: &OpenFilesReport, now: Instant) {
        if let Some(period) = self.current_period(now) {
            report.files.iter().for_each(|ino| period.files.insert(*ino));
            let stripes = period.oldest_uncommitted.into_iter().chain(report.oldest_uncommitted);
            period.oldest_uncommitted = stripes.min();
        }
    }

    /// Records the oldest stripe that a client of a token with a scope may still commit.
    pub(crate) fn add_oldest_of(&mut self, token: TokenId, stripe: StripeId, now: Instant) {
        if let Some(period) = self.current_period(now) {
            keep_older(&mut period.oldest_of_tokens, token, stripe);
        }
    }

    /// The oldest of those stripes for each token.
    pub(crate) fn oldest_of_tokens(&self) -> BTreeMap<TokenId, StripeId> {
        let mut oldest = BTreeMap::new();
        for (&token, &stripe) in self.periods.iter().flat_map(|period| &period.oldest_of_tokens) {
            keep_older(&mut oldest, token, stripe);
        }
        oldest
    }

    fn current_period(&mut self, now: Instant) -> Option<&mut Period> {
        self.forget(now);
        let is_current = |period: &Period| now.saturating_duration_since(period.began) < self.expiry / PERIODS;
        if !self.periods.back().is_some_and(is_current) {
            let (oldest_uncommitted, oldest_of_tokens) = Default::default();
            self.periods.push_back(Period {
                began: now,
                files: InodeFilter::new(),
                oldest_uncommitted,
                oldest_of_tokens,
            });
        }
        self.periods.back_mut()
    }

    /// Whether every live client has reported. This is the case when the node has received reports for the whole
    /// expiry. It must also have led since `leading_since` for long enough to hear from clients that could not reach it
    /// before.
    pub fn is_complete(&self, leading_since: Instant, now: Instant) -> bool {
        now.saturating_duration_since(self.since) >= self.expiry
            && now.saturating_duration_since(leading_since) >= self.settling()
    }

    /// Minimum time since a file lost its last name, after which every client that has it open has reported it.
    pub fn settling(&self) -> Duration {
        self.expiry / SETTLING
    }

    /// Whether the node has received reports for [`OpenFileTracker::settling`].
    pub fn has_settled(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) >= self.settling()
    }

    /// Whether a client may have the file open.
    pub fn may_be_open(&self, ino: InodeId) -> bool {
        self.periods.iter().any(|period| period.files.may_contain(ino))
    }

    /// The oldest stripe that a client has written and may still commit.
    pub fn oldest_uncommitted(&self) -> Option<StripeId> {
        self.periods.iter().filter_map(|period| period.oldest_uncommitted).min()
    }

    /// Forgets reports that have expired.
    pub fn forget(&mut self, now: Instant) {
        let age_max = self.expiry + self.expiry / PERIODS;
        while self.periods.front().is_some_and(|period| now.saturating_duration_since(period.began) >= age_max) {
            self.periods.pop_front();
        }
    }
}

fn keep_older(oldest: &mut BTreeMap<TokenId, StripeId>, token: TokenId, stripe: StripeId) {
    oldest.entry(token).and_modify(|oldest| *oldest = stripe.min(*oldest)).or_insert(stripe);
}

/// A Bloom filter of inode numbers. It has no false negatives. Each filter has its own seed, so false positives differ
/// between filters.
struct InodeFilter {
    seed: u64,
    words: Vec<u64>,
}

impl std::fmt::Debug for InodeFilter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("InodeFilter").finish_non_exhaustive()
    }
}

impl InodeFilter {
    fn new() -> Self {
        InodeFilter { seed: rand::random(), words: vec![0; (FILTER_BITS / 64) as usize] }
    }

    /// The word index and the bit mask of each hash.
    fn bits(&self, ino: InodeId) -> impl Iterator<Item = (usize, u64)> + use<> {
        let (first, step) = (mix(ino.0 ^ self.seed), mix(ino.0.wrapping_add(self.seed)) | 1);
        (0..FILTER_HASHES).map(move |number| {
            let bit = first.wrapping_add(step.wrapping_mul(number)) % FILTER_BITS;
            ((bit / 64) as usize, 1 << (bit % 64))
        })
    }

    fn insert(&mut self, ino: InodeId) {
        self.bits(ino).for_each(|(word, bit)| self.words[word] |= bit);
    }

    fn may_contain(&self, ino: InodeId) -> bool {
        self.bits(ino).all(|(word, bit)| self.words[word] & bit != 0)
    }
}

/// The finalizer of SplitMix64, which spreads neighbouring numbers over all 64 bits.
fn mix(number: u64) -> u64 {
    let number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPIRY: Duration = Duration::from_secs(600);

    fn report(files: impl IntoIterator<Item = u64>, oldest_uncommitted: Option<u64>) -> OpenFilesReport {
        let files = files.into_iter().map(InodeId).collect();
        OpenFilesReport { files, oldest_uncommitted: oldest_uncommitted.map(StripeId) }
    }

    #[test]
    fn a_file_counts_as_open_until_ten_minutes_after_its_last_report() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut tracker = OpenFileTracker::new(EXPIRY, begin);
        tracker.add(&report([5], Some(70)), at(0));
        tracker.add(&report([6], None), at(100));
        tracker.add(&report([7], Some(80)), at(500));
        let open = |tracker: &OpenFileTracker| [5, 6, 7].map(|ino| tracker.may_be_open(InodeId(ino)));
        tracker.forget(at(699));
        assert_eq!((open(&tracker), tracker.oldest_uncommitted()), ([true; 3], Some(StripeId(70))));
        tracker.forget(at(1099));
        assert_eq!((open(&tracker), tracker.oldest_uncommitted()), ([false, false, true], Some(StripeId(80))));
        tracker.forget(at(1250));
        assert_eq!((open(&tracker), tracker.oldest_uncommitted()), ([false; 3], None));
    }

    #[test]
    fn a_node_that_has_just_started_or_begun_to_lead_may_have_missed_clients() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let tracker = OpenFileTracker::new(EXPIRY, begin);
        assert!(!tracker.is_complete(at(0), at(599)));
        assert!(tracker.is_complete(at(0), at(600)));
        assert!(!tracker.is_complete(at(700), at(849)), "clients may have reached other leaders only");
        assert!(tracker.is_complete(at(700), at(850)));
    }

    #[test]
    #[ignore = "long tier"]
    fn few_files_are_mistaken_for_open_ones() {
        let mut filter = InodeFilter::new();
        (0..1_000_000).for_each(|ino| filter.insert(InodeId(ino)));
        assert!((0..1_000_000).all(|ino| filter.may_contain(InodeId(ino))));
        let mistaken = (1_000_000..1_100_000).filter(|ino| filter.may_contain(InodeId(*ino))).count();
        assert!(mistaken < 100, "{mistaken} of 100,000");
    }
}
