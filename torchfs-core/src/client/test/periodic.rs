//! Tests of periodic commits of appended data.

use super::{ClientRig, open_or_create, pattern};
use crate::cache::Cache;
use crate::client::{Client, File, unsaved_writes};
use crate::error::ErrorKind;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use torchfs_protocol::shard::ShardStore;
use torchfs_protocol::shard::fault::Fault;

const MIB: usize = 1024 * 1024;
const INTERVAL: Duration = Duration::from_secs(5);

/// Runs a periodic commit of one file. Returns the size that other clients see afterwards.
async fn commit_appended(file: &File) -> Result<u64, ErrorKind> {
    let mut size = 0;
    file.commit_appended(|attr| size = attr.size).await.map_err(|error| error.kind())?;
    Ok(size)
}

async fn extents(client: &Client, file: &File) -> usize {
    client.meta().open(file.ino()).await.expect("opened").1.extents.len()
}

#[tokio::test(start_paused = true)]
async fn other_clients_see_appended_data_as_a_growing_prefix() {
    const LINE: usize = 100;
    let rig = ClientRig::new().await;
    let (writer, reader) = (rig.client().await, rig.client().await);
    writer.write_file("/old", pattern(1, LINE)).await.expect("written");
    let sizes = Arc::new(Mutex::new(Vec::new()));
    let seen = sizes.clone();
    let commits = writer.commit_appended_every(INTERVAL, move |attr| seen.lock().push(attr.size));
    let logs = [writer.create("/new").await.expect("created"), open_or_create(&writer, "/old").await];
    let mut written = [Vec::new(), pattern(1, LINE).to_vec()];
    for second in 0..60 {
        for ((log, written), path) in logs.iter().zip(&mut written).zip(["/new", "/old"]) {
            let line = pattern(second + 2, LINE);
            log.write_at(written.len() as u64, line.clone()).await.expect("written");
            written.extend_from_slice(&line);
            let found = reader.read_file(path).await.expect("read");
            assert!(written.starts_with(&found), "{path} is another file after {second} s");
            assert!(found.len() + 7 * LINE > written.len(), "{path} has {} bytes after {second} s", found.len());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert!(sizes.lock().len() >= 20, "each commit is reported");
    drop(commits);
    logs[0].write_at(written[0].len() as u64, Bytes::from_static(b"more")).await.expect("written");
    tokio::time::sleep(3 * INTERVAL).await;
    assert!(logs[0].is_dirty(), "the commits have stopped");
}

#[tokio::test]
async fn files_that_are_not_only_appended_keep_their_old_version_until_they_are_committed() {
    let rig = ClientRig::new().await;
    let (writer, reader) = (rig.client().await, rig.client().await);
    let change = async |path: &str, number: usize| {
        let file = open_or_create(&writer, path).await;
        match number {
            0 => file.write_at(2, Bytes::from_static(b"in place")).await.expect("written"),
            1 => file.truncate(3).await.expect("cut"),
            2 => file.truncate(0).await.expect("cut"),
            3 => file.punch(2..4).expect("punched"),
            _ => file.truncate(100).await.expect("grown"),
        }
        file.write_at(file.attr().size, Bytes::from_static(b"the end")).await.expect("written");
        file
    };
    for number in 0..5 {
        let path = format!("/{number}");
        writer.write_file(&path, "the old version").await.expect("written");
        let file = change(&path, number).await;
        assert_eq!(commit_appended(&file).await, Err(ErrorKind::Stale), "change {number}");
        assert_eq!(reader.read_file(&path).await.expect("read"), "the old version", "change {number}");
        file.commit().await.expect("committed");
        let size = file.attr().size;
        file.write_at(size, Bytes::from_static(b", and more")).await.expect("written");
        assert_eq!(commit_appended(&file).await, Ok(size + 10), "after change {number} was committed");
        assert!(reader.read_file(&path).await.expect("read").ends_with(b"the end, and more"));
    }
}

#[tokio::test]
async fn a_periodic_commit_that_fails_loses_nothing_and_reports_nothing() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().expect("directory");
    let (writer, reader) =
        (rig.client_with(Client::builder().cache(Cache::builder(dir.path()))).await, rig.client().await);
    let file = writer.create("/log").await.expect("created");
    file.write_at(0, Bytes::from_static(b"one ")).await.expect("written");
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::NoSpace)));
    assert_eq!(commit_appended(&file).await, Err(ErrorKind::NoSpace));
    file.write_at(4, Bytes::from_static(b"two ")).await.expect("written");
    assert!(unsaved_writes(dir.path()).expect("lists").is_empty());
    rig.set_faults(0, None);
    assert_eq!(commit_appended(&file).await, Ok(8));
    assert_eq!(reader.read_file("/log").await.expect("read"), "one two ");

    // Data that the application considers lost must not appear later.
    file.write_at(8, Bytes::from_static(b"three")).await.expect("written");
    rig.set_faults(0, Some(Fault::Fail(ErrorKind::NoSpace)));
    assert_eq!(file.commit().await.expect_err("full").kind(), ErrorKind::NoSpace);
    rig.set_faults(0, None);
    assert_eq!(commit_appended(&file).await, Err(ErrorKind::Stale));
    assert_eq!(reader.read_file("/log").await.expect("read"), "one two ");
    file.commit().await.expect("committed");
    assert_eq!(reader.read_file("/log").await.expect("read"), "one two three");
}

