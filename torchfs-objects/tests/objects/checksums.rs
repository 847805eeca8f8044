//! Reads verify the checksum that their source offers. The constant digests are from Python's zlib and hashlib, from Git,
//! or the published check values of the CRCs.

use crate::access;
use bytes::Bytes;
use futures::TryStreamExt;
use http::{HeaderMap, HeaderName, Method};
use std::net::SocketAddr;
use std::ops::Range;
use torchfs_objects::checksum::{ChecksumAlgorithm, ObjectChecksum};
use torchfs_objects::testing::{MockRequest, MockResponse, MockServer, ProxyFault, TestProxy, TestServer};
use torchfs_objects::{Access, LazySource, ObjectInfo, ObjectSource};
use torchfs_protocol::{ErrorKind, Result};

const CONTENT: &str = "123456789";
const HUB: &str = "hf://o/n@0000000000000000000000000000000000000001";
const MODE: &str = "x-amz-checksum-mode";
/// Number, size and CRC32 of the parts of [`CONTENT`].
const PARTS: [(u64, u64, &str); 5] =
    [(1, 3, "iEhj0g=="), (2, 1, "87YbOA=="), (3, 0, "AAAAAA=="), (7, 2, "LFJF0A=="), (9, 3, "lv8e9A==")];
const COMPOSITE: &str = "bhTwIA==";

/// An object behind a proxy.
struct ChecksumRig {
    source: ObjectSource,
    object: ObjectInfo,
    proxy: TestProxy,
}

impl ChecksumRig {
    async fn new(url: &str, server: &MockServer, size: usize, etag: &str) -> Self {
        let proxy = TestProxy::start(server.address()).await;
        let source = open(url, proxy.address(), access(&[]));
        ChecksumRig { source, object: ObjectInfo::new("key", size as u64, etag), proxy }
    }

    async fn of_server(server: &TestServer, key: &str) -> Self {
        let proxy = TestProxy::start(server.address()).await;
        let source = ObjectSource::open(&server.url("bucket"), &server.access(proxy.address())).expect("opens");
        ChecksumRig { object: source.head(key).await.expect("exists"), source, proxy }
    }

    async fn read(&self) -> Result<Bytes> {
        self.source.read(&self.object, 0..self.object.size).await
    }

    async fn stream(&self) -> Result<Vec<u8>> {
        let pieces: Vec<Bytes> = self.source.stream(&self.object, 0..self.object.size).try_collect().await?;
        Ok(pieces.concat())
    }

    async fn assert_verified(&self, content: &[u8], case: &str) {
        assert!(self.stream().await.expect(case) == content, "{case}");
        self.proxy.inject("GET", 1, ProxyFault::FlipBit);
        assert_eq!(self.stream().await.err().map(|error| error.kind()), Some(ErrorKind::Corrupt), "{case}");
        self.proxy.inject("GET", 1, ProxyFault::FlipBit);
        assert!(self.read().await.expect(case) == content, "{case}");
    }
}

fn open(url: &str, endpoint: SocketAddr, mut access: Access) -> ObjectSource {
    access.endpoint = Some(format!("http://{endpoint}"));
    access.account = Some("account".to_owned());
    access.anonymous = true;
    ObjectSource::open(&url.parse().expect("a URL"), &access).expect("opens")
}

fn requested_range(request: &MockRequest) -> Option<Range<usize>> {
    let (first, last) = request.headers.get("range")?.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().ok()?..last.parse::<usize>().ok()? + 1)
}

/// Sends a checksum under the conditions of its provider.
fn respond(request: &MockRequest, content: &Bytes, etag: &str, name: &str, value: &str) -> MockResponse {
    let range = requested_range(request);
    let name = match name {
        "content-md5" if range.is_some() => "x-ms-blob-content-md5",
        _ if name.starts_with("x-amz-") && (range.is_some() || !request.headers.contains_key(MODE)) => "withheld",
        _ => name,
    };
    let response = match range {
        Some(Range { start, end }) => MockResponse::new(206, content.slice(start..end))
            .header("content-range", format!("bytes {start}-{}/{}", end - 1, content.len())),
        None => MockResponse::new(200, content.clone()),
    };
    response.header("etag", etag).header(name, value)
}

/// Serves an object with [`PARTS`], and lists one of them a page.
fn serve_parts(content: Bytes, checksum: String) -> MockServer {
    MockServer::start(move |request| {
        if !request.target.contains("attributes") {
            return respond(request, &content, "e-5", "x-amz-checksum-crc32", &checksum);
        }
        let marker = request.headers.get("x-amz-part-number-marker").map_or(0, |it| it.parse().expect("a number"));
        let mut later = PARTS.into_iter().filter(|(number, ..)| *number > marker);
        let (number, size, crc) = later.next().expect("a part follows");
        let page = format!(
            "<GetObjectAttributesResponse><ObjectParts><IsTruncated>{}</IsTruncated><Part><Size>{size}</Size>\
             <PartNumber>{number}</PartNumber><ChecksumCRC32>{crc}</ChecksumCRC32></Part></ObjectParts>\
             </GetObjectAttributesResponse>",
            later.next().is_some()
        );
        MockResponse::new(200, page)
    })
}

