//! [`TrafficCase`]: a job, the way in which it reads, its cache, and what happens meanwhile.

use crate::datasets::{DATASET_BYTES, Datasets, KIB, MIB, PathRange, SAMPLES_MAX};
use crate::sizes::Sizes;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde::Serialize;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

pub const PAGE_BYTES: u64 = 4096;

const CACHE_PERCENTS: [u64; 4] = [0, 25, 90, 200];

/// Each kind of job begins with this cache, which hides the least.
const FIRST_CACHE_PERCENT: u64 = 25;

const BATCH_BYTES: u64 = MIB;
const BATCH_SAMPLES_MAX: u64 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum JobKind {
    WholeFiles,
    /// It names whole files, and reads a part of each.
    Crops,
    /// It names several files for each sample, and reads one.
    SomeFiles,
    Records,
    /// Records that overlap their neighbours.
    Windows,
    ArrowRows,
    ArrowColumn,
    /// Its table was recorded with more or longer reads.
    ChangedProgram,
    /// It reads each sample only the first time.
    KeptInMemory,
    /// Each epoch ends after a few batches.
    ShortEpochs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Url,
    Mount,
    ReadOnlyMount,
    /// `torchfs mount URL`, without the cluster.
    BucketMount,
    RustWithFiles,
    RustWithPages,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Access {
    /// The frontend gets exactly the reads of the job. On a mount, that needs `POSIX_FADV_RANDOM`.
    Exact,
    /// The kernel reads ahead.
    Unbuffered,
    /// The same, and it reads the end of each range first, as readers of ZIP and Parquet do.
    FooterFirst,
    /// The same, and it first opens each file of a sample for its header, as readers of medical images do.
    HeaderFirst,
    Buffered,
    Mapped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    ModelFirst,
    Validation,
    SecondJob,
    /// The agent, mount or client ends before the last epoch.
    Restart,
    NodesDown,
    /// A mount's page cache keeps the dataset between the epochs.
    AmpleMemory,
    /// Python makes its loaders again for each epoch.
    NewLoaders,
}

/// The samples of one loader.
#[derive(Clone, Debug, Serialize)]
pub struct Split {
    pub name: &'static str,
    pub kind: JobKind,
    pub access: Access,
    /// What an order names for each sample: whole files, or else ranges.
    pub named: Vec<Vec<PathRange>>,
    pub names_files: bool,
    pub reads: Vec<Vec<PathRange>>,
    pub batch_samples: usize,
    pub epoch_batches: usize,
}

#[derive(Debug)]
pub struct TrafficCase {
    pub way: Way,
    pub cache_percent: u64,
    events: Vec<Event>,
    pub training: Split,
    /// That of a validation or of a second job.
    pub second: Option<Split>,
    pub model: Option<PathRange>,
    pub epochs: u64,
    pub workers: usize,
    /// Whether the next epoch can be announced ahead.
    pub is_predictable: bool,
}

impl Way {
    pub fn is_mount(self) -> bool {
        self == Way::Mount || self.is_read_only_mount()
    }

    pub fn is_read_only_mount(self) -> bool {
        matches!(self, Way::ReadOnlyMount | Way::BucketMount)
    }
}

impl JobKind {
    pub fn reads_all_it_names(self) -> bool {
        matches!(self, JobKind::WholeFiles | JobKind::Records | JobKind::ArrowRows)
    }

    fn is_arrow(self) -> bool {
        matches!(self, JobKind::ArrowRows | JobKind::ArrowColumn)
    }
}

impl Split {
    /// The bytes that the job requests in an epoch. A mount gets requests for whole pages, and for each only once.
    pub fn requested_bytes(&self, way: Way, epoch: u64) -> u64 {
        if self.kind == JobKind::KeptInMemory && epoch > 0 {
            return 0;
        }
        let all = self.reads.iter().flatten();
        // The last page of a file ends with the file.
        let reads_whole_files = self.names_files && self.kind != JobKind::Crops;
        let bytes =
            if way.is_mount() && !reads_whole_files { page_bytes(all) } else { all.map(|read| read.length).sum() };
        let samples = (self.epoch_batches * self.batch_samples).min(self.reads.len());
        bytes * samples as u64 / self.reads.len() as u64
    }
}

/// The bytes of the distinct pages of some ranges.
fn page_bytes<'a>(ranges: impl Iterator<Item = &'a PathRange>) -> u64 {
    let mut pages = BTreeSet::new();
    for PathRange { path, offset, length } in ranges {
        pages.extend((offset / PAGE_BYTES..(offset + length).div_ceil(PAGE_BYTES)).map(|page| (path, page)));
    }
    pages.len() as u64 * PAGE_BYTES
}

impl TrafficCase {
    /// It is unique within a seed.
    pub fn name(&self) -> String {
        format!("{:?} {:?}", self.training.kind, self.way)
    }

    pub fn has(&self, event: Event) -> bool {
        self.events.contains(&event)
    }

    pub fn splits(&self) -> impl Iterator<Item = &Split> {
        [&self.training].into_iter().chain(&self.second)
    }

