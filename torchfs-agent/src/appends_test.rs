//! Buffered appends on a client in memory.

use super::*;
use tempfile::TempDir;
use torchfs_core::ExistingFile;
use torchfs_core::cache::Cache;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::shard::memory::MemoryStores;

/// Has no timer, so the tests decide when it commits.
async fn start() -> (Arc<BufferedAppends>, Client, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let builder = Client::builder().cache(Cache::builder(directory.path().join("cache")));
    let client =
        builder.build_with(Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
    let client = client.await.unwrap();
    client.allow_write_back().await;
    let (appends, _timer) = BufferedAppends::start(client.clone(), Arc::default());
    assert!(!appends.buffer(&client, &upload(&client, "first ").await).await);
    appends.note_committed(upload(&client, "first ").await.commit().await.unwrap().ino);
    assert!(appends.buffer(&client, &upload(&client, "second ").await).await);
    (appends, client, directory)
}

async fn upload(client: &Client, bytes: impl Into<Bytes>) -> Upload {
    let mut options = UploadOptions::default();
    options.existing = ExistingFile::Append;
    let mut upload = client.upload("/log", options).await.unwrap().abort_on_drop();
    upload.write(bytes.into()).await.unwrap();
    upload
}

async fn stored(client: &Client) -> Bytes {
    client.read_batch(&[BatchEntry::file("/log")]).await.remove(0).unwrap()
}

#[tokio::test]
async fn buffered_bytes_follow_an_append_of_another_writer() {
    let (appends, client, _directory) = start().await;
    upload(&client, "other ").await.commit().await.unwrap();
    appends.commit().await.unwrap();
    assert_eq!(stored(&client).await, "first other second ");
}

#[tokio::test]
async fn a_failed_commit_keeps_its_bytes_and_ends_the_buffering() {
    let (appends, client, _directory) = start().await;
    client.rename("/log", "/away").await.unwrap();
    client.mkdir("/log").await.unwrap();
    assert_eq!(appends.commit().await.unwrap_err().kind(), ErrorKind::IsDirectory);
    client.rmdir("/log").await.unwrap();
    client.rename("/away", "/log").await.unwrap();
    assert!(!appends.buffer(&client, &upload(&client, "third").await).await);
    appends.commit().await.unwrap();
    assert_eq!(stored(&client).await, "first second ");
}

#[tokio::test]
async fn a_failure_at_the_end_fails_later_syncs() {
    let (appends, client, _directory) = start().await;
    client.unlink("/log").await.unwrap();
    client.mkdir("/log").await.unwrap();
    appends.close().await.unwrap_err();
    client.sync().await.unwrap_err();
}

#[tokio::test]
async fn a_commit_without_an_answer_is_stored_once() {
    for has_succeeded in [false, true] {
        let (appends, client, _directory) = start().await;
        let (unanswered, _) = appends.prepare(client.stat("/log").await.unwrap().ino).await.unwrap().unwrap();
        if has_succeeded {
            unanswered.commit().await.unwrap();
        }
        assert!(appends.buffer(&client, &upload(&client, "third").await).await);
        appends.commit().await.unwrap();
        assert_eq!(stored(&client).await, "first second third");
    }
}

#[tokio::test]
async fn a_snapshot_waits_for_buffered_bytes() {
    let (appends, client, _directory) = start().await;
    let mut snapshot = Box::pin(client.create_snapshot("/", "v1"));
    tokio::time::timeout(Duration::from_millis(300), &mut snapshot).await.expect_err("waits");
    appends.commit().await.unwrap();
    snapshot.await.unwrap();
    assert_eq!(client.read_file("/@v1/log").await.unwrap(), "first second ");
}

#[tokio::test]
async fn refused_appends_fail_only_their_job_their_readers_and_their_snapshots() {
    let (appends, client, _directory) = start().await;
    let (a, b) = (Job::new("a", None), Job::new("b", None));
    let buffers = async |job: Job, path: &str| {
        let mut options = UploadOptions::default();
        options.existing = ExistingFile::Append;
        let mut upload = client.upload(path, options).await.unwrap().abort_on_drop();
        upload.write("line ".into()).await.unwrap();
        job.scope(appends.buffer(&client, &upload)).await
    };
    for (job, path) in [(a, "/a/log"), (b, "/b/log")] {
        client.mkdir(&path[..2]).await.unwrap();
        appends.note_committed(client.write_file(path, "").await.unwrap().ino);
        assert!(buffers(job, path).await);
    }
    client.rename("/a/log", "/a/away").await.unwrap();
    client.mkdir("/a/log").await.unwrap();
    let mut early = Box::pin(client.create_snapshot("/a", "early"));
    tokio::time::timeout(Duration::from_millis(100), &mut early).await.expect_err("waits");

    b.scope(appends.commit()).await.unwrap();
    a.scope(appends.commit()).await.unwrap_err();
    b.scope(appends.commit_file(b"/a/away")).await.unwrap_err();
    early.await.expect_err("would lack the appends");
    assert!(buffers(b, "/b/log").await && !buffers(a, "/b/log").await);
    b.scope(appends.commit()).await.unwrap();
    client.create_snapshot("/b", "v1").await.unwrap();
    assert_eq!(client.read_file("/b@v1/log").await.unwrap(), "line line ");

    appends.close().await.unwrap_err();
    a.scope(client.sync()).await.unwrap_err();
    b.scope(client.write_file("/b/DONE", "")).await.unwrap();
    b.scope(client.write_file("/a/DONE", "")).await.unwrap_err();
}

#[tokio::test]
async fn memory_is_bounded() {
    let (appends, client, _directory) = start().await;
    let large = upload(&client, vec![0; 1 << 20]).await;
    for count in 1..=16 {
        assert_eq!(appends.buffer(&client, &large).await, count < 16);
    }
}

#[tokio::test]
async fn a_log_with_a_commit_for_each_line_has_few_stripes() {
    let (appends, client, _directory) = start().await;
    let mut expected = String::from("first second ");
    for step in 0..100 {
        let line = format!("step {step}{}\n", " ".repeat(step * 7 % 23));
        expected += &line;
        assert!(appends.buffer(&client, &upload(&client, line).await).await);
        appends.commit().await.unwrap();
    }
    assert_eq!(stored(&client).await, expected);
    let file = client.content().open(client.stat("/log").await.unwrap().ino).await.unwrap();
    let extents = file.stripe_extents().unwrap().len();
    assert!(extents < 30, "{extents}");
}
