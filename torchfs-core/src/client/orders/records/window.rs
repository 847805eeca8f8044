//! [`RecordWindow`]: follows the reader of one name through its epochs. Bookkeeping only: no I/O, no clock.
//!
//! Only the places near the reader are indexed, so the cost does not depend on the length of an order. A record that is
//! far behind the latest read counts as skipped.
//!
//! Records are fetched in their order, up to the *lead* ahead of the reader. Each takes along its *run*: the records that
//! are stored next to it and are needed within the *reach*. So a reader that shuffles within a window gets whole shards.

use super::part::{OrderPart, RecordKey, RecordSite};
use crate::error::Result;
use crate::policy::{EpochProgress, check_continued};
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

/// The lead in places: what a fast reader takes in a tenth of a second.
pub(super) const LEAD_RECORDS: u64 = 8192;

/// The lead in bytes, if there is as much memory.
const LEAD_BYTES: u64 = 64 << 20;

/// The lead is at least this many turns of all workers.
const LEAD_TURNS: u64 = 2;

/// The reach in places.
const REACH_RECORDS: u64 = 1 << 16;

/// The lead is fetched in this many groups or more. Each group needs few requests for each node.
const GROUPS_AHEAD: u64 = 8;

/// Most records of a group, with their runs. The reader of the first waits for all.
const GROUP_RECORDS: u64 = LEAD_RECORDS / GROUPS_AHEAD;

/// Records count as neighbours if at most so many bytes lie between them, such as the headers of a tar file.
const GAP_BYTES_MAX: u64 = 2048;

/// A worker may be this many turns behind or ahead of the others.
const DRIFT_TURNS: u64 = 8;

/// Limits of that distance in records.
const DRIFT_RECORDS: (u64, u64) = (64, 1 << 16);

/// The reader has jumped beyond that distance after this many reads in a row that are near each other.
const JUMP_READS: u32 = 16;

/// The epochs of one name. `T` is the content of a fetched record.
#[derive(Debug)]
pub struct RecordWindow<T> {
    parts: VecDeque<PlacedPart>,
    /// The places from `front` on.
    slots: VecDeque<RecordSlot<T>>,
    front: u64,
    /// The bytes of all places before the end of the slots.
    planned_bytes: u64,
    /// The unread records of the slots, with their places.
    unread: BTreeSet<(RecordKey, u64)>,
    /// Those of them that were not offered for fetching.
    unoffered: BTreeSet<(RecordSite, u64)>,
    /// The place after the latest that was read.
    read_end: u64,
    /// All places before this one were offered.
    offered_end: u64,
    /// Bytes of the slots with content.
    ahead_bytes: u64,
    /// Its part of the memory.
    share_bytes: u64,
    turn_records: u64,
    /// The epoch that the reader has last declared to begin.
    begun: Option<u64>,
    /// The latest read if it was far ahead, and how many in a row were near it.
    far_reads: Option<(u64, u32)>,
}

#[derive(Debug)]
struct PlacedPart {
    /// The first place of its epoch, and its own.
    epoch_start: u64,
    start: u64,
    part: OrderPart,
}

#[derive(Debug)]
struct RecordSlot<T> {
    /// The bytes of all places before it.
    start_bytes: u64,
    /// `None` if it was read.
    record: Option<(RecordKey, RecordSite)>,
    content: Option<T>,
}

impl PlacedPart {
    fn end(&self) -> u64 {
        self.start + self.part.count()
    }
}

impl<T> Default for RecordWindow<T> {
    fn default() -> Self {
        RecordWindow {
            parts: VecDeque::new(),
            slots: VecDeque::new(),
            front: 0,
            planned_bytes: 0,
            unread: BTreeSet::new(),
            unoffered: BTreeSet::new(),
            read_end: 0,
            offered_end: 0,
            ahead_bytes: 0,
            share_bytes: 0,
            turn_records: 1,
            begun: None,
            far_reads: None,
        }
    }
}

impl<T> RecordWindow<T> {
    /// Adds an epoch, which replaces those with the same or a higher number, or a further part of the last one.
    ///
    /// # Errors
    /// `InvalidInput` for a part of another epoch.
    pub fn announce(&mut self, part: OrderPart) -> Result<()> {
        if part.continues {
            check_continued(part.epoch, self.parts.back().map(|last| last.part.epoch))?;
        } else {
            self.forget_from(part.epoch);
        }
        let start = self.end().max(self.front);
        let epoch_start = self.parts.back().filter(|_| part.continues).map_or(start, |last| last.epoch_start);
        self.turn_records = part.turn_records;
        self.parts.push_back(PlacedPart { epoch_start, start, part });
        self.advance();
        Ok(())
    }

    /// Removes the epochs with this number or a higher one.
    pub fn forget_from(&mut self, epoch: u64) {
        self.parts.retain(|other| other.part.epoch < epoch);
        let end = self.end().max(self.front);
        while self.planned_end() > end {
            self.clear(self.planned_end() - 1);
            self.planned_bytes = self.slots.pop_back().map_or(0, |slot| slot.start_bytes);
        }
        (self.read_end, self.offered_end) = (self.read_end.min(end), self.offered_end.min(end));
    }

