//! Compares a metadata cluster that keeps the totals of directories with one that is held at format level 8:
//! `cargo bench -p torchfs-benches --bench totals -- [FILES]`. The default is a million.
//!
//! Each cluster has three nodes in this process, on loopback and one disk. They take turns. Directories have 1,000
//! empty files and are five levels deep. The cluster with totals has a quota too, and `du` in the other one is a walk.

use futures::{StreamExt, stream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use torchfs_benches::meta_cluster::{MetaCluster, bench_directory, inode, name};
use torchfs_core::meta::{FORMAT_LEVEL_QUOTAS, IfExists, MetaOp, NewKind, Quota};
use torchfs_core::shard::memory::MemoryStores;
use torchfs_core::{Client, InodeId};
use torchfs_meta::MetaSettings;

const FILES_DEFAULT: usize = 1_000_000;
const DIRECTORY_FILES: usize = 1000;
const TOP: &str = "/teams/vision/datasets/images";

/// Turns of each cluster, for each kind of create. The first turn of batches makes a tenth of the files.
const TURNS: usize = 10;
const SINGLE_CREATES_PER_TURN: usize = 5000;
const CLIENTS: usize = 32;
const BATCHES_IN_FLIGHT: usize = 4;
const DU_RUNS: usize = 5;
const START_DEADLINE: Duration = Duration::from_secs(60);

fn main() {
    let argument = std::env::args().skip(1).find(|argument| !argument.starts_with("--"));
    let files = argument.map_or(FILES_DEFAULT, |files| files.parse().expect("the number of files"));
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    runtime.block_on(Box::pin(measure(files.div_ceil(TURNS * DIRECTORY_FILES).max(1))));
}

async fn measure(directories_per_turn: usize) {
    let (old_directory, new_directory) = (bench_directory(), bench_directory());
    let mut trees = [
        Box::pin(MeasuredTree::start(old_directory.path(), FORMAT_LEVEL_QUOTAS - 1)).await,
        Box::pin(MeasuredTree::start(new_directory.path(), FORMAT_LEVEL_QUOTAS)).await,
    ];
    println!("{:<36}{:>12}{:>12}{:>10}", "", "level 8", "level 9", "ratio");
    let (mut batched, mut single) = ([0.0; 2], [0.0; 2]);
    for turn in 0..TURNS {
        // A cluster goes on writing to the disk after its turn, so each is first equally often.
        for at in [turn % 2, 1 - turn % 2] {
            batched[at] += trees[at].grow(directories_per_turn).await;
        }
        if turn == 0 || turn == TURNS - 1 {
            let files = trees[0].directories.len() * DIRECTORY_FILES;
            print_row(&format!("du of {files} files, ms"), [trees[0].du_ms().await, trees[1].du_ms().await]);
        }
    }
    for turn in 0..TURNS {
        for at in [turn % 2, 1 - turn % 2] {
            single[at] += trees[at].create_singly(turn).await;
        }
    }
    let rates = |files: usize, seconds: [f64; 2]| seconds.map(|seconds| files as f64 / seconds);
    print_row("creates/s in batches of 1,000", rates(TURNS * directories_per_turn * DIRECTORY_FILES, batched));
    print_row("creates/s, 32 at a time", rates(TURNS * SINGLE_CREATES_PER_TURN, single));
    for tree in trees {
        Box::pin(tree.cluster.shutdown()).await;
    }
}

fn print_row(what: &str, [old, new]: [f64; 2]) {
    println!("{what:<36}{old:>12.2}{new:>12.2}{:>10.4}", new / old);
}

struct MeasuredTree {
    cluster: MetaCluster,
    client: Client,
    top: InodeId,
    directories: Vec<InodeId>,
}

impl MeasuredTree {
    async fn start(directory: &Path, format_level: u32) -> Self {
        let settings = MetaSettings { format_level, ..MetaSettings::default() };
        let cluster = Box::pin(MetaCluster::start_with(directory, settings)).await;
        let meta = cluster.session().await.store().clone();
        let client = Client::builder().build_with(meta, Arc::new(MemoryStores::default())).await.expect("builds");
        let (top, began) = (client.mkdir_all(TOP).await.expect("creates").ino, Instant::now());
        let quota = Quota::new(Some(u64::MAX), Some(u64::MAX));
        while cluster.nodes.values().any(|node| node.state().format_level() < format_level)
            || format_level == FORMAT_LEVEL_QUOTAS && client.set_quota(TOP, quota).await.is_err()
        {
            assert!(began.elapsed() < START_DEADLINE, "the cluster does not reach level {format_level}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        MeasuredTree { cluster, client, top, directories: Vec::new() }
    }

    /// Adds directories with their files. Returns the seconds.
    async fn grow(&mut self, count: usize) -> f64 {
        let (session, top, first) = (self.client.namespace(), self.top, self.directories.len());
        let fill = |number: usize| async move {
            let (name, directory) = (name(format!("n{number:08}")), inode(NewKind::Directory));
            let parent = session.create(top, name, directory, IfExists::Fail).await.expect("creates").ino;
            let files = (0..DIRECTORY_FILES).map(|file| create(parent, format!("image_{file:06}.JPEG"))).collect();
            assert!(session.batch(files).await.expect("a batch").iter().all(Result::is_ok));
            parent
        };
        let began = Instant::now();
        let added: Vec<InodeId> =
            stream::iter(first..first + count).map(fill).buffered(BATCHES_IN_FLIGHT).collect().await;
        self.directories.extend(added);
        began.elapsed().as_secs_f64()
    }

    /// Creates files all over the tree, each with a log entry of its own. Returns the seconds.
    async fn create_singly(&self, turn: usize) -> f64 {
        let create_one = |number: usize| async move {
            let op = create(self.directories[number % self.directories.len()], format!("single-{turn}-{number}"));
            self.client.namespace().batch(vec![op]).await.expect("a batch").remove(0).expect("creates");
        };
        let began = Instant::now();
        stream::iter(0..SINGLE_CREATES_PER_TURN).for_each_concurrent(CLIENTS, create_one).await;
        began.elapsed().as_secs_f64()
    }

    /// The median time of `du -s`.
    async fn du_ms(&self) -> f64 {
        let mut times = Vec::new();
        for _ in 0..DU_RUNS {
            let began = Instant::now();
            let usage = self.client.usage(TOP).await.expect("counts");
            times.push(began.elapsed());
            assert_eq!(usage.files, (self.directories.len() * DIRECTORY_FILES) as u64);
        }
        times.sort_unstable();
        times[DU_RUNS / 2].as_secs_f64() * 1000.0
    }
}

fn create(parent: InodeId, text: String) -> MetaOp {
    MetaOp::Create { parent, name: name(text), inode: inode(NewKind::File), if_exists: IfExists::Fail, content: None }
}
