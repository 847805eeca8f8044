//! Work on a whole namespace: what the daily compaction lists, and a wait that spans an outage.

use crate::cluster::{TestCluster, content};
use crate::seeded::scenario;
use rand::seq::SliceRandom;
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};
use tokio::time::sleep;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, SnapshotOptions, UploadOptions};
use torchfs_meta::MetaSettings;
use torchfs_protocol::MetaId;
use torchfs_protocol::meta::FORMAT_LEVEL;
use torchfs_transfer::{CompactReport, compact_if_due};

const FILES: usize = 200;

/// `/data` has [`FILES`] files that were stored together.
async fn cluster_with_dataset() -> (TestCluster, Client) {
    let cluster = TestCluster::with_storage(1, Profile::DEFAULT, MetaSettings::default()).await;
    cluster.wait_for_format_level(FORMAT_LEVEL).await;
    let client = cluster.file_client().await;
    client.mkdir("/data").await.expect("creates");
    client.set_retention("/", Some(Duration::ZERO)).await.expect("sets");
    let files = (0..FILES).map(|number| (format!("/data/{number}").into_bytes(), content(number, 10_000)));
    assert!(client.write_files(files.collect(), UploadOptions::default()).await.iter().all(Result::is_ok));
    (cluster, client)
}

async fn compact_on(client: &Client, day: u64) -> CompactReport {
    // The leader collects deleted files, and its overview becomes current.
    sleep(Duration::from_secs(120)).await;
    let now = SystemTime::now() + Duration::from_secs(day * 25 * 3600);
    let report = compact_if_due(client, now.into()).await.expect("compacts").expect("is due");
    assert!(report.failed.is_empty(), "{report:?}");
    report
}

#[derive(Clone, Copy, Debug)]
enum Day {
    Quiet,
    OneTinyFile,
    SmallFiles,
    Deletion,
}

#[test]
fn the_daily_compaction_lists_files_only_after_enough_was_wasted() {
    scenario(async {
        let (_cluster, client) = cluster_with_dataset().await;
        assert_eq!(compact_on(&client, 1).await.examined, FILES as u64);
        let mut days = [Day::Quiet, Day::Quiet, Day::OneTinyFile, Day::SmallFiles, Day::SmallFiles, Day::Deletion];
        days.shuffle(&mut rand::rng());
        for (number, day) in (2..).zip(days.into_iter().chain([Day::Quiet])) {
            let least_moved = match day {
                Day::Quiet => 0,
                Day::OneTinyFile => client.write_file("/tiny", "1").await.map(|_| 0).expect("writes"),
                Day::SmallFiles => {
                    for file in 0..10 {
                        client.write_file(format!("/{number}-{file}"), content(file, 30_000)).await.expect("writes");
                    }
                    10
                }
                Day::Deletion => {
                    for file in (0..FILES).step_by(2) {
                        client.purge(format!("/data/{file}")).await.expect("removes");
                    }
                    FILES as u64 / 2
                }
            };
            let report = compact_on(&client, number).await;
            assert!(report.moved >= least_moved, "{day:?} in {days:?}: {report:?}");
            assert_eq!(report.examined > 0, least_moved > 0, "{day:?} in {days:?}: {report:?}");
        }
    });
}

#[test]
fn files_that_were_too_new_are_compacted_on_a_quiet_day() {
    scenario(async {
        let (_cluster, client) = cluster_with_dataset().await;
        for file in 0..10 {
            client.write_file(format!("/{file}"), content(file, 30_000)).await.expect("writes");
        }
        assert_eq!(compact_on(&client, 0).await.moved, 0);
        assert!(compact_on(&client, 1).await.moved >= 10);
        assert_eq!(compact_on(&client, 2).await.examined, 0);
    });
}

#[test]
fn a_quiet_day_lists_only_the_way_to_unfinished_work() {
    scenario(async {
        let (_cluster, client) = cluster_with_dataset().await;
        client.mkdir_all("/runs/a/b").await.expect("creates");
        client.mkdir_all("/bucket/.torchfs-uploads").await.expect("creates");
        client.write_file("/runs/a/b/marker", "").await.expect("writes");
        compact_on(&client, 1).await;
        let inodes = async |paths: &[&str]| {
            let mut inodes = BTreeSet::new();
            for path in paths {
                inodes.insert(client.stat(path).await.expect("is there").ino);
            }
            inodes
        };
        let way_from = async |top: &str| {
            let top = client.stat(top).await.expect("is there").ino;
            BTreeSet::from_iter(client.meta().staged_below(top).await.expect("answers").expect("has few"))
        };
        let staged = client.stage_directory("/runs/a/b/checkpoint").await.expect("stages");
        assert_eq!(way_from("/").await, inodes(&["/", "/runs", "/runs/a", "/runs/a/b"]).await);
        assert_eq!(way_from("/runs/a").await, inodes(&["/runs/a", "/runs/a/b"]).await);
        assert_eq!(way_from("/data").await, BTreeSet::new());
        assert_eq!(compact_on(&client, 2).await.examined, 1, "only the marker is on the way");

        staged.publish().await.expect("publishes");
        assert_eq!(compact_on(&client, 3).await.examined, 0);
        client.mkdir("/bucket/.torchfs-uploads/1").await.expect("creates");
        assert_eq!(way_from("/").await, inodes(&["/", "/bucket"]).await);
    });
}

/// Regression: the first request without an answer ended the wait.
#[test]
fn the_wait_for_a_snapshot_outlasts_a_short_outage() {
    scenario(async {
        let (mut cluster, client) = cluster_with_dataset().await;
        let number = client.begin_snapshot("/data", "v1", &SnapshotOptions::default()).await.expect("begins");
        cluster.stop(MetaId(1)).await;
        let outage = async {
            sleep(Duration::from_secs(200)).await;
            cluster.restart(MetaId(1)).await;
        };
        let (snapshot, ()) = tokio::join!(client.wait_for_snapshot(number, |_| {}), outage);
        assert_eq!(snapshot.expect("is built").files, FILES as u64);
    });
}
