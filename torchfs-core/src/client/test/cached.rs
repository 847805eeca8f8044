//! Tests of a client with a cache directory.

use super::{ClientRig, pattern};
use crate::cache::Cache;
use crate::client::Client;
use crate::error::ErrorKind;
use torchfs_protocol::shard::fault::Fault;

const MIB: usize = 1024 * 1024;

/// Waits until fetched content is on the disk.
async fn wait_for_write_back(client: &Client) {
    client.inner.cache.as_ref().expect("a cache").settle().await;
}

#[tokio::test]
async fn a_second_read_needs_no_storage_node() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = rig.client_with(Client::builder().cache(Cache::builder(dir.path()))).await;
    let data = pattern(1, 3 * MIB);
    client.write_file("/a", data.clone()).await.expect("written");
    assert!(client.read_file("/a").await.expect("read") == data);
    wait_for_write_back(&client).await;
    rig.requests();
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    assert!(client.read_file("/a").await.expect("from the cache") == data);
    assert_eq!(rig.requests(), 0);

    rig.set_faults(0, None);
    let new = pattern(2, 2 * MIB);
    rig.client().await.write_file("/a", new.clone()).await.expect("replaced");
    assert!(client.read_file("/a").await.expect("read") == new, "the cache is never out of date");
    assert_eq!(client.cache_stats().expect("cache").storage_bytes, 5 * MIB as u64);
}

#[tokio::test]
async fn the_cache_survives_a_restart_and_is_shared_by_two_clients() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let builder = || Client::builder().cache(Cache::builder(dir.path()).max_bytes(64 << 20));
    let client = rig.client_with(builder()).await;
    client.write_file("/a", pattern(3, MIB)).await.expect("written");
    client.read_file("/a").await.expect("read");
    wait_for_write_back(&client).await;
    let second = rig.client_with(builder()).await;
    assert_ne!(second.cache_dir(), client.cache_dir());
    rig.requests();
    assert!(second.read_file("/a").await.expect("read") == pattern(3, MIB));
    assert_eq!(rig.requests(), 0, "the first one has it");
    wait_for_write_back(&second).await;
    drop((client, second));
    let client = rig.client_with(builder()).await;
    rig.requests();
    assert!(client.read_file("/a").await.expect("read") == pattern(3, MIB));
    assert_eq!(rig.requests(), 0);
}

#[tokio::test]
async fn regression_09_leftovers_in_the_cache_directory_are_never_content() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    drop(rig.client_with(Client::builder().cache(Cache::builder(dir.path()))).await);
    std::fs::create_dir_all(dir.path().join("staging")).expect("directory");
    std::fs::write(dir.path().join("staging/2"), "left").expect("written");
    std::fs::write(dir.path().join("files/00/0000000000000000"), "left").expect("written");
    let client = rig.only_client_of(dir.path()).await;
    client.write_file("/a", "good").await.expect("written");
    assert_eq!(client.read_file("/a").await.expect("read"), "good");
    assert!(!dir.path().join("staging/2").exists());
}
