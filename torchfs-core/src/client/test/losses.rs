//! A refused or lost queue stops its job and its directories, and nothing else.

use super::ClientRig;
use super::write_back::{queueing, revoke};
use crate::cache::Cache;
use crate::client::{Client, Job, OpenOptions, UnsavedWrite, unsaved_writes};
use crate::error::{Error, ErrorKind, Result};
use async_trait::async_trait;
use std::path::Path;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::time::sleep;
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{Command, MetaOp, MetaResponse, MetaStore};
use torchfs_protocol::settings::LEASE;
use torchfs_protocol::shard::memory::MemoryStores;

fn job(name: &str) -> Job {
    Job::new(name, Some(name))
}

async fn client_of(rig: &ClientRig, cache: &Path) -> Client {
    rig.client_with(Client::builder().cache(Cache::builder(cache).max_bytes(8 << 20))).await
}

/// A client that queues in `/wb`. The directories `/wb/a/data` and `/wb/old` exist, each with a file.
async fn start() -> (ClientRig, Client, TempDir) {
    let (rig, cache) = (ClientRig::new().await, tempfile::tempdir().expect("directory"));
    rig.advance_time();
    let holder = queueing(client_of(&rig, cache.path()).await).await;
    for directory in ["/wb/a/data", "/wb/old"] {
        holder.mkdir_all(directory).await.expect("queues");
        holder.write_file(format!("{directory}/log"), "first").await.expect("queues");
    }
    holder.sync().await.expect("commits");
    (rig, holder, cache)
}

/// The next client of a cache directory.
async fn successor(rig: &ClientRig, cache: &Path) -> Client {
    let client = client_of(rig, cache).await;
    client.allow_write_back().await;
    sleep(LEASE).await;
    client
}

/// What a process leaves on its disk if it is killed now.
fn after_a_kill(cache: &Path) -> TempDir {
    let copy = tempfile::tempdir().expect("directory");
    torchfs_protocol::private_dir::make_private(&copy.path().join("recover")).expect("makes");
    let paths =
        [cache, &cache.join("recover")].map(|directory| torchfs_protocol::private_dir::list(directory).expect("lists"));
    for path in paths.iter().flatten().filter(|path| path.is_file()) {
        std::fs::copy(path, copy.path().join(path.strip_prefix(cache).expect("is in the cache"))).expect("copies");
    }
    copy
}

fn only_entry(cache: &Path) -> UnsavedWrite {
    let mut entries = unsaved_writes(cache).expect("lists");
    entries.retain(UnsavedWrite::is_queue);
    assert_eq!(entries.len(), 1, "{entries:?}");
    entries.remove(0)
}

async fn sync_path(client: &Client, path: &str) -> Result<()> {
    client.vfs().sync_inode(client.stat(path).await?.ino).await
}

async fn append(client: &Client, path: &str) -> Result<()> {
    let file = OpenOptions::new().write(true).open(client, path).await?;
    file.write_at(5, "second".into()).await?;
    file.commit().await.map(drop)
}

#[track_caller]
fn assert_all_fail(outcomes: Vec<Result<()>>, command: &str) {
    for (number, outcome) in outcomes.iter().enumerate() {
        assert!(outcome.as_ref().is_err_and(|error| error.to_string().contains(command)), "{number}: {outcome:?}");
    }
}

/// Changes in `/wb/a/data` are missing, and the current job has not made them.
async fn assert_stays_with_the_directory(client: &Client, command: &str) {
    let outcomes = vec![
        client.write_file("/wb/a/data/DONE", "").await.map(drop),
        append(client, "/wb/a/data/log").await,
        client.unlink("/wb/a/data/log").await.map(drop),
        client.rename("/wb/a/data/log", "/wb/old/moved").await,
        client.rename("/wb/a", "/wb/published").await,
        sync_path(client, "/wb/a/data").await,
        sync_path(client, "/wb/a/data/log").await,
    ];
    assert_all_fail(outcomes, command);
    assert_eq!(client.read_file("/wb/a/data/log").await.expect("reads go on"), "first");

    for parent in ["", "/wb", "/wb/a/data"] {
        let (new, renamed) = (format!("{parent}/new"), format!("{parent}/renamed"));
        client.mkdir(&new).await.expect("is unrelated");
        client.write_file(format!("{new}/file"), "new").await.expect("is unrelated");
        assert_eq!(client.write_back_stats().expect("it has a queue").queued_changes > 0, !parent.is_empty());
        sync_path(client, &new).await.expect("is unrelated");
        client.rename(&new, &renamed).await.expect("is unrelated");
        client.remove_all(&renamed).await.expect("is unrelated");
    }
    append(client, "/wb/old/log").await.expect("is unrelated");
    sync_path(client, "/").await.expect("is unrelated");
    assert!(client.write_back_stats().expect("it has a queue").refusal.is_some_and(|text| text.contains(command)));
}

async fn assert_job_fails(client: &Client, command: &str) {
    let outcomes = vec![
        client.sync().await,
        client.mkdir("/wb/marker").await.map(drop),
        client.write_file("/marker", "").await.map(drop),
        client.unlink("/wb/old/log").await.map(drop),
    ];
    assert_all_fail(outcomes, command);
}

