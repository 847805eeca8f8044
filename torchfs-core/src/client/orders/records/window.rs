//! [`RecordWindow`]: follows the reader of one name through its epochs of records. Bookkeeping only: no I/O, no clock.
//!
//! Only the places near the reader are indexed, so the cost does not depend on the length of an order. A record that is
//! far behind the latest read counts as skipped.

use super::order::RecordRange;
use crate::ids::FileKey;
use crate::policy::EpochProgress;
use std::collections::{BTreeSet, VecDeque};

/// Places ahead of the reader that may be fetched: what a fast reader takes in a tenth of a second.
pub const AHEAD_RECORDS: u64 = 8192;

/// A worker may be this many turns behind or ahead of the others.
const DRIFT_TURNS: u64 = 8;

/// Limits of that distance in records.
const DRIFT_RECORDS: (u64, u64) = (64, 1 << 16);

/// Names the bytes of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordKey {
    pub offset: u64,
    pub len: u32,
    pub file: FileKey,
}

/// The records of an epoch. Each has a file.
#[derive(Debug)]
pub struct RecordEpoch {
    pub number: u64,
    pub files: Vec<Option<FileKey>>,
    pub records: Vec<RecordRange>,
}

/// The epochs of one name. `T` is the content of a fetched record.
#[derive(Debug)]
pub struct RecordWindow<T> {
    /// Each with its first place.
    epochs: VecDeque<(u64, RecordEpoch)>,
    /// The places from `front` on. `None` if the record was read.
    slots: VecDeque<Option<RecordSlot<T>>>,
    front: u64,
    /// The records of the slots, with their places.
    unread: BTreeSet<(RecordKey, u64)>,
    /// The place after the latest that was read.
    read_end: u64,
    /// The place after the latest that was offered for fetching.
    offered_end: u64,
    /// Bytes of the slots with content.
    ahead_bytes: u64,
    drift: u64,
}

#[derive(Debug)]
struct RecordSlot<T> {
    key: RecordKey,
    content: Option<T>,
}

impl<T> Default for RecordWindow<T> {
    fn default() -> Self {
        let (epochs, slots, unread) = Default::default();
        RecordWindow { epochs, slots, front: 0, unread, read_end: 0, offered_end: 0, ahead_bytes: 0, drift: 0 }
    }
}

impl<T> RecordWindow<T> {
    /// Adds an epoch. It replaces those with the same or a higher number.
    pub fn announce(&mut self, epoch: RecordEpoch, turn_records: u64) {
        self.epochs.retain(|(_, other)| other.number < epoch.number);
        let start = self.end().max(self.front);
        while self.planned_end() > start {
            self.clear(self.planned_end() - 1);
            self.slots.pop_back();
        }
        (self.read_end, self.offered_end) = (self.read_end.min(start), self.offered_end.min(start));
        self.drift = turn_records.saturating_mul(DRIFT_TURNS).clamp(DRIFT_RECORDS.0, DRIFT_RECORDS.1);
        self.epochs.push_back((start, epoch));
        self.advance();
    }

    /// Skips what is left of the epochs before this one.
    pub fn begin(&mut self, number: u64) {
        let Some(&(start, _)) = self.epochs.iter().find(|(_, epoch)| epoch.number == number) else { return };
        while self.front < start && !self.slots.is_empty() {
            self.pop_front();
        }
        (self.front, self.read_end) = (self.front.max(start), self.read_end.max(start));
        self.advance();
    }

    /// The first unread place of a record, and how far it is ahead of the reader.
    pub fn find(&self, key: RecordKey) -> Option<(u64, u64)> {
        let &(_, place) = self.unread.range((key, 0)..=(key, u64::MAX)).next()?;
        Some((place, place.saturating_sub(self.read_end)))
    }

