//! [`RecordPlanner`]: decides which records of one order to fetch next. It does no I/O and reads no clock.
//!
//! A *place* is the position of an entry in all announced epochs of the order. An [`OrderFollower`] infers the reader's
//! place from its reads. Only a window of places around the reader is indexed, so the cost of a read does not depend on
//! the length of the order.
//!
//! Records are fetched in their order, up to the *prefetch depth* ahead of the reader. Each is coalesced with its
//! *run*: the records that are stored next to it and are needed within the *coalescing distance*. So a reader that
//! shuffles within a window gets large sequential reads. An order whose records have few such neighbours takes none.

use super::group_size::{GroupSize, ReadVolume};
use super::neighbours::StoredSequence;
use super::part::{OrderPart, RecordKey};
use super::slots::{RecordSlots, SlotState};
use crate::content::STORED_GAP_BYTES_MAX;
use crate::error::Result;
use crate::ids::FileKey;
use crate::policy::follower::{FollowerRules, OrderFollower, PartHeader};
use crate::policy::{DataFile, EpochProgress};
use std::ops::Range;

/// The prefetch depth is at least this many turns of all workers.
const PREFETCH_DEPTH_TURNS: u64 = 2;

/// This part of an epoch is prefetched before it begins. The job may end instead.
const UNBEGUN_PART: u64 = 8;

/// The coalescing distance in places.
const COALESCING_RECORDS: u64 = 1 << 16;

/// A whole file of this length takes no neighbours along. Their memory would cost more CPU time than their requests.
const LONE_FILE_BYTES_MIN: u64 = 256 << 10;

/// A run ends after so many neighbours in a row that it cannot take. Other epochs have the same records.
const SKIPPED_NEIGHBOURS_MAX: usize = 16;

/// From so many records on, their runs are judged.
const JUDGED_RECORDS: u64 = 256;

/// The neighbours that a run must take along on average. A single late one keeps the memory of its whole group, and with
/// fewer, new pages cost more than the saved requests. A request to an origin costs more than one to a storage node.
const STORED_NEIGHBOURS_MIN: f64 = 1.25;
const ORIGIN_NEIGHBOURS_MIN: f64 = 0.5;

/// The first pause of runs, in places. Each further one is twice as long, so it is about as long as the sparse
/// places before it.
const PAUSED_RECORDS_MIN: u64 = 2048;

/// Further places are indexed after so many reads. Their lookups in the tables then overlap in the CPU.
const READS_PER_INDEXING: u64 = 64;

/// Beyond the prefetch depth, so many places are indexed in one step. Each takes up to a microsecond.
const PLACES_PER_STEP: u64 = 2048;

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
    /// It has the unoffered places before `sequenced_end`.
    sequence: StoredSequence,
    sequenced_end: u64,
    runs: RunYield,
    /// All places before this one were offered.
    offered_end: u64,
    /// The position of the reader when places were last indexed.
    indexed_at: u64,
    size: GroupSize,
    nodes: u64,
    read: ReadVolume,
}

/// What runs have added since the epoch began, or since their last pause. The last records of a window add little.
#[derive(Debug, Default)]
struct RunYield {
    /// The records that have begun a run.
    records: u64,
    /// How many more neighbours they have taken along than they must.
    surplus: f64,
    /// Places before this one take no neighbours along.
    paused_end: u64,
    /// The length of that pause.
    paused_records: u64,
}

impl<T> Default for RecordPlanner<T> {
    fn default() -> Self {
        RecordPlanner {
            follower: OrderFollower::new(RecordSlots::default(), RULES),
            sequence: StoredSequence::default(),
            sequenced_end: 0,
            runs: RunYield::default(),
            offered_end: 0,
            indexed_at: 0,
            size: GroupSize::new(0, ReadVolume::default(), 0),
            nodes: 0,
            read: ReadVolume::default(),
        }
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
        self.runs = RunYield::default();
        self.advance();
    }

    /// Skips all that is left.
    pub fn finish(&mut self) {
        self.follower.jump_to(self.follower.end());
        self.advance();
    }

