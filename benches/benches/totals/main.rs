//! Measures the totals of directories, and snapshots, on one tree of small files:
//! `cargo bench -p torchfs-benches --bench totals -- [FILES]`. The default is a million. It needs rsync.
//!
//! A cluster has three metadata nodes and six storage nodes in this process, on loopback and one disk. For the first
//! tenth of the files, it takes turns with a cluster at format level 8. That one has no totals, so its `du` walks.

mod files;
mod local;
mod snapshots;
mod tree;

use files::DIRECTORY_FILES;
use local::LocalTimes;
use std::time::Instant;
use torchfs_benches::meta_cluster::bench_directory;
use torchfs_core::meta::FORMAT_LEVEL_QUOTAS;
use tree::MeasuredTree;

const FILES_DEFAULT: usize = 1_000_000;

/// The whole tree has this many times the files of the clusters that take turns.
const GROWTH: usize = 10;

/// Turns of each cluster, for each kind of create.
const TURNS: usize = 4;
const SINGLE_CREATES_PER_TURN: usize = 5000;

fn main() {
    let argument = std::env::args().skip(1).find(|argument| !argument.starts_with("--"));
    let files = argument.map_or(FILES_DEFAULT, |files| files.parse().expect("the number of files"));
    let directories_per_turn = files.div_ceil(GROWTH * TURNS * DIRECTORY_FILES).max(1);
    let (began, directory) = (Instant::now(), bench_directory());
    // Before a cluster runs, whose background work would slow it down.
    let local = LocalTimes::measure(directory.path(), GROWTH * TURNS * directories_per_turn);
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    runtime.block_on(Box::pin(measure(directories_per_turn, &local)));
    drop(directory);
    println!("\nthe whole run took {:.0} s", began.elapsed().as_secs_f64());
}

async fn measure(directories_per_turn: usize, local: &LocalTimes) {
    let mut trees = [
        Box::pin(MeasuredTree::start(FORMAT_LEVEL_QUOTAS - 1)).await,
        Box::pin(MeasuredTree::start(FORMAT_LEVEL_QUOTAS)).await,
    ];
    // A cluster goes on writing to the disk after its turn, so each is first equally often.
    let turns = || (0..TURNS).flat_map(|turn| [(turn, turn % 2), (turn, 1 - turn % 2)]);
    let rates = |files: usize, seconds: [f64; 2]| seconds.map(|seconds| files as f64 / seconds);
    let (mut batched, mut single) = ([0.0_f64; 2], [0.0_f64; 2]);
    print_header(["level 8", "level 9"]);
    for (_, at) in turns() {
        batched[at] += Box::pin(trees[at].grow(directories_per_turn)).await;
    }
    let few = trees[0].files();
    print_row("creates/s in batches of 1,000", rates(few, batched));
    let du_ms = [trees[0].du_ms().await, trees[1].du_ms().await];
    print_row(&format!("du of {few} files, ms"), du_ms);
    for (turn, at) in turns() {
        single[at] += Box::pin(trees[at].create_singly(turn, SINGLE_CREATES_PER_TURN)).await;
    }
    print_row("creates/s of empty files, 32 at a time", rates(TURNS * SINGLE_CREATES_PER_TURN, single));

    let [old, mut tree] = trees;
    Box::pin(old.shutdown()).await;
    let seconds = Box::pin(tree.grow((GROWTH - 1) * TURNS * directories_per_turn)).await;
    print_header([format!("{few} files").as_str(), format!("{} files", tree.files()).as_str()]);
    print_row("creates/s in batches of 1,000", [few as f64 / batched[1], (tree.files() - few) as f64 / seconds]);
    print_row("du, ms", [du_ms[1], tree.du_ms().await]);

    Box::pin(snapshots::measure(&tree, local)).await;
    Box::pin(tree.shutdown()).await;
}

fn print_header([baseline, measured]: [&str; 2]) {
    println!("\n{:<48}{baseline:>16}{measured:>16}{:>10}", "", "ratio");
}

fn print_row(what: &str, [baseline, measured]: [f64; 2]) {
    println!("{what:<48}{baseline:>16.2}{measured:>16.2}{:>10.3}", measured / baseline);
}
