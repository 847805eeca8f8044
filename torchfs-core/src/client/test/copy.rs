//! Tests of copying files and ranges of them without moving bytes.

use super::{ClientRig, open_or_create, pattern};
use crate::client::UploadOptions;
use crate::error::ErrorKind;
use bytes::Bytes;
use std::time::Duration;
use torchfs_protocol::shard::fault::Fault;

const MIB: usize = 1024 * 1024;

#[tokio::test]
async fn a_copy_shares_stripes_and_outlives_its_source() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(1, 20 * MIB);
    client.write_file("/a", data.clone()).await.expect("written");
    let stored = client.status().await.expect("status").stored_bytes;
    rig.requests();
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    let (source, target) = (client.open("/a").await.expect("open"), client.create("/b").await.expect("made"));
    assert_eq!(source.copy_range(0, &target, 0, u64::MAX).expect("copied"), data.len() as u64);
    target.commit().await.expect("needs no storage node");
    assert_eq!(rig.requests(), 0, "no byte was moved");
    assert_eq!(client.status().await.expect("status").stored_bytes, stored, "nor stored twice");
    rig.set_faults(0, None);
    assert!(client.read_file("/b").await.expect("read") == data);
    client.write_file("/a", "other").await.expect("written");
    client.unlink("/a").await.expect("unlinked");
    assert!(client.read_file("/b").await.expect("read") == data, "it has stripes of its own now");
}

#[tokio::test]
async fn ranges_holes_and_uncommitted_writes_are_copied_as_a_reader_sees_them() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let source = client.create("/a").await.expect("made");
    source.write_at(0, pattern(2, 2 * MIB)).await.expect("written");
    source.write_at(3 << 20, pattern(3, MIB)).await.expect("written");
    source.commit().await.expect("committed");
    source.write_at(1000, Bytes::from("not committed")).await.expect("written");
    source.punch(100_000..300_001).expect("punched");
    let seen = source.read_at(0, 4 * MIB).await.expect("read");

    let target = client.create("/b").await.expect("made");
    target.write_at(0, pattern(4, 3 * MIB)).await.expect("written");
    target.commit().await.expect("committed");
    assert_eq!(source.copy_range(777, &target, 12_345, 3_500_000).expect("copied"), 3_500_000);
    let mut expected = pattern(4, 3 * MIB).to_vec();
    expected.resize(12_345 + 3_500_000, 0);
    expected[12_345..].copy_from_slice(&seen[777..777 + 3_500_000]);
    assert!(target.read_at(0, 9 * MIB).await.expect("read") == expected, "before the commit");
    source.write_at(1000, Bytes::from("changed later")).await.expect("written");
    source.commit().await.expect("committed");
    target.commit().await.expect("committed");
    assert!(client.read_file("/b").await.expect("read") == expected, "after it");
    assert!(target.next_hole(12_345 + 100_000).is_some_and(|hole| hole < 12_345 + 300_001), "holes stay holes");
}

/// Regression test for programs that copy ranges of a file while another process writes and closes it.
#[tokio::test]
async fn a_range_that_is_copied_during_a_commit_is_not_lost() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(5, 400_000);
    client.write_file("/a", data.clone()).await.expect("written");
    let (source, target) = (client.open("/a").await.expect("open"), client.create("/b").await.expect("made"));
    for at in (0..400_000).step_by(1000) {
        assert_eq!(source.copy_range(at, &target, at, 500).expect("copied"), 500);
        let copy = async { source.copy_range(at + 500, &target, at + 500, 500).expect("copied") };
        let (committed, _) = tokio::join!(target.commit(), copy);
        committed.expect("committed");
    }
    target.commit().await.expect("committed");
    assert!(client.read_file("/b").await.expect("read") == data);
}

