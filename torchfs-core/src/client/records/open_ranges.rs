//! Matches the reads of a file interface, such as a mount, with the ranges of the orders.
//!
//! A range counts as read at the first read that overlaps it. A read that the latest order of its caller expects, and has
//! in memory, looks into no other.

use super::group::PrefetchedRecord;
use super::part::RecordKey;
use super::{FollowedOrder, OrderRegistry, RecordOrders, TakenEntry};
use crate::cache::PAGE_BYTES;
use crate::ids::FileKey;
use crate::policy::{DataFile, OrderName};
use std::ops::Range;

/// A range within so many places of a worker is in its turn.
const TURN_PLACES: u64 = 16;

/// The kernel reads up to so far beyond the end of a range. That says nothing about the reader's position in its order.
const OVERHANG_BYTES: u64 = 256 << 10;

/// Such a read follows one of so many latest entries.
const OVERHANG_ENTRIES: usize = 8;

/// From this length on, the two pages that a range shares with its neighbours add at most a third to an epoch.
const SHARING_BYTES_MIN: u64 = 4 * PAGE_BYTES;

/// How a read relates to the ranges of the orders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::client) enum ReadTurn {
    Unexpected,
    /// It continues a range, or begins one that is far from all workers.
    Related,
    /// It begins a range in its turn.
    Due,
}

/// What the orders have of a read.
#[derive(Debug)]
pub(in crate::client) struct OverlappingRecords {
    pub turn: ReadTurn,
    /// Whether it belongs to a range that the back-off has left to its reader.
    pub is_declined: bool,
    /// All its bytes in sequence, each piece with the record that has it.
    pub pieces: Vec<(Range<u64>, Option<PrefetchedRecord>)>,
}

/// What one read has found in the orders so far.
struct RangeSearch<'a> {
    file: FileKey,
    read: Range<u64>,
    turn: ReadTurn,
    is_declined: bool,
    records: Vec<(Range<u64>, PrefetchedRecord)>,
    taken: Vec<TakenEntry>,
    /// All ranges that it overlaps, each with its order.
    overlapped: Vec<(RecordKey, &'a OrderName)>,
    /// The ranges that it overlaps out of turn, each with its distance from its reader.
    distant: Vec<(u64, RecordKey, &'a OrderName)>,
}

impl RecordOrders {
    /// Counts a read for the ranges that it begins. `None` if no order has ranges of the file.
    ///
    /// It counts for each order in whose turn it is, because the page cache hides the same read of a second job. So a caller
    /// has no latest order while several have its ranges.
    pub fn take_overlapping(&self, file: DataFile, read: &Range<u64>) -> Option<OverlappingRecords> {
        let registry = self.registry.read();
        registry.ranged_file(file)?;
        let latest = self.callers.latest();
        let mut search = RangeSearch::new(file.key, read.clone());
        if let Some(name) = &latest {
            self.search_in(&registry, name, &mut search);
        }
        if !search.is_complete() {
            for name in registry.orders.keys().filter(|&name| Some(name) != latest.as_ref()) {
                self.search_in(&registry, name, &mut search);
            }
            self.take_nearest(&registry, &mut search);
            if search.concerns_several() {
                self.callers.forget_latest();
            } else if let Some(taken) = search.taken.last() {
                self.callers.set_latest(&taken.name);
            }
        }
        self.count(search.taken.iter().map(|taken| (file, taken)));
        Some(search.finish())
    }

    fn search_in<'a>(&self, registry: &OrderRegistry, name: &'a OrderName, search: &mut RangeSearch<'a>) {
        let Some(order) = registry.orders.get(name) else { return };
        let mut order = order.lock();
        search.add_recent(name, &order);
        search.add_unread(name, &mut order);
        self.prefetch_in(registry, &mut order);
    }

    /// Counts a read that nothing else explains for the range that is nearest to its reader.
    fn take_nearest(&self, registry: &OrderRegistry, search: &mut RangeSearch<'_>) {
        if search.turn == ReadTurn::Unexpected
            && let Some(&(_, key, name)) = search.distant.iter().min_by_key(|(distance, ..)| *distance)
        {
            search.turn = ReadTurn::Related;
            let mut order = registry.orders[name].lock();
            search.taken.extend(order.planner.find(key).and_then(|(place, _)| order.take_and_keep(name, key, place)));
            self.prefetch_in(registry, &mut order);
        }
    }
}

impl<'a> RangeSearch<'a> {
    fn new(file: FileKey, read: Range<u64>) -> Self {
        RangeSearch {
            file,
            read,
            turn: ReadTurn::Unexpected,
            is_declined: false,
            records: Vec::new(),
            taken: Vec::new(),
            overlapped: Vec::new(),
            distant: Vec::new(),
        }
    }

