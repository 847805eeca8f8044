//! What a job gets from either store: through restarts, other limits, other readers and damage.
//!
//! The oracle is the count of the source. With a share c of a dataset cached, an epoch fetches 1 - c of it.

use crate::cache::{
    AdmissionPriority, BatchSource, ByteSource, Cache, DatasetDemand, PassingSource, PendingFetch, Prefetcher,
    WantedRange,
};
use crate::error::Result;
use crate::ids::FileKey;
use crate::policy::{DataFile, Dataset};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt, SeedableRng};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

const DATASET_BYTES: u64 = 6 << 20;

/// The files of datasets have lower inodes.
const MODEL_INODE: u64 = 1 << 20;

/// What pages, regions and chunks may lose of a dataset.
const TOLERANCE: f64 = 0.08;

#[derive(Clone, Copy, Debug, PartialEq)]
enum StoreKind {
    Files,
    Pages,
}

#[derive(Clone, Copy, Debug)]
enum SampleKind {
    Files,
    /// Ranges of one large file, with gaps.
    Members,
    /// Ranges that share their pages.
    Lines,
}

type Sample = (DataFile, Range<u64>);

/// A cache directory, and the samples of its job.
struct Job {
    store: StoreKind,
    dir: tempfile::TempDir,
    samples: Vec<Sample>,
    random: StdRng,
    name: String,
}

fn content(file: DataFile, range: Range<u64>) -> Bytes {
    static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
        let mut noise = vec![0; 2 * DATASET_BYTES as usize];
        StdRng::seed_from_u64(0).fill_bytes(&mut noise);
        noise.into()
    });
    let start = file.key.ino.0 % 100_003;
    NOISE.slice((start + range.start) as usize..(start + range.end) as usize)
}

#[derive(Debug)]
struct WholeFile(DataFile);

#[async_trait]
impl ByteSource for WholeFile {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        Ok(content(self.0, range))
    }
}

#[derive(Debug)]
struct WarmedFiles;

#[async_trait]
impl BatchSource for WarmedFiles {
    async fn fetch_batch(&self, batch: Vec<PendingFetch>) {
        for mut pending in batch {
            let file = DataFile { key: pending.key(), bytes: pending.size() };
            pending.deliver_from(&WholeFile(file)).await.expect("delivers");
        }
    }
}

#[derive(Debug)]
struct DatasetsStay;

impl DatasetDemand for DatasetsStay {
    fn priority(&self, file: FileKey, _: u64) -> AdmissionPriority {
        if (1..MODEL_INODE).contains(&file.ino.0) { AdmissionPriority::Idle } else { AdmissionPriority::Foreign }
    }

    fn used_since(&self) -> u64 {
        0
    }
}

struct CheckedGroup<'a> {
    samples: &'a [Sample],
    fetched_bytes: &'a AtomicU64,
    delivered: AtomicU64,
}

impl PassingSource for CheckedGroup<'_> {
    fn fetch_each(&self, reads: Vec<(usize, Range<u64>)>) -> BoxStream<'_, (usize, Result<Bytes>)> {
        let fetch = |(number, range): (usize, Range<u64>)| {
            self.fetched_bytes.fetch_add(range.end - range.start, Relaxed);
            Ok(content(self.samples[number].0, range))
        };
        stream::iter(reads).map(fetch).enumerate().boxed()
    }

    fn deliver(&self, number: usize, delivered: Result<Bytes>) {
        let (file, range) = self.samples[number].clone();
        assert!(delivered.expect("is read") == content(file, range), "sample {number} has wrong bytes");
        self.delivered.fetch_add(1, Relaxed);
    }
}

/// A job for each store and each kind of sample.
fn jobs(kinds: &[SampleKind]) -> Vec<Job> {
    let both = kinds.iter().flat_map(|&kind| [(StoreKind::Files, kind), (StoreKind::Pages, kind)]);
    both.zip(0..).map(|((store, kind), seed)| Job::new(store, kind, seed)).collect()
}

const ALL_KINDS: [SampleKind; 3] = [SampleKind::Files, SampleKind::Members, SampleKind::Lines];

impl Job {
    fn new(store: StoreKind, kind: SampleKind, seed: u64) -> Job {
        let mut random = StdRng::seed_from_u64(seed);
        let mut samples = Vec::new();
        let mut end = 0;
        let archive = DataFile { key: FileKey::new(1, 1), bytes: DATASET_BYTES };
        while end + 40_000 < DATASET_BYTES {
            let (len, gap) = match kind {
                SampleKind::Files => (random.random_range(1..40_000), 0),
                SampleKind::Members => (random.random_range(8000..30_000), 512),
                SampleKind::Lines => (random.random_range(1000..5000), 1),
            };
            samples.push(match kind {
                SampleKind::Files => (DataFile { key: FileKey::new(end / 7 + 1, end), bytes: len }, 0..len),
                _ => (archive, end..end + len),
            });
            end += len + gap;
        }
        let dir = tempfile::tempdir().expect("directory");
        Job { store, dir, samples, random, name: format!("{kind:?} in {store:?}") }
    }