/// The cluster deletes the source's stripes some time after the source is deleted or overwritten.
#[tokio::test]
async fn a_copy_that_stays_open_for_long_outlives_its_source() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(6, 9 * MIB);
    client.write_file("/a", data.clone()).await.expect("written");
    let (source, target) = (client.open("/a").await.expect("open"), client.create("/b").await.expect("made"));
    source.copy_range(0, &target, 0, u64::MAX).expect("copied");
    target.write_at(MIB as u64, Bytes::from_static(b"written later")).await.expect("written");
    let content = client.meta().open(source.ino()).await.expect("open").1;
    let is_of_source = |id| content.stripes.iter().any(|stripe| stripe.id == id);
    let shared = || target.open.state().overlay.in_stripes(is_of_source, u64::MAX).len();
    assert!(shared() > 0);
    target.open.copy_borrowed(&client, Duration::from_secs(3600)).await.expect("nothing is due");
    assert!(shared() > 0);
    target.open.copy_borrowed(&client, Duration::ZERO).await.expect("copied");
    assert_eq!(shared(), 0, "pieces in stripes of the source");
    source.open.copy_borrowed(&client, Duration::ZERO).await.expect("has nothing uncommitted");
    target.commit().await.expect("committed");
    let mut expected = data.to_vec();
    expected[MIB..MIB + 13].copy_from_slice(b"written later");
    assert!(client.read_file("/b").await.expect("read") == expected);
}

#[tokio::test]
async fn ranges_of_one_file_are_copied_unless_they_overlap() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(5, 100_000);
    client.write_file("/a", data.clone()).await.expect("written");
    let file = open_or_create(&client, "/a").await;
    assert_eq!(file.copy_range(0, &file, 100, 1000).expect_err("overlaps").kind(), ErrorKind::InvalidInput);
    assert_eq!(file.copy_range(0, &file, 100_000, 100_000).expect("copied"), 100_000);
    assert_eq!(file.copy_range(200_000, &file, 0, 10).expect("past the end"), 0);
    file.commit().await.expect("committed");
    assert!(client.read_file("/a").await.expect("read") == [&data[..], &data[..]].concat());
    let reader = client.open("/a").await.expect("opened");
    assert_eq!(file.copy_range(0, &reader, 0, 10).expect_err("for reading only").kind(), ErrorKind::NotPermitted);
}

/// The source is replaced and its content deleted before the copy is committed.
#[tokio::test]
async fn a_copy_of_deleted_stripes_is_written_again() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(6, 300_000);
    client.write_file("/a", data.clone()).await.expect("written");
    let (source, target) = (client.open("/a").await.expect("open"), client.create("/b").await.expect("made"));
    source.copy_range(0, &target, 0, u64::MAX).expect("copied");
    drop(source);
    client.write_file("/a", "other").await.expect("written");
    target.commit().await.expect("the stripe is garbage, its bytes are still there");
    assert!(client.read_file("/b").await.expect("read") == data);
}

#[tokio::test]
async fn a_whole_file_is_copied_with_its_holes_and_outlives_its_source() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.set_retention("/", Some(Duration::ZERO)).await.expect("set");
    let source = client.create("/a").await.expect("made");
    source.write_at(MIB as u64, pattern(1, 5000)).await.expect("written");
    source.truncate(3 << 20).await.expect("extended");
    let attr = source.close().await.expect("committed");
    let data = client.read_file("/a").await.expect("read");
    let stored = client.status().await.expect("status").stored_bytes;
    rig.requests();
    for _ in ["creates", "replaces"] {
        let copy = client.copy_file("/a", "/b").await.expect("copied");
        assert_eq!((copy.size, copy.allocated), (attr.size, attr.allocated));
    }
    assert_eq!(rig.requests(), 0, "no byte was moved");
    client.write_file("/a", "").await.expect("emptied");
    client.unlink("/a").await.expect("unlinked");
    assert_eq!(client.status().await.expect("status").stored_bytes, stored);
    assert!(client.read_file("/b").await.expect("read") == data);
    for (from, to, kind) in
        [("/a", "/c", ErrorKind::NotFound), ("/", "/c", ErrorKind::IsDirectory), ("/b", "/", ErrorKind::IsDirectory)]
    {
        assert_eq!(client.copy_file(from, to).await.expect_err("refused").kind(), kind);
    }
}

#[tokio::test]
async fn a_whole_copy_keeps_its_version_if_the_source_changes_before_its_commit() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.set_retention("/", Some(Duration::ZERO)).await.expect("set");
    for seed in [1, 2] {
        client.write_file("/a", pattern(seed, 300_000)).await.expect("written");
        let upload = client.upload_copy(b"/a", b"/b", UploadOptions::default()).await.expect("begun");
        client.write_file("/a", "other").await.expect("written");
        upload.commit().await.expect("the stripe is garbage, its bytes are still there");
        assert!(client.read_file("/b").await.expect("read") == pattern(seed, 300_000));
    }
}
