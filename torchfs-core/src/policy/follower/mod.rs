//! [`OrderFollower`]: the announced epochs of one reader in sequence, and how far that reader has come.
//!
//! Every entry has a *place*, counted through all epochs. Reads do not have to follow the order exactly. Workers of a
//! data loader interleave, begin an epoch before the previous one is finished, skip entries and read some twice. Other
//! programs read, too. So these rules apply, to files in the cache and to records in memory:
//!
//! - A read counts for the first unread entry with its key, if that entry is within the window. The window extends by
//!   the *drift* of the workers to both sides of the furthest place that a *reader cursor* has reached. A cursor is a
//!   run of reads that are near each other.
//! - Entries behind the window count as read.
//! - Reads beyond the window are ignored, unless many are near each other.
//! - Beside a reader that also makes such *stray* reads, as for mixup, a lone read counts only once others join it.
//! - A read that repeats a recent one does not count for an entry far ahead.
//! - If reads do not fit the expected epoch, but follow a later one, the reader has switched to that one.

mod epoch_switch;
mod reader_cursors;

pub(super) use reader_cursors::{CURSOR_OPENS, CURSOR_PLACES};

use crate::error::{Error, ErrorKind, Result};
use epoch_switch::EpochSwitchDetector;
use reader_cursors::{ReaderCursors, WORKER_RUN};
use std::collections::VecDeque;
use std::fmt::Debug;
use std::ops::Range;

/// Reads that a cursor beyond the window needs before the reader counts as having jumped there.
const JUMP_RUN: u32 = 16;

/// A read this near the reader always counts, so that it may leave out some entries.
const STEP_PLACES: u64 = 16;

/// No worker is usually ahead of the others by more than this part (1/8) of the drift.
const LEAP_PART: u64 = 8;

const DOUBTFUL_MAX: usize = 256;

/// After a stray read, further ones are expected for this many reads.
const STRAY_MEMORY_READS: u32 = 1024;

/// A read of a cursor with twice [`WORKER_RUN`] outweighs this many stray ones: a mosaic has up to nine images.
const STRAYS_PER_READ: u32 = 8;

/// After this many unexpected reads in a row, and at least as many as an epoch has entries, the orders are removed: no
/// reader follows them any more.
const UNEXPECTED_READS_MIN: u64 = 1024;

/// If this many more reads leave the order than follow it, the reader does not use this order.
const DISORDER_MAX: u32 = 32;

/// A read follows the order if it is near a cursor, or if its distance from the furthest one is at most this part of
/// the epoch.
const NEAR_PART: u64 = 32;

/// An epoch that its reader has yet to begin is this many places further away.
pub(crate) const UNBEGUN_PLACES: u64 = 1 << 24;

/// Knows which entries of an order are unread, and finds them by their keys. It may leave out places far ahead.
pub(crate) trait EntryIndex {
    /// What a read names.
    type Key: Copy + Debug + Eq;
    /// The entries that were announced together.
    type Entries: Debug;

    /// The first unread place with a key, in the parts that begin at `from` or later.
    fn find(&self, parts: &VecDeque<PlacedPart<Self::Entries>>, key: Self::Key, from: u64) -> Option<u64>;

    fn is_unread(&self, part: &PlacedPart<Self::Entries>, place: u64) -> bool;

    /// Marks a place as read. It is the first unread one of its key in this part.
    fn pass(&mut self, part: &mut PlacedPart<Self::Entries>, place: u64);
}

