//! The parsers with the examples of the specification, and with random changes of what real clients have sent.

use super::*;
use crate::call::S3Call;
use crate::conditions::{WriteCondition, check_read, copied_range, requested_range};
use crate::digests::ObjectDigests;
use crate::error::S3Result;
use crate::names::ObjectKey;
use crate::object::ObjectVersion;
use crate::payload::PayloadDecoder;
use crate::signature::authenticate;
use crate::xml::{read_fields, read_items};
use bytes::Bytes;
use torchfs_core::keys::headers::ObjectHeaders;
use torchfs_core::{InodeId, Version};
use torchfs_corpus::Corpus;
use torchfs_protocol::meta::{Attr, FileKind};

/// The requests in the corpus are signed with this key.
const CORPUS_KEYS: &str = "corpus corpus-secret-corpus-secret";

fn file() -> Attr {
    let time = Timestamp { seconds: 1000, nanos: 0 };
    let (ino, kind, version) = (InodeId(7), FileKind::File, Version(2));
    let (atime, mtime, ctime, profile) = (time, time, time, None);
    let (mode, nlink, uid, gid, rdev, xattr_bytes) = (0o644, 1, 0, 0, 0, 0);
    Attr {
        ino,
        kind,
        mode,
        nlink,
        uid,
        gid,
        size: 100,
        allocated: 100,
        atime,
        mtime,
        ctime,
        version,
        rdev,
        xattr_bytes,
        profile,
    }
}

/// Splits a request as hyper does. The body has no framing of HTTP.
fn split(bytes: &[u8]) -> Option<(S3Request, &[u8])> {
    let end = bytes.windows(4).position(|it| it == b"\r\n\r\n")?;
    let head = String::from_utf8_lossy(&bytes[..end]);
    let mut lines = head.lines();
    let mut request = TestRequest::new(([0; 4], 0).into(), lines.next()?.rsplit_once(' ')?.0);
    let header = |line: &str| line.split_once(':').map(|(name, value)| (name.to_owned(), value.trim().to_owned()));
    request.headers = lines.map(header).collect::<Option<_>>()?;
    Some((request.parsed()?, &bytes[end + 4..]))
}

fn decode(request: &S3Request, chain: &SignatureChain, body: &[u8], piece_bytes: usize) -> S3Result<Vec<u8>> {
    let (mut decoder, mut content) = (PayloadDecoder::new(request, chain, Some(body.len() as u64))?, Vec::new());
    for piece in body.chunks(piece_bytes) {
        content.extend(decoder.push(Bytes::copy_from_slice(piece))?);
    }
    decoder.finish().map(|_| content)
}

/// Authenticates at the time that the request names.
fn caller_chain(request: &S3Request, keys: &AccessKeys) -> Option<SignatureChain> {
    let time = request.header("x-amz-date").ok()?.or(request.parameter("X-Amz-Date"))?;
    let seconds =
        chrono::NaiveDateTime::parse_from_str(time, "%Y%m%dT%H%M%SZ").map_or(0, |it| it.and_utc().timestamp());
    authenticate(request, keys, seconds).ok().map(|caller| caller.chain)
}

#[test]
fn no_bytes_of_a_request_break_a_parser_or_pass_as_another_request() {
    let (keys, corpus) = (AccessKeys::parse(CORPUS_KEYS).expect("parses"), Corpus::read("s3_request"));
    let object = ObjectVersion { attr: file(), headers: ObjectHeaders(HeaderMap::new()), digests: None };
    corpus.fuzz_checksummed(|bytes| {
        let (mut request, body) = split(bytes)?;
        let chain = caller_chain(&request, &keys);
        // A client with a key can sign any head, so the other parsers get each one.
        request.move_query_to_headers().ok()?;
        drop((check_read(&request, "", &object), check_read(&request, "x-amz-copy-source-", &object)));
        drop((WriteCondition::of(&request), ObjectHeaders::of_request(&request.headers, "k")));
        for range in
            [requested_range(&request, &object).ok().flatten(), copied_range(&request, 100).ok()].iter().flatten()
        {
            assert!(range.start < range.end && range.end <= 100);
        }
        if let Ok(Ok(source)) =
            request.header("x-amz-copy-source").map(|it| ObjectKey::parse_copy_source(it.unwrap_or("")))
        {
            assert!(source.path().split('/').all(|name| !["", ".", ".."].contains(&name)));
        }
        let call = S3Call::of(&request);
        let content = decode(&request, chain.as_ref().unwrap_or(&SignatureChain::new("", "", "")), body, 7).ok()?;
        let hash = request.header("x-amz-content-sha256").ok()?;
        let is_covered = hash.is_some_and(|hash| hash != "UNSIGNED-PAYLOAD");
        chain.and(call.ok()).map(|call| (format!("{call:?}"), request.query, is_covered.then_some(content)))
    });
}

#[test]
fn no_bytes_of_xml_break_its_reader() {
    Corpus::read("s3_xml").fuzz(|bytes| {
        for root in ["Delete", "CompleteMultipartUpload"] {
            assert!(read_items(bytes, root, 3).map_or(true, |items| items.len() <= 3));
            assert!(read_fields(bytes, root).map_or(true, |fields| fields.len() <= bytes.len()));
        }
    });
}

#[test]
fn no_bytes_of_an_attribute_give_other_headers() {
    let stored = b"1 2 1000000000000 100\ncontent-type:text/csv\nx-amz-meta-a:b\ncontent-length:1\n";
    assert_eq!(ObjectHeaders::of_version(stored, &file(), "k").0.len(), 2);
    Corpus::of("s3_attribute", [stored.to_vec()]).fuzz(|bytes| {
        let headers = ObjectHeaders::of_version(bytes, &file(), "k").0;
        assert!(headers.contains_key("content-type") && !headers.contains_key("content-length"));
    });
}

