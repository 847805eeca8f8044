//! Prefetching as a reader sees it: its files are cached, all bytes are right, and no more is fetched than necessary.

use super::*;
use crate::cache::index_file::{IndexFile, StoredIndex};
use crate::cache::{ByteSource, CachedFile, EpochStats};
use crate::error::ErrorKind;
use crate::ids::{ClusterId, InodeId, Version};
use crate::policy::prefetch::Prefetch;
use crate::policy::{Dataset, Schedule};
use async_trait::async_trait;
use futures::FutureExt;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;

const FILE_BYTES: u64 = 512;
const DEADLINE: Duration = Duration::from_secs(60);
const LIMITS: BatchLimits = BatchLimits { files: 64, bytes: 1 << 20, ahead_bytes: 1 << 30 };

fn key(file: u32) -> FileKey {
    FileKey { ino: InodeId(u64::from(file) + 1), version: Version(1) }
}

fn content(key: FileKey, range: Range<u64>) -> Bytes {
    range.map(|at| (at ^ (at >> 8) ^ (key.ino.0 * 31) ^ (key.version.0 * 17)) as u8).collect()
}

/// The files that readers fetch themselves.
#[derive(Debug)]
struct Storage {
    key: FileKey,
    fetched: Arc<AtomicU64>,
}

#[async_trait]
impl ByteSource for Storage {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        self.fetched.fetch_add(range.end - range.start, Ordering::Relaxed);
        Ok(content(self.key, range))
    }
}

/// A cache over storage that delivers a prefetched file some opens later.
struct PrefetchRig {
    cache: Cache,
    dataset: Arc<Dataset>,
    fetched_by_readers: Arc<AtomicU64>,
    under_way: Mutex<VecDeque<(u64, PendingFetch)>>,
    opens: AtomicU64,
    fetch_opens: u64,
    _dir: TempDir,
}

impl PrefetchRig {
    fn new(files: u32, file_bytes: u64, limit_bytes: u64) -> PrefetchRig {
        let dir = tempfile::tempdir().expect("directory");
        let cache = Cache::builder(dir.path()).max_bytes(limit_bytes).prefetch(Prefetch::Schedule);
        let cache = cache.open().expect("opened");
        let files = (0..files).map(|file| DataFile { key: key(file), bytes: file_bytes }).collect();
        PrefetchRig {
            cache,
            dataset: Dataset::new(files).expect("a dataset"),
            fetched_by_readers: Arc::default(),
            under_way: Mutex::default(),
            opens: AtomicU64::new(0),
            fetch_opens: 4,
            _dir: dir,
        }
    }

    fn announce(&self, epoch: u64, order: &[u32]) {
        let schedule = Schedule::new(epoch, self.dataset.clone(), order.to_vec()).expect("a schedule");
        self.cache.announce(schedule.with_reorder(16)).expect("announced");
    }

    /// Starts prefetches, and delivers those that started long enough ago.
    async fn run_prefetcher(&self) {
        loop {
            let batch = self.cache.start_prefetches(LIMITS).await;
            if batch.is_empty() {
                break;
            }
            let due = self.opens.load(Ordering::Relaxed) + self.fetch_opens;
            self.under_way.lock().extend(batch.into_iter().map(|coming| (due, coming)));
        }
        loop {
            let next = {
                let mut under_way = self.under_way.lock();
                let opens = self.opens.load(Ordering::Relaxed);
                let is_due = under_way.front().is_some_and(|(due, _)| *due <= opens);
                if is_due { under_way.pop_front() } else { None }
            };
            let Some((_, mut coming)) = next else { break };
            while let Some(range) = coming.next_range() {
                coming.deliver(content(coming.key(), range)).await.expect("delivered");
            }
        }
        self.cache.settle().await;
    }

    fn open(&self, file: DataFile) -> CachedFile {
        self.cache.opened(file).expect("fits")
    }

    async fn read(&self, file: DataFile) {
        let pinned = self.open(file);
        let fetched = self.fetched_by_readers.clone();
        let storage: Arc<dyn ByteSource> = Arc::new(Storage { key: file.key, fetched });
        // Waits for files in flight. They are delivered only after further opens.
        let reading = pinned.read(&storage, 0..file.bytes);
        let bytes = tokio::select! {
            bytes = reading => bytes,
            () = self.deliver(file.key) => pinned.read(&storage, 0..file.bytes).await,
        };
        assert!(bytes.expect("read") == content(file.key, 0..file.bytes), "bytes of {file:?}");
    }

