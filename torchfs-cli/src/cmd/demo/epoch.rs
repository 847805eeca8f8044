//! One epoch: several threads read every file once in random order and compare it with the hashes of the source.

use super::access::DatasetAccess;
use super::dataset::{DemoDataset, FileEntry, PIECE_BYTES};
use super::{DATASET_PATH, STORES_STOPPED};
use crate::args::GlobalArgs;
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::counted;
use crate::progress::ProgressDisplay;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use torchfs_core::traffic::TrafficStats;
use torchfs_core::{Client, EpochOrder, Error, ErrorKind, PathList, Result};
use torchfs_local::LocalCluster;
use torchfs_protocol::integrity::ShardHash;
use torchfs_transfer::Progress;

/// Number of reader threads, like the workers of a data loader.
const READERS: usize = 8;

/// Nodes fail after 1 / `FAILURE_AFTER` of the files, so that most of the epoch runs without them.
const FAILURE_AFTER: usize = 50;

/// What happens in an epoch besides the reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochKind {
    Unannounced,
    Announced,
    /// Announced, and two storage nodes and the metadata leader are stopped.
    WithFailures,
}

/// The result of an epoch.
#[derive(Debug)]
pub struct EpochResult {
    /// With the time to announce the order.
    pub seconds: f64,
    /// Files that are equal to the source.
    pub verified: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The longest time for the open or one read of a file.
    pub longest_wait: Duration,
    /// `None` without TorchFS.
    pub traffic: Option<TrafficStats>,
    /// The stopped nodes, and when they were stopped.
    pub stopped: Option<String>,
    /// Files that could not be read or differ from the source.
    pub failed: Vec<Error>,
}

/// State shared by the reader threads.
#[derive(Debug)]
pub struct DemoEpoch {
    number: u64,
    order: Vec<FileEntry>,
    access: Arc<DatasetAccess>,
    stop: CancellationToken,
    next: AtomicUsize,
    progress: Arc<Progress>,
    longest_wait_us: AtomicU64,
    failure_due: Notify,
    failed: Mutex<Vec<Error>>,
}

impl DemoEpoch {
    /// Creates an epoch with its own random order of all files.
    pub fn new(
        number: u64,
        dataset: &DemoDataset,
        access: Arc<DatasetAccess>,
        stop: &CancellationToken,
    ) -> Arc<DemoEpoch> {
        let mut order = dataset.files.clone();
        order.shuffle(&mut StdRng::seed_from_u64(number));
        let progress = Arc::new(Progress::default());
        progress.files_total.store(order.len() as u64, Relaxed);
        progress.bytes_total.store(dataset.bytes, Relaxed);
        Arc::new(DemoEpoch {
            number,
            order,
            access,
            stop: stop.clone(),
            next: AtomicUsize::new(0),
            progress,
            longest_wait_us: AtomicU64::new(0),
            failure_due: Notify::new(),
            failed: Mutex::default(),
        })
    }

    /// Reads all files.
    pub async fn run(
        self: Arc<Self>,
        global: &GlobalArgs,
        cluster: &LocalCluster,
        kind: EpochKind,
    ) -> CommandResult<EpochResult> {
        let leader = cluster.leader().await?;
        let bar = ProgressDisplay::start(&self.name(), self.progress.clone(), global);
        let client = self.access.client();
        let (before, started) = (client.map(Client::traffic), Instant::now());
        if let Some(client) = client.filter(|_| kind != EpochKind::Unannounced) {
            self.stop
                .run_until_cancelled(self.announce(client))
                .await
                .ok_or_else(|| CommandError::silent(Exit::Interrupted))??;
        }
        let mut readers = JoinSet::new();
        for _ in 0..READERS {
            let epoch = self.clone();
            readers.spawn_blocking(move || epoch.read_files());
        }
        let stopped = if kind == EpochKind::WithFailures { Some(self.fail_nodes(cluster, leader).await) } else { None };
        while readers.join_next().await.is_some() {}
        let seconds = started.elapsed().as_secs_f64();
        drop(bar);
        if self.stop.is_cancelled() {
            return Err(CommandError::silent(Exit::Interrupted));
        }
        Ok(EpochResult {
            seconds,
            verified: self.progress.files.load(Relaxed),
            bytes: self.progress.bytes.load(Relaxed),
            longest_wait: Duration::from_micros(self.longest_wait_us.load(Relaxed)),
            traffic: client.zip(before).map(|(client, before)| client.traffic().since(&before)),
            stopped: stopped.transpose()?,
            failed: std::mem::take(&mut self.failed.lock()),
        })
    }

    fn name(&self) -> String {
        if self.access.client().is_some() { format!("epoch {}", self.number) } else { "local disk".to_owned() }
    }

    async fn announce(&self, client: &Client) -> CommandResult {
        let path = |file: &FileEntry| Path::new(DATASET_PATH).join(&file.path).into_os_string().into_vec();
        let paths: PathList = self.order.iter().map(path).collect();
        client.announce(EpochOrder::paths(self.number, paths).with_workers(READERS, 1)).await?;
        Ok(())
    }

    async fn fail_nodes(&self, cluster: &LocalCluster, leader: usize) -> CommandResult<String> {
        self.failure_due.notified().await;
        for store in STORES_STOPPED {
            cluster.stop_store(store)?;
        }
        cluster.stop_meta(leader)?;
        let read = counted(self.progress.files.load(Relaxed), "file", "files");
        let [first, second] = STORES_STOPPED;
        Ok(format!("store-{first}, store-{second} and the leader meta-{leader}, after {read} of epoch {}", self.number))
    }

    /// A reader thread: takes the next file until there are none.
    fn read_files(&self) {
        let mut buffer = vec![0; PIECE_BYTES];
        loop {
            let at = self.next.fetch_add(1, Relaxed);
            // Also when stopping, because `fail_nodes` waits for this.
            if at >= self.order.len() / FAILURE_AFTER {
                self.failure_due.notify_one();
            }
            let Some(file) = self.order.get(at).filter(|_| !self.stop.is_cancelled()) else {
                return self.failure_due.notify_one();
            };
            match self.compare(file, &mut buffer) {
                Ok(()) => {
                    self.progress.files.fetch_add(1, Relaxed);
                }
                Err(error) => {
                    let failure = error.context(format!("{}: {}", self.name(), file.path.display()));
                    self.failed.lock().push(failure);
                }
            }
        }
    }

    fn compare(&self, file: &FileEntry, buffer: &mut [u8]) -> Result<()> {
        let mut reader = self.timed(|| self.access.reader(&file.path))?;
        for (number, expected) in file.hashes.iter().enumerate().take_while(|_| !self.stop.is_cancelled()) {
            let read = self.timed(|| reader.read(buffer))?;
            if ShardHash::of(&buffer[..read]) != *expected {
                let message = format!("differs from the source in the MiB at {}", number * PIECE_BYTES);
                return Err(Error::new(ErrorKind::Corrupt, message));
            }
            self.progress.bytes.fetch_add(read as u64, Relaxed);
        }
        Ok(())
    }

    fn timed<T>(&self, wait: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = wait();
        self.longest_wait_us.fetch_max(began.elapsed().as_micros() as u64, Relaxed);
        result
    }
}
