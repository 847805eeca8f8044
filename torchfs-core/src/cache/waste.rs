//! [`TrafficWaste`]: finds a job that has received over twice what its readers requested, and the cause.

use super::EpochRow;
use crate::traffic::TrafficStats;

/// Traffic is wasteful above so many bytes for each requested one.
const RECEIVED_PER_USED_MAX: u64 = 2;

/// Less is not worth a report.
const WASTED_BYTES_MIN: u64 = 4 << 20;

/// No read has more overhead for each byte. The rest of the traffic belongs to warming, or to a cache group.
const OVERHEAD_PER_FETCHED_MAX: u64 = 32;

/// Nodes are degraded if at least this part of the reads needs other shards.
const DEGRADED_PART: u64 = 10;

/// Traffic of over twice the bytes that readers requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrafficWaste {
    /// From storage nodes.
    pub received_bytes: u64,
    /// What readers requested.
    pub used_bytes: u64,
    /// What explains most of the difference.
    pub cause: WasteCause,
}

/// Why bytes were received that no reader requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WasteCause {
    /// An order named them.
    Prefetching,
    /// They belonged to announced files of which only the first bytes were read, or which the page cache had.
    OpenedFiles,
    /// They followed a read, or belonged to a small file whose first bytes were read.
    Readahead,
    /// One of these two. Only epochs count them apart.
    PrefetchingOrReadahead,
    /// Shards were late, missing or damaged, and were decoded from others.
    DegradedReads,
    /// Reads were so small that their pages and Merkle proofs outweigh them.
    SmallReads,
}

/// The wasted bytes of some epochs by their causes.
#[derive(Default)]
struct WasteSum {
    traffic: TrafficStats,
    opens: u64,
    announced_opens: u64,
    fetched_bytes: u64,
    unread_bytes: u64,
    /// What may still be read.
    pending_bytes: u64,
}

impl TrafficWaste {
    /// The waste of the latest epochs, as far back as they are wasteful together. Concurrent orders count for each other's
    /// epochs, so no single one is judged.
    pub fn of_epochs(rows: &[EpochRow]) -> Option<TrafficWaste> {
        let mut sum = WasteSum::default();
        let mut found = None;
        for (at, row) in rows.iter().enumerate().rev() {
            // The reads before a thrifty order are history, as a recording pass is.
            if row.stats.epoch.is_none() && found.is_none() && sum.is_thrifty_order() {
                break;
            }
            let is_latest = || rows[at + 1..].iter().all(|later| later.name != row.name);
            sum.add(row, row.stats.opens < row.stats.entries && is_latest());
            found = sum.waste().or(found);
        }
        found
    }

    /// The waste of a client without epochs, which has sent so many read `requests`.
    pub fn of_total(traffic: TrafficStats, requests: u64) -> Option<TrafficWaste> {
        let cause = if is_degraded(traffic, requests) {
            WasteCause::DegradedReads
        } else if traffic.used_bytes / requests.max(1) < super::PAGE_BYTES {
            WasteCause::SmallReads
        } else {
            WasteCause::PrefetchingOrReadahead
        };
        TrafficWaste::above_limit(traffic, traffic.received_bytes, cause)
    }

    /// `settled_bytes` are the received ones that no later read can use.
    fn above_limit(traffic: TrafficStats, settled_bytes: u64, cause: WasteCause) -> Option<TrafficWaste> {
        let TrafficStats { received_bytes, used_bytes, .. } = traffic;
        let limit = used_bytes.saturating_mul(RECEIVED_PER_USED_MAX).max(used_bytes.saturating_add(WASTED_BYTES_MIN));
        (settled_bytes > limit).then_some(TrafficWaste { received_bytes, used_bytes, cause })
    }
}

fn is_degraded(traffic: TrafficStats, reads: u64) -> bool {
    traffic.spare_requests > reads / DEGRADED_PART
}

impl WasteSum {
    fn add(&mut self, row: &EpochRow, is_unfinished: bool) {
        let traffic = row.traffic.unwrap_or_default();
        self.traffic += traffic;
        self.opens += row.stats.opens;
        if row.stats.epoch.is_some() {
            self.announced_opens += row.stats.opens;
        }
        self.fetched_bytes += row.stats.storage_bytes;
        self.unread_bytes += row.unread_bytes;
        if is_unfinished {
            self.pending_bytes += row.stats.storage_bytes.saturating_sub(traffic.used_bytes + row.unread_bytes);
        }
    }

