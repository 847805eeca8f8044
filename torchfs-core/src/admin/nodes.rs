//! Administers storage nodes: lists, drains, removes, rebalances and scrubs them.
//!
//! A drain or a rebalancing is a flag in metadata, after which the leader assigns the moves to storage nodes. So it
//! continues without this client, and the `wait_until_` functions only poll its progress. A scrub request goes directly
//! to each storage node.

use super::assessment::too_few_nodes;
use super::peers::PeerVersions;
use super::repair_status::{POLL_INTERVAL, RepairDeadline, StorageNode, of_node};
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::layout::Profile;
use crate::messages::hinted;
use crate::progress::Progress;
use futures::future::join_all;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_protocol::meta::{MetaOp, NodeRecord, NodeState};
use torchfs_protocol::rpc::{Endpoint, StoreClient};
use torchfs_protocol::settings::{HEARTBEAT_INTERVAL, NODE_DOWN_AFTER};
use torchfs_protocol::shard::{ScrubRequest, ScrubStatus};

/// Maximum number of requests. Removing a node with millions of shards takes longer than one request may; the next
/// request continues.
const REMOVAL_REQUESTS_MAX: u32 = 100;

/// How long to wait until a node that was just stopped counts as down.
const DOWN_DEADLINE: Duration = NODE_DOWN_AFTER.saturating_add(Duration::from_secs(3));

/// Deadline for the state of a scrub.
const SCRUB_DEADLINE: Duration = Duration::from_secs(5);

/// All storage nodes, by number.
pub async fn storage_nodes(client: &Client) -> Result<Vec<StorageNode>> {
    let status = client.status().await?;
    let repair = client.meta().repair_status().await?;
    let peers = PeerVersions::find(&status, &client.endpoint()?).await;
    Ok(status.stores.iter().map(|store| StorageNode::new(store, &repair, &peers)).collect())
}

/// A sentence on the consequences if an erasure code needs more storage nodes than are up.
pub async fn profile_warning(client: &Client, profile: Profile) -> Result<Option<String>> {
    Ok(too_few_nodes(profile, client.meta().map().await?.nodes.iter()))
}

/// Begins to move the shards of a node to other nodes. It gets no new ones.
///
/// # Errors
/// `NotFound` if there is no such node.
pub async fn drain_node(client: &Client, node: NodeId) -> Result<()> {
    client.meta().set_draining(node, true).await.map_err(explain_unknown)
}

/// Ends [`drain_node`], with the same errors.
pub async fn cancel_drain(client: &Client, node: NodeId) -> Result<()> {
    client.meta().set_draining(node, false).await.map_err(explain_unknown)
}

/// Waits until files need no shard of a node that is being drained. `progress` counts shards as its files.
///
/// # Errors
/// `Unavailable` if the node is down or the drain makes no progress; `Conflict` if the drain was cancelled.
pub async fn wait_until_drained(client: &Client, node: NodeId, progress: &Progress) -> Result<()> {
    let call = async {
        let mut deadline = RepairDeadline::default();
        loop {
            let NodeRecord { state, addr, .. } = find(client, node).await?;
            let failure = |kind, what| Error::new(kind, format!("storage node {node} ({addr}) {what}"));
            match state {
                NodeState::Down => {
                    let hint = "start it again to continue; otherwise its shards are restored on other nodes later";
                    return Err(hinted(failure(ErrorKind::Unavailable, "is down"), hint));
                }
                NodeState::Up => return Err(failure(ErrorKind::Conflict, "is not being drained any more")),
                NodeState::Draining => {}
            }
            let status = client.meta().repair_status().await?;
            // `None` until the leader has counted them.
            let left = of_node(&status.leaving_nodes, node);
            match left {
                Some(0) => return Ok(()),
                Some(left) => count_down(&progress.files_total, &progress.files, left),
                None => {}
            }
            let hint = format!("the node is still drained: `torchfs node drain {node} --cancel` ends that");
            deadline.check(left.unwrap_or(u64::MAX), &status).map_err(|error| hinted(error, hint))?;
            sleep(POLL_INTERVAL).await;
        }
    };
    client.home().run(call).await
}

/// Counts the most that was ever left as the total.
fn count_down(total: &AtomicU64, done: &AtomicU64, left: u64) {
    done.store(total.fetch_max(left, Relaxed).max(left) - left, Relaxed);
}

