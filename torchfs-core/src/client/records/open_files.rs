//! Matches the opens of a file interface, such as a mount, with the whole files of the orders.
//!
//! A file counts as read when it is opened. The kernel splits and widens reads, and decoders reopen files, so the most
//! recent records of each order stay in memory. After many unexpected opens in a row, an order searches for its reader
//! further ahead.

use super::group::PrefetchedRecord;
use super::open_ranges::ReadTurn;
use super::part::RecordKey;
use super::{FollowedOrder, OrderRegistry, RecordOrders, TakenEntry};
use crate::cache::BackoffReport;
use crate::ids::FileKey;
use crate::policy::{DataFile, OrderName, OrderPosition};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::ops::Range;
use torchfs_protocol::serial::SerialGuard;

/// The latest entries that stay: one for each worker, and those that a read-only mount has just stored.
const RECENT_ENTRIES_MAX: usize = 256;

/// They take at most this part of an order's memory.
const RECENT_PART: u64 = 8;

/// Up to so many of them may take half of it, because workers are still reading them.
const UNFINISHED_ENTRIES_MAX: u64 = 16;

/// An order looks for its reader after so many unexpected opens in a row, and whenever their number has doubled.
const SEEK_OPENS: usize = 64;

/// The latest unexpected files that it looks for. Several ranks may share them.
const SEEK_OPENS_MAX: usize = 1024;

/// The opens that no order has expected, since the last read of one order.
#[derive(Debug, Default)]
pub(super) struct UnexpectedOpens {
    count: usize,
    latest: VecDeque<FileKey>,
}

/// The entries that were taken last with their places, the latest first.
#[derive(Debug, Default)]
pub(super) struct RecentEntries {
    entries: VecDeque<(u64, TakenEntry)>,
    bytes: u64,
}

