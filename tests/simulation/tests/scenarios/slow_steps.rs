//! A store that waits for its compaction makes a step of a snapshot late. The build goes on from there.

use crate::cluster::{TestCluster, directory, name};
use std::time::Duration;
use tokio::time::advance;
use torchfs_core::meta::{
    ExtendedAnswer, ExtendedQuery, IfExists, MetaOp, SnapshotAnswer, SnapshotQuery, SnapshotState,
};
use torchfs_core::meta::{NewInode, NewKind};
use torchfs_core::settings::{BATCH_OPS_MAX, META_ATTEMPT_DEADLINE};
use torchfs_core::{MetaId, SnapshotOptions};
use torchfs_meta::{MetaSettings, state};

const FILES: usize = 4 * BATCH_OPS_MAX;

#[tokio::test(start_paused = true)]
async fn a_step_that_times_out_does_not_restart_the_build() {
    let cluster = TestCluster::start(1, MetaSettings::default()).await;
    let client = cluster.file_client().await;
    let parent = client.mkdir("/data").await.expect("creates").ino;
    let create = |number: usize| {
        let inode = NewInode { kind: NewKind::Fifo, ..directory() };
        MetaOp::Create { parent, name: name(&number.to_string()), inode, if_exists: IfExists::Fail, content: None }
    };
    for first in (0..FILES).step_by(BATCH_OPS_MAX) {
        client.meta().batch((first..first + BATCH_OPS_MAX).map(create).collect()).await.expect("creates");
    }
    let number = client.begin_snapshot("/data", "v1", &SnapshotOptions::default()).await.expect("begins");
    let progress = || {
        let view = cluster.nodes[&MetaId(1)].state().view().expect("reads");
        match state::query_extended(&*view, None, &ExtendedQuery::Snapshots(SnapshotQuery::Progress(number))) {
            Ok(ExtendedAnswer::Snapshots(SnapshotAnswer::Snapshots(mut found))) => found.remove(0),
            other => panic!("{other:?}"),
        }
    };
    let (mut files, mut stalls) = (0, 0);
    while progress().state != SnapshotState::Ready {
        let before = std::mem::replace(&mut files, progress().files);
        assert!(files >= before, "the build has started again");
        // The state has a step a moment before its proposer has the answer.
        stalls += u32::from(files > before);
        advance(if files > before { 2 * META_ATTEMPT_DEADLINE } else { Duration::from_micros(100) }).await;
    }
    assert!(stalls > 1 && progress().files == FILES as u64, "{stalls} stalls");
}
