//! The write-back queue. The clock is simulated, so the queue is committed only while a test waits.

use super::{ClientRig, pattern};
use crate::cache::Cache;
use crate::client::{Client, ClientBuilder, WriteBackStats, unsaved_writes};
use crate::error::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::sleep;
use torchfs_protocol::meta::memory::MemoryMeta;
use torchfs_protocol::meta::{Attr, DeferredOp, MetaSession, Name};
use torchfs_protocol::settings::LEASE;
use torchfs_protocol::shard::memory::MemoryStores;

/// Lets a client queue its changes in `/wb`.
pub(super) async fn queueing(client: Client) -> Client {
    client.mkdir("/wb").await.expect("creates");
    client.set_write_back("/wb", Some(true)).await.expect("sets");
    client.allow_write_back().await;
    sleep(LEASE).await;
    assert!(client.namespace().has_lease());
    client
}

/// A cluster, a client that queues, and one that does not.
async fn start(builder: ClientBuilder) -> (ClientRig, Client, Client) {
    let rig = ClientRig::new().await;
    rig.advance_time();
    let (holder, other) = (queueing(rig.client_with(builder).await).await, rig.client().await);
    (rig, holder, other)
}

fn stats(client: &Client) -> WriteBackStats {
    client.write_back_stats().expect("write-back is allowed")
}

/// What the cluster has of an inode. The query names no directory, so it recalls nothing.
async fn stored(rig: &ClientRig, attr: &Attr) -> Option<Attr> {
    match MetaSession::new(rig.store()).attr(attr.ino).await {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        answer => Some(answer.expect("answers")),
    }
}

async fn names(client: &Client, path: &str) -> Vec<String> {
    client.list(path).await.expect("lists").iter().map(|entry| entry.name.to_string()).collect()
}

/// Ends the latest delegation, as a leader does with a silent holder.
pub(super) async fn revoke(rig: &ClientRig) {
    let delegation = rig.meta.delegation.lock().expect("a client has asked for a delegation");
    let revoke = DeferredOp::RecallDelegation { delegation, revokes: true };
    MetaSession::new(rig.store()).apply(revoke.into()).await.expect("revokes");
}

#[tokio::test(start_paused = true)]
async fn a_client_sees_its_queued_changes_and_the_commit_keeps_their_attributes() {
    let (rig, holder, _) = start(Client::builder()).await;
    holder.mkdir("/wb/d").await.expect("queues");
    holder.write_file("/wb/d/temporary", pattern(1, 5000)).await.expect("queues");
    holder.rename("/wb/d/temporary", "/wb/d/f").await.expect("queues");
    let (directory, file) =
        (holder.stat("/wb/d").await.expect("is there"), holder.stat("/wb/d/f").await.expect("is there"));
    assert_eq!((directory.size, file.size), (1, 5000));
    assert_eq!(holder.stat("/wb/d/temporary").await.expect_err("is renamed").kind(), ErrorKind::NotFound);
    assert_eq!((stored(&rig, &directory).await, stored(&rig, &file).await), (None, None));

    assert_eq!(holder.read_file("/wb/d/f").await.expect("reads"), pattern(1, 5000));
    holder.sync().await.expect("commits");
    assert_eq!((stored(&rig, &directory).await, stored(&rig, &file).await), (Some(directory), Some(file)));
}

#[tokio::test(start_paused = true)]
async fn the_queue_is_committed_within_a_second_without_a_sync() {
    let (rig, holder, _) = start(Client::builder()).await;
    let directory = holder.mkdir("/wb/d").await.expect("queues");
    assert_eq!(stored(&rig, &directory).await, None);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(stored(&rig, &directory).await, Some(directory));
}

