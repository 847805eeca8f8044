//! Throttling, slow links, and servers that misbehave.

use crate::{access, list, locate};
use futures::{StreamExt, TryStreamExt, stream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use torchfs_objects::testing::{MockHub, MockResponse, MockServer, ProxyFault, TestProxy};
use torchfs_objects::{Access, LazySource, ObjectInfo, ObjectSource, ObjectTarget};
use torchfs_protocol::ErrorKind;

fn s3_at(address: std::net::SocketAddr) -> Access {
    access(&[("AWS_ENDPOINT_URL", &format!("http://{address}"))])
}

#[tokio::test]
async fn retry_after_is_obeyed_and_connections_are_used_again() {
    let hub = MockHub::start().await;
    hub.put("file", "content");
    let proxy = TestProxy::start(hub.address()).await;
    let (source, object) = locate(&format!("http://{}/files/file", proxy.address()), &access(&[])).await.unwrap();
    proxy.inject("", 1, ProxyFault::Status { code: 429, retry_after_seconds: Some(1) });
    let start = Instant::now();
    let reads = stream::iter(0..200).map(|_| source.read(&object, 0..7)).buffer_unordered(4);
    assert_eq!(reads.try_collect::<Vec<_>>().await.unwrap(), ["content"; 200]);
    assert!(start.elapsed() >= Duration::from_secs(1));
    assert_eq!(proxy.requests().len(), 202);
    assert!(proxy.connections() < 50, "{}", proxy.connections());
}

#[tokio::test]
async fn a_wrong_endpoint_is_named() {
    // The port is taken, and accepts no connections.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let website = MockServer::start(|_| MockResponse::new(200, "<html><body>Welcome</body></html>"));
    for (address, reason) in [(closed.local_addr().unwrap(), "cannot connect"), (website.address(), "not the listing")]
    {
        let error = list("s3://bucket", &s3_at(address)).await.unwrap_err().to_string();
        assert!(error.contains(&address.to_string()) && error.contains(reason), "{error}");
    }
}

#[tokio::test]
async fn a_listing_that_repeats_itself_is_an_error() {
    let page = "<ListBucketResult><IsTruncated>true</IsTruncated><NextContinuationToken>1</NextContinuationToken>\
                </ListBucketResult>";
    let server = MockServer::start(move |_| MockResponse::new(200, page));
    assert_eq!(list("s3://bucket", &s3_at(server.address())).await.unwrap_err().kind(), ErrorKind::Protocol);
}

#[tokio::test]
async fn an_answer_with_the_wrong_range_is_an_error() {
    let server = MockServer::start(|_| MockResponse::new(206, "cd").header("content-range", "bytes 2-3/4"));
    let source = ObjectSource::open(&"s3://bucket".parse().unwrap(), &s3_at(server.address())).unwrap();
    assert_eq!(source.read(&ObjectInfo::new("key", 4, ""), 1..3).await.unwrap_err().kind(), ErrorKind::Protocol);
}

#[tokio::test]
async fn an_error_after_status_200_does_not_complete_an_upload() {
    let completions = AtomicUsize::new(0);
    let server = MockServer::start(move |request| {
        let body = match request.method.as_str() {
            "POST" if request.target.contains("uploads") => "<Result><UploadId>1</UploadId></Result>",
            "POST" if completions.fetch_add(1, Ordering::Relaxed) == 0 => " <Error><Code>InternalError</Code></Error>",
            "POST" => "<Result><ETag>whole</ETag></Result>",
            _ => "",
        };
        MockResponse::new(200, body).header("etag", "part")
    });
    let target = ObjectTarget::open(&"s3://bucket".parse().unwrap(), &s3_at(server.address())).unwrap();
    let zeros = |range: std::ops::Range<u64>| async move { Ok(vec![0; (range.end - range.start) as usize].into()) };
    assert_eq!(target.upload("key", 9 << 20, "", zeros).await.unwrap(), "whole");
}

async fn accept_request(listener: &TcpListener) -> (TcpStream, String) {
    let (mut stream, mut request) = (listener.accept().await.expect("accepts").0, String::new());
    stream.set_nodelay(true).expect("sets");
    while !request.ends_with("\r\n\r\n") {
        request.push(stream.read_u8().await.expect("reads").into());
    }
    (stream, request)
}

/// Lets the client receive what was sent, and then moves the clock.
async fn pass(seconds: u64) {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(seconds)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_slow_answer_has_no_deadline_and_a_stalled_one_is_continued() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let source = ObjectSource::open(&"s3://bucket".parse().unwrap(), &s3_at(listener.local_addr().unwrap())).unwrap();
    let read = tokio::spawn(async move { source.read(&ObjectInfo::new("key", 12, "1"), 0..12).await });
    let (mut slow, request) = accept_request(&listener).await;
    assert!(request.contains("if-match: \"1\""), "{request}");
    slow.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 12\r\n\r\n").await.unwrap();
    for byte in b"0123456789" {
        pass(10).await;
        slow.write_u8(*byte).await.unwrap();
    }
    pass(31).await;
    let (mut second, request) = accept_request(&listener).await;
    assert!(request.contains("range: bytes=10-11") && request.contains("if-match: \"1\""), "{request}");
    second
        .write_all(b"HTTP/1.1 206 Part\r\ncontent-range: bytes 10-11/12\r\ncontent-length: 2\r\n\r\nab")
        .await
        .unwrap();
    assert_eq!(read.await.unwrap().unwrap(), "0123456789ab");
}

const HEAD_OF_WHOLE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n";

/// Reads the lazy object `abcd`. Its first request gets `early`, the hedge gets `hedged`, and then the first gets `late`.
async fn assert_hedged_read(early: &str, hedged: &str, late: &str) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let access = s3_at(listener.local_addr().expect("an address"));
    let source = ObjectSource::open(&"s3://bucket".parse().expect("a URL"), &access).expect("opens");
    let source = LazySource::new(&source, 16 << 20);
    let read = tokio::spawn(async move { source.read(&ObjectInfo::new("key", 4, "1"), 0..4).await });

    let (mut first, _) = accept_request(&listener).await;
    first.write_all(early.as_bytes()).await.expect("writes");
    pass(3).await;
    let (mut second, request) = accept_request(&listener).await;
    assert!(request.contains("x-torchfs-hedge") && request.contains("if-match: \"1\""), "{request}");
    second.write_all(hedged.as_bytes()).await.expect("writes");
    pass(0).await;
    first.write_all(late.as_bytes()).await.expect("writes");
    assert_eq!(read.await.expect("ends").expect("reads"), "abcd", "{hedged}");
}

