//! Reads of lazy files: dead servers, and the version ids of each provider.

use crate::access;
use futures::TryStreamExt;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use torchfs_objects::testing::{MockHub, MockResponse, MockServer};
use torchfs_objects::{LazySource, ObjectInfo, ObjectSource};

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
