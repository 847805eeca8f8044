//! Mounts that predict the next reads without an announced order: for readers in the order of a listing, and in random
//! order.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rustix::fs::Advice;
use serde_json::Value;
use std::fs::{self, File};
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;
use torchfs_tests::{Cluster, Mount, Noise, small_mounted_or_skip, write_file};

const DIRECTORIES: usize = 3;
const FILES: usize = 900;
const FILE_BYTES: usize = 8 * 1024;

/// Epochs within which one must be read without delays. A mount keeps the counts of 32.
const EPOCHS_MAX: usize = 15;

/// Time that training spends on each file.
const WORK: Duration = Duration::from_millis(2);

/// Returns the contents of the files, in the order of their paths.
fn make(cluster: &Cluster) -> Vec<Vec<u8>> {
    let (source, mut noise) = (cluster.dir().join("source"), Noise::new(4));
    let contents: Vec<Vec<u8>> = (0..FILES).map(|_| noise.bytes(FILE_BYTES)).collect();
    contents.iter().enumerate().for_each(|(file, content)| write_file(&source.join(path(file)), content));
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
    contents
}

fn path(file: usize) -> String {
    format!("class{}/{file:05}.bin", file * DIRECTORIES / FILES)
}

/// A mount whose cache holds a quarter of the files.
fn mounted(cluster: &Cluster, name: &str, options: &str) -> Mount {
    let size = (FILES * FILE_BYTES / 4).to_string();
    Mount::start_with(cluster, name, &["--cache-size", &size, "-o", options])
}

/// Lists like torchvision's `ImageFolder`: the directories in order, and the files in each.
fn list(mount: &Mount) -> Vec<PathBuf> {
    let sorted = |dir: PathBuf| {
        let mut paths: Vec<PathBuf> =
            fs::read_dir(dir).expect("lists").map(|entry| entry.expect("an entry").path()).collect();
        paths.sort();
        paths
    };
    sorted(mount.join("data")).into_iter().flat_map(sorted).collect()
}

fn shuffled(epoch: u64) -> Vec<usize> {
    let mut order: Vec<usize> = (0..FILES).collect();
    order.shuffle(&mut StdRng::seed_from_u64(epoch));
    order
}

/// Reads the files of an epoch without the kernel's page cache. Returns the counts of the mount's cache.
#[expect(clippy::disallowed_methods, reason = "the thread of a test, no runtime's")]
fn read(mount: &Mount, paths: &[PathBuf], contents: &[Vec<u8>], order: &[usize], work: Duration) -> CacheCounts {
    let before = cache_counts(mount);
    for &file in order {
        let mut bytes = Vec::new();
        let mut open = File::open(&paths[file]).expect("opens");
        open.read_to_end(&mut bytes).expect("reads");
        assert!(bytes == contents[file], "bytes of {}", paths[file].display());
        rustix::fs::fadvise(&open, 0, None, Advice::DontNeed).expect("advises");
        std::thread::sleep(work);
    }
    let after = cache_counts(mount);
    let epoch = CacheCounts {
        hits: after.hits - before.hits,
        misses: after.misses - before.misses,
        bytes: after.bytes - before.bytes,
    };
    println!("{epoch:?} of {}", order.len());
    epoch
}

#[derive(Debug)]
struct CacheCounts {
    hits: u64,
    misses: u64,
    bytes: u64,
}

/// Returns the counts of all reads without an announced order.
fn cache_counts(mount: &Mount) -> CacheCounts {
    let stats = mount.stats();
    let epochs = stats["epochs"].as_array().expect("a list");
    assert!(epochs.iter().all(|epoch| epoch["epoch"] == Value::Null), "none was announced: {stats}");
    let of = |field: &str| epochs.iter().map(|epoch| epoch[field].as_u64().expect("a number")).sum();
    CacheCounts { hits: of("hits"), misses: of("misses"), bytes: of("storage_bytes") }
}

/// Reads epochs in the order of the listing: three, and more while a busy machine has made files late in each.
fn assert_foreseen(mount: &Mount, contents: &[Vec<u8>]) -> Vec<CacheCounts> {
    let (paths, in_order) = (list(mount), (0..FILES).collect::<Vec<_>>());
    assert_eq!(paths.len(), FILES);
    let mut epochs: Vec<CacheCounts> = Vec::new();
    while epochs.len() < 3 || !epochs.iter().any(|epoch| epoch.hits * 100 >= 98 * FILES as u64) {
        assert!(epochs.len() < EPOCHS_MAX, "files are late in each of {epochs:?}");
        epochs.push(read(mount, &paths, contents, &in_order, WORK));
    }
    assert!(epochs.iter().all(|epoch| epoch.misses * 100 <= FILES as u64), "{epochs:?}");
    epochs
}

#[test]
#[ignore = "long tier"]
fn a_reader_in_the_order_of_the_listing_finds_its_files_there() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    mount.unmount();
    let contents = make(&cluster);
    let sequential = mounted(&cluster, "sequential", "eviction=fifo,prefetch=sequential");
    let epochs = assert_foreseen(&sequential, &contents);
    let all = (FILES * FILE_BYTES) as u64;
    assert!(epochs.iter().all(|epoch| epoch.bytes <= all + all / 100), "each file once: {epochs:?}");
    let text = cluster.torchfs(["stats", sequential.path().to_str().expect("UTF-8")]).ok();
    assert!(text.contains("(eviction fifo)") && text.contains("left unread (prefetch sequential)"), "{text}");
    sequential.unmount();

    let auto = mounted(&cluster, "auto", "rw");
    let epochs = assert_foreseen(&auto, &contents);
    assert_eq!(auto.stats()["prefetch"], "auto");
    let last = epochs.last().expect("three");
    assert!(last.bytes <= all * 78 / 100, "the order repeats, and a quarter stays: {epochs:?}");
}

#[test]
#[ignore = "long tier"]
fn a_reader_in_no_order_costs_no_more_than_without_prefetch() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    mount.unmount();
    let contents = make(&cluster);
    let read_all = |prefetch: &str| {
        let mount = mounted(&cluster, prefetch, &format!("prefetch={prefetch}"));
        let paths = list(&mount);
        let epochs = (0..2).map(|epoch| read(&mount, &paths, &contents, &shuffled(epoch), Duration::ZERO));
        let found = epochs.fold(CacheCounts { hits: 0, misses: 0, bytes: 0 }, |all, epoch| CacheCounts {
            hits: all.hits + epoch.hits,
            misses: all.misses + epoch.misses,
            bytes: all.bytes + epoch.bytes,
        });
        (found, mount.stats()["cache"]["ahead_files"].clone())
    };
    let (none, nothing) = read_all("none");
    let (auto, ahead) = read_all("auto");
    assert_eq!(nothing, 0);
    assert!(auto.bytes * 100 <= none.bytes * 101, "{auto:?}, {ahead} files fetched ahead; without {none:?}");
    assert!(auto.misses <= none.misses + 2 * FILES as u64 / 100, "{auto:?} {none:?}");
    assert!(none.hits > 0 && auto.hits + auto.misses <= 2 * FILES as u64, "{auto:?} {none:?}");
}
