//! One suite for all providers: MinIO, Garage, Azurite, Google's protocol on MinIO, the Hub, and a list of URLs.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http::Method;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;
use torchfs_objects::testing::{MockHub, ProxyFault, TestProxy, TestServer};
use torchfs_objects::{Access, ObjectInfo, ObjectSource, ObjectTarget, ObjectUrl};
use torchfs_protocol::{Error, ErrorKind};

const ODD_KEYS: [&str; 9] =
    ["a b", " edge ", "50%", "%41%2F", "a+b", "a#b?c=d&e", "star*~'()", "d/日本語 ü.png", "<x>&\"q\";:@,$[]{}|^`"];
const LARGE_BYTES: usize = (16 << 20) + 1234;

/// The objects below the prefix `data set` of a provider, behind a proxy.
struct ProviderRig {
    url: ObjectUrl,
    access: Access,
    proxy: TestProxy,
    writer: RigWriter,
}

enum RigWriter {
    Bucket(ObjectTarget),
    Hub(MockHub),
    /// With the file of URLs.
    Web(MockHub, tempfile::NamedTempFile),
}

impl ProviderRig {
    async fn of_bucket(server: &TestServer) -> Self {
        let proxy = TestProxy::start(server.address()).await;
        Self::with_target(server.url("bucket/data set"), server.access(proxy.address()), proxy)
    }

    fn with_target(url: ObjectUrl, access: Access, proxy: TestProxy) -> Self {
        let writer = RigWriter::Bucket(ObjectTarget::open(&url, &access).expect("opens"));
        ProviderRig { url, access, proxy, writer }
    }

    fn open(&self) -> ObjectSource {
        ObjectSource::open(&self.url, &self.access).expect("opens")
    }

    async fn put(&self, key: &str, bytes: Bytes) {
        match &self.writer {
            RigWriter::Bucket(target) => {
                target.upload(key, bytes.len() as u64, "", |range| slice(&bytes, range)).await.expect("uploads");
            }
            RigWriter::Hub(hub) => hub.put(&format!("data set/{key}"), bytes),
            RigWriter::Web(hub, list) => {
                hub.put(key, bytes);
                let url = hub.web_url(key).replace(&hub.address().to_string(), &self.proxy.address().to_string());
                let mut file = std::fs::File::options().append(true).open(list).expect("opens");
                std::io::Write::write_all(&mut file, format!("{url}\n").as_bytes()).expect("writes");
            }
        }
    }

    async fn delete(&self, key: &str) {
        match &self.writer {
            RigWriter::Bucket(target) => target.delete(key).await.expect("deletes"),
            RigWriter::Hub(hub) => hub.delete(&format!("data set/{key}")),
            RigWriter::Web(hub, _) => hub.delete(key),
        }
    }
}

async fn slice(bytes: &Bytes, range: Range<u64>) -> Result<Bytes, Error> {
    Ok(bytes.slice(range.start as usize..range.end as usize))
}

/// Its period divides no size of a part.
fn pattern(length: usize) -> Bytes {
    let period: Vec<u8> = (0..65_521_u32).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    Bytes::from(period.repeat(length / period.len() + 1)).slice(..length)
}

async fn listing(source: &ObjectSource) -> BTreeMap<String, ObjectInfo> {
    source.list().map_ok(|object| (object.key.clone(), object)).try_collect().await.expect("lists")
}

async fn run_suite(rig: &ProviderRig) {
    assert!(listing(&rig.open()).await.is_empty());
    Box::pin(odd_keys_round_trip(rig)).await;
    Box::pin(ranges_are_exact(rig)).await;
    Box::pin(faults_are_survived(rig)).await;
    Box::pin(long_listings_are_whole_or_fail(rig)).await;
    Box::pin(changes_are_detected(rig)).await;
    if let RigWriter::Bucket(target) = &rig.writer {
        Box::pin(writes_are_whole_or_absent(rig, target)).await;
        let missing = ObjectUrl::parse(&rig.url.to_string().replace("bucket", "missing")).expect("valid");
        let error =
            ObjectSource::open(&missing, &rig.access).expect("opens").list().try_next().await.expect_err("fails");
        assert!(matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied), "{error}");
        assert!(error.to_string().contains("://missing/"), "{error}");
    }
}