/// Removes a node that is down for good. `on_delay` gets a sentence if that takes a while.
///
/// # Errors
/// `NotFound`; `InvalidInput` if the node is up; `Conflict` if files would be lost with it.
pub async fn remove_node(client: &Client, node: NodeId, mut on_delay: impl FnMut(&str)) -> Result<()> {
    let call = async {
        let (begin, mut requests, mut is_waiting) = (Instant::now(), 1, false);
        while let Err(error) = client.meta().remove_node(node).await {
            match error.kind() {
                ErrorKind::Timeout if requests < REMOVAL_REQUESTS_MAX => {
                    requests += 1;
                    on_delay(&format!("storage node {node} is still being removed"));
                }
                // The node is up, or has ended a moment ago.
                ErrorKind::InvalidInput if begin.elapsed() < DOWN_DEADLINE => {
                    if !std::mem::replace(&mut is_waiting, true) {
                        on_delay(&format!("storage node {node} was up a moment ago: waiting for it to stop"));
                    }
                    sleep(POLL_INTERVAL).await;
                }
                ErrorKind::InvalidInput => {
                    let drain = format!("`torchfs node drain {node} --wait` first moves its shards to other nodes");
                    return Err(hinted(error, format!("{drain}; then stop it and repeat this command")));
                }
                _ => return Err(explain_unknown(error)),
            }
        }
        Ok(())
    };
    client.home().run(call).await
}

/// Begins or ends moving shards from fuller storage nodes to emptier ones.
pub async fn set_rebalancing(client: &Client, is_rebalancing: bool) -> Result<()> {
    client.meta().apply_for_done(MetaOp::SetRebalancing(is_rebalancing)).await
}

/// Waits until the leader has ended the rebalancing. `progress` counts the moved bytes.
///
/// # Errors
/// `Unavailable` if it makes no progress.
pub async fn wait_until_balanced(client: &Client, progress: &Progress) -> Result<()> {
    let call = async {
        let (mut deadline, mut work_before) = (RepairDeadline::default(), 0);
        loop {
            let status = client.meta().repair_status().await?;
            if !status.is_rebalancing {
                // The loads of the nodes have the moved shards after the next heartbeats.
                sleep(2 * HEARTBEAT_INTERVAL).await;
                return Ok(());
            }
            // Repair comes first, and the leader counts the bytes to move only after it.
            let work = status.waiting_bytes + status.unbalanced_bytes;
            // A stripe that needs several moves counts as work until the last one.
            let is_spreading = status.waiting_shards == 0 && status.bytes_per_second > 0;
            if work > std::mem::replace(&mut work_before, work) || is_spreading {
                deadline = RepairDeadline::default();
            }
            deadline.check(work, &status)?;
            count_down(&progress.bytes_total, &progress.bytes, status.unbalanced_bytes);
            sleep(POLL_INTERVAL).await;
        }
    };
    client.home().run(call).await
}

/// Starts the scrub of one node or of all, or asks for its progress. Each node answers or fails by itself.
///
/// # Errors
/// `NotFound` if there is no such node.
pub async fn scrub(
    client: &Client,
    node: Option<NodeId>,
    request: ScrubRequest,
) -> Result<Vec<(NodeRecord, Result<ScrubStatus>)>> {
    let endpoint = client.endpoint()?;
    let nodes = match node {
        Some(node) => vec![find(client, node).await?],
        None => client.meta().map().await?.nodes,
    };
    let answers =
        client.home().each(nodes.len(), join_all(nodes.iter().map(|node| scrub_node(&endpoint, node, request)))).await;
    Ok(nodes.into_iter().zip(answers).collect())
}

async fn scrub_node(endpoint: &Endpoint, node: &NodeRecord, request: ScrubRequest) -> Result<ScrubStatus> {
    let client = StoreClient::new(&node.addr, endpoint.clone()).of_node(node);
    let failure = |kind, what| Error::new(kind, format!("storage node {} ({}) {what}", node.id, node.addr));
    if client.connect().await.is_err() {
        return Err(hinted(
            failure(ErrorKind::Unavailable, "does not respond"),
            "`torchfs status` shows why a node is down",
        ));
    }
    match timeout(SCRUB_DEADLINE, client.scrub(request)).await {
        Ok(Ok(status)) => Ok(status),
        Ok(Err(error)) if error.kind() == ErrorKind::PermissionDenied => Err(error),
        Ok(Err(error)) => Err(error.context(format!("storage node {} ({})", node.id, node.addr))),
        Err(_) => Err(failure(ErrorKind::Timeout, "does not respond in time")),
    }
}

async fn find(client: &Client, node: NodeId) -> Result<NodeRecord> {
    let found = client.meta().map().await?.nodes.into_iter().find(|found| found.id == node);
    found.ok_or_else(|| explain_unknown(Error::new(ErrorKind::NotFound, format!("there is no storage node {node}"))))
}

/// Adds how to find the numbers of the nodes.
fn explain_unknown(error: Error) -> Error {
    if error.kind() == ErrorKind::NotFound { hinted(error, "`torchfs node ls` lists the storage nodes") } else { error }
}
