//! [`RetryBudget`]: how long one operation is repeated. Its time counts from the last progress.

use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::{Error, Result};

/// An operation fails when its attempts have failed for so long.
const FAILING_MAX: Duration = Duration::from_secs(60);
/// The same if the server says how long to wait. The limits of the Hub count in five minutes.
const THROTTLED_MAX: Duration = Duration::from_secs(360);

pub(crate) struct RetryBudget {
    first_failure: Option<Instant>,
    backoff: Backoff,
    failures: u32,
}

impl RetryBudget {
    pub(crate) fn new() -> Self {
        let backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        RetryBudget { first_failure: None, backoff, failures: 0 }
    }

    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns the time of the next attempt, or `error` if there is none. `requested` is the server's `Retry-After`.
    pub(crate) fn next_attempt(&mut self, error: Error, requested: Option<Duration>) -> Result<Instant> {
        let failing = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        let pause = self.backoff.next_pause().max(requested.unwrap_or_default());
        self.failures += 1;
        match requested {
            Some(_) if failing.saturating_add(pause) > THROTTLED_MAX => {
                Err(error.context(format!("the server asks for a pause of {} s", pause.as_secs())))
            }
            None if failing + pause > FAILING_MAX => Err(error.context(format!("{} attempts failed", self.failures))),
            _ => {
                tracing::debug!(%error, ?pause, "repeating a request");
                Ok(Instant::now() + pause)
            }
        }
    }

    /// Waits for the next attempt, or returns `error` if there is none.
    pub(crate) async fn pause(&mut self, error: Error) -> Result<()> {
        tokio::time::sleep_until(self.next_attempt(error, None)?).await;
        Ok(())
    }
}