/// Follows one reader through its epochs. The cost of a read does not depend on their length.
#[derive(Debug)]
pub(crate) struct OrderFollower<I: EntryIndex> {
    pub index: I,
    rules: FollowerRules,
    /// Sorted by place and by epoch.
    parts: VecDeque<PlacedPart<I::Entries>>,
    /// All entries before this place are read, or count as read.
    low: u64,
    /// One after the furthest place that a cursor has reached.
    reached: u64,
    cursors: ReaderCursors,
    epoch_switch: EpochSwitchDetector,
    /// The keys that were read last, the latest first.
    recent: VecDeque<I::Key>,
    /// Reads since the last expected one.
    unexpected_reads: u64,
    /// How many more recent reads left the order than followed it, at most twice [`DISORDER_MAX`].
    disorder: u32,
    /// For how many more reads stray ones are expected.
    stray_memory: u32,
    /// The latest places and keys that were read apart from all workers, and do not count yet.
    doubtful: VecDeque<(u64, I::Key)>,
    restarts: u64,
    /// The epoch that the reader has last declared to begin.
    begun: Option<u64>,
}

/// What differs between the users of an [`OrderFollower`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct FollowerRules {
    /// Reads that a cursor needs before the window follows it: more than happen near each other by chance.
    pub cursor_run: u32,
    /// Whether the orders stay although no reader follows them.
    pub is_lasting: bool,
}

/// Describes an epoch, or a part of one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartHeader {
    pub epoch: u64,
    /// Whether it is a further part of the epoch that was announced last.
    pub continues: bool,
    pub count: u64,
    /// How many places a worker may be behind or ahead of the others.
    pub drift: u64,
}

/// An announced part with its places.
#[derive(Debug)]
pub(crate) struct PlacedPart<E> {
    pub header: PartHeader,
    pub entries: E,
    /// The place of its first entry.
    pub first: u64,
    /// Entries in earlier parts of its epoch.
    earlier: u64,
    /// Its entries that are read.
    read: u64,
}

impl<E> PlacedPart<E> {
    pub fn end(&self) -> u64 {
        self.first + self.header.count
    }
}

/// The places from one cursor to the next: see [`Timeline::reader_spans`](super::Timeline::reader_spans).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReaderSpan {
    /// The same for the lifetime of the cursor.
    pub id: u64,
    /// From the cursor's place to that of the next one.
    pub places: Range<u64>,
}

/// How far an announced epoch is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochProgress {
    /// Its number.
    pub epoch: u64,
    /// Entries of its order.
    pub entries: u64,
    /// Entries that were opened or skipped.
    pub read: u64,
}

impl<I: EntryIndex> OrderFollower<I> {
    pub fn new(index: I, rules: FollowerRules) -> Self {
        OrderFollower {
            index,
            rules,
            parts: VecDeque::new(),
            low: 0,
            reached: 0,
            cursors: ReaderCursors::default(),
            epoch_switch: EpochSwitchDetector::default(),
            recent: VecDeque::new(),
            unexpected_reads: 0,
            disorder: 0,
            stray_memory: 0,
            doubtful: VecDeque::new(),
            restarts: 0,
            begun: None,
        }
    }

