//! The two clocks of the metadata nodes: [`ClusterClock`] measures ages in the state, [`WallClock`] dates files.
//!
//! The clock of a single node can be wrong or jump. Neither may affect the state: see `docs/decisions/0019-clocks.md`.

use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::MetaId;
use torchfs_protocol::meta::Timestamp;
use tracing::warn;

/// Two clocks agree if they differ by less. This includes the delay of the message that carries the reading.
const TOLERANCE: Duration = Duration::from_secs(1);

/// Maximum time that counts between two readings of the cluster clock. A leader reads it ten times a second. After a
/// longer gap, the process was stopped or another node was the leader.
const GAP_MAX: Duration = Duration::from_secs(5);

/// Cluster time, counted by the leader's monotonic clock. It does not depend on any wall clock.
#[derive(Debug, Default)]
pub struct ClusterClock {
    time: Timestamp,
    read: Option<Instant>,
}

impl ClusterClock {
    /// Returns the cluster time at `now`. It continues from `applied`, the latest time in the state. It stands still
    /// while clients are not served, as without a quorum, so that nothing of theirs expires.
    pub fn read(&mut self, now: Instant, applied: Timestamp, is_serving: bool) -> Timestamp {
        let gap = self.read.map_or(Duration::ZERO, |read| now.saturating_duration_since(read));
        if is_serving {
            self.time = self.time.plus(gap.min(GAP_MAX));
        }
        self.read = Some(now);
        self.time = self.time.max(applied);
        self.time
    }
}

/// A reading of a metadata node's wall clock.
#[derive(Clone, Copy, Debug)]
pub struct ClockReading {
    /// The node.
    pub node: MetaId,
    /// When it was read, by the monotonic clock of this node.
    pub at: Instant,
    /// The time that the wall clock showed.
    pub time: Timestamp,
}

/// The wall clock of this node, unless most metadata nodes disagree with it.
#[derive(Debug)]
pub struct WallClock {
    started: Instant,
    /// The time of the trusted clock at `started`, in nanoseconds since 1970. It changes only when a clock is set.
    trusted: i128,
    /// Nodes whose clocks disagree with it.
    wrong: BTreeSet<MetaId>,
}

impl WallClock {
    /// Trusts the node's own clock, which shows `own`, until other clocks are known.
    pub fn new(now: Instant, own: Timestamp) -> Self {
        WallClock { started: now, trusted: own.as_nanos(), wrong: BTreeSet::new() }
    }

    /// Returns the time at `now`. `own` is what this node's own clock shows.
    pub fn read(&self, now: Instant, own: Timestamp) -> Timestamp {
        match agree(self.at_start(now, own), self.trusted) {
            true => own,
            false => Timestamp::from_nanos(self.trusted).plus(now.saturating_duration_since(self.started)),
        }
    }

    /// Compares the known clocks of all `nodes` metadata nodes. The first reading is the node's own. A clock is trusted
    /// if a majority of all nodes agrees with it. If there is none, the trusted clock stays.
    pub fn compare(&mut self, readings: &[ClockReading], nodes: usize) {
        let clocks: Vec<(MetaId, i128)> =
            readings.iter().map(|reading| (reading.node, self.at_start(reading.at, reading.time))).collect();
        let is_confirmed = |clock: &i128| clocks.iter().filter(|(_, other)| agree(*other, *clock)).count() * 2 > nodes;
        // The trusted clock comes before those of other nodes, whose readings vary with message delays.
        let own = clocks.first().map(|(_, clock)| *clock);
        let others = clocks.iter().skip(1).map(|(_, clock)| *clock);
        if let Some(confirmed) = own.into_iter().chain([self.trusted]).chain(others).find(is_confirmed) {
            self.trusted = confirmed;
        }
        for (node, clock) in clocks {
            if agree(clock, self.trusted) {
                self.wrong.remove(&node);
            } else if self.wrong.insert(node) {
                let seconds = (clock - self.trusted) / 1_000_000_000;
                warn!(%node, seconds, "the wall clock of a metadata node is wrong by this many seconds; synchronise \
                     it (NTP)");
            }
        }
    }

