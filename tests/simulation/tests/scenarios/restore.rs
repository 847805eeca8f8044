//! A cluster whose metadata is lost and restored from a backup. Its storage nodes delete nothing before an administrator
//! has confirmed that.

use crate::cluster::{TestCluster, content, keep_no_versions, name, until};
use crate::seeded::scenario;
use bytes::Bytes;
use std::path::{Path, PathBuf};
use std::time::Duration;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, DigestOptions, ErrorKind, InodeId, MetaId, NodeId};
use torchfs_meta::{MetaSettings, backup};
use torchfs_protocol::meta::MembersRequest;
use torchfs_transfer::{CompactOptions, Progress, compact_tree};

const FILE_BYTES: usize = 3_000_000;

/// Uncommitted stripes are given up almost at once, like those of lost files.
const SETTINGS: fn() -> MetaSettings = || MetaSettings {
    abandoned_after: Duration::from_secs(1),
    open_files_expiry: Duration::from_secs(1),
    garbage_grace: Duration::from_secs(1),
    collect_interval: Duration::from_millis(200),
    ..MetaSettings::default()
};

/// Runs garbage collection on every storage node. Returns the number of deleted shards.
async fn collect(cluster: &TestCluster) -> usize {
    let mut deleted = 0;
    for store in &cluster.stores {
        deleted += store.collect_garbage().await.expect("collects");
    }
    deleted
}

async fn check(client: &Client, path: &str, expected: &Bytes) {
    assert!(client.read_file(path).await.expect("reads") == *expected, "{path} has other bytes");
}

async fn save_backup(cluster: &TestCluster, client: &Client) -> PathBuf {
    let file = cluster.directory.path().join("backup");
    backup::save(&**client.meta().store(), &file).await.expect("saves");
    file
}

/// Replaces the only metadata node by one from a backup, and waits until the storage nodes accept it.
async fn restore(cluster: &mut TestCluster, file: &Path) {
    cluster.stop_all().await;
    std::fs::remove_dir_all(cluster.data(MetaId(1))).expect("loses the disk");
    cluster.start_from_backup(MetaId(1), file).await;
    cluster.wait_for_stores().await;
}

#[test]
fn files_of_a_backup_are_whole_and_later_ones_wait_for_a_confirmation() {
    scenario(async {
        let mut cluster = TestCluster::with_storage(1, Profile::DEFAULT, SETTINGS()).await;
        let client = cluster.file_client().await;
        let (old, later, new) = (content(1, FILE_BYTES), content(2, FILE_BYTES), content(3, FILE_BYTES));
        client.write_file("/old", old.clone()).await.expect("writes");
        let file = save_backup(&cluster, &client).await;
        client.write_file("/later", later).await.expect("writes");
        let lost = client.stat("/later").await.expect("exists").ino;

        restore(&mut cluster, &file).await;

        let client = cluster.file_client().await;
        check(&client, "/old", &old).await;
        assert_eq!(client.stat("/later").await.expect_err("is not in the backup").kind(), ErrorKind::NotFound);
        client.write_file("/new", new.clone()).await.expect("writes");
        assert!(client.stat("/new").await.expect("exists").ino > lost);
        // Longer than all settings.
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(collect(&cluster).await, 0, "newer metadata may still be found");

        client.meta().store().change_members(MembersRequest::ConfirmRestore).await.expect("confirms");
        until("the shards of lost files are deleted", async || collect(&cluster).await > 0).await;
        check(&client, "/old", &old).await;
        check(&client, "/new", &new).await;
    });
}

#[test]
#[ignore = "long tier"]
fn snapshots_of_a_backup_keep_their_files_and_digests() {
    scenario(async {
        let mut cluster = TestCluster::with_storage(1, Profile::DEFAULT, SETTINGS()).await;
        let client = cluster.file_client().await;
        keep_no_versions(&cluster.session().await).await;
        let (old, new) = (content(1, 50_000), content(2, 50_000));
        client.mkdir("/data").await.expect("creates");
        client.write_file("/data/old", old.clone()).await.expect("writes");
        let id = client.create_snapshot("/data", "v1").await.expect("is made").id();
        let digest = client.snapshot_digest("/data@v1").await.expect("reads").digest;
        client.purge("/data/old").await.expect("removes");
        client.write_file("/data/new", new.clone()).await.expect("writes");
        // The backup does not wait for this one.
        let (root, source) = ((InodeId::ROOT, "/".to_owned()), Some(name("data")));
        let queued = client.meta().begin_snapshot(root, source, "v2".to_owned()).await.expect("begins");
        let file = save_backup(&cluster, &client).await;
        let lost = client.create_snapshot("/data", "v3").await.expect("is made").id();

        restore(&mut cluster, &file).await;

        let client = cluster.file_client().await;
        client.meta().store().change_members(MembersRequest::ConfirmRestore).await.expect("confirms");
        let failure = client.wait_for_snapshot(queued, |_| {}).await.expect_err("its id may name other files");
        assert!(failure.to_string().contains("restored"), "{failure}");
        assert_ne!(client.create_snapshot("/data", "v2").await.expect("its name is free").number, queued);
        assert_ne!(client.create_snapshot("/data", "v3").await.expect("its name is free").id(), lost);
        client.purge("/data").await.expect("removes");
        // Longer than all settings.
        tokio::time::sleep(Duration::from_secs(6)).await;
        collect(&cluster).await;
        check(&client, "/data@v1/old", &old).await;
        check(&client, "/data@v2/new", &new).await;
        let info = client.snapshot_info("/data@v1").await.expect("answers").expect("is a snapshot");
        assert_eq!((info.id(), info.digest), (id, Some(digest)));
        let mut options = DigestOptions::default();
        options.verifies = true;
        let again = Box::pin(client.snapshot_digest_with("/data@v1", options, |_, _| {}, |_| {})).await;
        assert_eq!(again.expect("reads").digest, digest);
    });
}

