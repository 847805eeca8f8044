//! Metadata nodes whose disks have lost a sector. No acknowledged change is lost.

use crate::cluster::{TIMEOUT, TestCluster, mkdir, names};
use crate::seeded::scenario_with_real_files;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use torchfs_meta::MetaSettings;
use torchfs_protocol::MetaId;

const DIRECTORIES: usize = 100;

/// Overwrites one sector of a journal with zeros. `batches_before_end` batches follow it.
fn lose_sector(journal: &Path, batches_before_end: usize) {
    let mut bytes = std::fs::read(journal).expect("reads");
    // Most of the file is preallocated.
    bytes.truncate(4096 * bytes.chunks(4096).take_while(|page| **page != [0; 4096]).count());
    // Each batch ends with these bytes.
    let ends: Vec<usize> =
        bytes.windows(4).enumerate().filter(|(_, end)| end == b"FJL\x03").map(|(at, _)| at).collect();
    let at = ends[ends.len() - batches_before_end] / 512 * 512;
    let file = File::options().write(true).open(journal).expect("opens");
    file.write_all_at(&[0; 512], at as u64).expect("damages");
}

async fn make_directories(cluster: &TestCluster) {
    let session = cluster.session().await;
    for number in 0..DIRECTORIES {
        mkdir(&session, &format!("{number:03}")).await;
    }
}

async fn count(cluster: &TestCluster) -> usize {
    names(&cluster.session().await).await.len()
}

fn damage(cluster: &TestCluster, id: MetaId) -> Option<String> {
    cluster.nodes[&id].consensus().reports().directory().damage
}

async fn wait_until_restored(cluster: &TestCluster, id: MetaId) {
    let begin = Instant::now();
    while damage(cluster, id).is_some() || cluster.data(id).join("damaged").exists() {
        assert!(begin.elapsed() < TIMEOUT, "node {id} does not recover");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// One node is stopped while directories are created. Then all nodes lose power, and the follower's disk loses a
/// sector. The two nodes with missing data start first.
async fn survives_lost_sectors(journals: &[&str]) {
    let lose = |data: &Path| journals.iter().for_each(|journal| lose_sector(&data.join(journal), 60));
    let expected = journals.contains(&"log/0.jnl").then_some("log/0.jnl is damaged at byte");
    survives(lose, expected).await;
}

/// The same for any loss. `expected` is the node's error if it cannot vote with its remaining data.
async fn survives(lose: impl Fn(&Path), expected: Option<&str>) {
    let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
    let leader = cluster.leader().await;
    let others: Vec<MetaId> = cluster.peers.keys().copied().filter(|id| *id != leader).collect();
    let (damaged, stale) = (others[0], others[1]);
    cluster.settle().await;
    cluster.stop(stale).await;
    make_directories(&cluster).await;
    cluster.settle().await;
    cluster.stop(damaged).await;
    cluster.stop(leader).await;
    lose(&cluster.data(damaged));
    cluster.restart(damaged).await;
    cluster.restart(stale).await;
    if let Some(expected) = expected {
        // Longer than several elections.
        tokio::time::sleep(Duration::from_secs(4)).await;
        let leads = |id: &MetaId| cluster.nodes[id].leader() == Some(*id);
        assert!(!leads(&damaged) && !leads(&stale), "neither has everything");
        let found = damage(&cluster, damaged).expect("the node reports the damage");
        assert!(found.contains(expected), "{found}");
    }
    cluster.restart(leader).await;
    assert_eq!(count(&cluster).await, DIRECTORIES);
    wait_until_restored(&cluster, damaged).await;
    cluster.settle().await;
    cluster.kill(leader);
    assert_eq!(timeout(TIMEOUT, count(&cluster)).await.expect("two nodes work"), DIRECTORIES);
}

#[test]
#[ignore = "long tier"]
fn directories_survive_a_lost_sector_of_the_raft_log() {
    scenario_with_real_files(survives_lost_sectors(&["log/0.jnl"]));
}

#[test]
#[ignore = "long tier"]
fn directories_survive_lost_sectors_of_the_raft_log_and_the_state() {
    scenario_with_real_files(survives_lost_sectors(&["log/0.jnl", "state/0.jnl"]));
}

#[test]
#[ignore = "long tier"]
fn directories_survive_a_lost_sector_of_the_state() {
    scenario_with_real_files(survives_lost_sectors(&["state/0.jnl"]));
}

/// A disk is not mounted, or a directory is only half restored. Only the file `node` shows that the node has voted.
#[test]
#[ignore = "long tier"]
fn directories_survive_the_loss_of_the_raft_log_and_the_state() {
    scenario_with_real_files(async {
        let lose = |data: &Path| {
            let remove = |store| std::fs::remove_dir_all(data.join(store)).expect("removes");
            ["log", "state", "snapshots"].into_iter().for_each(remove);
        };
        survives(lose, Some("the Raft log in")).await;
    });
}

/// Two logs are damaged. One of them was damaged after more directories were created.
#[test]
#[ignore = "long tier"]
fn an_operator_who_accepts_damage_does_not_lose_what_another_damaged_log_has() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        let worse = cluster.leader().await;
        let others: Vec<MetaId> = cluster.peers.keys().copied().filter(|id| *id != worse).collect();
        let (better, stale) = (others[0], others[1]);
        cluster.settle().await;
        cluster.stop(stale).await;
        make_directories(&cluster).await;
        cluster.settle().await;
        cluster.stop_all().await;
        for (id, batches) in [(worse, 80), (better, 20)] {
            ["log/0.jnl", "state/0.jnl"]
                .iter()
                .for_each(|journal| lose_sector(&cluster.data(id).join(journal), batches));
        }
        for id in [worse, better, stale] {
            cluster.restart(id).await;
        }
        let begin = Instant::now();
        let expected = format!("start node {better} with --accept-damage");
        while !cluster.nodes[&stale].consensus().advice().is_some_and(|advice| advice.contains(&expected)) {
            let advice = || cluster.nodes.values().map(|node| node.consensus().advice()).collect::<Vec<_>>();
            assert!(begin.elapsed() < TIMEOUT, "the log does not say what to do: {:?}", advice());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        cluster.stop(worse).await;
        cluster.accept_damage = true;
        cluster.restart(worse).await;
        tokio::time::sleep(Duration::from_secs(4)).await;
        for node in cluster.nodes.values() {
            node.consensus().read_barrier().await.expect_err("nobody leads, since the other log reaches further");
        }
        cluster.stop(worse).await;
        cluster.accept_damage = false;
        cluster.restart(worse).await;
        cluster.stop(better).await;
        cluster.accept_damage = true;
        cluster.restart(better).await;
        let left = count(&cluster).await;
        assert!(left > DIRECTORIES / 2, "{left} directories are left");
        wait_until_restored(&cluster, worse).await;
        assert!(cluster.data(worse).join("damaged-kept/log").exists(), "what was not used is kept");
    });
}

