//! [`RetryTimeout`]: how long the operations of a client wait while the cluster does not answer.
//!
//! Only failures that can end by themselves are retried: nodes that do not answer. A full disk, lost data or a refusal
//! is returned at once.

use crate::backoff::Backoff;
use crate::error::{Error, ErrorKind, Result};
use crate::holder_waits::{HolderWaits, blocking_holder};
use crate::waits::{WaitCause, waiting_for};
use parking_lot::{Mutex, MutexGuard};
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Maximum pause after the first attempt. Each attempt has its own deadline.
const PAUSE_MIN: Duration = Duration::from_millis(200);

/// Maximum pause between two attempts, so that operations continue soon after an outage.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Limits how long operations wait. Clones share their state. By default, each request fails at its own deadline.
#[derive(Clone, Debug, Default)]
pub struct RetryTimeout {
    limit: Arc<OnceLock<Duration>>,
    ended: CancellationToken,
    storage: Arc<Mutex<StorageOutage>>,
    holders: Arc<Mutex<HolderWaits>>,
}

/// The operations that wait for storage nodes.
#[derive(Debug, Default)]
struct StorageOutage {
    waiting: usize,
    since: Option<Instant>,
}

/// An operation that waits for storage nodes.
#[derive(Debug)]
struct StorageWait(Arc<Mutex<StorageOutage>>);

impl RetryTimeout {
    /// Operations fail after `limit`. With [`Duration::MAX`] they wait until the cluster answers.
    pub fn new(limit: Duration) -> Self {
        RetryTimeout { limit: Arc::new(limit.into()), ..RetryTimeout::default() }
    }

    /// The limit for whole operations, if there is one.
    pub fn limit(&self) -> Option<Duration> {
        self.limit.get().copied()
    }

    /// Gives later operations this limit, unless there is one.
    pub fn default_to(&self, limit: Duration) {
        self.limit.get_or_init(|| limit);
    }

    /// Ends all waiting, now and in future. Operations then fail if the cluster does not answer at once.
    pub fn end(&self) {
        self.ended.cancel();
    }

    /// How long operations have been waiting for storage nodes; `None` if none waits.
    pub fn storage_outage(&self) -> Option<Duration> {
        lock(&self.storage).since.map(|since| since.elapsed())
    }

    /// The holder of a delegation for which operations wait, and for how long they have.
    pub fn awaited_holder(&self) -> Option<(String, Duration)> {
        self.holders.lock().longest()
    }

    /// Records an error after which a request is repeated. Returns the holder of a delegation, if it waits for one.
    pub(crate) fn note_refusal(&self, error: &Error) -> Option<String> {
        let holder = blocking_holder(error)?;
        // Without a limit, the caller gets the error soon.
        if self.limit().is_some() && self.holders.lock().note(&holder) {
            tracing::warn!("operations wait until {holder} has stored its changes (write-back)");
        }
        Some(holder)
    }

    /// Records that a request which waited for this holder has its answer.
    pub(crate) fn end_wait_for(&self, holder: &str) {
        let waited = self.holders.lock().end(holder);
        waited.inspect(|time| tracing::warn!("operations no longer wait for {holder}, after {} s", time.as_secs()));
    }

    /// Why an operation has not succeeded within `limit`.
    fn timeout_error(&self, cause: WaitCause, limit: Duration) -> Error {
        let seconds = limit.as_secs();
        let message = match self.awaited_holder().filter(|_| cause == WaitCause::Metadata) {
            Some((holder, _)) => format!("waited {seconds} s for {holder} to store its changes (write-back)"),
            None => format!("the cluster did not respond within {seconds} s"),
        };
        Error::new(ErrorKind::Timeout, message)
    }