    /// Skips what is left of the epochs before this one.
    pub fn begin(&mut self, epoch: u64) {
        let start = self.parts.iter().find(|other| other.part.epoch >= epoch).map_or(self.end(), |first| first.start);
        while self.front < start && !self.slots.is_empty() {
            self.pop_front();
        }
        (self.front, self.read_end) = (self.front.max(start), self.read_end.max(start));
        self.parts.retain(|other| other.part.epoch >= epoch);
        self.begun = Some(epoch);
        self.advance();
    }

    /// Sets the memory that its records may take.
    pub fn set_share(&mut self, bytes: u64) {
        self.share_bytes = bytes;
        self.advance();
    }

    /// The first unread place of a record, and how far it is ahead of the reader.
    pub fn find(&self, key: RecordKey) -> Option<(u64, u64)> {
        let &(_, place) = self.unread.range((key, 0)..).next().filter(|(found, _)| *found == key)?;
        // A rank that waits for the others at the end of an epoch must not take their last reads.
        let placed = self.parts.iter().rfind(|placed| placed.start <= place)?;
        let is_waiting = self.read_end <= placed.epoch_start && self.begun.is_some_and(|it| it < placed.part.epoch);
        Some((place, place.saturating_sub(self.read_end) + if is_waiting { REACH_RECORDS } else { 0 }))
    }

    /// Marks a place from [`RecordWindow::find`] as read. Returns its epoch, and its content if it was fetched.
    pub fn take(&mut self, place: u64) -> Option<(EpochProgress, Option<T>)> {
        let content = self.clear(place);
        // A program may look at any sample in between. That must not skip all before it.
        let near = self.far_reads.filter(|(last, _)| last.abs_diff(place) <= self.drift());
        let reads = near.map_or(1, |(_, reads)| reads + 1);
        self.far_reads = (place > self.read_end + self.drift() && reads < JUMP_READS).then_some((place, reads));
        if self.far_reads.is_none() {
            self.read_end = self.read_end.max(place + 1);
        }
        let number = self.part_at(place).map(|(part, _)| part.epoch);
        let epoch = self.progress().find(|epoch| Some(epoch.epoch) == number);
        self.advance();
        Some((epoch?, content))
    }

    /// The most bytes of the next group, if one is due and its share has room.
    pub fn due_bytes(&self) -> Option<u64> {
        let (lead_records, lead_bytes) = self.lead();
        let (group_bytes, next) = (self.group_bytes(), self.offered_end.max(self.front));
        let has_places =
            next + GROUP_RECORDS <= self.read_end + lead_records || self.end() <= self.read_end + lead_records;
        let has_bytes = self.distance_bytes(next) + group_bytes <= lead_bytes;
        let is_due = next < self.planned_end().min(self.read_end + lead_records) && has_places && has_bytes;
        (is_due && self.ahead_bytes + group_bytes <= self.share_bytes).then_some(group_bytes)
    }

    /// Offers the next records for fetching, with their runs. The first may exceed [`RecordWindow::due_bytes`]. Their
    /// reader fetches those that get no [content](RecordWindow::fetching).
    pub fn next_group(&mut self) -> Vec<(u64, RecordKey)> {
        let ((lead_records, lead_bytes), mut room) = (self.lead(), self.group_bytes());
        let (mut group, first) = (Vec::new(), self.offered_end.max(self.front));
        let end = self.planned_end().min(self.read_end + lead_records).min(first + GROUP_RECORDS);
        for place in first..end {
            let unoffered = self.slot(place).record.filter(|&(_, site)| self.unoffered.contains(&(site, place)));
            let len = unoffered.map_or(0, |(key, _)| key.len.into());
            let is_full = group.len() as u64 == GROUP_RECORDS || (!group.is_empty() && len > room);
            if place > first && (is_full || self.distance_bytes(place) >= lead_bytes) {
                break;
            }
            self.offered_end = place + 1;
            let Some((key, site)) = unoffered else { continue };
            self.unoffered.remove(&(site, place));
            group.push((place, key));
            room = room.saturating_sub(len);
            if self.reach_bytes() > 0 {
                self.add_run((site, place), len, &mut room, &mut group);
            }
        }
        group
    }

    /// Adds the neighbours on both sides of a record, while there is room.
    fn add_run(&mut self, first: (RecordSite, u64), len: u64, room: &mut u64, group: &mut Vec<(u64, RecordKey)>) {
        let (area, mut run) = (first.0.area, first.0.at..first.0.at + len);
        for is_forward in [true, false] {
            while (group.len() as u64) < GROUP_RECORDS {
                let next = match is_forward {
                    true => self.unoffered.range((Bound::Excluded(first), Bound::Unbounded)).next(),
                    false => self.unoffered.range(..first).next_back(),
                };
                let Some(&(site, place)) = next.filter(|(site, _)| site.area == area) else { break };
                let Some((key, _)) = self.slot(place).record else { break };
                let (len, end) = (u64::from(key.len), site.at + u64::from(key.len));
                let is_near = site.at <= run.end + GAP_BYTES_MAX && run.start <= end + GAP_BYTES_MAX;
                if !is_near || len > *room || self.distance_bytes(place) >= self.reach_bytes() {
                    break;
                }
                self.unoffered.remove(&(site, place));
                group.push((place, key));
                (run, *room) = (run.start.min(site.at)..run.end.max(end), *room - len);
            }
        }
    }

