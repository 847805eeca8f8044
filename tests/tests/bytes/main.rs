//! Every reader returns the bytes of a model, for each layout of files and each state of caches and nodes.
//!
//! A seed writes files to a new cluster. Each reader then has four rounds, in which it meets each layout, each state of the
//! cache and each condition. The seed chooses their combinations. `TORCHFS_BYTES_SEEDS` is COUNT or FIRST-LAST, and
//! `TORCHFS_BYTES_READER` selects the readers that have this text in their name or frontend, without changing their cases.
//! Each round with dead nodes also compares the `traffic` of further reads with that of the healthy cluster.

mod case;
mod check;
mod files;
mod frontends;
mod library;
mod request;
#[path = "../../simulation/tests/search/mod.rs"]
mod search;
mod site;
mod sizes;
mod traffic;

use case::{Frontend, ReadCase, ReadUnit, Reader, ReaderState, draw_reads};
use files::{Layout, ModelFile};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use site::{PARITY_SHARDS, STORAGE_NODES, Site};
use sizes::Sizes;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use traffic::CountedCase;

const SEEDS: &str = "TORCHFS_BYTES_SEEDS";
const READER: &str = "TORCHFS_BYTES_READER";

/// Cases that run at a time. Each of them also waits for processes to start and end.
const WORKERS: usize = 3;

/// Unless seeds are chosen, the rounds share this time, and a slow machine leaves out their last cases.
const GATE_TIME: Duration = Duration::from_secs(110);

/// The storage nodes that are down in each round.
const NODES_DOWN: [usize; 4] = [0, 0, 1, PARITY_SHARDS];

const READERS: &[(Frontend, &str, ReadUnit)] = &[
    (Frontend::S3, "ranged GET", ReadUnit::Range),
    (Frontend::S3, "whole GET", ReadUnit::File),
    (Frontend::Mount, "read", ReadUnit::Range),
    (Frontend::Mount, "mmap", ReadUnit::Range),
    (Frontend::BucketMount, "read", ReadUnit::Range),
    (Frontend::BucketMount, "mmap", ReadUnit::Range),
    (Frontend::Command, "cat", ReadUnit::File),
    (Frontend::Command, "get", ReadUnit::File),
    (Frontend::Command, "get -r", ReadUnit::Sample(Layout::Packed)),
    (Frontend::Rust, "read_file", ReadUnit::File),
    (Frontend::Rust, "File::read_at", ReadUnit::Range),
    (Frontend::Rust, "File::reader", ReadUnit::Range),
    (Frontend::Rust, "sync::FileReader", ReadUnit::Range),
    (Frontend::Rust, "FileSnapshot::reader", ReadUnit::Range),
    (Frontend::Rust, "FileSnapshot::read_ranges", ReadUnit::Range),
    (Frontend::Rust, "FileSnapshot::open_batch", ReadUnit::Range),
    (Frontend::Rust, "read_batch of files", ReadUnit::File),
    (Frontend::Rust, "read_batch of records", ReadUnit::Range),
    (Frontend::Rust, "RangeReader::read_many", ReadUnit::Record),
    (Frontend::Rust, "RangeReader::read_pieces", ReadUnit::Record),
    (Frontend::Rust, "ObjectStore::get", ReadUnit::File),
    (Frontend::Rust, "ObjectStore::get_range", ReadUnit::Range),
    (Frontend::Rust, "ObjectStore::get_ranges", ReadUnit::Range),
    (Frontend::Rust, "Source::paths", ReadUnit::File),
    (Frontend::Rust, "Source::ranges", ReadUnit::Record),
    (Frontend::Rust, "Source::files", ReadUnit::Sample(Layout::Packed)),
    (Frontend::Rust, "Source::tar_members", ReadUnit::Sample(Layout::Unpacked)),
    (Frontend::Rust, "Source::webdataset", ReadUnit::Sample(Layout::Unpacked)),
    (Frontend::Rust, "Source::lines", ReadUnit::Line),
    (Frontend::Rust, "SampleSet::ordered", ReadUnit::Record),
    (Frontend::Python, "read_many of files", ReadUnit::File),
    (Frontend::Python, "read_many of ranges", ReadUnit::Range),
    (Frontend::Python, "record_dataset", ReadUnit::Record),
    (Frontend::Python, "file_dataset", ReadUnit::Sample(Layout::Packed)),
    (Frontend::Python, "tar_records", ReadUnit::Sample(Layout::Unpacked)),
    (Frontend::Python, "line_records", ReadUnit::Line),
    (Frontend::Python, "fsspec open", ReadUnit::Range),
    (Frontend::Python, "fsspec cat_ranges", ReadUnit::Range),
];

