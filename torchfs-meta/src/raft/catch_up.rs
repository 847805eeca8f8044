//! [`CatchUps`]: the log entries that followers need after a snapshot.
//!
//! Sending and installing a large state takes minutes. If the entries after it were purged meanwhile, the follower would
//! need the next snapshot, and never catch up.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// No entries are kept for a follower that has stored none for this long.
const STALL_MAX: Duration = Duration::from_secs(60);

/// The followers to which this node has sent a snapshot, by their ids.
#[derive(Debug, Default)]
pub(super) struct CatchUps(Mutex<BTreeMap<u64, CatchUp>>);

#[derive(Debug)]
struct CatchUp {
    /// The last entry that the follower has, or gets with the snapshot.
    index: u64,
    advanced: Instant,
    transfer: Weak<()>,
}

impl CatchUps {
    /// Records that a follower gets the state up to an entry. The transfer lasts until the result is dropped.
    pub(super) fn begin(&self, follower: u64, index: u64) -> Arc<()> {
        let transfer = Arc::new(());
        let catch_up = CatchUp { index, advanced: Instant::now(), transfer: Arc::downgrade(&transfer) };
        self.0.lock().insert(follower, catch_up);
        transfer
    }

    /// The last entry that none of these followers needs. `stored` returns the last entry that a follower has confirmed.
    pub(super) fn purge_limit(&self, stored: impl Fn(u64) -> Option<u64>) -> u64 {
        let mut followers = self.0.lock();
        followers.retain(|&follower, catch_up| {
            let index = stored(follower).unwrap_or(0);
            if index > catch_up.index || catch_up.transfer.strong_count() > 0 {
                (catch_up.index, catch_up.advanced) = (index.max(catch_up.index), Instant::now());
            }
            catch_up.advanced.elapsed() < STALL_MAX
        });
        followers.values().map(|catch_up| catch_up.index).min().unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn entries_are_kept_while_a_follower_makes_progress() {
        let catch_ups = CatchUps::default();
        let transfer = catch_ups.begin(2, 100);
        advance(STALL_MAX * 60).await;
        assert_eq!(catch_ups.purge_limit(|_| Some(7)), 100, "a transfer has its own deadlines");
        drop(transfer);
        for stored in [150, 200, 250] {
            advance(STALL_MAX / 2).await;
            assert_eq!(catch_ups.purge_limit(|_| Some(stored)), stored);
        }
        advance(STALL_MAX).await;
        assert_eq!(catch_ups.purge_limit(|_| Some(250)), u64::MAX);
    }
}