    /// Moves the reader behind files that it has opened, if they are near each other beyond the indexed places.
    pub fn seek(&mut self, files: &[FileKey]) {
        let indexed_end = self.follower.index.places().end;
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
        let size = GroupSize::new(self.nodes, self.read, bytes);
        if std::mem::replace(&mut self.size, size).share_bytes != size.share_bytes {
            self.advance();
        }
    }

    /// Sets how many storage nodes share a group. It counts from the next [`RecordPlanner::set_share`] on.
    pub fn set_nodes(&mut self, nodes: u64) {
        self.nodes = nodes;
    }

    pub fn size(&self) -> GroupSize {
        self.size
    }

    /// The first unread place of a record, and how far it is from the reader.
    pub fn find(&self, key: RecordKey) -> Option<(u64, u64)> {
        #[cfg(test)]
        tests::LOOKUPS.set(tests::LOOKUPS.get() + 1);
        self.follower.find(key).map(|place| (place, self.follower.distance(place)))
    }

    /// The unread records with bytes of a range, by their offsets.
    pub fn overlapping(&mut self, file: FileKey, range: &Range<u64>) -> Vec<RecordKey> {
        #[cfg(test)]
        tests::LOOKUPS.set(tests::LOOKUPS.get() + 1);
        self.follower.index.overlapping(file, range)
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
        let key = slot.key;
        let content = slot.content.clone();
        let mut epoch = self.epoch_at(place)?;
        self.follower.read(key, Some(place));
        // A record that is read again does not begin the next epoch.
        if let Some(next) = self.follower.unbegun_part().filter(|next| next.first <= place) {
            epoch = self.epoch_at(next.first.saturating_sub(1)).unwrap_or(epoch);
        }

        if content.is_some() {
            self.read.bytes += u64::from(key.len);
            self.read.records += 1;
        }
        self.drop_passed();
        if self.follower.position() >= self.indexed_at + READS_PER_INDEXING {
            self.index_step();
        }
        Some((epoch, content))
    }

    fn epoch_at(&self, place: u64) -> Option<(u64, u64)> {
        let epoch = self.follower.part_at(place)?.header.epoch;
        Some((epoch, self.follower.epoch_entries(epoch)))
    }

    /// The unread whole files at some places, as far as they are in the epoch of the place before.
    pub fn unread_files(&self, places: Range<u64>) -> Vec<Option<DataFile>> {
        let epoch = |place| self.follower.part_at(place).map(|part| part.header.epoch);
        let own = epoch(places.start.saturating_sub(1));
        let indexed = self.follower.index.places();
        let file = |place| {
            let (part, at) = self.part_at(place).filter(|_| indexed.contains(&place))?;
            part.entries.whole_file(at).filter(|_| self.follower.index.slot(place).state != SlotState::Read)
        };
        places.take_while(|&place| place < indexed.end && epoch(place) == own).map(file).collect()
    }

    /// The most bytes of the next group, if one is due and its share has room.
    pub fn due_bytes(&self) -> Option<u64> {
        let (depth_end, depth_bytes) = self.prefetch_depth();
        let index = &self.follower.index;
        let next = self.offered_end;
        let has_places = self.fetch_end().min(next + self.size.records) <= depth_end;
        let has_bytes = self.distance_bytes(next) + self.size.bytes <= depth_bytes;
        let is_due = next < index.places().end.min(depth_end) && has_places && has_bytes;
        (is_due && index.ahead_bytes() + self.size.bytes <= self.size.share_bytes).then_some(self.size.bytes)
    }

    /// Whether the next group begins within `first_bytes` of the reader, within what that has taken, or within its turns.
    pub fn is_within_earned(&self, first_bytes: u64) -> bool {
        let turns_bytes = self.distance_bytes(self.follower.position() + self.depth_turns());
        self.distance_bytes(self.offered_end) < first_bytes.max(self.read.bytes).max(turns_bytes)
    }

