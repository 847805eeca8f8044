//! Metadata nodes whose data directory was copied, restored from a backup or rolled back. No acknowledged change is
//! lost.

use crate::cluster::{TIMEOUT, TestCluster, mkdir, names};
use crate::network::{MemoryListener, new_addr};
use crate::seeded::scenario_with_real_files;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use torchfs_meta::{MetaConfig, MetaNode, MetaSettings};
use torchfs_protocol::{Error, ErrorKind, MetaId};

fn expected(all: &[&str]) -> BTreeSet<String> {
    all.iter().map(ToString::to_string).collect()
}

/// Copies the content of a directory. Creates the target if it is missing. Existing files keep their inodes.
fn copy(from: &Path, to: &Path) {
    // Holes in place of the preallocated zeros of journals, which take long to write and to verify.
    copy_with("--sparse=always", from, to);
}

fn copy_with(flag: &str, from: &Path, to: &Path) {
    // The status does not count: a running node may delete a journal in the meantime.
    let copied = Command::new("cp").args(["-rT", flag]).args([from, to]).output().expect("runs");
    assert!(to.join("node").exists(), "{copied:?}");
}

/// Replaces the content of a directory as a rolled-back disk would: the file that distinguishes a copy from the
/// original stays.
fn set_back(directory: &Path, backup: &Path) {
    for entry in std::fs::read_dir(directory).expect("lists") {
        let path = entry.expect("lists").path();
        if path.is_dir() {
            std::fs::remove_dir_all(path).expect("removes");
        } else if !path.ends_with("lock") {
            std::fs::remove_file(path).expect("removes");
        }
    }
    copy(backup, directory);
}

fn restore(directory: &Path, backup: &Path) {
    std::fs::remove_dir_all(directory).expect("removes");
    copy(backup, directory);
}

fn node_file(data: &Path) -> String {
    std::fs::read_to_string(data.join("node")).expect("reads")
}

fn is_admitted(data: &Path) -> bool {
    node_file(data).contains("admitted yes")
}

