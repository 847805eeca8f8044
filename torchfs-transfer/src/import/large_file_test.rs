//! A lazy file of three parts, whose origin states only a checksum of the whole object.

use crate::rig_test::{TransferRig, bytes};
use crate::{TreeOptions, import_object_lazy};
use bytes::Bytes;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use torchfs_core::cache::Cache;
use torchfs_core::content::{FileContent, ORIGIN_PART_BYTES};
use torchfs_core::{BatchEntry, Client, ErrorKind, OpenOptions, Result};
use torchfs_objects::checksum::ChecksumAlgorithm::{self, Crc32c, Sha256};
use torchfs_objects::checksum::ObjectChecksum;
use torchfs_objects::testing::{MockResponse, MockServer};
use torchfs_objects::{Access, ObjectInfo, ObjectSource};
use torchfs_protocol::shard::fault::Fault;

const SIZE: u64 = 2 * ORIGIN_PART_BYTES + 5;

const DEADLINE: Duration = Duration::from_secs(120);

#[derive(Default)]
struct OriginState {
    /// The offset of a byte that it sends wrong.
    damaged: Option<u64>,
    /// Without those of hedged requests, which depend on the speed of the machine.
    sent_bytes: u64,
    checksum_requests: u64,
    is_refusing: bool,
}

struct LargeFileRig {
    cluster: TransferRig,
    source: ObjectSource,
    state: Arc<Mutex<OriginState>>,
    _server: MockServer,
}

impl LargeFileRig {
    /// Like S3, its origin states no checksum in the response for a range.
    async fn new(algorithm: ChecksumAlgorithm) -> Self {
        let content = Bytes::from(bytes(1, 1_000_003).repeat(34)).slice(..SIZE as usize);
        let checksum = ObjectChecksum::new(algorithm, &algorithm.digest(&content)).value;
        let state = Arc::new(Mutex::new(OriginState::default()));
        let shared = state.clone();
        let server = MockServer::start(move |request| {
            // An import lists a page to find the region.
            if !request.target.starts_with("/bucket/key") {
                let root = if request.target.contains("versions") { "ListVersionsResult" } else { "ListBucketResult" };
                return MockResponse::new(200, format!("<{root}><IsTruncated>false</IsTruncated></{root}>"));
            }
            let mut state = shared.lock();
            if state.is_refusing {
                return MockResponse::new(403, "");
            }
            let range = request.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
            let Some((first, last)) = range else {
                state.checksum_requests += 1;
                let response = MockResponse::new(200, content.clone()).header("etag", "e");
                return response.header(&algorithm.header(), &checksum);
            };
            let range = first.parse::<u64>().unwrap()..last.parse::<u64>().unwrap() + 1;
            let mut body = content[range.start as usize..range.end as usize].to_vec();
            if !request.headers.contains_key("x-torchfs-hedge") {
                state.sent_bytes += body.len() as u64;
            }
            if let Some(offset) = state.damaged.filter(|offset| range.contains(offset)) {
                body[(offset - range.start) as usize] ^= 1;
            }
            let response = MockResponse::new(206, body).header("content-range", format!("bytes {first}-{last}/{SIZE}"));
            response.header("etag", "e")
        });

        let mut access = Access::default();
        access.endpoint = Some(format!("http://{}", server.address()));
        access.region = Some("us-east-1".to_owned());
        access.anonymous = true;
        let source = ObjectSource::open(&"s3://bucket".parse().unwrap(), &access).unwrap();
        LargeFileRig { cluster: TransferRig::new().await, source, state, _server: server }
    }

    async fn import(&self, path: &str, damaged: Option<u64>) {
        let object = ObjectInfo::new("key", SIZE, "e");
        let report = import_object_lazy(&self.cluster.client, &self.source, object, path, TreeOptions::default()).await;
        assert_eq!(report.unwrap().sync.copied.files, 1);
        *self.state.lock() = OriginState { damaged, ..OriginState::default() };
    }

    async fn client(&self) -> Client {
        self.cluster.other_client(Client::builder()).await
    }

    /// Stores the parts with these numbers, through a client of their own.
    async fn store_parts(&self, path: &str, parts: &[u64]) {
        let client = self.client().await;
        for part in parts {
            read(&client, path, part * ORIGIN_PART_BYTES..part * ORIGIN_PART_BYTES + 1).await.unwrap();
        }
        assert!(client.finish_filling(DEADLINE).await);
    }

    async fn origin_bytes(&self, path: &str) -> u64 {
        open(&self.client().await, path).await.origin_bytes()
    }
}

async fn open(client: &Client, path: &str) -> FileContent {
    client.content().open(client.stat(path).await.unwrap().ino).await.unwrap()
}

