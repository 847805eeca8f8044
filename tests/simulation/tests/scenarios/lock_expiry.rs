//! Locks expire when metadata no longer hears from their client. A short timeout stands for thirty seconds.

use crate::cluster::{TIMEOUT, TestCluster, until};
use crate::seeded::scenario;
use std::time::Duration;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, ErrorKind, InodeId, Result};
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::{ContentChange, FileLock, LOCK_END_MAX, LockAction, LockMode, LockOwner};

const EXPIRY: Duration = Duration::from_secs(3);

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
    until("the lock is granted", async || lock(client, ino, LockAction::Queue).await.expect("answers")).await;
}

#[test]
#[ignore = "long tier"]
fn a_silent_client_loses_its_locks_and_one_that_watches_keeps_them_when_the_leader_changes() {
    scenario(async {
        let settings = MetaSettings { lock_expiry: EXPIRY, ..MetaSettings::default() };
        let mut cluster = TestCluster::with_storage(3, Profile::DEFAULT, settings).await;
        let client = async || cluster.file_client().await;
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
        cluster.kill(cluster.leader().await);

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
    });
}

#[test]
#[ignore = "long tier"]
fn a_program_that_has_lost_its_lock_commits_nothing_until_it_has_closed_the_file() {
    scenario(async {
        let settings = MetaSettings { lock_expiry: EXPIRY, ..MetaSettings::default() };
        let cluster = TestCluster::with_storage(3, Profile::DEFAULT, settings).await;
        let (silent, other) = (cluster.file_client().await, cluster.file_client().await);
        let holder = silent.create("/f").await.expect("creates");
        holder.lock(LockMode::Exclusive).await.expect("locks");
        holder.write_at(0, "late".into()).await.expect("writes");
        silent.namespace().leave().await;
        let waiter = other.open("/f").await.expect("opens");
        tokio::time::timeout(TIMEOUT, waiter.lock(LockMode::Exclusive)).await.expect("in time").expect("locks");

        assert_eq!(holder.unlock().await.expect_err("it is lost").kind(), ErrorKind::LockLost);
        assert_eq!(holder.close().await.expect_err("it is still open").kind(), ErrorKind::LockLost);
        assert_eq!(other.read_file("/f").await.expect("reads"), "");
        // Metadata learns of the close in the background.
        until("it can commit again", async || {
            let committed = silent.meta().commit(waiter.ino(), ContentChange::nothing()).await;
            committed.inspect_err(|error| assert_eq!(error.kind(), ErrorKind::LockLost, "{error}")).is_ok()
        })
        .await;
    });
}