impl RecentEntries {
    pub fn trim(&mut self, share_bytes: u64, turn_records: u64) {
        let entries_max = |bytes: u64| {
            if bytes <= share_bytes / RECENT_PART {
                RECENT_ENTRIES_MAX
            } else if bytes <= share_bytes / 2 {
                turn_records.clamp(1, UNFINISHED_ENTRIES_MAX) as usize
            } else {
                1
            }
        };
        while self.entries.len() > entries_max(self.bytes)
            && let Some((_, oldest)) = self.entries.pop_back()
        {
            self.bytes -= u64::from(oldest.key.len);
            // An open file keeps its tally, and a read-only mount closes files late.
            if let Some(record) = oldest.record.filter(|record| record.is_read_file()) {
                record.tally().settle();
            }
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &TakenEntry> {
        self.entries.iter().map(|(_, entry)| entry)
    }

    pub fn has_place(&self, place: u64) -> bool {
        self.entries.iter().any(|(other, _)| *other == place)
    }
}

/// A whole file that an order has expected.
#[derive(Debug)]
pub(in crate::client) struct ExpectedOpen {
    pub record: Option<PrefetchedRecord>,
    /// The whole file that follows it.
    pub next: Option<DataFile>,
    /// `None` if it is out of turn.
    pub position: Option<OrderPosition>,
}

impl FollowedOrder {
    pub(super) fn take_and_keep(&mut self, name: &OrderName, key: RecordKey, place: u64) -> Option<TakenEntry> {
        let taken = self.take(name, key, place)?;
        self.recent.bytes += u64::from(key.len);
        self.recent.entries.push_front((place, TakenEntry { backoff: BackoffReport::default(), ..taken.clone() }));
        Some(taken)
    }
}

impl RecordOrders {
    /// Counts an open for the order that expects the whole file soonest.
    pub fn take_file(&self, file: DataFile) -> Option<ExpectedOpen> {
        let key = RecordKey::new(file.key, &(0..file.bytes));
        let registry = self.registry.read();
        if let Some((name, order)) = self.callers.latest().and_then(|name| registry.orders.get_key_value(&name)) {
            let order = order.lock();
            if matches!(order.planner.find(key), Some((place, 0)) if !order.planner.is_repeated(key, place)) {
                return self.open_in(&registry, name, order, file, ReadTurn::Due);
            }
        }

        let mut expecting = SmallVec::<_, 8>::new();
        for (name, order) in &registry.orders {
            let planner = &order.lock().planner;
            if let Some((place, distance)) = planner.find(key) {
                let is_out_of_turn = distance > planner.drift() || planner.is_repeated(key, place);
                expecting.push((is_out_of_turn, distance, name, order));
            }
        }
        expecting.sort_by_key(|&(is_out_of_turn, distance, ..)| (is_out_of_turn, distance));

        if expecting.first().is_none_or(|&(is_out_of_turn, ..)| is_out_of_turn) {
            let again =
                registry.orders.values().find_map(|it| it.lock().recent.iter().find(|it| it.key == key).cloned());
            if again.is_none() && expecting.is_empty() {
                self.seek_readers(&registry, file.key);
                return None;
            }
            if self.is_on_timeline(file) {
                return None;
            }
            if let Some(taken) = again {
                self.count([(file, &taken)]);
                return Some(ExpectedOpen { record: taken.record, next: None, position: None });
            }
        }
        expecting.into_iter().find_map(|(is_out_of_turn, _, name, order)| {
            self.callers.set_latest(name);
            let turn = if is_out_of_turn { ReadTurn::Related } else { ReadTurn::Due };
            self.open_in(&registry, name, order.lock(), file, turn)
        })
    }

    /// Takes a whole file from an order, if that still has it.
    fn open_in(
        &self,
        registry: &OrderRegistry,
        name: &OrderName,
        mut order: SerialGuard<'_, FollowedOrder>,
        file: DataFile,
        turn: ReadTurn,
    ) -> Option<ExpectedOpen> {
        let key = RecordKey::new(file.key, &(0..file.bytes));
        let (place, _) = order.planner.find(key)?;
        let turn_records = order.planner.part_at(place).map_or(1, |(part, _)| part.turn_records);
        let position = (turn == ReadTurn::Due)
            .then(|| OrderPosition::new(Some(name.clone()), place, turn_records, order.planner.drift()));
        let next = order.planner.part_at(place + 1).and_then(|(part, at)| part.entries.whole_file(at));
        let taken = order.take_and_keep(name, key, place)?;
        taken.record.as_ref().inspect(|record| record.tally().note_opened());
        self.prefetch_in(registry, &mut order);
        drop(order);

        self.count([(file, &taken)]);
        Some(ExpectedOpen { record: taken.record, next, position })
    }

    /// Notes an unexpected open. A reader may have skipped entries, or have found them in the page cache.
    fn seek_readers(&self, registry: &OrderRegistry, file: FileKey) {
        for order in registry.orders.values() {
            let order = &mut *order.lock();
            let opens = &mut order.unexpected;
            opens.count += 1;
            opens.latest.truncate(SEEK_OPENS_MAX - 1);
            opens.latest.push_front(file);
            if opens.count >= SEEK_OPENS && opens.count.is_power_of_two() {
                order.backoff.withdrawing(|| order.planner.seek(opens.latest.make_contiguous()));
                self.prefetch_in(registry, order);
            }
        }
    }

    /// As [`RecordPlanner::unread_files`](super::planner::RecordPlanner::unread_files). `None` if it has no such order.
    pub fn unread_files(&self, name: &OrderName, places: Range<u64>) -> Option<Vec<Option<DataFile>>> {
        Some(self.registry.read().orders.get(name)?.lock().planner.unread_files(places))
    }

    /// The content of a whole file that waits for its turn. This does not count as a read.
    pub fn peek_file(&self, file: DataFile) -> Option<Bytes> {
        let whole = 0..file.bytes;
        let registry = self.registry.read();
        let latest = self.callers.latest().and_then(|name| registry.orders.get(&name));
        latest.into_iter().chain(registry.orders.values()).find_map(|order| {
            let planner = &order.lock().planner;
            let (place, _) = planner.find(RecordKey::new(file.key, &whole))?;
            planner.content(place)?.peek_bytes(&whole)
        })
    }
}
