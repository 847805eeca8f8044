//! [`Pace`]: when the next files are prefetched, and how far ahead.
//!
//! Readers have priority. The files that they open next are fetched at once. All others are fetched only while no files
//! are opened, because on a small machine both need the same CPUs. One request for many files of a node is cheap,
//! so a part of the prefetched files must be opened before the next batch.

use super::BatchLimits;
use std::time::Duration;
use tokio::time::Instant;

/// Files that are prefetched whatever the readers do: what a fast reader opens in some tenths of a second.
const DUE_FILES: u64 = 2048;

/// With fewer prefetched and unread files than this, the next files are fetched without waiting for a full batch.
const AHEAD_FILES_MIN: usize = 16;

/// Readers that opened nothing for this long leave the machine to prefetching.
const QUIET: Duration = Duration::from_millis(50);

/// Decides from what readers open and what was fetched for them. The caller passes the time.
#[derive(Debug)]
pub(super) struct Pace {
    /// Bytes of the files opened since the last batch.
    opened_bytes: u64,
    /// When a file was last opened.
    opened: Option<Instant>,
    /// Whether the last batch was too small for all files to prefetch.
    is_cut: bool,
    /// Whether more would be fetched if readers were idle.
    is_held_back: bool,
    /// The latest limits.
    limits: Option<BatchLimits>,
}

impl Default for Pace {
    fn default() -> Self {
        Pace { opened_bytes: 0, opened: None, is_cut: true, is_held_back: false, limits: None }
    }
}

impl Pace {
    /// An order was announced.
    pub fn restart(&mut self) {
        *self = Pace { opened: self.opened, ..Pace::default() };
    }

    /// A reader opened a file.
    pub fn opened(&mut self, bytes: u64, now: Instant) {
        self.opened_bytes += bytes;
        self.opened = Some(now);
    }

    /// How much may be fetched now. `mean_bytes` is the average length of the files in the orders.
    pub fn limit(&mut self, limits: BatchLimits, mean_bytes: u64, now: Instant) -> BatchLimits {
        let is_quiet = self.opened.is_none_or(|opened| now >= opened + QUIET);
        // Without an order, the distance to a file is unknown.
        let due_bytes = if mean_bytes == 0 { u64::MAX } else { mean_bytes.saturating_mul(DUE_FILES) };
        if is_quiet {
            self.is_cut |= self.is_held_back;
        }
        self.is_held_back = !is_quiet && due_bytes < limits.ahead_bytes;
        let ahead_bytes = if self.is_held_back { due_bytes } else { limits.ahead_bytes };
        let limits = BatchLimits { ahead_bytes, ..limits };
        self.limits = Some(limits);
        limits
    }

    /// Whether the next batch is worth its requests, given the prefetched and unread files.
    pub fn is_due(&self, ahead_files: usize, ahead_bytes: u64) -> bool {
        let Some(limits) = self.limits else { return true };
        let enough = ahead_bytes.min(limits.bytes).min(limits.ahead_bytes / 2);
        self.is_cut || ahead_files < AHEAD_FILES_MIN || self.opened_bytes >= enough
    }

    /// A batch was started. `is_full` if it reached its limits.
    pub fn took(&mut self, is_full: bool) {
        (self.opened_bytes, self.is_cut) = (0, is_full);
    }

    /// There is nothing to prefetch now.
    pub fn nothing_left(&mut self) {
        self.is_cut = false;
    }

    /// When more is fetched if readers open nothing until then.
    pub fn quiet_at(&self) -> Option<Instant> {
        self.opened.filter(|_| self.is_held_back).map(|opened| opened + QUIET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: BatchLimits = BatchLimits { files: 256, bytes: 16 << 20, ahead_bytes: 256 << 20 };
    const KIB: u64 = 1024;

    #[test]
    fn only_the_next_files_are_fetched_while_files_are_opened() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        assert_eq!(pace.limit(LIMITS, KIB, now).ahead_bytes, LIMITS.ahead_bytes, "there are no readers yet");
        assert_eq!(pace.quiet_at(), None);
        pace.opened(KIB, now);
        assert_eq!(pace.limit(LIMITS, KIB, now).ahead_bytes, DUE_FILES * KIB);
        pace.nothing_left();
        assert!(!pace.is_due(1000, 1000 * KIB));

        let quiet = pace.quiet_at().expect("the rest waits");
        assert_eq!(quiet, now + QUIET);
        assert_eq!(pace.limit(LIMITS, KIB, quiet).ahead_bytes, LIMITS.ahead_bytes);
        assert!(pace.is_due(1000, 1000 * KIB) && pace.quiet_at().is_none(), "the reader does other things");
        pace.opened(KIB, quiet);
        assert_eq!(pace.limit(LIMITS, KIB, quiet).ahead_bytes, DUE_FILES * KIB, "and is back");
    }

    #[test]
    fn large_files_are_limited_by_their_bytes() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        pace.opened(KIB, now);
        for mean_bytes in [0, 1 << 20] {
            assert_eq!(pace.limit(LIMITS, mean_bytes, now).ahead_bytes, LIMITS.ahead_bytes);
            assert_eq!(pace.quiet_at(), None, "nothing is held back");
        }
    }

    #[test]
    fn a_batch_waits_until_it_is_worth_its_requests() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        pace.limit(LIMITS, KIB, now);
        pace.took(true);
        assert!(pace.is_due(1000, 1000 * KIB), "more was wanted");
        pace.took(false);
        assert!(!pace.is_due(1000, 1000 * KIB));
        assert!(pace.is_due(AHEAD_FILES_MIN - 1, KIB), "readers are about to wait");
        pace.opened(500 * KIB, now);
        assert!(pace.is_due(500, 500 * KIB));
    }
}