    /// A cache for this part of the dataset.
    fn open(&self, share: f64) -> Cache {
        let builder = Cache::builder(self.dir.path()).max_bytes((share * DATASET_BYTES as f64) as u64);
        if self.store == StoreKind::Pages { builder.shared() } else { builder }.open().expect("opens")
    }

    /// Returns the part of the dataset that it has fetched.
    async fn epoch(&mut self, cache: &Cache) -> f64 {
        let demand = Arc::new(DatasetsStay);
        cache.set_demand(demand.clone());
        self.samples.shuffle(&mut self.random);
        let fetched_bytes = &AtomicU64::new(0);
        for samples in self.samples.chunks(self.samples.len() / 6) {
            let group = CheckedGroup { samples, fetched_bytes, delivered: 0.into() };
            let priority = AdmissionPriority::Idle;
            let wanted =
                samples.iter().cloned().map(|(file, range)| WantedRange { file, range, has_hash: false, priority });
            cache.read_through(wanted.collect(), demand.clone(), &group).await.await;
            assert_eq!(group.delivered.into_inner(), samples.len() as u64, "{}", self.name);
            cache.settle().await;
        }
        fetched_bytes.load(Relaxed) as f64 / DATASET_BYTES as f64
    }

    async fn expect_epoch(&mut self, cache: &Cache, cached_share: f64, when: &str) {
        let fetched = self.epoch(cache).await;
        assert!((fetched - (1.0 - cached_share)).abs() <= TOLERANCE, "{}, {when}: fetched {fetched}", self.name);
    }

    fn content_files(&self) -> Vec<PathBuf> {
        let list =
            |dir: &Path| Vec::from_iter(std::fs::read_dir(dir).expect("lists").map(|it| it.expect("entry").path()));
        match self.store {
            StoreKind::Files => list(&self.dir.path().join("files")).iter().flat_map(|dir| list(dir)).collect(),
            StoreKind::Pages => vec![self.dir.path().join("mounts/shared/pages")],
        }
    }

    fn disk_share(&self) -> f64 {
        let blocks: u64 = self.content_files().iter().map(|path| path.metadata().expect("stat").blocks()).sum();
        blocks as f64 * 512.0 / DATASET_BYTES as f64
    }
}

/// A child that another test is starting keeps the locks of the directory for a moment.
async fn close(cache: Cache) {
    let lock = cache.dir().join("lock");
    cache.close().await;
    drop(cache);
    std::fs::File::open(lock).expect("opens").lock().expect("locks");
}

async fn load_model(cache: &Cache, share: f64) {
    let model = DataFile { key: FileKey::new(MODEL_INODE, 1), bytes: (share * DATASET_BYTES as f64) as u64 };
    cache.read_file(model.key, model.bytes, WholeFile(model)).await.expect("reads");
    cache.settle().await;
}

#[tokio::test]
async fn a_cache_saves_its_share_of_each_epoch_also_after_a_restart() {
    for share in [0.25_f64, 2.0] {
        for mut job in jobs(&ALL_KINDS) {
            let cache = job.open(share);
            job.epoch(&cache).await;
            job.expect_epoch(&cache, share.min(1.0), "later").await;
            close(cache).await;
            for _ in 0..2 {
                let cache = job.open(share);
                job.expect_epoch(&cache, share.min(1.0), "after a restart").await;
                assert_eq!(cache.disk_stats().failures, 0);
                close(cache).await;
            }
        }
    }
}

#[tokio::test]
async fn another_limit_keeps_what_fits() {
    for mut job in jobs(&[SampleKind::Files, SampleKind::Members]) {
        let mut cached_share = 0.0_f64;
        // The larger ones have tables of their own.
        for share in [0.5, 0.9, 100.0, 1.5, 3000.0, 100.0, 0.7] {
            let cache = job.open(share);
            assert!(job.disk_share() <= share * 1.2, "{}: {} at {share}", job.name, job.disk_share());
            let fetched = job.epoch(&cache).await;
            // A file loses whole chunks.
            let kept_share = if share < cached_share { share - 1.0 / 6.0 } else { cached_share };
            assert!(fetched <= 1.0 - kept_share + 2.0 * TOLERANCE, "{}: fetched {fetched} at {share}", job.name);
            cached_share = share.min(1.0);
            job.expect_epoch(&cache, cached_share, &format!("at {share}")).await;
            close(cache).await;
        }
    }
}

