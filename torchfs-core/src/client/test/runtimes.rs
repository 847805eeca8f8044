//! The client on other threads and executors than its own.

use super::snapshots::start;
use super::{ClientRig, pattern};
use crate::cache::Cache;
use crate::data::{Sampler, Source};
use crate::{BatchEntry, Client, EpochOrder, ExistingFile, LockMode, UploadOptions, sync};
use futures::executor::block_on;
use futures::{FutureExt, TryStreamExt};
use object_store::{ObjectStore, ObjectStoreExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::runtime::{Builder, Runtime};
use torchfs_protocol::shard::fault::Fault;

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

/// Returns whether `child` has ended in time and without a panic.
#[expect(unsafe_code, reason = "the standard library has no fork(2)")]
fn in_forked_process(child: impl FnOnce()) -> bool {
    unsafe extern "C" {
        fn fork() -> i32;
        fn waitpid(pid: i32, status: *mut i32, options: i32) -> i32;
        safe fn alarm(seconds: u32) -> u32;
        safe fn _exit(code: i32) -> !;
    }
    // SAFETY: the child never returns into the test harness. If it waits for a lock of another thread, its alarm ends it.
    let pid = unsafe { fork() };
    if pid == 0 {
        alarm(20);
        _exit(std::panic::catch_unwind(std::panic::AssertUnwindSafe(child)).is_err().into());
    }
    let mut status = -1;
    // SAFETY: `status` outlives the call.
    unsafe { waitpid(pid, &raw mut status, 0) };
    status == 0
}

#[test]
fn a_forked_process_is_told_to_connect_again_and_leaves_its_parent_alone() {
    use std::io::{Read, Write};
    fn refused<T, E: std::fmt::Display>(result: Result<T, E>) {
        let error = result.err().expect("fails").to_string();
        assert!(error.contains("connect again"), "{error}");
    }

    let dir = tempfile::tempdir().unwrap();
    let builder = Client::builder().cache(Cache::builder(dir.path()));
    let client = sync::Client::over(async { Ok(start().await.0.client(builder).await) }).unwrap();
    client.write_file("/a/data/large", pattern(1, 3 << 20)).unwrap();
    let data = client.dataset(Source::files("/a/data")).unwrap();
    let sampler = Sampler::shuffled(&data, 1).endless();
    let mut batches = data.batches(&sampler, 1);
    batches.next().unwrap().unwrap();
    let mut writer = client.create("/new").unwrap();
    writer.write_all(b"new").unwrap();
    let (reader, upload) = (client.open("/a/data/large").unwrap(), client.upload("/up").unwrap());
    // No thread of the runtime holds a lock when it is idle.
    client.block_on(async { tokio::time::sleep(Duration::from_millis(300)).await });
    let mut held = Some((batches, reader, writer, upload, data, client));

    assert!(in_forked_process(|| {
        let (mut batches, mut reader, writer, upload, data, client) = held.take().unwrap();
        refused(data.get(0));
        refused(batches.next().unwrap());
        assert!(batches.next().is_none());
        refused(data.batches(&sampler, 1).next().unwrap());
        refused(reader.read_to_end(&mut Vec::new()));
        refused(reader.read_ranges(&[0..1, 5..6]));
        refused(writer.close());
        refused(upload.commit());
        refused(client.stat("/a"));
        refused(client.walk("/a").next().unwrap());
        refused(client.write_file("/f", "new"));
        refused(client.sync());
        let own_runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let inherited = client.as_async();
        refused(own_runtime.block_on(inherited.read_file("/a/data/labels")));
        refused(own_runtime.block_on(inherited.read_batch(&[BatchEntry::range("/a/data/large", 0, 3)])).remove(0));
        refused(
            own_runtime
                .block_on(inherited.write_files(vec![(b"/f".into(), "new".into())], UploadOptions::default()))
                .remove(0),
        );
        drop((batches, reader, data, client));
        sync::Client::in_memory().unwrap().write_file("/f", "new").unwrap();
    }));

    let (mut batches, _, writer, upload, _, client) = held.unwrap();
    batches.next().unwrap().unwrap();
    writer.close().unwrap();
    upload.abort();
    client.shutdown().unwrap();
}