    fn is_thrifty_order(&self) -> bool {
        self.announced_opens > self.opens / 2 && self.unread_bytes < self.traffic.used_bytes
    }

    fn waste(&self) -> Option<TrafficWaste> {
        let TrafficStats { received_bytes, used_bytes, .. } = self.traffic;
        let overhead = received_bytes.saturating_sub(self.fetched_bytes);
        let overhead = overhead.min(self.fetched_bytes.saturating_mul(OVERHEAD_PER_FETCHED_MAX));
        let settled = self.fetched_bytes.saturating_sub(self.pending_bytes);
        let unexplained =
            if self.announced_opens > self.opens / 2 { WasteCause::OpenedFiles } else { WasteCause::Readahead };
        let causes = [
            (
                overhead,
                if is_degraded(self.traffic, self.opens) { WasteCause::DegradedReads } else { WasteCause::SmallReads },
            ),
            (settled.saturating_sub(used_bytes + self.unread_bytes), unexplained),
            (self.unread_bytes, WasteCause::Prefetching),
        ];
        let (_, cause) = causes.into_iter().max_by_key(|(bytes, _)| *bytes)?;
        TrafficWaste::above_limit(self.traffic, (settled + overhead).min(received_bytes), cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A finished epoch with so many MiB.
    fn row(received: u64, fetched: u64, used: u64, unread: u64) -> EpochRow {
        let traffic =
            TrafficStats { received_bytes: received << 20, used_bytes: used << 20, ..TrafficStats::default() };
        let mut row = EpochRow { traffic: Some(traffic), unread_bytes: unread << 20, ..EpochRow::default() };
        row.stats.storage_bytes = fetched << 20;
        row.stats.opens = 1000;
        row
    }

    fn cause(rows: &[EpochRow]) -> Option<WasteCause> {
        TrafficWaste::of_epochs(rows).map(|waste| waste.cause)
    }

    #[test]
    fn the_largest_cause_is_named_above_twice_the_used_bytes() {
        assert_eq!(cause(&[row(200, 200, 100, 100)]), None);
        assert_eq!(cause(&[row(201, 200, 100, 90)]), Some(WasteCause::Prefetching));
        assert_eq!(cause(&[row(201, 200, 100, 10)]), Some(WasteCause::Readahead));
        let mut overhead = row(300, 100, 100, 0);
        assert_eq!(cause(&[overhead.clone()]), Some(WasteCause::SmallReads));
        overhead.traffic.as_mut().expect("has traffic").spare_requests = 500;
        assert_eq!(cause(&[overhead]), Some(WasteCause::DegradedReads));
    }

    #[test]
    fn an_earlier_job_neither_hides_waste_nor_is_blamed_on_a_later_one() {
        let waste = TrafficWaste::of_epochs(&[row(9000, 9000, 9000, 0), row(50, 50, 10, 0), row(50, 50, 10, 0)]);
        assert_eq!(waste.map(|waste| waste.received_bytes), Some(100 << 20));
        assert_eq!(cause(&[row(50, 50, 10, 0), row(900, 900, 900, 0)]), None);
    }

    #[test]
    fn an_order_is_not_blamed_for_readahead_or_for_the_pass_before_it() {
        let announced = |mut row: EpochRow| {
            row.stats.epoch = Some(0);
            row
        };
        assert_eq!(cause(&[announced(row(50, 50, 0, 0))]), Some(WasteCause::OpenedFiles));
        assert_eq!(cause(&[row(100, 100, 10, 0), announced(row(11, 11, 10, 0))]), None);
    }

    #[test]
    fn bytes_that_may_still_be_read_and_those_of_a_cache_group_are_no_waste() {
        let mut running = row(70, 70, 6, 0);
        running.stats.entries = 100_000;
        assert_eq!(cause(&[running]), None);
        assert_eq!(cause(&[row(500, 0, 100, 0)]), None);
    }
}
