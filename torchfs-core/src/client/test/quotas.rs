//! Tests of quotas, and of the totals that `du` takes from metadata.

use super::ClientRig;
use crate::client::Client;
use crate::meta::Quota;
use crate::shard::memory::MemoryStores;
use bytes::Bytes;
use std::sync::Arc;
use torchfs_meta::state::StandaloneMetaStore;

#[tokio::test(start_paused = true)]
async fn the_usage_of_a_tree_needs_no_listing() {
    // The hooks of a rig pass no query for totals on.
    let (meta, stores) = (StandaloneMetaStore::with_nodes(6), MemoryStores::with_nodes(6));
    let client = Client::builder().build_with(Arc::new(meta), Arc::new(stores)).await.expect("builds");
    for number in 0..10 {
        client.mkdir_all(format!("/d/{number}")).await.expect("creates");
        client.write_file(format!("/d/{number}/f"), "12345").await.expect("writes");
    }
    let before = client.request_stats().metadata_reads.requests;
    let usage = client.usage("/d").await.expect("counts");
    assert_eq!((usage.files, usage.directories, usage.bytes), (10, 11, 50));
    assert_eq!(client.request_stats().metadata_reads.requests - before, 2, "the path, and its totals");
}

#[tokio::test(start_paused = true)]
async fn the_next_writes_report_a_periodic_commit_that_exceeded_a_quota() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.set_quota("/", Quota::new(Some(2), None)).await.expect("sets");
    let file = client.create("/log").await.expect("creates");
    file.write_at(0, Bytes::from_static(b"one ")).await.expect("writes");
    assert!(file.commit_appended(|_| ()).await.expect_err("too long").is_over_quota());
    rig.requests();
    file.commit_appended(|_| ()).await.expect_err("pauses");
    assert_eq!(rig.requests(), 0, "the data is not sent again");
    for _ in 0..2 {
        assert!(file.write_at(4, Bytes::from_static(b"two")).await.expect_err("reports it").is_over_quota());
    }
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;

    client.set_quota("/", Quota::default()).await.expect("removes");
    file.write_at(4, Bytes::from_static(b"two")).await.expect("writes");
    file.close().await.expect("commits");
    assert_eq!(client.read_file("/log").await.expect("reads"), "one two");
}