#[tokio::test]
async fn each_kind_of_checksum_is_verified_without_another_request() {
    for (url, etag, name, value) in [
        ("s3://b", "e", "x-amz-checksum-crc32", "y/Q5Jg=="),
        ("s3://b", "e", "x-amz-checksum-crc32c", "4waSgw=="),
        ("s3://b", "e-2", "x-amz-checksum-crc64nvme", "rosUhgp5mIg="),
        ("s3://b", "e", "x-amz-checksum-sha1", "98O8HYCOBHMq32eZZczDTKeuNEE="),
        ("s3://b", "e", "x-amz-checksum-sha256", "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU="),
        ("s3://b", "e", "x-goog-hash", "crc32c=4waSgw=="),
        ("gs://b", "e", "x-goog-hash", "md5=JfnnlDI7RTiF9RgfG2JNCw==, crc32c=4waSgw=="),
        ("az://b", "e", "content-md5", "JfnnlDI7RTiF9RgfG2JNCw=="),
        (HUB, "e2e107ac61ac259b87c544f6e7a4eb03422c6c21", "git", ""),
        (HUB, "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225", "lfs", ""),
    ] {
        let server = MockServer::start(move |request| respond(request, &CONTENT.into(), etag, name, value));
        let rig = ChecksumRig::new(url, &server, CONTENT.len(), etag).await;
        rig.assert_verified(CONTENT.as_bytes(), name).await;
        assert_eq!(rig.source.read(&rig.object, 1..9).await.unwrap(), CONTENT[1..]);
        // The first range of a large file resolves it, which this mirror answers without a redirect.
        assert_eq!(rig.proxy.requests().len(), 5 + usize::from(name == "lfs"), "{name}");

        // The damage is in the continuation of a cut response.
        rig.proxy.inject("GET", 1, ProxyFault::Cut { body_bytes: 4 });
        rig.proxy.inject("GET", 3, ProxyFault::FlipBit);
        let error = LazySource::new(&rig.source, 16).read(&rig.object, 0..9).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains("/key: checksum mismatch"), "{error}");
    }
}

#[tokio::test]
async fn an_object_that_is_fetched_in_ranges_is_verified() {
    let content = Bytes::from(CONTENT.repeat(1_000_000));
    for (url, etag, name, value) in [
        ("s3://b", "e", "x-amz-checksum-sha256", "WyO9Sb+BfxMzoPAFqznTwVYqnpHk11Kg+jE8k0toqko="),
        (HUB, "5b23bd49bf817f1333a0f005ab39d3c1562a9e91e4d752a0fa313c934b68aa4a", "lfs", ""),
    ] {
        let served = content.clone();
        let server = MockServer::start(move |request| respond(request, &served, etag, name, value));
        let mut rig = ChecksumRig::new(url, &server, content.len(), etag).await;
        // The request for the checksum must not wait for the permit of its own download.
        let mut single = access(&[]);
        single.requests_max = Some(1);
        rig.source = open(url, rig.proxy.address(), single);
        rig.assert_verified(&content, name).await;
        rig.proxy.inject("GET", 1, ProxyFault::IgnoreRanges);
        assert!(rig.stream().await.unwrap() == content);
    }
}

#[tokio::test]
async fn a_composite_checksum_is_verified_also_if_it_is_not_marked() {
    for checksum in [format!("{COMPOSITE}-5"), COMPOSITE.to_owned(), "y/Q5Jg==".to_owned()] {
        let server = serve_parts(CONTENT.into(), checksum.clone());
        ChecksumRig::new("s3://b", &server, 9, "e-5").await.assert_verified(CONTENT.as_bytes(), &checksum).await;
    }
}

#[tokio::test]
async fn a_lazy_read_verifies_exactly_the_uploaded_parts_that_it_covers() {
    for uploaded in [0..3, 3..4, 4..6, 6..9] {
        let mut content = CONTENT.as_bytes().to_vec();
        content[uploaded.end as usize - 1] ^= 1;
        let server = serve_parts(content.into(), format!("{COMPOSITE}-5"));
        let rig = ChecksumRig::new("s3://b", &server, 9, "e-5").await;
        for part_bytes in 1..9 {
            let lazy = LazySource::new(&rig.source, part_bytes);
            rig.proxy.clear_requests();
            for start in (0..9).step_by(part_bytes as usize) {
                let end = 9.min(start + part_bytes);
                let expected = (start <= uploaded.start && uploaded.end <= end).then_some(ErrorKind::Corrupt);
                let error = lazy.read(&rig.object, start..end).await.err();
                assert_eq!(error.map(|error| error.kind()), expected, "{uploaded:?} in {start}..{end}");
            }
            assert_eq!(rig.proxy.requests().iter().filter(|line| line.starts_with("HEAD")).count(), 1);
        }
    }
}

