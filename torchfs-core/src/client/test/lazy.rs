//! Lazily imported files, with a web server on loopback as their origin.

mod coalescing;
mod datasets;
mod scans;

use super::{ClientRig, open_or_create, pattern};
use crate::cache::Cache;
use crate::client::{BatchEntry, Client, ClientBuilder, EpochOrder, PathList};
use crate::content::origin_record;
use crate::error::ErrorKind;
use crate::ids::InodeId;
use crate::namespace::UsageCounter;
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use torchfs_objects::testing::{MockHub, ProxyFault, TestProxy};
use torchfs_objects::{ObjectSource, ObjectUrl};
use torchfs_protocol::meta::{DeferredOp, IfExists, Name, NewKind, OriginObject};
use torchfs_protocol::shard::fault::Fault;

const DEADLINE: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;

/// A cluster whose root directory is a lazy import.
struct LazyRig {
    cluster: ClientRig,
    server: MockHub,
    proxy: TestProxy,
    client: Client,
}

impl LazyRig {
    /// The files are named by their index.
    async fn new(contents: &[Bytes]) -> LazyRig {
        let cluster = ClientRig::new().await;
        LazyRig::with_client(cluster.client().await, cluster, contents).await
    }

    async fn with_client(client: Client, cluster: ClientRig, contents: &[Bytes]) -> LazyRig {
        let server = MockHub::start().await;
        let proxy = TestProxy::start(server.address()).await;
        let url = ObjectUrl::parse(&format!("http://{}/files/", proxy.address())).expect("a URL");
        let source = ObjectSource::open(&url, &server.access(proxy.address())).expect("opens");
        let record = origin_record(&source).await.expect("has no secrets");
        let origin = client.meta().create_origin(record).await.expect("created");
        for (number, content) in contents.iter().enumerate() {
            let key = number.to_string();
            server.put(&key, content.clone());
            let mut object = OriginObject::new(origin, &key, content.len() as u64);
            object.etag = Some(source.head(&key).await.expect("exists").etag);
            let (name, inode) = (Name::new(key).expect("a name"), client.new_inode(NewKind::File));
            let (parent, if_exists) = (InodeId::ROOT, IfExists::Fail);
            let create = DeferredOp::CreateLazy { parent, name, inode, if_exists, object, xattr: None };
            client.meta().apply(create.into()).await.expect("created");
        }
        proxy.clear_requests();
        LazyRig { cluster, server, proxy, client }
    }

    /// The number of requests to the origin since the last call. All of them only read.
    fn take_requests(&self) -> usize {
        let requests = self.proxy.requests();
        self.proxy.clear_requests();
        assert!(requests.iter().all(|request| request.starts_with("GET ")), "{requests:?}");
        requests.len()
    }

    /// The files and bytes that are only at the origin, once the client has stored what it has read.
    async fn at_origin(&self) -> (u64, u64) {
        assert!(self.client.finish_filling(DEADLINE).await);
        let found = UsageCounter::default().count(self.client.namespace(), "/").await.expect("counts");
        (found[0].1.origin_files, found[0].1.origin_bytes)
    }
}

fn contents(count: u64, len: usize) -> Vec<Bytes> {
    (0..count).map(|seed| pattern(seed, len)).collect()
}

#[tokio::test]
async fn concurrent_readers_fetch_an_object_once_and_it_is_stored_under_its_version() {
    let files = contents(1, 100_000);
    let rig = LazyRig::new(&files).await;
    let (before, open) = (rig.client.stat("/0").await.expect("exists"), rig.client.open("/0").await.expect("opens"));
    assert_eq!((open.next_data(0), open.next_hole(0)), (Some(0), Some(100_000)));
    assert_eq!(rig.at_origin().await, (1, 100_000));
    for read in join_all((0..20).map(|_| rig.client.read_file("/0"))).await {
        assert!(read.expect("reads") == files[0]);
    }
    assert_eq!(rig.at_origin().await, (0, 0));
    assert_eq!(rig.client.stat("/0").await.expect("exists"), before);
    rig.server.delete("0");
    assert!(open.read_at(7, 50_000).await.expect("reads") == files[0].slice(7..50_007));
    assert!(rig.cluster.client().await.read_file("/0").await.expect("reads") == files[0]);
    assert_eq!(rig.take_requests(), 1);
    let stats = rig.client.origin_stats();
    assert_eq!((stats.fetches, stats.fetched_bytes, stats.stored_bytes), (1, 100_000, 100_000));
}

