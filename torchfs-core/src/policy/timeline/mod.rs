//! [`Timeline`]: the announced epochs in sequence, and how far their reader has come.
//!
//! Every entry has a *place*, counted through all epochs. Opens do not have to follow the order exactly. Workers of a
//! data loader interleave, begin an epoch before the previous one is finished, skip files and open some twice. Other
//! programs read files, too. So these rules apply:
//!
//! - An open counts for the first unread entry of its file, if that entry is within the window. The window extends by
//!   [`Schedule::reorder`] to both sides of the furthest place that a *reader cursor* has reached. A cursor is a run of
//!   opens that are near each other.
//! - Entries behind the window count as read.
//! - Opens beyond the window are ignored, unless many are near each other.
//! - There is about one cursor per worker. Prefetching continues at each of them.
//! - If opens do not fit the expected epoch, but follow a later one, the reader has switched to that one.

mod epoch_switch;
mod prepared;
mod reader_cursors;
mod schedule;

pub(super) use prepared::FileLookup;
pub use prepared::PreparedSchedule;
pub(crate) use schedule::check_continued;
pub use schedule::{DataFile, Dataset, ENTRIES_MAX, REORDER_DEFAULT, Schedule, interleave};

use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use epoch_switch::EpochSwitchDetector;
use reader_cursors::{CURSOR_OPENS, CURSOR_PLACES, ReaderCursors};
use schedule::check_entries;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// Opens that a cursor needs before the window follows it: more than happen near each other by chance.
const CURSOR_RUN: u32 = 4;

/// Opens that a cursor beyond the window needs before the reader counts as having jumped there.
const JUMP_RUN: u32 = 16;

/// After this many unexpected opens in a row, and at least as many as an epoch has entries, the orders are removed: no
/// reader follows them any more.
const UNEXPECTED_OPENS_MIN: u64 = 1024;

/// If this many more opens leave the order than follow it, the reader does not use this order.
const DISORDER_MAX: u32 = 32;

/// An open follows the order if it is near a cursor, or if its distance from the furthest one is at most this part of
/// the epoch.
const NEAR_PART: u64 = 32;

/// The file that is read next is searched among this many entries.
const NEXT_WITHIN: u64 = 8;

/// If the low end moves further than this at once, the next use of all files counts as changed.
const PASSED_MAX: u64 = 4096;

/// A data loader is assumed to open at least this many files at once.
const LOADER_ENTRIES_MIN: u32 = 32;

/// Most files in the datasets of all epochs together. Each takes 4 bytes per epoch.
const EPOCH_FILES_MAX: usize = 16 * ENTRIES_MAX;

/// The announced epochs and how far they have been read. Besides the datasets, it needs at most 12 bytes per entry, of
/// which there are at most [`ENTRIES_MAX`], and 4 bytes per file and epoch.
#[derive(Debug, Default)]
pub struct Timeline {
    epochs: VecDeque<PreparedSchedule>,
    /// All entries before this place are read, or count as read.
    low: u64,
    /// One after the furthest place that a cursor has reached.
    reached: u64,
    cursors: ReaderCursors,
    epoch_switch: EpochSwitchDetector,
    /// The files that were opened last.
    recent: VecDeque<FileKey>,
    /// Opens since the last expected one.
    unexpected_opens: u64,
    /// How many more recent opens left the order than followed it, at most twice [`DISORDER_MAX`].
    disorder: u32,
    revision: u64,
    /// Whether its orders stay although no reader follows them.
    is_lasting: bool,
    /// The epoch that the reader has last declared to begin.
    begun: Option<u64>,
}

/// The places from one cursor to the next: see [`Timeline::reader_spans`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReaderSpan {
    /// The same for the lifetime of the cursor.
    pub id: u64,
    /// From the cursor's place to that of the next one.
    pub places: Range<u64>,
}

/// What the announced orders say about a file when it is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnnouncedOpen {
    /// The number of the current epoch.
    pub epoch: u64,
    /// The file that is read after it, if that is known.
    pub next: Option<DataFile>,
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

