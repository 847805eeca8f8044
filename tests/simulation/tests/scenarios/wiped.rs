//! Metadata nodes whose data directory was wiped. They do not vote before they have caught up.

use crate::cluster::{TIMEOUT, TestCluster, mkdir, names};
use crate::network::new_addr;
use crate::seeded::scenario;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use torchfs_meta::MetaSettings;
use torchfs_meta::raft::Compaction;
use torchfs_protocol::meta::MetaSession;
use torchfs_protocol::{InodeId, MetaId};

async fn count(session: &MetaSession) -> usize {
    names(session).await.len()
}

/// Stops a node and deletes all its data.
async fn wipe(cluster: &mut TestCluster, id: MetaId) {
    // A clean stop ensures that no thread still writes to the directory.
    cluster.stop(id).await;
    std::fs::remove_dir_all(cluster.data(id)).expect("wipes");
}

fn is_admitted(cluster: &TestCluster, id: MetaId) -> bool {
    std::fs::read_to_string(cluster.data(id).join("node")).expect("reads").contains("admitted yes")
}

async fn wait_until_admitted(cluster: &TestCluster, id: MetaId) {
    let begin = Instant::now();
    while !is_admitted(cluster, id) {
        assert!(begin.elapsed() < TIMEOUT, "node {id} never votes");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the leader and the two other nodes.
async fn roles(cluster: &TestCluster) -> (MetaId, MetaId, MetaId) {
    let leader = cluster.leader().await;
    let others: Vec<MetaId> = cluster.peers.keys().copied().filter(|id| *id != leader).collect();
    (leader, others[0], others[1])
}

/// Two nodes have a name. One of them is wiped, the other is killed. The third node never had the name, and must not
/// lead together with the wiped one.
#[test]
#[ignore = "long tier"]
fn a_wiped_node_does_not_elect_a_leader_that_lacks_an_acknowledged_name() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        let (leader, wiped, behind) = roles(&cluster).await;
        cluster.settle().await;
        cluster.stop(behind).await;
        mkdir(&session, "acknowledged").await;
        wipe(&mut cluster, wiped).await;
        cluster.stop(leader).await;
        cluster.restart(wiped).await;
        cluster.restart(behind).await;
        // Longer than several elections.
        tokio::time::sleep(Duration::from_secs(5)).await;
        for node in cluster.nodes.values() {
            // The node may still remember the stopped leader.
            assert!(node.leader().is_none_or(|id| id == leader), "nobody else can know what was acknowledged");
        }
        assert!(!is_admitted(&cluster, wiped));
        cluster.restart(leader).await;
        let session = cluster.session().await;
        assert_eq!(count(&session).await, 2);
        wait_until_admitted(&cluster, wiped).await;
        assert_eq!(cluster.leader().await, leader, "the only one that has everything");
    });
}

/// A leader continues with a follower that has lost all its data. The follower catches up by the log or by a snapshot,
/// and then votes.
#[test]
#[ignore = "long tier"]
fn a_wiped_node_catches_up_and_then_counts_again() {
    scenario(async {
        let compaction = Compaction { entries: 100, keep: 10 };
        let mut cluster = TestCluster::start(3, MetaSettings { compaction, ..MetaSettings::default() }).await;
        let session = cluster.session().await;
        for round in 0..3u64 {
            for number in 0..80 {
                mkdir(&session, &format!("{round}-{number}")).await;
            }
            // The second round wipes the leader. The other rounds wipe a follower.
            let (leader, follower, _) = roles(&cluster).await;
            let wiped = if round == 1 { leader } else { follower };
            wipe(&mut cluster, wiped).await;
            cluster.restart(wiped).await;
            wait_until_admitted(&cluster, wiped).await;
            cluster.settle().await;
            // With another node stopped, the cluster works only if the wiped node votes.
            let away = *cluster.peers.keys().rfind(|id| **id != wiped).expect("another");
            cluster.kill(away);
            timeout(TIMEOUT, mkdir(&session, &format!("after-{round}"))).await.expect("two of three work");
            assert_eq!(count(&session).await, 81 * (round as usize + 1));
            cluster.restart(away).await;
        }
    });
}

/// The state of each node, according to the leader.
async fn states(session: &MetaSession) -> BTreeMap<MetaId, String> {
    let status = session.status().await.expect("status");
    status.metas.into_iter().map(|meta| (meta.id, meta.state)).collect()
}

