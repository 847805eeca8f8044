//! [`NodeLatency`]: the recent response times of a node, and how long to wait before asking other nodes too.
//!
//! The wait is twice the node's own 95th percentile with this many bytes in flight. It is at most four times what other
//! nodes usually need. Otherwise a node that became slow would be given more and more time.

use std::time::Duration;
use tokio::time::Instant;

/// Minimum wait. Below it, a second request costs more than the wait.
pub(super) const WAIT_MIN: Duration = Duration::from_millis(20);
/// Response times kept per node and class.
const REMEMBERED: usize = 32;
/// Minimum number of response times for a percentile.
const TELLING: usize = 4;
/// A node that was late for this many waits in a row is bypassed.
const LATE_IN_A_ROW_MAX: u32 = 3;
/// Classes of bytes in flight. A request waits for those that were sent before it, so its own size says little.
const CLASS_BYTES: [u64; 4] = [64 << 10, 256 << 10, 1 << 20, 4 << 20];

/// The recent response times of one node.
#[derive(Debug, Default)]
pub(super) struct NodeLatency {
    classes: [RecentLatencies; CLASS_BYTES.len() + 1],
    late_in_a_row: u32,
    last_late: Option<Instant>,
}

/// The last response times, in a ring.
#[derive(Debug, Default)]
struct RecentLatencies {
    took: Vec<Duration>,
    next: usize,
}

impl RecentLatencies {
    fn add(&mut self, took: Duration) {
        if self.took.len() < REMEMBERED {
            self.took.push(took);
        } else {
            self.took[self.next] = took;
        }
        self.next = (self.next + 1) % REMEMBERED;
    }

    /// The 95th percentile: the longest time, or the second longest of twenty or more. `None` if too few are known.
    fn p95(&self) -> Option<Duration> {
        let two_longest = |(first, second): (Duration, Duration), &took| (first.max(took), second.max(first.min(took)));
        let (first, second) = self.took.iter().fold(Default::default(), two_longest);
        (self.took.len() >= TELLING).then_some(if self.took.len() < 20 { first } else { second })
    }
}

fn class(bytes_in_flight: u64) -> usize {
    CLASS_BYTES.iter().position(|&most| bytes_in_flight <= most).unwrap_or(CLASS_BYTES.len())
}

impl NodeLatency {
    /// Records the response to a request that was sent with this many bytes in flight, its own included.
    pub(super) fn answered(&mut self, bytes_in_flight: u64, took: Duration) {
        self.classes[class(bytes_in_flight)].add(took);
    }

    /// Records a late request. All requests that are late during one `wait` count once.
    pub(super) fn note_late(&mut self, wait: Duration, now: Instant) {
        if self.last_late.is_none_or(|last| now >= last + wait) {
            (self.late_in_a_row, self.last_late) = (self.late_in_a_row.saturating_add(1), Some(now));
        }
    }

    /// Records a response that was in time, or faster than its replacement.
    pub(super) fn note_in_time(&mut self) {
        (self.late_in_a_row, self.last_late) = (0, None);
    }

    pub(super) fn was_late(&self) -> bool {
        self.late_in_a_row > 0
    }

    pub(super) fn is_always_late(&self) -> bool {
        self.late_in_a_row >= LATE_IN_A_ROW_MAX
    }

    /// How long to wait for this node among `all`. `None` if too few response times are known.
    pub(super) fn hedge_delay<'a>(
        &self,
        all: impl Iterator<Item = &'a Self>,
        bytes_in_flight: u64,
    ) -> Option<Duration> {
        let class = class(bytes_in_flight);
        let mut all: Vec<Duration> = all.filter_map(|node| node.p95(class)).collect();
        all.sort_unstable();
        let longest = *all.get(all.len() / 2)? * 4;
        Some(self.p95(class).map_or(longest, |own| (own * 2).min(longest)).max(WAIT_MIN))
    }

    /// The percentile of this class, or of the next larger one with enough response times.
    fn p95(&self, class: usize) -> Option<Duration> {
        self.classes[class..].iter().find_map(RecentLatencies::p95)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn node(usual_ms: u32, bytes: u64) -> NodeLatency {
        let mut node = NodeLatency::default();
        (0..REMEMBERED).for_each(|_| node.answered(bytes, MS * usual_ms));
        node
    }

    #[test]
    fn hedge_delay_follows_the_nodes_own_answers() {
        let (new, all) = (NodeLatency::default(), [node(100, 100_000), node(100, 100_000)]);
        assert_eq!(new.hedge_delay([&new].into_iter(), 1), None);
        assert_eq!(all[0].hedge_delay(all.iter(), 100_000), Some(MS * 200));
        assert_eq!(new.hedge_delay(all.iter(), 100_000), Some(MS * 400), "a new node is judged by its peers");
        assert_eq!(all[0].hedge_delay(all.iter(), 4 << 20), None, "large answers are another matter");
        assert_eq!(
            all[0].hedge_delay(all.iter(), 1),
            Some(MS * 200),
            "a larger answer tells something of a smaller one"
        );
        let fast = [node(1, 1000)];
        assert_eq!(fast[0].hedge_delay(fast.iter(), 1000), Some(WAIT_MIN));
    }

    #[test]
    fn one_slow_answer_in_twenty_does_not_matter() {
        let mut all = [node(50, 1000), node(50, 1000), node(50, 1000)];
        all[0].answered(1000, MS * 5000);
        assert_eq!(all[0].hedge_delay(all.iter(), 1000), Some(MS * 100));
    }

    #[test]
    fn a_node_that_became_slow_is_not_waited_for_longer_than_its_peers_need() {
        let all = [node(3000, 1000), node(100, 1000), node(100, 1000)];
        assert_eq!(all[0].hedge_delay(all.iter(), 1000), Some(MS * 400));
    }

    #[test]
    fn one_pause_of_a_node_does_not_make_it_always_late() {
        let (mut node, now) = (NodeLatency::default(), Instant::now());
        (0..10).for_each(|_| node.note_late(WAIT_MIN, now));
        assert!(!node.is_always_late());
        (1..LATE_IN_A_ROW_MAX).for_each(|waits| node.note_late(WAIT_MIN, now + WAIT_MIN * waits));
        assert!(node.is_always_late());
        node.note_in_time();
        assert!(!node.is_always_late(), "one answer in time and it is trusted again");
    }
}
