//! ETags, checksums and parts: what clients verify with.

use super::*;
use crate::checksum::{ChecksumAlgorithm, ObjectChecksum};
use crate::digests::{DIGESTS_ATTRIBUTE, ObjectDigests, ObjectPart, PARTS_MAX, part_attributes};
use torchfs_core::{OpenOptions, PublishOptions, UploadOptions};
use torchfs_protocol::meta::XattrName;
use torchfs_protocol::meta::publish::is_digest_attribute;

/// Of `123456789`.
const MD5: &str = "\"25f9e794323b453885f5181f1b624d0b\"";
const CRC32: &str = "y/Q5Jg==";

fn checksum(algorithm: &str, content: &[u8]) -> String {
    let algorithm = ChecksumAlgorithm::named(algorithm).expect("is known");
    ObjectChecksum::new(algorithm, &algorithm.digest(content)).value
}

impl GatewayRig {
    async fn read_verified(&self, target: &str) -> TestAnswer {
        self.request(&format!("GET /b/{target}")).with("x-amz-checksum-mode", "ENABLED").send().await.ok()
    }
}

#[tokio::test]
async fn the_md5_and_the_checksum_of_a_put_last_as_long_as_its_bytes() {
    let rig = GatewayRig::start().await;
    let put = rig.request("PUT /b/d/first").with("x-amz-checksum-crc32", CRC32).body("123456789");
    assert_eq!(put.send().await.ok().header("etag"), MD5);
    rig.files.rename("/top/b/d/first", "/top/b/d/k").await.expect("renames");
    rig.files.create_snapshot("/top/b/d", "v1").await.expect("creates");
    rig.files.symlink("d/k", "/top/b/link").await.expect("links");
    assert_eq!(rig.request("PUT /b/copy").with("x-amz-copy-source", "b/d/k").send().await.field("ETag"), MD5);
    for key in ["d/k", "d@v1/k", "link", "copy"] {
        let read = rig.read_verified(key).await;
        assert_eq!([read.header("etag"), read.header("x-amz-checksum-crc32")], [MD5, CRC32], "{key}");
        assert_eq!(rig.send(&format!("GET /b?prefix={key}")).await.texts_after("<ETag>"), [MD5], "{key}");
    }
    let range = rig.request("GET /b/d/k").with("x-amz-checksum-mode", "ENABLED").with("range", "bytes=1-2");
    assert_eq!(range.send().await.ok().header("x-amz-checksum-crc32"), "");

    // No program finds them, so none can attach them to other bytes.
    assert!(is_digest_attribute(&XattrName::new(DIGESTS_ATTRIBUTE).expect("is a name")));
    let file = OpenOptions::new().write(true).open(&rig.files, "/top/b/d/k").await.expect("opens");
    assert_eq!(rig.files.namespace().xattrs(file.ino()).await.expect("lists"), []);
    file.write_at(0, "x".into()).await.expect("writes");
    file.close().await.expect("commits");
    let read = rig.read_verified("d/k").await;
    assert!(read.header("etag").ends_with("-1\"") && read.header("x-amz-checksum-crc32").is_empty(), "{}", read.head);

    let copy = rig.request("PUT /b/d/k").with("x-amz-copy-source", "b/d/k").with("x-amz-checksum-algorithm", "SHA1");
    assert_eq!(copy.send().await.ok().field("ChecksumSHA1"), checksum("sha1", b"x23456789"));
    assert_eq!(rig.read_verified("d/k").await.header("etag"), rig.put("other", "x23456789").await);
}

/// The value is that of release 0.4.
#[test]
fn a_file_without_digests_keeps_its_etag() {
    assert_eq!(ObjectDigests::of_version(torchfs_core::FileKey::new(7, 2)).tag, "4e945e21ff0cfd7bf09dc12b976d6038-1");
}