async fn wait_until_admitted(data: &Path) {
    let begin = Instant::now();
    while !is_admitted(data) {
        assert!(begin.elapsed() < TIMEOUT, "{} never votes", data.display());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until `peer` knows the current process of the node.
async fn wait_until_known(cluster: &TestCluster, node: MetaId, peer: MetaId) {
    let own = node_file(&cluster.data(node));
    let start = own.lines().filter_map(|line| line.strip_prefix("start ")).next_back().expect("a start").to_owned();
    let begin = Instant::now();
    while !node_file(&cluster.data(peer)).contains(&start) {
        assert!(begin.elapsed() < TIMEOUT, "node {peer} never hears of node {node}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Starts a copy of a node's directory on a port of its own.
async fn start_copy(cluster: &TestCluster, id: MetaId) -> (MetaNode, MetaConfig) {
    let data = cluster.directory.path().join("copy");
    copy(&cluster.data(id), &data);
    let listener = MemoryListener::bind(new_addr());
    let config = MetaConfig { data, ..cluster.config(id) };
    (MetaNode::start_with(config.clone(), cluster.settings, listener).await.expect("starts"), config)
}

async fn end(node: &MetaNode) -> Error {
    timeout(TIMEOUT, node.wait()).await.expect("ends").expect_err("by an error")
}

/// Returns the leader and the two other nodes.
async fn roles(cluster: &TestCluster) -> (MetaId, MetaId, MetaId) {
    let leader = cluster.leader().await;
    let others: Vec<MetaId> = cluster.peers.keys().copied().filter(|id| *id != leader).collect();
    (leader, others[0], others[1])
}

#[test]
#[ignore = "long tier"]
fn a_copy_of_any_node_does_not_run_beside_its_original() {
    scenario_with_real_files(async {
        let cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        let (leader, follower, _) = roles(&cluster).await;
        for id in [leader, follower] {
            cluster.settle().await;
            let (second, config) = start_copy(&cluster, id).await;
            let error = end(&second).await;
            assert_eq!(error.kind(), ErrorKind::Exists);
            assert!(error.to_string().contains(&cluster.peers[&id]), "names the original's address: {error}");
            assert!(!is_admitted(&config.data));
            second.shutdown().await;
            std::fs::remove_dir_all(&config.data).expect("removes");
            // The original continues to work.
            mkdir(&session, &format!("beside-{id}")).await;
            cluster.settle().await;
            assert!(is_admitted(&cluster.data(id)));
        }
        assert_eq!(cluster.leader().await, leader, "nobody was disturbed");
        assert_eq!(names(&session).await.len(), 3);
    });
}

/// The same with an empty directory: a second node with the same id.
#[test]
#[ignore = "long tier"]
fn a_second_node_with_an_empty_directory_does_not_run_beside_the_first() {
    scenario_with_real_files(async {
        let cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        mkdir(&cluster.session().await, "before").await;
        let id = cluster.leader().await;
        let config = MetaConfig { data: cluster.directory.path().join("second"), ..cluster.config(id) };
        let listener = MemoryListener::bind(new_addr());
        let second = MetaNode::start_with(config, cluster.settings, listener).await.expect("starts");
        assert_eq!(end(&second).await.kind(), ErrorKind::Exists);
        assert_eq!(cluster.leader().await, id);
    });
}

/// Two nodes have a name. One of them is rolled back to an earlier state, the other is stopped. The third node never
/// had the name, and must not lead together with the node that has forgotten it.
#[test]
#[ignore = "long tier"]
fn a_backup_in_place_of_what_was_newer_does_not_vote() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        let (leader, old, behind) = roles(&cluster).await;
        cluster.settle().await;
        let backup = cluster.directory.path().join("backup");
        // The backup is made while the node runs, and the node is not restarted before the loss. So no start id
        // distinguishes the two.
        copy(&cluster.data(old), &backup);
        cluster.stop(behind).await;
        mkdir(&session, "acknowledged").await;
        cluster.stop(old).await;
        cluster.stop(leader).await;
        restore(&cluster.data(old), &backup);
        cluster.restart(old).await;
        cluster.restart(behind).await;
        // Longer than several elections.
        tokio::time::sleep(Duration::from_secs(5)).await;
        for node in cluster.nodes.values() {
            assert!(node.leader().is_none_or(|id| id == leader), "nobody else can know what was acknowledged");
        }
        assert!(!is_admitted(&cluster.data(old)));
        cluster.restart(leader).await;
        let session = cluster.session().await;
        assert_eq!(names(&session).await, expected(&["before", "acknowledged"]));
        wait_until_admitted(&cluster.data(old)).await;
        cluster.kill(leader);
        mkdir(&session, "after").await;
        assert_eq!(names(&session).await, expected(&["before", "acknowledged", "after"]));
    });
}

/// A disk that was rolled back to an older image looks like the same directory, but its peers know a later start.
#[test]
#[ignore = "long tier"]
fn a_disk_that_was_set_back_does_not_vote() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        let (leader, old, behind) = roles(&cluster).await;
        cluster.stop(old).await;
        let image = cluster.directory.path().join("image");
        copy(&cluster.data(old), &image);
        cluster.restart(old).await;
        mkdir(&session, "later").await;
        cluster.settle().await;
        wait_until_known(&cluster, old, behind).await;
        cluster.stop(behind).await;
        mkdir(&session, "acknowledged").await;
        cluster.stop(old).await;
        set_back(&cluster.data(old), &image);
        cluster.stop(leader).await;
        cluster.restart(behind).await;
        cluster.restart(old).await;
        let error = end(&cluster.nodes[&old]).await;
        assert_eq!(error.kind(), ErrorKind::Exists);
        assert!(error.to_string().contains("out of date"), "{error}");
        assert!(cluster.nodes[&behind].leader().is_none_or(|id| id == leader));
        // The error says that the node may be started again.
        cluster.stop(old).await;
        cluster.restart(old).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(!is_admitted(&cluster.data(old)) && cluster.nodes[&behind].leader().is_none_or(|id| id == leader));
        cluster.restart(leader).await;
        wait_until_admitted(&cluster.data(old)).await;
        assert_eq!(names(&cluster.session().await).await, expected(&["before", "later", "acknowledged"]));
    });
}

/// Two processes claim to be the same node, and each of two peers reaches a different one.
#[test]
#[ignore = "long tier"]
fn a_copy_on_the_other_side_of_a_partition_does_not_vote() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        let (leader, original, far) = roles(&cluster).await;
        cluster.settle().await;
        let data = cluster.directory.path().join("copy");
        copy(&cluster.data(original), &data);
        mkdir(&session, "acknowledged").await;
        cluster.stop(far).await;
        // The copy and `far` reach each other on ports that the other two nodes do not know. Where these look for the
        // leader, no process listens.
        let peers: BTreeMap<MetaId, String> = [original, far, leader].map(|id| (id, new_addr().to_string())).into();
        let listener = MemoryListener::bind(peers[&original].parse().expect("an address"));
        let whole = std::mem::replace(&mut cluster.peers, peers);
        let config = MetaConfig { data: data.clone(), ..cluster.config(original) };
        let second = MetaNode::start_with(config, cluster.settings, listener).await.expect("starts");
        cluster.restart(far).await;
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert!(!is_admitted(&data));
        assert!(second.leader().is_none_or(|id| id == leader), "no second leader");
        mkdir(&session, "still").await;
        second.shutdown().await;
        cluster.stop(far).await;
        // The network is whole again. The node that accepted the copy refuses the original until that has caught up.
        cluster.peers = whole;
        cluster.restart(far).await;
        assert_eq!(end(&cluster.nodes[&original]).await.kind(), ErrorKind::Exists);
        cluster.stop(original).await;
        cluster.restart(original).await;
        wait_until_admitted(&cluster.data(original)).await;
        cluster.stop(leader).await;
        mkdir(&session, "after").await;
        assert_eq!(names(&session).await, expected(&["before", "acknowledged", "still", "after"]));
    });
}

