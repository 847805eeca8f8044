//! Files and stripes are not deleted while a client has them open or writes them, however long that takes. Short
//! timeouts stand for ten minutes and for a day.

use crate::cluster::{TestCluster, content, keep_no_versions, until};
use crate::seeded::scenario;
use bytes::Bytes;
use std::ops::Range;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use torchfs_core::layout::{Profile, Stripe, StripeShape};
use torchfs_core::{Client, ErrorKind, InodeId, StripeId};
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::{MetaQuery, QueryReply};
use torchfs_transfer::put_stream;

const MIB: usize = 1 << 20;

/// A client counts as gone after this time without a report. Clients here report fifty times as often.
const EXPIRY: Duration = Duration::from_secs(10);

const SETTINGS: fn() -> MetaSettings = || MetaSettings {
    open_files_expiry: EXPIRY,
    garbage_grace: Duration::from_secs(1),
    abandoned_after: Duration::from_secs(1),
    collect_interval: Duration::from_millis(200),
    ..MetaSettings::default()
};

async fn client(cluster: &TestCluster) -> Client {
    let builder = cluster.client_builder().report_interval(EXPIRY / 50);
    builder.connect().await.expect("connects")
}

async fn is_gone(client: &Client, ino: InodeId) -> bool {
    client.meta().attr(ino).await.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Like a temporary file that is used for an hour, and a shard of a dataset that is replaced while a program maps it.
#[test]
#[ignore = "long tier"]
fn a_file_without_a_name_can_be_read_and_written_for_as_long_as_it_is_open() {
    scenario(async {
        let mut cluster = TestCluster::with_storage(3, Profile::DEFAULT, SETTINGS()).await;
        let (one, two) = (client(&cluster).await, client(&cluster).await);
        keep_no_versions(&cluster.session().await).await;
        let content = content(1, MIB);
        for path in ["/open", "/read", "/closed"] {
            one.write_file(path, content.clone()).await.expect("writes");
        }
        let inode = async |path: &str| one.stat(path).await.expect("is there").ino;
        let open = one.open_inode(inode("/open").await).await.expect("opens");
        let read = one.open("/read").await.expect("opens");
        let closed = inode("/closed").await;
        // Waits until all nodes know of the open file, not only the leader.
        tokio::time::sleep(EXPIRY / 5).await;
        for path in ["/open", "/read", "/closed"] {
            two.unlink(path).await.expect("removes");
        }
        cluster.kill(cluster.leader().await);
        until("the closed file is deleted", async || is_gone(&two, closed).await).await;
        tokio::time::sleep(EXPIRY).await;
        for file in [&open, &read] {
            assert_eq!(file.read_at(0, MIB).await.expect("reads"), content);
        }
        open.write_at(MIB as u64, Bytes::from_static(b"more")).await.expect("writes");
        open.commit().await.expect("commits");
        assert_eq!(open.read_at(MIB as u64, 10).await.expect("reads"), "more");
        let inodes = [open.ino(), read.ino()];
        drop((open, read));
        for ino in inodes {
            until("it is deleted once it is closed", async || is_gone(&two, ino).await).await;
        }
    });
}

async fn abandoned(client: &Client, ids: Range<u64>) -> Vec<StripeId> {
    let answer = client.meta().store().query(MetaQuery::Abandoned(ids.map(StripeId).collect())).await;
    let Ok(QueryReply::Stripes(stripes)) = answer else { panic!("{answer:?}") };
    stripes
}

/// Like a training log that is written for days without fsync. Regression: metadata abandoned its stripes after a day,
/// and storage nodes deleted them.
#[test]
#[ignore = "long tier"]
fn a_file_that_is_open_for_more_than_a_day_without_fsync_keeps_every_byte() {
    scenario(async {
        let cluster = TestCluster::with_storage(1, Profile::DEFAULT, SETTINGS()).await;
        let (one, two) = (client(&cluster).await, client(&cluster).await);
        let stripe = async || -> Stripe {
            let shape = StripeShape::for_content(Profile::DEFAULT, 4 * MIB as u64);
            two.stripes().write(shape, content(2, 4 * MIB)).await.expect("writes")
        };
        let before = stripe().await;
        let content = content(3, 40 * MIB);
        let file = one.create("/log").await.expect("creates");
        file.write_at(0, content.clone()).await.expect("writes");
        // Like `torchfs put -` with the output of a program that runs for days.
        let (mut printed, reader) = tokio::io::duplex(MIB);
        let putting = {
            let one = one.clone();
            tokio::spawn(async move { put_stream(&one, reader, "/stream", 0o644).await })
        };
        printed.write_all(&content).await.expect("writes");
        let after = stripe().await;
        until("a stripe of a client that does not report it is given up", async || {
            !abandoned(&two, before.id.0..before.id.0 + 1).await.is_empty()
        })
        .await;
        tokio::time::sleep(EXPIRY / 2).await;
        let given_up = abandoned(&two, before.id.0 + 1..after.id.0 + 1).await;
        assert!(given_up.is_empty(), "{given_up:?} of {} to {}", before.id, after.id);
        file.commit().await.expect("commits");
        assert!(two.read_file("/log").await.expect("reads") == content);
        drop((file, printed));
        putting.await.expect("ends").expect("is stored");
        assert!(two.read_file("/stream").await.expect("reads") == content);
        until("nothing holds up what comes later", async || {
            !abandoned(&two, after.id.0..after.id.0 + 1).await.is_empty()
        })
        .await;
    });
}
