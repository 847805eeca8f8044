//! [`RecallWaits`]: lets the requests of a store without a leader wait for delegations. The holders are in the same
//! process as the store and end with it, so none is revoked.

use super::{DeferredOp, MetaOp, MetaRequest};
use crate::error::{Error, ErrorKind, Result};
use crate::holder_waits::blocking_holder;
use crate::settings::META_DEADLINE;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until};

/// Time between two attempts of a blocked request.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);

/// No delegation begins for this long after a blocked attempt. A busy holder would always be first otherwise.
const CONTESTED_TIME: Duration = Duration::from_millis(50);

/// The requests that delegations block.
#[derive(Debug, Default)]
pub struct RecallWaits {
    contested_until: Mutex<Option<Instant>>,
}

impl RecallWaits {
    /// Repeats `attempt` while a delegation blocks it, and calls `recall` after each such attempt.
    /// Fails with the error of `recall`, or that of the last attempt.
    pub async fn repeat<T>(&self, attempt: impl Fn() -> Result<T>, recall: impl Fn() -> Result<()>) -> Result<T> {
        let deadline = Instant::now() + META_DEADLINE / 2;
        loop {
            match attempt() {
                Err(error) if blocking_holder(&error).is_some() && Instant::now() < deadline => recall()?,
                answer => return answer,
            }
            *self.contested_until.lock() = Some(Instant::now() + CONTESTED_TIME);
            sleep(ATTEMPT_INTERVAL).await;
        }
    }

    /// [`RecallWaits::repeat`] for an attempt that applies `request`.
    /// A blocked request for a delegation fails with `Conflict`. If it waited, two holders could wait for each other.
    pub async fn apply<T>(
        &self,
        request: &MetaRequest,
        attempt: impl Fn() -> Result<T>,
        recall: impl Fn() -> Result<()>,
    ) -> Result<T> {
        if !RecallWaits::delegates(request) {
            return self.repeat(attempt, recall).await;
        }
        let contested_until = self.contested_until.lock().filter(|until| *until > Instant::now());
        if let Some(until) = contested_until {
            sleep_until(until).await;
        }
        attempt().map_err(|error| match blocking_holder(&error) {
            Some(_) => Error::new(ErrorKind::Conflict, "another client holds the directory"),
            None => error,
        })
    }

    /// Whether a request asks for a delegation.
    pub fn delegates(request: &MetaRequest) -> bool {
        request.ops().iter().filter_map(MetaOp::deferred).any(|op| matches!(op, DeferredOp::Delegate { .. }))
    }
}
