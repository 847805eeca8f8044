//! [`RecordPlanner`]: chooses the records of one name that wait in memory. Bookkeeping only: no I/O, no clock.
//!
//! An [`OrderFollower`] knows where the reader is. Only the places near the reader are indexed for it, so the cost does
//! not depend on the length of an order.
//!
//! Records are fetched in their order, up to the *prefetch depth* ahead of the reader. Each takes along its *run*: the
//! records that are stored next to it and are needed within the *coalescing distance*. So a reader that shuffles within
//! a window gets whole shards.

use super::part::{OrderPart, RecordKey};
use crate::content::RecordSite;
use crate::error::Result;
use crate::ids::FileKey;
use crate::policy::EpochProgress;
use crate::policy::follower::{EntryIndex, FollowerRules, OrderFollower, PartHeader, PlacedPart};
use rustc_hash::FxHashMap;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, VecDeque};
use std::ops::{Bound, Range};

/// The prefetch depth in places: what a fast reader takes in a tenth of a second.
pub(super) const PREFETCH_DEPTH_RECORDS: u64 = 8192;

/// The prefetch depth in bytes, if there is as much memory.
pub(super) const PREFETCH_DEPTH_BYTES: u64 = 64 << 20;

/// The prefetch depth is at least this many turns of all workers.
const PREFETCH_DEPTH_TURNS: u64 = 2;

/// This part of an epoch is prefetched before it begins. The job may end instead.
const UNBEGUN_PART: u64 = 8;

/// The coalescing distance in places.
const COALESCING_RECORDS: u64 = 1 << 16;

/// A whole file of this length takes no neighbours along. Their memory would cost more CPU time than their requests.
const LONE_FILE_BYTES_MIN: u64 = 256 << 10;

/// The records within the prefetch depth are fetched in this many groups or more. Each group needs few requests for
/// each node.
const GROUPS_AHEAD: u64 = 8;

/// Most records of a group, with their runs. The reader of the first waits for all.
const GROUP_RECORDS: u64 = PREFETCH_DEPTH_RECORDS / GROUPS_AHEAD;

/// A read is compared with at most so many records that begin before its end.
const OVERLAPPING_MAX: usize = 1024;

/// So many unexpected files within so many places show where the reader is.
const SEEK_FILES: usize = 48;
const SEEK_PLACES: usize = 2048;

/// A worker may be this many turns behind or ahead of the others.
const DRIFT_TURNS: u64 = 8;

/// Limits of that distance in records.
const DRIFT_RECORDS: (u64, u64) = (64, 1 << 16);

/// A read within a turn of the workers moves the reader at once, unless there are stray ones.
const RULES: FollowerRules = FollowerRules { cursor_run: 1, is_lasting: true };

/// The epochs of one name. `T` is the content of a fetched record.
#[derive(Debug)]
pub(super) struct RecordPlanner<T> {
    follower: OrderFollower<RecordSlots<T>>,
    /// All places before this one were offered.
    offered_end: u64,
    /// Its part of the memory.
    share_bytes: u64,
}

/// The indexed places.
#[derive(Debug)]
struct RecordSlots<T> {
    /// The places from `front` on.
    slots: VecDeque<RecordSlot<T>>,
    front: u64,
    /// The bytes of all places before the end of the slots.
    planned_bytes: u64,
    unread: UnreadPlaces,
    /// The unread records that were not offered for fetching.
    unoffered: BTreeSet<(RecordSite, u64)>,
    /// Bytes of the slots with content.
    ahead_bytes: u64,
}

/// The places of the unread records. Most have only one.
#[derive(Debug, Default)]
struct UnreadPlaces {
    first: FxHashMap<RecordKey, u64>,
    further: BTreeSet<(RecordKey, u64)>,
    /// The keys of `first`, from the first search for overlapping ones on. Readers of batches need none.
    sorted: Option<BTreeSet<RecordKey>>,
    len_max: u32,
}

#[derive(Debug)]
struct RecordSlot<T> {
    /// The bytes of all places before it.
    start_bytes: u64,
    is_read: bool,
    /// `None` if it was read.
    record: Option<(RecordKey, RecordSite)>,
    content: Option<T>,
}

