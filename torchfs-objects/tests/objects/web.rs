//! Web servers that lack features or ignore them.

use crate::{access, list, locate};
use bytes::Bytes;
use futures::TryStreamExt;
use parking_lot::Mutex;
use std::sync::Arc;
use torchfs_objects::testing::{MockHub, MockResponse, MockServer, ProxyFault, TestProxy};
use torchfs_protocol::ErrorKind;

#[tokio::test]
async fn a_server_without_ranges_is_read_in_one_pass() {
    let (hub, content) = (MockHub::start().await, Bytes::from(b"0123456".repeat(1_500_000)));
    hub.put("file", content.clone());
    let proxy = TestProxy::start(hub.address()).await;
    let (source, object) = locate(&format!("http://{}/files/file", proxy.address()), &access(&[])).await.unwrap();
    proxy.inject("", usize::MAX, ProxyFault::IgnoreRanges);
    proxy.clear_requests();
    let pieces: Vec<_> = source.stream(&object, 3..object.size).try_collect().await.unwrap();
    assert!(pieces.concat() == content[3..]);
    assert_eq!((pieces.len(), proxy.requests().len()), (2, 1));
    assert_eq!(source.read(&object, 1_000_000..1_000_003).await.unwrap(), "123");
}

#[tokio::test]
async fn changes_are_found_although_the_server_ignores_conditions() {
    let file = |name, value, body: &'static str| MockResponse::new(200, body).header(name, value);
    let chunked = |body| file("transfer-encoding", "chunked", body);
    let (monday, tuesday) = ("Mon, 19 Oct 2015 07:28:00 GMT", "Tue, 20 Oct 2015 07:28:00 GMT");
    for (before, after) in [
        (file("etag", "\"1\"", "first"), file("etag", "\"2\"", "other")),
        (file("etag", "W/\"1\"", "first"), file("etag", "W/\"2\"", "other")),
        (file("etag", "\"1\"", "first"), file("etag", "\"1\"", "longer")),
        (file("last-modified", monday, "first"), file("last-modified", tuesday, "other")),
        (chunked("5\r\nfirst\r\n0\r\n\r\n"), chunked("6\r\nlonger\r\n0\r\n\r\n")),
    ] {
        let answer = Arc::new(Mutex::new(before));
        let shared = answer.clone();
        let server = MockServer::start(move |_| shared.lock().clone());
        let (source, object) = locate(&format!("http://{}/file", server.address()), &access(&[])).await.unwrap();
        assert_eq!(source.read(&object, 0..object.size).await.unwrap(), "first");
        *answer.lock() = after;
        assert_eq!(source.read(&object, 0..5).await.unwrap_err().kind(), ErrorKind::Stale);
    }
}

#[tokio::test]
async fn a_url_that_allows_only_get_has_a_size() {
    let hub = MockHub::start().await;
    let proxy = TestProxy::start(hub.address()).await;
    proxy.inject("HEAD", usize::MAX, ProxyFault::Status { code: 403, retry_after_seconds: None });
    for content in ["", "content"] {
        hub.put("file", content);
        let (_, object) = locate(&format!("http://{}/files/file", proxy.address()), &access(&[])).await.unwrap();
        assert_eq!(object.size, content.len() as u64);
    }
}

#[tokio::test]
async fn a_directory_and_a_missing_list_are_explained() {
    let hub = MockHub::start().await;
    assert!(list(&hub.web_url(""), &access(&[])).await.unwrap_err().to_string().contains("pass urls://FILE"));
    assert!(list("urls:///absent", &access(&[])).await.unwrap_err().to_string().contains("/absent: read the list"));
}

#[test]
fn http_needs_no_certificates() {
    let empty = tempfile::tempdir().unwrap();
    let mut test = std::process::Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", "web::a_url_that_allows_only_get_has_a_size"]);
    let output = test.env("SSL_CERT_FILE", "/dev/null").env("SSL_CERT_DIR", empty.path()).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}