async fn read(client: &Client, path: &str, range: Range<u64>) -> Result<()> {
    client.content().read_pieces(open(client, path).await.range(range)?).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_mismatch_drops_the_stored_parts_of_a_lazy_file() {
    let rig = LargeFileRig::new(Sha256).await;
    rig.import("/file", Some(SIZE - 1)).await;
    for _ in ["as imported", "after a mismatch"] {
        rig.store_parts("/file", &[2]).await;
        let client = rig.client().await;
        let failed = client.fill_tree("/file", Arc::default()).await.unwrap().failed;
        assert!(failed.len() == 1 && failed[0].1.to_string().contains("checksum mismatch"), "{failed:?}");
        assert_eq!(rig.origin_bytes("/file").await, SIZE);
        assert_eq!(client.read_file("/file").await.unwrap_err().kind(), ErrorKind::Corrupt);
    }
    rig.state.lock().damaged = None;
    assert_eq!(rig.client().await.fill_tree("/file", Arc::default()).await.unwrap().files, 1);

    rig.import("/written", None).await;
    let client = rig.client().await;
    let file = OpenOptions::new().write(true).open(&client, "/written").await.unwrap();
    file.write_at(SIZE - 5, "other".into()).await.unwrap();
    file.close().await.unwrap();
    assert_eq!(client.fill_tree("/written", Arc::default()).await.unwrap().files, 1);

    // A repeated import replaces the content, so the version does not show that the file is unwritten.
    rig.import("/written", Some(7)).await;
    rig.store_parts("/written", &[0]).await;
    assert_eq!(rig.client().await.fill_tree("/written", Arc::default()).await.unwrap().failed.len(), 1);
    assert_eq!(rig.origin_bytes("/written").await, SIZE);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn no_cache_serves_a_damaged_file_that_keeps_its_version() {
    let rig = LargeFileRig::new(Crc32c).await;
    for (path, is_shared) in [("/private", false), ("/shared", true)] {
        rig.import(path, Some(7)).await;
        // Metadata reverts no file that was written to.
        let file = OpenOptions::new().write(true).open(&rig.cluster.client, path).await.unwrap();
        file.write_at(SIZE, "appended".into()).await.unwrap();
        file.close().await.unwrap();

        let directory = tempfile::tempdir().unwrap();
        let start = async || {
            let cache = Cache::builder(directory.path());
            let cache = if is_shared { cache.shared() } else { cache };
            rig.cluster.other_client(Client::builder().without_filling().cache(cache)).await
        };
        let (finder, sibling) = tokio::join!(start(), start());
        let file = finder.open(path).await.unwrap();
        assert_eq!(file.read_at(0, SIZE as usize).await.unwrap_err().kind(), ErrorKind::Corrupt);
        rig.state.lock().damaged = None;
        let is_refused = |read: &Result<Bytes>| read.as_ref().is_err_and(|error| error.kind() == ErrorKind::Corrupt);
        assert!(is_refused(&file.read_at(0, 100).await));
        assert!(is_refused(&finder.read_batch(&[BatchEntry::range(path, 0, 100)]).await[0]));
        drop(file);
        finder.shutdown().await.unwrap();

        let content = bytes(1, 100);
        let read = sibling.read_file(path).await;
        assert!(is_refused(&read) || read.unwrap().starts_with(&content));
        sibling.shutdown().await.unwrap();
        let (first, second) = tokio::join!(start(), start());
        for restarted in [first, second] {
            assert_eq!(restarted.open(path).await.unwrap().read_at(0, 100).await.unwrap(), content);
        }
    }
}

#[tokio::test]
async fn a_lazy_version_that_its_origin_does_not_confirm_replaces_no_file() {
    let rig = LargeFileRig::new(Crc32c).await;
    let client = &rig.cluster.client;
    rig.import("/file", None).await;
    client.write_file("/file", "newer").await.unwrap();
    let version = client.versions("/file").await.unwrap().remove(0);

    rig.state.lock().is_refusing = true;
    assert_eq!(client.restore_version(&version, "/file").await.unwrap_err().kind(), ErrorKind::Exists);
    assert_eq!(client.read_file("/file").await.unwrap(), "newer");
    assert_eq!(client.undelete(&version, b"/other").await.unwrap().doubtful, 1);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn only_the_storing_of_the_last_part_waits_for_a_slow_verification() {
    let rig = LargeFileRig::new(Sha256).await;
    rig.import("/file", Some(7)).await;
    rig.store_parts("/file", &[0, 1]).await;
    let client = rig.client().await;
    rig.cluster.fail(6, Fault::Delay(Duration::from_secs(6)));
    read(&client, "/file", SIZE - 1..SIZE).await.unwrap();
    rig.cluster.fail(0, Fault::Hang);
    assert!(client.finish_filling(DEADLINE).await);
    assert_eq!(rig.origin_bytes("/file").await, SIZE);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_client_that_receives_a_whole_object_verifies_it_without_further_bytes() {
    let in_order = [0..1000, 1000..ORIGIN_PART_BYTES, ORIGIN_PART_BYTES..SIZE - 5, SIZE - 5..SIZE];
    for (algorithm, order) in [(Sha256, [0, 1, 2, 3]), (Crc32c, [3, 1, 2, 0])] {
        let rig = LargeFileRig::new(algorithm).await;
        let reader = rig.cluster.other_client(Client::builder().without_filling()).await;
        rig.import("/ranges", Some(7)).await;
        for range in [0..1000, SIZE - 1000..SIZE, 5000..5_000_000] {
            read(&reader, "/ranges", range).await.unwrap();
        }
        assert_eq!(rig.state.lock().checksum_requests, 0);

        for (path, damaged) in [("/intact", None), ("/damaged", Some(7))] {
            rig.import(path, damaged).await;
            let mut kinds = Vec::new();
            for number in order {
                kinds.push(read(&reader, path, in_order[number].clone()).await.err().map(|error| error.kind()));
            }
            assert_eq!(kinds, [None, None, None, damaged.map(|_| ErrorKind::Corrupt)], "{algorithm:?}");
            assert_eq!(rig.state.lock().sent_bytes, SIZE);
        }
        assert_eq!(read(&reader, "/damaged", 0..1).await.unwrap_err().kind(), ErrorKind::Corrupt);

        // The responses for its parts arrive in any order.
        rig.import("/at-once", Some(7)).await;
        assert_eq!(read(&reader, "/at-once", 0..SIZE).await.unwrap_err().kind(), ErrorKind::Corrupt);

        rig.import("/filled", None).await;
        let client = rig.client().await;
        assert_eq!(client.fill_tree("/filled", Arc::default()).await.unwrap().files, 1);
        assert_eq!((rig.state.lock().sent_bytes, client.traffic().received_bytes), (SIZE, 0));
    }
}
