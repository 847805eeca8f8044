//! [`health`]: collects the state of a cluster for `torchfs status`.
//!
//! A storage node that has just stopped still counts as up until its heartbeats time out, so this first waits for that.
//! Then it queries the leader, asks the nodes that are down for their reason, and reads the stripes that may be lost.

use super::assessment::HealthReport;
use super::findings::HealthFindings;
use super::peers::PeerVersions;
use super::{loss, members};
use crate::client::Client;
use crate::error::{ErrorKind, Result};
use crate::ids::NodeId;
use futures::future::{BoxFuture, join_all};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_protocol::meta::{Health, NodeState, RetainedTotals, Status, StoreStatus};
use torchfs_protocol::rpc::{Endpoint, StoreClient};
use torchfs_protocol::settings::{HEARTBEAT_INTERVAL, NODE_DOWN_AFTER};
use torchfs_protocol::shard::ShardStore;
use torchfs_protocol::text::printable;

/// Maximum number of nodes that are asked why they are down.
const DOWN_NODES_MAX: usize = 16;

/// Deadline for their answer.
const REASON_DEADLINE: Duration = Duration::from_secs(1);

/// Finds out whether all files are safe, as `torchfs status` does. It takes some seconds if a node has just ended or
/// stripes may be lost. [`Client::health`] is only the leader's part, in one request.
pub async fn health(client: &Client) -> Result<HealthReport> {
    health_boxed(client).await
}

fn health_boxed(client: &Client) -> BoxFuture<'_, Result<HealthReport>> {
    client.home().boxed(async move {
        let endpoint = client.endpoint()?;
        let meta = client.meta();
        let (health, mut peers) = Box::pin(fetch_settled_health(client, &endpoint)).await?;
        if peers.has_tokens() {
            peers.set_descriptions(meta.token_descriptions().await?);
        }
        let status = health.status.clone();
        let leader = status.metas.iter().find(|node| node.id == status.leader);
        let (_, restored) = members::find(client).await?;

        let findings = HealthFindings {
            profile: health.profile,
            reasons_down: reasons_down(&status, &endpoint).await,
            bad_shards: if status.bad_shards == 0 { Vec::new() } else { meta.bad_shards().await? },
            security: meta.security().await?,
            repair: meta.repair_status().await?,
            restored,
            loss: match leader {
                // A client with a scope cannot read the stripes of others, so the verdict of metadata stands.
                Some(leader) if health.storage.lost_stripes > 0 && !client.is_scoped() => {
                    Box::pin(loss::check(client, &endpoint, &leader.addr)).await?
                }
                _ => None,
            },
            retained: meta.retained_totals().await?,
            origins: if_permitted(meta.origin_totals().await)?,
            holders: if_permitted(meta.delegation_holders().await)?,
            cache_groups: Box::pin(client.cache_groups()).await?,
            machines: meta.machine_health().await?,
            overview: meta.overview().await?,
            tolerance: meta.tolerance().await?,
            early_expiry: meta.early_expiry().await?,
            loads: meta.peer_loads().await?,
            unhashed_stripes: meta.unhashed_stripes().await?,
            status,
            health,
            peers,
        };
        Ok(findings.into())
    })
}

/// The credentials of a node do not permit queries about files.
fn if_permitted<T>(answer: Result<T>) -> Result<Option<T>> {
    match answer {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(None),
        answer => answer.map(Some),
    }
}

/// The number and size of the earlier versions.
pub async fn retained_totals(client: &Client) -> Result<RetainedTotals> {
    client.meta().retained_totals().await
}

/// Waits until each storage node has reported to the leader and is connected, or is marked as down. Until then, a node
/// that has just ended, or did not start, counts as up.
pub(super) async fn fetch_settled_health(client: &Client, endpoint: &Endpoint) -> Result<(Health, PeerVersions)> {
    let end = Instant::now() + NODE_DOWN_AFTER + HEARTBEAT_INTERVAL;
    loop {
        let health = client.health().await?;
        let peers = PeerVersions::find(&health.status, endpoint).await;
        let is_doubtful = |store: &StoreStatus| {
            let is_disconnected = peers.clients().is_some() && peers.store_version(store.record.uuid).is_none();
            store.record.state == NodeState::Up && (store.load.is_none() || is_disconnected)
        };
        if !health.status.stores.iter().any(is_doubtful) || Instant::now() >= end {
            return Ok((health, peers));
        }
        sleep(HEARTBEAT_INTERVAL / 2).await;
    }
}

/// Asks the storage nodes that are down. Nodes that do not run give no reason.
async fn reasons_down(status: &Status, endpoint: &Endpoint) -> Vec<(NodeId, String)> {
    let down = status.stores.iter().filter(|store| store.record.state == NodeState::Down).take(DOWN_NODES_MAX);
    let asked = down.map(|store| timeout(REASON_DEADLINE, reason_down(endpoint, store)));
    join_all(asked).await.into_iter().flatten().flatten().collect()
}

async fn reason_down(endpoint: &Endpoint, store: &StoreStatus) -> Option<(NodeId, String)> {
    let client = StoreClient::new(&store.record.addr, endpoint.clone()).of_node(&store.record);
    client.connect().await.ok()?;
    // A node with a failed disk rejects this request with the reason.
    let reason = match client.list(None, 1).await {
        Ok(_) => "it runs, but does not reach the metadata leader".to_owned(),
        // A client with a scope may not ask.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return None,
        Err(error) => printable(error.to_string().as_bytes()),
    };
    Some((store.record.id, reason))
}
