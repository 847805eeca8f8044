//! [`Prefetcher`]: fetches the next files, and files to warm, into a cache. It fetches in batches, from any
//! [`BatchSource`].
//!
//! The cache decides what to fetch, and the source decides how. No operation waits for the prefetcher: if it cannot
//! fetch a file, the reader of the file does.

use super::{BatchLimits, Cache, PendingFetch};
use async_trait::async_trait;
use std::fmt::Debug;
use std::sync::Arc;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::serial::serial_task;

/// Most files in a batch: about forty per node of a small cluster.
const BATCH_FILES_MAX: usize = 256;

/// Most bytes in a batch. A larger file is a batch by itself.
const BATCH_BYTES_MAX: u64 = 16 << 20;

/// Batches in flight with the smallest window: while one is written to the disk, the next is on the network.
const BATCHES_MIN: u64 = 2;

/// How far ahead of the reader files are fetched, if the cache is large enough: some tenths of a second of a fast
/// network.
const AHEAD_BYTES_MAX: u64 = 256 << 20;

/// The source of prefetched files. It gets many at a time, so that one request can return several.
///
/// # Contract for implementors
/// Readers wait for these files. Deliver each file as soon as it arrives, and give every wait a deadline. If a file is
/// dropped, its readers fetch it, and get the error if that fails.
#[async_trait]
pub trait BatchSource: Debug + Send + Sync + 'static {
    /// Delivers the files of a batch: see [`PendingFetch::deliver`] and [`PendingFetch::deliver_from`].
    async fn fetch_batch(&self, batch: Vec<PendingFetch>);

    /// Bytes in flight that keep the source busy. The prefetcher starts more batches for a larger window.
    fn window_bytes(&self) -> u64 {
        (BATCHES_MIN + 1) * BATCH_BYTES_MAX
    }
}

/// Prefetches files while it exists.
#[derive(Debug)]
pub struct Prefetcher {
    _task: AbortOnDropHandle<()>,
}

impl Prefetcher {
    /// Starts to prefetch for this cache. Each cache needs one prefetcher.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    #[must_use = "it ends when it is dropped"]
    pub fn start(cache: Cache, source: Arc<dyn BatchSource>) -> Prefetcher {
        let task = serial_task("prefetcher".to_owned(), run(cache, source));
        Prefetcher { _task: AbortOnDropHandle::new(tokio::spawn(task)) }
    }
}

async fn run(cache: Cache, source: Arc<dyn BatchSource>) {
    let limits = BatchLimits { files: BATCH_FILES_MAX, bytes: BATCH_BYTES_MAX, ahead_bytes: AHEAD_BYTES_MAX };
    let mut batches = JoinSet::new();
    let batches_max = || (source.window_bytes() / BATCH_BYTES_MAX).max(BATCHES_MIN) as usize;
    loop {
        while batches.len() >= batches_max() {
            batches.join_next().await;
        }
        let mut batch = cache.reserve_prefetches(limits).await;
        // Warming leaves one batch to announced orders, so that they do not have to wait for it.
        if batch.is_empty() && batches.len() + 1 < batches_max() {
            batch = cache.start_warm_fetches(limits).await;
        }
        if batch.is_empty() {
            let is_warming = !batches.is_empty() && cache.is_warming();
            tokio::select! {
                () = cache.wait_for_work() => {}
                Some(_) = batches.join_next(), if is_warming => {}
            }
            continue;
        }
        let source = source.clone();
        let shared = cache.shared.clone();
        // Readers wait for the batch, so its fetch does not wait until the evicted files are deleted.
        batches.spawn(async move { tokio::join!(shared.remove_evicted(), source.fetch_batch(batch)) });
    }
}
