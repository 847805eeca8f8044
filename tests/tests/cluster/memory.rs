//! The memory of a mount does not grow with the size of the files that are read and written, nor its
//! descriptors with the number of open files.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use torchfs_tests::{Cluster, ClusterOptions, Mount, Noise, fuse_or_skip, wait_until, write_file};

/// More than a mount may take.
const FILE_BYTES: usize = 256 << 20;

const PIECE_BYTES: usize = 4 << 20;

/// The budgets of a writer, which a busy machine fills all at once: 64 MiB of uploads with 32 MiB of parity, a stripe
/// of 16 MiB that is being filled, and 32 MiB on their way to the cache. The idle mount has another 16 MiB, and the
/// pool and the allocator keep freed buffers.
const WRITING_BYTES_MAX: u64 = 208 << 20;

/// 24 MiB of readahead, bytes that the program waits for, 32 MiB on their way to the cache, and a margin.
const READING_BYTES_MAX: u64 = 128 << 20;

#[test]
#[ignore = "long tier"]
fn a_mount_gives_memory_back_that_large_files_took() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start_with(ClusterOptions { metas: 1, ..ClusterOptions::default() });
    let pieces: Vec<Vec<u8>> = {
        let mut noise = Noise::new(3);
        (0..3).map(|_| noise.bytes(PIECE_BYTES)).collect()
    };
    let written = Mount::start_with(&cluster, "written", &["--memory", "8G"]);
    let mut file = fs::File::create(written.join("large")).expect("creates");
    for number in 0..FILE_BYTES / PIECE_BYTES {
        file.write_all(&pieces[number % pieces.len()]).expect("writes");
    }
    drop(file);
    assert_small("writing", &written, WRITING_BYTES_MAX);

    let read = Mount::start_with(&cluster, "read", &["-o", "read_buffers=24M"]);
    let mut file = fs::File::open(read.join("large")).expect("opens");
    let mut piece = vec![0; PIECE_BYTES];
    for number in 0..FILE_BYTES / PIECE_BYTES {
        file.read_exact(&mut piece).expect("reads");
        assert!(piece == pieces[number % pieces.len()], "piece {number} is another one");
    }
    drop(file);
    assert_small("reading", &read, READING_BYTES_MAX);
}

#[track_caller]
fn assert_small(what: &str, mount: &Mount, bytes_max: u64) {
    let most = mount.resident_bytes_peak();
    println!("{what} took {} MiB", most >> 20);
    assert!(most <= bytes_max, "{what} {FILE_BYTES} bytes took {most} bytes of memory");
}

const SHARDS: usize = 300;
const SHARD_BYTES: usize = 256 << 10;

#[test]
#[ignore = "long tier"]
fn open_shards_leave_descriptors_for_a_checkpoint_and_stay_cached() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start_small();
    let (source, content) = (cluster.dir().join("source"), Noise::new(1).bytes(SHARD_BYTES + SHARDS));
    fs::create_dir(&source).expect("a directory");
    (0..SHARDS).for_each(|shard| write_file(&source.join(shard.to_string()), &content[shard..][..SHARD_BYTES]));
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/shards"]).ok();
    let mount = Mount::start_under(&cluster, "mnt", &["prlimit", "--nofile=128:128"], &["--prefetch", "none"]);
    let read = |(shard, file): (usize, &fs::File), at: usize| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, at as u64).expect("reads");
        assert_eq!(bytes, content[shard + at..][..8], "shard {shard}");
    };
    let open = |shard| fs::File::open(mount.join(format!("shards/{shard}"))).expect("opens");
    let files: Vec<fs::File> = (0..SHARDS).map(open).collect();
    files.iter().enumerate().for_each(|file| read(file, 0));
    let cache = |field: &str| mount.stats()["cache"][field].as_u64().expect("a counter") as usize;
    wait_until("all shards are cached", || cache("used_bytes") == SHARDS * SHARD_BYTES);
    // The kernel has only the first pages.
    files.iter().enumerate().for_each(|file| read(file, SHARD_BYTES - 8));
    assert_eq!((cache("storage_bytes"), cache("unkept_bytes")), (SHARDS * SHARD_BYTES, 0));
    let checkpoint = Noise::new(2).bytes(4 << 20);
    fs::write(mount.join("checkpoint"), &checkpoint).expect("writes");
    assert!(cluster.torchfs(["cat", "/checkpoint"]).stdout == checkpoint);
    drop(files);
    mount.unmount();
}