    /// Marks a place from [`RecordWindow::find`] as read. Returns its epoch, and its content if it was fetched.
    pub fn take(&mut self, place: u64) -> Option<(EpochProgress, Option<T>)> {
        let content = self.clear(place);
        self.read_end = self.read_end.max(place + 1);
        let epoch = self.epochs.iter().rfind(|(start, _)| *start <= place).map(|epoch| self.progress_of(epoch));
        self.advance();
        Some((epoch?, content))
    }

    /// The next records to fetch, with their places, while they fit into the limits.
    pub fn unfetched(&self, bytes_max: u64, records_max: usize) -> Vec<(u64, RecordKey)> {
        let places = self.offered_end.max(self.front)..self.planned_end().min(self.read_end + AHEAD_RECORDS);
        let records = places.filter_map(|place| Some((place, self.slots[(place - self.front) as usize].as_ref()?.key)));
        let mut bytes = 0;
        let fits = |(_, key): &(u64, RecordKey)| {
            let is_first = bytes == 0;
            bytes += u64::from(key.len);
            is_first || bytes <= bytes_max
        };
        records.take(records_max).take_while(fits).collect()
    }

    /// Notes the fetch of a record from [`RecordWindow::unfetched`]. Without content, its reader fetches it.
    pub fn offered(&mut self, place: u64, content: Option<T>) {
        self.offered_end = place + 1;
        if let (Some(slot), Some(content)) = (&mut self.slots[(place - self.front) as usize], content) {
            self.ahead_bytes += u64::from(slot.key.len);
            slot.content = Some(content);
        }
    }

    /// Bytes that were fetched and not read.
    pub fn ahead_bytes(&self) -> u64 {
        self.ahead_bytes
    }

    /// Places ahead of the reader that were offered for fetching.
    pub fn ahead_records(&self) -> u64 {
        self.offered_end.saturating_sub(self.read_end)
    }

    /// Whether all records up to the end of the last epoch may be fetched now.
    pub fn is_near_end(&self) -> bool {
        self.end() <= self.read_end + AHEAD_RECORDS
    }

    pub fn progress(&self) -> impl Iterator<Item = EpochProgress> {
        self.epochs.iter().map(|epoch| self.progress_of(epoch))
    }

    /// The files of all epochs.
    pub fn files(&self) -> impl Iterator<Item = FileKey> {
        self.epochs.iter().flat_map(|(_, epoch)| epoch.files.iter().flatten().copied())
    }

    fn progress_of(&self, (start, epoch): &(u64, RecordEpoch)) -> EpochProgress {
        let entries = epoch.records.len() as u64;
        EpochProgress { epoch: epoch.number, entries, read: self.read_end.saturating_sub(*start).min(entries) }
    }

    fn end(&self) -> u64 {
        self.epochs.back().map_or(0, |(start, epoch)| start + epoch.records.len() as u64)
    }

    fn planned_end(&self) -> u64 {
        self.front + self.slots.len() as u64
    }

    /// Drops the places and epochs behind the reader, and indexes the next places.
    fn advance(&mut self) {
        while self.slots.front().is_some_and(|slot| slot.is_none() || self.front + self.drift < self.read_end) {
            self.pop_front();
        }
        while self.epochs.get(1).is_some_and(|(start, _)| *start <= self.front) {
            self.epochs.pop_front();
        }
        for place in self.planned_end()..self.end().min(self.read_end + self.drift.max(AHEAD_RECORDS)) {
            let slot = self.key_at(place).map(|key| RecordSlot { key, content: None });
            self.unread.extend(slot.as_ref().map(|slot| (slot.key, place)));
            self.slots.push_back(slot);
        }
    }

    fn key_at(&self, place: u64) -> Option<RecordKey> {
        let (start, epoch) = self.epochs.iter().rfind(|(start, _)| *start <= place)?;
        let record = epoch.records.get((place - start) as usize)?;
        Some(RecordKey { offset: record.offset, len: record.len, file: epoch.files[record.file as usize]? })
    }

    fn pop_front(&mut self) {
        self.clear(self.front);
        self.slots.pop_front();
        self.front += 1;
    }

