//! Tests of saving and recovering writes that could not be committed.

use super::{ClientRig, open_or_create, overwrite, pattern};
use crate::cache::Cache;
use crate::client::recovery::record::RangeLocation;
use crate::client::{Client, UnsavedWrite, damaged_records, unsaved_writes};
use crate::error::ErrorKind;
use crate::ids::{InodeId, StripeId};
use bytes::Bytes;
use std::path::Path;
use std::time::Duration;
use torchfs_protocol::meta::{AttrChange, InternalOp, Name};
use torchfs_protocol::shard::ShardStore;
use torchfs_protocol::shard::fault::Fault;

const MIB: usize = 1024 * 1024;

async fn cached(rig: &ClientRig, dir: &Path) -> Client {
    rig.client_with(Client::builder().cache(Cache::builder(dir).max_bytes(8 << 20))).await
}

/// Writes to a file while commits fail.
async fn fail_to_write(rig: &ClientRig, client: &Client, path: &str, writes: &[(u64, Bytes)]) {
    let file = open_or_create(client, path).await;
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    for (offset, bytes) in writes {
        file.write_at(*offset, bytes.clone()).await.expect("staged");
    }
    file.commit().await.expect_err("nothing takes it");
    rig.set_faults(0, None);
}

fn only(dir: &Path) -> UnsavedWrite {
    let mut found = unsaved_writes(dir).expect("lists");
    assert_eq!(found.len(), 1, "{found:?}");
    found.remove(0)
}

#[tokio::test(start_paused = true)]
async fn recovery_does_not_overwrite_the_successor_of_its_file() {
    let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().expect("directory"));
    let client = cached(&rig, dir.path()).await;
    client.write_file("/log", "one").await.expect("writes");
    fail_to_write(&rig, &client, "/log", &[(3, "two".into())]).await;
    client.write_file("/log", "another").await.expect("writes");
    let unsaved = only(dir.path());
    for path in [None, Some(&b"/log"[..])] {
        assert_eq!(client.recover(&unsaved, path).await.expect_err("is refused").kind(), ErrorKind::Conflict);
    }
    client.recover_append_to(&unsaved, "/log").await.expect("appends");
    assert_eq!(client.read_file("/log").await.expect("reads"), "anothertwo");
    client.recover(&unsaved, Some(b"/copy")).await.expect("stores");
    assert_eq!(client.read_file("/copy").await.expect("reads"), "onetwo");
}

#[tokio::test(start_paused = true)]
async fn a_new_file_that_was_not_stored_is_recovered_by_another_process() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let (head, tail) = (pattern(1, 3 * MIB), pattern(2, 10_000));
    let client = cached(&rig, dir.path()).await;
    fail_to_write(&rig, &client, "/new", &[(0, head.clone()), (5 << 20, tail.clone())]).await;
    drop(client);

    let unsaved = only(dir.path());
    assert_eq!(unsaved.name(), Some(&(InodeId::ROOT, Name::new("new").expect("a name"))));
    assert_eq!((unsaved.size(), unsaved.written_bytes()), ((5 << 20) + 10_000, (3 * MIB + 10_000) as u64));
    let mut expected = head.to_vec();
    expected.resize(5 << 20, 0);
    expected.extend_from_slice(&tail);

    let client = rig.client().await;
    assert_eq!(client.stat("/new").await.expect("there").size, 0, "the old version stays");
    client.recover(&unsaved, Some(b"/copy")).await.expect("stored");
    assert!(client.read_file("/copy").await.expect("read") == expected);
    assert_eq!(client.stat("/new").await.expect("there").size, 0);
    client.recover(&unsaved, None).await.expect("stored");
    assert!(client.read_file("/new").await.expect("read") == expected);
    unsaved.remove().expect("removed");
    assert!(unsaved_writes(dir.path()).expect("lists").is_empty());
    let left = std::fs::read_dir(dir.path().join("recover")).expect("lists").count();
    assert_eq!(left, 0);
}

