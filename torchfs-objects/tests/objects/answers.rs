//! Answers that are not the content, or not all of it, and objects with a `Content-Encoding`.

use crate::{access, list, locate};
use futures::StreamExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use torchfs_objects::testing::{MockRequest, MockResponse, MockServer};
use torchfs_objects::{Access, ObjectInfo, ObjectSource, ObjectUrl};
use torchfs_protocol::{ErrorKind, Result};

async fn fetch(url: &str, access: &Access) -> Result<bytes::Bytes> {
    let (source, object) = locate(url, access).await?;
    source.read(&object, 0..object.size).await
}

async fn fetch_from(answer: impl Fn(&MockRequest) -> MockResponse + Send + Sync + 'static) -> Result<bytes::Bytes> {
    let server = MockServer::start(answer);
    fetch(&format!("http://{}/file", server.address()), &access(&[])).await
}

fn chunked(status: u16, body: &str) -> MockResponse {
    MockResponse::new(status, format!("{:x}\r\n{body}\r\n0\r\n\r\n", body.len())).header("transfer-encoding", "chunked")
}

#[tokio::test]
async fn get_is_asked_if_head_has_no_length_or_fails() {
    for status in [200, 204, 404, 500] {
        let content = fetch_from(move |request| match request.method.as_str() {
            "HEAD" => MockResponse::new(status, ""),
            _ => MockResponse::new(200, "content"),
        });
        assert_eq!(content.await.unwrap(), "content", "{status}");
    }
    assert_eq!(fetch_from(|_| MockResponse::new(200, "")).await.unwrap(), "");
}

#[tokio::test]
async fn only_200_and_206_are_content() {
    for status in [201, 202, 203, 204, 205] {
        let error = fetch_from(move |_| MockResponse::new(status, "")).await.unwrap_err().to_string();
        assert!(error.contains(&format!("responded with {status}")) && error.contains("not the content"), "{error}");
    }
}

