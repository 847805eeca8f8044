//! [`SpareTime`]: leaves most of a disk's time to clients during a long check.

use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A check that takes no longer than this does not pause.
const UNPAUSED: Duration = Duration::from_secs(5);

/// Nine tenths of the time are left to others.
const PAUSE_FACTOR: u32 = 9;

#[derive(Debug, Default)]
pub(super) struct SpareTime {
    busy: Duration,
}

impl SpareTime {
    /// Runs one step of the check, and pauses in proportion to its duration.
    pub(super) async fn run<T>(&mut self, step: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let done = step.await;
        self.busy += began.elapsed();
        if self.busy > UNPAUSED {
            sleep(began.elapsed() * PAUSE_FACTOR).await;
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_long_check_pauses() {
        for (steps, seconds) in [(5, 5), (105, 1005)] {
            let began = Instant::now();
            let mut spare_time = SpareTime::default();
            for _ in 0..steps {
                spare_time.run(sleep(Duration::from_secs(1))).await;
            }
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }
}