/// A program that rewrites a whole file until it succeeds leaves nothing to recover.
#[tokio::test(start_paused = true)]
async fn rewriting_a_file_removes_its_saved_writes() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    client.write_file("/f", "old").await.expect("written");
    fail_to_write(&rig, &client, "/f", &[(0, Bytes::from("new"))]).await;
    only(dir.path());
    let file = open_or_create(&client, "/f").await;
    file.write_at(3, Bytes::from("+")).await.expect("written");
    file.commit().await.expect("committed");
    only(dir.path());
    file.truncate(0).await.expect("emptied");
    file.write_at(0, Bytes::from("new")).await.expect("written");
    file.commit().await.expect("committed");
    assert!(unsaved_writes(dir.path()).expect("lists").is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_write_is_only_recovered_over_the_version_it_was_based_on() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    let base = pattern(3, 2 * MIB);
    client.write_file("/f", base.clone()).await.expect("written");
    fail_to_write(&rig, &client, "/f", &[(100, Bytes::from("middle")), (2 << 20, Bytes::from("tail"))]).await;
    let unsaved = only(dir.path());
    let mut expected = base.to_vec();
    expected[100..106].copy_from_slice(b"middle");
    expected.extend_from_slice(b"tail");

    client.recover(&unsaved, Some(b"/copy")).await.expect("stored");
    assert!(client.read_file("/copy").await.expect("read") == expected);
    assert!(client.read_file("/f").await.expect("read") == base);
    overwrite(&rig.client().await, "/f", "other").await;
    for path in [None, Some(&b"/f"[..])] {
        let error = client.recover(&unsaved, path).await.expect_err("another version");
        assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    }
    assert_eq!(client.recover_append(&unsaved).await.expect_err("the middle too").kind(), ErrorKind::InvalidInput);
    assert_eq!(client.read_file("/f").await.expect("read"), "other");
    let stored = client.recover(&unsaved, Some(b"/written")).await.expect("stored");
    assert_eq!(stored.replaced, [0..100, 106..2 << 20]);
    expected[..100].fill(0);
    expected[106..2 << 20].fill(0);
    assert!(client.read_file("/written").await.expect("read") == expected, "written data and zeros");
}

#[tokio::test(start_paused = true)]
async fn three_failed_appends_are_all_recovered() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("a directory");
    let client = cached(&rig, dir.path()).await;
    client.write_file("/log", "start\n").await.expect("written");
    for line in ["one\n", "two\n", "three\n"] {
        fail_to_write(&rig, &client, "/log", &[(6, Bytes::from(line))]).await;
    }
    let recovery = unsaved_writes(dir.path()).expect("lists");
    client.recover(&recovery[0], None).await.expect("stored");
    for unsaved in &recovery[1..] {
        assert_eq!(client.recover(unsaved, None).await.expect_err("a newer version").kind(), ErrorKind::Conflict);
        client.recover_append(unsaved).await.expect("stored");
    }
    assert_eq!(client.read_file("/log").await.expect("read"), "start\none\ntwo\nthree\n");
    let stored = client.recover(&recovery[2], Some(b"/own")).await.expect("stored");
    assert_eq!(stored.replaced, std::slice::from_ref(&(0..6)));
    assert_eq!(client.read_file("/own").await.expect("read"), "\0\0\0\0\0\0three\n");
}

#[tokio::test(start_paused = true)]
async fn a_private_file_that_is_recovered_under_another_name_stays_private() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    let ino = client.write_file("/secret", "old").await.expect("written").ino;
    let private = AttrChange { mode: Some(0o600), uid: Some(7), gid: Some(8), ..AttrChange::default() };
    client.vfs().set_attr_inode(ino, private).await.expect("set");
    fail_to_write(&rig, &client, "/secret", &[(0, Bytes::from("new"))]).await;
    let unsaved = only(dir.path());
    let found = client.recover(&unsaved, Some(b"/rescued")).await.expect("stored").attr;
    assert_eq!((found.mode, found.uid, found.gid), (0o600, 7, 8));
    let other = rig.client().await;
    other.meta().unlink(InodeId::ROOT, Name::new("secret").expect("a name")).await.expect("removed");
    let found = other.recover(&unsaved, Some(b"/last")).await.expect("stored").attr;
    assert_eq!(found.mode, 0o600, "the original permissions are unknown");
}