async fn odd_keys_round_trip(rig: &ProviderRig) {
    for key in ODD_KEYS {
        rig.put(key, key.into()).await;
    }
    rig.put("empty", Bytes::new()).await;
    let source = rig.open();
    let objects = listing(&source).await;
    assert_eq!((objects.len(), objects["empty"].size), (ODD_KEYS.len() + 1, 0));
    let stored = serde_json::to_string(&source.portable().await.expect("is portable")).expect("serializes");
    assert!(stored.contains(&rig.proxy.address().to_string()) && !stored.contains("5ec2"), "{stored}");
    let (url, mut access): (ObjectUrl, Access) = serde_json::from_str(&stored).expect("deserializes");
    access.environment = rig.access.environment.clone();
    let elsewhere = ObjectSource::open(&url, &access).expect("opens");
    for key in ODD_KEYS {
        let (listed, head) = (&objects[key], source.head(key).await.expect("exists"));
        assert_eq!((head.size, &head.etag), (key.len() as u64, &listed.etag));
        let remembered = ObjectInfo::new(key, listed.size, &listed.etag);
        assert_eq!(elsewhere.read(&remembered, 0..listed.size).await.expect("reads"), key);
        let (parent, found) = ObjectSource::locate(&url.join(key), &access).await.expect("locates");
        assert_eq!(parent.read(&found.expect("is an object"), 1..3).await.expect("reads"), key.as_bytes()[1..3]);
    }
    let (_, empty) = ObjectSource::locate(&url.join("empty"), &access).await.expect("locates");
    assert_eq!(empty.map(|object| object.size), Some(0));
    assert_eq!(source.head("absent").await.expect_err("is absent").kind(), ErrorKind::NotFound);
    assert_eq!(ObjectSource::locate(&rig.url, &rig.access).await.expect("locates").1, None);
}

async fn ranges_are_exact(rig: &ProviderRig) {
    let (content, size) = (pattern(LARGE_BYTES), LARGE_BYTES as u64);
    rig.put("large", content.clone()).await;
    let source = rig.open();
    let object = source.head("large").await.expect("exists");
    for range in [0..1, 5..5, size - 1..size, (8 << 20) - 3..(8 << 20) + 3, 7..size] {
        let expected = slice(&content, range.clone()).await.expect("a slice");
        assert!(source.read(&object, range.clone()).await.expect("reads") == expected, "{range:?}");
        let pieces: Vec<Bytes> = source.stream(&object, range.clone()).try_collect().await.expect("streams");
        assert!(pieces.concat() == expected && pieces.iter().all(|piece| piece.len() <= 8 << 20), "{range:?}");
    }
    assert_eq!(source.read(&object, 0..size + 1).await.expect_err("too long").kind(), ErrorKind::InvalidInput);
}

async fn faults_are_survived(rig: &ProviderRig) {
    let content = pattern(1000);
    rig.put("faulty", content.clone()).await;
    let source = rig.open();
    let object = source.head("faulty").await.expect("exists");
    rig.proxy.clear_requests();
    rig.proxy.inject("faulty", 1, ProxyFault::Status { code: 503, retry_after_seconds: None });
    rig.proxy.inject("faulty", 1, ProxyFault::Status { code: 429, retry_after_seconds: Some(0) });
    // Only a read that continues its answers gets 1000 bytes from three answers of 400.
    rig.proxy.inject("faulty", 3, ProxyFault::Cut { body_bytes: 400 });
    assert_eq!(source.read(&object, 0..1000).await.expect("reads"), content);
    assert_eq!(rig.proxy.requests().len(), 5);
    rig.proxy.inject("", usize::MAX, ProxyFault::Status { code: 429, retry_after_seconds: Some(3600) });
    let errors = [
        source.read(&object, 0..1).await.err(),
        source.head("faulty").await.err(),
        source.list().try_next().await.err(),
    ];
    assert_eq!(errors.map(|error| error.map(|error| error.kind())), [Some(ErrorKind::Unavailable); 3]);
    rig.proxy.clear_faults();
}

async fn long_listings_are_whole_or_fail(rig: &ProviderRig) {
    let before = listing(&rig.open()).await.len();
    let keys = (0..1010).map(|index| format!("many/{index} +"));
    stream::iter(keys).for_each_concurrent(16, |key| async move { rig.put(&key, "x".into()).await }).await;
    rig.proxy.inject("", 1, ProxyFault::Cut { body_bytes: 20 });
    let objects: Vec<_> = rig.open().list().try_collect().await.expect("lists");
    assert_eq!(objects.len(), before + 1010);
    for later_page in ["continuation-token=", "marker=", "cursor=", "many/999"] {
        rig.proxy.inject(later_page, usize::MAX, ProxyFault::Status { code: 404, retry_after_seconds: None });
    }
    let items: Vec<_> = rig.open().list().collect().await;
    assert!(items.len() > 1 && items.iter().position(Result::is_err) == Some(items.len() - 1));
    rig.proxy.clear_faults();
}

