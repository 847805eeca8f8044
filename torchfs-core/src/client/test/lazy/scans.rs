//! Scans of lazy archives and texts wait for few round trips to their origin.

use super::{DEADLINE, LazyRig, MIB};
use crate::archive::archive_file::{ArchiveCursor, ArchiveFile};
use crate::archive::tar_rows::headers;
use crate::data::Source;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use torchfs_objects::testing::ProxyFault;

/// Scans an archive without storing it. Returns the GETs and their bytes.
async fn scan_archive(members: usize, member_bytes: usize) -> (usize, u64) {
    let mut archive = tar::Builder::new(Vec::new());
    for number in 0..members {
        let mut header = tar::Header::new_gnu();
        header.set_size(member_bytes as u64);
        archive.append_data(&mut header, format!("{number}.jpg"), &vec![1; member_bytes][..]).expect("appends");
    }
    let rig = LazyRig::new(&[archive.into_inner().expect("ends").into()]).await;
    rig.client.content().origins().refuse_fills();

    let ino = rig.client.stat("/0").await.expect("exists").ino;
    let content = rig.client.content().open(ino).await.expect("opens");
    let cursor = ArchiveCursor::new(Arc::new(ArchiveFile::Stored(rig.client.clone(), content.into())), Arc::default());
    let found = tokio::task::spawn_blocking(|| headers(cursor, &|| false)).await.expect("ends");
    assert_eq!(found.expect("scans").len(), members);
    (rig.take_requests(), rig.client.origin_stats().fetched_bytes)
}

#[tokio::test]
async fn small_members_share_a_get_and_large_ones_are_skipped() {
    let (requests, _) = scan_archive(100, 110_000).await;
    assert!(requests <= 15, "{requests}");
    let (_, bytes) = scan_archive(5, 2 * MIB).await;
    assert!(bytes < 200_000, "{bytes}");
}

#[tokio::test]
async fn small_texts_are_scanned_concurrently() {
    let rig = LazyRig::new(&vec![Bytes::from("a line\n"); 10]).await;
    rig.proxy.inject("/files/", usize::MAX, ProxyFault::Stall);
    let all_requested = async {
        while !rig.proxy.requests().iter().any(|request| request.ends_with("/9")) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        opened = rig.client.dataset(Source::lines("/*")) => panic!("the scan has ended: {:?}", opened.err()),
        requested = timeout(DEADLINE, all_requested) => requested.expect("no file waits for another"),
    }
}