#[tokio::test(start_paused = true)]
async fn changes_are_committed_in_order_and_before_one_that_is_not_queued() {
    let (_rig, holder, other) = start(Client::builder()).await;
    holder.write_file("/wb/a", "first").await.expect("queues");
    holder.rename("/wb/a", "/wb/b").await.expect("queues");
    holder.write_file("/wb/a", "second").await.expect("queues");
    holder.write_file("/wb/c", "removed").await.expect("queues");
    holder.unlink("/wb/c").await.expect("queues");
    holder.write_file("/wb/c", "third").await.expect("queues");
    assert_eq!(stats(&holder).commits, 0);

    holder.mkdir("/marker").await.expect("creates");
    assert_eq!((stats(&holder).commits, stats(&holder).queued_changes), (1, 0));
    for (path, content) in [("/wb/b", "first"), ("/wb/a", "second"), ("/wb/c", "third")] {
        assert_eq!(other.read_file(path).await.expect("reads"), content);
    }
}

async fn recall_by_reading_and_by_changing(holder: &Client, other: &Client) {
    holder.write_file("/wb/a", "queued").await.expect("queues");
    assert!(stats(holder).queued_changes > 0);
    assert_eq!(other.read_file("/wb/a").await.expect("reads"), "queued");
    assert_eq!(stats(holder).recalls, 1);
    assert_eq!(other.namespace().delegation_holders().await.expect("answers"), []);

    let directory = other.stat("/wb").await.expect("is there").ino;
    holder.write_file("/wb/b", "queued").await.expect("queues");
    assert!(stats(holder).queued_changes > 0);
    other.namespace().unlink(directory, Name::new("b").expect("a name")).await.expect("finds the file");
    assert_eq!(stats(holder).recalls, 2);
    assert_eq!(names(holder, "/wb").await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn another_client_recalls_the_delegation_and_finds_the_queued_files() {
    let (_rig, holder, other) = start(Client::builder()).await;
    Box::pin(recall_by_reading_and_by_changing(&holder, &other)).await;
}

#[tokio::test(start_paused = true)]
async fn the_reference_model_recalls_too() {
    let (meta, stores) = (Arc::new(MemoryMeta::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
    meta.set_time(SystemTime::now().into());
    let connect = async || Client::builder().build_with(meta.clone(), stores.clone()).await.expect("client");
    let (holder, other) = (queueing(connect().await).await, connect().await);
    Box::pin(recall_by_reading_and_by_changing(&holder, &other)).await;
}

#[tokio::test(start_paused = true)]
async fn a_refused_queue_is_reported_and_none_of_it_is_stored() {
    let (rig, holder, other) = start(Client::builder()).await;
    holder.write_file("/wb/stored", "1").await.expect("queues");
    holder.sync().await.expect("commits");
    holder.write_file("/wb/refused", "2").await.expect("queues");
    holder.unlink("/wb/stored").await.expect("queues");
    revoke(&rig).await;

    assert_eq!(holder.sync().await.expect_err("is refused").kind(), ErrorKind::Io);
    assert_eq!(names(&other, "/wb").await, ["stored"]);
    assert_eq!(names(&holder, "/wb").await, ["stored"]);
    holder.sync().await.expect("a client without a cache directory reports the loss once");
}

#[tokio::test(start_paused = true)]
async fn a_refused_queue_stops_all_changes_until_it_is_recovered() {
    let dir = tempfile::tempdir().expect("directory");
    let (rig, holder, other) = start(Client::builder().cache(Cache::builder(dir.path()).max_bytes(8 << 20))).await;
    holder.write_file("/wb/data", pattern(2, 3000)).await.expect("queues");
    revoke(&rig).await;
    assert_eq!(holder.sync().await.expect_err("is refused").kind(), ErrorKind::Io);
    assert_eq!(holder.mkdir("/marker").await.expect_err("would overtake the data").kind(), ErrorKind::Io);

    let saved = unsaved_writes(dir.path()).expect("lists");
    assert_eq!(saved.len(), 1);
    holder.recover(&saved[0], None).await.expect("stores");
    assert_eq!(other.read_file("/wb/data").await.expect("reads"), pattern(2, 3000));
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_commits_the_queue_and_returns_the_lease() {
    let (rig, holder, _) = start(Client::builder()).await;
    let file = holder.write_file("/wb/f", "queued").await.expect("writes");
    assert!(stored(&rig, &file).await.is_none());
    holder.clone().shutdown().await.expect("commits");
    assert!(stored(&rig, &file).await.is_some_and(|attr| attr.size == 6) && !holder.namespace().has_lease());
}