#[tokio::test]
async fn a_fill_gets_the_present_code_of_its_directory() {
    let cluster = ClientRig::new().await;
    let client = cluster.client().await;
    let (rig, code) = (LazyRig::with_client(client, cluster, &contents(2, 5000)).await, "3+3".parse().expect("a code"));
    rig.client.set_profile("/", code).await.expect("sets");
    assert!(join_all(["/0", "/1"].map(|path| rig.client.read_file(path))).await.iter().all(Result::is_ok));
    rig.client.unlink("/1").await.expect("removes");
    assert_eq!(rig.at_origin().await, (0, 0));
    let (_, content) = rig.client.meta().open(rig.client.stat("/0").await.expect("exists").ino).await.expect("opens");
    assert_eq!(content.stripes[0].shape.profile, code);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_announced_epoch_fetches_each_object_once_and_the_next_one_none() {
    let files = contents(200, 20_000);
    let (rig, dir) = (LazyRig::new(&files).await, tempfile::tempdir().expect("a directory"));
    let builder = ClientBuilder::default().cache(Cache::builder(dir.path()).max_bytes(1 << 20));
    let client = rig.cluster.client_with(builder).await;
    for (epoch, requests) in [(0, 200), (1, 0)] {
        let order: Vec<usize> = (0..200).map(|place| (place * 77 + epoch * 13) % 200).collect();
        let paths: PathList = order.iter().map(|number| format!("/{number}")).collect();
        client.announce(EpochOrder::paths(epoch as u64, paths)).await.expect("announced");
        for number in order {
            assert!(client.read_file(format!("/{number}")).await.expect("reads") == files[number]);
        }
        assert_eq!(rig.take_requests(), requests, "epoch {epoch}");
    }
    assert!(client.cache_stats().expect("a cache").ahead_files > 0);
    assert!(client.finish_filling(DEADLINE).await);
    assert_eq!(rig.at_origin().await, (0, 0));
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_large_file_is_fetched_and_stored_in_the_parts_that_are_read() {
    let files = contents(1, 33 * MIB);
    let rig = LazyRig::new(&files).await;
    let file = rig.client.content().open(rig.client.stat("/0").await.expect("exists").ino).await.expect("opens");
    let read = async |range: std::ops::Range<usize>| {
        let located = file.range(range.start as u64..range.end as u64).expect("is inside");
        assert!(rig.client.content().read_many(vec![located]).await.remove(0).expect("reads") == files[0].slice(range));
    };
    read(32 * MIB - 5..32 * MIB + 5).await;
    assert_eq!((rig.at_origin().await, rig.take_requests()), ((1, 16 << 20), 2));
    read(20 * MIB..21 * MIB).await;
    rig.cluster.take_meta_requests();
    read(17 * MIB..18 * MIB).await;
    assert_eq!((rig.cluster.take_meta_requests(), rig.take_requests()), ((0, 0), 0));
    read(0..33 * MIB).await;
    assert_eq!((rig.at_origin().await, rig.take_requests()), ((0, 0), 1));
}

#[tokio::test]
async fn changed_deleted_and_refused_objects_give_errors_with_a_remedy() {
    let rig = LazyRig::new(&contents(3, 5000)).await;
    rig.server.put("0", pattern(9, 5000));
    rig.server.delete("1");
    rig.proxy.inject("/files/2", usize::MAX, ProxyFault::Status { code: 403, retry_after_seconds: None });
    let import = "torchfs import --lazy http://";
    let expected = [
        ("/0", ErrorKind::DataLoss, import),
        ("/0", ErrorKind::DataLoss, "reverts files that were changed"),
        ("/1", ErrorKind::DataLoss, import),
        ("/2", ErrorKind::PermissionDenied, "credentials"),
    ];
    for (path, kind, remedy) in expected {
        let error = rig.client.read_file(path).await.expect_err("has no bytes");
        assert!(error.kind() == kind && error.to_string().contains(remedy), "{error:?}");
    }
    rig.proxy.clear_faults();
    let report = rig.client.fill_tree("/", Arc::default()).await.expect("fills");
    assert_eq!((report.files, report.failed.len()), (1, 2));
}

#[tokio::test]
async fn a_throttled_read_is_repeated() {
    let files = contents(1, 5000);
    let rig = LazyRig::new(&files).await;
    rig.proxy.inject("/files/0", 2, ProxyFault::Status { code: 429, retry_after_seconds: None });
    assert!(rig.client.read_file("/0").await.expect("reads") == files[0]);
    assert_eq!(rig.take_requests(), 3);
}

#[tokio::test]
async fn writes_truncation_and_copies_keep_the_other_bytes() {
    let files = contents(3, 300_000);
    let rig = LazyRig::new(&files).await;
    let (written, mut expected) = (open_or_create(&rig.client, "/0").await, files[0].to_vec());
    // So many extents are merged with the committed bytes around them.
    for offset in (1000..400_000).step_by(10_000) {
        written.write_at(offset as u64, pattern(7, 100)).await.expect("writes");
        written.commit().await.expect("commits");
        expected.resize(expected.len().max(offset + 100), 0);
        expected[offset..offset + 100].copy_from_slice(&pattern(7, 100));
    }
    let cut = open_or_create(&rig.client, "/1").await;
    for size in [1000, 2000] {
        cut.truncate(size).await.expect("truncates");
        cut.commit().await.expect("commits");
    }
    assert_eq!(rig.take_requests(), 0);
    let (source, copy) = (rig.client.open("/2").await.expect("opens"), open_or_create(&rig.client, "/copy").await);
    assert_eq!(source.copy_range(10, &copy, 0, 1000).expect_err("is not stored").kind(), ErrorKind::Unsupported);
    rig.client.fill_file(source.ino()).await.expect("fills");
    source.copy_range(10, &copy, 0, 1000).expect("copies");
    copy.close().await.expect("commits");
    let cut = [&files[1][..1000], &[0; 1000]].concat();
    for _ in ["from the origin", "from the cluster"] {
        for (path, expected) in [("/0", &expected[..]), ("/1", &cut), ("/copy", &files[2][10..1010])] {
            assert!(rig.client.read_file(path).await.expect("reads") == expected, "{path}");
        }
        assert_eq!(rig.at_origin().await, (0, 0));
    }
}

#[tokio::test]
async fn a_part_that_is_stored_after_a_write_does_not_undo_it() {
    let files = contents(1, 5000);
    let rig = LazyRig::new(&files).await;
    let (file, hold) = (open_or_create(&rig.cluster.client().await, "/0").await, rig.client.inner.filler.hold().await);
    rig.client.read_file("/0").await.expect("reads");
    file.write_at(0, "new".into()).await.expect("writes");
    file.close().await.expect("commits");
    drop(hold);
    assert_eq!(rig.at_origin().await, (1, 4997));
    assert!(rig.client.read_file("/0").await.expect("reads") == [b"new", &files[0][3..]].concat());
}

#[tokio::test]
async fn a_shutdown_stores_what_was_read() {
    let rig = LazyRig::new(&contents(1, 5000)).await;
    let reader = rig.cluster.client().await;
    let hold = reader.inner.filler.hold().await;
    reader.read_file("/0").await.expect("reads");
    let mut shutdown = reader.clone().shutdown();
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut shutdown).await.is_err(), "it waits");
    drop(hold);
    shutdown.await.expect("ends");
    assert_eq!(rig.at_origin().await, (0, 0));
}

