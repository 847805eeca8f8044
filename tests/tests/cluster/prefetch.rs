//! Mounts prefetch for a reader in the order of a listing. The scenarios of `tests/simulation` check the hit rates.

use std::fs;
use std::path::PathBuf;
use torchfs_tests::{Cluster, Mount, Noise, fuse_or_skip, wait_until, write_file};

const DIRECTORIES: usize = 3;
const FILES_PER_DIRECTORY: usize = 60;
const FILES: usize = DIRECTORIES * FILES_PER_DIRECTORY;
const FILE_BYTES: usize = 8 * 1024;

/// Opens in a directory after which the mount follows a reader.
const UNFORESEEN_OPENS: usize = 3;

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

/// Reads all files in the order of the listing, each only after the mount has fetched it by itself.
fn assert_foreseen(mount: &Mount, contents: &[Vec<u8>]) {
    let paths = list(mount);
    assert_eq!(paths.len(), FILES);
    let mut fetched = 0;
    for (file, path) in paths.iter().enumerate() {
        if file % FILES_PER_DIRECTORY >= UNFORESEEN_OPENS && fetched <= file {
            wait_until("the next file is prefetched", || {
                fetched = mount.stats()["cache"]["storage_bytes"].as_u64().expect("a number") as usize / FILE_BYTES;
                fetched > file
            });
        }
        assert!(fs::read(path).expect("reads") == contents[file], "bytes of {}", path.display());
    }
    let stats = mount.stats();
    let count = |field: &str| stats["epochs"][0][field].as_u64().expect("a number") as usize;
    assert_eq!((count("opens"), count("storage_bytes")), (FILES, FILES * FILE_BYTES), "each file once: {stats}");
    assert!(count("misses") <= DIRECTORIES * UNFORESEEN_OPENS, "{stats}");
}

#[test]
#[ignore = "long tier"]
fn a_reader_in_the_order_of_the_listing_finds_its_files_there() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    let (source, mut noise) = (cluster.dir().join("source"), Noise::new(4));
    let contents: Vec<Vec<u8>> = (0..FILES).map(|_| noise.bytes(FILE_BYTES)).collect();
    for (file, content) in contents.iter().enumerate() {
        write_file(&source.join(format!("class{}/{file:05}.bin", file / FILES_PER_DIRECTORY)), content);
    }
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();

    let sequential = Mount::start_with(&cluster, "sequential", &["-o", "eviction=fifo,prefetch=sequential"]);
    assert_foreseen(&sequential, &contents);
    let text = cluster.torchfs(["stats", sequential.path().to_str().expect("UTF-8")]).ok();
    assert!(text.contains("(eviction fifo)") && text.contains("left unread (prefetch sequential)"), "{text}");
    sequential.unmount();

    let auto = Mount::start(&cluster, "auto");
    assert_foreseen(&auto, &contents);
    assert_eq!(auto.stats()["prefetch"], "auto");
    auto.unmount();
}
