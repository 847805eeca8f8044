//! [`TaskWindow`]: the transfers of objects that are in progress, limited by their memory. [`FailureStreak`] ends a copy
//! whose server has stopped working.

use crate::tasks::joined;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::{Error, Result};

/// Content of all transfers in progress.
const WINDOW_BYTES: u64 = 256 << 20;

/// What a file counts at least. It allows 1,024 files, which is more than a server gets requests at a time.
pub const FILE_BYTES_MIN: u64 = WINDOW_BYTES / 1024;

/// Room in the window for small files that are read from the cluster together: up to 64 files.
pub const GROUP_BYTES: u64 = 64 * FILE_BYTES_MIN;

/// What a file counts at most, because a large one is transferred in parts.
const FILE_BYTES_MAX: u64 = WINDOW_BYTES / 2;

/// After this many failures in a row, the server counts as unavailable. Each has been retried already.
const FAILURES_MAX: u32 = 8;

/// Queries of extended attributes that are in flight. This overlaps round trips without delaying other clients.
pub const QUERIES_MAX: usize = 32;

/// Running tasks. They are aborted when it is dropped.
pub struct TaskWindow<T> {
    ordered: FuturesOrdered<AbortOnDropHandle<(u64, T)>>,
    unordered: JoinSet<(u64, T)>,
    bytes: u64,
}

impl<T: Send + 'static> TaskWindow<T> {
    pub fn new() -> Self {
        TaskWindow { ordered: FuturesOrdered::new(), unordered: JoinSet::new(), bytes: 0 }
    }

    /// Starts a task whose result is returned after those of the earlier ordered tasks.
    pub fn spawn_ordered(&mut self, bytes: u64, task: impl Future<Output = T> + Send + 'static) {
        let task = self.counted(bytes, task);
        self.ordered.push_back(AbortOnDropHandle::new(tokio::spawn(task)));
    }

    /// Starts a task that delays no other result.
    pub fn spawn(&mut self, bytes: u64, task: impl Future<Output = T> + Send + 'static) {
        let task = self.counted(bytes, task);
        self.unordered.spawn(task);
    }

    fn counted<F: Future<Output = T>>(&mut self, bytes: u64, task: F) -> impl Future<Output = (u64, T)> + use<F, T> {
        let bytes = bytes.clamp(FILE_BYTES_MIN, FILE_BYTES_MAX);
        self.bytes += bytes;
        task.map(move |result| (bytes, result))
    }

    /// Returns a result that is ready. Waits for one only while there is no room for another task.
    /// Fails with `Cancelled` if the runtime shuts down.
    pub async fn next_due(&mut self) -> Result<Option<T>> {
        if self.bytes >= WINDOW_BYTES { self.next().await } else { self.next().now_or_never().unwrap_or(Ok(None)) }
    }

    /// Waits for the next result. `None` says that no task is left. Fails with `Cancelled` if the runtime shuts down.
    pub async fn next(&mut self) -> Result<Option<T>> {
        let done = tokio::select! {
            Some(done) = self.ordered.next() => done,
            Some(done) = self.unordered.join_next() => done,
            else => return Ok(None),
        };
        let (bytes, result) = joined(done)?;
        self.bytes -= bytes;
        Ok(Some(result))
    }
}

/// Counts the failures since the last success.
#[derive(Debug, Default)]
pub struct FailureStreak(u32);

impl FailureStreak {
    pub fn reset(&mut self) {
        self.0 = 0;
    }

    /// Counts a failure that is not the fault of one file. Fails if there were too many failures in a row.
    pub fn count(&mut self, error: &Error) -> Result<()> {
        self.0 += 1;
        if self.0 >= FAILURES_MAX { Err(error.clone()) } else { Ok(()) }
    }
}
