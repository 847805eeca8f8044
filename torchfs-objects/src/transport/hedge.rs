//! [`HedgePolicy`]: when a late request to one server is sent a second time. A budget bounds the additional load.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Marks the second request, for the logs of servers and proxies.
pub(crate) const HEDGE_HEADER: &str = "x-torchfs-hedge";

const DELAY_MIN: Duration = Duration::from_millis(100);
/// Applies until enough latencies are known.
const INITIAL_DELAY: Duration = Duration::from_secs(2);
/// A body pauses for some hundred milliseconds whenever TCP retransmits after a timeout.
const BODY_DELAY_MIN: Duration = Duration::from_secs(1);
const LATENCIES_MIN: usize = 8;
const LATENCIES_MAX: usize = 128;

/// So many responses pay for one hedge.
const RESPONSES_PER_HEDGE: usize = 32;
const SAVED_HEDGES_MAX: usize = 32;
/// One hedge in this time is free. A job that waits for its last request gets no responses to pay with.
const FREE_INTERVAL: Duration = Duration::from_secs(2);

/// The extension of a request that may be hedged.
#[derive(Clone, Copy)]
pub(crate) struct HedgePermission;

#[derive(Default)]
pub(crate) struct HedgePolicy(Mutex<HedgeState>);

#[derive(Default)]
struct HedgeState {
    /// The times to the first byte of the latest responses.
    latencies: VecDeque<Duration>,
    unspent_responses: usize,
    hedged_at: Option<Instant>,
}

impl HedgePolicy {
    pub(super) fn record_response(&self, latency: Duration) {
        let mut state = self.0.lock();
        state.latencies.push_front(latency);
        state.latencies.truncate(LATENCIES_MAX);
        state.unspent_responses = (state.unspent_responses + 1).min(SAVED_HEDGES_MAX * RESPONSES_PER_HEDGE);
    }

    /// Returns when a request that begins now is to be hedged.
    pub(super) async fn late_response(&self) {
        self.wait_at_least(DELAY_MIN).await;
    }

    /// Returns when a body that is silent from now on is to be hedged.
    pub(crate) async fn stalled_body(&self) {
        self.wait_at_least(BODY_DELAY_MIN).await;
    }

    async fn wait_at_least(&self, delay: Duration) {
        let start = Instant::now();
        sleep(delay).await;
        // Other responses change the delay and the budget meanwhile.
        while !self.0.lock().admit(start.elapsed()) {
            sleep(DELAY_MIN).await;
        }
    }
}

impl HedgeState {
    /// Charges a hedge to the budget, if one is due.
    fn admit(&mut self, waited: Duration) -> bool {
        let is_paid = self.unspent_responses >= RESPONSES_PER_HEDGE;
        let is_free = self.hedged_at.is_none_or(|time| time.elapsed() >= FREE_INTERVAL);
        if !(is_paid || is_free) || waited < self.delay() {
            return false;
        }
        self.unspent_responses = self.unspent_responses.saturating_sub(RESPONSES_PER_HEDGE);
        self.hedged_at = Some(Instant::now());
        true
    }

    /// Twice the 90th percentile of the latencies.
    fn delay(&self) -> Duration {
        if self.latencies.len() < LATENCIES_MIN {
            return INITIAL_DELAY;
        }
        let mut latencies = Vec::from(self.latencies.clone());
        let (_, percentile, _) = latencies.select_nth_unstable(self.latencies.len() * 9 / 10);
        *percentile * 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, stream};

    /// Simulates 3,200 requests, 100 at a time. Returns the numbers of those that are hedged.
    async fn hedged_requests(latency_ms: fn(u64) -> u64) -> Vec<u64> {
        let policy = &HedgePolicy::default();
        let request = |number| async move {
            let latency = Duration::from_millis(latency_ms(number));
            let is_hedged = tokio::time::timeout(latency, policy.late_response()).await.is_ok();
            policy.record_response(latency);
            is_hedged.then_some(number)
        };
        stream::iter(0..3200).map(request).buffer_unordered(100).filter_map(std::future::ready).collect().await
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_tail_is_hedged() {
        assert_eq!(hedged_requests(|number| 800 + number % 7 * 100).await.len(), 0, "a distant server");
        let mut hedged = hedged_requests(|number| if number % 100 == 0 { 500 } else { 30 }).await;
        hedged.sort_unstable();
        assert_eq!(hedged, Vec::from_iter((0..3200).step_by(100)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_tail_stays_within_the_budget() {
        let hedges = hedged_requests(|number| if number % 12 == 0 { 1000 } else { 30 }).await.len();
        assert!((50..=160).contains(&hedges), "{hedges}");
    }
}