#[tokio::test]
async fn a_page_is_content_only_under_a_name_that_allows_it() {
    let (page, html, bytes) = ("\n<!DOCTYPE html><p>Try later", "text/html; charset=utf-8", "application/octet-stream");
    let refused = [
        ("a.parquet", html, page),
        ("a.parquet", bytes, page),
        ("a.parquet", html, "Too many connections"),
        ("a.JPG?size=2", html, ""),
        ("a.parquet", "application/json", r#"{"error": "rate limit"}"#),
        ("a.csv", html, "<br /><b>Warning</b>"),
        ("a.csv", "text/csv", "<!-- proxy -->\n<html>"),
        ("a.jsonl", "text/plain", "\u{feff}<html lang=en>"),
        ("a.txt", html, page),
        ("a.rare", "application/xhtml+xml", "<?xml version='1.0'?><html>"),
    ];
    let copied = [
        ("a.html", html, page),
        ("a.html.de", html, page),
        ("a.php?file=a.zip", html, page),
        ("download", html, page),
        ("2301.00001v2", html, page),
        ("a.txt", "text/plain", page),
        ("a.txt", html, "<s>tokens</s>"),
        ("a.xml", html, "<?xml version='1.0'?><a/>"),
        ("a.csv", html, "a,b\n1,<html>"),
        ("a.parquet", html, "PAR1\x15\0"),
        ("a.tar", bytes, "<html>\0\0"),
        ("a.bin", bytes, "{}"),
        ("a.json", "application/json", r#"{"error": "rate limit"}"#),
    ];
    for (name, kind, body) in refused.into_iter().chain(copied) {
        let server = MockServer::start(move |_| MockResponse::new(200, body).header("content-type", kind));
        let url = format!("http://{}/{name}", server.address());
        match fetch(&url, &access(&[])).await {
            Ok(content) => assert!(content == body && copied.contains(&(name, kind, body)), "{name}: {body}"),
            Err(error) => {
                assert!(error.to_string().contains("a web page") && refused.contains(&(name, kind, body)), "{error}");
            }
        }
    }
}

#[tokio::test]
async fn a_bucket_may_store_a_page_under_any_name_but_its_proxy_may_not_send_one() {
    let server = MockServer::start(|request| match request.target.contains("stored") {
        true => MockResponse::new(200, "<html>").header("etag", "\"1\""),
        false => MockResponse::new(200, "<html>"),
    });
    let mut access = access(&[]);
    access.endpoint = Some(format!("http://{}", server.address()));
    assert_eq!(fetch("s3://b/stored.zip", &access).await.unwrap(), "<html>");
    assert!(fetch("s3://b/blocked.zip", &access).await.unwrap_err().to_string().contains("a web page"));
}

#[tokio::test]
async fn a_redirect_may_need_its_cookie() {
    let content = fetch_from(|request| match request.headers.get("cookie").map(String::as_str) {
        Some("session=1") => MockResponse::new(200, "content"),
        _ => MockResponse::new(302, "").header("location", "/file").header("set-cookie", "session=1; HttpOnly"),
    });
    assert_eq!(content.await.unwrap(), "content");
}

#[tokio::test]
async fn a_range_may_lack_the_size() {
    let content = fetch_from(|request| match (request.method.as_str(), request.headers.get("range")) {
        ("HEAD", _) => MockResponse::new(405, ""),
        (_, Some(_)) => MockResponse::new(206, "c").header("content-range", "bytes 0-0/*"),
        (_, None) => chunked(200, "content"),
    });
    assert_eq!(content.await.unwrap(), "content");
}

#[tokio::test]
async fn range_length_and_end_of_an_answer_must_agree() {
    for (answer, expected) in [
        (MockResponse::new(206, "0123").header("content-range", "bytes 1-2/4"), Err(ErrorKind::Protocol)),
        (chunked(206, "0123").header("content-range", "bytes 1-2/4"), Err(ErrorKind::Protocol)),
        (MockResponse::new(206, "0").header("content-range", "bytes 0-0/4"), Err(ErrorKind::Protocol)),
        (MockResponse::new(206, "1234").header("content-range", "bytes 1-4/*"), Err(ErrorKind::Stale)),
        (chunked(200, "01"), Err(ErrorKind::Stale)),
        (chunked(200, "123").header("content-range", "bytes 1-3/4"), Ok("12".into())),
        (MockResponse::new(206, "12").header("content-range", "bytes 1-2/*"), Ok("12".into())),
    ] {
        let shown = format!("{answer:?}");
        let server = MockServer::start(move |_| answer.clone());
        let url = format!("http://{}/", server.address()).parse().unwrap();
        let source = ObjectSource::open(&url, &access(&[])).unwrap();
        let read = source.read(&ObjectInfo::new("file", 4, ""), 1..3).await;
        assert_eq!(read.map_err(|error| error.kind()), expected, "{shown}");
    }
}

#[tokio::test]
async fn every_bucket_gives_the_stored_bytes_of_an_object() {
    // `stored` is decompressed unless the request allows gzip. `plain` is compressed if it does.
    let server = MockServer::start(|request| {
        assert!(!request.headers.get("authorization").is_some_and(|signature| signature.contains("accept-encoding")));
        let allows_gzip = request.headers.get("accept-encoding").is_some_and(|value| value == "gzip");
        match (request.target.ends_with("stored"), allows_gzip) {
            (true, true) => MockResponse::new(200, "gzip").header("content-encoding", "gzip").header("etag", "\"1\""),
            (true, false) => chunked(200, "the text").header("etag", "W/\"1\""),
            (false, true) => chunked(200, "gzip").header("content-encoding", "gzip").header("etag", "W/\"1\""),
            (false, false) => MockResponse::new(200, "the text").header("etag", "\"1\""),
        }
    });
    let mut access =
        access(&[("AZURE_STORAGE_ACCOUNT", "account"), ("AWS_ACCESS_KEY_ID", "K"), ("AWS_SECRET_ACCESS_KEY", "S")]);
    access.endpoint = Some(format!("http://{}", server.address()));
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
    // With a single subscriber, another thread could disable the warning for all.
    let _second = tracing::Dispatch::new(tracing_subscriber::registry());
    let _logging = tracing::subscriber::set_default(subscriber);
    for scheme in ["s3", "gs", "az"] {
        assert_eq!(fetch(&format!("{scheme}://b/stored"), &access).await.unwrap(), "gzip");
        assert_eq!(fetch(&format!("{scheme}://b/plain"), &access).await.unwrap(), "the text");
        let log = std::fs::read_to_string(&log).unwrap();
        assert!(log.contains(&format!("{scheme}://b/stored has Content-Encoding: gzip")) && !log.contains("/plain"));
    }
}

#[tokio::test]
async fn a_list_may_have_any_encoding_and_line_end() {
    let server = MockServer::start(|_| MockResponse::new(200, "content"));
    let text = format!("# größe\rhttp://{0}/a\t7\rhttp://{0}/ü\r", server.address());
    let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    for bytes in [text.clone().into_bytes(), utf16, [b"# caf\xe9\r\n", text.as_bytes()].concat()] {
        std::fs::write(&file, bytes).unwrap();
        let objects = list(&format!("urls://{}", file.path().display()), &access(&[])).await.unwrap();
        assert_eq!(objects.iter().map(|object| object.key.as_str()).collect::<Vec<_>>(), ["a", "ü"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_host_costs_one_wait_however_many_urls_it_has() {
    let (silent, connections) =
        (tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(AtomicUsize::new(0)));
    let (file, address) = (tempfile::NamedTempFile::new().unwrap(), silent.local_addr().unwrap());
    std::fs::write(&file, (0..6000).map(|n| format!("http://{address}/{n}\n")).collect::<String>()).unwrap();
    let accept = async {
        let mut open = Vec::new();
        loop {
            open.push(silent.accept().await.unwrap());
            connections.fetch_add(1, Ordering::Relaxed);
        }
    };
    let source =
        ObjectSource::open(&format!("urls://{}", file.path().display()).parse().unwrap(), &access(&[])).unwrap();
    let start = tokio::time::Instant::now();
    let items = tokio::select! { items = source.list().collect::<Vec<_>>() => items, never = accept => never };
    assert!(items[0].as_ref().unwrap_err().to_string().contains("6000 of the URLs failed"), "{items:?}");
    assert!(start.elapsed() < Duration::from_secs(200), "{:?} of simulated time", start.elapsed());
    assert!(connections.load(Ordering::Relaxed) < 2000);
}

#[tokio::test]
async fn the_hub_has_kernels_and_its_buckets_are_refused_by_name() {
    let hub = MockServer::start(|request| match request.target.starts_with("/kernels/o/n/resolve/") {
        true => MockResponse::new(200, "content"),
        false => MockResponse::new(404, ""),
    });
    let access = access(&[("HF_ENDPOINT", &format!("http://{}", hub.address()))]);
    assert_eq!(fetch(&format!("hf://kernels/o/n@{:040}/file", 1), &access).await.unwrap(), "content");
    let error = ObjectUrl::parse("hf://buckets/o/n").unwrap_err();
    assert!(error.to_string().contains("hf://buckets/ is not supported"), "{error}");
}