#[tokio::test(start_paused = true)]
async fn truncations_and_holes_are_recovered() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    let base = pattern(4, MIB);
    client.write_file("/f", base.clone()).await.expect("written");
    let file = open_or_create(&client, "/f").await;
    file.truncate(500_000).await.expect("cut");
    file.punch(1000..200_000).expect("punched");
    file.truncate(700_000).await.expect("grown");
    rig.meta.commit_faults.lock().push(ErrorKind::Unavailable);
    file.commit().await.expect_err("fault");
    drop(file);
    let unsaved = only(dir.path());
    let mut expected = base[..500_000].to_vec();
    expected[1000..200_000].fill(0);
    expected.resize(700_000, 0);
    for path in [Some(&b"/copy"[..]), None] {
        client.recover(&unsaved, path).await.expect("stored");
    }
    assert!(client.read_file("/copy").await.expect("read") == expected);
    assert!(client.read_file("/f").await.expect("read") == expected);
}

#[tokio::test(start_paused = true)]
async fn a_successful_commit_removes_the_saved_write() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    let file = open_or_create(&client, "/f").await;
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    for round in 0..3u64 {
        file.write_at(round, Bytes::from("x")).await.expect("staged");
        file.commit().await.expect_err("nothing takes it");
        file.commit().await.expect_err("nor now");
        assert_eq!(only(dir.path()).size(), round + 1, "the newest only");
    }
    rig.set_faults(0, None);
    file.commit().await.expect("stored");
    assert!(unsaved_writes(dir.path()).expect("lists").is_empty());
    assert_eq!(client.read_file("/f").await.expect("read"), "xxx");
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn uploaded_stripes_are_part_of_a_saved_write() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    let data = pattern(5, 20 * MIB);
    let file = open_or_create(&client, "/large").await;
    file.write_at(0, data.clone()).await.expect("staged");
    rig.meta.commit_faults.lock().push(ErrorKind::Unavailable);
    file.commit().await.expect_err("fault");
    drop(file);
    client.release_uncommitted(Duration::from_secs(5)).await;
    let unsaved = only(dir.path());
    assert_eq!(unsaved.written_bytes(), data.len() as u64);
    let here = std::fs::metadata(dir.path().join(format!("recover/{}.data", unsaved.id()))).expect("data");
    assert!(std::os::unix::fs::MetadataExt::blocks(&here) * 512 < (10 << 20), "full stripes are not kept twice");
    client.recover(&unsaved, None).await.expect("stored");
    assert!(client.read_file("/large").await.expect("read") == data);
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn saved_writes_are_limited_and_the_oldest_is_removed_first() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    for name in ["/a", "/b", "/c"] {
        fail_to_write(&rig, &client, name, &[(0, pattern(6, 3 * MIB))]).await;
    }
    let names: Vec<_> =
        unsaved_writes(dir.path()).expect("lists").iter().map(|unsaved| unsaved.name().cloned()).collect();
    let name = |name: &str| Some((InodeId::ROOT, Name::new(name).expect("a name")));
    assert_eq!(names, [name("b"), name("c")]);
    fail_to_write(&rig, &client, "/too-large", &[(0, pattern(7, 9 * MIB))]).await;
    assert_eq!(unsaved_writes(dir.path()).expect("lists").len(), 2, "what is too large to be kept pushes nothing out");
}

