//! Epochs of training with a cache that holds a quarter of the files. Files are cached before they are opened, with the
//! fewest possible storage requests and no metadata requests. Only messages and the work on a file take time.

use crate::cluster::{TIMEOUT, TestCluster, content};
use crate::seeded::scenario_with_real_files;
use futures::TryStreamExt;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use torchfs_core::cache::{Cache, CacheBuilder, EpochStats};
use torchfs_core::layout::Profile;
use torchfs_core::policy::eviction::EvictionKind;
use torchfs_core::policy::prefetch::Prefetch;
use torchfs_core::{Client, EpochOrder, InodeId};
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::Name;
use torchfs_transfer::put_tree;

const DIRECTORIES: usize = 3;

/// Time that training spends on each file.
const WORK: Duration = Duration::from_millis(2);

/// Time between an announcement and the first read, in which the first batch arrives.
const LOADER_START: Duration = Duration::from_millis(50);

/// A cluster with files below `/data`, which are numbered in the order of their paths.
struct Dataset {
    cluster: TestCluster,
    files: usize,
    file_bytes: usize,
    /// Each file begins at its number.
    bytes: bytes::Bytes,
}

impl Dataset {
    async fn put(profile: Profile, files: usize, file_bytes: usize) -> Dataset {
        let cluster = TestCluster::with_storage(1, profile, MetaSettings::default()).await;
        let dataset = Dataset { cluster, files, file_bytes, bytes: content(0, files + file_bytes) };
        let source = dataset.cluster.directory.path().join("source");
        for file in 0..files {
            let directory = source.join(format!("class{}", file * DIRECTORIES / files));
            std::fs::create_dir_all(&directory).expect("creates");
            std::fs::write(directory.join(name(file)), dataset.content(file)).expect("writes");
        }
        let client = dataset.cluster.file_client().await;
        // The thread that lists the source waits for the uploads, and a paused clock would wait for that thread.
        tokio::time::resume();
        put_tree(&client, &source, "/data", Default::default()).await.expect("puts");
        tokio::time::pause();
        dataset.cluster.wait_for_stores().await;
        dataset
    }

    fn content(&self, file: usize) -> &[u8] {
        &self.bytes[file..][..self.file_bytes]
    }

    fn total_bytes(&self) -> u64 {
        (self.files * self.file_bytes) as u64
    }

    fn shuffled(&self, epoch: u64) -> Vec<u32> {
        let mut order: Vec<u32> = (0..self.files as u32).collect();
        order.shuffle(&mut StdRng::seed_from_u64(epoch));
        order
    }

    /// Connects a client with a cache of its own, and waits for its lease.
    async fn trainer(&self, configure: impl FnOnce(CacheBuilder) -> CacheBuilder) -> Trainer<'_> {
        let directory = tempfile::tempdir_in(self.cluster.directory.path()).expect("a directory").keep();
        let cache = configure(Cache::builder(directory).max_bytes(self.total_bytes() / 4));
        let client = self.cluster.client_builder().cache(cache).connect().await.expect("connects");
        client.namespace().cache_metadata().await;
        sleep(Duration::from_secs(1)).await;
        let mut directories = Vec::new();
        for directory in 0..DIRECTORIES {
            directories.push(client.stat(format!("/data/class{directory}")).await.expect("exists").ino);
        }
        Trainer { dataset: self, client, directories }
    }
}

fn name(file: usize) -> String {
    format!("image{file:06}")
}

/// A client that reads like a mount: it looks names up and opens files by inode.
struct Trainer<'a> {
    dataset: &'a Dataset,
    client: Client,
    directories: Vec<InodeId>,
}

/// What the reads of one epoch cost.
#[derive(Debug)]
struct EpochCounts {
    hits: u64,
    misses: u64,
    storage_bytes: u64,
    metadata_requests: u64,
    storage_requests: u64,
}

impl Trainer<'_> {
    /// Lists like torchvision's `ImageFolder`: the directories in order.
    async fn list(&self) {
        for directory in 0..DIRECTORIES {
            let entries: Vec<_> =
                self.client.read_dir(format!("/data/class{directory}")).try_collect().await.expect("lists");
            assert_eq!(entries.len(), self.dataset.files / DIRECTORIES);
        }
    }

    async fn read(&self, file: usize) {
        let directory = self.directories[file * DIRECTORIES / self.dataset.files];
        let attr = self.client.meta().lookup(directory, Name::new(&*name(file)).expect("a name")).await;
        let open = self.client.open_inode(attr.expect("exists").ino).await.expect("opens");
        open.begin_reading();
        let bytes = open.read_at(0, self.dataset.file_bytes + 1).await.expect("reads");
        assert!(bytes == self.dataset.content(file), "file {file} has other bytes");
    }

    /// Reads files, after announcing them if the epoch has a number.
    async fn read_epoch(&self, epoch: Option<u64>, order: &[u32]) -> EpochCounts {
        let before = self.counts();
        if let Some(epoch) = epoch {
            let announced = self.client.announce(EpochOrder::indices(epoch, "/data", order.to_vec())).await;
            let announced = announced.expect("announces");
            assert_eq!((announced.entries, announced.unknown), (order.len() as u64, 0));
            sleep(LOADER_START).await;
        }
        for &file in order {
            sleep(WORK).await;
            timeout(TIMEOUT, self.read(file as usize)).await.expect("every read ends");
        }
        let last = self.client.epochs().expect("a cache").pop().expect("the epoch is counted");
        assert_eq!((last.epoch, last.opens), (epoch, last.hits + last.late + last.misses));
        assert!(epoch.is_none() || last.opens == order.len() as u64, "{last:?}");
        let after = self.counts();
        EpochCounts {
            hits: after.hits - before.hits,
            misses: after.misses - before.misses,
            storage_bytes: after.storage_bytes - before.storage_bytes,
            metadata_requests: after.metadata_requests - before.metadata_requests,
            storage_requests: after.storage_requests - before.storage_requests,
        }
    }

    /// The totals of all epochs.
    fn counts(&self) -> EpochCounts {
        let (epochs, requests) = (self.client.epochs().expect("a cache"), self.client.request_stats());
        let sum = |field: fn(&EpochStats) -> u64| epochs.iter().map(field).sum();
        EpochCounts {
            hits: sum(|epoch| epoch.hits),
            misses: sum(|epoch| epoch.misses),
            storage_bytes: sum(|epoch| epoch.storage_bytes),
            metadata_requests: requests.metadata_reads.requests,
            storage_requests: requests.storage_reads.requests,
        }
    }
}

