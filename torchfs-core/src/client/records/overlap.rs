//! Merges the records of a group that overlap by at least half, such as a file's header or the frames of one video
//! clip.
//!
//! The shared bytes are then fetched, held in memory and counted only once.

use super::part::RecordKey;
use std::ops::Range;

/// The cache admits an entry as a whole, so it grows to at most so many times the length of its first record.
const GROWTH_MAX: u64 = 4;

/// Records that are fetched as one entry.
pub(super) struct JoinedRecords {
    pub place: u64,
    pub key: RecordKey,
    pub further_places: Vec<u64>,
    /// The bytes of all.
    pub range: Range<u64>,
}

impl JoinedRecords {
    fn absorbs(&self, key: RecordKey) -> bool {
        key.file == self.key.file
            && key.offset + u64::from(key.len).div_ceil(2) <= self.range.end
            && key.range().end - self.range.start <= GROWTH_MAX * u64::from(self.key.len)
    }
}

/// Joins the records at the places for which `is_range` holds. The result keeps the sequence of the group.
pub(super) fn join_overlapping(group: &[(u64, RecordKey)], is_range: impl Fn(u64) -> bool) -> Vec<JoinedRecords> {
    let alone = |at: usize| {
        let (place, key) = group[at];
        (at, JoinedRecords { place, key, further_places: Vec::new(), range: key.range() })
    };
    let (mut ranges, files): (Vec<usize>, Vec<usize>) = (0..group.len()).partition(|&at| is_range(group[at].0));
    ranges.sort_unstable_by_key(|&at| group[at].1);

    let mut joined: Vec<(usize, JoinedRecords)> = Vec::with_capacity(group.len());
    for at in ranges {
        let (place, key) = group[at];
        match joined.last_mut().filter(|(_, last)| last.absorbs(key)) {
            Some((first, last)) => {
                *first = at.min(*first);
                last.range.end = last.range.end.max(key.range().end);
                last.further_places.push(place);
            }
            None => joined.push(alone(at)),
        }
    }
    joined.extend(files.into_iter().map(alone));
    joined.sort_unstable_by_key(|(first, _)| *first);
    joined.into_iter().map(|(_, records)| records).collect()
}
