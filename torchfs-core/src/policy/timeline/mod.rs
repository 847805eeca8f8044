//! [`Timeline`]: the announced epochs of files in sequence, and when each file is read next.
//!
//! An [`OrderFollower`] has the rules for opens that leave the order. The timeline indexes every entry for it, so that a
//! cache can evict the file that is needed last.

mod prepared;
mod schedule;

pub(super) use prepared::FileLookup;
pub use prepared::PreparedSchedule;
pub(crate) use schedule::FileList;
pub use schedule::{DataFile, Dataset, ENTRIES_MAX, REORDER_DEFAULT, Schedule, interleave};

use super::follower::{
    CURSOR_OPENS, CURSOR_PLACES, EpochProgress, FollowerRules, OrderFollower, PartHeader, ReaderSpan,
};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use prepared::{PlacedSchedule, ScheduleIndex};
use schedule::check_entries;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// A timeline sees the opens of all programs, and its window may contain much of the dataset. So fewer opens in a run
/// happen by chance.
const CURSOR_RUN: u32 = 4;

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
#[derive(Debug)]
pub struct Timeline {
    follower: OrderFollower<ScheduleIndex>,
    /// How often the next use of many files has changed without a restart of the follower.
    changes: u64,
}

/// What the announced orders say about a file when it is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnnouncedOpen {
    /// The number of the current epoch.
    pub epoch: u64,
    /// The file that is read after it, if that is known.
    pub next: Option<DataFile>,
}

impl Default for Timeline {
    fn default() -> Timeline {
        Timeline::with_rules(FollowerRules { cursor_run: CURSOR_RUN, is_lasting: false })
    }
}

impl Timeline {
    /// A timeline whose orders stay until they are read or removed.
    pub(super) fn lasting() -> Timeline {
        Timeline::with_rules(FollowerRules { cursor_run: CURSOR_RUN, is_lasting: true })
    }

    fn with_rules(rules: FollowerRules) -> Timeline {
        Timeline { follower: OrderFollower::new(ScheduleIndex::default(), rules), changes: 0 }
    }

    /// Records that the reader begins an epoch, so that it does not read later ones yet.
    pub(super) fn begin(&mut self, epoch: u64) {
        self.follower.begin(epoch);
    }

    /// Counts all entries as read.
    pub(super) fn finish(&mut self) {
        self.follower.pass_all();
        self.follower.index.passed = Vec::new();
    }

    /// Adds an epoch. It replaces earlier epochs with the same or a higher number: the reader starts over.
    ///
    /// # Errors
    /// `TooLarge` if there would be more than [`ENTRIES_MAX`] entries. Nothing changes then.
    pub fn announce(&mut self, schedule: impl Into<PreparedSchedule>) -> Result<()> {
        let prepared: PreparedSchedule = schedule.into();
        prepared.check_beside(std::iter::once((&*self, true)))?;
        let schedule = &prepared.schedule;
        let (count, drift) = (schedule.order().len() as u64, schedule.reorder().into());
        let header = PartHeader { epoch: schedule.epoch(), continues: schedule.continues, count, drift };
        self.follower.announce(header, prepared)?;
        self.follower.drop_read();
        Ok(())
    }

    /// Removes the epochs with these numbers. The reader starts over in the others, which get new places.
    pub fn forget(&mut self, is_forgotten: impl Fn(u64) -> bool) {
        self.follower.forget(is_forgotten);
    }

    /// Records that a file was opened. Returns the files whose [`Timeline::next_use`] has changed. If there are too
    /// many, the [`Timeline::revision`] changes instead.
    pub fn opened(&mut self, key: FileKey) -> Vec<FileKey> {
        let before = self.low();
        self.follower.read(key, self.follower.find(key));
        // A finished epoch stays until the next one begins, so that its files still count as read.
        while let Some(over) = self.follower.pop_finished() {
            let next = &self.epochs()[0].entries;
            let has_its_files = next.names_all && Arc::ptr_eq(over.schedule.dataset(), next.schedule.dataset());
            self.changes += u64::from(!has_its_files);
        }
        let passed = std::mem::take(&mut self.follower.index.passed);
        if self.low() - before <= PASSED_MAX {
            return passed;
        }
        self.changes += 1;
        Vec::new()
    }

