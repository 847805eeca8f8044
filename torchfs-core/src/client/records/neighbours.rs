//! [`StoredSequence`]: the upcoming records of an order, sorted by their location in storage.
//!
//! The planner finds physically adjacent records in it, to coalesce their reads. New records are buffered, and merged
//! into the sorted array in bulk. Deletion is lazy: the planner marks the records that it takes, and the next merge
//! drops them.

use crate::content::RecordSite;

/// New places are sorted in when they are this part of the others.
const UNSORTED_PART: usize = 16;

#[derive(Debug, Default)]
pub(super) struct StoredSequence {
    sorted: Vec<StoredRecord>,
    /// By their places, which are after all sorted ones.
    unsorted: Vec<StoredRecord>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct StoredRecord {
    pub site: RecordSite,
    pub place: u64,
    pub len: u32,
    /// It leaves with the next sort.
    pub is_taken: bool,
}

impl StoredSequence {
    pub fn push(&mut self, site: RecordSite, place: u64, len: u32) {
        self.unsorted.push(StoredRecord { site, place, len, is_taken: false });
    }

    /// Forgets the places before `first`. Afterwards, it finds at least those before `end`.
    pub fn prepare(&mut self, first: u64, end: u64) {
        let is_due = self.unsorted.first().is_some_and(|record| record.place < end);
        if is_due || self.unsorted.len() > self.sorted.len() / UNSORTED_PART {
            self.sorted.append(&mut self.unsorted);
            self.sorted.retain(|record| !record.is_taken && record.place >= first);
            // A stable sort merges the old places without sorting them again.
            self.sorted.sort_by_key(|record| record.site);
        }
    }

    /// The index of a place.
    pub fn find(&self, site: RecordSite, place: u64) -> usize {
        self.sorted.partition_point(|record| (record.site, record.place) < (site, place))
    }

    pub fn get_mut(&mut self, index: usize) -> Option<&mut StoredRecord> {
        self.sorted.get_mut(index)
    }
}
