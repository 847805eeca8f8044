//! [`LocalRecency`]: the hits that one process has not reported yet, and what it may evict. Times are those of the ledger.

use super::ledger::{PagePlace, RegionReader};
use rustc_hash::FxHashMap;

/// Beyond this, every second change of the orders is forgotten.
const ORDER_CHANGES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct LocalRecency {
    /// Bytes by the start of their region.
    hits: FxHashMap<PagePlace, (u64, RegionReader)>,
    unreported_bytes: u64,
    joined: u64,
    /// The latest time that this process has seen.
    clock: u64,
    /// The tick and the time of each change of the orders.
    order_changes: Vec<(u64, u64)>,
    idle_before: u64,
}

impl LocalRecency {
    pub fn new(clock: u64) -> LocalRecency {
        LocalRecency {
            hits: FxHashMap::default(),
            unreported_bytes: 0,
            joined: clock,
            clock,
            order_changes: Vec::new(),
            idle_before: u64::MAX,
        }
    }

    /// It may evict regions that no order has used since this time. Until its first order, that is plain LRU.
    pub fn idle_before(&self) -> u64 {
        self.idle_before
    }

    pub fn unreported_bytes(&self) -> u64 {
        self.unreported_bytes
    }

    pub fn note_hit(&mut self, region: PagePlace, bytes: u64, reader: RegionReader) {
        let (sum, latest) = self.hits.entry(region).or_insert((0, reader));
        *sum += bytes;
        if reader != RegionReader::Other {
            *latest = reader;
        }
        self.unreported_bytes += bytes;
    }

    pub fn take_hits(&mut self, clock: u64) -> FxHashMap<PagePlace, (u64, RegionReader)> {
        self.clock = clock;
        self.unreported_bytes = 0;
        std::mem::take(&mut self.hits)
    }

    /// Both arguments are ticks of the read buffers.
    pub fn note_orders(&mut self, now: u64, used_since: u64) {
        let before = self.order_changes.iter().rfind(|(tick, _)| *tick < used_since);
        self.idle_before = before.map_or(self.joined, |(_, time)| *time);
        if self.order_changes.len() >= ORDER_CHANGES_MAX {
            self.order_changes = self.order_changes.iter().copied().step_by(2).collect();
        }
        self.order_changes.push((now, self.clock));
    }
}
