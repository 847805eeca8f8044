//! A cluster whose metadata is lost and restored from a backup. Its storage nodes delete nothing before an administrator
//! has confirmed that.

mod access;

use crate::versions::keep_versions;
use bytes::Bytes;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use torchfs_core::layout::Profile;
use torchfs_core::meta::MembersRequest;
use torchfs_core::{Client, ErrorKind, NodeId};
use torchfs_local::LocalCluster;
use torchfs_meta::{MetaSettings, backup};
use torchfs_transfer::{CompactOptions, Progress, compact_tree};

const PATIENCE: Duration = Duration::from_secs(120);

/// Uncommitted stripes are given up almost at once, like those of lost files.
const SETTINGS: fn() -> MetaSettings = || MetaSettings {
    abandoned_after: Duration::from_secs(1),
    open_files_expiry: Duration::from_secs(1),
    garbage_grace: Duration::from_secs(1),
    collect_interval: Duration::from_millis(200),
    ..MetaSettings::default()
};

fn content(seed: usize) -> Bytes {
    (0..3_000_000).map(|at: usize| (at * 31 + at / 997 + seed) as u8).collect()
}

/// Runs garbage collection on every storage node. Returns the number of deleted shards.
async fn collect(cluster: &LocalCluster) -> usize {
    let mut deleted = 0;
    for number in 1..=cluster.store_addrs().len() {
        deleted += cluster.collect_garbage(number).await.expect("collects");
    }
    deleted
}

async fn check(client: &Client, path: &str, expected: &Bytes) {
    assert!(client.read_file(path).await.expect("reads") == *expected, "{path} has other bytes");
}

async fn save_backup(cluster: &LocalCluster, client: &Client) -> PathBuf {
    let file = cluster.data_dir().join("backup");
    let begin = Instant::now();
    // The cluster reaches the format level within a second.
    while let Err(error) = backup::save(&**client.meta().store(), &file).await {
        assert!(begin.elapsed() < PATIENCE, "{error}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    file
}

/// Replaces the only metadata node by one from a backup.
async fn restore(cluster: &LocalCluster, file: PathBuf) {
    cluster.stop_meta(1).expect("stops");
    let data = cluster.data_dir().join("meta-1");
    let begin = Instant::now();
    // The threads of the stopped node may still write.
    while data.exists() {
        std::fs::remove_dir_all(&data).ok();
        assert!(begin.elapsed() < PATIENCE);
    }
    let restored = tokio::task::spawn_blocking(move || backup::restore(&file, &data)).await.expect("runs");
    restored.expect("restores");
    cluster.start_meta(1).await.expect("starts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_of_a_backup_are_whole_and_later_ones_wait_for_a_confirmation() {
    let cluster = LocalCluster::builder().metas(1).stores(6).meta_settings(SETTINGS()).start().await.expect("starts");
    let client = cluster.client().await.expect("connects");
    let (old, later, new) = (content(1), content(2), content(3));
    client.write_file("/old", old.clone()).await.expect("writes");
    let file = save_backup(&cluster, &client).await;
    client.write_file("/later", later).await.expect("writes");
    let lost = client.stat("/later").await.expect("exists").ino;

    restore(&cluster, file).await;
    cluster.wait_for_stores(6, PATIENCE).await.expect("the storage nodes accept the restored metadata");

    let client = cluster.client().await.expect("connects");
    check(&client, "/old", &old).await;
    assert_eq!(client.stat("/later").await.expect_err("is not in the backup").kind(), ErrorKind::NotFound);
    client.write_file("/new", new.clone()).await.expect("writes");
    assert!(client.stat("/new").await.expect("exists").ino > lost);
    // Longer than all settings.
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert_eq!(collect(&cluster).await, 0, "newer metadata may still be found");

    client.meta().store().change_members(MembersRequest::ConfirmRestore).await.expect("confirms");
    let begin = Instant::now();
    while collect(&cluster).await == 0 {
        assert!(begin.elapsed() < PATIENCE, "the shards of lost files stay");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    check(&client, "/old", &old).await;
    check(&client, "/new", &new).await;
    cluster.shutdown().await.expect("stops");
}

/// Regression: the file was lost, because the backup named only the former nodes of its shards.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn shards_are_found_on_nodes_that_were_added_after_the_backup() {
    let data = tempfile::tempdir().expect("temp directory");
    let start = async |stores| {
        let builder = LocalCluster::builder().metas(1).stores(stores).profile(Profile::new(1, 1).expect("a profile"));
        let cluster = builder.data_dir(data.path()).start().await.expect("starts");
        let client = cluster.client().await.expect("connects");
        (cluster, client)
    };
    let (cluster, client) = start(2).await;
    client.write_file("/file", content(1)).await.expect("writes");
    let file = save_backup(&cluster, &client).await;
    cluster.shutdown().await.expect("stops");

    let (cluster, client) = start(4).await;
    for node in [NodeId(1), NodeId(2)] {
        client.meta().set_draining(node, true).await.expect("begins");
    }
    let (begin, mut deleted) = (Instant::now(), 0);
    while deleted < 2 {
        assert!(begin.elapsed() < PATIENCE, "the old copies stay");
        tokio::time::sleep(Duration::from_millis(200)).await;
        deleted += collect(&cluster).await;
    }
    restore(&cluster, file).await;
    let client = cluster.client().await.expect("connects");
    while let Err(error) = client.read_file("/file").await {
        assert!(begin.elapsed() < PATIENCE, "{error}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    check(&client, "/file", &content(1)).await;
    cluster.wait_for_stores(4, PATIENCE).await.expect("the added nodes register again");
    let nodes = client.meta().map().await.expect("answers").nodes;
    assert!(nodes.iter().all(|node| !(3..=4).contains(&node.id.0)), "numbers are used again: {nodes:?}");
    cluster.shutdown().await.expect("stops");
}

/// Regression: the files were lost, because the backup named only their stripes from before the compaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn files_that_were_compacted_after_the_backup_are_whole() {
    let cluster = LocalCluster::builder().metas(1).stores(6).meta_settings(SETTINGS()).start().await.expect("starts");
    let client = cluster.client().await.expect("connects");
    keep_versions(&client, Duration::ZERO).await;
    let small = |number: usize| content(number).slice(..50_000);
    for number in 0..10 {
        client.write_file(format!("/{number}"), small(number)).await.expect("writes");
    }
    let file = save_backup(&cluster, &client).await;
    let report = compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("compacts");
    assert_eq!(report.moved, 10);
    let held_bytes = client.status().await.expect("answers").deleted_bytes;
    // Garbage is deleted in the order of its age.
    client.write_file("/later", content(1)).await.expect("writes");
    client.write_file("/later", Bytes::new()).await.expect("empties");
    let begin = Instant::now();
    while client.status().await.expect("answers").deleted_bytes > held_bytes {
        assert!(begin.elapsed() < PATIENCE, "later garbage stays");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    restore(&cluster, file).await;
    cluster.wait_for_stores(6, PATIENCE).await.expect("the storage nodes accept the restored metadata");
    let client = cluster.client().await.expect("connects");
    for number in 0..10 {
        check(&client, &format!("/{number}"), &small(number)).await;
    }
    cluster.shutdown().await.expect("stops");
}
