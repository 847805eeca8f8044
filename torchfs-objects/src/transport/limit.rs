//! [`RequestLimit`]: the number of requests in flight. Refusals reduce it by their share of the requests, at most to
//! half in one round trip. Successes raise it again.

use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The limit grows by one after so many successes.
const SUCCESSES_PER_STEP: usize = 4;

pub(crate) struct RequestLimit {
    permits: Arc<Semaphore>,
    max: usize,
    state: Mutex<LimitState>,
}

#[derive(Default)]
struct LimitState {
    limit: usize,
    /// Permits that are in use and exceed the limit. They are not given out again.
    excess: usize,
    successes: usize,
    paused_until: Option<Instant>,
}

/// The right to have one request in flight.
pub(crate) struct RequestPermit {
    limit: Arc<RequestLimit>,
    permit: Option<OwnedSemaphorePermit>,
    /// The limit when the request was sent.
    initial_limit: usize,
    /// Of the limit for all servers of a list.
    pub(super) shared: Option<OwnedSemaphorePermit>,
}

impl RequestLimit {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        let state = Mutex::new(LimitState { limit: max, ..LimitState::default() });
        Arc::new(RequestLimit { permits: Arc::new(Semaphore::new(max)), max, state })
    }

    pub(crate) async fn acquire(self: &Arc<Self>) -> RequestPermit {
        let permit = self.permits.clone().acquire_owned().await.ok();
        let mut permit = RequestPermit { limit: self.clone(), permit, initial_limit: 0, shared: None };
        let paused_until = self.state.lock().paused_until;
        if let Some(end) = paused_until.filter(|end| *end > Instant::now()) {
            tokio::time::sleep_until(end).await;
        }
        permit.initial_limit = self.state.lock().limit;
        permit
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state.lock().paused_until.is_some_and(|end| end > Instant::now())
    }

    /// Holds all new requests back until `end`.
    pub(crate) fn pause_until(&self, end: Instant) {
        let mut state = self.state.lock();
        state.paused_until = state.paused_until.max(Some(end));
    }
}

impl RequestPermit {
    pub(crate) fn record_success(&self) {
        let mut state = self.limit.state.lock();
        state.successes += 1;
        if state.limit < self.limit.max && state.successes >= SUCCESSES_PER_STEP {
            state.successes = 0;
            state.limit += 1;
            match state.excess {
                0 => self.limit.permits.add_permits(1),
                _ => state.excess -= 1,
            }
        }
    }

    /// Removes the share of this request from the limit. A busy server refuses a few requests at any rate.
    pub(crate) fn record_overload(&self) {
        let mut state = self.limit.state.lock();
        let in_flight = (state.limit + state.excess).saturating_sub(self.limit.permits.available_permits());
        let share = self.initial_limit / in_flight.max(1);
        self.reduce(&mut state, share.max(1));
    }

    /// Halves the limit, because the server objects to the rate of this client.
    pub(crate) fn record_rate_limit(&self) {
        self.reduce(&mut self.limit.state.lock(), usize::MAX);
    }

    /// All requests that were in flight together remove at most half of the limit.
    fn reduce(&self, state: &mut LimitState, permits: usize) {
        let removed = permits.min(state.limit.saturating_sub(self.initial_limit.div_ceil(2)));
        state.limit -= removed;
        state.excess += removed - self.limit.permits.forget_permits(removed);
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        let mut state = self.limit.state.lock();
        if let Some(permit) = self.permit.take().filter(|_| state.excess > 0) {
            state.excess -= 1;
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn take_all(limit: &Arc<RequestLimit>) -> Vec<RequestPermit> {
        std::iter::from_fn(|| tokio::task::unconstrained(limit.acquire()).now_or_never()).collect()
    }

    #[tokio::test]
    async fn refusals_reduce_the_limit_by_their_share() {
        for (in_flight, refused, expected) in
            [(200, 1, 199), (200, 20, 180), (200, 150, 100), (10, 1, 180), (1, 1, 100)]
        {
            let limit = RequestLimit::new(200);
            let mut permits = take_all(&limit);
            permits.truncate(in_flight);
            permits[..refused].iter().for_each(RequestPermit::record_overload);
            drop(permits);
            assert_eq!(take_all(&limit).len(), expected, "{refused} of {in_flight}");
        }
    }

    #[tokio::test]
    async fn one_rate_limit_halves_the_limit() {
        let limit = RequestLimit::new(200);
        take_all(&limit)[0].record_rate_limit();
        assert_eq!(take_all(&limit).len(), 100);
    }

    #[tokio::test]
    async fn throttling_halves_the_limit_and_successes_restore_it() {
        let limit = RequestLimit::new(16);
        for expected in [16, 8, 4, 2, 1, 1] {
            let permits = take_all(&limit);
            assert_eq!(permits.len(), expected);
            permits.iter().for_each(RequestPermit::record_overload);
        }
        for _ in 0..100 {
            limit.acquire().await.record_success();
        }
        assert_eq!(take_all(&limit).len(), 16);
    }
}