async fn train_with_announced_orders(dataset: Dataset, storage_requests_max: u64) {
    let (trainer, files) = (dataset.trainer(|cache| cache).await, dataset.files as u64);
    let first = trainer.read_epoch(Some(0), &dataset.shuffled(0)).await;
    assert!(first.metadata_requests <= 20 * DIRECTORIES as u64, "a few requests for each directory: {first:?}");
    // A few files at the border may count for either epoch.
    let bytes_max = dataset.total_bytes() * 3 / 4 * 101 / 100 + 4 * dataset.file_bytes as u64;
    let mut hits = 0;
    for number in 1..3 {
        let epoch = trainer.read_epoch(Some(number), &dataset.shuffled(number)).await;
        println!("{epoch:?}");
        hits += epoch.hits;
        assert_eq!(epoch.misses, 0, "{epoch:?}");
        assert!(epoch.storage_bytes <= bytes_max, "a quarter stays in the cache: {epoch:?}");
        assert!(epoch.metadata_requests == 0 && epoch.storage_requests <= storage_requests_max, "{epoch:?}");
    }
    assert!(hits * 100 >= 99 * 2 * files, "files are late: {hits} hits in two epochs of {files}");
}

fn small_profile() -> Profile {
    Profile::new(2, 1).expect("a profile")
}

#[test]
#[ignore = "long tier"]
fn announced_epochs_hit_fetch_the_least_and_ask_metadata_nothing() {
    scenario_with_real_files(async {
        // So few files that each node holds only one or two of each prefetch batch.
        train_with_announced_orders(Dataset::put(Profile::DEFAULT, 400, 64 << 10).await, 400).await;
    });
}

#[test]
#[ignore = "long tier"]
fn small_files_of_an_announced_epoch_are_fetched_many_at_a_time() {
    scenario_with_real_files(async {
        // A batch is a share of the cache, so the number of requests does not grow with the number of files.
        train_with_announced_orders(Dataset::put(small_profile(), 3000, 8 << 10).await, 300).await;
    });
}

#[test]
#[ignore = "long tier"]
fn a_reader_in_the_order_of_the_listing_finds_its_files_there() {
    scenario_with_real_files(async {
        let dataset = Dataset::put(small_profile(), 900, 8 << 10).await;
        let order: Vec<u32> = (0..dataset.files as u32).collect();
        let sequential =
            dataset.trainer(|cache| cache.eviction(EvictionKind::Fifo).prefetch(Prefetch::Sequential)).await;
        // With the default policies, a quarter stays in the cache once the order has repeated.
        for (trainer, percents_fetched) in
            [(sequential, [101; 3]), (dataset.trainer(|cache| cache).await, [101, 101, 78])]
        {
            trainer.list().await;
            for percent in percents_fetched {
                let epoch = trainer.read_epoch(None, &order).await;
                println!("{epoch:?}");
                assert!(epoch.hits * 100 >= 98 * order.len() as u64, "files are late: {epoch:?}");
                assert!(epoch.misses * 100 <= order.len() as u64, "{epoch:?}");
                assert!(epoch.storage_bytes * 100 <= percent * dataset.total_bytes(), "{epoch:?}");
            }
        }
    });
}

#[test]
#[ignore = "long tier"]
fn a_reader_in_no_order_costs_no_more_than_without_prefetch() {
    scenario_with_real_files(async {
        let dataset = Dataset::put(small_profile(), 450, 8 << 10).await;
        let train = async |prefetch| {
            let trainer = dataset.trainer(|cache| cache.prefetch(prefetch)).await;
            trainer.list().await;
            for epoch in 0..2 {
                trainer.read_epoch(None, &dataset.shuffled(epoch)).await;
            }
            (trainer.counts(), trainer.client.cache_stats().expect("a cache").ahead_files)
        };
        let ((none, nothing), (auto, ahead)) = (train(Prefetch::None).await, train(Prefetch::Auto).await);
        assert_eq!(nothing, 0);
        assert!(
            auto.storage_bytes * 100 <= none.storage_bytes * 101,
            "{auto:?}, {ahead} files ahead; without {none:?}"
        );
        let opens = 2 * dataset.files as u64;
        assert!(auto.misses <= none.misses + opens / 100, "{auto:?} {none:?}");
        assert!(none.hits > 0 && auto.hits + auto.misses <= opens, "{auto:?} {none:?}");
    });
}
