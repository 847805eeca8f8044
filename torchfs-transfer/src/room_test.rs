//! Copies into the cluster send nothing that a quota has no room for.

use crate::rig_test::{TransferRig, bytes};
use crate::{
    ArchiveSource, SyncOptions, TreeOptions, UnpackOptions, put_stream, put_tree, put_tree_outcome, sync_from_objects,
    sync_to_cluster, unpack,
};
use std::fs;
use torchfs_objects::ObjectSource;
use torchfs_objects::testing::MockHub;
use torchfs_protocol::meta::Quota;

const MIB: usize = 1 << 20;

async fn rig_with_quota(bytes: usize) -> TransferRig {
    let rig = TransferRig::new().await;
    rig.client.mkdir("/team").await.unwrap();
    rig.client.set_quota("/team", Quota::new(Some(bytes as u64), None)).await.unwrap();
    rig
}

fn sent_shards(rig: &TransferRig) -> usize {
    rig.faults.iter().map(|store| store.take_requests().put).sum()
}

#[tokio::test]
async fn a_file_that_does_not_fit_is_not_sent() {
    let (rig, local, content) = (rig_with_quota(MIB).await, tempfile::tempdir().unwrap(), vec![1; 9 * MIB]);
    let (client, tree, archive) = (&rig.client, local.path().join("tree"), local.path().join("tree.tar"));
    fs::create_dir(&tree).unwrap();
    fs::write(tree.join("weights"), &content).unwrap();
    let mut builder = tar::Builder::new(fs::File::create(&archive).unwrap());
    builder.append_dir_all("tree", &tree).and_then(|()| builder.finish()).unwrap();
    let hub = MockHub::start().await;
    hub.put("weights", content.clone());
    let objects = ObjectSource::open(&hub.url(), &hub.access(hub.address())).unwrap();
    let refusals = [
        put_tree(client, &tree, "/team/put", TreeOptions::default()).await.map(drop),
        sync_to_cluster(client, &tree, "/team/sync", SyncOptions::default()).await.map(drop),
        unpack(client, &[ArchiveSource::Local(archive)], "/team/unpack", UnpackOptions::default()).await.map(drop),
        sync_from_objects(client, &objects, "/team/objects", SyncOptions::default()).await.map(drop),
        put_stream(client, &content[..], "/team/weights", 0o644).await.map(drop),
    ];
    for error in refusals.map(Result::unwrap_err) {
        assert!(error.is_over_quota() && error.to_string().contains("weights: quota exceeded: the upload"), "{error}");
    }
    assert_eq!(sent_shards(&rig), 0);
}

#[tokio::test]
async fn a_tree_stops_before_the_first_file_that_does_not_fit_and_can_replace_itself() {
    let (rig, local) = (rig_with_quota(5 * MIB / 2).await, tempfile::tempdir().unwrap());
    let names = ["a", "b", "c", "d", "e", "f", "g"];
    names.iter().for_each(|name| fs::write(local.path().join(name), bytes(1, MIB / 2)).unwrap());
    let put = || put_tree_outcome(&rig.client, local.path(), b"/team", TreeOptions::default(), Default::default());
    let outcome = put().await.unwrap();
    assert!(outcome.is_over_quota() && outcome.report.files == 5, "{outcome:?}");
    assert!(outcome.stop.unwrap().to_string().contains("the upload needs"));
    for name in names {
        if rig.client.stat(format!("/team/{name}")).await.is_err() {
            fs::remove_file(local.path().join(name)).unwrap();
        }
    }
    assert_eq!(put().await.unwrap().into_result().unwrap().files, 5);
}
