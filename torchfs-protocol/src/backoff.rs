//! [`Backoff`]: the pauses of a retry loop. They grow up to a maximum. They are random, so that clients do not retry in
//! step.

use std::time::Duration;

/// The pauses between the attempts of one operation.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    interval: Duration,
    max: Duration,
}

impl Backoff {
    /// Creates pauses of at most `first`, then twice as much each time, up to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Backoff { interval: first, max }
    }

    /// Returns the next pause: a random time between half of the interval and all of it.
    pub fn next_pause(&mut self) -> Duration {
        let interval = self.interval;
        self.interval = (interval * 2).min(self.max);
        interval.mul_f64(rand::random_range(0.5..=1.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_the_maximum_and_differ() {
        let pauses = || {
            let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(100));
            [(); 6].map(|()| backoff.next_pause())
        };
        for (pause, interval_ms) in pauses().into_iter().zip([20, 40, 80, 100, 100, 100]) {
            let interval = Duration::from_millis(interval_ms);
            assert!((interval / 2..=interval).contains(&pause), "{pause:?} of {interval:?}");
        }
        assert_ne!(pauses(), pauses(), "two clients do not retry in step");
    }
}