impl<T> Default for RecordPlanner<T> {
    fn default() -> Self {
        let (unread, unoffered) = Default::default();
        let slots =
            RecordSlots { slots: VecDeque::new(), front: 0, planned_bytes: 0, unread, unoffered, ahead_bytes: 0 };
        RecordPlanner { follower: OrderFollower::new(slots, RULES), offered_end: 0, share_bytes: 0 }
    }
}

impl<T: Clone> RecordPlanner<T> {
    /// As [`OrderFollower::announce`].
    pub fn announce(&mut self, part: OrderPart) -> Result<()> {
        let drift = part.turn_records.saturating_mul(DRIFT_TURNS).clamp(DRIFT_RECORDS.0, DRIFT_RECORDS.1);
        let header = PartHeader { epoch: part.epoch, continues: part.continues, count: part.entries.count(), drift };
        self.follower.announce(header, part)?;
        self.cut(self.follower.end() - header.count);
        Ok(())
    }

    /// Removes the epochs with this number or a higher one.
    pub fn forget_from(&mut self, epoch: u64) {
        self.follower.forget_from(epoch);
        self.cut(self.follower.end());
    }

    /// Skips what is left of the epochs before this one.
    pub fn begin(&mut self, epoch: u64) {
        self.follower.begin(epoch);
        self.follower.skip_to(epoch);
        self.advance();
    }

    /// Skips all that is left.
    pub fn finish(&mut self) {
        self.follower.jump_to(self.follower.end());
        self.advance();
    }

    /// Moves the reader behind files that it has opened, if they are near each other beyond the indexed places.
    pub fn seek(&mut self, files: &[FileKey]) {
        let indexed_end = self.follower.index.end();
        let epoch = self.follower.part_at(self.follower.low()).map(|part| part.header.epoch);
        let found = self.follower.parts().iter().filter(|part| Some(part.header.epoch) == epoch).find_map(|part| {
            let entries = part.entries.entries.find_whole(files, indexed_end.saturating_sub(part.first) as usize);
            // Files of a reader with another order are spread over all places.
            let count = SEEK_FILES.max(entries.len() / 4 * 3);
            let near = entries.windows(count).rfind(|near| near[count - 1] - near[0] <= SEEK_PLACES)?;
            let last = part.first + near[count - 1] as u64;
            Some(last + 1)
        });
        if let Some(place) = found {
            self.follower.jump_to(place);
            self.advance();
        }
    }

    /// Sets the memory that its records may take.
    pub fn set_share(&mut self, bytes: u64) {
        self.share_bytes = bytes;
        self.advance();
    }

    /// The first unread place of a record, and how far it is from the reader.
    pub fn find(&self, key: RecordKey) -> Option<(u64, u64)> {
        self.follower.find(key).map(|place| (place, self.follower.distance(place)))
    }

    /// The unread records with bytes of a range, by their offsets.
    pub fn overlapping(&mut self, file: FileKey, range: &Range<u64>) -> Vec<RecordKey> {
        let UnreadPlaces { first, sorted, len_max, .. } = &mut self.follower.index.unread;
        let sorted = sorted.get_or_insert_with(|| first.keys().copied().collect());
        let at = |offset| RecordKey { file, offset, len: 0 };
        let near = sorted.range(at(range.start.saturating_sub((*len_max).into()))..at(range.end)).rev();
        let mut found: Vec<RecordKey> =
            near.take(OVERLAPPING_MAX).filter(|key| key.range().end > range.start).copied().collect();
        found.reverse();
        found
    }

    /// The content of a place from [`RecordPlanner::find`], if it was fetched.
    pub fn content(&self, place: u64) -> Option<&T> {
        self.follower.index.slot(place).content.as_ref()
    }

    /// As [`OrderFollower::is_repeated`].
    pub fn is_repeated(&self, key: RecordKey, place: u64) -> bool {
        self.follower.is_repeated(key, place)
    }

    /// How many places a worker may be behind or ahead of the others.
    pub fn drift(&self) -> u64 {
        self.follower.drift()
    }

