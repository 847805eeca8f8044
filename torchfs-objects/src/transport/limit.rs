//! [`RequestLimit`]: the number of requests in flight. Throttling halves it, and successes raise it again.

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
    halvings: u64,
    paused_until: Option<Instant>,
}

/// The right to have one request in flight.
pub(crate) struct RequestPermit {
    limit: Arc<RequestLimit>,
    permit: Option<OwnedSemaphorePermit>,
    halvings: u64,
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
        let mut permit = RequestPermit { limit: self.clone(), permit, halvings: 0, shared: None };
        let paused_until = self.state.lock().paused_until;
        if let Some(end) = paused_until.filter(|end| *end > Instant::now()) {
            tokio::time::sleep_until(end).await;
        }
        permit.halvings = self.state.lock().halvings;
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

    /// Halves the limit, once for all requests that were in flight together.
    pub(crate) fn record_overload(&self) {
        let mut state = self.limit.state.lock();
        if state.halvings == self.halvings {
            let removed = state.limit / 2;
            state.halvings += 1;
            state.successes = 0;
            state.limit -= removed;
            state.excess += removed - self.limit.permits.forget_permits(removed);
        }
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