    /// Whether an attempt that failed with this error is repeated.
    pub fn repeats_after(&self, error: &Error) -> bool {
        self.limit().is_some() && matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout)
    }

    /// Repeats `attempt` while it fails because the nodes of `cause` do not answer.
    /// Fails with the first other error, or with `Timeout` at the limit.
    pub async fn repeat<T, F>(&self, cause: WaitCause, attempt: impl Fn() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let Some(limit) = self.limit() else { return attempt().await };
        let repeated = async {
            let (mut outage, mut pauses) = (None, Backoff::new(PAUSE_MIN, PAUSE_MAX));
            loop {
                match attempt().await {
                    Err(error) if self.repeats_after(&error) => {
                        if cause == WaitCause::Storage && outage.is_none() {
                            outage = Some(StorageWait::begin(&self.storage, &error));
                        }
                    }
                    done => return done,
                }
                waiting_for(cause, sleep(pauses.next_pause())).await;
            }
        };
        tokio::select! {
            biased;
            done = repeated => done,
            () = self.ended.cancelled() => Err(Error::new(ErrorKind::Unavailable, "the cluster does not respond")),
            () = sleep(limit) => Err(self.timeout_error(cause, limit)),
        }
    }
}

impl StorageWait {
    fn begin(outage: &Arc<Mutex<StorageOutage>>, error: &Error) -> Self {
        let mut state = lock(outage);
        if state.waiting == 0 {
            state.since = Some(Instant::now());
            tracing::warn!("reads and writes wait for the cluster: {error}");
        }
        state.waiting += 1;
        StorageWait(outage.clone())
    }
}

impl Drop for StorageWait {
    fn drop(&mut self) {
        let mut state = lock(&self.0);
        state.waiting -= 1;
        if state.waiting == 0
            && let Some(since) = state.since.take()
        {
            tracing::warn!("the cluster serves reads and writes again, after {} s", since.elapsed().as_secs());
        }
    }
}

fn lock(outage: &Mutex<StorageOutage>) -> MutexGuard<'_, StorageOutage> {
    outage.lock()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};

    /// Fails this many times with this kind, then succeeds.
    fn failing(kind: ErrorKind, times: u32) -> impl Fn() -> std::future::Ready<Result<u32>> {
        let attempts = AtomicU32::new(0);
        move || {
            let attempt = attempts.fetch_add(1, Ordering::Relaxed);
            std::future::ready(if attempt < times { Err(Error::new(kind, "no")) } else { Ok(attempt) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_outages_are_waited_out_and_only_as_long_as_wanted() {
        let hard = RetryTimeout::new(Duration::MAX);
        let began = Instant::now();
        assert_eq!(
            hard.repeat(WaitCause::Storage, failing(ErrorKind::Unavailable, 10_000)).await.expect("in the end"),
            10_000
        );
        assert!((5_000 * PAUSE_MAX - PAUSE_MAX..=10_000 * PAUSE_MAX).contains(&began.elapsed()));
        for kind in [ErrorKind::NoSpace, ErrorKind::DataLoss, ErrorKind::Stale, ErrorKind::NotFound] {
            assert_eq!(hard.repeat(WaitCause::Storage, failing(kind, 1)).await.expect_err("at once").kind(), kind);
        }
        let soft = RetryTimeout::new(Duration::from_secs(5));
        let began = Instant::now();
        soft.repeat(WaitCause::Storage, failing(ErrorKind::Timeout, u32::MAX)).await.expect_err("time is up");
        assert_eq!(began.elapsed(), Duration::from_secs(5));
        let default = RetryTimeout::default();
        assert_eq!(
            default.repeat(WaitCause::Storage, failing(ErrorKind::Timeout, 1)).await.expect_err("once").kind(),
            ErrorKind::Timeout
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_lasts_as_long_as_something_waits() {
        let retry_timeout = RetryTimeout::new(Duration::MAX);
        let waits = || Box::pin(retry_timeout.repeat(WaitCause::Storage, failing(ErrorKind::Unavailable, u32::MAX)));
        let (mut one, mut other) = (waits(), waits());
        assert_eq!(retry_timeout.storage_outage(), None);
        assert!(futures::poll!(&mut one).is_pending());
        sleep(Duration::from_secs(7)).await;
        assert!(futures::poll!(&mut other).is_pending());
        drop(one);
        assert_eq!(retry_timeout.storage_outage(), Some(Duration::from_secs(7)));
        retry_timeout.end();
        assert_eq!(other.await.expect_err("ended").kind(), ErrorKind::Unavailable);
        assert_eq!(retry_timeout.storage_outage(), None);
    }
}
