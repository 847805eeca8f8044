//! Locks expire when metadata no longer hears from their client. A short timeout stands for thirty seconds.

use std::time::{Duration, Instant};
use torchfs_core::meta::{ContentChange, FileLock, LOCK_END_MAX, LockAction, LockMode, LockOwner};
use torchfs_core::{Client, ErrorKind, InodeId, Result};
use torchfs_local::LocalCluster;
use torchfs_meta::MetaSettings;

const EXPIRY: Duration = Duration::from_secs(3);

/// Generous, because a busy machine is slow.
const PATIENCE: Duration = Duration::from_secs(120);

fn whole_file(client: &Client) -> FileLock {
    let owner = LockOwner { client: client.meta().client(), number: 1 };
    FileLock { owner, pid: 1, mode: LockMode::Exclusive, start: 0, end: LOCK_END_MAX }
}

/// Requests a lock on all bytes. Returns whether it is granted.
async fn lock(client: &Client, ino: InodeId, action: LockAction) -> Result<bool> {
    let (_, conflict) = client.meta().set_lock(ino, action, whole_file(client)).await?;
    Ok(conflict.is_none())
}

/// Retries until the lock is granted.
async fn wait_for_lock(client: &Client, ino: InodeId) {
    let start = Instant::now();
    loop {
        match lock(client, ino, LockAction::Queue).await {
            Ok(true) => return,
            Ok(false) => {}
            // Until its metadata nodes know each other, a new cluster behaves like an earlier release.
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}"),
        }
        assert!(start.elapsed() < PATIENCE, "it never gets the lock");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_silent_client_loses_its_locks_and_one_that_watches_keeps_them_when_the_leader_changes() {
    let settings = MetaSettings { lock_expiry: EXPIRY, ..MetaSettings::default() };
    let cluster = LocalCluster::builder().metas(3).meta_settings(settings).start().await.expect("starts");
    let client = async || cluster.client().await.expect("a client");
    let (silent, watching, other) = (client().await, client().await, client().await);
    let mut files = Vec::new();
    for path in ["/one", "/two"] {
        other.write_file(path, bytes::Bytes::from_static(b"content")).await.expect("writes");
        files.push(other.stat(path).await.expect("is there").ino);
    }
    let watch = async |client: Client| {
        let mut seen = None;
        loop {
            seen = client.meta().watch(seen).await.map_or(seen, |changes| Some(changes.upto));
        }
    };
    let watchers = [&watching, &other].map(|client| tokio::spawn(watch(client.clone())));
    wait_for_lock(&silent, files[0]).await;
    wait_for_lock(&watching, files[1]).await;
    cluster.stop_meta(cluster.leader().await.expect("a leader")).expect("stops");

    assert!(
        !lock(&other, files[0], LockAction::Try).await.expect("answers"),
        "the new leader has just begun to listen"
    );
    wait_for_lock(&other, files[0]).await;
    assert!(!lock(&other, files[1], LockAction::Try).await.expect("answers"), "its holder is heard");
    let refused = silent.meta().commit(files[0], ContentChange::nothing()).await;
    assert_eq!(refused.expect_err("it has lost the lock").kind(), ErrorKind::LockLost);
    silent.meta().set_lock(files[0], LockAction::Close, whole_file(&silent)).await.expect("closes");
    silent.meta().commit(files[0], ContentChange::nothing()).await.expect("locks are advisory");

    watchers.iter().for_each(tokio::task::JoinHandle::abort);
    cluster.shutdown().await.expect("shuts down");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_program_that_has_lost_its_lock_commits_nothing_until_it_has_closed_the_file() {
    let settings = MetaSettings { lock_expiry: EXPIRY, ..MetaSettings::default() };
    let cluster = LocalCluster::builder().meta_settings(settings).start().await.expect("starts");
    let (silent, other) = (cluster.client().await.expect("a client"), cluster.client().await.expect("a client"));
    let (holder, start) = (silent.create("/f").await.expect("creates"), Instant::now());
    while let Err(error) = holder.lock(LockMode::Exclusive).await {
        assert!(error.kind() == ErrorKind::Unsupported && start.elapsed() < PATIENCE, "{error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    holder.write_at(0, "late".into()).await.expect("writes");
    silent.namespace().leave().await;
    let waiter = other.open("/f").await.expect("opens");
    tokio::time::timeout(PATIENCE, waiter.lock(LockMode::Exclusive)).await.expect("in time").expect("locks");

    assert_eq!(holder.unlock().await.expect_err("it is lost").kind(), ErrorKind::LockLost);
    assert_eq!(holder.close().await.expect_err("it is still open").kind(), ErrorKind::LockLost);
    assert_eq!(other.read_file("/f").await.expect("reads"), "");
    // Metadata learns of the close in the background.
    while let Err(error) = silent.meta().commit(waiter.ino(), ContentChange::nothing()).await {
        assert!(error.kind() == ErrorKind::LockLost && start.elapsed() < PATIENCE, "{error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    cluster.shutdown().await.expect("shuts down");
}