#[test]
fn no_bytes_of_digests_give_a_broken_header_or_a_part_beyond_the_file() {
    let (stored, page) = (b"1 25f9e794323b453885f5181f1b624d0b-2 CRC32 y/Q5Jg==", b"1 0\n60 AAAAAA==\n40 AAAAAQ==\n");
    let digests = ObjectDigests::decode(stored).expect("decodes");
    assert_eq!(digests.decode_page(page, 100).expect("decodes")[1].range, 60..100);
    Corpus::of("s3_digests", [stored.to_vec(), page.to_vec()]).fuzz(|bytes| {
        assert!(
            ObjectDigests::decode(bytes).is_none_or(|it| it.encode().parse::<hyper::header::HeaderValue>().is_ok())
        );
        assert!(digests.decode_page(bytes, 100).into_iter().flatten().all(|part| part.range.end <= 100));
    });
}

#[test]
fn no_bytes_of_a_file_of_keys_break_its_parser() {
    Corpus::of("s3_keys", [KEYS.into()]).fuzz(|bytes| {
        if let Ok(keys) = AccessKeys::parse(&String::from_utf8_lossy(bytes)) {
            assert!(keys.first_id().is_empty() || keys.get(keys.first_id()).is_some_and(|key| key.secret.len() >= 16));
        }
    });
}

/// The digests of `123456789`.
#[test]
fn each_checksum_has_its_known_value() {
    for (name, value) in [
        ("x-amz-checksum-crc32", "y/Q5Jg=="),
        ("x-amz-checksum-crc32c", "4waSgw=="),
        ("x-amz-checksum-crc64nvme", "rosUhgp5mIg="),
        ("x-amz-checksum-sha1", "98O8HYCOBHMq32eZZczDTKeuNEE="),
        ("x-amz-checksum-sha256", "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU="),
        (
            "x-amz-checksum-sha512",
            "2eZ2LdHI6vbWGzxhkvxAjU1tXxF20MKRabwk5xw/J0rSf81YEbMT1oH35V7ALXPUmclUVba1u1A6z1dPuo/+hQ==",
        ),
        ("content-md5", "JfnnlDI7RTiF9RgfG2JNCw=="),
    ] {
        let request = TestRequest::new(([0; 4], 0).into(), "PUT /b/k").with(name, value).parsed().expect("parses");
        let outcome = |body: &[u8]| decode(&request, &SignatureChain::new("", "", ""), body, 4).err().map(|it| it.code);
        assert_eq!([outcome(b"123456789"), outcome(b"123456780")], [None, Some("BadDigest")], "{name}");
    }
}

#[test]
fn xml_that_is_deep_or_has_entities_of_its_own_is_refused() {
    for document in [
        "<Delete><a><b><c/></b></a></Delete>",
        "<!DOCTYPE Delete><Delete/>",
        "<Delete>&own;</Delete>",
        "<Delete>",
        "<a/>",
        "",
    ] {
        assert_eq!(read_items(document.as_bytes(), "Delete", 9).expect_err(document).code, "MalformedXML");
    }
}

/// The values are those of the example for trailing headers in the reference of Amazon S3.
#[test]
fn the_example_of_a_signed_trailer_passes() {
    let head = "PUT /examplebucket/chunkObject.txt HTTP/1.1\r\nhost: s3.amazonaws.com\r\nx-amz-date: 20130524T000000Z\r\n\
        x-amz-storage-class: REDUCED_REDUNDANCY\r\nx-amz-content-sha256: STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER\r\n\
        content-encoding: aws-chunked\r\nx-amz-decoded-content-length: 66560\r\nx-amz-trailer: x-amz-checksum-crc32c\r\n\
        authorization: AWS4-HMAC-SHA256 Credential=example/20130524/us-east-1/s3/aws4_request,\
        SignedHeaders=content-encoding;host;x-amz-content-sha256;x-amz-date;x-amz-decoded-content-length;\
        x-amz-storage-class;x-amz-trailer,Signature=106e2a8a18243abcf37539882f36619c00e2dfc72633413f02d3b74544bfeb8e\r\n\r\n";
    let body = format!(
        "10000;chunk-signature=b474d8862b1487a5145d686f57f013e54db672cee1c953b3010fb58501ef5aa2\r\n{}\r\n\
         400;chunk-signature=1c1344b170168f8e65b41376b44b20fe354e373826ccbbe2c1d40a8cae51e5c7\r\n{}\r\n\
         0;chunk-signature=2ca2aba2005185cf7159c6277faf83795951dd77a3a99e6e65d5c9f85863f992\r\n\
         x-amz-checksum-crc32c:sOO8/Q==\r\n\
         x-amz-trailer-signature:d81f82fc3505edab99d459891051a732e8730629a2e4a59689829ca17fe2e435\r\n\r\n",
        "a".repeat(65536),
        "a".repeat(1024)
    );
    let keys = AccessKeys::parse("example wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY").expect("parses");
    let request = split(head.as_bytes()).expect("parses").0;
    let chain = caller_chain(&request, &keys).expect("the signature is valid");
    for piece_bytes in [1, 1000, usize::MAX] {
        assert_eq!(decode(&request, &chain, body.as_bytes(), piece_bytes).map(|content| content.len()), Ok(66560));
    }
}
