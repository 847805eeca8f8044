//! No reader waits for a write to the cache, and a disk that keeps up gets all bytes.
//!
//! A stalled disk is a full write queue. The clock is paused, so it stands still while a disk that works is writing.

use super::parts_test::content;
use super::*;
use crate::policy::{Dataset, Schedule};
use futures::future::join_all;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;
const LATENCY: Duration = Duration::from_millis(2);
/// Shorter than the time after which unread content leaves the memory.
const READ_DEADLINE: Duration = Duration::from_millis(100);

/// The number of files, the length of each, and the read buffers. Each dataset exceeds all memory for writes.
const SHAPES: [(u64, u64, u64); 3] = [(1500, 16 * KIB, 4 * MIB), (16, 6 * MIB, 32 * MIB), (2, 100 * MIB, 96 * MIB)];

#[derive(Debug)]
struct PiecewiseFile {
    ino: u64,
    fetched_bytes: Arc<AtomicU64>,
}

#[async_trait]
impl ByteSource for PiecewiseFile {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        panic!("bytes {range:?} would be joined in a new buffer")
    }

    async fn fetch_pieces(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        sleep(LATENCY).await;
        self.fetched_bytes.fetch_add(range.end - range.start, Ordering::Relaxed);
        Ok(chunks::cut(range, 4 * MIB).map(|piece| content(self.ino, piece)).collect())
    }

    fn readahead_bytes(&self) -> Option<u64> {
        Some(16 * MIB)
    }
}

#[derive(Debug)]
struct PiecewiseStore(Arc<AtomicU64>);

#[async_trait]
impl BatchSource for PiecewiseStore {
    async fn fetch_batch(&self, batch: Vec<PendingFetch>) {
        join_all(batch.into_iter().map(|mut coming| async move {
            let file = PiecewiseFile { ino: coming.key().ino.0, fetched_bytes: self.0.clone() };
            coming.deliver_from(&file).await.expect("delivered");
        }))
        .await;
    }
}

struct SlowDiskRig {
    cache: Cache,
    dataset: Arc<Dataset>,
    prefetched_bytes: Arc<AtomicU64>,
    demanded_bytes: Arc<AtomicU64>,
    _prefetcher: Prefetcher,
    _dir: TempDir,
}

impl SlowDiskRig {
    fn new((files, bytes, buffer_bytes): (u64, u64, u64)) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let builder = Cache::builder(dir.path()).max_bytes(4 << 30).read_buffer_bytes(buffer_bytes);
        let cache = builder.prefetch(Prefetch::Schedule).open().expect("opened");
        let files = (1..=files).map(|ino| DataFile { key: FileKey::new(ino, 1), bytes }).collect();
        let prefetched_bytes = Arc::<AtomicU64>::default();
        SlowDiskRig {
            _prefetcher: Prefetcher::start(cache.clone(), Arc::new(PiecewiseStore(prefetched_bytes.clone()))),
            cache,
            dataset: Dataset::new(files).expect("a dataset"),
            prefetched_bytes,
            demanded_bytes: Arc::default(),
            _dir: dir,
        }
    }

    fn stall_disk(&self) -> OwnedSemaphorePermit {
        self.cache.shared.try_write_permit(UNWRITTEN_UNITS_MAX as u64 * CHUNK_BYTES).expect("an idle disk")
    }

    async fn announce(&self) {
        let order = (0..self.dataset.files().len() as u32).collect();
        self.cache.announce(Schedule::new(0, self.dataset.clone(), order).expect("an order")).expect("announced");
        sleep(LATENCY).await;
    }

    async fn read(&self, file: DataFile, range: Range<u64>) {
        let ino = file.key.ino.0;
        let source: Arc<dyn ByteSource> = Arc::new(PiecewiseFile { ino, fetched_bytes: self.demanded_bytes.clone() });
        let open = self.cache.opened(file).expect("an entry");
        for range in chunks::cut(range, MIB) {
            let read =
                timeout(READ_DEADLINE, open.read(&source, range.clone())).await.expect("the reader does not wait");
            assert!(read.expect("read") == content(ino, range));
            sleep(LATENCY).await;
        }
    }

    async fn read_epoch(&self) {
        for &file in self.dataset.files() {
            self.read(file, 0..file.bytes).await;
        }
    }

    fn total_bytes(&self) -> u64 {
        self.dataset.files().iter().map(|file| file.bytes).sum()
    }
}