    async fn deliver(&self, key: FileKey) {
        tokio::task::yield_now().await;
        let coming = {
            let mut under_way = self.under_way.lock();
            let at = under_way.iter().position(|(_, coming)| coming.key() == key);
            at.and_then(|at| under_way.remove(at))
        };
        match coming {
            Some((_, mut coming)) => {
                while let Some(range) = coming.next_range() {
                    coming.deliver(content(key, range)).await.expect("delivered");
                }
            }
            None => std::future::pending().await,
        }
    }

    async fn read_epoch(&self, order: &[u32]) {
        for &file in order {
            self.run_prefetcher().await;
            self.read(self.dataset.files()[file as usize]).await;
            self.opens.fetch_add(1, Ordering::Relaxed);
        }
        self.run_prefetcher().await;
    }

    fn epoch(&self, number: u64) -> EpochStats {
        let epochs = self.cache.epochs();
        *epochs.iter().find(|epoch| epoch.epoch == Some(number)).expect("an epoch that was read")
    }
}

fn shuffled(files: u32, seed: u64) -> Vec<u32> {
    let mut order: Vec<u32> = (0..files).collect();
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    order
}

#[tokio::test]
async fn a_file_larger_than_the_cache_is_a_miss_of_its_epoch() {
    let rig = PrefetchRig::new(10, FILE_BYTES, FILE_BYTES - 1);
    let order = shuffled(10, 1);
    rig.announce(3, &order);
    for &file in &order {
        assert!(rig.cache.opened(rig.dataset.files()[file as usize]).is_some());
    }
    let stats = rig.epoch(3);
    assert_eq!((stats.entries, stats.opens, stats.misses), (10, 10, 10), "{stats:?}");
    assert!(rig.cache.progress().iter().all(|epoch| epoch.read == epoch.entries), "{:?}", rig.cache.progress());
}

async fn shuffled_epochs_fetch_the_least(percent: u64) {
    const FILES: u32 = 2000;
    let all = u64::from(FILES) * FILE_BYTES;
    let limit = all * percent / 100;
    let rig = PrefetchRig::new(FILES, FILE_BYTES, limit);
    for epoch in 0..4 {
        let order = shuffled(FILES, epoch);
        rig.announce(epoch, &order);
        rig.read_epoch(&order).await;
        let stats = rig.epoch(epoch);
        assert_eq!((stats.opens, stats.hits + stats.misses + stats.late), (2000, 2000), "{stats:?}");
        assert!(rig.cache.stats().used_bytes <= limit);
        assert!(stats.hits >= 1980, "{percent} %: {stats:?}");
        let least = if epoch == 0 { all } else { all - limit };
        let most = least + least / 100;
        assert!((least..=most).contains(&stats.storage_bytes), "{percent} %, at least {least}: {stats:?}");
    }
}