#[tokio::test]
async fn an_object_without_a_usable_checksum_is_read() {
    // The listed parts are those of another version, and then they are denied.
    let server = serve_parts("987654321".into(), "AAAAAA==-5".to_owned());
    let rig = ChecksumRig::new("s3://b", &server, 9, "e-5").await;
    assert_eq!(rig.read().await.unwrap(), "987654321");
    rig.proxy.inject("attributes", usize::MAX, ProxyFault::Status { code: 403, retry_after_seconds: None });
    assert_eq!(rig.read().await.unwrap(), "987654321");

    let no_md5 = "0123456789abcdef0123456789abcdef";
    let server = MockServer::start(move |request| match request.headers.contains_key(MODE) {
        true => MockResponse::new(501, ""),
        false => respond(request, &CONTENT.into(), no_md5, "content-md5", no_md5),
    });
    for (url, requests) in [("s3://b", 3), ("az://b", 2)] {
        let rig = ChecksumRig::new(url, &server, 9, no_md5).await;
        assert_eq!([rig.read().await.unwrap(), rig.read().await.unwrap()], [CONTENT; 2]);
        assert_eq!(rig.proxy.requests().len(), requests);
    }
}

#[tokio::test]
async fn the_error_for_a_wrong_checksum_names_a_way_to_read_the_object() {
    let server = MockServer::start(|request| respond(request, &CONTENT.into(), "e", "x-goog-hash", "crc32c=AAAAAA=="));
    let mut rig = ChecksumRig::new("gs://b", &server, 9, "e").await;
    assert!(rig.read().await.unwrap_err().to_string().contains("TORCHFS_SKIP_IMPORT_CHECKSUMS=1"));
    rig.source = open("gs://b", server.address(), access(&[("TORCHFS_SKIP_IMPORT_CHECKSUMS", "1")]));
    assert_eq!(rig.read().await.unwrap(), CONTENT);
}

/// Returns the headers and the text of the response.
async fn send(
    server: &TestServer,
    method: Method,
    target: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> (HeaderMap, String) {
    let header =
        |(name, value): &(&str, &str)| (name.parse::<HeaderName>().expect("a name"), value.parse().expect("a value"));
    let sent = server.send_with(method, "bucket", target, headers.iter().map(header).collect(), body.to_vec().into());
    let (headers, text) = sent.await.expect(target);
    (headers, String::from_utf8_lossy(&text).into_owned())
}

/// Uploads with CRC32 checksums of the type `key`, or with one request for the key `put`.
async fn upload(server: &TestServer, key: &str, content: &[u8]) {
    let crc32 = |bytes| ObjectChecksum::new(ChecksumAlgorithm::Crc32, &ChecksumAlgorithm::Crc32.digest(bytes)).value;
    let whole = crc32(content);
    if key == "put" {
        send(server, Method::PUT, "/put", &[("x-amz-checksum-crc32", &whole)], content).await;
        return;
    }

    let scheme = [("x-amz-checksum-algorithm", "CRC32"), ("x-amz-checksum-type", key)];
    let (_, created) = send(server, Method::POST, &format!("/{key}?uploads="), &scheme, &[]).await;
    let id = created.split("UploadId>").nth(1).expect("an id").trim_end_matches("</");
    let mut parts = String::new();
    for (number, part) in (1..).zip(content.chunks(5 << 20)) {
        let crc = crc32(part);
        let target = format!("/{key}?partNumber={number}&uploadId={id}");
        let (headers, _) = send(server, Method::PUT, &target, &[("x-amz-checksum-crc32", &crc)], part).await;
        let etag = headers["etag"].to_str().expect("is text");
        parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag>");
        parts += &format!("<ChecksumCRC32>{crc}</ChecksumCRC32></Part>");
    }
    let completion = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
    let claim = [("x-amz-checksum-type", key), ("x-amz-checksum-crc32", &whole)];
    let claim: &[_] = if key == "FULL_OBJECT" { &claim } else { &[] };
    send(server, Method::POST, &format!("/{key}?uploadId={id}"), claim, completion.as_bytes()).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn the_checksums_of_minio_are_verified() {
    let server = TestServer::minio().await;
    let content = CONTENT.repeat(1_000_000).into_bytes();
    for key in ["put", "COMPOSITE", "FULL_OBJECT"] {
        upload(&server, key, &content).await;
        ChecksumRig::of_server(&server, key).await.assert_verified(&content, key).await;
    }
}

/// Garage lacks GetObjectAttributes.
#[tokio::test]
#[ignore = "long tier"]
async fn the_checksums_of_garage_are_verified_unless_they_are_composite() {
    let server = TestServer::garage().await;
    let content = CONTENT.repeat(1_000_000).into_bytes();
    upload(&server, "put", &content).await;
    ChecksumRig::of_server(&server, "put").await.assert_verified(&content, "put").await;
    upload(&server, "COMPOSITE", &content).await;
    assert!(ChecksumRig::of_server(&server, "COMPOSITE").await.stream().await.unwrap() == content);
}

#[tokio::test]
#[ignore = "long tier"]
async fn the_checksums_of_azurite_are_verified() {
    let server = TestServer::azurite().await;
    let content = Bytes::from(CONTENT.repeat(1_000_000));
    server.put_raw("bucket", "key", content.clone()).await;
    ChecksumRig::of_server(&server, "key").await.assert_verified(&content, "MD5").await;
}