async fn changes_are_detected(rig: &ProviderRig) {
    rig.put("changing", "first".into()).await;
    let object = rig.open().head("changing").await.expect("exists");
    rig.put("changing", "other".into()).await;
    let error = rig.open().read(&object, 1..3).await.expect_err("has changed");
    assert!(
        error.kind() == ErrorKind::Stale && error.to_string().contains("changing: the object has changed"),
        "{error}"
    );
    rig.delete("changing").await;
    rig.delete("changing").await;
    let error = rig.open().stream(&object, 0..5).try_next().await.expect_err("is deleted");
    assert_eq!(error.kind(), ErrorKind::Stale, "{error}");
}

async fn writes_are_whole_or_absent(rig: &ProviderRig, target: &ObjectTarget) {
    let (content, size, source) = (pattern(9 << 20), 9 << 20, target.source());
    rig.proxy.inject("PUT", 1, ProxyFault::Status { code: 503, retry_after_seconds: None });
    let small = target.put("small", "small".into(), "1.5").await.expect("writes");
    rig.proxy.inject("PUT", 1, ProxyFault::Status { code: 500, retry_after_seconds: None });
    let large = target.upload("parts", size, "2.5", |range| slice(&content, range)).await.expect("uploads");
    let objects = listing(source).await;
    assert_eq!((&objects["small"].etag, &objects["parts"].etag), (&small, &large));
    assert!(objects["small"].modified.is_some());
    // MinIO knows neither Google's metadata nor its copies.
    if !rig.url.to_string().starts_with("gs:") {
        for (key, label) in [("small", Some("1.5")), ("parts", Some("2.5")), ("empty", None)] {
            assert_eq!(source.label(key).await.expect("exists").as_deref(), label);
        }
        copies_stay_on_the_server(rig, target, "a +%&é", content.clone()).await;
    }
    let content = &content;
    let failing = |range: Range<u64>| async move {
        if range.start == 0 { slice(content, range).await } else { Err(Error::new(ErrorKind::DataLoss, "lost")) }
    };
    assert_eq!(target.upload("small", size, "", failing).await.expect_err("fails").kind(), ErrorKind::DataLoss);
    let reading = tokio::sync::Notify::new();
    let hanging = target.upload("small", size, "", |_| {
        reading.notify_one();
        std::future::pending()
    });
    tokio::select! { _ = hanging => panic!("it cannot end"), () = reading.notified() => () }
    target.finish_aborts().await;
    assert_eq!(source.read(&objects["small"], 0..5).await.expect("is unchanged"), "small");
    for key in ["", "a//b", "/a", "a/", "../a", "a/./b", "a\nb"] {
        assert_eq!(target.put(key, Bytes::new(), "").await.expect_err("refuses").kind(), ErrorKind::InvalidInput);
    }
    assert_eq!(target.delete("x/../small").await.expect_err("refuses").kind(), ErrorKind::InvalidInput);
}

