//! Storage nodes that alter files: `label=cat` never becomes `label=dog`.

use super::{ClientRig, pattern, write_packed};
use crate::cache::Cache;
use crate::client::{Client, WarmOrder};
use crate::error::ErrorKind;
use crate::ids::NodeId;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use torchfs_protocol::shard::fault::Fault;

const LABELS: usize = 100_000;

fn labels() -> Bytes {
    "label=cat\n".repeat(LABELS).into()
}

/// Makes the first `count` nodes alter all that they send.
fn bribe(rig: &ClientRig, count: usize) {
    rig.nodes[..count].iter().for_each(|node| node.set(Some(Fault::AlterReply)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn altered_shards_are_replaced_and_their_nodes_reported() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let small = |file: u64| (format!("/small/{file}"), pattern(file, 30_000));
    client.write_file("/labels", labels()).await.expect("written");
    client.write_file("/label", "label=cat").await.expect("written");
    write_packed(&client, (0..40).map(small)).await;
    bribe(&rig, 2);
    assert_eq!(client.read_file("/label").await.expect("read"), "label=cat");
    assert!(client.read_file("/labels").await.expect("read") == labels());
    let file = client.open("/labels").await.expect("opened");
    for at in (0..LABELS as u64 * 10).step_by(99_990) {
        assert_eq!(file.read_at(at + 6, 3).await.expect("read"), "cat");
    }
    for (path, content) in (0..40).map(small) {
        assert!(client.read_file(&path).await.expect("read") == content, "{path}");
    }
    let reported = async {
        loop {
            let nodes: Vec<NodeId> =
                client.meta().bad_shards().await.expect("answers").iter().map(|bad| bad.0).collect();
            if nodes == [NodeId(1), NodeId(2)] {
                return;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(20), reported).await.expect("both nodes are reported, and no other");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefetched_files_are_those_that_were_written() {
    let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().expect("directory"));
    let client = rig.client_with(Client::builder().cache(Cache::builder(dir.path()).max_bytes(64 << 20))).await;
    let file = |file: u64| (format!("/data/{file}"), pattern(file, 30_000 + 1000 * file as usize));
    write_packed(&client, (0..60).map(file)).await;
    bribe(&rig, 2);
    let warming = client.warm(WarmOrder::below("/data")).await.expect("begun");
    timeout(Duration::from_secs(60), warming.ended()).await.expect("it ends");
    assert!(warming.warmth().is_complete());
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    for (path, content) in (0..60).map(file) {
        assert!(client.read_file(&path).await.expect("cached") == content, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn more_than_m_nodes_that_alter_files_cause_an_error() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.write_file("/labels", labels()).await.expect("written");
    client.write_file("/label", "label=cat").await.expect("written");
    bribe(&rig, 6);
    for path in ["/labels", "/label"] {
        let error = client.read_file(path).await.expect_err("too few shards are left");
        assert_eq!(error.kind(), ErrorKind::DataLoss, "{error}");
        assert!(error.to_string().contains("altered"), "{error}");
    }
    let file = client.open("/labels").await.expect("opened");
    assert_eq!(file.read_at(6, 3).await.expect_err("too few shards are left").kind(), ErrorKind::DataLoss);
}
