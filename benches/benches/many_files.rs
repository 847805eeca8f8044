//! Compares a metadata cluster of many empty files with one of a hundredth as many:
//! `cargo bench -p torchfs-benches --bench many_files -- [FILES]`. The default is ten million.
//!
//! Three metadata nodes run in this process, on loopback and one disk. Directories have 1,000 files. A measured change
//! creates a file in a random directory and is a log entry of its own, so the measurement includes purges of the log.

use futures::{StreamExt, stream};
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};
use torchfs_benches::meta_cluster::{MetaCluster, bench_directory, inode, name};
use torchfs_core::meta::{IfExists, MetaOp, MetaSession, Name, NewKind};
use torchfs_core::{InodeId, MetaId};

const FILES_DEFAULT: u64 = 10_000_000;
const DIRECTORY_FILES: u64 = 1000;

/// Maximum number of changes and of lookups in one measurement. The log is purged every 20,000 changes.
const SAMPLES_MAX: u64 = 60_000;
const CLIENTS: usize = 32;
const BATCHES_IN_FLIGHT: usize = 4;
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(3600);

fn main() {
    let argument = std::env::args().skip(1).find(|argument| !argument.starts_with("--"));
    let files = argument.map_or(FILES_DEFAULT, |files| files.parse().expect("the number of files"));
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    runtime.block_on(Box::pin(measure(files)));
}

async fn measure(files: u64) {
    let directory = bench_directory();
    let mut cluster = MetaCluster::start(directory.path()).await;
    let mut tree = FileTree { session: cluster.session().await, directories: Vec::new() };
    let (all, samples) = (files.div_ceil(DIRECTORY_FILES), (files / 10).clamp(1, SAMPLES_MAX));
    let few = all.div_ceil(100);

    tree.grow(0..few).await;
    let small = tree.rates(samples).await;
    let began = Instant::now();
    tree.grow(few..all).await;
    let created = ((all - few) * DIRECTORY_FILES) as f64 / began.elapsed().as_secs_f64();
    let large = tree.rates(samples).await;

    let (few, all) = (few * DIRECTORY_FILES, all * DIRECTORY_FILES);
    println!("{:<28}{:>18}{:>18}{:>8}", "", format!("{few} files"), format!("{all} files"), "ratio");
    for ((what, small), (_, large)) in small.into_iter().zip(large) {
        println!("{what:<28}{small:>18.0}{large:>18.0}{:>8.2}", large / small);
    }
    println!("creates in batches: {created:.0}/s");
    let leader = cluster.nodes.values().find_map(|node| node.leader()).expect("a leader");
    let follower = *cluster.nodes.keys().find(|id| **id != leader).expect("a follower");
    let per_file = |store: &str| disk_bytes(&cluster.data(follower).join(store)) / all;
    println!("disk of a node: {} bytes per file for the state, {} for the log", per_file("state"), per_file("log"));
    let memory_mib = |key| process_number("status", key) / 1024;
    println!("memory of three nodes and the client: {} MiB, at most {}", memory_mib("VmRSS:"), memory_mib("VmHWM:"));

    cluster.nodes.remove(&follower).expect("runs").shutdown().await;
    println!("restart of a node: {:.1} s", tree.catch_up(&mut cluster, follower).await);
    cluster.nodes.remove(&follower).expect("runs").shutdown().await;
    std::fs::remove_dir_all(cluster.data(follower)).expect("removes");
    println!("replacement of a node: {:.1} s", tree.catch_up(&mut cluster, follower).await);
    println!("memory after that: at most {} MiB", memory_mib("VmHWM:"));
    cluster.shutdown().await;
}

struct FileTree {
    session: MetaSession,
    directories: Vec<InodeId>,
}

impl FileTree {
    /// Adds directories with their files.
    async fn grow(&mut self, numbers: Range<u64>) {
        let session = &self.session;
        let fill = |number: u64| async move {
            let (name, directory) = (name(format!("n{number:08}")), inode(NewKind::Directory));
            let parent = session.create(InodeId::ROOT, name, directory, IfExists::Fail).await.expect("creates").ino;
            let files = (0..DIRECTORY_FILES).map(|file| create(parent, file_name(file))).collect();
            assert!(session.batch(files).await.expect("a batch").iter().all(Result::is_ok));
            parent
        };
        let added: Vec<InodeId> = stream::iter(numbers).map(fill).buffered(BATCHES_IN_FLIGHT).collect().await;
        self.directories.extend(added);
    }

    /// Measures changes and lookups all over the tree.
    async fn rates(&self, samples: u64) -> [(&'static str, f64); 3] {
        let written = process_number("io", "wchar:");
        let changes = rate(samples, |number| self.change(number)).await;
        let written = (process_number("io", "wchar:") - written) as f64 / samples as f64;
        let lookups = rate(samples, |number| async move {
            let (parent, file) = self.place(samples + number);
            self.session.lookup(parent, file_name(file)).await.expect("exists");
        });
        [("changes/s", changes), ("bytes written per change", written), ("lookups/s", lookups.await)]
    }

    async fn change(&self, number: u64) {
        let (parent, file) = self.place(number);
        let name = name(format!("{}.{}.{number}", file_name(file), self.directories.len()));
        // A batch of its own is not combined with concurrent changes.
        self.session.batch(vec![create(parent, name)]).await.expect("a batch").remove(0).expect("creates");
    }

    /// A directory and the number of a file in it. Consecutive numbers are far apart.
    fn place(&self, number: u64) -> (InodeId, u64) {
        let scattered = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16;
        (self.directories[(scattered / DIRECTORY_FILES) as usize % self.directories.len()], scattered % DIRECTORY_FILES)
    }

    /// Starts a node. Returns the seconds until it has applied a new change.
    async fn catch_up(&self, cluster: &mut MetaCluster, id: MetaId) -> f64 {
        let name = name("while-stopped".to_owned());
        self.session.create(InodeId::ROOT, name, inode(NewKind::File), IfExists::Replace).await.expect("creates");
        let latest = cluster.nodes.values().filter_map(|node| node.consensus().applied()).max();
        let began = Instant::now();
        cluster.restart(id).await;
        while cluster.nodes[&id].consensus().applied() < latest {
            assert!(began.elapsed() < CATCH_UP_DEADLINE, "node {id} does not catch up");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        began.elapsed().as_secs_f64()
    }
}

/// Calls per second of concurrent clients.
async fn rate<F: Future<Output = ()>>(count: u64, work: impl FnMut(u64) -> F) -> f64 {
    let began = Instant::now();
    stream::iter(0..count).for_each_concurrent(CLIENTS, work).await;
    count as f64 / began.elapsed().as_secs_f64()
}

fn file_name(number: u64) -> Name {
    name(format!("image_{number:06}.JPEG"))
}

fn create(parent: InodeId, name: Name) -> MetaOp {
    MetaOp::Create { parent, name, inode: inode(NewKind::File), if_exists: IfExists::Fail, content: None }
}

/// A number from a file in `/proc/self`.
fn process_number(file: &str, key: &str) -> u64 {
    let text = std::fs::read_to_string(Path::new("/proc/self").join(file)).expect("reads");
    text.lines().find_map(|line| line.strip_prefix(key)?.split_whitespace().next()?.parse().ok()).expect("a number")
}

/// The allocated size of a directory tree. Files that are deleted meanwhile do not count.
fn disk_bytes(path: &Path) -> u64 {
    let own = std::fs::metadata(path).map_or(0, |found| std::os::unix::fs::MetadataExt::blocks(&found) * 512);
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    own + entries.map(|entry| disk_bytes(&entry.path())).sum::<u64>()
}