async fn copies_stay_on_the_server(rig: &ProviderRig, target: &ObjectTarget, key: &str, content: Bytes) {
    let size = content.len() as u64;
    target.upload(key, size, "", |range| slice(&content, range)).await.expect("uploads");
    let object = target.source().head(key).await.expect("exists");
    let earlier = rig.proxy.requests().len();
    target.copy(&object, "copies/one").await.expect("copies");
    assert!(!rig.proxy.requests()[earlier..].iter().any(|request| request.starts_with("GET")));
    target.put(key, "other".into(), "").await.expect("writes");

    let copies = target.source_below("copies");
    assert!(copies.read(&listing(&copies).await["one"], 0..size).await.expect("reads") == content);
    target.delete(key).await.expect("deletes");
    target.delete("copies/one").await.expect("deletes");
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_large_object_is_copied_in_parts_and_any_object_without_the_server() {
    for server in [TestServer::minio().await, TestServer::seaweedfs().await] {
        let rig = ProviderRig::of_bucket(&server).await;
        let target = ObjectTarget::open(&rig.url, &rig.access).unwrap();
        copies_stay_on_the_server(&rig, &target, "large", pattern(1_000_003).repeat(135).into()).await;

        target.put("small", "content".into(), "").await.unwrap();
        let source = target.source();
        rig.proxy.inject("PUT", 1, ProxyFault::Status { code: 501, retry_after_seconds: None });
        target.copy(&source.head("small").await.unwrap(), "copy").await.unwrap();
        assert_eq!(source.read(&source.head("copy").await.unwrap(), 0..7).await.unwrap(), "content");
    }
}

async fn run_s3_suite(server: &TestServer, raw_keys: &[&str]) {
    let rig = ProviderRig::of_bucket(server).await;
    Box::pin(run_suite(&rig)).await;
    // The server may finish a part that was in flight after the abort.
    let unfinished = || async { server.send(Method::GET, "bucket", "?uploads=", Bytes::new()).await.expect("lists") };
    let gone = async {
        while String::from_utf8_lossy(&unfinished().await).contains("<Upload>") {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), gone).await.expect("uploads are aborted");
    assert_eq!(
        rig.proxy.requests().iter().filter(|line| line.starts_with("DELETE") && line.contains("uploadId")).count(),
        2
    );
    raw_keys_are_listed(server, raw_keys).await;
    wrong_keys_are_refused(server, "AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID").await;
}

async fn raw_keys_are_listed(server: &TestServer, keys: &[&str]) {
    for key in keys {
        server.put_raw("bucket", &format!("raw/{key}"), Bytes::new()).await;
    }
    let source = ObjectSource::open(&server.url("bucket/raw"), &server.access(server.address())).expect("opens");
    assert_eq!(listing(&source).await.into_keys().collect::<Vec<_>>(), keys);
}

async fn wrong_keys_are_refused(server: &TestServer, secret_variable: &str, key_variable: &str) {
    let mut access = server.access(server.address());
    let wrong = |(name, value): (String, String)| {
        let value = if name == secret_variable { value.replace("5ec2", "bad0") } else { value };
        (name, value)
    };
    access.environment = server.variables(server.address()).into_iter().map(wrong).collect();
    for (anonymous, hint) in [(false, key_variable), (true, "--anonymous sends no credentials")] {
        access.anonymous = anonymous;
        let error = ObjectSource::locate(&server.url("bucket/data set/small"), &access).await.expect_err("refuses");
        assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
        assert!(error.to_string().contains(hint) && !error.to_string().contains("bad0"), "{error}");
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn minio_conforms() {
    Box::pin(run_s3_suite(&TestServer::minio().await, &["control\u{1}\n\r", "marker/"])).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn garage_conforms() {
    let server = TestServer::garage().await;
    Box::pin(run_s3_suite(&server, &["", "/leading", "a", "a//b", "a/b", "control\u{1}\n\r", "marker/"])).await;

    let (url, mut access) = (server.url("bucket/data set/small"), server.access(server.address()));
    access.environment =
        server.variables(server.address()).into_iter().filter(|(name, _)| name != "AWS_REGION").collect();
    let (source, _) = ObjectSource::locate(&url, &access).await.unwrap();
    assert_eq!(source.portable().await.unwrap().1.region.as_deref(), Some("garage"));
    access.region = Some("eu-west-1".to_owned());
    let error = ObjectSource::locate(&url, &access).await.unwrap_err();
    assert!(error.to_string().contains("in the region garage, not eu-west-1"), "{error}");
}

#[tokio::test]
#[ignore = "long tier"]
async fn azurite_conforms() {
    let server = TestServer::azurite().await;
    Box::pin(run_suite(&ProviderRig::of_bucket(&server).await)).await;
    raw_keys_are_listed(&server, &["a", "a//b", "a/b", "marker/"]).await;
    wrong_keys_are_refused(&server, "AZURE_STORAGE_CONNECTION_STRING", "AZURE_STORAGE_CONNECTION_STRING").await;
}

/// Google's XML API is that of S3 with other credentials, so MinIO serves it for a public bucket.
#[tokio::test]
#[ignore = "long tier"]
async fn googles_protocol_conforms_on_minio() {
    let server = TestServer::minio().await;
    let policy = r#"{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*", "Action": "s3:*",
        "Resource": ["arn:aws:s3:::bucket", "arn:aws:s3:::bucket/*"]}]}"#;
    server.send(Method::PUT, "bucket", "?policy=", policy.into()).await.unwrap();
    let (proxy, mut access) = (TestProxy::start(server.address()).await, Access::default());
    access.environment = [("STORAGE_EMULATOR_HOST", proxy.address().to_string())].into_iter().collect();
    Box::pin(run_suite(&ProviderRig::with_target("gs://bucket/data set".parse().unwrap(), access, proxy))).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn the_hub_conforms() {
    let hub = MockHub::start().await;
    let proxy = TestProxy::start(hub.address()).await;
    let (url, access) = (hub.url().join("data set"), hub.access(proxy.address()));
    Box::pin(run_suite(&ProviderRig { url, access, proxy, writer: RigWriter::Hub(hub) })).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_list_of_urls_conforms() {
    let (hub, list) = (MockHub::start().await, tempfile::NamedTempFile::new().unwrap());
    let proxy = TestProxy::start(hub.address()).await;
    let (url, access) = (format!("urls://{}", list.path().display()).parse().unwrap(), hub.access(proxy.address()));
    Box::pin(run_suite(&ProviderRig { url, access, proxy, writer: RigWriter::Web(hub, list) })).await;
}