impl Timeline {
    /// A timeline whose orders stay until they are read or removed.
    pub(super) fn lasting() -> Timeline {
        Timeline { is_lasting: true, ..Timeline::default() }
    }

    /// Records that the reader begins an epoch, so that it does not read later ones yet.
    pub(super) fn begin(&mut self, epoch: u64) {
        self.begun = Some(epoch);
    }

    /// Adds an epoch. It replaces earlier epochs with the same or a higher number: the reader starts over.
    ///
    /// # Errors
    /// `TooLarge` if there would be more than [`ENTRIES_MAX`] entries. Nothing changes then.
    pub fn announce(&mut self, schedule: impl Into<PreparedSchedule>) -> Result<()> {
        let mut prepared: PreparedSchedule = schedule.into();
        prepared.check_beside(std::iter::once((&*self, true)))?;
        if prepared.schedule.continues {
            check_continued(prepared.schedule.epoch(), self.last_epoch())?;
            prepared.earlier_entries = self.epochs.back().map_or(0, |last| last.earlier_entries + last.entries());
        }
        let low = self.low;
        let unused = self.epochs.back().map_or(self.reached, |last| last.end().max(self.reached));
        self.epochs.retain(|epoch| epoch.end() > low && prepared.follows(epoch));
        match self.epochs.back() {
            Some(last) => self.reached = self.reached.min(last.end()),
            None => (self.low, self.reached) = (unused, unused),
        }
        let first = self.epochs.back().map_or(unused, PreparedSchedule::end);
        prepared.first = first;
        self.epochs.push_back(prepared);
        self.restart();
        Ok(())
    }

    /// Removes the epochs with these numbers. The reader starts over in the others, which get new places.
    pub fn forget(&mut self, is_forgotten: impl Fn(u64) -> bool) {
        self.low = self.epochs.back().map_or(self.low, PreparedSchedule::end);
        self.reached = self.low;
        self.epochs.retain(|epoch| !is_forgotten(epoch.schedule.epoch()));
        let mut first = self.low;
        for epoch in &mut self.epochs {
            epoch.first = first;
            first = epoch.end();
        }
        self.restart();
        self.advance(&mut Vec::new());
        self.reached = self.reached.max(self.low);
    }

    fn restart(&mut self) {
        self.cursors.cut(self.reached);
        self.epoch_switch.clear();
        (self.unexpected_opens, self.disorder) = (0, 0);
        self.revision += 1;
    }

    /// Records that a file was opened. Returns the files whose [`Timeline::next_use`] has changed. If there are too
    /// many, the [`Timeline::revision`] changes instead.
    pub fn opened(&mut self, key: FileKey) -> Vec<FileKey> {
        let mut passed = Vec::new();
        let next = self.next_place(key).filter(|&(_, place)| !self.is_opened_twice(key, place));
        let Some((epoch, place)) = next else {
            self.note_unexpected();
            return passed;
        };
        let run = self.cursors.opened(place);
        let keeps_order = run > 1 || place.abs_diff(self.reached) <= self.epochs[epoch].entries() / NEAR_PART;
        if keeps_order {
            self.disorder = self.disorder.saturating_sub(1);
            self.epoch_switch.expected();
        } else {
            self.disorder = (self.disorder + 1).min(2 * DISORDER_MAX);
            if self.switch_epoch(epoch, key) {
                return passed;
            }
        }
        if place <= self.reached + self.reorder() || run >= JUMP_RUN {
            self.unexpected_opens = 0;
            self.epochs[epoch].pass(place);
            passed.push(key);
            self.recent.push_front(key);
            self.recent.truncate(CURSOR_OPENS as usize);
            self.reach(place + 1, run, &mut passed);
        } else {
            self.note_unexpected();
        }
        passed
    }

    /// When a file is read next.
    #[must_use]
    pub fn next_use(&self, key: FileKey) -> NextUse {
        self.next_use_of(&mut FileLookup::new(key))
    }