    /// What a clock showed at the start of this one, if it was not set since.
    fn at_start(&self, at: Instant, time: Timestamp) -> i128 {
        time.as_nanos() - at.saturating_duration_since(self.started).as_nanos() as i128
    }
}

fn agree(one: i128, other: i128) -> bool {
    one.abs_diff(other) <= TOLERANCE.as_nanos()
}

#[cfg(test)]
mod tests {
    use super::*;

    const YEAR: i64 = 365 * 24 * 3600;

    fn seconds(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    /// A cluster of three nodes. The test reads the wall clock of the first node, the leader.
    struct Clocks {
        begin: Instant,
        clock: WallClock,
    }

    impl Clocks {
        fn started(own: i64) -> Self {
            let begin = Instant::now();
            Clocks { begin, clock: WallClock::new(begin, seconds(own)) }
        }

        /// The time of files after `elapsed` seconds, when the nodes' clocks are ahead by `ahead` seconds. `None`: the
        /// node does not answer.
        fn after(&mut self, elapsed: u64, ahead: [Option<i64>; 3]) -> i64 {
            let at = self.begin + Duration::from_secs(elapsed);
            let show = |ahead: i64| seconds(elapsed as i64 + ahead);
            let reading =
                |(node, ahead): (u64, Option<i64>)| Some(ClockReading { node: MetaId(node), at, time: show(ahead?) });
            let readings: Vec<_> = (1..).zip(ahead).filter_map(reading).collect();
            let own = show(ahead[0].expect("the own clock always answers"));
            self.clock.compare(&readings, 3);
            self.clock.read(at, own).seconds - elapsed as i64
        }
    }

    #[test]
    fn files_keep_the_right_date_while_the_leaders_clock_is_a_year_ahead() {
        let mut clocks = Clocks::started(0);
        assert_eq!(clocks.after(1, [Some(0); 3]), 0);
        // The jump has no effect even before the clocks are compared.
        let jumped = clocks.clock.read(clocks.begin + Duration::from_secs(2), seconds(2 + YEAR));
        assert_eq!(jumped, seconds(2));
        assert_eq!(clocks.after(3, [Some(YEAR), Some(0), Some(0)]), 0);
        assert_eq!(clocks.clock.wrong, BTreeSet::from([MetaId(1)]));
        assert_eq!(clocks.after(4, [Some(0); 3]), 0);
        assert!(clocks.clock.wrong.is_empty());
        assert_eq!(clocks.after(5, [Some(YEAR), Some(0), None]), 0, "one against one: nothing changes");
    }

    #[test]
    fn files_get_the_right_date_once_most_clocks_were_corrected() {
        let mut clocks = Clocks::started(YEAR);
        assert_eq!(clocks.after(1, [Some(YEAR); 3]), YEAR, "a wrong first boot");
        assert_eq!(clocks.after(2, [Some(0), Some(YEAR), Some(YEAR)]), YEAR);
        assert_eq!(clocks.after(3, [Some(0), Some(0), Some(YEAR)]), 0);
        assert_eq!(clocks.after(4, [Some(YEAR), Some(0), Some(0)]), 0, "a leader whose clock alone is wrong");
    }

    #[test]
    fn a_single_node_has_only_its_own_clock() {
        let begin = Instant::now();
        let mut clock = WallClock::new(begin, seconds(YEAR));
        clock.compare(&[ClockReading { node: MetaId(1), at: begin, time: seconds(7) }], 1);
        assert_eq!(clock.read(begin, seconds(7)), seconds(7));
    }

    #[test]
    fn cluster_time_counts_only_while_a_majority_follows_the_leader() {
        let begin = Instant::now();
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut clock = ClusterClock::default();
        assert_eq!(clock.read(at(0), seconds(100), false), seconds(100), "it goes on from the state");
        assert_eq!(clock.read(at(2), seconds(100), true), seconds(102));
        assert_eq!(clock.read(at(4), seconds(100), false), seconds(102));
        assert_eq!(clock.read(at(3604), seconds(100), true), seconds(107), "it was stopped for an hour");
        assert_eq!(clock.read(at(3605), seconds(500), true), seconds(500), "another leader was there");
    }
}
