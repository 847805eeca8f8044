//! [`Installation`]: waits for the installation of a snapshot as long as it makes progress.
//!
//! A large state takes longer than one request may. So the receiver answers the last chunk in time, and the sender
//! repeats that chunk until the snapshot is installed.

use futures::future::{BoxFuture, FutureExt, Shared};
use std::time::Duration;
use tokio::time::timeout;
use torchfs_protocol::{Error, ErrorKind, Result};

/// How long one request waits. It is less than the sender's deadline.
const WAIT: Duration = Duration::from_secs(240);

/// The work after the last chunk of a transfer. Clones wait for the same work.
#[derive(Clone, Debug)]
pub(super) struct Installation<T>(Shared<BoxFuture<'static, Result<T>>>);

impl<T: Clone> Installation<T> {
    pub(super) fn new(work: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        Installation(work.boxed().shared())
    }

    /// Returns the result, or `None` if the work continues. `progress` returns a number that the work increases.
    pub(super) async fn wait(self, progress: impl Fn() -> u64) -> Result<Option<T>> {
        let before = progress();
        match timeout(WAIT, self.0).await {
            Ok(outcome) => outcome.map(Some),
            Err(_) if progress() > before => Ok(None),
            Err(_) => {
                let message = format!("the installation of the snapshot made no progress for {} s", WAIT.as_secs());
                Err(Error::new(ErrorKind::Timeout, message))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn an_installation_may_take_any_time_but_must_not_stall() {
        let (began, installation) = (Instant::now(), Installation::new(sleep(WAIT * 7 / 2).map(Ok)));
        let advancing = || began.elapsed().as_secs();
        assert_eq!(installation.clone().wait(advancing).await, Ok(None));
        assert_eq!(installation.clone().wait(advancing).await, Ok(None));
        assert_eq!(installation.clone().wait(|| 7).await.expect_err("stalls").kind(), ErrorKind::Timeout);
        assert_eq!(installation.wait(advancing).await, Ok(Some(())));
    }
}