/// Gives the job the directory that a kill would leave now.
fn copy_directory(job: &mut Job) -> tempfile::TempDir {
    fn copy(from: &Path, to: &Path) {
        std::fs::create_dir_all(to).expect("creates");
        for entry in std::fs::read_dir(from).expect("lists").map(|entry| entry.expect("entry")) {
            let (from, to) = (entry.path(), to.join(entry.file_name()));
            if from.is_dir() {
                copy(&from, &to);
            } else {
                std::fs::copy(from, to).expect("copies");
            }
        }
    }
    let old = std::mem::replace(&mut job.dir, tempfile::tempdir().expect("directory"));
    copy(old.path(), job.dir.path());
    old
}

#[tokio::test]
async fn a_close_that_misses_its_deadline_keeps_what_was_written() {
    let mut job = Job::new(StoreKind::Files, SampleKind::Members, 1);
    let cache = job.open(0.5);
    job.epoch(&cache).await;
    let _slow_write = cache.shared.write_permit(1).await;
    tokio::time::timeout(Duration::from_secs(1), cache.close()).await.expect_err("waits for the write");
    let _old = copy_directory(&mut job);
    job.expect_epoch(&job.open(0.5), 0.5, "after the deadline").await;
}

#[tokio::test]
async fn what_fits_a_smaller_limit_survives_a_kill() {
    let mut job = Job::new(StoreKind::Files, SampleKind::Members, 1);
    let cache = job.open(0.9);
    job.epoch(&cache).await;
    close(cache).await;
    let _killed = job.open(0.7);
    let _old = copy_directory(&mut job);
    let fetched = job.epoch(&job.open(0.7)).await;
    assert!(fetched < 0.6, "fetched {fetched}");
}

#[tokio::test]
async fn a_model_that_was_read_once_does_not_keep_the_dataset_out() {
    for mut job in jobs(&ALL_KINDS) {
        let cache = job.open(1.1);
        load_model(&cache, 1.0).await;
        job.epoch(&cache).await;
        job.expect_epoch(&cache, 1.0, "after a model").await;
    }
}

#[tokio::test]
async fn damage_costs_only_one_fetch() {
    for mut job in jobs(&ALL_KINDS) {
        let cache = job.open(2.0);
        job.epoch(&cache).await;
        close(cache).await;
        let path = job.content_files().swap_remove(0);
        let file = std::fs::File::options().write(true).open(path).expect("opens");
        file.write_all_at(&[0; 50_000], 100_000).expect("damaged");

        let cache = job.open(2.0);
        let fetched = job.epoch(&cache).await;
        assert!((0.005..0.25).contains(&fetched), "{}: fetched {fetched}", job.name);
        job.epoch(&cache).await;
        assert_eq!(job.epoch(&cache).await, 0.0, "{}", job.name);
    }
}

#[tokio::test]
async fn warmth_is_what_the_store_has() {
    for mut job in jobs(&[SampleKind::Files]) {
        let files = Dataset::new(job.samples.iter().map(|(file, _)| *file).collect()).expect("a dataset");
        let cache = job.open(1.2);
        let _prefetcher = Prefetcher::start(cache.clone(), Arc::new(WarmedFiles));
        // Only pages are shared with other processes.
        let other = if job.store == StoreKind::Pages { job.open(1.2) } else { cache.clone() };
        for _ in 0..2 {
            let warming = cache.warm(&files, None);
            warming.ended().await;
            assert!(warming.warmth().is_complete() && other.warmth(&files, None).is_complete(), "{}", job.name);
            drop(warming);

            load_model(&other, 0.9).await;
            let coverage = cache.warmth(&files, None);
            assert!(coverage.cached_bytes < coverage.bytes / 2, "{}: {coverage:?}", job.name);
        }
        cache.warm(&files, None).ended().await;
        assert_eq!(job.epoch(&cache).await, 0.0, "{}", job.name);
    }
}

#[tokio::test]
async fn a_killed_process_leaves_the_parts_of_its_last_close_and_no_others() {
    let mut job = Job::new(StoreKind::Files, SampleKind::Members, 1);
    let cache = job.open(0.3);
    job.epoch(&cache).await;
    close(cache).await;
    let index = std::fs::read(job.dir.path().join("index")).expect("reads");
    let cache = job.open(0.8);
    job.epoch(&cache).await;
    close(cache).await;

    std::fs::write(job.dir.path().join("index"), index).expect("writes");
    let cache = job.open(0.3);
    assert!(job.disk_share() <= 0.35, "{}", job.disk_share());
    job.expect_epoch(&cache, 0.3, "after a kill").await;
}