#[tokio::test(start_paused = true)]
async fn readers_pass_a_stalled_disk_and_fetch_each_byte_once() {
    for shape in SHAPES {
        for is_announced in [false, true] {
            let rig = SlowDiskRig::new(shape);
            let stall = rig.stall_disk();
            if is_announced {
                rig.announce().await;
            }
            rig.read_epoch().await;
            let prefetched = rig.prefetched_bytes.load(Ordering::Relaxed);
            assert!(!is_announced || prefetched >= rig.total_bytes() / 2, "{shape:?}: {prefetched} bytes prefetched");

            drop(stall);
            rig.cache.settle().await;
            let stats = rig.cache.stats();
            assert_eq!(stats.storage_bytes, rig.total_bytes(), "{shape:?}");
            assert_eq!(stats.used_bytes + stats.unkept_bytes, rig.total_bytes(), "{shape:?}");
            assert!(stats.used_bytes > 0 && stats.unkept_bytes > 0, "{shape:?}: {stats:?}");
            assert_eq!(rig.cache.shared.buffers.budget.used_bytes(), 0);
            let index = rig.cache.shared.index();
            assert!(index.residency.keys().all(|key| index.entry(key).is_some_and(|entry| entry.stored_bytes() > 0)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_keeps_up_gets_all_announced_bytes() {
    for shape in SHAPES {
        let rig = SlowDiskRig::new(shape);
        rig.announce().await;
        rig.read_epoch().await;
        rig.cache.settle().await;
        rig.read_epoch().await;
        assert_eq!(rig.cache.stats().storage_bytes, rig.total_bytes(), "{shape:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_disk_pauses_the_prefetcher_and_a_reader_takes_over() {
    let rig = SlowDiskRig::new((1, 1024 * MIB, 96 * MIB));
    let _stall = rig.stall_disk();
    rig.announce().await;
    sleep(Duration::from_secs(10)).await;
    let prefetched = rig.prefetched_bytes.load(Ordering::Relaxed);
    assert!((32 * MIB..=96 * MIB).contains(&prefetched), "{prefetched} bytes wait in memory");

    let file = rig.dataset.files()[0];
    rig.read(file, 0..MIB).await;
    rig.read(file, file.bytes - 4 * KIB..file.bytes).await;
    assert_eq!(rig.demanded_bytes.load(Ordering::Relaxed), 4 * KIB);
    assert_eq!(rig.cache.stats().used_bytes, prefetched, "the other parts have freed their space");
}

#[tokio::test(start_paused = true)]
async fn a_shard_without_a_reader_reaches_the_disk_past_the_page_cache() {
    let rig = SlowDiskRig::new((1, 64 * MIB, 32 * MIB));
    rig.announce().await;
    sleep(Duration::from_secs(10)).await;
    let DataFile { key, bytes } = rig.dataset.files()[0];
    assert_eq!(rig.cache.shared.index().entry(key).expect("cached").stored_bytes(), bytes);

    let file = std::fs::File::open(rig.cache.open_file(key, bytes).expect("cached").path()).expect("opens");
    if torchfs_protocol::direct_io::direct_alignment(&file).is_none() {
        return torchfs_skip::skip("the temporary directory has no O_DIRECT");
    }
    assert!(!disk::read_nonblocking(&file, &mut [0], 20 * MIB));
}

#[tokio::test(start_paused = true)]
async fn a_warming_waits_for_the_disk_and_delays_no_other_file() {
    let rig = SlowDiskRig::new((8, 6 * MIB, 16 * MIB));
    let stall = rig.stall_disk();
    let warming = rig.cache.warm(&rig.dataset, Some((1..8).collect()));
    sleep(Duration::from_secs(1)).await;
    rig.read(rig.dataset.files()[0], 0..6 * MIB).await;
    assert_eq!(warming.warmth().cached_files, 0);

    drop(stall);
    warming.ended().await;
    assert!(warming.warmth().is_complete());
}
