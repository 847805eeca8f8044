//! [`RetryBudget`]: how long one operation is repeated. Its time counts from the last progress.

use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::{Error, Result};

/// An operation fails when its attempts have failed for so long.
pub(super) const FAILING_MAX: Duration = Duration::from_secs(60);
/// The same if the server says how long to wait. The limits of the Hub count in five minutes.
const THROTTLED_MAX: Duration = Duration::from_secs(360);

pub(crate) struct RetryBudget {
    first_failure: Option<Instant>,
    backoff: Backoff,
    failures: u32,
    /// The sum of the pauses that the server has asked for.
    requested: Duration,
}

impl RetryBudget {
    pub(crate) fn new() -> Self {
        let backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
        RetryBudget { first_failure: None, backoff, failures: 0, requested: Duration::ZERO }
    }

    pub(crate) fn failures(&self) -> u32 {
        self.failures
    }

    /// Does not count time in which the operation waited for others.
    pub(super) fn excuse(&mut self, time: Duration) {
        self.first_failure = self.first_failure.map(|first| first + time);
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
            None if failing + pause > FAILING_MAX + self.requested => {
                Err(error.context(format!("{} attempts failed", self.failures)))
            }
            _ => {
                self.requested += requested.unwrap_or_default();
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

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::ErrorKind;

    #[tokio::test(start_paused = true)]
    async fn attempts_end_after_a_minute_apart_from_requested_pauses() {
        let (mut budget, start) = (RetryBudget::new(), Instant::now());
        let error = || Error::new(ErrorKind::Unavailable, "busy");
        tokio::time::sleep_until(budget.next_attempt(error(), Some(Duration::from_secs(300))).unwrap()).await;
        assert_eq!(start.elapsed().as_secs(), 300);
        while budget.pause(error()).await.is_ok() {}
        assert!((355..=360).contains(&start.elapsed().as_secs()));
    }
}
