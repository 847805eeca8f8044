//! Files beyond the cache: readers fetch little more than they read, parts are cached and evicted, and memory and
//! descriptors are bounded.
//!
//! Tests that count bytes pause the clock: a reader that has waited opens its window, and fetches more.

use super::*;
use crate::policy::{Dataset, Schedule};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::os::unix::fs::MetadataExt;
use std::sync::LazyLock;
use std::time::Duration;
use tempfile::TempDir;

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;

/// Content repeats after this many bytes, which is no multiple of any unit of the cache.
const PERIOD: u64 = 65_521;

pub(super) fn content(ino: u64, range: Range<u64>) -> Bytes {
    static BYTES: LazyLock<Bytes> = LazyLock::new(|| {
        let period: Vec<u8> = StdRng::seed_from_u64(1).random_iter().take(PERIOD as usize).collect();
        period.repeat((17 * MIB / PERIOD) as usize).into()
    });
    let start = ((range.start + 101 * ino) % PERIOD) as usize;
    BYTES.slice(start..start + (range.end - range.start) as usize)
}

#[derive(Debug, Default)]
struct Traffic {
    bytes: AtomicU64,
    delay_ms: AtomicU64,
    /// The end of the furthest range that was requested.
    furthest: AtomicU64,
}

#[derive(Debug)]
struct CountedSource(u64, Arc<Traffic>);

#[async_trait]
impl ByteSource for CountedSource {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        self.1.furthest.fetch_max(range.end, Ordering::Relaxed);
        match self.1.delay_ms.load(Ordering::Relaxed) {
            0 => tokio::task::yield_now().await,
            delay => tokio::time::sleep(Duration::from_millis(delay)).await,
        }
        self.1.bytes.fetch_add(range.end - range.start, Ordering::Relaxed);
        Ok(content(self.0, range))
    }
}

#[derive(Debug)]
struct WindowedSource(Arc<dyn ByteSource>);

#[async_trait]
impl ByteSource for WindowedSource {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        self.0.fetch(range).await
    }

    fn readahead_bytes(&self) -> Option<u64> {
        Some(16 * MIB)
    }
}

struct PartsRig {
    cache: Cache,
    traffic: Arc<Traffic>,
    dir: TempDir,
}

struct OpenShard {
    ino: u64,
    file: CachedFile,
    source: Arc<dyn ByteSource>,
}

impl OpenShard {
    async fn read(&self, range: Range<u64>) {
        let bytes = self.file.read(&self.source, range.clone()).await.expect("read");
        assert!(bytes == content(self.ino, range.clone()), "bytes {range:?} of file {}", self.ino);
    }

    async fn scan(&self, range: Range<u64>) {
        for read in chunks::cut(range, 256 * KIB) {
            self.read(read).await;
        }
    }
}

impl PartsRig {
    fn new(limit: u64) -> Self {
        PartsRig::with_buffers(limit, READ_BUFFER_BYTES_DEFAULT)
    }

    fn with_buffers(limit: u64, buffer_bytes: u64) -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let cache = Cache::builder(dir.path()).max_bytes(limit).read_buffer_bytes(buffer_bytes).open();
        PartsRig { cache: cache.expect("opened"), traffic: Arc::default(), dir }
    }

    fn open(&self, ino: u64, len: u64) -> OpenShard {
        let file = self.cache.open_file(FileKey::new(ino, 1), len).expect("an entry");
        OpenShard { ino, file, source: Arc::new(CountedSource(ino, self.traffic.clone())) }
    }

    /// The bytes that were fetched since the last call. All of them are stored or dropped by then.
    async fn fetched(&self) -> u64 {
        while self.cache.shared.index().open.values().any(|entry| entry.is_being_fetched()) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        self.cache.settle().await;
        self.traffic.bytes.swap(0, Ordering::Relaxed)
    }

    fn disk_bytes(&self) -> u64 {
        let list = |dir: PathBuf| std::fs::read_dir(dir).expect("lists").map(|entry| entry.expect("entry").path());
        list(self.dir.path().join("files"))
            .flat_map(list)
            .map(|path| path.metadata().expect("stat").blocks() * 512)
            .sum()
    }
}