    /// Whether the read overlaps a range, or so many bytes beyond its end.
    fn reaches(&self, key: RecordKey, beyond: u64) -> bool {
        key.file == self.file && key.offset < self.read.end && self.read.start < key.range().end + beyond
    }

    /// Whether the read is in its turn, and a record has all its bytes.
    fn is_complete(&self) -> bool {
        let has_all = |range: &Range<u64>| range.start <= self.read.start && self.read.end <= range.end;
        self.turn == ReadTurn::Due && self.records.iter().any(|(range, _)| has_all(range))
    }

    /// Whether two orders have the same range, or neighbours that are both in their turn.
    fn concerns_several(&mut self) -> bool {
        self.overlapped.sort_unstable();
        self.overlapped.dedup();
        self.overlapped.array_windows().any(|[(one, _), (next, _)]| one == next)
            || self.taken.array_windows().any(|[one, next]| one.name != next.name)
    }

    fn add_recent(&mut self, name: &'a OrderName, order: &FollowedOrder) {
        for (age, recent) in order.recent.iter().enumerate() {
            let overlaps = self.reaches(recent.key, 0);
            if overlaps {
                self.overlapped.push((recent.key, name));
                self.is_declined |= recent.is_declined;
                self.records.extend(recent.record.clone().map(|record| (recent.key.range(), record)));
            }
            let has_start = overlaps && recent.key.offset < self.read.start;
            if has_start || (age < OVERHANG_ENTRIES && self.reaches(recent.key, OVERHANG_BYTES)) {
                self.turn = self.turn.max(ReadTurn::Related);
            }
        }
    }

    fn add_unread(&mut self, name: &'a OrderName, order: &mut FollowedOrder) {
        for key in order.planner.overlapping(self.file, &self.read) {
            let Some((place, distance)) = order.planner.find(key) else { continue };
            self.overlapped.push((key, name));
            self.records.extend(order.planner.content(place).map(|record| (key.range(), record.clone())));
            if order.recent.has_place(place) {
                self.turn = self.turn.max(ReadTurn::Related);
            } else if distance <= TURN_PLACES {
                self.turn = ReadTurn::Due;
                self.taken.extend(order.take_and_keep(name, key, place));
            } else {
                self.distant.push((distance, key, name));
            }
        }
    }

    fn finish(mut self) -> OverlappingRecords {
        self.records.sort_by_key(|(range, _)| range.start);
        let read = self.read;
        let pieces = split(read.clone(), self.records);
        for TakenEntry { key, record, .. } in &self.taken {
            let Some(tally) = record.as_ref().map(PrefetchedRecord::tally) else { continue };
            // Its reader has wanted it, even if another record provides the same bytes.
            if !pieces.iter().flat_map(|(_, used)| used).any(|used| std::ptr::eq(used.tally(), tally)) {
                tally.note_read(&(read.start.max(key.offset)..read.end.min(key.range().end)));
            }
            shared_pages(key.range(), &read).for_each(|page| tally.note_read(&page));
        }
        let is_declined = self.is_declined || self.taken.iter().any(|taken| taken.is_declined);
        OverlappingRecords { turn: self.turn, is_declined, pieces }
    }
}

/// The first and the last page of a range, if a read leaves out just that page. The kernel has it from a neighbour.
fn shared_pages(range: Range<u64>, read: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let is_long = range.end - range.start >= SHARING_BYTES_MIN;
    let left_out = [range.start..read.start, read.end..range.end];
    left_out.into_iter().filter(move |part| is_long && part.start + PAGE_BYTES == part.end)
}

/// Cuts a range into the pieces that sorted records have, and the gaps between them. More than two gaps become one request.
fn split(
    mut rest: Range<u64>,
    records: Vec<(Range<u64>, PrefetchedRecord)>,
) -> Vec<(Range<u64>, Option<PrefetchedRecord>)> {
    let mut pieces = Vec::new();
    for (range, record) in records {
        let piece = range.start.max(rest.start)..range.end.min(rest.end);
        if piece.is_empty() {
            continue;
        }
        if rest.start < piece.start {
            pieces.push((rest.start..piece.start, None));
        }
        rest.start = piece.end;
        pieces.push((piece, Some(record)));
    }
    if !rest.is_empty() {
        pieces.push((rest, None));
    }

    let gaps: Vec<usize> = (0..pieces.len()).filter(|&at| matches!(pieces[at], (_, None))).collect();
    if let [first, _, .., last] = gaps[..] {
        let (Range { start, .. }, _) = pieces[first];
        let (Range { end, .. }, _) = pieces[last];
        pieces.splice(first..=last, [(start..end, None)]);
    }
    pieces
}