macro_rules! shuffled_epochs {
    ($($(#[$tier:meta])* $name:ident: $percent:expr;)*) => {$(
        #[tokio::test]
        $(#[$tier])*
        async fn $name() {
            tokio::time::timeout(DEADLINE * 4, shuffled_epochs_fetch_the_least($percent)).await.expect("in time");
        }
    )*};
}

shuffled_epochs! {
    #[ignore = "long tier"]
    announced_shuffles_hit_and_fetch_the_least_with_a_cache_of_5_percent: 5;
    announced_shuffles_hit_and_fetch_the_least_with_a_cache_of_25_percent: 25;
    #[ignore = "long tier"]
    announced_shuffles_hit_and_fetch_the_least_with_a_cache_of_50_percent: 50;
    #[ignore = "long tier"]
    announced_shuffles_hit_and_fetch_the_least_with_a_cache_of_75_percent: 75;
}

#[tokio::test]
async fn readers_fetch_undelivered_files_and_their_room_is_freed() {
    let rig = PrefetchRig::new(8, FILE_BYTES, 8 * FILE_BYTES * 10);
    rig.announce(0, &[0, 1, 2, 3]);
    let mut batch = rig.cache.start_prefetches(LIMITS).await;
    assert_eq!(batch.iter().map(PendingFetch::key).collect::<Vec<_>>(), [key(0), key(1), key(2), key(3)]);
    assert_eq!(rig.cache.stats().used_bytes, 4 * FILE_BYTES, "room is taken at once");
    let reader = |file: u32| {
        let pinned = rig.open(rig.dataset.files()[file as usize]);
        let storage: Arc<dyn ByteSource> =
            Arc::new(Storage { key: key(file), fetched: rig.fetched_by_readers.clone() });
        tokio::spawn(async move {
            let bytes = tokio::time::timeout(DEADLINE, pinned.read(&storage, 0..FILE_BYTES)).await.expect("in time");
            assert!(bytes.expect("read") == content(key(file), 0..FILE_BYTES), "bytes of {file}");
        })
    };
    // The first is cancelled, the second has a wrong length, the third has no reader, and the fourth arrives.
    let readers = [reader(0), reader(1), reader(3)];
    tokio::task::yield_now().await;
    batch[1].deliver(Bytes::from_static(b"short")).await.expect_err("refused");
    batch[3].deliver(content(key(3), 0..FILE_BYTES)).await.expect("taken");
    drop(batch);
    for reader in readers {
        reader.await.expect("right bytes");
    }
    rig.cache.settle().await;
    let stats = rig.cache.stats();
    assert_eq!((stats.used_bytes, stats.files, stats.evictions), (3 * FILE_BYTES, 3, 0), "{stats:?}");
    assert_eq!(rig.fetched_by_readers.load(Ordering::Relaxed), 2 * FILE_BYTES);
    let epoch = rig.epoch(0);
    assert_eq!((epoch.opens, epoch.late, epoch.hits, epoch.wasted), (3, 3, 0, 0), "{epoch:?}");
    assert_eq!(epoch.storage_bytes, 3 * FILE_BYTES);
    assert!(epoch.stalls >= 3, "{epoch:?}");
    assert!(rig.cache.start_prefetches(LIMITS).await.is_empty(), "a failed fetch is not repeated");
}

/// The only thread for blocking work is busy, so the batch has reserved its first file and gets no further.
#[test]
fn a_file_that_is_opened_while_its_batch_begins_is_fetched_once() {
    for is_warmed in [false, true] {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let rig = PrefetchRig::new(1, FILE_BYTES, 10 * FILE_BYTES);
            let _warming = is_warmed.then(|| rig.cache.warm(&rig.dataset, None));
            rig.announce(0, &[0]);
            let (release, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv_timeout(DEADLINE));
            let mut starting = match is_warmed {
                true => rig.cache.start_warm_fetches(LIMITS).boxed(),
                false => rig.cache.start_prefetches(LIMITS).boxed(),
            };
            assert!((&mut starting).now_or_never().is_none());
            assert_eq!(rig.cache.stats().used_bytes, FILE_BYTES);

            let file = rig.open(rig.dataset.files()[0]);
            let storage: Arc<dyn ByteSource> =
                Arc::new(Storage { key: key(0), fetched: rig.fetched_by_readers.clone() });
            let mut reading = file.read(&storage, 0..FILE_BYTES).boxed();
            assert!((&mut reading).now_or_never().is_none());
            drop(release);
            starting.await[0].deliver(content(key(0), 0..FILE_BYTES)).await.expect("delivered");
            assert!(reading.await.expect("read") == content(key(0), 0..FILE_BYTES));
            rig.cache.settle().await;
            assert_eq!(rig.fetched_by_readers.load(Ordering::Relaxed), 0, "warmed: {is_warmed}");
        });
    }
}

/// A runtime that ends waits for its blocking work, and drops each task that this work starts.
#[test]
fn a_batch_that_begins_while_the_runtime_ends_does_not_hang() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let handle = runtime.handle().clone();
    let rig = runtime.block_on(async { PrefetchRig::new(4, FILE_BYTES, 100 * FILE_BYTES) });
    rig.announce(0, &[0, 1, 2, 3]);
    let shared = rig.cache.shared.clone();
    let first = shared.index().next_prefetch(&shared, LIMITS.ahead_bytes).expect("a file");
    drop(runtime);

    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let _context = handle.enter();
        let files = shared.begin_batch(first, LIMITS, FetchCause::Order).len();
        sender.send((files, shared.index().open.len(), rig))
    });
    let (files, held_files, _rig) = receiver.recv_timeout(DEADLINE / 6).expect("the batch has begun");
    assert!(files > 0);
    assert_eq!(held_files, 0);
}

