//! [`PrefetchWindow`]: which places of one order are stored in the page cache. Bookkeeping only.

use crate::fs::kernel_cache::is_small;
use crate::fs::preload_trial::{WITNESS_INTERVAL, is_read_whole};
use std::collections::VecDeque;
use std::ops::Range;
use torchfs_core::policy::{DataFile, OrderPosition};

/// The files ahead of a single reader. Two of them are marks.
const READER_FILES: u64 = 2 * WITNESS_INTERVAL as u64;

/// The window has so many turns of all workers, and a worker may be so many behind the furthest.
const TURNS: u64 = 2;

/// Most bytes of a window that has more than [`READER_FILES`]. The kernel must keep them until their turn.
const WINDOW_BYTES_MAX: u64 = 32 << 20;

/// The window is this part of the files that were read in order. A reader that stops leaves it unread.
const WINDOW_PART: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct PrefetchWindow {
    /// The places from `front` on. The earlier ones are judged.
    places: VecDeque<PlaceState>,
    front: u64,
    /// One after the furthest place that the kernel has requested.
    reached: u64,
    /// Number of files in a row that were read whole or stored.
    run_files: u64,
    /// Of the latest requested files.
    mean_bytes: u64,
    /// Number of files added since the last mark.
    since_mark: u64,
    turn_files: u64,
    drift_files: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PlaceState {
    Unread,
    Begun,
    Whole,
    Stored,
}

impl PrefetchWindow {
    pub fn note_read(&mut self, position: &OrderPosition, file_bytes: u64, requested_bytes: u64) {
        let place = position.place;
        if self.drift_files == 0 || place.abs_diff(self.reached) > 2 * position.drift_files {
            *self = PrefetchWindow { front: place, reached: place, mean_bytes: file_bytes, ..Self::default() };
        }
        self.turn_files = position.turn_files;
        self.drift_files = position.drift_files;
        self.mean_bytes = self.mean_bytes - self.mean_bytes / 8 + file_bytes / 8;
        let Some(at) = place.checked_sub(self.front) else { return };

        self.reached = self.reached.max(place + 1);
        self.places.resize(self.places.len().max(at as usize + 1), PlaceState::Unread);
        let is_whole = is_read_whole(file_bytes, requested_bytes);
        self.places[at as usize] = if is_whole { PlaceState::Whole } else { PlaceState::Begun };
        self.judge();
    }

    /// Passes the places that the readers have left behind.
    fn judge(&mut self) {
        while let Some(&state) = self.places.front().filter(|_| self.front < self.reached) {
            match state {
                PlaceState::Whole | PlaceState::Stored => self.run_files += 1,
                _ if self.front + TURNS * self.turn_files < self.reached => self.run_files = 0,
                _ => return,
            }
            self.places.pop_front();
            self.front += 1;
        }
    }

    /// How many files may be ahead of the furthest reader. The order must still expect the marks of the last one.
    fn files_max(&self) -> u64 {
        let of_workers = (TURNS * self.turn_files).min(WINDOW_BYTES_MAX / self.mean_bytes.max(1));
        let expected = self.drift_files.saturating_sub(TURNS * self.turn_files);
        READER_FILES.max(of_workers).min(expected).min(self.run_files / WINDOW_PART)
    }

    fn mark_interval(&self) -> u64 {
        self.files_max().min(READER_FILES) / 2
    }

    fn end(&self) -> u64 {
        self.front + self.places.len() as u64
    }

    /// The places to add, if there is room for those up to a further mark.
    pub fn due_places(&self) -> Option<Range<u64>> {
        let places = self.end()..self.reached + self.files_max();
        (self.mark_interval() > 1 && places.start + self.mark_interval() <= places.end).then_some(places)
    }

    /// Adds the unread files of the places from `first` on. Returns those to store.
    pub fn extend(&mut self, first: u64, files: Vec<Option<DataFile>>) -> Vec<(u64, DataFile)> {
        let mut stored = Vec::with_capacity(files.len());
        for (place, file) in (first..).zip(files) {
            // A reader may have come further meanwhile.
            if place != self.end() {
                continue;
            }
            self.places.push_back(PlaceState::Unread);
            stored.extend(file.filter(|file| self.since_mark > 0 && is_small(file.bytes)).map(|file| (place, file)));
            self.since_mark = if self.since_mark + 1 < self.mark_interval() { self.since_mark + 1 } else { 0 };
        }
        stored
    }

    /// Returns whether the kernel has not requested the file before.
    pub fn note_stored(&mut self, place: u64) -> bool {
        let state = place.checked_sub(self.front).and_then(|at| self.places.get_mut(at as usize));
        state.filter(|state| **state == PlaceState::Unread).map(|state| *state = PlaceState::Stored).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use torchfs_core::FileKey;

    const FILE_BYTES: u64 = 1000;

    /// Readers take so many bytes of the files at some places. Returns those that they have requested, and the stored ones.
    fn read(turn_files: u64, read_bytes: u64, places: impl Iterator<Item = u64>) -> (HashSet<u64>, HashSet<u64>) {
        let mut window = PrefetchWindow::default();
        let mut requested = HashSet::new();
        let mut stored = HashSet::new();
        let drift_files = (8 * turn_files).max(64);
        for place in places {
            if stored.contains(&place) {
                continue;
            }
            let furthest = stored.iter().max().map_or(0, |last| last + 1);
            assert!(place + drift_files >= furthest, "the order has given up the mark {place}");
            requested.insert(place);
            window.note_read(&OrderPosition::new(None, place, turn_files, drift_files), FILE_BYTES, read_bytes);
            if let Some(places) = window.due_places() {
                let files =
                    places.clone().map(|place| Some(DataFile { key: FileKey::new(place, 1), bytes: FILE_BYTES }));
                for (place, _) in window.extend(places.start, files.collect()) {
                    assert!(window.note_stored(place));
                    stored.insert(place);
                }
            }
        }
        (requested, stored)
    }

    #[test]
    fn a_reader_in_order_soon_requests_only_the_marks_and_leaves_few_files_unread() {
        for count in [1, 40, 100, 300, 1000, 5000] {
            let (requested, stored) = read(1, FILE_BYTES, 0..count);
            let unread = stored.iter().filter(|&&place| place >= count).count() as u64;
            assert!(unread <= READER_FILES.min(count / WINDOW_PART), "{unread} after {count}");
            let late = requested.iter().filter(|&&place| place >= 600).count() as u64;
            assert!(late <= count.saturating_sub(600).div_ceil(WITNESS_INTERVAL.into()), "{late} of {count}");
        }
    }

    #[test]
    fn workers_that_read_their_batches_at_the_same_time_request_only_the_marks() {
        for (workers, batch) in [(2, 4), (2, 64), (3, 10), (8, 32)] {
            let turn = workers * batch;
            let in_turn =
                move |first: u64| (0..batch).flat_map(move |at| (0..workers).map(move |it| first + it * batch + at));
            let (requested, _) = read(turn, FILE_BYTES, (0..8000).step_by(turn as usize).flat_map(in_turn));
            let late = requested.iter().filter(|&&place| place >= 5000).count();
            assert!(late <= 3200 / 20, "{late} with {workers} workers and batches of {batch}");
        }
    }

    #[test]
    fn a_reader_that_begins_to_skip_files_gets_few_of_them_stored() {
        for period in [2, 3, 4, 8] {
            let is_read = |place: &u64| *place < 1000 || !place.is_multiple_of(period);
            let (_, stored) = read(1, FILE_BYTES, (0..5000).filter(is_read));
            let unread = stored.iter().filter(|place| !is_read(place)).count() as u64;
            assert!(unread <= 2 * READER_FILES, "{unread} with the period {period}");
        }
    }

    #[test]
    fn a_reader_of_crops_gets_nothing_stored() {
        assert!(read(1, FILE_BYTES / 2, 0..1000).1.is_empty());
    }
}