    pub(super) fn next_use_of<'a>(&'a self, lookup: &mut FileLookup<'a>) -> NextUse {
        let mut next_use = NextUse::Unknown;
        for epoch in &self.epochs {
            match epoch.next_use(lookup) {
                NextUse::Unknown => {}
                NextUse::Read => next_use = NextUse::Read,
                at @ NextUse::At(_) => return at,
            }
        }
        next_use
    }

    /// How far the next entry of a file is from the nearest reader. A file that was opened a moment ago is just beyond
    /// the places where a reader may be. `None` if no epoch contains the file.
    pub(super) fn distance_from_readers<'a>(&'a self, lookup: &mut FileLookup<'a>) -> Option<u64> {
        let distance = match self.next_use_of(lookup) {
            NextUse::Unknown => return None,
            NextUse::Read => u64::MAX,
            NextUse::At(place) => {
                let cursors = self.cursors.iter().filter(|cursor| cursor.run > 1).map(|cursor| cursor.next);
                let distance = cursors.chain([self.low, self.reached]).map(|next| next.abs_diff(place)).min()?;
                // A rank that waits for the others at the end of an epoch must not take their last opens.
                let epoch = self.epoch_at(place)?;
                let is_ahead = epoch.read == 0 && self.begun.is_some_and(|begun| begun < epoch.schedule.epoch());
                if is_ahead { distance + ENTRIES_MAX as u64 } else { distance }
            }
        };
        let is_in_order = self.epochs.back().is_some_and(|epoch| epoch.schedule.loader_entries() <= 2);
        Some(match self.recent.iter().position(|&key| key == lookup.key) {
            Some(0) if is_in_order => distance.min(1),
            Some(_) => distance.min(CURSOR_PLACES + 1),
            None => distance,
        })
    }

    /// How many entries lie between the furthest reader and a place.
    pub(super) fn entries_before(&self, place: u64) -> u64 {
        place.saturating_sub(self.reached.max(self.low))
    }

    /// How many files the reader may open at once.
    pub(super) fn loader_entries(&self) -> u64 {
        let announced = self.epochs.back().map_or(0, |epoch| epoch.schedule.loader_entries());
        announced.max(LOADER_ENTRIES_MIN).into()
    }

    /// What the announced orders say about a file that is opened now. `None` if they do not contain it.
    #[must_use]
    pub fn announced_open(&self, key: FileKey) -> Option<AnnouncedOpen> {
        let current = self.epoch().filter(|_| self.next_use(key) != NextUse::Unknown)?;
        let next = self.next_place(key).filter(|&(_, place)| !self.is_opened_twice(key, place));
        let distance = next.map_or(u64::MAX, |(_, place)| place.abs_diff(self.reached));
        // A file that is read again only in another epoch was opened twice in this one.
        let Some((at, place)) = next.filter(|_| distance <= self.reorder().max(CURSOR_OPENS)) else {
            return Some(AnnouncedOpen { epoch: current, next: None });
        };
        let next = self.unread(place + 1..place + 1 + NEXT_WITHIN).next().filter(|_| distance <= CURSOR_OPENS);
        Some(AnnouncedOpen { epoch: self.epochs[at].schedule.epoch(), next: next.map(|(_, file)| file) })
    }

    /// The file with the version that the announced orders contain, if any.
    #[must_use]
    pub fn as_announced(&self, key: FileKey) -> Option<DataFile> {
        self.epochs.iter().find_map(|epoch| epoch.schedule.dataset().as_listed(key))
    }

    /// How far each announced epoch is read, by number. A finished epoch is removed when the next one begins.
    pub fn progress(&self) -> impl Iterator<Item = EpochProgress> + '_ {
        let mut parts = self.epochs.iter().peekable();
        std::iter::from_fn(move || {
            let first = parts.next()?;
            let (epoch, before) = (first.schedule.epoch(), first.earlier_entries);
            let mut progress = EpochProgress { epoch, entries: before + first.entries(), read: before + first.read };
            while let Some(part) = parts.next_if(|part| part.schedule.epoch() == epoch) {
                progress.entries += part.entries();
                progress.read += part.read;
            }
            Some(progress)
        })
    }

    /// Increases whenever the next use of many files may have changed: an order was announced or removed, or the reader
    /// jumped.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The number of the current epoch: that of the furthest entry that was read.
    #[must_use]
    pub fn epoch(&self) -> Option<u64> {
        let at = self.epoch_at(self.reached.saturating_sub(1).max(self.low));
        at.or(self.epochs.back()).map(|epoch| epoch.schedule.epoch())
    }

    /// The number of the last announced epoch.
    #[must_use]
    pub fn last_epoch(&self) -> Option<u64> {
        self.epochs.back().map(|epoch| epoch.schedule.epoch())
    }

    /// The first place that may be unread.
    #[must_use]
    pub fn low(&self) -> u64 {
        self.low
    }

    /// The places of the epoch that contains `place`.
    #[must_use]
    pub fn epoch_places(&self, place: u64) -> Option<Range<u64>> {
        self.epoch_at(place).map(|epoch| epoch.first..epoch.end())
    }

    /// The number of the epoch that contains `place`, and the total length of its entries.
    #[must_use]
    pub fn epoch_bytes(&self, place: u64) -> Option<(u64, u64)> {
        self.epoch_at(place).map(|epoch| (epoch.schedule.epoch(), epoch.schedule.bytes()))
    }

    /// The average length of an entry.
    #[must_use]
    pub fn mean_bytes(&self) -> u64 {
        let bytes: u64 = self.epochs.iter().map(|epoch| epoch.schedule.bytes()).fold(0, u64::saturating_add);
        let entries: u64 = self.epochs.iter().map(PreparedSchedule::entries).sum();
        bytes / entries.max(1)
    }

    /// The unread entries among these places.
    pub fn unread(&self, places: Range<u64>) -> impl Iterator<Item = (u64, DataFile)> + '_ {
        self.epochs.iter().flat_map(move |epoch| epoch.unread_of(places.clone()))
    }

    /// All places that may be unread, divided at the cursors. Each cursor moves through its own span, and all move
    /// together. The first span contains what all cursors have left behind.
    ///
    /// Empty while the opens do not follow the announced order.
    #[must_use]
    pub fn reader_spans(&self) -> Vec<ReaderSpan> {
        if self.disorder >= DISORDER_MAX {
            return Vec::new();
        }
        let end = self.epochs.back().map_or(self.low, PreparedSchedule::end);
        let proven = self.cursors.iter().filter(|cursor| cursor.run > 1 || self.disorder < DISORDER_MAX / 4);
        let mut cursors: Vec<(u64, u64)> = proven.map(|cursor| (cursor.next, cursor.id)).collect();
        cursors.retain(|&(next, _)| next > self.low);
        cursors.push((self.low, 0));
        cursors.sort_unstable();
        let ends = cursors.iter().skip(1).map(|&(next, _)| next).chain([end]);
        let reader_spans = cursors.iter().zip(ends).map(|(&(next, id), end)| ReaderSpan { id, places: next..end });
        reader_spans.filter(|span| !span.places.is_empty()).collect()
    }

    fn epoch_at(&self, place: u64) -> Option<&PreparedSchedule> {
        self.epochs.iter().find(|epoch| (epoch.first..epoch.end()).contains(&place))
    }

    fn reorder(&self) -> u64 {
        self.epochs.front().map_or(0, |epoch| u64::from(epoch.schedule.reorder()))
    }

    /// The first unread entry of a file: the epoch's index and the place.
    fn next_place(&self, key: FileKey) -> Option<(usize, u64)> {
        self.epochs.iter().enumerate().find_map(|(at, epoch)| Some((at, epoch.next(key)?)))
    }

    /// Whether a file was opened a moment ago and its next entry is far away. In a lasting order, which may
    /// be a few shards, it suffices that the file was opened last and is not next.
    fn is_opened_twice(&self, key: FileKey, next: u64) -> bool {
        let is_last = self.is_lasting && next > self.reached.max(self.low) && self.recent.front() == Some(&key);
        is_last || next > self.reached + CURSOR_OPENS && self.recent.contains(&key)
    }

    /// A file was opened that is not expected at its place in this epoch. Returns whether the reader has switched to a
    /// later epoch. Then all earlier ones are removed.
    fn switch_epoch(&mut self, expected: usize, key: FileKey) -> bool {
        for at in expected + 1..self.epochs.len() {
            let Some(place) = self.epochs[at].next(key) else { continue };
            if let Some(candidate) = self.epoch_switch.opened(self.epochs[at].first, place) {
                self.epochs.drain(..at);
                let epoch = &mut self.epochs[0];
                candidate.opened.iter().for_each(|&place| epoch.pass(place));
                (self.low, self.reached) = (epoch.first, candidate.opened.last().map_or(epoch.first, |last| last + 1));
                self.cursors = candidate.cursors;
                self.restart();
                self.advance(&mut Vec::new());
                return true;
            }
        }
        false
    }

    /// Moves the window to a cursor that does not exist by chance.
    fn reach(&mut self, next: u64, run: u32, passed: &mut Vec<FileKey>) {
        let before = self.low;
        if run >= CURSOR_RUN {
            self.reached = self.reached.max(next);
        }
        self.advance(passed);
        if self.low - before > PASSED_MAX {
            passed.clear();
            self.revision += 1;
        }
    }

    /// Moves the low end to the first entry that is still expected, and removes finished epochs.
    fn advance(&mut self, passed: &mut Vec<FileKey>) {
        let behind = self.reached.saturating_sub(self.reorder());
        for epoch in &mut self.epochs {
            while (epoch.first..epoch.end()).contains(&self.low) {
                let entry = (self.low - epoch.first) as u32;
                if epoch.is_unread(entry) {
                    if self.low >= behind {
                        break;
                    }
                    epoch.pass(self.low);
                    passed.push(epoch.file(entry).key);
                }
                self.low += 1;
            }
        }
        self.drop_finished();
    }

    /// A finished epoch stays until the next one begins, so that its files still count as read.
    fn drop_finished(&mut self) {
        while self.epochs.len() > 1 && self.epochs[0].end() <= self.low && self.reached > self.epochs[1].first {
            let (over, next) = (self.epochs.pop_front(), &self.epochs[0]);
            let same = |over: &PreparedSchedule| Arc::ptr_eq(over.schedule.dataset(), next.schedule.dataset());
            if !(next.names_all && over.as_ref().is_some_and(same)) {
                self.revision += 1;
            }
        }
    }

    /// An unexpected open changes nothing. After too many of them, the orders are removed.
    fn note_unexpected(&mut self) {
        self.unexpected_opens += 1;
        let entries = self.epochs.front().map_or(0, PreparedSchedule::entries);
        if !self.is_lasting && entries > 0 && self.unexpected_opens > UNEXPECTED_OPENS_MIN.max(entries) {
            self.forget(|_| true);
        }
    }
}