#[tokio::test]
async fn a_multipart_upload_has_the_checksums_of_its_parts_and_of_the_whole() {
    let rig = GatewayRig::start().await;
    rig.put("source", "x6789x").await;
    for (algorithm, kind, whole) in [
        ("crc32", "FULL_OBJECT", CRC32),
        ("crc32c", "FULL_OBJECT", "4waSgw=="),
        ("crc64nvme", "FULL_OBJECT", "rosUhgp5mIg="),
        ("sha1", "COMPOSITE", "d9v2tu3QkpWjxWTsFL1yZk7A9Tk=-3"),
    ] {
        let (header, element) =
            (format!("x-amz-checksum-{algorithm}"), format!("Checksum{}", algorithm.to_uppercase()));
        let create = rig.request("POST /b/k?uploads").with("x-amz-checksum-algorithm", algorithm);
        let id = create.with("x-amz-checksum-type", kind).send().await.ok().field("UploadId");
        let part = |number: u32| rig.request(&format!("PUT /b/k?uploadId={id}&partNumber={number}"));
        let sums = ["12345", "", "6789"].map(|content| checksum(algorithm, content.as_bytes()));
        part(1).with(&header, &sums[0]).body("12345").send().await.ok();
        part(2).send().await.ok();
        part(3).with("x-amz-copy-source", "b/source").with("x-amz-copy-source-range", "bytes=1-4").send().await.ok();
        let listed = rig.send(&format!("GET /b/k?uploadId={id}")).await;
        assert_eq!(listed.texts_after(&format!("<{element}>")), sums);

        let xml = |((number, etag), sum)| {
            format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag><{element}>{sum}</{element}></Part>")
        };
        let parts: String = (1..).zip(listed.texts_after("<ETag>")).zip(&sums).map(xml).collect();
        let complete = |parts: &str, claimed: &str| {
            let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
            rig.request(&format!("POST /b/k?uploadId={id}")).with(&header, claimed).body(body).send()
        };
        assert_eq!(complete(&parts, &sums[0]).await.refusal(), "400 BadDigest");
        assert_eq!(complete(&parts.replace(&sums[2], &sums[0]), whole).await.refusal(), "400 InvalidPart");
        for _ in 0..2 {
            let done = complete(&parts, whole).await.ok();
            assert_eq!([done.field("ETag"), done.field(&element)], ["\"05b17d779544fdb82297262d1815e6d9-3\"", whole]);
        }

        rig.request("PUT /b/copy").with("x-amz-copy-source", "b/k").send().await.ok();
        for key in ["k", "copy"] {
            let read = rig.read_verified(key).await;
            assert_eq!(
                [read.text(), read.header(&header), read.header("x-amz-checksum-type")],
                ["123456789", whole, kind]
            );
            let last = rig.read_verified(&format!("{key}?partNumber=3")).await;
            assert_eq!(
                [last.text(), last.header(&header), last.header("x-amz-mp-parts-count")],
                ["6789", &sums[2], "3"]
            );
        }
        assert_eq!(rig.read_verified("k?partNumber=2").await.text(), "");
        assert_eq!(rig.send("GET /b/k?partNumber=4").await.refusal(), "416 InvalidPartNumber");
        let attributes = rig.request("GET /b/k?attributes").with("x-amz-object-attributes", "ObjectParts, ObjectSize");
        let attributes = attributes.with("x-amz-part-number-marker", 1).send().await.ok();
        assert_eq!(attributes.texts_after("<Size>"), ["0", "4"]);
        assert_eq!(["ObjectSize", "PartsCount", "ETag"].map(|name| attributes.field(name)), ["9", "3", ""]);
    }
}

#[tokio::test]
async fn a_checksum_that_only_the_completion_names_is_verified() {
    let rig = GatewayRig::start().await;
    let upload = rig.create_upload("k").await;
    let etags = [rig.put_part(&upload, 1, b"12345").await, rig.put_part(&upload, 2, b"6789").await];
    let complete = rig.request(&format!("POST {upload}")).with("x-amz-checksum-type", "FULL_OBJECT");
    let complete = complete.body(multipart::completion(&[(1, &etags[0]), (2, &etags[1])]));
    assert_eq!(complete.clone().with("x-amz-checksum-crc32", "AAAAAA==").send().await.refusal(), "400 BadDigest");
    let done = complete.with("x-amz-checksum-crc32", CRC32).send().await.ok();
    assert_eq!(done.field("Location"), format!("http://{}/b/k", rig.addr));
}

#[tokio::test]
async fn the_longest_list_of_parts_fits_a_file() {
    let files = GatewayRig::start().await.files;
    let checksum = Some(ObjectChecksum::new(ChecksumAlgorithm::Sha512, &[7; 64]));
    let part = |index: u64| ObjectPart { range: index << 32..(index + 1) << 32, checksum: checksum.clone() };
    let (parts, mut options) = ((0..PARTS_MAX as u64).map(part).collect::<Vec<_>>(), PublishOptions::default());
    options.attributes = part_attributes(&parts).expect("encodes");
    let mut upload = files.upload("/k", UploadOptions::default()).await.expect("begins");
    let attr = torchfs_protocol::meta::Attr { size: u64::MAX, ..upload.publish(b"/k", options).await.expect("fits") };
    let digests = ObjectDigests { tag: format!("{:032}-{PARTS_MAX}", 0), checksum };
    for indices in [0..1, 499..1001, 9999..PARTS_MAX] {
        assert_eq!(digests.read_parts(&files, &attr, indices.clone()).await.expect("reads"), parts[indices]);
    }
    // One answer of metadata cannot hold two such files.
    let other = files.stat("/top").await.expect("exists");
    let all = files.namespace().xattrs_of_all([&attr, &other, &attr], "user.").await.expect("reads");
    assert_eq!(all[&attr.ino].1.len(), 20);
}

#[tokio::test]
async fn a_presigned_url_with_the_checksum_of_no_bytes_takes_any_content() {
    let rig = GatewayRig::start().await;
    for (checksum, status) in [("AAAAAA==", 200), ("AAAAAQ==", 400)] {
        let line = format!("PUT /b/k?x-amz-sdk-checksum-algorithm=CRC32&x-amz-checksum-crc32={checksum}");
        assert_eq!(rig.request(&line).presigned(60).body("hello").send_as_it_is().await.status, status);
    }
    assert_eq!(rig.get("k").await, "hello");
}