    /// The pages of all that its orders name.
    pub fn dataset_bytes(&self) -> u64 {
        page_bytes(self.splits().flat_map(|split| split.named.iter().flatten()))
    }

    pub fn cache_bytes(&self) -> u64 {
        self.dataset_bytes() * self.cache_percent / 100
    }
}

impl fmt::Display for TrafficCase {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TrafficCase { training, cache_percent, events, workers, is_predictable, .. } = self;
        let lengths = |ranges: &[PathRange]| ranges.iter().map(|range| range.length).collect::<Vec<_>>();
        write!(out, "{} {:?}, {} samples", self.name(), training.access, training.reads.len())?;
        write!(out, " that name {:?} and read {:?}", lengths(&training.named[0]), lengths(&training.reads[0]))?;
        write!(out, " from {}, cache {cache_percent} %, {workers} workers", training.reads[0][0].offset)?;
        write!(out, "{} {events:?}", if *is_predictable { ", predictable" } else { "" })
    }
}

/// A case for each kind of job and each way in which it can read. The first ones cover all kinds and all ways.
pub fn draw_all(datasets: &Datasets, sizes: &Sizes, random: &mut StdRng) -> Vec<TrafficCase> {
    use JobKind::*;
    let kinds = [
        Crops,
        ChangedProgram,
        KeptInMemory,
        SomeFiles,
        ShortEpochs,
        WholeFiles,
        Records,
        ArrowColumn,
        ArrowRows,
        Windows,
    ];
    let mut rounds: [Vec<TrafficCase>; 6] = Default::default();
    for kind in kinds {
        let mut mounts = [Way::Mount, Way::ReadOnlyMount, Way::BucketMount];
        let mut others = [Way::Url, Way::RustWithFiles, Way::RustWithPages];
        let mut percents = CACHE_PERCENTS;
        mounts.shuffle(random);
        others.shuffle(random);
        percents.shuffle(random);
        let ways = [mounts[0], others[0], mounts[1], others[1], mounts[2], others[2]];
        for ((round, way), percent) in
            rounds.iter_mut().zip(ways).zip([FIRST_CACHE_PERCENT].into_iter().chain(percents).cycle())
        {
            if way.is_mount() || !kind.is_arrow() {
                round.push(draw_case(kind, way, percent, datasets, sizes, random));
            }
        }
    }
    rounds.into_iter().flatten().collect()
}

fn draw_case(
    kind: JobKind,
    way: Way,
    cache_percent: u64,
    datasets: &Datasets,
    sizes: &Sizes,
    random: &mut StdRng,
) -> TrafficCase {
    let access = match way {
        _ if kind.is_arrow() => Access::Mapped,
        Way::Mount | Way::ReadOnlyMount | Way::BucketMount => *[
            Access::Exact,
            Access::FooterFirst,
            Access::Exact,
            Access::HeaderFirst,
            Access::Unbuffered,
            Access::Buffered,
            Access::Mapped,
        ]
        .choose(random)
        .expect("is one"),
        _ if random.random_ratio(1, 5) => Access::Buffered,
        _ => Access::Exact,
    };
    let mut events = Vec::new();
    for event in [
        Event::ModelFirst,
        Event::Validation,
        Event::SecondJob,
        Event::Restart,
        Event::NodesDown,
        Event::AmpleMemory,
        Event::NewLoaders,
    ] {
        let is_possible = match event {
            Event::SecondJob => !events.contains(&Event::Validation),
            Event::Restart => kind != JobKind::KeptInMemory,
            Event::NodesDown => way != Way::BucketMount,
            Event::AmpleMemory => way.is_mount(),
            // Each loader has a first credit of its own, and warns when that is used up.
            Event::NewLoaders => kind == JobKind::ShortEpochs && (way.is_mount() || way == Way::Url),
            _ => true,
        };
        if random.random_ratio(1, if event == Event::NewLoaders { 2 } else { 6 }) && is_possible {
            events.push(event);
        }
    }

    let (named, reads, names_files) = draw_samples(kind, datasets, sizes, random);
    let training = split("training", kind, access, (named, reads), names_files);
    let second = (events.contains(&Event::Validation) || events.contains(&Event::SecondJob)).then(|| {
        let files = each_alone(&datasets.second);
        split("second", JobKind::WholeFiles, Access::Exact, (files.clone(), files), true)
    });
    let may_have_workers = kind != JobKind::KeptInMemory && (way.is_mount() || way == Way::Url);
    TrafficCase {
        way,
        cache_percent,
        training,
        second,
        model: events.contains(&Event::ModelFirst).then(|| datasets.model.clone()),
        events,
        epochs: draw_epochs(kind, random),
        workers: if random.random_ratio(1, 3) && may_have_workers { 2 } else { 0 },
        is_predictable: random.random_bool(0.5),
    }
}

