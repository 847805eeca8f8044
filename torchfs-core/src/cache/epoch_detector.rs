//! [`EpochDetector`]: recognises epochs of files that no announced order names. A new epoch begins when most of the files
//! that are opened were opened before, unless these opens read other slices of them.

use crate::ids::InodeId;
use std::collections::HashMap;
use std::ops::Range;

/// The kernel's readahead takes all of a smaller file, so its reads are not followed.
pub(super) const SLICED_BYTES_MIN: u64 = 256 << 10;

/// The reads of a file are remembered in so many equal cells.
const CELLS: usize = 1024;

/// Of sliced files, so many reads in a row must repeat earlier ones, and this part of all. The last reads of a pass find
/// little that readahead has not taken.
const DECIDING_READS_MIN: u64 = 32;
const DECIDING_READS_PART: u64 = 8;

/// Maximum number of files that are remembered. Of a larger dataset, only a random sample counts.
const FILES_MAX: usize = 4096;

/// Minimum number of files that decide whether an epoch has begun, unless the dataset has fewer.
const DECIDING_FILES_MIN: usize = 8;

/// The part of the dataset's files that decide is one in this number.
const DECIDING_PART: usize = 64;

/// What an open says about the beginning of an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EpochSign {
    /// Nothing new.
    None,
    /// A file is opened again. Later opens decide whether this was the first one of an epoch.
    Possible,
    /// The latest possible beginning was one.
    Confirmed,
    /// The latest possible beginning was none.
    Refuted,
}

/// What an epoch has read of a file.
#[derive(Debug, Default)]
struct FileCoverage {
    cells: [u64; CELLS / 64],
    bytes: u64,
    /// Whether a further open has read other bytes.
    is_sliced: bool,
}

impl FileCoverage {
    fn of(len: u64, range: &Range<u64>) -> FileCoverage {
        let cell = |offset: u64| (offset.min(len - 1) / len.div_ceil(CELLS as u64)) as usize;
        let mut read = FileCoverage { bytes: range.end - range.start, ..FileCoverage::default() };
        for cell in cell(range.start)..=cell(range.end - 1) {
            read.cells[cell / 64] |= 1 << (cell % 64);
        }
        read
    }

    fn add(&mut self, other: &FileCoverage) {
        self.cells.iter_mut().zip(other.cells).for_each(|(own, other)| *own |= other);
        self.bytes += other.bytes;
    }

    /// Whether a read of a file of `len` bytes probably has new ones. Slices may be much shorter than a cell.
    fn lacks(&self, read: &FileCoverage, len: u64) -> bool {
        let cells: u32 = self.cells.iter().map(|word| word.count_ones()).sum();
        let has_gaps = self.is_sliced && self.bytes < u64::from(cells) * (len / CELLS as u64) / 16 * 15;
        has_gaps || (cells > 0 && self.cells.iter().zip(read.cells).any(|(own, other)| other & !own != 0))
    }
}

/// Remembers which files were opened in the present epoch.
#[derive(Debug, Default)]
pub(super) struct EpochDetector {
    opened: HashMap<InodeId, FileCoverage>,
    /// Files that were opened since the possible beginning of the next epoch.
    next: HashMap<InodeId, FileCoverage>,
    /// The reads of the present epoch, and those since that beginning.
    reads: u64,
    next_reads: u64,
    /// The sliced files of `next`.
    next_sliced: usize,
    /// One in two to the power of this number of files belongs to the sample.
    sample_bits: u32,
}

impl EpochDetector {
    /// A file is opened.
    pub fn opened(&mut self, file: InodeId) -> EpochSign {
        if !self.is_sampled(file) {
            return EpochSign::None;
        }
        let is_possible = self.next.is_empty();
        if is_possible && !self.opened.contains_key(&file) {
            self.opened.insert(file, FileCoverage::default());
            self.reduce_sample();
            return EpochSign::None;
        }
        // One file that is read all the time is no epoch.
        if self.opened.len() < 2 {
            return EpochSign::None;
        }
        self.next.entry(file).or_insert_with(|| {
            let is_sliced = self.opened.get(&file).is_some_and(|earlier| earlier.is_sliced);
            self.next_sliced += usize::from(is_sliced);
            FileCoverage { is_sliced, ..FileCoverage::default() }
        });
        let deciding = DECIDING_FILES_MIN.max(self.opened.len() / DECIDING_PART).min(self.opened.len());
        let deciding_reads = DECIDING_READS_MIN.min(self.reads / 2).max(self.reads / DECIDING_READS_PART);
        if self.next.len() < deciding || (2 * self.next_sliced >= self.next.len() && self.next_reads <= deciding_reads)
        {
            return if is_possible { EpochSign::Possible } else { EpochSign::None };
        }
        if self.next.keys().filter(|file| self.opened.contains_key(file)).count() * 4 < self.next.len() * 3 {
            return self.refute();
        }
        self.opened = std::mem::take(&mut self.next);
        self.reads = std::mem::take(&mut self.next_reads);
        self.next_sliced = 0;
        EpochSign::Confirmed
    }

