//! Tests of receives between clusters in memory. `torchfs-py/tests/test_offsite.py` has those with real servers.

use super::lock::LOCK_NAME;
use crate::rig_test::{TransferRig, bytes};
use crate::{ReceiveOptions, SnapshotSender, SnapshotSyncReport, index_snapshot, receive_snapshot};
use std::sync::Arc;
use torchfs_core::data::{SampleSet, Sampler, Source};
use torchfs_core::{Client, ErrorKind, RemotePath, Result};
use torchfs_protocol::meta::Quota;

async fn site_with_data() -> TransferRig {
    let rig = TransferRig::new().await;
    rig.client.mkdir_all("/data/train").await.unwrap();
    for number in 0..20 {
        rig.client.write_file(format!("/data/train/{number}"), bytes(number, 1000)).await.unwrap();
    }
    rig.client.create_snapshot("/data", "v1").await.unwrap();
    rig
}

async fn send(from: &Client, source: &str, to: &Client, target: &str) -> Result<SnapshotSyncReport> {
    let sender = SnapshotSender::Cluster(from.clone(), RemotePath::new(source.as_bytes()));
    receive_snapshot(to, &sender, target, ReceiveOptions::default()).await
}

#[tokio::test]
async fn a_renamed_directory_is_neither_read_nor_stored_again_and_holes_stay() {
    let near = site_with_data().await;
    let far = TransferRig::new().await;
    let sparse = near.client.create("/data/train/sparse").await.unwrap();
    sparse.write_at(4 << 20, bytes(1, 100).into()).await.unwrap();
    sparse.close().await.unwrap();
    near.client.create_snapshot("/data", "v2").await.unwrap();
    send(&near.client, "/data@v2", &far.client, "/data@v2").await.unwrap();
    near.client.rename("/data/train", "/data/moved").await.unwrap();
    near.client.create_snapshot("/data", "v3").await.unwrap();

    near.reads();
    let report = send(&near.client, "/data@v3", &far.client, "/data@v3").await.unwrap();
    assert_eq!((report.shared_files, near.reads(), far.reads()), (21, 0, 0));
    assert_eq!(far.client.stat("/data@v3/moved/sparse").await.unwrap().allocated, 100);
    let mut extents = Vec::new();
    for path in ["/data@v2/train/7", "/data@v3/moved/7"] {
        let (_, content) = far.client.namespace().open(far.client.stat(path).await.unwrap().ino).await.unwrap();
        extents.push(content.extents);
    }
    assert_eq!(extents[0], extents[1]);
}

#[tokio::test]
async fn a_receive_resumes_after_a_quota_and_builds_the_index() {
    let near = site_with_data().await.client;
    let far = TransferRig::new().await.client;
    index_snapshot(&near, "/data@v1", Arc::default()).await.unwrap();
    far.mkdir("/data").await.unwrap();
    far.set_quota("/data", Quota::new(Some(10_000), None)).await.unwrap();
    assert!(send(&near, "/data@v1", &far, "/data@v1").await.unwrap_err().is_over_quota());
    assert_eq!(far.snapshots().await.unwrap(), []);

    far.set_quota("/data", Quota::new(Some(20_000), None)).await.unwrap();
    assert_eq!(send(&near, "/data@v1", &far, "/data@v1").await.unwrap().sync.copied.files, 10);
    assert_eq!(index_snapshot(&far, "/data@v1", Arc::default()).await.unwrap().index_bytes, None);
    far.stat(format!("/data/{LOCK_NAME}")).await.unwrap_err();
}

#[tokio::test]
async fn a_write_during_a_receive_leaves_no_snapshot() {
    let near = site_with_data().await.client;
    let far = TransferRig::new().await.client;
    let mut receive = Box::pin(send(&near, "/data@v1", &far, "/data@v1"));
    while far.stat("/data/train/7").await.is_err() {
        assert!(futures::poll!(&mut receive).is_pending());
        tokio::task::yield_now().await;
    }
    far.write_file("/data/train/7", vec![0; 1000]).await.unwrap();

    let error = receive.await.unwrap_err();
    assert!(error.kind() == ErrorKind::Conflict && error.to_string().contains("train/7"), "{error}");
    far.stat("/data@v1").await.unwrap_err();
}

async fn samplers(client: &Client, root: &str) -> Vec<(SampleSet, Sampler)> {
    let files = client.dataset(Source::files(format!("{root}/train"))).await.unwrap();
    let paths = client.dataset(Source::paths((0..9).map(|number| format!("{root}/train/{number}")))).await.unwrap();
    let both = SampleSet::concat([&files.subset(3..15).unwrap(), &paths]).unwrap();
    let mix = (both.clone(), Sampler::shuffled(&both, 1).weights([1, 3]).unwrap());
    let plain = [files, paths, both].map(|data| (data.clone(), Sampler::shuffled(&data, 1)));
    plain.into_iter().chain([mix]).collect()
}

#[tokio::test]
async fn a_state_resumes_on_copies_of_its_snapshot_and_on_no_other() {
    let near = site_with_data().await.client;
    let far = TransferRig::new().await.client;
    let mut saved = Vec::new();
    for (data, sampler) in samplers(&near, "/data@v1").await {
        let state = data.batches(&sampler, 4).try_next().await.unwrap().unwrap().state();
        saved.push((state, Vec::from_iter(sampler.indices().skip(4))));
    }
    send(&near, "/data@v1", &far, "/first@copy").await.unwrap();
    send(&far, "/first@copy", &near, "/second@copy").await.unwrap();
    far.create_snapshot("/first", "later").await.unwrap();

    for (client, root) in [(&far, "/first@copy"), (&near, "/second@copy"), (&far, "/first@later")] {
        for ((_, mut sampler), (state, rest)) in samplers(client, root).await.into_iter().zip(&saved) {
            let resumed = sampler.resume(state.clone()).map(|()| Vec::from_iter(sampler.indices()));
            assert_eq!(resumed.as_ref().ok(), root.ends_with("@copy").then_some(rest), "{root}: {resumed:?}");
        }
    }
}

#[tokio::test]
async fn the_state_of_a_copy_resumes_on_its_original_and_on_other_copies() {
    let near = site_with_data().await.client;
    let far = TransferRig::new().await.client;
    send(&near, "/data@v1", &far, "/first@copy").await.unwrap();
    send(&far, "/first@copy", &far, "/child@copy").await.unwrap();
    send(&near, "/data@v1", &far, "/sibling@copy").await.unwrap();
    let mut saved = Vec::new();
    for (data, sampler) in samplers(&far, "/child@copy").await {
        let state = data.batches(&sampler, 4).try_next().await.unwrap().unwrap().state();
        saved.push((state, Vec::from_iter(sampler.indices().skip(4))));
    }

    for (client, root) in [(&near, "/data@v1"), (&far, "/first@copy"), (&far, "/sibling@copy")] {
        for ((_, mut sampler), (state, rest)) in samplers(client, root).await.into_iter().zip(&saved) {
            sampler.resume(state.clone()).unwrap();
            assert_eq!(&Vec::from_iter(sampler.indices()), rest, "{root}");
        }
    }
}