    /// Offers the next records for fetching, with their runs. The first may exceed [`RecordPlanner::due_bytes`]. Their
    /// reader fetches those that get no [content](RecordPlanner::fetching).
    pub fn next_group(&mut self) -> Vec<(u64, RecordKey)> {
        while self.index_step() {}
        let (depth_end, depth_bytes) = self.prefetch_depth();
        let first = self.offered_end;
        let end = self.follower.index.places().end.min(depth_end).min(first + self.size.records);
        let coalesces = first >= self.runs.paused_end && self.distance_bytes(first) < self.size.coalescing_bytes;
        if coalesces {
            self.extend_sequence(first..end);
        }

        // The neighbours in an epoch that has not begun are limited to its first part.
        let judged_end = self.follower.unbegun_part().map_or(u64::MAX, |next| next.first);
        let mut room = self.size.bytes;
        let mut group = Vec::with_capacity(end.saturating_sub(first) as usize);
        for place in first..end {
            let slot = self.follower.index.slot(place);
            let unoffered = (slot.state == SlotState::Unoffered).then_some(slot.key);
            let len = unoffered.map_or(0, |key| key.len.into());
            let is_full = group.len() as u64 == self.size.records || (!group.is_empty() && len > room);
            if place > first && (is_full || self.distance_bytes(place) >= depth_bytes) {
                break;
            }
            self.offered_end = place + 1;
            let Some(key) = unoffered else { continue };
            self.follower.index.set_state(place, SlotState::Offered);
            group.push((place, key));
            room = room.saturating_sub(len);
            let is_whole_file = || self.part_at(place).is_some_and(|(part, at)| part.entries.ranged_file(at).is_none());
            if coalesces && (len < LONE_FILE_BYTES_MIN || !is_whole_file()) {
                let before = group.len();
                let gap = self.part_at(place).map_or(0, |(part, at)| part.entries.gap_bytes_max(at));
                self.add_run(place, gap, &mut room, &mut group);
                if place < judged_end {
                    self.runs.records += 1;
                    let needed = if gap > STORED_GAP_BYTES_MAX { ORIGIN_NEIGHBOURS_MIN } else { STORED_NEIGHBOURS_MIN };
                    self.runs.surplus += (group.len() - before) as f64 - needed;
                }
            }
        }
        self.judge_runs();
        group
    }

    /// Pauses runs if they save few requests.
    fn judge_runs(&mut self) {
        if self.runs.records >= JUDGED_RECORDS && self.runs.surplus < 0.0 {
            let paused_records = (2 * self.runs.paused_records).clamp(PAUSED_RECORDS_MIN, COALESCING_RECORDS);
            self.runs =
                RunYield { paused_end: self.offered_end + paused_records, paused_records, ..RunYield::default() };
            self.forget_sequence();
        }
    }

    /// Lets the sequence find at least the places of a group.
    fn extend_sequence(&mut self, group: Range<u64>) {
        let index = &self.follower.index;
        for place in self.sequenced_end.max(group.start)..index.places().end {
            let slot = index.slot(place);
            if slot.state == SlotState::Unoffered {
                self.sequence.push(slot.site, place, slot.key.len);
            }
        }
        self.sequenced_end = index.places().end;
        self.sequence.prepare(group.start, group.end);
    }

    /// Adds the neighbours on both sides of a record, with up to `gap` bytes between them, while there is room.
    fn add_run(&mut self, first: u64, gap: u64, room: &mut u64, group: &mut Vec<(u64, RecordKey)>) {
        let slot = self.follower.index.slot(first);
        let site = slot.site;
        let mut run = site.at..site.at + u64::from(slot.key.len);
        let due = first + 1..self.fetch_end();
        let end_bytes = self.follower.index.bytes_before(self.follower.position()) + self.size.coalescing_bytes;

        let index = &mut self.follower.index;
        let start = self.sequence.find(site, first);
        for step in [1, -1] {
            let mut at = start;
            let mut skipped = 0;
            while (group.len() as u64) < self.size.records && skipped < SKIPPED_NEIGHBOURS_MAX {
                at = at.wrapping_add_signed(step);
                let Some(next) = self.sequence.get_mut(at).filter(|next| next.site.area == site.area) else { break };
                let len = u64::from(next.len);
                if next.site.at > run.end + gap || run.start > next.site.at + len + gap {
                    break;
                }
                let is_due = !next.is_taken
                    && due.contains(&next.place)
                    && index.slot(next.place).state == SlotState::Unoffered
                    && index.bytes_before(next.place) < end_bytes;
                if !is_due {
                    skipped += 1;
                    continue;
                }
                if len > *room {
                    break;
                }

                next.is_taken = true;
                index.set_state(next.place, SlotState::Offered);
                group.push((next.place, index.slot(next.place).key));
                run = run.start.min(next.site.at)..run.end.max(next.site.at + len);
                *room -= len;
                skipped = 0;
            }
        }
    }

