//! Repeats the first connection of a client while the metadata nodes are slow, as a running client repeats its requests.
//!
//! The rule: a node that accepts connections is slow, not absent. So is a silent one at a known address. Any refusal ends
//! the wait.

use crate::backoff::Backoff;
use crate::error::{Error, ErrorKind, PeerSilence, Result};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Begins attempts for up to `limit`. `is_known` says whether the cluster has named the addresses itself.
pub(super) async fn repeat_while_slow<T, F: Future<Output = Result<T>>>(
    limit: Duration,
    is_known: impl Fn() -> bool,
    attempt: impl Fn() -> F,
) -> Result<T> {
    let (began, mut pauses, mut is_slow) = (Instant::now(), Backoff::new(PAUSE_MIN, PAUSE_MAX), false);
    loop {
        let error = match attempt().await {
            Err(error) if error.silence().is_some() => error,
            done => return done,
        };
        is_slow = is_slow || error.silence() == Some(PeerSilence::InHandshake) || is_known();
        if !is_slow {
            return Err(error);
        }
        if began.elapsed() >= limit {
            return Err(error.context(format!("gave up after {} s", began.elapsed().as_secs())));
        }
        tracing::debug!("connecting again: {error}");
        sleep(pauses.next_pause()).await;
    }
}

/// The silence of a cluster whose nodes have these errors. One that refuses the credentials speaks for all.
pub(super) fn silence_of(failures: &[Error]) -> Option<PeerSilence> {
    let is_refused = failures.iter().any(|error| error.kind() == ErrorKind::PermissionDenied);
    failures.iter().filter_map(Error::silence).max().filter(|_| !is_refused)
}

#[cfg(test)]
mod tests {
    use super::*;
    use PeerSilence::{BeforeAccept, InHandshake};
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn only_slow_nodes_are_awaited() {
        let limit = Duration::from_secs(20);
        for (first, later, is_known, waits) in [
            (None, None, true, false),
            (Some(BeforeAccept), Some(BeforeAccept), false, false),
            (Some(BeforeAccept), Some(BeforeAccept), true, true),
            (Some(InHandshake), Some(BeforeAccept), false, true),
            (Some(InHandshake), None, true, false),
        ] {
            let (next, began) = (Cell::new(first), Instant::now());
            let attempt =
                || async { Err::<(), _>(Error::new(ErrorKind::Unavailable, "no").with_silence(next.replace(later))) };
            repeat_while_slow(limit, || is_known, attempt).await.expect_err("never answers");
            let least = if waits { limit } else { Duration::ZERO };
            assert!((least..=least + PAUSE_MAX).contains(&began.elapsed()), "{first:?} {later:?} {is_known}");
        }
    }
}