    /// Records the read of a place from [`RecordPlanner::find`]. Returns the number and the length of its epoch, and its
    /// content if it was fetched. After a stray or repeated read, the content still waits for its turn.
    pub fn take(&mut self, place: u64) -> Option<((u64, u64), Option<T>)> {
        let slot = self.follower.index.slot(place);
        let ((key, _), content) = (slot.record?, slot.content.clone());
        let mut epoch = self.epoch_at(place)?;
        self.follower.read(key, Some(place));
        // A record that is read again does not begin the next epoch.
        if let Some(next) = self.follower.unbegun_part().filter(|next| next.first <= place) {
            epoch = self.epoch_at(next.first.saturating_sub(1)).unwrap_or(epoch);
        }
        self.advance();
        Some((epoch, content))
    }

    fn epoch_at(&self, place: u64) -> Option<(u64, u64)> {
        let epoch = self.follower.part_at(place)?.header.epoch;
        Some((epoch, self.follower.epoch_entries(epoch)))
    }

    /// The most bytes of the next group, if one is due and its share has room.
    pub fn due_bytes(&self) -> Option<u64> {
        let ((depth_end, depth_bytes), index) = (self.prefetch_depth(), &self.follower.index);
        let (group_bytes, next) = (self.group_bytes(), self.offered_end);
        let has_places = self.fetch_end().min(next + GROUP_RECORDS) <= depth_end;
        let has_bytes = self.distance_bytes(next) + group_bytes <= depth_bytes;
        let is_due = next < index.end().min(depth_end) && has_places && has_bytes;
        (is_due && index.ahead_bytes + group_bytes <= self.share_bytes).then_some(group_bytes)
    }

    /// Offers the next records for fetching, with their runs. The first may exceed [`RecordPlanner::due_bytes`]. Their
    /// reader fetches those that get no [content](RecordPlanner::fetching).
    pub fn next_group(&mut self) -> Vec<(u64, RecordKey)> {
        let ((depth_end, depth_bytes), mut room) = (self.prefetch_depth(), self.group_bytes());
        let (mut group, first) = (Vec::new(), self.offered_end);
        let end = self.follower.index.end().min(depth_end).min(first + GROUP_RECORDS);
        for place in first..end {
            let index = &self.follower.index;
            let unoffered = index.slot(place).record.filter(|&(_, site)| index.unoffered.contains(&(site, place)));
            let len = unoffered.map_or(0, |(key, _)| key.len.into());
            let is_full = group.len() as u64 == GROUP_RECORDS || (!group.is_empty() && len > room);
            if place > first && (is_full || self.distance_bytes(place) >= depth_bytes) {
                break;
            }
            self.offered_end = place + 1;
            let Some((key, site)) = unoffered else { continue };
            self.follower.index.unoffered.remove(&(site, place));
            group.push((place, key));
            room = room.saturating_sub(len);
            let is_whole_file = || self.part_at(place).is_some_and(|(part, at)| part.entries.ranged_file(at).is_none());
            if self.coalescing_bytes() > 0 && (len < LONE_FILE_BYTES_MIN || !is_whole_file()) {
                self.add_run((site, place), len, &mut room, &mut group);
            }
        }
        group
    }

    /// Adds the neighbours on both sides of a record, while there is room.
    fn add_run(&mut self, first: (RecordSite, u64), len: u64, room: &mut u64, group: &mut Vec<(u64, RecordKey)>) {
        let (area, mut run) = (first.0.area, first.0.at..first.0.at + len);
        let gap = self.part_at(first.1).map_or(0, |(part, at)| part.entries.gap_bytes_max(at));
        let fetch_end = self.fetch_end();
        for is_forward in [true, false] {
            let mut edge = first;
            while (group.len() as u64) < GROUP_RECORDS {
                let index = &self.follower.index;
                // The next epoch has the same records, which must not end the run.
                let is_due = |(_, place): &&(RecordSite, u64)| *place < fetch_end;
                let next = match is_forward {
                    true => index.unoffered.range((Bound::Excluded(edge), Bound::Unbounded)).take(3).find(is_due),
                    false => index.unoffered.range(..edge).rev().take(3).find(is_due),
                };
                let Some(&(site, place)) = next.filter(|(site, _)| site.area == area) else { break };
                let Some((key, _)) = index.slot(place).record else { break };
                let (len, end) = (u64::from(key.len), site.at + u64::from(key.len));
                let is_near = site.at <= run.end + gap && run.start <= end + gap;
                if !is_near || len > *room || self.distance_bytes(place) >= self.coalescing_bytes() {
                    break;
                }
                self.follower.index.unoffered.remove(&(site, place));
                group.push((place, key));
                run = run.start.min(site.at)..run.end.max(end);
                *room -= len;
                edge = (site, place);
            }
        }
    }