/// Regression: the file was lost, because the backup named only the former nodes of its shards.
#[test]
#[ignore = "long tier"]
fn shards_are_found_on_nodes_that_were_added_after_the_backup() {
    scenario(async {
        let profile = Profile::new(1, 1).expect("a profile");
        let mut cluster = TestCluster::with_storage(1, profile, MetaSettings::default()).await;
        let client = cluster.file_client().await;
        client.write_file("/file", content(1, FILE_BYTES)).await.expect("writes");
        let file = save_backup(&cluster, &client).await;

        cluster.add_stores(2).await;
        for node in [NodeId(1), NodeId(2)] {
            client.meta().set_draining(node, true).await.expect("begins");
        }
        let mut deleted = 0;
        until("the old copies are deleted", async || {
            deleted += collect(&cluster).await;
            deleted >= 2
        })
        .await;
        restore(&mut cluster, &file).await;
        let client = cluster.file_client().await;
        until("the shards are found", async || client.read_file("/file").await.is_ok()).await;
        check(&client, "/file", &content(1, FILE_BYTES)).await;
        let nodes = client.meta().map().await.expect("answers").nodes;
        assert!(nodes.iter().all(|node| !(3..=4).contains(&node.id.0)), "numbers are used again: {nodes:?}");
    });
}

/// Regression: the files were lost, because the backup named only their stripes from before the compaction.
#[test]
#[ignore = "long tier"]
fn files_that_were_compacted_after_the_backup_are_whole() {
    scenario(async {
        let mut cluster = TestCluster::with_storage(1, Profile::DEFAULT, SETTINGS()).await;
        let client = cluster.file_client().await;
        keep_no_versions(&cluster.session().await).await;
        let small = |number: usize| content(number, 50_000);
        for number in 0..10 {
            client.write_file(format!("/{number}"), small(number)).await.expect("writes");
        }
        let file = save_backup(&cluster, &client).await;
        let report =
            compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
        assert_eq!(report.moved, 10);
        let held_bytes = client.status().await.expect("answers").deleted_bytes;
        // Garbage is deleted in the order of its age.
        client.write_file("/later", content(1, FILE_BYTES)).await.expect("writes");
        client.write_file("/later", Bytes::new()).await.expect("empties");
        until("later garbage is deleted", async || client.status().await.expect("answers").deleted_bytes <= held_bytes)
            .await;

        restore(&mut cluster, &file).await;
        let client = cluster.file_client().await;
        for number in 0..10 {
            check(&client, &format!("/{number}"), &small(number)).await;
        }
    });
}

/// Regression: a job that kept its last checkpoint alone had none after a restore.
#[test]
fn deleted_content_stays_for_the_latest_backup_only() {
    scenario(async {
        let mut cluster = TestCluster::with_storage(1, Profile::DEFAULT, SETTINGS()).await;
        let client = cluster.file_client().await;
        keep_no_versions(client.meta()).await;
        let mut file = PathBuf::new();
        for round in 0..3 {
            client.write_file("/checkpoint", content(round, 1 << 20)).await.expect("writes");
            // The replaced file is collected meanwhile, so the backup does not have it.
            tokio::time::sleep(Duration::from_secs(5)).await;
            if round < 2 {
                std::fs::remove_file(&file).ok();
                file = save_backup(&cluster, &client).await;
            }
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        collect(&cluster).await;
        let backup = client.meta().overview().await.expect("answers").backup.expect("is known");
        assert_eq!((backup.kept_bytes, backup.has_lost_data), (3 << 19, false));

        restore(&mut cluster, &file).await;
        check(&cluster.file_client().await, "/checkpoint", &content(1, 1 << 20)).await;
    });
}