#[test]
#[ignore = "long tier"]
fn every_reader_returns_the_bytes_of_the_model() {
    if !torchfs_tests::fuse_or_skip() {
        return;
    }
    // The time of a build does not count.
    torchfs_tests::binary();
    let deadline = std::env::var_os(SEEDS).is_none().then(|| Instant::now() + GATE_TIME);
    let sizes = Sizes::of_source_code();
    for seed in search::chosen_seeds(SEEDS, 1) {
        run_seed(seed, &sizes, deadline);
    }
}

fn run_seed(seed: u64, sizes: &Sizes, deadline: Option<Instant>) {
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut site = Site::start();
    let files = files::write_all(&site, sizes, &mut random);
    let mut nodes_up: Vec<usize> = (0..STORAGE_NODES).collect();
    nodes_up.shuffle(&mut random);
    let selected = std::env::var(READER).unwrap_or_default();
    let is_selected = |case: &ReadCase| format!("{:?} {}", case.reader.frontend, case.reader.name).contains(&selected);

    let rounds = draw_rounds(&files, sizes, &mut random);
    let counted = traffic::draw_cases(READERS, &files, sizes, &mut random).into_iter().filter(is_selected);
    let counted: Vec<_> = counted.map(|case| CountedCase::on_healthy_cluster(&site, case)).collect();

    let mut checked = 0;
    for (round, mut cases) in rounds.into_iter().enumerate() {
        let nodes_down = NODES_DOWN[round];
        nodes_up.drain(STORAGE_NODES - nodes_down..).for_each(|node| site.cluster.kill_store(node));
        if nodes_down > 0 {
            let began = Instant::now();
            let failures: Vec<String> = counted.iter().filter_map(|case| case.check_degraded(&site).err()).collect();
            assert!(
                failures.is_empty(),
                "{}\n{SEEDS}={seed}-{seed}, with {nodes_down} nodes down",
                failures.join("\n")
            );
            println!("{} cases are counted with {nodes_down} nodes down, in {:.1?}", counted.len(), began.elapsed());
        }
        // Each round would leave out other readers.
        cases.rotate_left(round * READERS.len() / NODES_DOWN.len());
        cases.retain(is_selected);
        let rounds_left = (NODES_DOWN.len() - round) as u32;
        let time = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()) / rounds_left);

        let results = run_round(&site, &cases, time);
        println!("{} of {} cases have run with {nodes_down} nodes down", results.len(), cases.len());
        checked += results.len();
        if let Some((case, Err(failure))) = results.into_iter().find(|(_, result)| result.is_err()) {
            let (small, failure) = check::shrink(&site, case, failure);
            let reader = small.reader.name;
            panic!("{failure}\n{SEEDS}={seed}-{seed} {READER}='{reader}', with {nodes_down} nodes down: {small:?}");
        }
    }
    assert!(checked > 0, "no reader has run");
    let group = site.group_node.as_async().cache_group_stats().expect("is in a group");
    assert!(group.served_bytes > 0 || checked < READERS.len(), "no reader has used the cache group");
}

/// Each worker runs at least one case. No further one begins after a failure, or after `time`.
fn run_round<'a>(
    site: &Site,
    cases: &[ReadCase<'a>],
    time: Option<Duration>,
) -> Vec<(ReadCase<'a>, Result<(), String>)> {
    let began = Instant::now();
    let next = AtomicUsize::new(0);
    let work = || {
        let mut results = Vec::new();
        while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            let result = check::check(site, case);
            if result.is_err() || time.is_some_and(|time| began.elapsed() > time) {
                next.store(cases.len(), Ordering::Relaxed);
            }
            results.push((case.clone(), result));
        }
        results
    };
    std::thread::scope(|scope| {
        let workers = [(); WORKERS].map(|()| scope.spawn(work));
        workers.into_iter().flat_map(|worker| worker.join().expect("does not panic")).collect()
    })
}

fn draw_rounds<'a>(files: &'a [ModelFile], sizes: &Sizes, random: &mut StdRng) -> [Vec<ReadCase<'a>>; 4] {
    use Layout::*;
    let mut rounds = NODES_DOWN.map(|_| Vec::new());
    for &(frontend, name, unit) in READERS {
        let mut layouts =
            [Packed, Packed, Large, Large, Multipart, Appended, Overwritten, Sparse, Cloned, Unpacked, Lazy, Recoded];
        layouts.shuffle(random);
        let states = ReaderState::draw_rounds(random);
        for ((cases, state), layouts) in rounds.iter_mut().zip(states).zip(layouts.chunks(3)) {
            let reads = draw_reads(unit, layouts, files, sizes, random);
            cases.push(ReadCase { reader: Reader { frontend, name, unit }, state, reads });
        }
    }
    rounds
}