impl PreparedSchedule {
    /// Refuses an epoch that does not fit into memory beside those of the timelines. It replaces epochs of the timeline
    /// that is paired with `true`.
    pub(super) fn check_beside<'a>(&self, timelines: impl Iterator<Item = (&'a Timeline, bool)>) -> Result<()> {
        let (number, files_of) = (self.schedule.epoch(), |epoch: &Self| epoch.schedule.dataset().files().len());
        let (mut entries, mut files) = (0, files_of(self));
        for (timeline, is_own) in timelines {
            let stays = |epoch: &&Self| !is_own || epoch.end() > timeline.low && self.follows(epoch);
            for epoch in timeline.epochs.iter().filter(stays) {
                (entries, files) = (entries + epoch.schedule.order().len(), files + files_of(epoch));
            }
        }
        check_entries(&format!("epoch {number}"), self.schedule.order().len(), entries)?;
        if files <= EPOCH_FILES_MAX {
            return Ok(());
        }
        let message = format!(
            "the directories of all announced epochs would have {files} files, counted for each epoch, and the maximum is \
             {EPOCH_FILES_MAX}: announce fewer epochs at a time"
        );
        Err(Error::new(ErrorKind::TooLarge, message))
    }
}

#[cfg(test)]
#[path = "timeline_test.rs"]
mod tests;
