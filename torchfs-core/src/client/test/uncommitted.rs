//! A client that keeps running frees the stripes that no commit will name.

use super::pattern;
use crate::client::{Client, UploadOptions};
use crate::ids::NodeId;
use crate::layout::Profile;
use std::sync::Arc;
use std::time::Duration;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::Quota;
use torchfs_protocol::shard::memory::{MemoryStore, MemoryStores};

const MIB: usize = 1 << 20;

/// A client whose stripes have 4 MiB, and one shard on each of two nodes.
async fn client_and_node() -> (Client, Arc<MemoryStore>) {
    let (stores, node) = (MemoryStores::with_nodes(2), Arc::new(MemoryStore::default()));
    stores.insert(NodeId(1), node.clone());
    let client = Client::builder().build_with(Arc::new(StandaloneMetaStore::with_nodes(2)), Arc::new(stores));
    let client = client.await.expect("builds");
    client.set_profile("/", Profile::new(1, 1).expect("is valid")).await.expect("sets");
    (client, node)
}

/// The clock advances when the deletions in the background have ended.
async fn stripes(node: &MemoryStore) -> usize {
    tokio::time::sleep(Duration::from_secs(1)).await;
    node.held().len()
}

#[tokio::test(start_paused = true)]
async fn refused_commits_leave_no_stripes() {
    let (client, node) = client_and_node().await;
    let file = client.create("/open").await.expect("creates");
    file.write_at(0, pattern(1, 2 * MIB)).await.expect("writes");
    client.set_quota("/", Quota::new(Some(10), None)).await.expect("sets");
    for _ in 0..2 {
        assert!(file.commit().await.expect_err("is refused").is_over_quota());
    }
    assert!(client.write_file("/whole", pattern(2, 100)).await.expect_err("is refused").is_over_quota());
    for count in [1, 3] {
        let files = (0..count).map(|name| (vec![b'a' + name], pattern(3, 100))).collect();
        assert!(client.write_files(files, UploadOptions::default()).await.iter().all(Result::is_err));
    }
    assert_eq!(stripes(&node).await, 0);

    // A shared stripe stays with any of its files.
    let files = vec![(b"refused".to_vec(), pattern(4, 100)), (b"stored".to_vec(), pattern(5, 10))];
    let stored = client.write_files(files, UploadOptions::default()).await;
    assert!(stored[0].is_err() && stored[1].is_ok() && stripes(&node).await == 1);
    client.set_quota("/", Quota::default()).await.expect("removes");
    file.commit().await.expect("sends the bytes again");
    assert_eq!(client.read_file("/open").await.expect("reads"), pattern(1, 2 * MIB));
}

#[tokio::test(start_paused = true)]
async fn an_open_file_frees_the_stripes_that_it_has_overwritten() {
    let (client, node) = client_and_node().await;
    let file = client.create("/f").await.expect("creates");
    for seed in 1..=3 {
        file.write_at(0, pattern(seed, 4 * MIB + 1)).await.expect("writes");
        assert_eq!(stripes(&node).await, 1);
    }
    file.commit().await.expect("commits");
    drop(file);
    assert_eq!(stripes(&node).await, 2, "the last byte has a stripe of its own");
    assert!(client.read_file("/f").await.expect("reads") == pattern(3, 4 * MIB + 1));
}

#[tokio::test(start_paused = true)]
async fn an_upload_stops_where_it_passes_a_quota() {
    let (client, node) = client_and_node().await;
    client.mkdir("/team").await.expect("creates");
    client.set_quota("/team", Quota::new(Some(9 << 20), None)).await.expect("sets");
    let (data, options) = (pattern(1, 9 * MIB), UploadOptions { makes_parents: true, ..UploadOptions::default() });
    let mut refused = client.upload("/team/new/f", options).await.expect("begins");
    assert!(refused.check_room(10 << 20).await.expect_err("is too large").is_over_quota());
    refused.write(data.clone()).await.expect("fits");
    assert!(refused.write("x".into()).await.expect_err("is too large").is_over_quota());
    assert!(refused.commit().await.expect_err("lacks a byte").is_over_quota());
    assert_eq!(stripes(&node).await, 0);

    client.write_file("/team/f", data.clone()).await.expect("fills the quota");
    let mut replacement = client.upload("/team/f", options).await.expect("begins");
    replacement.write(data).await.expect("has the room of the old file");
    replacement.commit().await.expect("commits");
}
