//! Revisions and requests on the Hub.

use crate::{access, list, locate};
use futures::TryStreamExt;
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use torchfs_objects::testing::{MockHub, MockResponse, MockServer, TestProxy};
use torchfs_objects::{ObjectInfo, ObjectSource};
use torchfs_protocol::ErrorKind;

#[tokio::test]
async fn a_source_stays_at_its_commit_and_calls_the_api_twice() {
    let hub = MockHub::start().await;
    hub.put("large", vec![1; 2000]);
    hub.put("small", "first");
    let proxy = TestProxy::start(hub.address()).await;
    let source = ObjectSource::open(&hub.url(), &hub.access(proxy.address())).unwrap();
    assert!(proxy.requests().is_empty());
    let objects: Vec<_> = source.list().try_collect().await.unwrap();
    hub.put("small", "other");
    let (url, access) = source.portable().await.unwrap();
    assert_eq!(url.to_string(), format!("hf://datasets/owner/name@{:040}", 2));
    for source in [&source, &ObjectSource::open(&url, &access).unwrap()] {
        assert_eq!(source.read(&objects[1], 0..5).await.unwrap(), "first");
        // The server of large files refuses requests that have the token.
        let reads = (0..10).map(|start| source.read(&objects[0], start..start + 1));
        assert_eq!(try_join_all(reads).await.unwrap().concat(), [1; 10]);
    }
    let count = |pattern| proxy.requests().iter().filter(|request| request.contains(pattern)).count();
    assert_eq!((count("/api/"), count("/large")), (2, 2));
}

#[tokio::test]
async fn wrong_names_are_explained() {
    let hub = MockHub::start().await;
    let access = hub.access(hub.address());
    for (url, code) in [("hf://datasets/owner/name@tag", "RevisionNotFound"), ("hf://owner/name", "RepoNotFound")] {
        let error = list(url, &access).await.unwrap_err();
        assert!(error.kind() == ErrorKind::NotFound && error.to_string().contains(code), "{error}");
    }
    hub.put("a/b", "b");
    assert_eq!(locate("hf://datasets/owner/name/a/b", &access).await.unwrap().1.key, "b");
}

#[tokio::test]
async fn an_expired_redirect_is_requested_again() {
    let (generation, etag) = (Arc::new(AtomicUsize::new(0)), "a".repeat(64));
    let valid = generation.clone();
    let storage = MockServer::start(move |request| match request.target == format!("/{valid:?}") {
        true => MockResponse::new(200, "content"),
        false => MockResponse::new(403, ""),
    });
    let (valid, address, linked) = (generation.clone(), storage.address(), etag.clone());
    let hub = MockServer::start(move |_| {
        MockResponse::new(302, "")
            .header("location", format!("http://{address}/{valid:?}"))
            .header("x-linked-etag", &linked)
    });
    let access = access(&[("HF_ENDPOINT", &format!("http://{}", hub.address()))]);
    let source = ObjectSource::open(&format!("hf://o/n@{:040}", 1).parse().unwrap(), &access).unwrap();
    for _ in 0..2 {
        assert_eq!(source.read(&ObjectInfo::new("file", 7, &etag), 1..3).await.unwrap(), "on");
        generation.fetch_add(1, Ordering::Relaxed);
    }
}