#[tokio::test(start_paused = true)]
async fn samples_fetch_their_own_pages_and_are_cached() {
    for shard_bytes in [2 * MIB, 1 << 40] {
        let rig = PartsRig::new(8 * MIB);
        let (shards, mut random): (Vec<_>, _) =
            ((0..16).map(|ino| rig.open(ino, shard_bytes)).collect(), StdRng::seed_from_u64(2));
        let mut sample = || (random.random_range(0..16), random.random_range(1..shard_bytes / 4096) * 4096);
        let samples: Vec<(usize, u64)> = (0..300).map(|_| sample()).collect();
        for most in [300 * 4096, 0] {
            for &(shard, at) in &samples {
                shards[shard].read(at..at + 16).await;
                shards[shard].read(at + 16..at + 4096).await;
            }
            let fetched = rig.fetched().await;
            assert!(fetched <= most, "{fetched} bytes from shards of {shard_bytes}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_passes_the_page_cache_and_is_verified_at_its_next_read() {
    let (rig, len) = (PartsRig::new(64 * MIB), 24 * MIB + 5000);
    let mut shard = rig.open(1, len);
    shard.source = Arc::new(WindowedSource(shard.source));
    shard.scan(0..len).await;
    assert_eq!(rig.fetched().await, len);
    let file = std::fs::File::options().read(true).write(true).open(shard.file.path()).expect("opens");
    if torchfs_protocol::direct_io::direct_alignment(&file).is_none() {
        return torchfs_skip::skip("the temporary directory has no O_DIRECT");
    }
    assert!(!disk::read_nonblocking(&file, &mut [0], 20 * MIB), "it is not in the page cache");
    disk::write_at(&file, &[0; 4096], 20 * MIB).expect("written");
    drop(shard);
    rig.open(1, len).scan(0..len).await;
    assert_eq!(rig.fetched().await, MIB);
    let PartsRig { cache, dir, .. } = rig;
    drop(cache);
    assert_eq!(Cache::builder(dir.path()).max_bytes(64 * MIB).open().expect("opened").stats().used_bytes, len);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_page_does_not_enter_the_checksum_of_its_chunk() {
    let (rig, page) = (PartsRig::new(64 * MIB), 5 * MIB + 8192..5 * MIB + 12288);
    let shard = rig.open(1, 16 * MIB);
    shard.read(page.clone()).await;
    assert_eq!(rig.fetched().await, 4096);
    let file = std::fs::File::options().write(true).open(shard.file.path()).expect("opens");
    disk::write_at(&file, b"damage", page.start).expect("written");
    shard.read(page.end..6 * MIB).await;
    shard.read(5 * MIB..page.start).await;
    rig.fetched().await;
    drop(shard);
    rig.open(1, 16 * MIB).read(page).await;
    assert_eq!(rig.cache.disk_stats(), CacheDiskStats { failures: 1, set_aside: None });
}

#[tokio::test(start_paused = true)]
async fn a_stream_waits_for_the_disk_only_if_its_file_is_pinned() {
    for (len, is_pinned, is_kept) in [(12 * MIB, false, true), (32 * MIB, false, false), (32 * MIB, true, true)] {
        let rig = PartsRig::with_buffers(64 * MIB, 64 * MIB);
        let (mut shard, began) = (rig.open(1, len), tokio::time::Instant::now());
        shard.source = Arc::new(WindowedSource(shard.source));
        if is_pinned {
            let files = Dataset::new(vec![DataFile { key: FileKey::new(1, 1), bytes: len }]).expect("a dataset");
            rig.cache.shared.index().residency.set_pins(PinSet::new(&files, len));
        }
        let writes = rig.cache.shared.unwritten.acquire_many(UNWRITTEN_UNITS_MAX as u32).await;
        let slow_disk = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            drop(writes);
        };
        let scan = async {
            shard.scan(0..len).await;
            assert_eq!(began.elapsed().as_secs(), u64::from(is_pinned));
        };
        tokio::join!(slow_disk, scan);
        assert_eq!(rig.fetched().await, len);
        let dropped = rig.cache.stats().unkept_bytes;
        shard.scan(0..len).await;
        assert_eq!((rig.fetched().await, dropped == 0), (dropped, is_kept));
    }
}

#[tokio::test(start_paused = true)]
async fn each_pass_over_a_file_larger_than_the_cache_finds_what_fits() {
    let rig = PartsRig::new(16 * MIB);
    for pass in 0..3 {
        rig.open(1, 48 * MIB).scan(0..48 * MIB).await;
        let fetched = rig.fetched().await;
        assert!(if pass == 0 { fetched == 48 * MIB } else { fetched <= 36 * MIB }, "{fetched} bytes in pass {pass}");
        assert!(rig.cache.stats().used_bytes <= 16 * MIB && rig.disk_bytes() <= 17 * MIB);
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_read_now_replaces_old_parts_of_open_files() {
    let rig = PartsRig::new(16 * MIB);
    let (idle, busy) = (rig.open(1, 16 * MIB), rig.open(2, 1 << 30));
    idle.scan(0..16 * MIB).await;
    rig.fetched().await;
    // Storing a part counts as a use, and the writers end in any order.
    idle.scan(0..16 * MIB).await;
    assert_eq!(rig.fetched().await, 0);
    for round in 0..2 {
        busy.read(100 * MIB..104 * MIB).await;
        rig.fetched().await;
        for ino in 10..14 {
            rig.open(ino, MIB).read(0..MIB).await;
            assert_eq!(rig.fetched().await, if round == 0 { MIB } else { 0 }, "small file {ino}");
        }
    }
    busy.read(100 * MIB..104 * MIB).await;
    idle.read(15 * MIB..16 * MIB).await;
    assert_eq!(rig.fetched().await, 0, "only the oldest parts have left");
    assert!(rig.disk_bytes() <= 17 * MIB, "{} bytes on the disk", rig.disk_bytes());
    idle.scan(0..16 * MIB).await;
}

#[tokio::test(start_paused = true)]
async fn readahead_is_used_although_a_pin_fills_the_cache() {
    let rig = PartsRig::new(8 * MIB);
    rig.cache.pin_files(&Dataset::new(vec![DataFile { key: FileKey::new(1, 1), bytes: 8 * MIB }]).expect("files"));
    let pinned = rig.open(1, 8 * MIB);
    pinned.scan(0..8 * MIB).await;
    rig.fetched().await;
    rig.open(2, 64 * MIB).scan(0..64 * MIB).await;
    pinned.scan(0..8 * MIB).await;
    assert_eq!(rig.fetched().await, 64 * MIB);
    assert!(!rig.cache.free_disk(MIB) && rig.cache.free_disk_of_pins(MIB), "a pin is the last resort of a writer");
    assert_eq!(rig.cache.stats().used_bytes, 7 * MIB);
}

#[tokio::test(start_paused = true)]
async fn many_open_shards_share_the_budget() {
    let rig = PartsRig::with_buffers(8 * MIB, 16 * MIB);
    let shards: Vec<_> = (0..20).map(|ino| rig.open(ino, 64 * MIB)).collect();
    let budget = &rig.cache.shared.buffers.budget;
    for read in chunks::cut(0..4 * MIB, 256 * KIB) {
        for shard in &shards {
            shard.read(read.clone()).await;
            assert!(budget.used_bytes() <= 16 * MIB);
        }
    }
    let (ahead, fetched) = (budget.used_bytes(), rig.fetched().await);
    assert!(ahead > 4 * MIB && fetched <= 80 * MIB + ahead, "{fetched} bytes fetched, {ahead} of them ahead");
    drop(shards);
    assert_eq!(budget.used_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_slow_store_gets_the_whole_window_soon_and_a_close_cancels_it() {
    let (buffers, traffic) = (ReadBuffers::new(READ_BUFFER_BYTES_DEFAULT), Arc::<Traffic>::default());
    traffic.delay_ms.store(400, Ordering::Relaxed);
    let source: Arc<dyn ByteSource> = Arc::new(CountedSource(1, traffic.clone()));
    let file = UncachedFile::new(crate::ids::InodeId(2), 1 << 30, buffers.clone(), None);
    for read in chunks::cut(0..MIB, 128 * KIB) {
        file.read(&source, read).await.expect("read");
    }
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(traffic.furthest.load(Ordering::Relaxed), READAHEAD_BYTES_DEFAULT);
    drop(file);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(traffic.bytes.load(Ordering::Relaxed) <= 4 * MIB && buffers.budget.used_bytes() == 0);
}

#[tokio::test(start_paused = true)]
async fn an_idle_reader_gives_its_buffers_to_a_busy_one() {
    let (buffers, traffic) = (ReadBuffers::new(8 * MIB), Arc::<Traffic>::default());
    let source: Arc<dyn ByteSource> = Arc::new(CountedSource(1, traffic.clone()));
    let files = [(); 2].map(|()| UncachedFile::new(crate::ids::InodeId(2), 1 << 30, buffers.clone(), None));
    for (file, end) in files.iter().zip([16 * MIB, 32 * MIB]) {
        for read in chunks::cut(0..end, MIB) {
            file.read(&source, read).await.expect("read");
        }
        tokio::time::sleep(Duration::from_secs(11)).await;
        assert!(traffic.furthest.load(Ordering::Relaxed) >= end + 4 * MIB, "{traffic:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn open_files_give_way_to_writers_and_announced_orders() {
    let rig = PartsRig::new(16 * MIB);
    let open = rig.open(1, 16 * MIB);
    open.scan(0..16 * MIB).await;
    rig.fetched().await;
    let files = Dataset::new(vec![DataFile { key: FileKey::new(2, 1), bytes: MIB }]).expect("files");
    rig.cache.announce(Schedule::new(0, files, vec![0]).expect("an order")).expect("announced");
    let limits = BatchLimits { files: 8, bytes: 8 * MIB, ahead_bytes: 8 * MIB };
    assert!(rig.cache.start_prefetches(limits).await.is_empty(), "it makes room first");
    assert_eq!(rig.cache.start_prefetches(limits).await.len(), 1);
    assert!(rig.cache.free_disk(100 * MIB));
    assert_eq!(rig.disk_bytes(), 0);
    open.scan(0..16 * MIB).await;
}

#[tokio::test(start_paused = true)]
async fn a_file_that_lost_a_part_keeps_the_others_after_a_restart() {
    let rig = PartsRig::new(32 * MIB);
    let shards = [rig.open(1, 8 * MIB), rig.open(2, 8 * MIB)];
    for shard in &shards {
        // In pages and out of order, so that checksums come from the disk.
        shard.read(5000..MIB + 5000).await;
        shard.scan(0..8 * MIB).await;
        rig.fetched().await;
    }
    assert!(rig.cache.free_disk(MIB));
    let PartsRig { cache, traffic, dir } = rig;
    drop((shards, cache));
    let rig = PartsRig { cache: Cache::builder(dir.path()).open().expect("opened"), traffic, dir };
    assert_eq!(rig.cache.stats().used_bytes, 15 * MIB);
    rig.open(2, 8 * MIB).scan(0..8 * MIB).await;
    assert_eq!(rig.fetched().await, 0);
    rig.open(1, 8 * MIB).scan(0..8 * MIB).await;
    assert_eq!(rig.fetched().await, MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_get_right_bytes_while_their_parts_are_evicted() {
    let rig = Arc::new(PartsRig::with_buffers(3 * MIB, 4 * MIB));
    let reader = |seed: u64| {
        let (rig, mut random) = (rig.clone(), StdRng::seed_from_u64(seed));
        tokio::spawn(async move {
            let shard = rig.open(seed % 2, 5 * MIB + 77);
            for _ in 0..150 {
                let start = random.random_range(0..5 * MIB);
                shard.scan(start..(start + random.random_range(1..MIB)).min(5 * MIB + 77)).await;
                rig.cache.free_descriptors();
            }
        })
    };
    futures::future::try_join_all((0..6).map(reader)).await.expect("right bytes");
    rig.fetched().await;
    let stats = rig.cache.stats();
    assert!(stats.cache_bytes > 0 && stats.used_bytes <= 3 * MIB, "{stats:?}");
}

#[tokio::test(start_paused = true)]
async fn a_file_that_was_read_to_its_end_opens_the_window_of_one_later_file() {
    let rig = PartsRig::new(512 * MIB);
    rig.open(1, 32 * MIB).scan(0..32 * MIB).await;
    rig.fetched().await;
    for (ino, expected) in [(2, 8 * MIB..=33 * MIB), (3, MIB..=3 * MIB)] {
        let shard = rig.open(ino, 64 * MIB);
        shard.scan(0..MIB).await;
        let fetched = rig.fetched().await;
        assert!(expected.contains(&fetched), "{fetched} bytes of file {ino}");
    }
}