#[test]
fn a_fetch_that_has_ended_with_its_runtime_is_started_again() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let rig = PrefetchRig::new(1, FILE_BYTES, 10 * FILE_BYTES);
    let storage: Arc<dyn ByteSource> = Arc::new(Storage { key: key(0), fetched: Arc::default() });
    let read = async || rig.open(rig.dataset.files()[0]).read(&storage, 0..FILE_BYTES).await;
    runtime().block_on(async { assert!(read().now_or_never().is_none()) });
    assert!(runtime().block_on(read()).expect("read") == content(key(0), 0..FILE_BYTES));
}

#[tokio::test]
async fn when_storage_fails_each_reader_gets_the_error() {
    #[derive(Debug)]
    struct Down;
    #[async_trait]
    impl ByteSource for Down {
        async fn fetch(&self, _range: Range<u64>) -> Result<Bytes> {
            tokio::task::yield_now().await;
            Err(Error::new(ErrorKind::Unavailable, "no node answers"))
        }
    }
    let rig = PrefetchRig::new(1, FILE_BYTES, 100 * FILE_BYTES);
    rig.announce(0, &[0]);
    let batch = rig.cache.start_prefetches(LIMITS).await;
    let storage: Arc<dyn ByteSource> = Arc::new(Down);
    let readers: Vec<_> = (0..4)
        .map(|_| {
            let (pinned, storage) = (rig.open(rig.dataset.files()[0]), storage.clone());
            tokio::spawn(async move { pinned.read(&storage, 0..FILE_BYTES).await })
        })
        .collect();
    tokio::task::yield_now().await;
    drop(batch);
    for reader in readers {
        let read = tokio::time::timeout(DEADLINE, reader).await.expect("in time").expect("no panic");
        assert_eq!(read.expect_err("fails").kind(), ErrorKind::Unavailable);
    }
    assert_eq!(rig.cache.stats().used_bytes, 0);
}

#[tokio::test]
async fn an_evicted_file_that_was_never_opened_is_wasted() {
    let mut rig = PrefetchRig::new(40, FILE_BYTES, 8 * FILE_BYTES);
    rig.announce(0, &shuffled(40, 1));
    rig.run_prefetcher().await;
    rig.read(rig.dataset.files()[shuffled(40, 1)[0] as usize]).await;
    rig.fetch_opens = 0;
    rig.opens.fetch_add(10, Ordering::Relaxed);
    rig.run_prefetcher().await;
    let ahead = rig.cache.stats().files - 1;
    assert!(ahead > 0, "something was fetched ahead");
    assert_eq!(rig.epoch(0).wasted, 0);
    assert!(rig.under_way.lock().is_empty(), "it has arrived");
    rig.cache.forget_epochs(|_| true);
    let strangers: Vec<u32> = shuffled(40, 1)[20..].to_vec();
    for &file in &strangers {
        rig.read(rig.dataset.files()[file as usize]).await;
    }
    let wasted: u64 = rig.cache.epochs().iter().map(|epoch| epoch.wasted).sum();
    assert_eq!(wasted, ahead, "{:?}", rig.cache.epochs());
    let unannounced = rig.cache.epochs().into_iter().find(|epoch| epoch.epoch.is_none()).expect("counted");
    assert_eq!((unannounced.opens, unannounced.misses), (20, 20));
}

#[tokio::test]
async fn a_file_that_changed_after_its_announcement_is_read_in_its_new_version() {
    let rig = PrefetchRig::new(100, FILE_BYTES, 50 * FILE_BYTES);
    for epoch in 0..2 {
        let order = shuffled(100, epoch);
        rig.announce(epoch, &order);
        for (at, &file) in order.iter().enumerate() {
            rig.run_prefetcher().await;
            let announced = rig.dataset.files()[file as usize];
            match at % 10 {
                // The old version is evicted: it is not opened again, and its bytes are not needed.
                3 => continue,
                // It was replaced.
                5 => {
                    let key = FileKey { version: Version(2), ..announced.key };
                    rig.read(DataFile { key, bytes: 2 * FILE_BYTES }).await;
                }
                _ => rig.read(announced).await,
            }
            rig.opens.fetch_add(1, Ordering::Relaxed);
        }
        rig.run_prefetcher().await;
        let stats = rig.epoch(epoch);
        assert_eq!(stats.opens, 90, "those that were replaced count, too: {stats:?}");
        assert!(stats.hits >= 75, "the others are not held up: {stats:?}");
    }
    assert!(rig.cache.stats().used_bytes <= 50 * FILE_BYTES);
}

