//! The store's load: running requests and how long writes take.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use torchfs_protocol::observe::InFlight;

/// Enough for a steady median, few enough to notice within a second that a disk has become slow.
const WRITES_REMEMBERED: usize = 64;

/// Writes are forgotten after this time. Slow nodes get few new shards, so a node that became fast again would otherwise
/// not show it for long.
const WRITE_AGE_MAX: Duration = Duration::from_secs(30);

/// Counts requests and measures writes.
#[derive(Debug, Default)]
pub struct LoadMeter {
    requests: AtomicU64,
    writes: Mutex<WriteTimes>,
}

#[derive(Debug, Default)]
struct WriteTimes {
    /// The end of each recent write, and how long it took.
    recent: VecDeque<(Instant, Duration)>,
    running: usize,
    /// Since when writes have been running without one that ended.
    stalled_since: Option<Instant>,
}

/// Measures a write until dropped.
#[derive(Debug)]
pub struct WriteGuard<'a> {
    meter: &'a LoadMeter,
    start: Instant,
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.meter.writes.lock().end(self.start, Instant::now());
    }
}

impl LoadMeter {
    /// Counts a request until the returned guard is dropped.
    pub fn begin(&self) -> InFlight<'_> {
        InFlight::new(&self.requests)
    }

    /// Number of running requests.
    pub fn requests(&self) -> u32 {
        self.requests.load(Ordering::Relaxed) as u32
    }

    /// Measures the write of a shard until the returned guard is dropped.
    pub fn begin_write(&self) -> WriteGuard<'_> {
        let start = Instant::now();
        self.writes.lock().begin(start);
        WriteGuard { meter: self, start }
    }

    /// How long writes take at present, in microseconds; 0 if there were none.
    pub fn write_us(&self) -> u32 {
        let time = self.writes.lock().typical(Instant::now());
        u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
    }
}

impl WriteTimes {
    fn begin(&mut self, now: Instant) {
        self.running += 1;
        self.stalled_since.get_or_insert(now);
    }

    fn end(&mut self, start: Instant, now: Instant) {
        self.running -= 1;
        self.stalled_since = (self.running > 0).then_some(now);
        if self.recent.len() == WRITES_REMEMBERED {
            self.recent.pop_front();
        }
        self.recent.push_back((now, now.duration_since(start)));
    }

    /// The median of recent writes, or how long the disk has not finished any, if that is longer.
    fn typical(&mut self, now: Instant) -> Duration {
        while self.recent.front().is_some_and(|(end, _)| now.duration_since(*end) > WRITE_AGE_MAX) {
            self.recent.pop_front();
        }
        let mut times: Vec<Duration> = self.recent.iter().map(|(_, time)| *time).collect();
        times.sort_unstable();
        let median = times.get(times.len() / 2).copied().unwrap_or_default();
        median.max(self.stalled_since.map_or(Duration::ZERO, |since| now.duration_since(since)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn the_median_follows_recent_writes() {
        let (mut writes, start) = (WriteTimes::default(), Instant::now());
        assert_eq!(writes.typical(start), Duration::ZERO);
        let mut write = |time| {
            writes.begin(start);
            writes.end(start, start + time);
            writes.typical(start + time)
        };
        assert_eq!([10, 30, 20].map(|ms| write(MS * ms)), [MS * 10, MS * 30, MS * 20]);
        assert_eq!([500; WRITES_REMEMBERED].map(|ms| write(MS * ms)).last(), Some(&(MS * 500)));
        assert_eq!(writes.typical(start + WRITE_AGE_MAX + MS * 501), Duration::ZERO, "forgotten");
    }

    #[test]
    fn a_disk_that_finishes_no_write_is_slow_at_once() {
        let (mut writes, start) = (WriteTimes::default(), Instant::now());
        for _ in 0..WRITES_REMEMBERED {
            writes.begin(start);
            writes.end(start, start + MS);
        }
        writes.begin(start + MS);
        writes.begin(start + MS * 500);
        assert_eq!(writes.typical(start + MS * 2001), MS * 2000);
        writes.end(start + MS, start + MS * 2001);
        assert_eq!(writes.typical(start + MS * 2002), MS);
    }
}