#[tokio::test(start_paused = true)]
async fn damaged_bytes_are_not_recovered_but_all_others_are() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    let whole = Bytes::from("whole");
    fail_to_write(&rig, &client, "/f", &[(0, pattern(8, 100_000)), (200_000, whole.clone())]).await;
    let unsaved = only(dir.path());
    let path = dir.path().join(format!("recover/{}.data", unsaved.id()));
    let mut bytes = std::fs::read(&path).expect("data");
    bytes[50_000] ^= 1;
    std::fs::write(&path, &bytes).expect("damaged");
    let error = client.recover(&unsaved, None).await.expect_err("damaged");
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    assert_eq!(client.stat("/f").await.expect("there").size, 0);
    let stored = client.recover(&unsaved, Some(b"/left")).await.expect("stored");
    assert_eq!(
        stored.lost.iter().map(|(range, _)| range.clone()).collect::<Vec<_>>(),
        std::slice::from_ref(&(0..100_000))
    );
    let left = client.read_file("/left").await.expect("read");
    assert!(left[..200_000].iter().all(|byte| *byte == 0) && left[200_000..] == whole);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_record_does_not_prevent_other_recoveries() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    fail_to_write(&rig, &client, "/one", &[(0, pattern(1, 1000))]).await;
    std::fs::write(dir.path().join("recover/00000000.record"), "damaged").expect("written");
    fail_to_write(&rig, &client, "/two", &[(0, pattern(2, 2000))]).await;
    let damaged = damaged_records(dir.path()).expect("lists");
    assert_eq!((damaged.len(), damaged[0].id(), damaged[0].error().kind()), (1, "00000000", ErrorKind::Corrupt));
    damaged[0].remove().expect("removed");
    assert!(damaged_records(dir.path()).expect("lists").is_empty());
    let sizes: Vec<u64> = unsaved_writes(dir.path()).expect("lists").iter().map(UnsavedWrite::size).collect();
    assert_eq!(sizes, [1000, 2000]);
}

/// The client lost contact with metadata for too long. Its uncommitted stripes were abandoned and deleted by storage
/// nodes.
#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn the_rest_of_a_write_is_recovered_after_its_stripes_were_deleted() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("a directory");
    let client = cached(&rig, dir.path()).await;
    let file = client.create("/log").await.expect("created");
    let tail = pattern(2, 100_000);
    file.write_at(0, pattern(1, 16 * MIB)).await.expect("staged");
    file.write_at(16 << 20, tail.clone()).await.expect("staged");
    while file.open.state().overlay.oldest_stripe().is_none() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    rig.meta.inner.internal(InternalOp::AdvanceLowWatermark { stripe: StripeId(u64::MAX) }).expect("advances");
    for node in &rig.nodes {
        let shards = node.list(None, 100).await.expect("lists").into_iter().map(|stat| stat.shard).collect();
        node.delete(shards).await.expect("deletes");
    }
    file.commit().await.expect_err("a part of it is gone");
    let unsaved = only(dir.path());
    assert_eq!(unsaved.written_bytes(), (16 * MIB + 100_000) as u64);
    let kept = unsaved.record.parts.iter().find_map(|part| match part.location {
        RangeLocation::DataFile { crc32c } => Some((part.start..part.end, crc32c)),
        _ => None,
    });
    let (range, crc32c) = kept.expect("the tail");
    assert!(unsaved.read_saved(range, crc32c).expect("reads") == tail);
}

#[tokio::test(start_paused = true)]
async fn deleting_a_file_removes_its_saved_writes() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let client = cached(&rig, dir.path()).await;
    let count = || unsaved_writes(dir.path()).expect("lists").len();
    // Removing the last name of a file deletes its saved write, even through a client that was started later.
    fail_to_write(&rig, &client, "/one", &[(0, pattern(1, 1000))]).await;
    let two = open_or_create(&client, "/two").await.ino();
    client.meta().link(two, InodeId::ROOT, Name::new("other").expect("a name")).await.expect("linked");
    fail_to_write(&rig, &client, "/two", &[(0, pattern(2, 1000))]).await;
    client.unlink("/one").await.expect("deleted");
    client.unlink("/two").await.expect("removed");
    assert_eq!(count(), 1);
    drop(client);
    let client = rig.only_client_of(dir.path()).await;
    client.unlink("/other").await.expect("deleted");
    assert_eq!(count(), 0);
    // A file deleted before its commit failed.
    let file = open_or_create(&client, "/three").await;
    file.write_at(0, pattern(3, 1000)).await.expect("staged");
    client.unlink("/three").await.expect("deleted");
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    file.commit().await.expect_err("nothing takes it");
    assert_eq!(count(), 0);
}
