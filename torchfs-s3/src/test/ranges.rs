//! Ranges that cross the boundaries of shards and stripes, in reads and in copied parts.

use super::*;
use crate::checksum::{ChecksumAlgorithm, ObjectChecksum};
use crate::signature::hex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::ops::Range;
use torchfs_protocol::settings::SHARD_BYTES_MAX;

/// Stores a stripe of four shards and a shorter one as the key `source`.
async fn rig_with_source() -> (GatewayRig, Vec<u8>) {
    let rig = GatewayRig::start().await;
    let content = pattern(5 * SHARD_BYTES_MAX + 123, 7);
    rig.files.write_file("/top/b/source", bytes::Bytes::from(content.clone())).await.expect("writes");
    (rig, content)
}

/// Each end lies within a byte of a power of two from a boundary.
fn ranges_across_shards(count: usize, distance_bits: Range<u32>) -> Vec<Range<usize>> {
    let mut random = StdRng::seed_from_u64(1);
    let mut distance = || (1usize << random.random_range(distance_bits.clone())) + random.random_range(0..3usize) - 1;
    let boundaries = (1..=4).cycle().take(count).map(|shard| shard * SHARD_BYTES_MAX);
    let drawn = boundaries.map(|boundary| boundary - distance()..boundary + 1 + distance());
    drawn.chain(std::iter::once(4_000_000..5_000_000)).collect()
}

fn range_header(range: &Range<usize>) -> String {
    format!("bytes={}-{}", range.start, range.end - 1)
}

#[tokio::test]
async fn a_ranged_get_returns_exactly_its_bytes() {
    let (rig, content) = rig_with_source().await;
    let long = [1..content.len(), SHARD_BYTES_MAX - 1..3 * SHARD_BYTES_MAX + 1];
    for range in ranges_across_shards(60, 0..22).into_iter().chain(long) {
        let read = rig.request("GET /b/source").with("range", range_header(&range)).send().await.ok();
        assert_eq!(read.header("content-range"), format!("bytes {}-{}/{}", range.start, range.end - 1, content.len()));
        assert!(read.body == content[range.clone()], "{range:?} gives {} bytes", read.body.len());
    }
}

#[tokio::test]
async fn a_copied_part_has_the_etag_and_the_checksum_of_its_range() {
    let (rig, content) = rig_with_source().await;
    let crc32 =
        |bytes: &[u8]| ObjectChecksum::new(ChecksumAlgorithm::Crc32, &ChecksumAlgorithm::Crc32.digest(bytes)).value;
    let create = rig.request("POST /b/k?uploads").with("x-amz-checksum-algorithm", "CRC32");
    let id = create.with("x-amz-checksum-type", "FULL_OBJECT").send().await.ok().field("UploadId");

    let mut etags = Vec::new();
    let mut joined = Vec::new();
    for (number, range) in (1..).zip(ranges_across_shards(8, 15..20)) {
        let copy = rig.request(&format!("PUT /b/k?uploadId={id}&partNumber={number}"));
        let copy = copy.with("x-amz-copy-source", "b/source").with("x-amz-copy-source-range", range_header(&range));
        let copied = copy.send().await.ok();
        let bytes = &content[range.clone()];
        assert_eq!(copied.field("ETag"), format!("\"{}\"", hex(&ChecksumAlgorithm::Md5.digest(bytes))), "{range:?}");
        assert_eq!(copied.field("ChecksumCRC32"), crc32(bytes), "{range:?}");
        etags.push(copied.field("ETag"));
        joined.extend_from_slice(bytes);
    }

    let parts: Vec<_> = (1..).zip(etags.iter().map(String::as_str)).collect();
    let done = rig.request(&format!("POST /b/k?uploadId={id}")).body(multipart::completion(&parts)).send().await.ok();
    assert_eq!(done.field("ChecksumCRC32"), crc32(&joined));
    assert!(rig.send("GET /b/k").await.ok().body == joined);
}