    /// Notes the fetch of a record from [`RecordWindow::next_group`].
    pub fn fetching(&mut self, place: u64, content: T) {
        let slot = &mut self.slots[(place - self.front) as usize];
        self.ahead_bytes += slot.record.map_or(0, |(key, _)| key.len.into());
        slot.content = Some(content);
    }

    pub fn progress(&self) -> impl Iterator<Item = EpochProgress> {
        let is_last =
            |at: usize| self.parts.get(at + 1).is_none_or(|next| next.part.epoch != self.parts[at].part.epoch);
        self.parts.iter().enumerate().filter(move |(at, _)| is_last(*at)).map(|(_, last)| {
            let entries = last.end() - last.epoch_start;
            let read = self.read_end.saturating_sub(last.epoch_start).min(entries);
            EpochProgress { epoch: last.part.epoch, entries, read }
        })
    }

    /// The parts that are not read completely, and the last one.
    pub fn parts(&self) -> impl Iterator<Item = &OrderPart> {
        self.parts.iter().map(|placed| &placed.part)
    }

    /// The part with a place, and the index of the place in it.
    pub fn part_at(&self, place: u64) -> Option<(&OrderPart, usize)> {
        let placed = self.parts.iter().rfind(|placed| placed.start <= place)?;
        Some((&placed.part, (place - placed.start) as usize))
    }

    /// The lead in places and in bytes.
    fn lead(&self) -> (u64, u64) {
        let turns = self.turn_records.saturating_mul(LEAD_TURNS).min(REACH_RECORDS);
        let lead_bytes = self.distance_bytes(self.read_end + turns).max(LEAD_BYTES);
        (turns.max(LEAD_RECORDS), lead_bytes.min(self.share_bytes))
    }

    fn drift(&self) -> u64 {
        self.turn_records.saturating_mul(DRIFT_TURNS).clamp(DRIFT_RECORDS.0, DRIFT_RECORDS.1)
    }

    fn group_bytes(&self) -> u64 {
        LEAD_BYTES.min(self.share_bytes) / GROUPS_AHEAD
    }

    /// A group frees its memory when all of its records are read. So runs take up to twice the reach.
    fn reach_bytes(&self) -> u64 {
        self.share_bytes.saturating_sub(LEAD_BYTES) / 2
    }

    /// The bytes of the indexed places between the reader and a place.
    fn distance_bytes(&self, place: u64) -> u64 {
        let bytes_before = |place: u64| {
            let slot = self.slots.get(place.saturating_sub(self.front) as usize);
            slot.map_or(self.planned_bytes, |slot| slot.start_bytes)
        };
        bytes_before(place).saturating_sub(bytes_before(self.read_end))
    }

    fn slot(&self, place: u64) -> &RecordSlot<T> {
        &self.slots[(place - self.front) as usize]
    }

    fn end(&self) -> u64 {
        self.parts.back().map_or(0, PlacedPart::end)
    }

    fn planned_end(&self) -> u64 {
        self.front + self.slots.len() as u64
    }

    /// Drops the places and parts behind the reader, and indexes the next places.
    fn advance(&mut self) {
        let drift = self.drift();
        let is_passed = |front: u64, slot: &RecordSlot<T>, read_end: u64| {
            front < read_end && (slot.record.is_none() || front + drift < read_end)
        };
        while self.slots.front().is_some_and(|slot| is_passed(self.front, slot, self.read_end)) {
            self.pop_front();
        }
        // A finished epoch stays until the next one is read.
        while self.parts.get(1).is_some_and(|next| next.start <= self.front && next.epoch_start < self.read_end) {
            self.parts.pop_front();
        }
        for place in self.planned_end()..self.end().min(self.read_end + REACH_RECORDS) {
            if place >= self.read_end + drift.max(LEAD_RECORDS) && self.distance_bytes(place) >= self.reach_bytes() {
                break;
            }
            let record = self.part_at(place).and_then(|(part, at)| part.entry(at));
            self.slots.push_back(RecordSlot { start_bytes: self.planned_bytes, record, content: None });
            if let Some((key, site)) = record {
                self.planned_bytes += u64::from(key.len);
                self.unread.insert((key, place));
                self.unoffered.insert((site, place));
            }
        }
    }

    fn pop_front(&mut self) {
        self.clear(self.front);
        self.slots.pop_front();
        self.front += 1;
    }

    fn clear(&mut self, place: u64) -> Option<T> {
        let slot = &mut self.slots[(place - self.front) as usize];
        let ((key, site), content) = (slot.record.take()?, slot.content.take());
        self.unread.remove(&(key, place));
        match content {
            Some(_) => self.ahead_bytes -= u64::from(key.len),
            None => _ = self.unoffered.remove(&(site, place)),
        }
        content
    }
}

#[cfg(test)]
#[path = "window_test.rs"]
mod tests;
