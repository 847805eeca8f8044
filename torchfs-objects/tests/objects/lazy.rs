//! Reads of lazy files: dead servers, and the version ids of each provider.

use crate::access;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use torchfs_objects::testing::{MockHub, MockResponse, MockServer, TestServer};
use torchfs_objects::{LazySource, ObjectInfo, ObjectSource};
use torchfs_protocol::ErrorKind;

fn open(url: &str, endpoint: SocketAddr) -> LazySource {
    let mut access = access(&[]);
    (access.endpoint, access.account) = (Some(format!("http://{endpoint}")), Some("account".to_owned()));
    access.anonymous = true;
    LazySource::new(&ObjectSource::open(&url.parse().expect("a URL"), &access).expect("opens"), 16 << 20)
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_fails_a_read_and_its_repetitions_within_a_minute() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let (source, start) = (open("s3://bucket", silent.local_addr().unwrap()), Instant::now());
    // The paused clock would jump while a connection is made.
    let _ticks = AbortOnDropHandle::new(tokio::spawn(async {
        loop {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }));
    for _ in 0..4 {
        let error = source.read(&ObjectInfo::new("key", 10, "e"), 0..10).await.unwrap_err();
        assert!(error.to_string().contains("delivered nothing"), "{error}");
    }
    assert!(start.elapsed() < Duration::from_secs(60), "{:?}", start.elapsed());
}

#[tokio::test]
async fn google_and_azure_are_asked_for_the_listed_version() {
    let google = "<ListBucketResult><IsTruncated>false</IsTruncated><Contents><Key>k</Key><Generation>7</Generation>\
                  <Size>3</Size><ETag>e</ETag></Contents></ListBucketResult>";
    let azure = "<EnumerationResults><Blobs><Blob><Name>k</Name><VersionId>1:2</VersionId><Properties>\
                 <Content-Length>3</Content-Length><Etag>e</Etag></Properties></Blob></Blobs></EnumerationResults>";
    for (url, listing, query) in [("gs://b", google, "/k?generation=7"), ("az://b", azure, "/k?versionid=1%3A2")] {
        let server = MockServer::start(move |request| match &request.target {
            target if target.ends_with(query) => MockResponse::new(200, "old").header("etag", "e"),
            target if target.ends_with("/k") => MockResponse::new(412, ""),
            _ => MockResponse::new(200, listing),
        });
        let source = open(url, server.address());
        let object = source.source().list().try_next().await.unwrap().unwrap();
        assert_eq!(source.read(&object, 0..3).await.unwrap(), "old");
    }
}

#[tokio::test]
async fn a_file_that_was_imported_with_a_hidden_hash_is_read_with_a_token() {
    let hub = MockHub::start().await;
    hub.put("weights", "data");
    let source = LazySource::new(&ObjectSource::open(&hub.url(), &hub.access(hub.address())).unwrap(), 16 << 20);
    assert_eq!(source.read(&ObjectInfo::new("weights", 4, "*".repeat(64)), 0..4).await.unwrap(), "data");
}

#[tokio::test]
async fn an_unreliable_listing_of_versions_is_not_used() {
    for (name, listed_etag, version) in [("nginx", "e", Some("7")), ("nginx", "x-3", None), ("SeaweedFS 4", "e", None)]
    {
        let server = MockServer::start(move |request| {
            let (root, entry, etag, id) = match request.target.contains("versions=") {
                true => ("ListVersionsResult", "Version", listed_etag, "7"),
                false => ("ListBucketResult", "Contents", "e", ""),
            };
            let fields = format!("<Key>k</Key><Size>3</Size><ETag>{etag}</ETag><VersionId>{id}</VersionId>");
            let page = format!("<{root}><IsTruncated>false</IsTruncated><{entry}>{fields}</{entry}></{root}>");
            MockResponse::new(200, page).header("server", name)
        });
        let object = open("s3://b", server.address()).source().list().try_next().await.unwrap().unwrap();
        assert_eq!((object.etag.as_str(), object.version.as_deref()), ("e", version), "{name}");
    }
}

async fn assert_all_objects_are_listed_and_readable_until_they_change(server: TestServer) {
    // `a.txt` sorts before a directory that fills the first page, but follows it in a walk of the tree.
    let mut keys: Vec<String> = (0..1010).map(|number| format!("a/{number:04}")).collect();
    keys.insert(0, "a.txt".to_owned());
    stream::iter(&keys).for_each_concurrent(8, |key| server.put_raw("bucket", key, Bytes::new())).await;
    keys.push("large".to_owned());
    server.put_raw("bucket", "large", vec![1; 20 << 20].into()).await;

    let source = ObjectSource::open(&server.url("bucket"), &server.access(server.address())).expect("opens");
    let source = LazySource::new(&source, 16 << 20);
    let mut objects: Vec<ObjectInfo> = source.source().list().try_collect().await.expect("lists");
    objects.sort_by_key(|object| object.key.clone());
    assert!(objects.iter().map(|object| &object.key).eq(&keys), "{} of {} keys", objects.len(), keys.len());

    let large = objects.last().expect("is listed");
    assert!(source.read(large, 16 << 20..20 << 20).await.expect("is unchanged") == vec![1; 4 << 20]);
    server.put_raw("bucket", "large", vec![2; 20 << 20].into()).await;
    assert_eq!(source.read(large, 0..10).await.expect_err("has changed").kind(), ErrorKind::Stale);
}

#[tokio::test]
#[ignore = "long tier"]
async fn minio_is_an_origin() {
    assert_all_objects_are_listed_and_readable_until_they_change(TestServer::minio().await).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn garage_is_an_origin() {
    assert_all_objects_are_listed_and_readable_until_they_change(TestServer::garage().await).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn seaweedfs_is_an_origin() {
    assert_all_objects_are_listed_and_readable_until_they_change(TestServer::seaweedfs().await).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn an_overwritten_object_stays_readable_with_versioning() {
    let versioning = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    for server in [TestServer::minio().await, TestServer::seaweedfs().await] {
        server.send(http::Method::PUT, "bucket", "?versioning=", versioning.into()).await.unwrap();
        server.put_raw("bucket", "key", "old".into()).await;
        let source = ObjectSource::open(&server.url("bucket"), &server.access(server.address())).unwrap();
        let source = LazySource::new(&source, 16 << 20);
        let mut object = source.source().list().try_next().await.unwrap().unwrap();
        assert!(source.confirm(&mut object).await);
        server.put_raw("bucket", "key", "new".into()).await;
        assert_eq!(source.read(&object, 0..3).await.unwrap(), "old");
    }
}

#[tokio::test]
async fn a_server_that_ignores_the_version_id_delivers_no_newer_bytes() {
    for newer in [MockResponse::new(200, "new"), MockResponse::new(200, "new").header("etag", "2")] {
        let server = MockServer::start(move |request| match request.headers.get("if-match") {
            Some(_) => MockResponse::new(412, ""),
            None => newer.clone(),
        });
        let mut object = ObjectInfo::new("key", 3, "1");
        object.version = Some("null".to_owned());
        assert_eq!(open("s3://b", server.address()).read(&object, 0..3).await.unwrap_err().kind(), ErrorKind::Stale);
    }
}