    /// Adds an epoch, which replaces those with the same or a higher number, or a further part of the last one.
    /// Fails with `InvalidInput` for a part of another epoch. Nothing changes then.
    pub fn announce(&mut self, header: PartHeader, entries: I::Entries) -> Result<()> {
        let epoch = header.epoch;
        let earlier = match self.parts.back() {
            _ if !header.continues => 0,
            Some(last) if last.header.epoch == epoch => last.earlier + last.header.count,
            _ => {
                let message =
                    format!("epoch {epoch} cannot be continued: it is not the last one announced under this name");
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
        };
        self.truncate(if header.continues { self.parts.len() } else { self.parts_before(epoch) });
        self.parts.push_back(PlacedPart { header, entries, first: self.end(), earlier, read: 0 });
        Ok(())
    }

    /// Removes the epochs with this number or a higher one. The others keep their places.
    pub fn forget_from(&mut self, epoch: u64) {
        self.truncate(self.parts_before(epoch));
    }

    /// Removes the epochs with these numbers. The reader starts over in the others, which get new places.
    pub fn forget(&mut self, is_forgotten: impl Fn(u64) -> bool) {
        let mut first = self.end();
        (self.low, self.reached) = (first, first);
        self.parts.retain(|part| !is_forgotten(part.header.epoch));
        for part in &mut self.parts {
            part.first = first;
            first = part.end();
        }
        self.restart();
        self.advance();
        self.reached = self.position();
    }

    /// Records that the reader begins an epoch, so that it does not read later ones yet.
    pub fn begin(&mut self, epoch: u64) {
        self.begun = Some(epoch);
    }

    /// Removes the epochs before this one, with their unread entries.
    pub fn skip_to(&mut self, epoch: u64) {
        self.skip_parts(self.parts_before(epoch));
        self.advance();
    }

    /// Passes all unread entries. The index must have them all.
    pub fn pass_all(&mut self) {
        for at in 0..self.parts.len() {
            for place in self.low.max(self.parts[at].first)..self.parts[at].end() {
                self.pass(at, place);
            }
        }
        self.jump_to(self.end());
    }

    /// Counts all entries before a place as read. The index has none from there on, and its owner drops the others.
    pub fn jump_to(&mut self, place: u64) {
        for part in &mut self.parts {
            part.read = place.saturating_sub(part.first).min(part.header.count);
        }
        self.low = place;
        self.reached = place;
        self.restart();
    }

    /// Records a read. `place` is the result of [`OrderFollower::find`] for its key.
    pub fn read(&mut self, key: I::Key, place: Option<u64>) {
        let Some(place) = place.filter(|&place| !self.is_repeated(key, place)) else {
            return self.note_unexpected();
        };
        let (at, run) = (self.part_index(place), self.cursors.opened(place, self.expects_strays()));
        if run > 1 || place.abs_diff(self.reached) <= self.parts[at].header.count / NEAR_PART {
            let is_worker = run >= 2 * WORKER_RUN && place.abs_diff(self.position()) <= self.drift();
            self.disorder = self.disorder.saturating_sub(if is_worker { STRAYS_PER_READ } else { 1 });
            self.epoch_switch.expected();
        } else {
            self.disorder = (self.disorder + 1).min(2 * DISORDER_MAX);
            if self.switch_epoch(at, key) {
                return;
            }
        }
        let is_outside = place > self.reached + self.drift() && run < JUMP_RUN;
        let is_leap = place > self.position() + (self.drift() / LEAP_PART).max(STEP_PLACES);
        let is_stray = is_outside || is_leap && self.rules.cursor_run == 1 && run == 1;
        self.stray_memory = if is_stray { STRAY_MEMORY_READS } else { self.stray_memory.saturating_sub(1) };
        if is_outside {
            return self.note_unexpected();
        }
        self.unexpected_reads = 0;
        let proof = if is_leap { 2 * WORKER_RUN } else { WORKER_RUN };
        if self.expects_strays() && run < proof && place.abs_diff(self.position()) > STEP_PLACES {
            self.doubtful.truncate(DOUBTFUL_MAX - 1);
            return self.doubtful.push_front((place, key));
        }
        self.confirm_before(place);
        self.pass(at, place);
        self.recent.truncate(CURSOR_OPENS as usize - 1);
        self.recent.push_front(key);
        if run >= self.rules.cursor_run {
            self.reached = self.reached.max(place + 1);
        }
        self.advance();
    }

    fn expects_strays(&self) -> bool {
        self.stray_memory > 0
    }

    /// Counts the doubtful reads with which a worker has begun its batch.
    fn confirm_before(&mut self, place: u64) {
        let begun = place.saturating_sub(STEP_PLACES)..place;
        while let Some(at) = self.doubtful.iter().position(|(earlier, _)| begun.contains(earlier))
            && let Some((earlier, key)) = self.doubtful.remove(at)
        {
            if earlier >= self.low && self.find(key) == Some(earlier) {
                self.pass(self.part_index(earlier), earlier);
            }
        }
    }

    /// Removes the first part if it is read, and the reader has entered the next one.
    pub fn pop_finished(&mut self) -> Option<I::Entries> {
        let is_over =
            self.parts.get(1).is_some_and(|next| self.parts[0].end() <= self.low && self.reached > next.first);
        if is_over { self.parts.pop_front().map(|part| part.entries) } else { None }
    }

    /// Removes all parts that are read.
    pub fn drop_read(&mut self) {
        self.parts.drain(..self.part_index(self.low));
    }

    /// The first unread place with a key.
    pub fn find(&self, key: I::Key) -> Option<u64> {
        self.index.find(&self.parts, key, 0)
    }

    /// Whether a key was read a moment ago and its next entry is far away. In a lasting order, which may be a few
    /// shards, it suffices that the key was read last and is not next.
    pub fn is_repeated(&self, key: I::Key, next: u64) -> bool {
        let is_last = self.rules.is_lasting && next > self.position() && self.recent.front() == Some(&key);
        is_last || next > self.reached + CURSOR_OPENS && self.recent.contains(&key)
    }

    /// How many reads have counted since the last one with this key, if that was a moment ago.
    pub fn reads_since(&self, key: I::Key) -> Option<usize> {
        self.recent.iter().position(|&other| other == key)
    }

    /// How far an unread place is from the nearest worker. Of several orders with a key, the nearest gets its read.
    pub fn distance(&self, place: u64) -> u64 {
        let cursors = self.cursors.iter().filter(|cursor| cursor.run > 1).map(|cursor| cursor.next);
        let distance = cursors.chain([self.reached]).map(|next| next.abs_diff(place));
        // A rank that waits for the others at the end of an epoch must not take their last reads.
        let is_unbegun = |part: &PlacedPart<_>| part.read == 0 && self.begun.is_some_and(|it| it < part.header.epoch);
        let further = if self.part_at(place).is_some_and(is_unbegun) { UNBEGUN_PLACES } else { 0 };
        distance.fold(self.low.abs_diff(place), u64::min) + further
    }

    /// As [`Timeline::reader_spans`](super::Timeline::reader_spans).
    pub fn reader_spans(&self) -> Vec<ReaderSpan> {
        if self.disorder >= DISORDER_MAX {
            return Vec::new();
        }
        let takes_any = self.disorder < DISORDER_MAX / 4 && !self.expects_strays();
        let proven = self.cursors.iter().filter(|cursor| cursor.run > 1 || takes_any);
        let mut cursors: Vec<(u64, u64)> = proven.map(|cursor| (cursor.next, cursor.id)).collect();
        cursors.retain(|&(next, _)| next > self.low);
        cursors.push((self.low, 0));
        cursors.sort_unstable();
        let ends = cursors.iter().skip(1).map(|&(next, _)| next).chain([self.end()]);
        let reader_spans = cursors.iter().zip(ends).map(|(&(next, id), end)| ReaderSpan { id, places: next..end });
        reader_spans.filter(|span| !span.places.is_empty()).collect()
    }

    /// How far each epoch is read, by number.
    pub fn progress(&self) -> impl Iterator<Item = EpochProgress> {
        let mut parts = self.parts.iter().peekable();
        std::iter::from_fn(move || {
            let first = parts.next()?;
            let (epoch, mut read) = (first.header.epoch, first.earlier + first.read);
            while let Some(part) = parts.next_if(|part| part.header.epoch == epoch) {
                read += part.read;
            }
            Some(EpochProgress { epoch, entries: self.epoch_entries(epoch), read })
        })
    }

    /// The entries of an announced epoch, in all its parts so far.
    pub fn epoch_entries(&self, epoch: u64) -> u64 {
        let last = &self.parts[self.parts.partition_point(|part| part.header.epoch <= epoch) - 1];
        last.earlier + last.header.count
    }

    pub fn parts(&self) -> &VecDeque<PlacedPart<I::Entries>> {
        &self.parts
    }

    pub fn part_at(&self, place: u64) -> Option<&PlacedPart<I::Entries>> {
        self.parts.get(self.part_index(place)).filter(|part| part.first <= place)
    }

    /// The first part of the next epoch, if the reader declares its epochs and has not entered that one.
    pub fn unbegun_part(&self) -> Option<&PlacedPart<I::Entries>> {
        self.parts.get(self.parts_before(self.begun?.saturating_add(1))).filter(|part| self.position() <= part.first)
    }

    /// The first place that may be unread.
    pub fn low(&self) -> u64 {
        self.low
    }

    /// One after the furthest place that a cursor has reached.
    pub fn reached(&self) -> u64 {
        self.reached
    }

    /// Where the furthest worker continues.
    pub fn position(&self) -> u64 {
        self.reached.max(self.low)
    }

    /// The first place of the next part that is announced.
    pub fn end(&self) -> u64 {
        self.parts.back().map_or(0, PlacedPart::end).max(self.low)
    }

    /// The drift in the first part with unread entries.
    pub fn drift(&self) -> u64 {
        self.part_at(self.low).map_or(0, |part| part.header.drift)
    }

    /// Increases when orders are announced or removed, and when the reader switches to another epoch.
    pub fn restarts(&self) -> u64 {
        self.restarts
    }

    /// The index of the first part that ends after a place.
    fn part_index(&self, place: u64) -> usize {
        self.parts.partition_point(|part| part.end() <= place)
    }

    fn parts_before(&self, epoch: u64) -> usize {
        self.parts.partition_point(|part| part.header.epoch < epoch)
    }

    /// Keeps the first parts. If these are read, the next part gets places that no other has had.
    fn truncate(&mut self, count: usize) {
        let unused = self.end();
        self.parts.truncate(count);
        match self.parts.back().filter(|last| last.end() > self.low) {
            Some(last) => self.reached = self.reached.min(last.end()),
            None => (self.low, self.reached) = (unused, unused),
        }
        self.restart();
    }

    fn skip_parts(&mut self, count: usize) {
        let first = self.parts.get(count).map_or(self.end(), |part| part.first);
        self.parts.drain(..count);
        (self.low, self.reached) = (self.low.max(first), self.reached.max(first));
    }

    fn restart(&mut self) {
        self.cursors.cut(self.reached);
        self.epoch_switch.clear();
        (self.unexpected_reads, self.disorder) = (0, 0);
        self.restarts += 1;
    }

    fn pass(&mut self, at: usize, place: u64) {
        let part = &mut self.parts[at];
        if self.index.is_unread(part, place) {
            part.read += 1;
            self.index.pass(part, place);
        }
    }

    /// A key was read that is not expected at its place in this part. Returns whether the reader has switched to a
    /// later part. Then all earlier ones are removed.
    fn switch_epoch(&mut self, mut at: usize, key: I::Key) -> bool {
        while let Some(place) = self.index.find(&self.parts, key, self.parts[at].end()) {
            at = self.part_index(place);
            if let Some(candidate) = self.epoch_switch.opened(self.parts[at].first, place) {
                self.skip_parts(at);
                candidate.opened.iter().for_each(|&place| self.pass(0, place));
                self.reached = candidate.opened.last().map_or(self.low, |last| last + 1);
                self.cursors = candidate.cursors;
                self.restart();
                self.advance();
                return true;
            }
        }
        false
    }

    /// Moves the low end to the first entry that is still expected.
    fn advance(&mut self) {
        let behind = self.reached.saturating_sub(self.drift());
        for at in self.part_index(self.low)..self.parts.len() {
            while self.low < self.parts[at].end() {
                if self.low >= behind && self.index.is_unread(&self.parts[at], self.low) {
                    return;
                }
                self.pass(at, self.low);
                self.low += 1;
            }
        }
    }

    /// An unexpected read changes nothing. After too many of them, the orders are removed.
    fn note_unexpected(&mut self) {
        self.unexpected_reads += 1;
        let entries = self.parts.front().map_or(0, |part| part.header.count);
        if !self.rules.is_lasting && entries > 0 && self.unexpected_reads > UNEXPECTED_READS_MIN.max(entries) {
            self.forget(|_| true);
        }
    }
}