#[tokio::test]
async fn two_clients_may_store_the_same_files() {
    let files = contents(20, 5000);
    let rig = LazyRig::new(&files).await;
    let other = rig.cluster.client().await;
    let holds = (rig.client.inner.filler.hold().await, other.inner.filler.hold().await);
    let paths: Vec<_> = (0..20).map(|number| format!("/{number}")).collect();
    let entries: Vec<_> = paths.iter().map(BatchEntry::file).collect();
    for client in [&rig.client, &other] {
        let read: Vec<Bytes> = client.read_batch(&entries).await.into_iter().map(|read| read.expect("reads")).collect();
        assert!(read == files);
    }
    drop(holds);
    assert!(other.finish_filling(DEADLINE).await);
    assert_eq!((rig.at_origin().await, rig.take_requests()), ((0, 0), 40));
    for (number, content) in files.iter().enumerate() {
        assert!(other.read_file(format!("/{number}")).await.expect("reads") == content);
    }
    assert_eq!((rig.take_requests(), other.origin_stats().failed_bytes), (0, 0));
}

#[tokio::test]
async fn a_failure_to_store_fails_no_read_and_filling_resumes() {
    let files = contents(30, 5000);
    let rig = LazyRig::new(&files).await;
    rig.client.fill_tree("/0", Arc::default()).await.expect("fills");
    rig.cluster.set_faults(0, Some(Fault::Fail(ErrorKind::NoSpace)));
    for number in [1, 2] {
        assert!(rig.client.read_file(format!("/{number}")).await.expect("reads") == files[number]);
        assert_eq!(rig.at_origin().await, (29, 29 * 5000));
    }
    assert!(rig.client.origin_stats().failed_bytes >= 5000);
    rig.cluster.set_faults(0, None);
    rig.take_requests();
    let report = rig.client.fill_tree("/", Arc::default()).await.expect("fills");
    assert_eq!((report.files, report.bytes, report.failed.len()), (29, 29 * 5000, 0));
    assert_eq!((rig.at_origin().await, rig.take_requests()), ((0, 0), 29));
    let stripes = rig.client.status().await.expect("answers").stripes;
    assert!(stripes < 15, "small files share stripes, but there are {stripes}");
}

#[tokio::test]
async fn a_copy_of_a_whole_file_fills_its_source_once() {
    let files = contents(1, 100_000);
    let rig = LazyRig::new(&files).await;
    rig.client.copy_file("/0", "/copy").await.expect("copies");
    assert_eq!(rig.at_origin().await, (0, 0));
    let (stored, _) = (rig.client.status().await.expect("status").stored_bytes, rig.take_requests());
    rig.client.copy_file("/0", "/again").await.expect("copies");
    assert!(rig.client.read_file("/copy").await.expect("reads") == files[0]);
    assert_eq!((rig.client.status().await.expect("status").stored_bytes, rig.take_requests()), (stored, 0));
}