    /// Makes the unread records without content part of the next groups.
    pub fn offer_again(&mut self) {
        let RecordSlots { slots, front, unoffered, .. } = &mut self.follower.index;
        let unfetched = (*front..).zip(&*slots).filter(|(_, slot)| slot.content.is_none());
        unoffered.extend(unfetched.filter_map(|(place, slot)| Some((slot.record?.1, place))));
        self.offered_end = *front;
    }

    /// Notes the fetch of a record from [`RecordPlanner::next_group`].
    pub fn fetching(&mut self, place: u64, content: T) {
        let index = &mut self.follower.index;
        let slot = &mut index.slots[(place - index.front) as usize];
        index.ahead_bytes += slot.record.map_or(0, |(key, _)| key.len.into());
        slot.content = Some(content);
    }

    pub fn progress(&self) -> impl Iterator<Item = EpochProgress> {
        self.follower.progress()
    }

    /// The parts that are not read completely, and the last one.
    pub fn parts(&self) -> impl Iterator<Item = &OrderPart> {
        self.follower.parts().iter().map(|placed| &placed.entries)
    }

    /// The part with a place, and the index of the place in it.
    pub fn part_at(&self, place: u64) -> Option<(&OrderPart, usize)> {
        self.follower.part_at(place).map(|placed| (&placed.entries, (place - placed.first) as usize))
    }

    /// The place at which the prefetch depth ends, and its bytes.
    fn prefetch_depth(&self) -> (u64, u64) {
        let turn_records = self.follower.parts().back().map_or(1, |last| last.entries.turn_records);
        let (turns, reader) =
            (turn_records.saturating_mul(PREFETCH_DEPTH_TURNS).min(COALESCING_RECORDS), self.follower.position());
        let depth_bytes = self.distance_bytes(reader + turns).max(PREFETCH_DEPTH_BYTES);
        (self.fetch_end().min(reader + turns.max(PREFETCH_DEPTH_RECORDS)), depth_bytes.min(self.share_bytes))
    }

    /// No place from this one on is fetched yet.
    fn fetch_end(&self) -> u64 {
        let Some(next) = self.follower.unbegun_part() else { return self.follower.end() };
        let turns = next.entries.turn_records.saturating_mul(PREFETCH_DEPTH_TURNS);
        next.first + turns.clamp(next.header.count / UNBEGUN_PART, next.header.count)
    }

    fn group_bytes(&self) -> u64 {
        PREFETCH_DEPTH_BYTES.min(self.share_bytes) / GROUPS_AHEAD
    }

    /// A group frees its memory when all of its records are read. So runs take up to twice the coalescing distance.
    fn coalescing_bytes(&self) -> u64 {
        self.share_bytes.saturating_sub(PREFETCH_DEPTH_BYTES) / 2
    }

    /// The bytes of the indexed places between the reader and a place.
    fn distance_bytes(&self, place: u64) -> u64 {
        let RecordSlots { slots, front, planned_bytes, .. } = &self.follower.index;
        let bytes_before = |place: u64| {
            slots.get(place.saturating_sub(*front) as usize).map_or(*planned_bytes, |slot| slot.start_bytes)
        };
        bytes_before(place).saturating_sub(bytes_before(self.follower.position()))
    }

    /// Drops the slots of withdrawn entries, from a place on.
    fn cut(&mut self, end: u64) {
        let index = &mut self.follower.index;
        while index.end() > end {
            index.clear(index.end() - 1);
            index.planned_bytes = index.slots.pop_back().map_or(0, |slot| slot.start_bytes);
        }
        self.offered_end = self.offered_end.min(end);
        self.advance();
    }

