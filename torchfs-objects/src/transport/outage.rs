//! [`OutageWatch`]: ends the reads that a program waits for when their server has stopped delivering.
//!
//! Caches and the kernel repeat a failed read. All repetitions together end within a minute.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use torchfs_protocol::{Error, ErrorKind, Result};

/// An outage begins when a read has waited so long, and the server has delivered nothing to any read.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// It ends with the next byte. After this time, reads have their full retry timeout again.
const OUTAGE_MAX: Duration = Duration::from_secs(20);
/// How long a read tries during an outage.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct OutageWatch(Mutex<OutageState>);

#[derive(Debug, Default)]
struct OutageState {
    progress_at: Option<Instant>,
    outage_since: Option<Instant>,
    /// Why the latest attempt has failed.
    cause: Option<Error>,
    /// The end of a pause that the server has asked for.
    paused_until: Option<Instant>,
}

impl OutageWatch {
    pub(crate) fn record_progress(&self) {
        *self.0.lock() = OutageState { progress_at: Some(Instant::now()), ..OutageState::default() };
    }

    /// `pause` is the server's `Retry-After`, which does not count as silence.
    pub(crate) fn record_failure(&self, cause: &Error, pause: Option<Duration>) {
        let mut state = self.0.lock();
        state.cause = Some(cause.clone());
        state.paused_until = state.paused_until.max(pause.and_then(|pause| Instant::now().checked_add(pause)));
    }

    /// Runs `read` until it ends. The outer error says that the server is out of order.
    pub(crate) async fn watch<T>(&self, read: impl Future<Output = Result<T>>) -> Result<Result<T>> {
        let (start, mut read) = (Instant::now(), std::pin::pin!(read));
        let mut wait = ATTEMPT_MAX;
        loop {
            match timeout(wait, &mut read).await {
                Ok(Err(error)) if error.kind().is_transient() => {
                    self.0.lock().check(start, None);
                    return Ok(Err(error));
                }
                Ok(answer) => {
                    self.record_progress();
                    return Ok(answer);
                }
                Err(_) => wait = Duration::from_secs(1),
            }
            let mut state = self.0.lock();
            let paused_until = state.paused_until;
            if state.check(start, paused_until) {
                let what = format!("the server has delivered nothing for {} s", SILENCE_MAX.as_secs());
                let silent = || Error::new(ErrorKind::Timeout, &what);
                return Err(state.cause.clone().map_or_else(silent, |cause| cause.context(&what)));
            }
        }
    }
}

impl OutageState {
    /// Whether there is an outage. A read that has waited in vain since `start`, and since a pause, begins one.
    fn check(&mut self, start: Instant, paused_until: Option<Instant>) -> bool {
        self.outage_since.take_if(|since| since.elapsed() >= OUTAGE_MAX);
        let silent_since = self.progress_at.max(paused_until).map_or(start, |at| at.max(start));
        if silent_since.elapsed() >= SILENCE_MAX {
            self.outage_since.get_or_insert_with(Instant::now);
        }
        self.outage_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use tokio::time::sleep;

    async fn answer_after(seconds: u64) -> Result<()> {
        sleep(Duration::from_secs(seconds)).await;
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_and_its_repetitions_fail_within_a_minute_with_the_cause() {
        let (watch, start) = (OutageWatch::default(), Instant::now());
        watch.record_failure(&Error::new(ErrorKind::Unavailable, "refused"), None);
        for _ in 0..6 {
            let error = watch.watch(pending::<Result<()>>()).await.unwrap_err();
            assert!(error.to_string().ends_with("nothing for 45 s: refused"), "{error}");
        }
        assert_eq!(start.elapsed().as_secs(), 55);
        assert!(watch.watch(answer_after(1)).await.is_ok());
        assert!(watch.watch(answer_after(40)).await.is_ok(), "an answer ends the outage");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_is_read_again_after_an_outage() {
        let watch = OutageWatch::default();
        let mut failures = 0;
        watch.watch(pending::<Result<()>>()).await.unwrap_err();
        while watch.watch(answer_after(5)).await.is_err() {
            failures += 1;
            assert!(failures <= 10);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn progress_and_requested_pauses_are_no_outage() {
        let watch = OutageWatch::default();
        let slow = async {
            for _ in 0..5 {
                answer_after(40).await?;
                watch.record_progress();
            }
            watch.record_failure(&Error::new(ErrorKind::Unavailable, "busy"), Some(Duration::from_secs(300)));
            answer_after(310).await
        };
        assert!(watch.watch(slow).await.is_ok());
    }
}
