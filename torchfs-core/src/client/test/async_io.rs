//! Tests of files as readers and writers of tokio.

use super::{ClientRig, overwrite, pattern};
use crate::cache::Cache;
use crate::client::{Client, OpenOptions};
use crate::error::ErrorKind;
use std::io::{self, SeekFrom};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncSeekExt, AsyncWriteExt};

const MIB: usize = 1024 * 1024;

#[tokio::test]
async fn a_copy_in_both_directions_is_complete_and_uses_large_requests() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let data = pattern(1, 19 * MIB + 17);
    let mut writer = client.create("/a").await.expect("created").writer();
    assert_eq!(tokio::io::copy(&mut &data[..], &mut writer).await.expect("copied"), data.len() as u64);
    assert_eq!(client.stat("/a").await.expect("stat").size, 0, "nothing is committed yet");
    writer.shutdown().await.expect("committed");
    assert!(client.read_file("/a").await.expect("read") == data);

    rig.requests();
    let (mut reader, mut copy) = (client.open("/a").await.expect("opened").reader(), Vec::new());
    tokio::io::copy(&mut reader, &mut copy).await.expect("copied");
    assert!(copy == data);
    let requests = rig.requests();
    assert!(requests <= 30, "{requests} requests for reads of 8 KiB");
}

#[tokio::test]
async fn readers_and_writers_seek() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let file = client.create("/a").await.expect("created");
    let mut writer = file.writer();
    writer.write_all(b"one two three").await.expect("written");
    assert_eq!(writer.seek(SeekFrom::Current(-9)).await.expect("moved"), 4);
    writer.write_all(b"2").await.expect("written");
    writer.seek(SeekFrom::End(2)).await.expect("moved");
    writer.write_all(b"end").await.expect("written");
    writer.shutdown().await.expect("committed");
    assert_eq!(client.read_file("/a").await.expect("read"), "one 2wo three\0\0end");

    let mut reader = client.open("/a").await.expect("opened").reader();
    let mut word = Vec::new();
    reader.read_until(b' ', &mut word).await.expect("read");
    assert_eq!(word, b"one ");
    assert_eq!(reader.stream_position().await.expect("known"), 4);
    reader.seek(SeekFrom::End(-3)).await.expect("moved");
    let mut rest = String::new();
    reader.read_to_string(&mut rest).await.expect("read");
    assert_eq!(rest, "end");
    let before = reader.seek(SeekFrom::Current(-100)).await.expect_err("before the beginning");
    assert_eq!(before.kind(), io::ErrorKind::InvalidInput);
}

#[tokio::test]
async fn a_writer_appends_and_keeps_its_bytes_when_it_is_dropped() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.write_file("/log", "one\n").await.expect("written");
    let log = OpenOptions::new().append(true).open(&client, "/log").await.expect("opened");
    log.writer().write_all(b"two\n").await.expect("written");
    log.writer().write_all(b"three\n").await.expect("written");
    log.close().await.expect("committed");
    assert_eq!(client.read_file("/log").await.expect("read"), "one\ntwo\nthree\n");

    let mut refused = client.open("/log").await.expect("opened").writer();
    assert_eq!(refused.write_all(b"x").await.expect_err("for reading").kind(), io::ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn a_failed_shutdown_reports_the_error_and_can_be_repeated() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let mut writer = client.create("/a").await.expect("created").writer();
    writer.write_all(b"text").await.expect("written");
    rig.meta.commit_faults.lock().push(ErrorKind::NoSpace);
    assert_eq!(writer.shutdown().await.expect_err("full").kind(), io::ErrorKind::StorageFull);
    writer.shutdown().await.expect("committed");
    assert_eq!(client.read_file("/a").await.expect("read"), "text");
}

#[tokio::test]
async fn a_reader_that_seeks_receives_little_more_than_it_reads() {
    let (rig, data) = (ClientRig::new().await, pattern(1, 9 * MIB));
    rig.client().await.write_file("/a", data.clone()).await.expect("written");
    let mut chunk = vec![0; 16 << 10];
    for (count, step) in [(8, MIB), (64, chunk.len())] {
        let cache = tempfile::tempdir().expect("created");
        let client = rig.client_with(Client::builder().cache(Cache::builder(cache.path()))).await;
        let mut reader = client.open("/a").await.expect("opened").reader();
        for offset in (0..count).map(|number| 4 + number * step) {
            reader.seek(SeekFrom::Start(offset as u64)).await.expect("moved");
            reader.read_exact(&mut chunk).await.expect("read");
            assert!(chunk == data[offset..][..chunk.len()]);
        }
        let factor = client.cache_stats().expect("has a cache").storage_bytes as usize / (count * chunk.len());
        assert!((1..8).contains(&factor), "{factor} bytes for each with steps of {step}");
    }
}

#[tokio::test]
async fn a_reader_sees_earlier_writes_after_any_seek() {
    let file = ClientRig::new().await.client().await.create("/a").await.expect("created");
    file.write_at(0, "abcd".into()).await.expect("written");
    let mut reader = file.reader();
    assert_eq!(reader.read_u8().await.expect("read"), b'a');
    file.write_at(2, "X".into()).await.expect("written");
    reader.seek(SeekFrom::Start(2)).await.expect("moved");
    assert_eq!(reader.read_u8().await.expect("read"), b'X');
}

#[tokio::test]
async fn a_reader_keeps_its_content_when_the_file_is_overwritten_in_place() {
    let (rig, old) = (ClientRig::new().await, pattern(1, MIB + 100));
    let client = rig.client().await;
    for (writer, len) in [(client.clone(), 10), (rig.client().await, MIB + 200)] {
        client.write_file("/a", old.clone()).await.expect("written");
        let (mut reader, mut read) = (client.open("/a").await.expect("opened").reader(), vec![0; 8]);
        reader.read_exact(&mut read).await.expect("read");
        overwrite(&writer, "/a", pattern(2, len)).await;
        client.open("/a").await.expect("opened");
        reader.read_to_end(&mut read).await.expect("read");
        assert!(read == old);
        assert_eq!(reader.seek(SeekFrom::End(0)).await.expect("moved"), old.len() as u64);
    }
}

#[tokio::test]
async fn a_reader_follows_appends_also_if_earlier_bytes_have_moved() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.write_file("/log", "1").await.expect("written");
    let mut reader = client.open("/log").await.expect("opened").reader();
    let mut rest = async || {
        let mut text = String::new();
        reader.read_to_string(&mut text).await.map(|_| text).expect("read")
    };
    assert_eq!(rest().await, "1");
    let log = OpenOptions::new().append(true).open(&client, "/log").await.expect("opened");
    log.write_at(1, "2".into()).await.expect("written");
    assert_eq!(rest().await, "2");
    log.close().await.expect("committed");
    overwrite(&rig.client().await, "/log", "123").await;
    client.open("/log").await.expect("opened");
    assert_eq!(rest().await, "3");
}
