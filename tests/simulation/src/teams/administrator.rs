//! The administrator sets the teams up, revokes team A, and removes everything at the end.

use super::work::{DIRECTORIES, LAZY_FILES};
use super::{
    Neighbour, NeighbourEvent, POLL_INTERVAL, Phase, ScenarioState, TIGHT_QUOTA_BYTES, TIMEOUT, WIDE_QUOTA_BYTES,
};
use crate::cluster::{ADMINISTRATOR, connect_as};
use crate::write_back::STORES;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::admin::{TokenOptions, create_token_with, revoke_token};
use torchfs_core::content::origin_record;
use torchfs_core::{Client, Result};
use torchfs_objects::testing::MockHub;
use torchfs_objects::{ObjectSource, ObjectUrl};
use torchfs_protocol::meta::{
    DeferredOp, IfExists, Name, NewInode, NewKind, NodeState, OriginObject, Quota, SnapshotState,
};
use torchfs_protocol::rpc::join;
use torchfs_protocol::security::{ClientAccess, KnownCluster, Role, TokenGrant, TokenId};

/// By then, the disks must be empty. The timers of the simulated cluster take a minute together.
const FREEING_DEADLINE: Duration = Duration::from_secs(90);

const COLLECTION_TIME: Duration = Duration::from_secs(5);

/// Runs through all phases.
pub async fn run(state: &ScenarioState, neighbour: Option<Neighbour>) -> Result<()> {
    // The first metadata node saves the credentials.
    sleep(POLL_INTERVAL).await;
    let client = connect_as(state.machines.keyring(ADMINISTRATOR), TIMEOUT).await?;
    while client.meta().map().await?.nodes.iter().filter(|node| node.state == NodeState::Up).count() < STORES {
        sleep(POLL_INTERVAL).await;
    }
    let origin = MockHub::start().await;
    client.mkdir("/datasets").await?;
    let quota_a = neighbour.is_none_or(|neighbour| neighbour.has_quotas).then_some(TIGHT_QUOTA_BYTES);
    let token_a = Box::pin(set_up_team(state, &client, "a", quota_a)).await?;
    let wide_token_a = Box::pin(set_up_team(state, &client, "a-wide", Some(WIDE_QUOTA_BYTES))).await?;
    Box::pin(set_up_team(state, &client, "b", Some(WIDE_QUOTA_BYTES))).await?;
    for directory in ["/datasets", "/teams/a", "/teams/a-wide", "/teams/b"] {
        Box::pin(import_lazily(&client, &origin, directory)).await?;
    }
    state.phase.set(Phase::Working);

    state.reach(Phase::Revoking).await;
    revoke_token(&client, token_a).await?;
    revoke_token(&client, wide_token_a).await?;
    state.count(NeighbourEvent::Revocation);
    state.reach(Phase::Done).await;
    Box::pin(remove_everything(state, &client)).await
}

async fn set_up_team(state: &ScenarioState, client: &Client, team: &str, quota: Option<u64>) -> Result<TokenId> {
    let top = format!("/teams/{team}");
    for directory in DIRECTORIES {
        client.mkdir_all(format!("{top}/{directory}")).await?;
    }
    client.set_write_back(format!("{top}/{}", DIRECTORIES[0]), Some(true)).await?;
    if quota.is_some() {
        client.set_quota(&top, Quota::new(quota, None)).await?;
        client.set_snapshot_quota(&top, quota).await?;
    }
    let (access, scope) = (ClientAccess::ReadWrite, TokenOptions::default().name(team).write(&top).read("/datasets"));
    let token = create_token_with(client, TokenGrant::Client(access), TIMEOUT, &scope).await?;
    let (credentials, _) = join(&token, Role::Client(access)).await?;
    state.machines.keyring(team).save(&KnownCluster { credentials, metadata_addrs: token.metadata_addrs })?;
    Ok(token.id)
}

async fn import_lazily(client: &Client, server: &MockHub, directory: &str) -> Result<()> {
    let url = ObjectUrl::parse(&format!("http://{}/files/", server.address())).expect("a URL");
    let source = ObjectSource::open(&url, &server.access(server.address()))?;
    let origin = client.meta().create_origin(origin_record(&source).await?).await?;
    let parent = client.stat(directory).await?.ino;
    for number in 0..LAZY_FILES {
        let (key, content) = (format!("lazy-{number}"), vec![number as u8; 10_000 * (number + 1)]);
        let mut object = OriginObject::new(origin, &key, content.len() as u64);
        if source.head(&key).await.is_err() {
            server.put(&key, content);
        }
        object.etag = Some(source.head(&key).await?.etag);
        let (name, inode) =
            (Name::new(key)?, NewInode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0, mtime: None });
        let create = DeferredOp::CreateLazy { parent, name, inode, if_exists: IfExists::Fail, object, xattr: None };
        client.meta().apply(create.into()).await?;
    }
    Ok(())
}

async fn remove_everything(state: &ScenarioState, client: &Client) -> Result<()> {
    let machines = &state.machines;
    // After its pause, A avoids nodes, and repair moves those shards. The old copies wait minutes for a collection. That
    // deletes no uncommitted stripe of the last day.
    machines.collection.notify_waiters();
    sleep(COLLECTION_TIME).await;
    for snapshot in client.snapshots().await?.iter().filter(|snapshot| snapshot.state == SnapshotState::Ready) {
        client.remove_snapshot(&snapshot.path).await?;
    }
    for top in ["/teams", "/datasets"] {
        client.purge(top).await?;
        client.drop_versions(client.versions(top).await?).await?;
    }
    let (began, shards) = (Instant::now(), || machines.disks.iter().flat_map(|disk| disk.held()).collect::<Vec<_>>());
    while !shards().is_empty() && began.elapsed() < FREEING_DEADLINE {
        sleep(POLL_INTERVAL).await;
    }
    if let Some(shard) = shards().first() {
        let kind = if state.space.borrow().was_committed(shard.stripe) { "committed" } else { "uncommitted" };
        machines.violation(format!("the {kind} shard {shard} remains after everything was removed"));
    }
    for rule in machines.committed.inconsistencies() {
        machines.violation(format!("the metadata is inconsistent: {rule}"));
    }
    Ok(())
}