    /// Makes the unread records without content part of the next groups.
    pub fn offer_again(&mut self) {
        let index = &mut self.follower.index;
        for place in index.places() {
            if index.slot(place).state == SlotState::Offered && index.slot(place).content.is_none() {
                index.set_state(place, SlotState::Unoffered);
            }
        }
        self.offered_end = index.places().start;
        self.forget_sequence();
    }

    fn forget_sequence(&mut self) {
        self.sequence = StoredSequence::default();
        self.sequenced_end = 0;
    }

    /// Notes the fetch of a record from [`RecordPlanner::next_group`].
    pub fn fetching(&mut self, place: u64, content: T) {
        self.follower.index.set_content(place, content);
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
        let turns = self.depth_turns();
        let reader = self.follower.position();
        let depth_bytes = self.distance_bytes(reader + turns).max(self.size.depth_bytes);
        (self.fetch_end().min(reader + turns.max(self.size.depth_records)), depth_bytes.min(self.size.share_bytes))
    }

    /// The places that the prefetch depth has in any case.
    fn depth_turns(&self) -> u64 {
        let turn_records = self.follower.parts().back().map_or(1, |last| last.entries.turn_records);
        turn_records.saturating_mul(PREFETCH_DEPTH_TURNS).min(COALESCING_RECORDS)
    }

    /// No place from this one on is fetched yet.
    fn fetch_end(&self) -> u64 {
        let Some(next) = self.follower.unbegun_part() else { return self.follower.end() };
        let turns = next.entries.turn_records.saturating_mul(PREFETCH_DEPTH_TURNS);
        next.first + turns.clamp(next.header.count / UNBEGUN_PART, next.header.count)
    }

    /// The bytes of the indexed places between the reader and a place.
    fn distance_bytes(&self, place: u64) -> u64 {
        let index = &self.follower.index;
        index.bytes_before(place).saturating_sub(index.bytes_before(self.follower.position()))
    }

    /// Drops the slots of withdrawn entries, from a place on.
    fn cut(&mut self, end: u64) {
        self.follower.index.drop_from(end);
        if self.offered_end > end {
            self.offered_end = end;
            self.runs = RunYield::default();
        }
        if self.sequenced_end > end {
            self.forget_sequence();
        }
        self.advance();
    }

    fn advance(&mut self) {
        self.drop_passed();
        self.index_step();
    }

    /// Drops the places and parts behind the reader.
    fn drop_passed(&mut self) {
        while self.follower.pop_finished().is_some() {}
        let low = self.follower.low();
        self.follower.index.drop_before(low);
        self.offered_end = self.offered_end.max(low);
    }

    /// Indexes the places within the prefetch depth, and some further ones. Returns whether the window may lack more.
    pub fn index_step(&mut self) -> bool {
        let reader = self.follower.position();
        self.indexed_at = reader;
        let near_end = reader + self.follower.drift().max(self.size.depth_records);
        let first = self.follower.index.places().end;
        for place in first..self.follower.end().min(reader + COALESCING_RECORDS) {
            if place >= near_end && self.distance_bytes(place) >= self.size.coalescing_bytes {
                break;
            }
            if place >= near_end.max(first + PLACES_PER_STEP) {
                return true;
            }
            let (part, at) = self.part_at(place).expect("an unread place is in a part");
            let (key, site) = part.entries.entry(at);
            self.follower.index.push(key, site);
        }
        false
    }
}

#[cfg(test)]
#[path = "planner_test.rs"]
pub(super) mod tests;