#[tokio::test]
async fn a_periodic_commit_changes_no_version_that_another_client_made() {
    let rig = ClientRig::new().await;
    let (writer, other) = (rig.client().await, rig.client().await);
    writer.write_file("/log", "0123").await.expect("written");
    let file = open_or_create(&writer, "/log").await;
    file.write_at(4, Bytes::from_static(b"45")).await.expect("written");
    let theirs = open_or_create(&other, "/log").await;
    theirs.write_at(4, Bytes::from_static(b"theirs")).await.expect("written");
    theirs.commit().await.expect("committed");
    assert_eq!(commit_appended(&file).await, Err(ErrorKind::Stale));
    writer.refresh(file.ino()).await.expect("asks");
    assert_eq!(commit_appended(&file).await, Err(ErrorKind::Stale), "it would change their bytes");
    assert_eq!(other.read_file("/log").await.expect("read"), "0123theirs");
    file.commit().await.expect("committed");
    assert_eq!(other.read_file("/log").await.expect("read"), "012345eirs");
}

#[tokio::test]
#[ignore = "long tier"]
async fn many_small_appends_end_as_one_extent_and_are_stored_a_few_times() {
    const APPENDS: usize = 1000;
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(1, 100 * APPENDS);
    let file = client.create("/log").await.expect("created");
    for start in (0..data.len()).step_by(100) {
        file.write_at(start as u64, data.slice(start..start + 100)).await.expect("written");
        if start + 100 < data.len() {
            assert_eq!(commit_appended(&file).await, Ok(start as u64 + 100));
        }
    }
    assert!(extents(&client, &file).await <= 20);
    file.commit().await.expect("committed");
    assert_eq!(extents(&client, &file).await, 1);
    assert!(rig.client().await.read_file("/log").await.expect("read") == data);
    let mut stored = 0;
    for node in &rig.nodes {
        let shards = node.list(None, u32::MAX).await.expect("lists");
        stored += shards.iter().map(|shard| shard.bytes as usize).sum::<usize>();
    }
    // One data shard and two parity shards.
    assert!(stored < 8 * 3 * data.len(), "{stored} bytes stored for {}", data.len());
}

/// A program that closes its log some time after the last line has no uncommitted data.
#[tokio::test]
async fn a_commit_merges_the_extents_of_periodic_commits_and_keeps_times() {
    let rig = ClientRig::new().await;
    rig.meta.inner.set_time(SystemTime::now().into());
    let client = rig.client().await;
    let file = client.create("/log").await.expect("created");
    for line in 0..6 {
        file.write_at(line * 4, Bytes::from_static(b"line")).await.expect("written");
        assert_eq!(commit_appended(&file).await, Ok(line * 4 + 4));
    }
    assert_eq!(extents(&client, &file).await, 6);
    let before = file.attr();
    let merged = file.commit().await.expect("merged");
    assert_eq!(extents(&client, &file).await, 1);
    assert_eq!(merged, torchfs_protocol::meta::Attr { version: merged.version, ..before });
    assert_eq!(file.commit().await.expect("nothing to do"), merged);
    assert_eq!(rig.client().await.read_file("/log").await.expect("read"), "line".repeat(6));
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_file_that_is_written_fast_is_committed_in_full_stripes() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(1, 40 * MIB);
    let file = client.create("/a").await.expect("created");
    let mut sizes = Vec::new();
    for start in (0..data.len()).step_by(MIB) {
        file.write_at(start as u64, data.slice(start..start + MIB)).await.expect("written");
        if (start / MIB) % 20 == 19 {
            sizes.push(commit_appended(&file).await.expect("committed") / MIB as u64);
            assert!(file.read_at(0, data.len()).await.expect("read") == data[..start + MIB]);
        }
    }
    assert_eq!(sizes, [16, 32]);
    file.commit().await.expect("committed");
    assert_eq!(extents(&client, &file).await, 3, "as if it had been written at once");
    assert!(rig.client().await.read_file("/a").await.expect("read") == data);
}