/// Many epochs use up the allowance of a job that wastes a little in each.
fn draw_epochs(kind: JobKind, random: &mut StdRng) -> u64 {
    let is_cheap = matches!(kind, JobKind::KeptInMemory | JobKind::ShortEpochs);
    if is_cheap || (!kind.reads_all_it_names() && random.random_ratio(1, 3)) { 8 } else { 3 }
}

type Samples = Vec<Vec<PathRange>>;

fn split(
    name: &'static str,
    kind: JobKind,
    access: Access,
    (named, reads): (Samples, Samples),
    names_files: bool,
) -> Split {
    let sample_bytes: u64 = named[0].iter().map(|range| range.length).sum();
    let batch_samples = (BATCH_BYTES / sample_bytes).clamp(1, BATCH_SAMPLES_MAX) as usize;
    let batches = named.len().div_ceil(batch_samples);
    let epoch_batches = if kind == JobKind::ShortEpochs { batches.div_ceil(16) } else { batches };
    Split { name, kind, access, named, names_files, reads, batch_samples, epoch_batches }
}

/// What each sample names and what it reads, and whether it names whole files.
fn draw_samples(kind: JobKind, datasets: &Datasets, sizes: &Sizes, random: &mut StdRng) -> (Samples, Samples, bool) {
    let files = datasets.files.choose(random).expect("is one");
    match kind {
        JobKind::WholeFiles => {
            let samples: Samples = files.chunks_exact(random.random_range(1..=2)).map(<[_]>::to_vec).collect();
            (samples.clone(), samples, true)
        }
        JobKind::Crops => {
            let length = sizes.length(random, KIB..=files[0].length / 3);
            let is_header = random.random_ratio(1, 3);
            let crop = |file: &PathRange| {
                let offset = if is_header { 0 } else { random.random_range(0..=file.length - length) };
                vec![PathRange { path: file.path.clone(), offset, length }]
            };
            (each_alone(files), files.iter().map(crop).collect(), true)
        }
        JobKind::SomeFiles => {
            let named: Samples = files.chunks_exact(random.random_range(2..=4)).map(<[_]>::to_vec).collect();
            let at = random.random_range(0..2);
            let reads = named.iter().map(|sample| vec![sample[at].clone()]).collect();
            (named, reads, true)
        }
        JobKind::ArrowRows | JobKind::ArrowColumn => {
            let table = &datasets.table;
            let length = table.whole.length / table.rows;
            let row = |number| vec![PathRange { offset: number * length, length, ..table.whole.clone() }];
            let rows: Samples = (0..table.rows).map(row).collect();
            (rows.clone(), rows, false)
        }
        JobKind::Windows => {
            let steps = random.random_range(2..=8);
            let length = sizes.length(random, 16 * KIB..=256 * KIB);
            let shard = &datasets.shards[0];
            let count = (DATASET_BYTES / length).min(SAMPLES_MAX).min((shard.length - length) * steps / length);
            let window = |at| vec![PathRange { offset: at * length / steps, length, ..shard.clone() }];
            let windows: Samples = (0..count).map(window).collect();
            (windows.clone(), windows, false)
        }
        JobKind::ChangedProgram => {
            let fields = random.random_range(1..=4);
            let records = draw_records(datasets, 32 * KIB..=256 * KIB, sizes, random);
            let stride = records.len() / fields;
            let named: Samples =
                (0..stride).map(|at| records.iter().skip(at).step_by(stride).take(fields).cloned().collect()).collect();
            let read_fields = random.random_range(1..fields.max(2));
            let mut reads: Samples = named.iter().map(|sample| sample[..read_fields].to_vec()).collect();
            if fields == 1 {
                let fifths = random.random_range(1..=3);
                reads.iter_mut().flatten().for_each(|read| read.length = read.length * fifths / 5);
            }
            (named, reads, false)
        }
        JobKind::KeptInMemory | JobKind::ShortEpochs if random.random_bool(0.5) => {
            (each_alone(files), each_alone(files), true)
        }
        JobKind::Records | JobKind::KeptInMemory | JobKind::ShortEpochs => {
            let length_min = if kind == JobKind::Records { KIB } else { 64 * KIB };
            let records = each_alone(&draw_records(datasets, length_min..=MIB, sizes, random));
            (records.clone(), records, false)
        }
    }
}

/// Records of one length. They are adjacent, or spread over the shards.
fn draw_records(
    datasets: &Datasets,
    lengths: RangeInclusive<u64>,
    sizes: &Sizes,
    random: &mut StdRng,
) -> Vec<PathRange> {
    let length = sizes.length(random, lengths);
    let count = (DATASET_BYTES / length).min(SAMPLES_MAX) / datasets.shards.len() as u64;
    let is_adjacent = random.random_bool(0.5);
    let mut records = Vec::new();
    for shard in &datasets.shards {
        let stride = if is_adjacent { length } else { shard.length / count };
        records.extend((0..count).map(|at| PathRange { path: shard.path.clone(), offset: at * stride, length }));
    }
    records
}

fn each_alone(ranges: &[PathRange]) -> Samples {
    ranges.iter().map(|range| vec![range.clone()]).collect()
}
