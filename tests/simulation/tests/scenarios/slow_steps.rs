//! A store that waits for its compaction, or followers that wait for their disks, make a step of a snapshot late. The
//! build continues from there.

use crate::cluster::{TIMEOUT, TestCluster, directory, mkdir, name};
use crate::network::cut_off;
use crate::seeded::scenario;
use std::time::Duration;
use tokio::time::{Instant, advance, sleep};
use torchfs_core::{MetaId, SnapshotOptions};
use torchfs_meta::{MetaNode, MetaSettings, state};
use torchfs_protocol::meta::{
    FeatureAnswer, FeatureQuery, IfExists, MetaOp, SnapshotAnswer, SnapshotQuery, SnapshotState,
};
use torchfs_protocol::meta::{NewInode, NewKind};
use torchfs_protocol::settings::{BATCH_OPS_MAX, META_ATTEMPT_DEADLINE};

const FILES: usize = 4 * BATCH_OPS_MAX;

/// Returns the number of the snapshot.
async fn begin_snapshot(cluster: &TestCluster) -> u64 {
    let client = cluster.file_client().await;
    let parent = client.mkdir("/data").await.expect("creates").ino;
    let create = |number: usize| {
        let inode = NewInode { kind: NewKind::Fifo, ..directory() };
        MetaOp::Create { parent, name: name(&number.to_string()), inode, if_exists: IfExists::Fail, content: None }
    };
    for first in (0..FILES).step_by(BATCH_OPS_MAX) {
        client.meta().batch((first..first + BATCH_OPS_MAX).map(create).collect()).await.expect("creates");
    }
    client.begin_snapshot("/data", "v1", &SnapshotOptions::default()).await.expect("begins")
}

/// The number of copied files, which must not fall below `before`. `None` if the snapshot is ready.
fn copied_files(node: &MetaNode, number: u64, before: u64) -> Option<u64> {
    let view = node.state().view().expect("reads");
    let query = FeatureQuery::Snapshots(SnapshotQuery::Progress(number));
    let progress = match state::query_feature(&*view, None, &query) {
        Ok(FeatureAnswer::Snapshots(SnapshotAnswer::Snapshots(mut found))) => found.remove(0),
        other => panic!("{other:?}"),
    };
    assert!(progress.files >= before, "the build has started again");
    if progress.state != SnapshotState::Ready {
        return Some(progress.files);
    }
    assert_eq!(progress.files, FILES as u64);
    None
}

#[test]
fn a_step_that_times_out_does_not_restart_the_build() {
    scenario(async {
        let cluster = TestCluster::start(1, MetaSettings::default()).await;
        let number = begin_snapshot(&cluster).await;
        let (mut before, mut stalls) = (0, 0);
        while let Some(files) = copied_files(&cluster.nodes[&MetaId(1)], number, before) {
            // The state has a step a moment before its proposer has the answer.
            stalls += u32::from(files > before);
            advance(if files > before { 2 * META_ATTEMPT_DEADLINE } else { Duration::from_micros(100) }).await;
            before = files;
        }
        assert!(stalls > 1, "{stalls} stalls");
    });
}

/// Regression: a leader refuses changes while no quorum answers it, and the build took that for another leader.
#[test]
fn followers_that_answer_late_do_not_restart_the_build() {
    scenario(async {
        let cluster = TestCluster::start(3, MetaSettings::default()).await;
        let (session, number) = (cluster.session().await, begin_snapshot(&cluster).await);
        let leader = &cluster.nodes[&cluster.leader().await];
        let (mut before, end) = (0, Instant::now() + TIMEOUT);
        while let Some(files) = copied_files(leader, number, before) {
            if before == 0 && files > 0 {
                // Neither follower can be elected: one stays away, and the other lacks the leader's last entry.
                let followers = cluster.nodes.values().filter(|node| node.id() != leader.id());
                followers.zip([2 * META_ATTEMPT_DEADLINE, TIMEOUT]).for_each(|(node, time)| cut_off(node.addr(), time));
                let session = session.clone();
                tokio::spawn(async move { mkdir(&session, "last").await });
            }
            assert!(Instant::now() < end, "the build stands at {files} files");
            sleep(Duration::from_millis(1)).await;
            before = files;
        }
        assert!(before > 0, "the followers were never late");
    });
}
