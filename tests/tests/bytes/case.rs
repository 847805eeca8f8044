//! A case is one reader, the state that it meets, and its reads.

use crate::files::{Layout, ModelFile};
use crate::sizes::Sizes;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use std::fmt;
use std::ops::Range;

/// Ranges of each layout in a case.
const RANGES: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frontend {
    Rust,
    Python,
    Mount,
    /// `torchfs mount URL`. Its bucket has the content of all files.
    BucketMount,
    S3,
    Command,
}

/// What a reader can be asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadUnit {
    /// Ranges, which it cuts at the end of the file.
    Range,
    /// Ranges within the file.
    Record,
    File,
    /// The files of this layout, by their index.
    Sample(Layout),
    Line,
}

#[derive(Clone, Copy, Debug)]
pub struct Reader {
    pub frontend: Frontend,
    /// The name by which its frontend finds it.
    pub name: &'static str,
    pub unit: ReadUnit,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CacheState {
    #[default]
    Absent,
    Cold,
    /// Smaller than the files, and with parts of the ranges.
    Partial,
    Full,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Snapshot,
    Announced,
    CacheGroup,
    Concurrent,
    SmallMemory,
}

#[derive(Clone, Debug, Default)]
pub struct ReaderState {
    pub cache: CacheState,
    pub conditions: Vec<Condition>,
}

impl ReaderState {
    pub fn has(&self, condition: Condition) -> bool {
        self.conditions.contains(&condition)
    }

    /// Each state of the cache once, in a random order. Each condition holds in two of them.
    pub fn draw_rounds(random: &mut StdRng) -> [ReaderState; 4] {
        use Condition::*;
        let caches = [CacheState::Absent, CacheState::Cold, CacheState::Partial, CacheState::Full];
        let mut states = caches.map(|cache| ReaderState { cache, conditions: Vec::new() });
        for condition in [Snapshot, Announced, CacheGroup, Concurrent, SmallMemory] {
            states.shuffle(random);
            states[..2].iter_mut().for_each(|state| state.conditions.push(condition));
        }
        states.shuffle(random);
        states
    }
}

#[derive(Clone)]
pub struct ModelRead<'a> {
    pub file: &'a ModelFile,
    pub range: Range<u64>,
    /// Its index in the dataset, for samples and lines.
    pub sample: usize,
}

impl<'a> ModelRead<'a> {
    pub fn whole(file: &'a ModelFile) -> Self {
        ModelRead { file, range: 0..file.size(), sample: 0 }
    }

    pub fn expected(&self) -> &'a [u8] {
        &self.file.content[self.range.start as usize..self.range.end.min(self.file.size()) as usize]
    }
}

impl fmt::Debug for ModelRead<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:?} of {} ({:?}, {} bytes)", self.range, self.file.name, self.file.layout, self.file.size())
    }
}

#[derive(Clone, Debug)]
pub struct ReadCase<'a> {
    pub reader: Reader,
    pub state: ReaderState,
    pub reads: Vec<ModelRead<'a>>,
}

impl ReadCase<'_> {
    /// Cases that are smaller by one step.
    pub fn smaller(&self) -> Vec<Self> {
        let with_reads = |reads| ReadCase { reads, ..self.clone() };
        let mut cases = Vec::new();
        if self.reads.len() > 1 {
            cases.extend(self.reads.chunks(self.reads.len().div_ceil(2)).map(|half| with_reads(half.to_vec())));
        }
        for number in 0..self.state.conditions.len() {
            let mut case = self.clone();
            case.state.conditions.remove(number);
            cases.push(case);
        }
        if let ([read], ReadUnit::Range | ReadUnit::Record) = (&self.reads[..], self.reader.unit) {
            let length = read.expected().len() as u64;
            for skipped in [0, length / 4, length - length / 2].into_iter().filter(|_| length > 1) {
                let start = read.range.start + skipped;
                cases.push(with_reads(vec![ModelRead { range: start..start + length / 2, ..read.clone() }]));
            }
        }
        cases
    }
}

/// Reads of files with these layouts, unless the unit has files of its own.
pub fn draw_reads<'a>(
    unit: ReadUnit,
    layouts: &[Layout],
    files: &'a [ModelFile],
    sizes: &Sizes,
    random: &mut StdRng,
) -> Vec<ModelRead<'a>> {
    let with_layout = |layout| files.iter().filter(|file| file.layout == layout).collect::<Vec<_>>();
    let mut reads = Vec::new();
    match unit {
        ReadUnit::Sample(layout) => {
            let samples = with_layout(layout).into_iter().enumerate();
            reads.extend(samples.map(|(sample, file)| ModelRead { sample, ..ModelRead::whole(file) }));
        }
        ReadUnit::Line => {
            let file = with_layout(Layout::Text)[0];
            let lines = file.seams.windows(2).enumerate();
            reads.extend(lines.map(|(sample, ends)| ModelRead { file, range: ends[0]..ends[1] - 1, sample }));
        }
        ReadUnit::File => {
            for &layout in layouts {
                reads.extend(with_layout(layout).sample(random, 3).map(|file| ModelRead::whole(file)));
            }
        }
        ReadUnit::Range | ReadUnit::Record => {
            for &layout in layouts.iter().cycle().take(RANGES * layouts.len()) {
                let file = *with_layout(layout).choose_weighted(random, |file| file.size().isqrt()).expect("has files");
                let mut range = sizes.range(random, file.size(), &file.seams);
                if unit == ReadUnit::Record {
                    range.end = range.end.min(file.size());
                }
                reads.push(ModelRead { file, range, sample: 0 });
            }
        }
    }
    reads.shuffle(random);
    // Sparse and repeated samples take other paths than a whole epoch.
    if matches!(unit, ReadUnit::Sample(_) | ReadUnit::Line) && random.random() {
        reads.truncate(reads.len() / 2);
    }
    if random.random_ratio(1, 4) {
        reads.push(reads[0].clone());
    }
    reads
}
