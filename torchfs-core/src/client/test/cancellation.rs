//! Tests of what dropped futures, files and runtimes leave.

use super::{ClientRig, open_or_create, pattern};
use crate::cache::Cache;
use crate::{BatchEntry, Client, EpochOrder};
use futures::FutureExt;
use tokio::task::yield_now;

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