    /// A range is read of an open file of `len` bytes.
    pub fn read(&mut self, file: InodeId, len: u64, range: &Range<u64>) -> EpochSign {
        let read = FileCoverage::of(len, range);
        match (self.opened.get_mut(&file), self.next.get_mut(&file)) {
            (earlier, Some(again)) => {
                again.add(&read);
                self.next_reads += 1;
                if let Some(earlier) = earlier.filter(|earlier| earlier.lacks(&read, len)) {
                    earlier.is_sliced = true;
                    return self.refute();
                }
            }
            (Some(first), None) => {
                first.add(&read);
                self.reads += 1;
            }
            (None, None) => {}
        }
        EpochSign::None
    }

    fn refute(&mut self) -> EpochSign {
        for (file, read) in self.next.drain() {
            self.opened.entry(file).or_default().add(&read);
        }
        self.reads += std::mem::take(&mut self.next_reads);
        self.next_sliced = 0;
        self.reduce_sample();
        EpochSign::Refuted
    }

    fn is_sampled(&self, file: InodeId) -> bool {
        // Multiplication spreads consecutive numbers evenly (Fibonacci hashing).
        file.0.wrapping_mul(0x9e37_79b9_7f4a_7c15).leading_zeros() >= self.sample_bits
    }

    fn reduce_sample(&mut self) {
        while self.opened.len() > FILES_MAX {
            self.sample_bits += 1;
            let mut opened = std::mem::take(&mut self.opened);
            opened.retain(|file, _| self.is_sampled(*file));
            self.opened = opened;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom;
    use rand::{RngExt, SeedableRng};

    /// Returns the lengths of the epochs in a sequence of opens.
    fn lengths(files: impl IntoIterator<Item = u64>) -> Vec<usize> {
        let (mut detector, mut lengths, mut possible) = (EpochDetector::default(), vec![0], 0);
        for file in files {
            match detector.opened(InodeId(file + 2)) {
                EpochSign::None => {}
                EpochSign::Possible => possible = *lengths.last().expect("one"),
                EpochSign::Confirmed => {
                    let last = lengths.pop().expect("one");
                    lengths.extend([possible, last - possible]);
                }
                EpochSign::Refuted => possible = 0,
            }
            *lengths.last_mut().expect("one") += 1;
        }
        lengths
    }

    fn shuffled(files: u64, epoch: u64) -> impl Iterator<Item = u64> {
        (0..files).map(move |at| (at * [3, 7, 11, 13][epoch as usize]) % files)
    }

    #[test]
    fn an_epoch_begins_when_files_are_opened_again() {
        assert_eq!(lengths((0..4).flat_map(|epoch| shuffled(97, epoch))), [97; 4]);
        assert_eq!(lengths((0..4).flat_map(|_| 0..3)), [3; 4]);
        assert_eq!(lengths(0..50), [50]);
        assert_eq!(lengths([0; 50]), [50], "a single file");
    }

    #[test]
    fn each_pass_over_slices_is_one_epoch() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let files = random.random_range(2..30);
            let slices = random.random_range(10..100);
            let slice_bytes: u64 = random.random_range(30_000..900_000);
            let mut samples: Vec<u64> = (0..files * slices).collect();
            let mut detector = EpochDetector::default();
            let mut begun = Vec::new();
            for pass in 0..3 {
                samples.shuffle(&mut random);
                for sample in &samples {
                    let file = InodeId(sample / slices);
                    let start = sample % slices * slice_bytes;
                    begun.extend((detector.opened(file) == EpochSign::Confirmed).then_some(pass));
                    for range in [0..4096, start..start + slice_bytes] {
                        detector.read(file, slices * slice_bytes, &range);
                    }
                }
            }
            assert_eq!(begun, [1, 2], "seed {seed}");
        }
    }

    #[test]
    fn files_that_are_opened_often_begin_no_epoch() {
        let labels = |_| (0..100).flat_map(|file| if file % 10 == 0 { vec![999, file] } else { vec![file] });
        let found = lengths((0..3).flat_map(labels));
        assert!(found.len() == 3 && found.iter().all(|length| length.abs_diff(110) <= 4), "{found:?}");
        let twice = |_| (0..100).flat_map(|file| [file, file]);
        let found = lengths((0..3).flat_map(twice));
        assert!(found.len() == 3 && found.iter().all(|length| length.abs_diff(200) <= 16), "{found:?}");
    }

    #[test]
    fn epochs_that_overlap_by_a_few_files_are_two() {
        let found = lengths((0..92).chain((0..8).flat_map(|at| [at, 92 + at])).chain(8..100));
        assert!(found.len() == 2 && found[0].abs_diff(100) <= 16, "{found:?}");
    }

    #[test]
    fn a_large_dataset_needs_little_memory() {
        let files = 300_007;
        let mut detector = EpochDetector::default();
        let mut begun = Vec::new();
        for (at, file) in (0..3).flat_map(|epoch| shuffled(files, epoch)).enumerate() {
            if detector.opened(InodeId(file)) == EpochSign::Confirmed {
                begun.push(at as u64 / files);
            }
            assert!(detector.opened.len() <= FILES_MAX && detector.next.len() <= FILES_MAX);
        }
        assert_eq!(begun, [1, 2]);
    }
}