    /// When a file is read next.
    pub fn next_use(&self, key: FileKey) -> NextUse {
        self.next_use_of(&mut FileLookup::new(key))
    }

    pub(super) fn next_use_of<'a>(&'a self, lookup: &mut FileLookup<'a>) -> NextUse {
        let mut next_use = NextUse::Unknown;
        for epoch in self.epochs() {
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
            NextUse::At(place) => self.follower.distance(place),
        };
        let is_in_order = self.epochs().back().is_some_and(|epoch| epoch.schedule().loader_entries() <= 2);
        Some(match self.follower.reads_since(lookup.key) {
            Some(0) if is_in_order => distance.min(1),
            Some(_) => distance.min(CURSOR_PLACES + 1),
            None => distance,
        })
    }

    /// How many entries lie between the furthest reader and a place.
    pub(super) fn entries_before(&self, place: u64) -> u64 {
        place.saturating_sub(self.follower.position())
    }

    /// How many files the reader may open at once.
    pub(super) fn loader_entries(&self) -> u64 {
        self.announced_loader_entries().max(LOADER_ENTRIES_MIN.into())
    }

    /// The same, as far as the order says it.
    pub(crate) fn announced_loader_entries(&self) -> u64 {
        self.epochs().back().map_or(0, |epoch| epoch.schedule().loader_entries()).into()
    }

    /// What the announced orders say about a file that is opened now. `None` if they do not contain it.
    pub fn announced_open(&self, key: FileKey) -> Option<AnnouncedOpen> {
        let current = self.epoch().filter(|_| self.next_use(key) != NextUse::Unknown)?;
        let next = self.follower.find(key).filter(|&place| !self.follower.is_repeated(key, place));
        let distance = next.map_or(u64::MAX, |place| place.abs_diff(self.follower.reached()));
        // A file that is read again only in another epoch was opened twice in this one.
        let Some(place) = next.filter(|_| distance <= self.follower.drift().max(CURSOR_OPENS)) else {
            return Some(AnnouncedOpen { epoch: current, next: None });
        };
        let next = self.unread(place + 1..place + 1 + NEXT_WITHIN).next().filter(|_| distance <= CURSOR_OPENS);
        Some(AnnouncedOpen { epoch: self.follower.part_at(place)?.header.epoch, next: next.map(|(_, file)| file) })
    }

    /// The place of a file that is opened now, if that is in its turn.
    pub(crate) fn place_in_turn(&self, key: FileKey) -> Option<u64> {
        let place = self.follower.find(key).filter(|&place| !self.follower.is_repeated(key, place))?;
        (place.abs_diff(self.follower.reached()) <= self.follower.drift()).then_some(place)
    }

    /// How many places a worker may be behind the others.
    pub(crate) fn drift(&self) -> u64 {
        self.follower.drift()
    }

    /// The unread files at some places, as far as they are in the epoch of the place before.
    pub(crate) fn unread_files(&self, places: Range<u64>) -> Vec<Option<DataFile>> {
        let epoch = |place| self.follower.part_at(place).map(|part| part.header.epoch);
        let own = epoch(places.start.saturating_sub(1));
        let file = |place| self.unread(place..place + 1).next().map(|(_, file)| file);
        places.take_while(|&place| own.is_some() && epoch(place) == own).map(file).collect()
    }

    /// The file with the version that the announced orders contain, if any.
    pub fn as_announced(&self, key: FileKey) -> Option<DataFile> {
        self.epochs().iter().find_map(|epoch| epoch.schedule().dataset().as_listed(key))
    }

    /// How far each announced epoch is read, by number. A finished epoch is removed when the next one begins.
    pub fn progress(&self) -> impl Iterator<Item = EpochProgress> + '_ {
        self.follower.progress()
    }

    /// Increases whenever the next use of many files may have changed: an order was announced or removed, or the reader
    /// jumped.
    pub fn revision(&self) -> u64 {
        self.follower.restarts() + self.changes
    }

    /// The number of the current epoch: that of the furthest entry that was read.
    pub fn epoch(&self) -> Option<u64> {
        let at = self.follower.part_at(self.follower.reached().saturating_sub(1).max(self.low()));
        at.or(self.epochs().back()).map(|epoch| epoch.schedule().epoch())
    }

    /// The number of the last announced epoch.
    pub fn last_epoch(&self) -> Option<u64> {
        self.epochs().back().map(|epoch| epoch.schedule().epoch())
    }

    /// The first place that may be unread.
    pub fn low(&self) -> u64 {
        self.follower.low()
    }

    /// The places of the epoch that contains `place`.
    pub fn epoch_places(&self, place: u64) -> Option<Range<u64>> {
        self.follower.part_at(place).map(|epoch| epoch.first..epoch.end())
    }

    /// The number of the epoch that contains `place`, and the total length of its entries.
    pub fn epoch_bytes(&self, place: u64) -> Option<(u64, u64)> {
        self.follower.part_at(place).map(|epoch| (epoch.schedule().epoch(), epoch.schedule().bytes()))
    }

    /// The average length of an entry.
    pub fn mean_bytes(&self) -> u64 {
        let bytes: u64 = self.epochs().iter().map(|epoch| epoch.schedule().bytes()).fold(0, u64::saturating_add);
        let entries: u64 = self.epochs().iter().map(|epoch| epoch.header.count).sum();
        bytes / entries.max(1)
    }

    /// The unread files just behind the furthest reader, in epochs of more than `limit_bytes`.
    pub(super) fn passed_over(&self, limit_bytes: u64) -> impl Iterator<Item = FileKey> + '_ {
        let is_large = move |place| self.epoch_bytes(place).is_some_and(|(_, bytes)| bytes > limit_bytes);
        let position = self.follower.position();
        self.unread(position.saturating_sub(PASSED_MAX)..position)
            .filter(move |&(place, _)| is_large(place))
            .map(|(_, file)| file.key)
    }

    /// The unread entries among these places.
    pub fn unread(&self, places: Range<u64>) -> impl Iterator<Item = (u64, DataFile)> + '_ {
        self.epochs().iter().flat_map(move |epoch| epoch.unread_of(places.clone()))
    }

    /// All places that may be unread, divided at the cursors. Each cursor moves through its own span, and all move
    /// together. The first span contains what all cursors have left behind.
    ///
    /// Empty while the opens do not follow the announced order.
    pub fn reader_spans(&self) -> Vec<ReaderSpan> {
        self.follower.reader_spans()
    }

    fn epochs(&self) -> &VecDeque<PlacedSchedule> {
        self.follower.parts()
    }
}

impl PreparedSchedule {
    /// Whether announcing it withdraws this epoch.
    pub(crate) fn replaces(&self, epoch: u64) -> bool {
        !self.schedule.continues && epoch >= self.schedule.epoch()
    }

    /// Refuses an epoch that does not fit into memory beside those of the timelines. It replaces epochs of the timeline
    /// that is paired with `true`.
    pub(super) fn check_beside<'a>(&self, timelines: impl Iterator<Item = (&'a Timeline, bool)>) -> Result<()> {
        let number = self.schedule.epoch();
        let (mut entries, mut files) = (0, self.schedule.dataset().files().len());
        for (timeline, is_own) in timelines {
            let is_earlier = |epoch: &PlacedSchedule| self.schedule.continues || epoch.header.epoch < number;
            let stays = |epoch: &&PlacedSchedule| !is_own || epoch.end() > timeline.low() && is_earlier(epoch);
            for schedule in timeline.epochs().iter().filter(stays).map(PlacedSchedule::schedule) {
                (entries, files) = (entries + schedule.order().len(), files + schedule.dataset().files().len());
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