async fn wait_for_state(session: &MetaSession, id: MetaId, state: &str) {
    let begin = Instant::now();
    while states(session).await[&id] != state {
        assert!(begin.elapsed() < TIMEOUT, "node {id} is never {state}: {:?}", states(session).await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The wiped node needs an answer from every peer, and one of them is stopped.
#[test]
#[ignore = "long tier"]
fn a_wiped_node_is_shown_as_joining_until_it_votes() {
    scenario(async {
        let mut cluster = TestCluster::start(5, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        let (leader, wiped, away) = roles(&cluster).await;
        for id in [wiped, away] {
            wait_for_state(&session, id, "follower").await;
        }
        cluster.stop(away).await;
        wipe(&mut cluster, wiped).await;
        wait_for_state(&session, wiped, "down").await;
        cluster.restart(wiped).await;
        wait_for_state(&session, wiped, "joining").await;
        // Longer than the node needs to catch up.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let now = states(&session).await;
        assert_eq!((now[&leader].as_str(), now[&wiped].as_str(), now[&away].as_str()), ("leader", "joining", "down"));
        cluster.restart(away).await;
        wait_for_state(&session, wiped, "follower").await;
        assert!(is_admitted(&cluster, wiped));
    });
}

/// A machine is replaced by another one with a new address. The other nodes are restarted with this address, one after
/// the other.
#[test]
#[ignore = "long tier"]
fn a_node_is_replaced_by_one_at_another_address() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        let (leader, replaced, other) = roles(&cluster).await;
        wipe(&mut cluster, replaced).await;
        let free = new_addr().to_string();
        cluster.peers.insert(replaced, free.clone());
        cluster.restart(replaced).await;
        for id in [other, leader] {
            cluster.stop(id).await;
            cluster.restart(id).await;
        }
        wait_until_admitted(&cluster, replaced).await;
        let session = cluster.session().await;
        wait_for_state(&session, replaced, "follower").await;
        let status = session.status().await.expect("status");
        assert!(status.metas.iter().any(|meta| meta.id == replaced && meta.addr == free));
        cluster.kill(leader);
        timeout(TIMEOUT, mkdir(&session, "after")).await.expect("two of three work");
        assert_eq!(count(&session).await, 2);
    });
}

/// A node that was wiped before the cluster was formed has lost nothing.
#[test]
#[ignore = "long tier"]
fn nodes_wiped_before_the_cluster_is_formed_form_it() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        cluster.leader().await;
        cluster.stop_all().await;
        let ids: Vec<MetaId> = cluster.peers.keys().copied().collect();
        ids.iter().for_each(|id| std::fs::remove_dir_all(cluster.data(*id)).expect("wipes"));
        cluster.restart(ids[0]).await;
        cluster.restart(ids[1]).await;
        // The nodes have greeted each other and wait for the third.
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(cluster.nodes.values().all(|node| node.leader().is_none()));
        wipe(&mut cluster, ids[0]).await;
        wipe(&mut cluster, ids[1]).await;
        for id in ids {
            cluster.restart(id).await;
        }
        mkdir(&cluster.session().await, "a").await;
    });
}

/// The third node has everything, but only an operator can know that.
#[test]
#[ignore = "long tier"]
fn a_cluster_that_lost_two_of_three_disks_continues_when_the_operator_says_so() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        mkdir(&cluster.session().await, "before").await;
        let (third, one, other) = roles(&cluster).await;
        cluster.settle().await;
        wipe(&mut cluster, one).await;
        wipe(&mut cluster, other).await;
        // Otherwise it would still lead and send them everything.
        cluster.stop(third).await;
        for id in [one, other, third] {
            cluster.restart(id).await;
        }
        let begin = Instant::now();
        let expected = format!("start node {} with --accept-damage", one.min(other));
        while !cluster.nodes.values().all(|node| node.consensus().advice().is_some_and(|text| text.contains(&expected)))
        {
            let advice = || cluster.nodes.values().map(|node| node.consensus().advice()).collect::<Vec<_>>();
            assert!(begin.elapsed() < TIMEOUT, "not every node says what to do: {:?}", advice());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        cluster.stop(one).await;
        cluster.accept_damage = true;
        cluster.restart(one).await;
        assert_eq!(count(&cluster.session().await).await, 1);
        wait_until_admitted(&cluster, one).await;
        wait_until_admitted(&cluster, other).await;
    });
}

/// After a power failure no metadata disk is mounted, while a mount continues to run.
#[test]
#[ignore = "long tier"]
fn a_running_mount_keeps_empty_directories_from_becoming_another_cluster() {
    scenario(async {
        let settings = MetaSettings { founding_delay: Duration::from_secs(2), ..MetaSettings::default() };
        let mut cluster = TestCluster::start(3, settings).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        cluster.stop_all().await;
        let ids: Vec<MetaId> = cluster.peers.keys().copied().collect();
        let disk = |id: MetaId| cluster.directory.path().join(format!("disk-{id}"));
        ids.iter().for_each(|id| std::fs::rename(cluster.data(*id), disk(*id)).expect("unmounts"));
        let disks: Vec<_> = ids.iter().map(|id| (*id, disk(*id))).collect();
        let listing = tokio::spawn(async move {
            loop {
                if let Ok(listing) = session.list(InodeId::ROOT, None, 10).await {
                    return listing.entries.len();
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
        for id in &ids {
            cluster.restart(*id).await;
        }
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert!(cluster.nodes.values().all(|node| node.cluster().borrow().is_none()), "no other cluster is founded");
        assert!(!listing.is_finished(), "the mount lists nothing rather than an empty directory");
        cluster.stop_all().await;
        for (id, disk) in disks {
            std::fs::remove_dir_all(cluster.data(id)).expect("removes");
            std::fs::rename(disk, cluster.data(id)).expect("mounts");
            cluster.restart(id).await;
        }
        assert_eq!(timeout(TIMEOUT, listing).await.expect("in time").expect("lists"), 1);
    });
}

#[test]
fn a_single_node_needs_no_peers() {
    scenario(async {
        let mut cluster = TestCluster::start(1, MetaSettings::default()).await;
        mkdir(&cluster.session().await, "a").await;
        cluster.stop(MetaId(1)).await;
        cluster.restart(MetaId(1)).await;
        assert_eq!(count(&cluster.session().await).await, 1);
    });
}
