//! Tests of quotas, and of the totals that `du` takes from metadata.

use crate::client::Client;
use crate::error::Result;
use bytes::Bytes;
use std::sync::Arc;
use tokio::io::AsyncWriteExt;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::Quota;
use torchfs_protocol::shard::memory::MemoryStores;

/// The hooks of a rig pass no query for totals or room on.
async fn client() -> Client {
    let (meta, stores) = (StandaloneMetaStore::with_nodes(6), MemoryStores::with_nodes(6));
    Client::builder().build_with(Arc::new(meta), Arc::new(stores)).await.expect("builds")
}

async fn limit(client: &Client, bytes: u64) {
    client.set_quota("/", Quota::new(Some(bytes), None)).await.expect("sets");
}

fn is_over_quota<T>(outcome: Result<T>) -> bool {
    outcome.is_err_and(|error| error.is_over_quota())
}

#[tokio::test(start_paused = true)]
async fn the_usage_of_a_tree_needs_no_listing() {
    let client = client().await;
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
    let client = client().await;
    let file = client.create("/log").await.expect("creates");
    file.write_at(0, Bytes::from_static(b"one ")).await.expect("writes");
    limit(&client, 2).await;
    assert!(is_over_quota(file.commit_appended(|_| ()).await));
    assert!(!is_over_quota(file.commit_appended(|_| ()).await), "the data is not sent again");
    for _ in 0..2 {
        assert!(is_over_quota(file.write_at(4, Bytes::from_static(b"two")).await));
    }

    limit(&client, 7).await;
    file.write_at(4, Bytes::from_static(b"two")).await.expect("writes");
    file.close().await.expect("commits");
    client.rename("/log", "/whole").await.expect("renames");
    assert_eq!(client.read_file("/whole").await.expect("reads"), "one two");
}

#[tokio::test(start_paused = true)]
async fn writes_fill_a_quota_exactly_and_count_only_what_a_file_gains() {
    let client = client().await;
    limit(&client, 10).await;
    for (path, fits) in [("/a", true), ("/b", true), ("/c", false)] {
        let file = client.create(path).await.expect("creates");
        assert_eq!(file.write_at(1 << 30, Bytes::from_static(b"12345")).await.is_ok(), fits, "{path}");
        file.close().await.expect("commits what it has accepted");
    }
    let file = client.open_inode(client.stat("/a").await.expect("exists").ino).await.expect("opens");
    file.write_at(1 << 30, Bytes::from_static(b"again")).await.expect("is in place");
    file.truncate(0).await.expect("truncates");
    file.write_at(0, Bytes::from_static(b"other")).await.expect("replaces as many bytes");
    file.close().await.expect("commits");
}

#[tokio::test(start_paused = true)]
async fn new_files_of_a_directory_share_one_question_for_room() {
    let client = client().await;
    let mut files = Vec::new();
    for number in 0..10 {
        files.push(client.create(format!("/{number}")).await.expect("creates"));
    }
    let before = client.request_stats().metadata_reads.requests;
    for file in files {
        file.write_at(0, Bytes::from_static(b"bytes")).await.expect("writes");
    }
    assert_eq!(client.request_stats().metadata_reads.requests - before, 1);
}

#[tokio::test(start_paused = true)]
async fn a_part_of_a_save_replaces_nothing() {
    let client = client().await;
    client.mkdir_all("/next/below").await.expect("creates");
    client.write_file("/good", "good").await.expect("writes");
    limit(&client, 10).await;
    for path in ["/good", "/next/below/file"] {
        let file = client.create(path).await.expect("creates");
        file.write_at(0, Bytes::from_static(b"head")).await.expect("fits");
        assert!(is_over_quota(file.write_at(4, Bytes::from_static(b"a long body")).await));
        // Writers of zip archives end them also after an error.
        file.write_at(4, Bytes::from_static(b"!")).await.expect("fits");
        assert_eq!(is_over_quota(file.close().await), path == "/good");
    }
    assert!(is_over_quota(client.rename("/next/below/file", "/good").await));
    assert!(is_over_quota(client.rename("/next", "/last").await));
    assert_eq!(client.read_file("/good").await.expect("reads"), "good");

    client.mkdir("/other").await.expect("creates");
    client.rename("/other", "/unrelated").await.expect("renames");
    client.write_file("/next/below/file", "whole").await.expect("writes");
    client.rename("/next", "/last").await.expect("renames");
}

#[tokio::test(start_paused = true)]
async fn only_a_file_that_has_kept_its_old_content_can_be_renamed_later() {
    let (meta, stores) = (Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
    let client = Client::builder().build_with(meta.clone(), stores).await.expect("builds");
    client.write_file("/old", "old").await.expect("writes");
    limit(&client, 10).await;
    for (path, head) in [("/old", "head"), ("/new", "head"), ("/new", "")] {
        let file = client.create(path).await.expect("creates");
        file.write_at(0, head.into()).await.expect("fits");
        assert!(is_over_quota(file.write_at(4, Bytes::from_static(b"a long body")).await));
        file.close().await.ok();
        assert!(is_over_quota(client.rename(path, "/moved").await));
    }
    meta.set_time((std::time::SystemTime::now() + std::time::Duration::from_secs(61)).into());
    assert!(is_over_quota(client.rename("/new", "/moved").await));
    client.rename("/old", "/moved").await.expect("renames");
    assert_eq!(client.read_file("/moved").await.expect("reads"), "old");
}

#[tokio::test(start_paused = true)]
async fn a_writer_learns_of_a_quota_before_its_commit() {
    let client = client().await;
    limit(&client, 100).await;
    client.write_file("/f", "old").await.expect("writes");
    let mut writer = client.create("/f").await.expect("opens").writer();
    writer.write_all(&vec![1; 3 << 20]).await.expect_err("exceeds the quota");
    writer.shutdown().await.expect_err("lacks bytes");
    drop(writer);
    assert_eq!(client.read_file("/f").await.expect("reads"), "old");
}