/// Two of three logs are damaged, and the third node did not lead. It cannot know whether it has every change, until an
/// operator decides to continue.
#[test]
#[ignore = "long tier"]
fn a_cluster_without_an_undamaged_majority_waits_for_the_operator() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        make_directories(&cluster).await;
        cluster.settle().await;
        let leader = cluster.leader().await;
        let other = *cluster.peers.keys().find(|id| **id != leader).expect("a follower");
        cluster.stop_all().await;
        for id in [leader, other] {
            lose_sector(&cluster.data(id).join("log/0.jnl"), 60);
        }
        let ids: Vec<MetaId> = cluster.peers.keys().copied().collect();
        for id in ids {
            cluster.restart(id).await;
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        for node in cluster.nodes.values() {
            node.consensus().read_barrier().await.expect_err("nobody can lead");
        }
        assert!(damage(&cluster, leader).is_some() && damage(&cluster, other).is_some());
        cluster.stop(other).await;
        cluster.accept_damage = true;
        cluster.restart(other).await;
        assert_eq!(count(&cluster).await, DIRECTORIES, "the third one has them all");
        wait_until_restored(&cluster, other).await;
        wait_until_restored(&cluster, leader).await;
    });
}

/// Otherwise the node would count as new and found an empty cluster.
#[test]
#[ignore = "long tier"]
fn a_damaged_single_node_does_not_begin_anew() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(1, MetaSettings::default()).await;
        make_directories(&cluster).await;
        let id = MetaId(1);
        cluster.stop(id).await;
        lose_sector(&cluster.data(id).join("log/0.jnl"), 60);
        cluster.restart(id).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        cluster.nodes[&id].consensus().read_barrier().await.expect_err("it does not lead");
        assert!(damage(&cluster, id).is_some());
        cluster.stop(id).await;
        cluster.accept_damage = true;
        cluster.restart(id).await;
        let left = count(&cluster).await;
        assert!((1..=DIRECTORIES).contains(&left), "what was written before the damage is there: {left}");
        wait_until_restored(&cluster, id).await;
    });
}