#[tokio::test]
async fn a_large_file_is_delivered_in_parts() {
    const LEN: u64 = 40 << 20;
    let rig = PrefetchRig::new(1, LEN, 4 * LEN);
    rig.announce(0, &[0]);
    let mut batch = rig.cache.start_prefetches(BatchLimits { ahead_bytes: 1, ..LIMITS }).await;
    let [coming] = &mut batch[..] else { panic!("one file, however large: {batch:?}") };
    let (pinned, fetched) = (rig.open(rig.dataset.files()[0]), rig.fetched_by_readers.clone());
    let storage: Arc<dyn ByteSource> = Arc::new(Storage { key: key(0), fetched: fetched.clone() });
    let first = coming.next_range().expect("a part");
    assert_eq!(first, 0..16 << 20);
    coming.deliver(content(key(0), first)).await.expect("taken");
    let read = tokio::time::timeout(DEADLINE, pinned.read(&storage, 1000..3000)).await.expect("in time");
    assert!(read.expect("read") == content(key(0), 1000..3000), "while the rest is on its way");
    assert_eq!(fetched.load(Ordering::Relaxed), 0);
    drop(batch);
    let end = tokio::time::timeout(DEADLINE, pinned.read(&storage, LEN - 100..LEN)).await.expect("in time");
    assert!(end.expect("read") == content(key(0), LEN - 100..LEN), "what does not come is fetched");
    assert!(fetched.load(Ordering::Relaxed) > 0);
}

#[tokio::test]
async fn regression_27_a_hanging_fetch_blocks_neither_other_fetches_nor_the_cache() {
    let rig = PrefetchRig::new(200, FILE_BYTES, 100 * FILE_BYTES);
    let order = shuffled(200, 9);
    rig.announce(0, &order);
    let mut hung = rig.cache.start_prefetches(BatchLimits { files: 3, ..LIMITS }).await;
    assert_eq!(hung.len(), 3);
    // Readers of other files continue, and so do other fetches.
    tokio::time::timeout(DEADLINE, rig.read_epoch(&order[3..])).await.expect("other readers are not blocked");
    let stats = rig.epoch(0);
    assert!(stats.opens == 197 && stats.hits >= 190, "{stats:?}");
    while let Some(mut coming) = hung.pop() {
        let range = coming.next_range().expect("the whole file");
        coming.deliver(content(coming.key(), range)).await.expect("late, and still taken");
    }
    rig.cache.settle().await;
    rig.read(rig.dataset.files()[order[0] as usize]).await;
    assert!(rig.cache.stats().used_bytes <= 100 * FILE_BYTES);
}

#[tokio::test]
async fn regression_29_prefetched_unread_files_are_not_evicted() {
    let rig = PrefetchRig::new(400, FILE_BYTES, 40 * FILE_BYTES);
    let orders = [shuffled(400, 1), shuffled(400, 2)];
    rig.announce(0, &orders[0]);
    rig.announce(1, &orders[1]);
    for (epoch, order) in orders.iter().enumerate() {
        rig.read_epoch(order).await;
        let stats = rig.epoch(epoch as u64);
        assert_eq!((stats.opens, stats.wasted), (400, 0), "{stats:?}");
    }
    let fetched = rig.cache.stats().storage_bytes;
    assert!(fetched <= 800 * FILE_BYTES, "{fetched} bytes: none is fetched twice for an epoch");
}

