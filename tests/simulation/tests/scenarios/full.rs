//! What is reclaimed when a write finds the cluster full.

use crate::cluster::{TestCluster, content};
use crate::seeded::{scenario, scenario_with_seeds};
use bytes::Bytes;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, ErrorKind, UploadOptions};
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::{FORMAT_LEVEL, Quota};

const MIB: usize = 1 << 20;

/// It holds about 24 MiB of content. `/quiet` has a quota, and a deleted file that can be restored.
async fn small_cluster() -> (TestCluster, Client) {
    let cluster = TestCluster::new(1, MetaSettings::default());
    let mut cluster = TestCluster { is_insecure: true, store_bytes: 6 << 20, ..cluster }.started().await;
    cluster.wait_for_format_level(FORMAT_LEVEL).await;
    cluster.add_stores(Profile::DEFAULT.shards()).await;
    cluster.wait_for_stores().await;
    let client = cluster.file_client().await;
    for team in ["/quiet", "/busy"] {
        client.mkdir(team).await.expect("creates");
        client.set_quota(team, Quota::new(Some(1 << 30), None)).await.expect("sets");
    }
    client.write_file("/quiet/deleted", content(0, 100_000)).await.expect("writes");
    client.unlink("/quiet/deleted").await.expect("removes");
    (cluster, client)
}

async fn assert_restorable(client: &Client) {
    let ino = client.stat("/quiet").await.expect("is there").ino;
    assert_eq!(client.meta().versions(ino, None, None).await.expect("lists").versions.len(), 1);
}

/// Regression: each step took 1,024 files of the snapshot that freed nothing, and then earlier versions came first.
#[test]
#[ignore = "long tier"]
fn a_removed_snapshot_gives_way_before_deleted_files() {
    scenario(async {
        let (_cluster, client) = small_cluster().await;
        let small = (0..2100).map(|number| (format!("/busy/{number}").into_bytes(), Bytes::from_static(b"live")));
        let results = client.write_files(small.collect(), UploadOptions::default()).await;
        assert!(results.iter().all(Result::is_ok));
        client.write_file("/busy/old", content(1, 14 * MIB)).await.expect("writes");
        client.create_snapshot("/busy", "v1").await.expect("builds");
        let old = client.stat("/busy/old").await.expect("is there").ino;
        client.unlink("/busy/old").await.expect("removes");
        client.meta().apply_for_done(torchfs_protocol::meta::MetaOp::DropVersions(vec![old])).await.expect("drops");
        tokio::time::sleep(Duration::from_secs(15)).await;

        client.remove_snapshot("/busy@v1").await.expect("removes");
        let began = Instant::now();
        client.write_file("/busy/new", content(2, 14 * MIB)).await.expect("gets the space");
        assert!(began.elapsed() < Duration::from_secs(9), "{:?}", began.elapsed());
        assert_restorable(&client).await;
    });
}

#[test]
fn a_team_that_keeps_overwriting_displaces_only_its_own_versions() {
    scenario(async {
        let (_cluster, client) = small_cluster().await;
        for round in 0..6 {
            client.write_file("/busy/checkpoint", content(round, 6 * MIB)).await.expect("gets the space");
        }
        assert_restorable(&client).await;
    });
}

#[test]
fn undelete_fails_for_files_that_gave_way_and_restores_the_others() {
    scenario(async {
        let (_cluster, client) = small_cluster().await;
        client.mkdir("/busy/data").await.expect("creates");
        client.write_file("/busy/data/large", content(1, 14 * MIB)).await.expect("writes");
        // An empty file frees nothing, so it is kept.
        client.write_file("/busy/data/marker", "").await.expect("writes");
        client.remove_all("/busy/data").await.expect("removes");
        client.write_file("/busy/new", content(2, 14 * MIB)).await.expect("gets the space");

        let deleted = client.versions("/busy/data").await.expect("lists").remove(0);
        let directory = client.restore_version(&deleted, "/busy/data").await.expect_err("lacks a file");
        client.stat("/busy/data/marker").await.expect("is back");
        let tree = client.restore_contents("/busy").await.expect_err("lacks a file");
        for error in [directory, tree] {
            assert!(error.kind() == ErrorKind::NotFound && error.to_string().contains("was full"), "{error}");
        }
        assert_eq!(client.restore_contents("/quiet").await.expect("has lost nothing").restored, 1);
    });
}

#[test]
fn the_data_of_a_backup_gives_way_and_status_says_so() {
    scenario(async {
        let (cluster, client) = small_cluster().await;
        client.set_retention("/busy", Some(Duration::ZERO)).await.expect("sets");
        client.write_file("/busy/old", content(1, 14 * MIB)).await.expect("writes");
        let file = cluster.directory.path().join("backup");
        torchfs_meta::backup::save(&**client.meta().store(), &file).await.expect("saves");
        client.unlink("/busy/old").await.expect("removes");
        client.write_file("/busy/new", content(2, 14 * MIB)).await.expect("gets the space");
        tokio::time::sleep(Duration::from_secs(2)).await;
        let warnings = Box::pin(torchfs_core::admin::health(&client)).await.expect("answers").warnings;
        assert!(warnings.concat().contains("the latest backup names deleted files"), "{warnings:?}");
        assert_restorable(&client).await;
    });
}

/// Regression: compaction must write before it frees anything, and found no space.
#[test]
#[ignore = "long tier"]
fn a_full_cluster_compacts() {
    scenario_with_seeds(&[12, 84], async {
        let (_cluster, client) = small_cluster().await;
        let mut files = 0;
        while client.write_file(format!("/busy/{files}"), content(files, 60_000)).await.is_ok() {
            files += 1;
        }
        let (overview, space) =
            (client.meta().overview().await.expect("answers"), client.fs_stat().await.expect("answers"));
        assert!(overview.compactable_bytes > 12 << 20 && overview.is_worth_compacting(space.used_bytes));
        assert!(!overview.is_worth_compacting(100 * space.used_bytes));
        let report = torchfs_transfer::compact_tree(&client, "/", Default::default(), &Default::default()).await;
        assert_eq!(report.expect("compacts").failed.first().map(|(path, error)| format!("{path}: {error}")), None);
        client.write_file("/busy/new", content(0, 6 * MIB)).await.expect("gets the space");
        for file in 0..files {
            assert!(client.read_file(format!("/busy/{file}")).await.expect("reads") == content(file, 60_000));
        }
    });
}
