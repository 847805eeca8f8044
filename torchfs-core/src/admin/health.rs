//! [`health`]: collects the state of a cluster for `torchfs status`.
//!
//! A storage node that has just stopped still counts as up until its heartbeats time out, so this first waits for that.
//! Then it queries the leader, asks the nodes that are down for their reason, and reads the stripes that may be lost.

use super::assessment::HealthReport;
use super::findings::HealthFindings;
use super::peers::PeerVersions;
use super::repair_status::{self, PATIENCE, if_known};
use super::{loss, members};
use crate::client::Client;
use crate::error::{ErrorKind, Result};
use crate::ids::NodeId;
use crate::meta::{Health, NodeState, RetainedTotals, Status, StoreStatus};
use crate::rpc::{Endpoint, StoreClient};
use crate::settings::{HEARTBEAT_INTERVAL, NODE_DOWN_AFTER};
use crate::shard::ShardStore;
use crate::text::printable;
use futures::future::{BoxFuture, join_all};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of nodes that are asked why they are down.
const DOWN_NODES_MAX: usize = 16;

/// Deadline for their answer.
const REASON_DEADLINE: Duration = Duration::from_secs(1);

/// Finds out whether all files are safe, as `torchfs status` does. It takes some seconds if a node has just ended or
/// stripes may be lost. [`Client::health`] is only the leader's part, in one request.
///
/// # Errors
/// `Unavailable` if metadata does not answer.
pub async fn health(client: &Client) -> Result<HealthReport> {
    health_boxed(client).await
}

fn health_boxed(client: &Client) -> BoxFuture<'_, Result<HealthReport>> {
    client.home().boxed(async move {
        let endpoint = client.endpoint()?;
        let (status, health, mut peers) = Box::pin(fetch_settled_health(client, &endpoint)).await?;
        if peers.has_tokens() {
            peers.set_descriptions(if_known(client.meta().token_descriptions()).await.unwrap_or_default());
        }
        let leader = status.metas.iter().find(|meta| meta.id == status.leader);
        let findings = HealthFindings {
            profile: match &health {
                Some(health) => health.profile,
                None => client.profile("/").await?,
            },
            reasons_down: reasons_down(&status, &endpoint).await,
            bad_shards: match status.bad_shards {
                0 => Vec::new(),
                _ => if_known(client.meta().bad_shards()).await.unwrap_or_default(),
            },
            security: if_known(client.meta().security()).await,
            repair: repair_status::find(client).await,
            restored: if_known(members::find(client)).await.and_then(|(_, restored)| restored),
            loss: match (&health, leader) {
                // A client with a scope cannot read the stripes of others, so the verdict of metadata stands.
                (Some(health), Some(leader)) if health.storage.lost_stripes > 0 && !client.is_scoped() => {
                    Box::pin(loss::check(client, &endpoint, &leader.addr)).await?
                }
                _ => None,
            },
            retained: retained_totals(client).await,
            origins: if_known(client.meta().origin_totals()).await,
            holders: if_known(client.meta().delegation_holders()).await,
            cache_groups: if_known(Box::pin(client.cache_groups())).await.unwrap_or_default(),
            machines: if_known(client.meta().machine_health()).await,
            overview: if_known(client.meta().overview()).await,
            tolerance: if_known(client.meta().tolerance()).await.flatten(),
            early_expiry: if_known(client.meta().early_expiry()).await.flatten(),
            loads: if_known(client.meta().peer_loads()).await.unwrap_or_default(),
            unhashed_stripes: if_known(client.meta().unhashed_stripes()).await.flatten(),
            status,
            health,
            peers,
        };
        Ok(findings.into())
    })
}

/// The number and size of the earlier versions. `None` if metadata does not tell within three seconds.
pub async fn retained_totals(client: &Client) -> Option<RetainedTotals> {
    client.home().finish(if_known(client.meta().retained_totals())).await
}

/// Waits until each storage node has reported to the leader and is connected, or is marked as down. Until then, a node
/// that has just ended, or did not start, counts as up.
pub(super) async fn fetch_settled_health(
    client: &Client,
    endpoint: &Endpoint,
) -> Result<(Status, Option<Health>, PeerVersions)> {
    let end = Instant::now() + NODE_DOWN_AFTER + HEARTBEAT_INTERVAL;
    loop {
        let (status, health) = fetch_health(client).await?;
        let peers = PeerVersions::find(&status, endpoint).await;
        let is_doubtful = |store: &StoreStatus| {
            let is_disconnected = peers.clients().is_some() && peers.store_version(store.record.uuid).is_none();
            store.record.state == NodeState::Up && (store.load.is_none() || is_disconnected)
        };
        if !status.stores.iter().any(is_doubtful) || Instant::now() >= end {
            return Ok((status, health, peers));
        }
        sleep(HEARTBEAT_INTERVAL / 2).await;
    }
}

/// Asks for the health of the cluster. Earlier releases only answer the status, so that is requested as
/// well if the answer is late.
async fn fetch_health(client: &Client) -> Result<(Status, Option<Health>)> {
    let known = |health: Health| (health.status.clone(), Some(health));
    let mut health = pin!(client.health());
    tokio::select! {
        answer = &mut health => return answer.map(known),
        () = sleep(PATIENCE) => {}
    }
    let status = tokio::select! {
        answer = &mut health => return answer.map(known),
        status = client.status() => status?,
    };
    match timeout(PATIENCE, health).await {
        Ok(answer) => answer.map(known),
        Err(_) => Ok((status, None)),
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