#[tokio::test(start_paused = true)]
async fn a_lost_queue_stops_only_its_program_and_its_directories() {
    let (rig, holder, cache) = start().await;
    job("a").scope(holder.write_file("/wb/a/data/part", "lost")).await.expect("queues");
    let cache = after_a_kill(cache.path());
    revoke(&rig).await;
    let (next, lost) = (successor(&rig, cache.path()).await, only_entry(cache.path()));
    let command = format!("drop {}`", lost.id());
    assert_eq!(lost.lost_in(), [next.stat("/wb/a/data").await.expect("is there").ino]);
    assert_eq!(next.write_back_stats().expect("it has a queue").inherited, [lost.id()]);

    Box::pin(job("a").scope(assert_job_fails(&next, &command))).await;
    Box::pin(job("b").scope(assert_stays_with_the_directory(&next, &command))).await;
    next.sync_all_jobs().await.expect("it has stored its own changes");

    assert_eq!(next.recover(&lost, None).await.expect_err("has no data").kind(), ErrorKind::DataLoss);
    lost.remove().expect("removes");
    job("a").scope(next.write_file("/wb/a/data/DONE", "")).await.expect("is settled");
}

#[tokio::test(start_paused = true)]
async fn a_refused_queue_stops_only_its_job_and_its_directories() {
    for is_restarted in [false, true] {
        let (rig, holder, cache) = start().await;
        job("a").scope(holder.write_file("/wb/a/data/part", "saved")).await.expect("queues");
        revoke(&rig).await;
        job("b").scope(holder.sync()).await.expect("has queued nothing");
        holder.sync_all_jobs().await.expect_err("is refused");
        let saved = only_entry(cache.path());
        let command = format!("put {}`", saved.id());
        // Another program of the job.
        Box::pin(Job::new("a", None).scope(assert_job_fails(&holder, &command))).await;

        let client = if is_restarted { successor(&rig, cache.path()).await } else { holder };
        Box::pin(job("a").scope(assert_job_fails(&client, &command))).await;
        Box::pin(job("b").scope(assert_stays_with_the_directory(&client, &command))).await;
        client.recover(&saved, None).await.expect("stores");
        job("a").scope(client.write_file("/wb/a/data/DONE", "")).await.expect("is settled");
        assert_eq!(client.read_file("/wb/a/data/part").await.expect("reads"), "saved");
    }
}

#[tokio::test(start_paused = true)]
async fn a_mark_without_its_second_record_stops_everything() {
    let (rig, holder, cache) = start().await;
    holder.write_file("/wb/a/data/part", "lost").await.expect("queues");
    let cache = after_a_kill(cache.path());
    let path = only_entry(cache.path()).path("queue");
    let mut bytes = std::fs::read(&path).expect("reads");
    let second = bytes.windows(8).position(|magic| magic == b"TFSPROGS").expect("has one");
    bytes[second..].fill(0);
    std::fs::write(path, bytes).expect("writes");
    Box::pin(job("b").scope(assert_job_fails(&successor(&rig, cache.path()).await, "drop"))).await;
}

/// Refuses each request that creates this name, as metadata does outside of a scope.
#[derive(Debug)]
struct ForbiddenName(Arc<dyn MetaStore>);

#[async_trait]
impl MetaHooks for ForbiddenName {
    fn inner(&self) -> &dyn MetaStore {
        &*self.0
    }

    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        let is_forbidden = |op: &MetaOp| matches!(op, MetaOp::Create { name, .. } if name.as_bytes() == b"forbidden");
        if command.op.ops().iter().any(is_forbidden) {
            return Err(Error::new(ErrorKind::PermissionDenied, "outside of the scope"));
        }
        self.0.apply(command).await
    }
}

#[tokio::test(start_paused = true)]
async fn the_changes_of_other_jobs_in_a_refused_queue_are_stored() {
    let (rig, cache) = (ClientRig::new().await, tempfile::tempdir().expect("directory"));
    rig.advance_time();
    let meta = HookedMeta::new(Arc::new(ForbiddenName(rig.store())));
    let builder = Client::builder().cache(Cache::builder(cache.path()).max_bytes(8 << 20));
    let holder = queueing(builder.build_with(meta, Arc::new(MemoryStores::with_nodes(6))).await.expect("client")).await;
    for (name, path) in [("a", "/wb/a"), ("b", "/wb/b")] {
        job(name).scope(holder.mkdir(path)).await.expect("queues");
    }
    let files = [
        ("b", "/wb/b/1"),
        ("a", "/wb/a/forbidden"),
        ("a", "/wb/DONE"),
        ("c", "/wb/a/c"),
        ("d", "/wb/d"),
        ("b", "/wb/b/2"),
    ];
    for (name, path) in files {
        job(name).scope(holder.write_file(path, path)).await.expect("queues");
    }
    assert_eq!(holder.write_back_stats().expect("it has a queue").queued_changes, 8);

    job("b").scope(holder.sync()).await.expect("depends on no refused change");
    for name in ["a", "c", "d"] {
        job(name).scope(holder.sync()).await.expect_err("is refused");
    }
    let other = rig.client().await;
    for (name, path) in files {
        assert_eq!(other.stat(path).await.is_ok(), name == "b", "{path}");
    }
    assert_eq!(holder.read_file("/wb/b/2").await.expect("reads"), "/wb/b/2");
    assert!(only_entry(cache.path()).why().contains("outside of the scope"));
    assert_eq!(holder.write_back_stats().expect("it has a queue").refused_changes, 5);
}
