//! The client on other threads and executors than its own.

use super::snapshots::start;
use super::{ClientRig, pattern};
use crate::cache::Cache;
use crate::data::{Sampler, Source};
use crate::shard::fault::Fault;
use crate::{BatchEntry, Client, EpochOrder, ExistingFile, LockMode, UploadOptions, sync};
use futures::executor::block_on;
use futures::{FutureExt, TryStreamExt};
use object_store::{ObjectStore, ObjectStoreExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::runtime::{Builder, Runtime};

type TestResult = Result<(), Box<dyn std::error::Error>>;

async fn use_files(client: &Client) -> TestResult {
    let content = pattern(1, 1_500_000);
    client.mkdir_all(Path::new("/d")).await?;
    client.write_file(PathBuf::from("/d/0"), content.clone()).await?;
    client.write_files(vec![(b"/d/1".into(), "one".into())], UploadOptions::default()).await.remove(0)?;
    let mut upload = client.upload("/d/1", UploadOptions::default().existing(ExistingFile::Append)).await?;
    upload.check_room(1 << 20).await?;
    upload.write(content.clone()).await?;
    upload.flush().await?;
    upload.commit().await?;
    client.copy_file("/d/0", Path::new("/d/2")).await?;

    let file = client.create("/d/2").await?;
    file.lock(LockMode::Exclusive).await?;
    file.write_at(0, content.clone()).await?;
    file.close().await?;
    // The second one waits for the release that the drop of the first has begun.
    for _ in 0..2 {
        client.open("/d/2").await?.lock(LockMode::Exclusive).await?;
    }

    let mut read = Vec::new();
    client.open("/d/2").await?.reader().read_to_end(&mut read).await?;
    assert!(read == content && client.read_file("/d/0").await? == content);
    assert_eq!(client.read_batch(&[BatchEntry::range(Path::new("/d/1"), 0, 3)]).await.remove(0)?, "one");
    assert_eq!(client.open_snapshot("/d/1").await?.read_ranges(&[0..1, 2..3]).await?, ["o", "e"]);
    assert_eq!(client.walk("/d").try_collect::<Vec<_>>().await?.len(), client.glob("/d/*").await?.len());
    client.rename("/d/2", "/d/1").await?;
    client.versions("/d/1").await?;
    client.usage("/").await?;
    client.fs_stat().await?;
    client.remove_all("/d").await?;
    Ok(client.sync().await?)
}

async fn use_datasets(client: &Client) -> TestResult {
    client.create_snapshot("/a/data", "v1").await?;
    client.snapshot_digest("/a/data@v1").await?;
    for source in [Source::files("/a/data"), Source::files("/a/data@v1"), Source::lines("/a/data/labels")] {
        let data = client.dataset(source).await?;
        assert_eq!(data.get(0).await?.bytes(), "cat dog");
        let batches: Vec<_> = data.batches(&Sampler::shuffled(&data, 1), 1).try_collect().await?;
        assert_eq!(batches.len(), data.len());
    }
    client.announce(EpochOrder::indices(0, "/a/data", vec![0, 1])).await?;
    assert_eq!(client.read_file("/a/data/labels").await?, "cat dog");
    client.pin("/a/data").await?;
    assert_eq!(client.pins().await?.len(), 1);
    client.unpin("/a/data").await?;

    let store = client.object_store();
    store.put(&"t/0".into(), "rows".into()).await?;
    store.copy(&"t/0".into(), &"t/1".into()).await?;
    store.delete(&"t/0".into()).await?;
    assert_eq!(store.list(Some(&"t".into())).try_collect::<Vec<_>>().await?.len(), 1);
    assert_eq!(store.get(&"t/1".into()).await?.bytes().await?, "rows");
    assert_eq!(store.get_range(&"a/data@v1/labels".into(), 4..7).await?, "dog");
    Ok(client.clone().shutdown().await?)
}

/// Runs all calls on the executor that polls it, with clients that have connected on `home`.
fn all_calls(home: &Runtime) -> impl Future<Output = TestResult> {
    let dir = tempfile::tempdir().unwrap();
    let cached = |name| Client::builder().cache(Cache::builder(dir.path().join(name)));
    let with_snapshots = home.block_on(async { start().await.0.client(cached("one")).await });
    // Each request needs a timer, as on a network.
    let rig = home.block_on(ClientRig::new());
    rig.set_faults(0, Some(Fault::Delay(Duration::from_millis(1))));
    *rig.meta.latency.lock() = Some(Duration::from_millis(1));
    let plain = home.block_on(rig.client());
    let queueing = home.block_on(rig.client_with(cached("other").patience(Duration::from_secs(60))));
    async move {
        use_files(&plain).boxed_local().await?;
        queueing.set_write_back("/", Some(true)).await?;
        queueing.allow_write_back().await;
        use_files(&queueing).boxed_local().await?;
        use_datasets(&with_snapshots).boxed_local().await?;
        drop(dir);
        Ok(())
    }
}

#[test]
fn a_caller_needs_no_runtime() {
    block_on(all_calls(&Runtime::new().unwrap())).unwrap();
}

#[test]
fn the_runtime_of_a_caller_gets_no_task_and_no_timer() {
    let without_timers = Builder::new_current_thread().build().unwrap();
    without_timers.block_on(all_calls(&Runtime::new().unwrap())).unwrap();

    let without_workers = Builder::new_current_thread().enable_all().build().unwrap();
    let calls = all_calls(&without_workers);
    std::thread::scope(|scope| {
        let (_running, ended) = tokio::sync::oneshot::channel::<()>();
        scope.spawn(|| without_workers.block_on(ended));
        without_timers.block_on(calls).unwrap();
    });
    assert_eq!(without_timers.metrics().num_alive_tasks(), 0);
}

#[test]
fn another_runtime_stands_in_for_one_that_has_ended_or_is_idle() {
    let idle = Builder::new_current_thread().enable_all().build().unwrap();
    let orphan = Runtime::new().unwrap().block_on(Client::in_memory()).unwrap();
    for client in [orphan, idle.block_on(Client::in_memory()).unwrap()] {
        Runtime::new().unwrap().block_on(client.write_file("/f", pattern(1, 1 << 20))).unwrap();
    }
}

#[test]
fn the_synchronous_client_stays_on_the_thread_of_its_caller() {
    let client = sync::Client::in_memory().unwrap();
    let calls = move || {
        let polling_thread = client.block_on(async {
            // More than the budget of a task.
            for _ in 0..300 {
                tokio::spawn(async {}).await.unwrap();
            }
            tokio::task::yield_now().await;
            std::thread::current().id()
        });
        assert_eq!(polling_thread, std::thread::current().id());
        client.write_file("/f", "a\nb\n").unwrap();
        assert_eq!(client.dataset(Source::lines("/f")).unwrap().batches(0..2, 1).flatten().count(), 2);
    };
    for runtime in [Runtime::new().unwrap(), Builder::new_current_thread().build().unwrap()] {
        let calls = calls.clone();
        runtime.block_on(async { calls() });
        runtime.block_on(runtime.spawn_blocking(calls.clone())).unwrap();
        runtime.block_on(runtime.spawn(async move { calls() })).unwrap();
    }
}