#[tokio::test]
async fn a_late_response_is_hedged_and_survives_a_refused_hedge() {
    let whole = format!("{HEAD_OF_WHOLE}abcd");
    assert_hedged_read("", &whole, "").await;
    for status in [403, 503] {
        assert_hedged_read("", &format!("HTTP/1.1 {status} No\r\ncontent-length: 0\r\n\r\n"), &whole).await;
    }
}

#[tokio::test]
async fn a_stalled_body_is_replaced_only_by_the_next_bytes_of_its_version() {
    let start = format!("{HEAD_OF_WHOLE}ab");
    let rest = "HTTP/1.1 206 Part\r\ncontent-range: bytes 2-3/4\r\ncontent-length: 2\r\n";
    assert_hedged_read(&start, &format!("{rest}\r\ncd"), "").await;
    for useless in [format!("{rest}\r\n"), format!("{rest}etag: 2\r\n\r\nXY"), format!("{HEAD_OF_WHOLE}a")] {
        assert_hedged_read(&start, &useless, "cd").await;
    }
}

#[tokio::test(start_paused = true)]
async fn all_waiting_reads_fail_when_the_server_hangs() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut access = s3_at(silent.local_addr().unwrap());
    access.requests_max = Some(2);
    let source = ObjectSource::open(&"s3://bucket".parse().unwrap(), &access).unwrap();
    let (object, start) = (ObjectInfo::new("key", 1, ""), tokio::time::Instant::now());
    let results = futures::future::join_all((0..100).map(|_| source.read(&object, 0..1))).await;
    assert!(results.into_iter().all(|result| result.is_err_and(|error| error.kind().is_transient())));
    assert!(start.elapsed() < Duration::from_secs(300), "{:?} of simulated time", start.elapsed());
}
