//! How tests wait for a condition: they repeat a check until a deadline.

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Generous, because the machine may be busy.
const DEADLINE: Duration = Duration::from_secs(120);

/// Async tests wait for repairs and revocations, which may take a minute by design.
const DEADLINE_ASYNC: Duration = Duration::from_secs(180);

const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Waits until `condition` is true.
///
/// # Panics
/// With `what`, after the deadline.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let (start, mut last_check) = (Instant::now(), Instant::now());
    while !condition() {
        assert!(start.elapsed() < DEADLINE, "waited in vain until {what}");
        std::thread::park_timeout(pause(start, last_check));
        last_check = Instant::now();
    }
}

/// The same for async tests: repeats `check` until it succeeds, and returns its value.
///
/// # Panics
/// With `what` and the last error, after the deadline. That also ends a check that hangs.
pub async fn wait_until_ok<T, E: Debug>(what: &str, mut check: impl AsyncFnMut() -> Result<T, E>) -> T {
    let (start, mut last_error) = (Instant::now(), None);
    let repeat = async {
        loop {
            let last_check = Instant::now();
            match Box::pin(check()).await {
                Ok(value) => return value,
                Err(error) => last_error = Some(error),
            }
            tokio::time::sleep(pause(start, last_check)).await;
        }
    };
    let Ok(value) = tokio::time::timeout(DEADLINE_ASYNC, repeat).await else {
        panic!("waited in vain until {what}; last result: {last_error:?}");
    };
    value
}

/// A check may start a program, which takes CPU time from all tests. So a long wait spends a fifth of its time in
/// checks. The pauses lengthen a wait by at most a quarter.
fn pause(start: Instant, last_check: Instant) -> Duration {
    (4 * last_check.elapsed()).min(start.elapsed() / 4).clamp(PAUSE_MIN, PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "waited in vain until it works; last result: Some(\"refused\")")]
    async fn a_check_that_hangs_ends_with_the_error_before_it() {
        let mut errors = vec!["refused"];
        let check = async || match errors.pop() {
            Some(error) => Err::<(), _>(error),
            None => std::future::pending().await,
        };
        wait_until_ok("it works", check).await;
    }
}
