//! The cache as a reader sees it: all bytes are right, each is fetched once, the limit holds, and a restart breaks
//! nothing.

use super::*;
use crate::error::{Error, ErrorKind};
use crate::ids::{InodeId, Version};
use crate::policy::eviction::EvictionKind;
use crate::policy::prefetch::Prefetch;
use proptest::prelude::*;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tempfile::TempDir;

const MIB: u64 = 1024 * 1024;
const CLUSTER: ClusterId = ClusterId(77);

/// Content that differs at every offset and in every file.
fn content(ino: u64, range: Range<u64>) -> Bytes {
    range.map(|at| (at ^ (at >> 8) ^ (at >> 16) ^ (ino * 31)) as u8).collect()
}

#[derive(Debug, Default)]
struct Source {
    ino: u64,
    fetched: AtomicU64,
    fetches: AtomicU64,
    fails: AtomicBool,
}

#[async_trait]
impl ByteSource for Source {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        tokio::task::yield_now().await;
        if self.fails.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Unavailable, "no node answers"));
        }
        self.fetches.fetch_add(1, Ordering::Relaxed);
        self.fetched.fetch_add(range.end - range.start, Ordering::Relaxed);
        Ok(content(self.ino, range))
    }
}

fn builder(dir: &Path, max_bytes: u64, cluster: ClusterId) -> CacheBuilder {
    let builder = Cache::builder(dir).max_bytes(max_bytes).source_id(cluster.0);
    builder.eviction(EvictionKind::Lru).prefetch(Prefetch::None)
}

struct CacheRig {
    dir: TempDir,
    cache: Option<Cache>,
    limit: u64,
}

impl CacheRig {
    fn new(limit: u64) -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let mut rig = CacheRig { dir, cache: None, limit };
        rig.restart();
        rig
    }

    fn restart(&mut self) {
        self.cache = None;
        let cache = builder(self.dir.path(), self.limit, CLUSTER).open();
        self.cache = Some(cache.expect("opened"));
    }

    fn cache(&self) -> &Cache {
        self.cache.as_ref().expect("open")
    }

    fn pin(&self, ino: u64, len: u64) -> Option<CachedFile> {
        self.pin_version(ino, 1, len)
    }

    fn pin_version(&self, ino: u64, version: u64, len: u64) -> Option<CachedFile> {
        self.cache().open_file(FileKey { ino: InodeId(ino), version: Version(version) }, len)
    }

    /// Reads a whole file, in pieces as the kernel does. Returns how many bytes were fetched for it.
    async fn read(&self, ino: u64, len: u64) -> u64 {
        let source = Arc::new(Source { ino, ..Source::default() });
        let pinned = self.pin(ino, len).expect("fits");
        read_whole(&pinned, &source, len).await;
        source.fetched.load(Ordering::Relaxed)
    }

    fn backing_files(&self) -> Vec<PathBuf> {
        let directories = std::fs::read_dir(self.dir.path().join("files")).expect("directory");
        let directories = directories.map(|directory| directory.expect("entry").path());
        directories
            .flat_map(|directory| std::fs::read_dir(directory).expect("directory"))
            .map(|e| e.expect("entry").path())
            .collect()
    }
}

async fn read_whole(pinned: &CachedFile, source: &Arc<Source>, len: u64) {
    let bytes_from: Arc<dyn ByteSource> = source.clone();
    for start in (0..len).step_by(128 * 1024) {
        let range = start..(start + 128 * 1024).min(len);
        let bytes = pinned.read(&bytes_from, range.clone()).await.expect("read");
        assert!(bytes == content(source.ino, range.clone()), "bytes of {range:?}");
    }
    pinned.settle().await;
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().expect("runtime")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10))]
    #[test]
    #[ignore = "long tier"]
    fn any_reads_in_any_order_are_right_and_fetch_each_byte_once(
        len in prop_oneof![1u64..5000, MIB - 2..MIB + 2, 1..24 * MIB],
        reads in prop::collection::vec((0.0..1.0f64, prop_oneof![1u64..5000, 1..3 * MIB]), 1..12),
    ) {
        runtime().block_on(async {
            let rig = CacheRig::new(64 * MIB);
            let pinned = rig.pin(3, len).expect("fits");
            let source = Arc::new(Source { ino: 3, ..Source::default() });
            let bytes_from: Arc<dyn ByteSource> = source.clone();
            for (place, count) in reads {
                let start = ((len - 1) as f64 * place) as u64;
                let range = start..(start + count).min(len);
                let bytes = pinned.read(&bytes_from, range.clone()).await.expect("read");
                assert!(bytes == content(3, range));
            }
            read_whole(&pinned, &source, len).await;
            assert_eq!(source.fetched.load(Ordering::Relaxed), len);
            assert_eq!(rig.cache().stats().used_bytes, len);
        });
    }
}