/// A cluster that was moved to other disks: all directories are copies, and two are older than the third.
#[test]
#[ignore = "long tier"]
fn a_cluster_of_copies_continues_from_the_one_that_has_most() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        cluster.settle().await;
        let (leader, one, other) = roles(&cluster).await;
        let backup = |id: MetaId| cluster.directory.path().join(format!("backup-{id}"));
        copy(&cluster.data(one), &backup(one));
        copy(&cluster.data(other), &backup(other));
        mkdir(&session, "later").await;
        copy(&cluster.data(leader), &backup(leader));
        let backups = [leader, one, other].map(|id| (id, backup(id)));
        cluster.stop_all().await;
        for (id, backup) in backups {
            restore(&cluster.data(id), &backup);
            cluster.restart(id).await;
        }
        let session = cluster.session().await;
        mkdir(&session, "after").await;
        assert_eq!(names(&session).await, expected(&["before", "later", "after"]));
        for id in [leader, one, other] {
            wait_until_admitted(&cluster.data(id)).await;
        }
        // The nodes are now ordinary nodes again.
        cluster.stop_all().await;
        for id in [one, other] {
            cluster.restart(id).await;
        }
        assert_eq!(names(&cluster.session().await).await.len(), 3);
    });
}

/// Replaces the directories of some nodes of a stopped cluster by copies.
fn move_to_other_disks(cluster: &TestCluster, ids: &[MetaId]) {
    for id in ids {
        let backup = cluster.directory.path().join(format!("moved-{id}"));
        copy(&cluster.data(*id), &backup);
        restore(&cluster.data(*id), &backup);
    }
}

#[test]
#[ignore = "long tier"]
fn a_cluster_works_after_two_of_three_directories_were_moved_to_other_disks() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        mkdir(&cluster.session().await, "before").await;
        let all = <[MetaId; 3]>::from(roles(&cluster).await);
        cluster.settle().await;
        // At once and without a new leader, which would write an entry that the others lack.
        futures::future::join_all(std::mem::take(&mut cluster.nodes).into_values().map(MetaNode::shutdown)).await;
        move_to_other_disks(&cluster, &all[..2]);
        for id in all {
            cluster.restart(id).await;
        }
        mkdir(&cluster.session().await, "after").await;
        assert_eq!(names(&cluster.session().await).await, expected(&["before", "after"]));
        for id in all {
            wait_until_admitted(&cluster.data(id)).await;
        }
    });
}

#[test]
#[ignore = "long tier"]
fn a_cluster_of_copies_works_although_one_of_them_is_damaged() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        mkdir(&cluster.session().await, "before").await;
        let all = <[MetaId; 3]>::from(roles(&cluster).await);
        cluster.settle().await;
        cluster.stop_all().await;
        move_to_other_disks(&cluster, &all);
        for space in std::fs::read_dir(cluster.data(all[0]).join("state/keyspaces")).expect("lists") {
            std::fs::write(space.expect("lists").path().join("current"), [0xff; 20]).expect("damages");
        }
        for id in all {
            cluster.restart(id).await;
        }
        assert_eq!(names(&cluster.session().await).await, expected(&["before"]));
        for id in all {
            wait_until_admitted(&cluster.data(id)).await;
        }
    });
}

#[test]
#[ignore = "long tier"]
fn a_majority_starts_without_the_others_and_those_come_back_later() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(3, MetaSettings::default()).await;
        mkdir(&cluster.session().await, "before").await;
        cluster.settle().await;
        let all: Vec<MetaId> = cluster.peers.keys().copied().collect();
        for away in &all {
            cluster.stop_all().await;
            // The stopped node does not learn of these starts.
            for _ in 0..3 {
                for id in all.iter().filter(|id| *id != away) {
                    cluster.restart(*id).await;
                }
                mkdir(&cluster.session().await, &format!("without-{away}-{}", rand::random::<u64>())).await;
                cluster.stop_all().await;
            }
            for id in &all {
                cluster.restart(*id).await;
            }
            cluster.leader().await;
            cluster.settle().await;
        }
        assert_eq!(names(&cluster.session().await).await.len(), 10);
    });
}

#[test]
#[ignore = "long tier"]
fn a_single_node_continues_from_a_copy() {
    scenario_with_real_files(async {
        let mut cluster = TestCluster::start_on_fjall(1, MetaSettings::default()).await;
        mkdir(&cluster.session().await, "before").await;
        cluster.stop(MetaId(1)).await;
        let backup = cluster.directory.path().join("backup");
        std::fs::rename(cluster.data(MetaId(1)), &backup).expect("moves");
        copy_with("--sparse=never", &backup, &cluster.data(MetaId(1)));
        cluster.restart(MetaId(1)).await;
        assert_eq!(names(&cluster.session().await).await, expected(&["before"]));
    });
}
