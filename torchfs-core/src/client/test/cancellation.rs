//! Tests of what dropped futures, files and runtimes leave.

use super::{ClientRig, open_or_create, pattern};
use crate::cache::Cache;
use crate::data::Source;
use crate::{BatchEntry, Client, EpochOrder, ExistingFile, Result, Upload, UploadOptions};
use futures::FutureExt;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::task::yield_now;
use torchfs_protocol::shard::fault::Fault;

#[tokio::test]
async fn a_batch_loses_no_part_if_each_waiting_read_is_cancelled() {
    let (client, content) = (ClientRig::new().await.client().await, pattern(1, 300_000));
    client.write_file("/f", content.clone()).await.expect("writes");
    let mut batch = client.open_batch(&[BatchEntry::file("/f")]).await.with_window_bytes(0);
    let (mut read, mut cancelled) = (Vec::new(), 0);
    loop {
        match batch.next_parts().now_or_never() {
            Some(Some(parts)) => parts.into_iter().for_each(|part| read.extend(part.bytes.expect("reads"))),
            Some(None) => break,
            None => cancelled += 1,
        }
        yield_now().await;
    }
    assert!(cancelled > 0 && read == content, "{} bytes after {cancelled} cancellations", read.len());
}

#[tokio::test]
async fn uncommitted_writes_end_with_their_last_writer_whatever_reads_the_file() {
    let client = ClientRig::new().await.client().await;
    client.write_file("/state", "complete").await.expect("writes");
    let reader = client.open("/state").await.expect("opens");
    let second = open_or_create(&client, "/state").await;
    client.create("/state").await.expect("opens").write_at(0, "ha".into()).await.expect("writes");
    assert_eq!(reader.read_at(0, 99).await.expect("reads"), "ha");
    drop(second);
    assert_eq!(reader.read_at(0, 99).await.expect("reads"), "complete");
    let next = open_or_create(&client, "/state").await;
    next.write_at(8, "d".into()).await.expect("writes");
    next.close().await.expect("commits");
    assert_eq!(client.read_file("/state").await.expect("reads"), "completed");
}

#[test]
fn an_order_is_refused_after_the_runtime_of_its_client_has_ended() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("builds");
    let cache = tempfile::tempdir().expect("creates");
    let client = runtime().block_on(async {
        let client = ClientRig::new().await.client_with(Client::builder().cache(Cache::builder(cache.path()))).await;
        client.write_file("/f", "sample").await.expect("writes");
        client
    });
    let error = runtime().block_on(client.announce(EpochOrder::indices(0, "/", vec![0]))).expect_err("is refused");
    assert!(error.to_string().contains("runtime"), "{error}");
}

/// Returns whether the future has ended within so many polls.
async fn ends_within<T>(mut polls: usize, future: impl Future<Output = Result<T>>) -> bool {
    let mut future = Box::pin(future);
    let poll = |context: &mut Context<'_>| {
        polls -= 1;
        match future.as_mut().poll(context) {
            Poll::Pending if polls == 0 => Poll::Ready(false),
            polled => polled.map(|result| result.map(|_| true).expect("succeeds")),
        }
    };
    std::future::poll_fn(poll).await
}

/// Runs a trial for each number of polls, until it reports the end of its future. `/f` has "old", and each request takes time.
async fn at_each_poll(trial: impl AsyncFn(&Client, usize) -> bool, allowed: &[&str]) {
    for polls in 1.. {
        let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().expect("creates"));
        let client = rig.client_with(Client::builder().cache(Cache::builder(dir.path()))).await;
        client.write_file("/f", "old").await.expect("writes");
        client.write_file("/g", "new").await.expect("writes");
        rig.set_faults(0, Some(Fault::Delay(Duration::from_millis(1))));
        *rig.meta.latency.lock() = Some(Duration::from_millis(1));
        let has_ended = Box::pin(trial(&client, polls)).await;
        tokio::time::sleep(Duration::from_secs(5)).await;
        let stored = rig.client().await.read_file("/f").await.expect("reads");
        assert_eq!(client.read_file("/f").await.expect("reads"), stored, "after {polls} polls");
        let allowed = &allowed[if has_ended { allowed.len() - 1 } else { 0 }..];
        assert!(allowed.iter().any(|text| stored == text), "{stored:?} after {polls} polls");
        if has_ended {
            return assert!(polls > 1);
        }
    }
}

async fn upload(client: &Client, existing: ExistingFile) -> Result<Upload> {
    let mut upload = client.upload("/f", UploadOptions { existing, ..UploadOptions::default() }).await?;
    upload.write("new".into()).await.map(|()| upload)
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_dropped_at_any_poll_happens_whole_or_not_at_all() {
    let change = async |client: &Client, number| match number {
        0 => client.write_file("/f", "new").await.map(drop),
        1 => client.copy_file("/g", "/f").await.map(drop),
        2 => client.rename("/g", "/f").await,
        3 => upload(client, ExistingFile::Replace).await?.commit().await.map(drop),
        4 => upload(client, ExistingFile::Replace).await?.publish(b"/f", Default::default()).await.map(drop),
        _ => {
            let file = client.create("/f").await?;
            file.write_at(0, "new".into()).await?;
            file.close().await.map(drop)
        }
    };
    for number in 0..6 {
        at_each_poll(
            async |client, polls| ends_within(polls, change(client, number).boxed_local()).await,
            &["old", "new"],
        )
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_commit_that_is_dropped_at_any_poll_can_be_repeated() {
    let of_file = async |client: &Client, polls| {
        let file = client.create("/f").await.expect("opens");
        file.write_at(0, "n?w".into()).await.expect("writes");
        let has_ended = ends_within(polls, file.commit()).await;
        file.write_at(1, "e".into()).await.expect("writes");
        file.close().await.map(|_| has_ended).expect("commits")
    };
    at_each_poll(of_file, &["new"]).await;
    let of_append = async |client: &Client, polls| {
        let mut writer = upload(client, ExistingFile::Append).await.expect("begins").writer();
        writer.write_all(b"er").await.expect("writes");
        let has_ended = ends_within(polls, writer.commit()).await;
        writer.shutdown().await.map(|()| has_ended).expect("commits")
    };
    at_each_poll(of_append, &["oldnewer"]).await;
    let of_publication = async |client: &Client, polls| {
        let mut upload = upload(client, ExistingFile::Replace).await.expect("begins");
        let has_ended = ends_within(polls, upload.publish(b"/f", Default::default())).await;
        upload.publish(b"/f", Default::default()).await.map(|_| has_ended).expect("publishes")
    };
    at_each_poll(of_publication, &["new"]).await;
}

#[tokio::test(start_paused = true)]
async fn reads_that_are_dropped_at_any_poll_leave_the_client_usable() {
    let reads = async |client: &Client| {
        assert_eq!(client.read_file("/g").await?, "new");
        assert_eq!(client.open_snapshot("/f").await?.read_ranges(&[0..1, 2..3]).await?, ["o", "d"]);
        let data = client.dataset(Source::files("/")).await?;
        assert_eq!(data.batches(0..2, 2).try_next().await?.expect("has one")[0].bytes(), "old");
        Ok(())
    };
    let trial = async |client: &Client, polls| {
        let has_ended = ends_within(polls, reads(client).boxed_local()).await;
        reads(client).boxed_local().await.map(|()| has_ended).expect("reads")
    };
    at_each_poll(trial, &["old"]).await;
}