#[tokio::test]
async fn many_readers_of_one_file_fetch_it_once() {
    let rig = CacheRig::new(64 * MIB);
    let source = Arc::new(Source { ino: 1, ..Source::default() });
    let readers = (0..8).map(|_| {
        let (pinned, source) = (rig.pin(1, 3 * MIB).expect("fits"), source.clone());
        tokio::spawn(async move { read_whole(&pinned, &source, 3 * MIB).await })
    });
    for reader in readers.collect::<Vec<_>>() {
        reader.await.expect("reader");
    }
    assert_eq!(source.fetched.load(Ordering::Relaxed), 3 * MIB);
    assert_eq!(source.fetches.load(Ordering::Relaxed), 1, "a small file is fetched whole");
}

#[tokio::test]
async fn a_file_that_changes_all_the_time_evicts_no_others() {
    let rig = CacheRig::new(8 * MIB);
    let source = |ino| Arc::new(Source { ino, ..Source::default() });
    assert_eq!(rig.read(1, 4 * MIB).await, 4 * MIB);
    let first = rig.pin_version(2, 1, MIB).expect("fits");
    read_whole(&first, &source(2), MIB).await;
    for version in 2..50 {
        read_whole(&rig.pin_version(2, version, MIB).expect("fits"), &source(2), MIB).await;
        assert!(rig.cache().stats().used_bytes <= 6 * MIB, "what is open, what is newest and the other file");
    }
    assert_eq!(rig.read(1, 4 * MIB).await, 0, "the other file is still there");
    let kept = source(2);
    read_whole(&first, &kept, MIB).await;
    assert_eq!(kept.fetched.load(Ordering::Relaxed), 0, "what is open stays");
    drop(first);
    read_whole(&rig.pin_version(2, 50, MIB).expect("fits"), &source(2), MIB).await;
    assert_eq!(rig.cache().stats().used_bytes, 5 * MIB);
    assert_eq!(rig.backing_files().len(), 2);
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_sequential_reader_of_a_large_file_causes_few_fetches() {
    let rig = CacheRig::new(256 * MIB);
    let source = Arc::new(Source { ino: 1, ..Source::default() });
    let pinned = rig.pin(1, 128 * MIB).expect("fits");
    read_whole(&pinned, &source, 128 * MIB).await;
    let fetches = source.fetches.load(Ordering::Relaxed);
    assert!(fetches <= 128 / 4 + 4, "{fetches} fetches for 1024 reads: one for each full shard, and the first few");
    assert_eq!(source.fetched.load(Ordering::Relaxed), 128 * MIB);
}

/// The prototype counted files, not bytes.
#[tokio::test]
async fn regression_29_the_limit_is_in_bytes_and_the_least_recently_used_file_is_evicted() {
    let rig = CacheRig::new(4 * MIB);
    for ino in 1..=4 {
        assert_eq!(rig.read(ino, MIB).await, MIB);
    }
    assert_eq!(rig.read(1, MIB).await, 0, "still there");
    assert_eq!(rig.read(5, MIB).await, MIB);
    assert_eq!(rig.read(1, MIB).await, 0, "was used after 2");
    assert_eq!(rig.read(2, MIB).await, MIB, "had to leave");
    let stats = rig.cache().stats();
    assert_eq!((stats.used_bytes, stats.files, stats.evictions), (4 * MIB, 4, 2));
    assert_eq!(rig.backing_files().len(), 4);
}

#[tokio::test]
async fn bytes_that_do_not_fit_are_read_through() {
    let rig = CacheRig::new(3 * MIB);
    let held = rig.pin(1, 3 * MIB).expect("fits");
    read_whole(&held, &Arc::new(Source { ino: 1, ..Source::default() }), 3 * MIB).await;
    let fetched = rig.read(2, 4 * MIB).await;
    assert_eq!(fetched, 4 * MIB, "each byte once, although it cannot be kept");
    let stats = rig.cache().stats();
    assert_eq!((stats.unkept_bytes, stats.used_bytes), (4 * MIB, 3 * MIB));
    let source = Arc::new(Source { ino: 1, ..Source::default() });
    read_whole(&held, &source, 3 * MIB).await;
    assert_eq!(source.fetched.load(Ordering::Relaxed), 0, "nothing was evicted for them");
}

#[tokio::test]
async fn content_survives_a_restart_and_damaged_chunks_are_fetched_again() {
    let mut rig = CacheRig::new(64 * MIB);
    rig.read(1, 2 * MIB + 5).await;
    rig.read(2, 3 * MIB).await;
    {
        let partly = rig.pin(3, 20 * MIB).expect("fits");
        let source: Arc<dyn ByteSource> = Arc::new(Source { ino: 3, ..Source::default() });
        partly.read(&source, 0..10).await.expect("read");
        partly.settle().await;
    }
    let used = rig.cache().stats().used_bytes;
    assert!(used > 5 * MIB + 5, "a part of the third file is stored");
    rig.restart();
    assert_eq!(rig.backing_files().len(), 3);
    assert_eq!(rig.read(1, 2 * MIB + 5).await, 0);
    let damaged = rig.pin(2, 3 * MIB).expect("fits").path();
    let mut bytes = std::fs::read(&damaged).expect("read");
    bytes[MIB as usize + 100] ^= 1;
    std::fs::write(&damaged, bytes).expect("written");
    rig.restart();
    assert_eq!(rig.read(2, 3 * MIB).await, MIB, "only the damaged chunk");
    assert_eq!(rig.read(2, 3 * MIB).await, 0);
    assert_eq!(rig.cache().stats().used_bytes, used);
}

#[tokio::test]
async fn a_failed_fetch_is_an_error_and_can_be_repeated() {
    let rig = CacheRig::new(64 * MIB);
    let source = Arc::new(Source { ino: 1, ..Source::default() });
    source.fails.store(true, Ordering::Relaxed);
    let pinned = rig.pin(1, MIB).expect("fits");
    let bytes_from: Arc<dyn ByteSource> = source.clone();
    let failed = pinned.read(&bytes_from, 0..100).await;
    assert_eq!(failed.expect_err("fails").kind(), ErrorKind::Unavailable);
    source.fails.store(false, Ordering::Relaxed);
    read_whole(&pinned, &source, MIB).await;
}

#[tokio::test]
async fn a_failed_disk_is_not_an_error_for_readers() {
    let rig = CacheRig::new(64 * MIB);
    std::fs::remove_dir_all(rig.dir.path().join("files")).expect("removed");
    assert_eq!(rig.read(1, 3 * MIB).await, 3 * MIB);
    assert_eq!(rig.cache().stats().used_bytes, 0);
    assert_eq!(rig.cache().stats().unkept_bytes, 3 * MIB);
}

#[tokio::test]
async fn unindexed_files_are_never_served() {
    let mut rig = CacheRig::new(64 * MIB);
    rig.read(1, 1000).await;
    let left = rig.dir.path().join("files/01/0000000000000001");
    rig.cache = None;
    std::fs::create_dir_all(rig.dir.path().join("files/01")).expect("made");
    std::fs::write(&left, vec![9; 1000]).expect("written");
    rig.restart();
    assert!(!left.exists());
    assert_eq!(rig.read(2, 1000).await, 1000);
}

/// The cluster was restored to an older state, and the cache was not.
#[test]
fn a_version_of_another_length_is_not_mixed_with_the_cached_one() {
    let rig = CacheRig::new(100 * MIB);
    let key = FileKey { ino: InodeId(1), version: Version(1) };
    let first = rig.cache().open_file(key, 5 * MIB).expect("cached");
    assert!(rig.cache().open_file(key, 4 * MIB).is_none());
    assert!(rig.cache().open_file(key, 5 * MIB).is_some());
    drop(first);
}

/// Reads a whole file through one of several caches in a directory. Returns how many bytes were fetched for it.
async fn read_through(cache: &Cache, ino: u64, len: u64) -> u64 {
    let source = Arc::new(Source { ino, ..Source::default() });
    let pinned = cache.open_file(FileKey { ino: InodeId(ino), version: Version(1) }, len).expect("fits");
    read_whole(&pinned, &source, len).await;
    source.fetched.load(Ordering::Relaxed)
}

#[tokio::test]
#[ignore = "long tier"]
async fn complete_files_of_a_peer_are_copied_and_verified() {
    let one = CacheRig::new(64 * MIB);
    let open = |cluster| builder(one.dir.path(), 16 * MIB, cluster).open().expect("there is room");
    let (two, stranger) = (open(CLUSTER), open(ClusterId(78)));
    let len = 7 * MIB + 5;
    for ino in 1..=3 {
        assert_eq!(one.read(ino, len).await, len);
    }
    // Long enough for the index to be read again.
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(read_through(&two, 1, len).await, 0);
    assert_eq!((two.stats().storage_bytes, two.stats().sibling_bytes), (0, len));
    assert_eq!(read_through(&stranger, 1, len).await, len, "an inode of another cluster is another file");

    let damaged = one.pin(2, len).expect("fits").path();
    let mut bytes = std::fs::read(&damaged).expect("read");
    bytes[100] ^= 1;
    std::fs::write(&damaged, bytes).expect("written");
    let fetched = read_through(&two, 2, len).await;
    assert!((MIB..len).contains(&fetched), "{fetched} bytes: what is damaged, and not more than its neighbours");
    std::fs::remove_file(one.pin(3, len).expect("fits").path()).expect("removed");
    assert_eq!(read_through(&two, 3, len).await, len, "it has left the other cache");
    assert!(two.stats().used_bytes <= 16 * MIB, "the limit is its own");
}

#[tokio::test]
async fn new_files_reuse_evicted_ones() {
    const LEN: u64 = 100_000;
    let rig = CacheRig::new(40 * LEN);
    for ino in 0..40 {
        assert_eq!(rig.read(ino, LEN).await, LEN);
    }
    rig.cache().settle().await;
    let numbers = |rig: &CacheRig| -> std::collections::BTreeSet<u64> {
        let number = |path: PathBuf| std::fs::metadata(path).expect("stat").ino();
        rig.backing_files().into_iter().map(number).collect()
    };
    let before = numbers(&rig);
    for round in 1..4 {
        for ino in 100 * round..100 * round + 40 {
            assert_eq!(rig.read(ino, LEN - round).await, LEN - round);
            rig.cache().settle().await;
            assert_eq!(rig.read(ino, LEN - round).await, 0, "is kept");
        }
    }
    let after = numbers(&rig);
    assert!(after.intersection(&before).count() >= 30, "{} of {} are new files", (&after - &before).len(), after.len());
}

#[tokio::test]
async fn deleted_and_truncated_files_are_fetched_again() {
    const LEN: u64 = 100_000;
    let rig = CacheRig::new(40 * LEN);
    for ino in 0..60 {
        rig.read(ino, LEN).await;
    }
    rig.cache().settle().await;
    let files = rig.backing_files();
    for (at, file) in files.iter().enumerate() {
        match at % 3 {
            0 => std::fs::remove_file(file).expect("removes"),
            1 => std::fs::OpenOptions::new().write(true).open(file).and_then(|file| file.set_len(9)).expect("cuts"),
            _ => {}
        }
    }
    let mut fetched = 0;
    for ino in (20..60).rev() {
        // It is compared with what it should be.
        fetched += rig.read(ino, LEN).await;
    }
    assert!((20 * LEN..40 * LEN).contains(&fetched), "{fetched} bytes are fetched");
    rig.cache().settle().await;
    assert!(rig.cache().stats().used_bytes <= 40 * LEN);
}

#[tokio::test]
async fn a_file_of_any_length_is_read_by_its_key() {
    let rig = CacheRig::new(MIB);
    let key = FileKey::new(5, 1);
    for len in [0, 1000, 2 * MIB] {
        let source = || Source { ino: 5, ..Source::default() };
        let read = rig.cache().read_file(FileKey::new(5, len), len, source()).await.expect("read");
        assert!(read == content(5, 0..len));
    }
    let failing = || Source { fails: AtomicBool::new(true), ..Source::default() };
    rig.cache().read_file(key, 10, failing()).await.expect_err("it is not cached");
    let cached = rig.cache().read_file(FileKey::new(5, 1000), 1000, failing()).await.expect("it is cached");
    assert!(cached == content(5, 0..1000));
}

#[tokio::test]
async fn readers_pass_a_disk_that_hangs() {
    let rig = CacheRig::new(MIB);
    let health = rig.cache().disk_health();
    // A write that does not return, and a full queue behind it.
    let call = health.begin_call();
    let _queue = rig.cache().shared.unwritten.acquire_many(UNWRITTEN_UNITS_MAX as u32).await;
    let read = async {
        for ino in 1..100 {
            let read = rig.cache().read_file(FileKey::new(ino, 1), 100, Source { ino, ..Source::default() });
            assert_eq!(read.await.expect("reads"), content(ino, 0..100));
        }
    };
    let pass_time = async {
        while health.tick() && !health.hangs() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), futures::future::join(read, pass_time)).await.expect("in time");
    assert_eq!(rig.cache().stats().used_bytes, 0);

    drop(call);
    health.tick();
    assert!(!health.hangs() && rig.cache().disk_stats().set_aside.is_some_and(|why| why.contains("not responded")));
}
