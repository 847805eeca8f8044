//! [`PreparedSchedule`]: an announced epoch, and which of its entries are read.

use super::schedule::{DataFile, Dataset, Schedule};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use crate::policy::follower::{EntryIndex, PlacedPart};
use std::collections::VecDeque;
use std::ops::Range;

/// Marks of files that have no unread entry: in no order, or read.
const NEVER: u32 = u32::MAX;
const READ: u32 = u32::MAX - 1;

/// A [`Schedule`] with everything that a [`Timeline`](super::Timeline) computes from it. So a timeline behind a lock can be updated
/// without computing under the lock.
#[derive(Debug)]
pub struct PreparedSchedule {
    pub(super) schedule: Schedule,
    /// The first unread entry of each file in the dataset, or a mark.
    unread: Vec<u32>,
    /// For each entry, the next one of the same file, or [`READ`]. Empty if no file occurs twice.
    again: Vec<u32>,
    /// Whether the order contains all files of the dataset.
    pub(super) names_all: bool,
}

impl From<Schedule> for PreparedSchedule {
    /// Takes some tenths of a second for ten million entries.
    fn from(schedule: Schedule) -> PreparedSchedule {
        let mut unread = vec![NEVER; schedule.dataset().files().len()];
        let (mut again, mut named) = (Vec::new(), 0);
        for (entry, &file) in schedule.order().iter().enumerate().rev() {
            let unread = &mut unread[file as usize];
            if *unread == NEVER {
                named += 1;
            } else {
                if again.is_empty() {
                    again = vec![READ; schedule.order().len()];
                }
                again[entry] = *unread;
            }
            *unread = entry as u32;
        }
        let names_all = named == unread.len();
        PreparedSchedule { schedule, unread, again, names_all }
    }
}

/// An epoch of a timeline, or a part of one.
pub(super) type PlacedSchedule = PlacedPart<PreparedSchedule>;

impl PlacedSchedule {
    pub(super) fn schedule(&self) -> &Schedule {
        &self.entries.schedule
    }

    /// When this epoch reads a file next.
    pub(super) fn next_use<'a>(&'a self, lookup: &mut FileLookup<'a>) -> NextUse {
        match lookup.index_in(self.schedule().dataset()).map_or(NEVER, |file| self.entries.unread[file as usize]) {
            NEVER => NextUse::Unknown,
            READ => NextUse::Read,
            at => NextUse::At(self.first + u64::from(at)),
        }
    }

    pub(super) fn unread_of(&self, places: Range<u64>) -> impl Iterator<Item = (u64, DataFile)> + '_ {
        let places = places.start.max(self.first)..places.end.min(self.end());
        let file = |place| self.schedule().dataset().files()[self.file_index(place)];
        places.filter(|&place| self.is_unread(place)).map(move |place| (place, file(place)))
    }

    fn is_unread(&self, place: u64) -> bool {
        // The marks are greater than any entry.
        u64::from(self.entries.unread[self.file_index(place)]) <= place - self.first
    }

    fn file_index(&self, place: u64) -> usize {
        self.schedule().order()[(place - self.first) as usize] as usize
    }
}

/// Finds any entry of a timeline, by the tables of its prepared schedules.
#[derive(Debug, Default)]
pub(super) struct ScheduleIndex {
    /// The files whose entries were passed, until the timeline takes them.
    pub passed: Vec<FileKey>,
}

impl EntryIndex for ScheduleIndex {
    type Key = FileKey;
    type Entries = PreparedSchedule;

    fn find(&self, parts: &VecDeque<PlacedSchedule>, key: FileKey, from: u64) -> Option<u64> {
        let mut lookup = FileLookup::new(key);
        parts.iter().filter(|part| part.first >= from).find_map(|part| match part.next_use(&mut lookup) {
            NextUse::At(place) => Some(place),
            NextUse::Read | NextUse::Unknown => None,
        })
    }

    fn is_unread(&self, part: &PlacedSchedule, place: u64) -> bool {
        part.is_unread(place)
    }

    fn pass(&mut self, part: &mut PlacedSchedule, place: u64) {
        let file = part.file_index(place);
        part.entries.unread[file] = part.entries.again.get((place - part.first) as usize).copied().unwrap_or(READ);
        self.passed.push(part.schedule().dataset().files()[file].key);
    }
}

/// A file that is searched in many epochs. Most of them share a dataset, which is searched once.
pub(crate) struct FileLookup<'a> {
    pub key: FileKey,
    found: Option<(&'a Dataset, Option<u32>)>,
}

impl<'a> FileLookup<'a> {
    pub fn new(key: FileKey) -> Self {
        FileLookup { key, found: None }
    }

    fn index_in(&mut self, dataset: &'a Dataset) -> Option<u32> {
        match self.found {
            Some((searched, index)) if std::ptr::eq(searched, dataset) => index,
            _ => self.found.insert((dataset, dataset.index_of(self.key))).1,
        }
    }
}
