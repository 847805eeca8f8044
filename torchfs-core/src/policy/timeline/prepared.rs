//! [`PreparedSchedule`]: an announced epoch, and which of its entries are read.

use super::schedule::{DataFile, Dataset, Schedule};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use std::ops::Range;

/// Marks of files that have no unread entry: in no order, or read.
const NEVER: u32 = u32::MAX;
const READ: u32 = u32::MAX - 1;

/// A [`Schedule`] with everything that a [`Timeline`](super::Timeline) computes from it. So a timeline behind a lock can be updated
/// without computing under the lock.
#[derive(Debug)]
pub struct PreparedSchedule {
    pub(super) schedule: Schedule,
    /// The place of its first entry.
    pub(super) first: u64,
    /// Entries in earlier parts of its epoch.
    pub(super) earlier_entries: u64,
    /// The first unread entry of each file in the dataset, or a mark.
    unread: Vec<u32>,
    /// For each entry, the next one of the same file, or [`READ`]. Empty if no file occurs twice.
    again: Vec<u32>,
    /// Whether the order contains all files of the dataset.
    pub(super) names_all: bool,
    /// Entries that are read.
    pub(super) read: u64,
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
        PreparedSchedule { schedule, first: 0, earlier_entries: 0, unread, again, names_all, read: 0 }
    }
}

impl PreparedSchedule {
    pub(super) fn entries(&self) -> u64 {
        self.schedule.order().len() as u64
    }

    /// Whether announcing this leaves another epoch, or an earlier part of its own, in place.
    pub(super) fn follows(&self, other: &PreparedSchedule) -> bool {
        self.schedule.continues || other.schedule.epoch() < self.schedule.epoch()
    }

    pub(super) fn end(&self) -> u64 {
        self.first + self.entries()
    }

    pub(super) fn file(&self, entry: u32) -> DataFile {
        self.schedule.dataset().files()[self.schedule.order()[entry as usize] as usize]
    }

    /// When this epoch reads a file next.
    pub(super) fn next_use<'a>(&'a self, lookup: &mut FileLookup<'a>) -> NextUse {
        match lookup.index_in(self.schedule.dataset()).map_or(NEVER, |file| self.unread[file as usize]) {
            NEVER => NextUse::Unknown,
            READ => NextUse::Read,
            at => NextUse::At(self.first + u64::from(at)),
        }
    }

    pub(super) fn next(&self, key: FileKey) -> Option<u64> {
        match self.next_use(&mut FileLookup::new(key)) {
            NextUse::At(place) => Some(place),
            NextUse::Read | NextUse::Unknown => None,
        }
    }

    pub(super) fn is_unread(&self, entry: u32) -> bool {
        // The marks are greater than any entry.
        self.unread[self.schedule.order()[entry as usize] as usize] <= entry
    }

    /// Marks the first unread entry of its file as read.
    pub(super) fn pass(&mut self, place: u64) {
        self.read += 1;
        let entry = (place - self.first) as usize;
        let file = self.schedule.order()[entry] as usize;
        self.unread[file] = self.again.get(entry).copied().unwrap_or(READ);
    }

    pub(super) fn unread_of(&self, places: Range<u64>) -> impl Iterator<Item = (u64, DataFile)> + '_ {
        let (start, end) = (places.start.max(self.first), places.end.min(self.end()));
        let entries = start.saturating_sub(self.first) as u32..end.saturating_sub(self.first) as u32;
        let unread = entries.filter(|&entry| self.is_unread(entry));
        unread.map(|entry| (self.first + u64::from(entry), self.file(entry)))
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