    fn clear(&mut self, place: u64) -> Option<T> {
        let slot = self.slots[(place - self.front) as usize].take()?;
        self.unread.remove(&(slot.key, place));
        slot.content.inspect(|_| self.ahead_bytes -= u64::from(slot.key.len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const FILE: FileKey = FileKey::new(7, 1);

    fn key(offset: u64) -> RecordKey {
        RecordKey { offset, len: 10, file: FILE }
    }

    fn epoch(number: u64, offsets: impl IntoIterator<Item = u64>) -> RecordEpoch {
        let records = offsets.into_iter().map(|offset| RecordRange::new(0, offset, 10)).collect();
        RecordEpoch { number, files: vec![Some(FILE)], records }
    }

    /// Fetches up to 1,000 bytes ahead. The content of a record is its offset.
    fn fetch(window: &mut RecordWindow<u64>) {
        while window.ahead_bytes() < 1000
            && let Some(&(place, key)) = window.unfetched(10, 1).first()
        {
            window.offered(place, Some(key.offset));
        }
    }

    /// Returns the epoch that the read counts for, and whether the record was prefetched.
    fn read(window: &mut RecordWindow<u64>, offset: u64) -> Option<(u64, bool)> {
        fetch(window);
        let (epoch, content) = window.take(window.find(key(offset))?.0)?;
        assert!(content.is_none_or(|content| content == offset));
        Some((epoch.epoch, content.is_some()))
    }

    #[test]
    fn workers_in_turn_find_all_records_prefetched_in_a_small_window() {
        let mut window = RecordWindow::default();
        window.announce(epoch(0, 0..40_000), 4 * 10);
        for turn in (0..40_000).step_by(40) {
            for offset in [3, 1, 0, 2].into_iter().flat_map(|worker| (0..10).map(move |at| turn + 10 * worker + at)) {
                assert_eq!(read(&mut window, offset), Some((0, true)));
            }
            assert!(window.slots.len() as u64 <= AHEAD_RECORDS);
        }
        assert_eq!((window.ahead_bytes(), window.unread.len()), (0, 0));
    }

    #[test]
    fn skipped_records_free_their_memory() {
        let mut window = RecordWindow::default();
        window.announce(epoch(0, 0..5000), 1);
        assert_eq!(read(&mut window, 1000), Some((0, false)));
        assert_eq!(read(&mut window, 1001), Some((0, true)));
        assert_eq!(read(&mut window, 5), None);
    }

    #[test]
    fn an_epoch_that_begins_ends_the_one_before() {
        let mut window = RecordWindow::default();
        window.announce(epoch(0, 0..50_000), 1);
        window.announce(epoch(1, (0..50_000).rev()), 1);
        assert_eq!(read(&mut window, 0), Some((0, true)));
        window.begin(1);
        assert_eq!(read(&mut window, 49_999), Some((1, true)));
        assert_eq!(window.progress().collect::<Vec<_>>(), [EpochProgress { epoch: 1, entries: 50_000, read: 1 }]);
    }

    proptest! {
        #[test]
        fn the_accounts_hold_after_any_steps(steps in prop::collection::vec((0u8..8, 0u64..4, 1u64..300), 1..80)) {
            let mut window = RecordWindow::default();
            for (step, number, value) in steps {
                match step {
                    0 => window.announce(epoch(number, (0..value).map(|at| at * 7 % 200)), 1),
                    1 => window.begin(number),
                    _ => drop(read(&mut window, value)),
                }
                let slots = window.slots.iter().flatten();
                prop_assert_eq!(window.unread.len(), slots.clone().count());
                prop_assert_eq!(window.ahead_bytes(), 10 * slots.filter(|slot| slot.content.is_some()).count() as u64);
                for &(key, place) in &window.unread {
                    prop_assert_eq!(window.key_at(place), Some(key));
                }
            }
        }
    }
}