    /// Drops the places and parts behind the reader, and indexes the next places.
    fn advance(&mut self) {
        while self.follower.pop_finished().is_some() {}
        let (low, reader) = (self.follower.low(), self.follower.position());
        self.follower.index.drop_before(low);
        self.offered_end = self.offered_end.max(low);
        let near_end = reader + self.follower.drift().max(PREFETCH_DEPTH_RECORDS);
        for place in self.follower.index.end()..self.follower.end().min(reader + COALESCING_RECORDS) {
            if place >= near_end && self.distance_bytes(place) >= self.coalescing_bytes() {
                break;
            }
            let record = self.part_at(place).map(|(part, at)| part.entries.entry(at));
            self.follower.index.push(record);
        }
    }
}

impl<T> RecordSlots<T> {
    fn slot(&self, place: u64) -> &RecordSlot<T> {
        &self.slots[(place - self.front) as usize]
    }

    fn end(&self) -> u64 {
        self.front + self.slots.len() as u64
    }

    fn push(&mut self, record: Option<(RecordKey, RecordSite)>) {
        let place = self.end();
        self.slots.push_back(RecordSlot { start_bytes: self.planned_bytes, is_read: false, record, content: None });
        if let Some((key, site)) = record {
            self.planned_bytes += u64::from(key.len);
            self.unread.push(key, place);
            self.unoffered.insert((site, place));
        }
    }

    fn drop_before(&mut self, place: u64) {
        while self.front < place && !self.slots.is_empty() {
            self.clear(self.front);
            self.slots.pop_front();
            self.front += 1;
        }
        self.front = place;
    }

    fn clear(&mut self, place: u64) {
        let slot = &mut self.slots[(place - self.front) as usize];
        slot.is_read = true;
        let Some((key, site)) = slot.record.take() else { return };
        self.unread.remove(key, place);
        match slot.content.take() {
            Some(_) => self.ahead_bytes -= u64::from(key.len),
            None => _ = self.unoffered.remove(&(site, place)),
        }
    }
}

impl UnreadPlaces {
    /// `place` is after all others.
    fn push(&mut self, key: RecordKey, place: u64) {
        if *self.first.entry(key).or_insert(place) != place {
            self.further.insert((key, place));
        } else if let Some(sorted) = &mut self.sorted {
            sorted.insert(key);
        }
        self.len_max = self.len_max.max(key.len);
    }

    fn remove(&mut self, key: RecordKey, place: u64) {
        let next = self.find_further(key, 0);
        match (self.first.entry(key), next) {
            (Entry::Occupied(first), None) if *first.get() == place => {
                first.remove();
                if let Some(sorted) = &mut self.sorted {
                    sorted.remove(&key);
                }
            }
            (Entry::Occupied(mut first), Some(next)) if *first.get() == place => {
                first.insert(next);
                self.further.remove(&(key, next));
            }
            _ => _ = self.further.remove(&(key, place)),
        }
    }

    fn find(&self, key: RecordKey, from: u64) -> Option<u64> {
        Some(*self.first.get(&key)?).filter(|&first| first >= from).or_else(|| self.find_further(key, from))
    }

    fn find_further(&self, key: RecordKey, from: u64) -> Option<u64> {
        self.further.range((key, from)..).next().filter(|(found, _)| *found == key).map(|&(_, place)| place)
    }
}

impl<T> EntryIndex for RecordSlots<T> {
    type Key = RecordKey;
    type Entries = OrderPart;

    fn find(&self, _: &VecDeque<PlacedPart<OrderPart>>, key: RecordKey, from: u64) -> Option<u64> {
        self.unread.find(key, from)
    }

    fn is_unread(&self, _: &PlacedPart<OrderPart>, place: u64) -> bool {
        place >= self.end() || !self.slot(place).is_read
    }

    fn pass(&mut self, _: &mut PlacedPart<OrderPart>, place: u64) {
        self.clear(place);
    }
}

#[cfg(test)]
#[path = "planner_test.rs"]
mod tests;
