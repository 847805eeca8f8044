//! Finds the cluster at the addresses that a client was given.

use super::{NodeConnection, PAUSE_MAX, PAUSE_MIN};
use crate::backoff::Backoff;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ClusterId;
use crate::rpc::slow_peers::silence_of;
use crate::settings::{CONNECT_DEADLINE, META_DEADLINE};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long the first connection is attempted when no node answers: long enough for a cluster that is starting.
const FIRST_CONNECT: Duration = Duration::from_secs(1);

/// How long to wait for a new cluster of which some metadata nodes do not answer.
const INCOMPLETE_CLUSTER: Duration = Duration::from_secs(5);

/// Returns the first node that knows its cluster, and the cluster. `deadline` is for each step of a handshake.
pub(super) async fn find_cluster(nodes: &[Arc<NodeConnection>], deadline: Duration) -> Result<(usize, ClusterId)> {
    let (start, mut pauses) = (Instant::now(), Backoff::new(PAUSE_MIN, PAUSE_MAX));
    let mut is_logged = false;
    loop {
        let dial = |(at, node): (usize, &Arc<NodeConnection>)| {
            let node = Arc::clone(node);
            async move { (at, node.connect_within(deadline).await) }
        };
        let mut dialled: FuturesUnordered<_> = nodes.iter().enumerate().map(dial).collect();
        let mut failures = Vec::new();
        let (mut is_founding, mut is_refused) = (false, false);
        loop {
            // Wrong credentials do not wait for a slow node.
            let next = if is_refused {
                timeout(CONNECT_DEADLINE, dialled.next()).await.ok().flatten()
            } else {
                dialled.next().await
            };
            let Some((at, result)) = next else { break };
            is_refused |= result.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
            match result {
                Ok(Some(cluster)) => return Ok((at, cluster)),
                Ok(None) => is_founding = true,
                Err(error) => failures.push((at, error)),
            }
        }
        let is_final = failures.len() == nodes.len()
            && failures.iter().all(|(_, error)| !matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout));
        let wait = match is_founding {
            false => FIRST_CONNECT,
            // The node that answers waits for the others, which may be starting.
            true if failures.is_empty() => META_DEADLINE,
            true => INCOMPLETE_CLUSTER,
        };
        if is_final || start.elapsed() >= wait {
            failures.sort_by_key(|(at, _)| *at);
            let failures = failures.into_iter().map(|(_, error)| error).collect();
            return Err(if is_founding { not_formed(failures) } else { unreachable(failures) });
        }
        if is_founding && !is_logged && start.elapsed() >= FIRST_CONNECT {
            tracing::warn!("{}", not_formed(failures.into_iter().map(|(_, error)| error).collect()));
            is_logged = true;
        }
        sleep(pauses.next_pause()).await;
    }
}

fn unreachable(failures: Vec<Error>) -> Error {
    let first = failures.first().map_or(ErrorKind::Unavailable, Error::kind);
    let kind = if failures.iter().all(|error| error.kind() == first) { first } else { ErrorKind::Unavailable };
    match kind {
        // All nodes give the same reason.
        ErrorKind::PermissionDenied => Error::new(kind, format!("no access to the cluster: {}", list(&failures[..1]))),
        _ => Error::new(kind, format!("cannot reach the cluster: {}", list(&failures)))
            .with_silence(silence_of(&failures)),
    }
}

/// The error while metadata nodes run, but wait for others before they form the cluster.
fn not_formed(failures: Vec<Error>) -> Error {
    let others = match failures.is_empty() {
        true => "their logs show what they wait for".to_owned(),
        false => format!("these do not respond: {}", list(&failures)),
    };
    let message = format!("the cluster does not exist yet: all its metadata nodes must run, and {others}");
    Error::new(ErrorKind::Unavailable, message)
}

fn list(failures: &[Error]) -> String {
    failures.iter().map(Error::to_string).collect::<Vec<_>>().join(", ")
}