#[tokio::test]
async fn the_next_announced_file_is_known_and_read_without_waiting_if_cached() {
    let rig = PrefetchRig::new(8, FILE_BYTES, 8 * FILE_BYTES);
    let files = rig.dataset.files().to_vec();
    rig.announce(0, &[3, 1, 2, 3]);
    let in_cache = |file: DataFile| rig.cache.with_content(file, <[u8]>::to_vec);
    let batch = rig.cache.start_prefetches(LIMITS).await;
    let first = rig.open(files[3]);
    assert!(first.is_announced());
    assert_eq!(first.next_announced(), Some(files[1]));
    assert!(first.with_content(|_| ()).is_none() && in_cache(files[1]).is_none(), "it is on its way");
    for mut coming in batch {
        coming.deliver(content(coming.key(), 0..FILE_BYTES)).await.expect("taken");
    }
    wait_for("it has come", || in_cache(files[1]).is_some()).await;
    assert!(in_cache(files[1]).expect("in memory") == content(key(1), 0..FILE_BYTES));
    assert!(in_cache(DataFile { bytes: FILE_BYTES - 1, ..files[1] }).is_none(), "that is not the whole file");
    assert!(in_cache(files[7]).is_none(), "it is not in the cache");
    rig.cache.settle().await;
    // Not every file system keeps written data in memory.
    if let Some(bytes) = first.with_content(<[u8]>::to_vec) {
        assert!(bytes == content(key(3), 0..FILE_BYTES), "from the disk");
    }
    assert_eq!(rig.epoch(0).opens, 1, "only one was opened");

    let third = rig.open(files[2]);
    assert_eq!(third.next_announced(), Some(files[3]), "the second time");
    assert_eq!(rig.open(files[1]).next_announced(), Some(files[3]), "what is read is not next");
    assert_eq!(rig.open(files[3]).next_announced(), None, "the order ends");
    let stranger = rig.open(files[7]);
    assert!(!stranger.is_announced() && stranger.next_announced().is_none());
}

/// Prefetches the next files, and delivers them at once.
async fn fetch_wanted(rig: &PrefetchRig) {
    for mut coming in rig.cache.start_prefetches(LIMITS).await {
        coming.deliver(content(coming.key(), 0..coming.size())).await.expect("taken");
    }
}

fn files_on_disk(rig: &PrefetchRig) -> usize {
    let directories = std::fs::read_dir(rig.cache.dir().join("files")).expect("lists");
    directories.map(|each| std::fs::read_dir(each.expect("entry").path()).expect("lists").count()).sum()
}

#[tokio::test]
async fn most_files_of_an_epoch_larger_than_the_cache_are_never_written_to_its_disk() {
    const FILES: u32 = 1000;
    const HELD: usize = 100;
    let rig = PrefetchRig::new(FILES, FILE_BYTES, HELD as u64 * FILE_BYTES);
    let order = shuffled(FILES, 7);
    rig.announce(0, &order);
    for &file in &order {
        fetch_wanted(&rig).await;
        rig.read(rig.dataset.files()[file as usize]).await;
    }
    let stats = rig.cache.stats();
    assert_eq!((stats.storage_bytes, rig.fetched_by_readers.load(Ordering::Relaxed)), (1000 * FILE_BYTES, 0));
    rig.cache.settle().await;
    // Each record belongs to a file that was written, whether it still exists or not.
    let index = IndexFile::read(rig.cache.dir(), ClusterId(0)).expect("reads");
    let StoredIndex::Index(records) = index else { panic!("{index:?}") };
    assert!((HELD / 2..2 * HELD).contains(&records.len()), "{} were written", records.len());
}

#[tokio::test]
async fn prefetched_files_are_written_after_a_while_and_are_there_after_a_restart() {
    let rig = PrefetchRig::new(8, FILE_BYTES, 80 * FILE_BYTES);
    rig.announce(0, &[0, 1, 2, 3]);
    fetch_wanted(&rig).await;
    let in_memory = |file: &DataFile| rig.cache.with_content(*file, |_| ()).is_some();
    wait_for("all are in memory", || rig.dataset.files()[..4].iter().all(in_memory)).await;
    rig.cache.write_due().await;
    assert_eq!(files_on_disk(&rig), 0);
    let due = rig.cache.write_due_at().expect("in memory");
    tokio::time::pause();
    tokio::time::advance(due - Instant::now()).await;
    tokio::time::resume();
    rig.cache.write_due().await;
    rig.cache.settle().await;
    assert_eq!((rig.cache.write_due_at(), files_on_disk(&rig)), (None, 4));
    let PrefetchRig { cache, _dir: dir, .. } = rig;
    drop(cache);
    let cache = Cache::builder(dir.path()).max_bytes(80 * FILE_BYTES).open().expect("opened");
    assert_eq!(cache.stats().files, 4);
}

async fn wait_for(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(DEADLINE, waiting).await.unwrap_or_else(|_| panic!("{what} in time"));
}
