//! The checksums of the parts of an S3 object, from GetObjectAttributes. A list counts only if it adds up to the size
//! and the checksum of the object, so it cannot be that of another version.

use super::verifier::RangeChecksum;
use crate::checksum::{ChecksumAlgorithm, ChecksumType, ObjectChecksum};
use crate::download::ObjectDownload;
use crate::transport::parse_uri;
use crate::xml;
use http::HeaderValue;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::{Error, ErrorKind, Result};

const PAGE_PARTS: usize = 1000;
/// S3 allows 10,000 parts.
const PAGES_MAX: usize = 10;
/// A server that does not know the call may send the object instead.
const PAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
struct ListedPart {
    number: u64,
    size: u64,
    checksum: String,
}

pub(super) async fn fetch(download: &ObjectDownload, whole: ObjectChecksum) -> Result<Vec<RangeChecksum>> {
    let transport = download.provider.transport();
    let mut request = download.object_request().await?;
    let separator = if request.uri().query().is_some() { '&' } else { '?' };
    *request.uri_mut() = parse_uri(&format!("{}{separator}attributes=", request.uri()))?;
    request.headers_mut().clear();
    request.headers_mut().insert("x-amz-object-attributes", HeaderValue::from_static("ObjectParts"));
    request.headers_mut().insert("x-amz-max-parts", PAGE_PARTS.into());

    let mut parts = Vec::new();
    for _ in 0..PAGES_MAX {
        let response = transport.fetch_at_most(&request, PAGE_BYTES_MAX).await?;
        let (_, document) = response.map_err(|refusal| transport.error(&refusal))?;
        let (page, is_truncated) = blocking(move || parse_page(&document, whole.algorithm)).await?;
        parts.extend(page);
        let Some(last) = parts.last().filter(|_| is_truncated) else { break };
        request.headers_mut().insert("x-amz-part-number-marker", last.number.into());
    }

    let size = download.object.size;
    let unusable = || Error::new(ErrorKind::Protocol, "the listed parts do not add up to the object");
    blocking(move || to_ranges(&parts, &whole, size).ok_or_else(unusable)).await
}

/// Also returns whether more parts follow.
fn parse_page(document: &[u8], algorithm: ChecksumAlgorithm) -> Result<(Vec<ListedPart>, bool)> {
    let mut parts = Vec::new();
    let mut part = ListedPart::default();
    let mut is_truncated = false;
    xml::walk(document, |element| {
        let number = || element.text()?.parse().map_err(|error| Error::caused(ErrorKind::Protocol, "a part", error));
        match element.path {
            [_, "ObjectParts", "Part", "PartNumber"] => part.number = number()?,
            [_, "ObjectParts", "Part", "Size"] => part.size = number()?,
            [_, "ObjectParts", "Part", name] if *name == algorithm.element() => part.checksum = element.text()?,
            [_, "ObjectParts", "Part"] => parts.push(std::mem::take(&mut part)),
            [_, "ObjectParts", "IsTruncated"] => is_truncated = element.text()? == "true",
            _ => (),
        }
        Ok(())
    })?;
    Ok((parts, is_truncated))
}

/// `None` unless the parts add up to the object.
fn to_ranges(parts: &[ListedPart], whole: &ObjectChecksum, size: u64) -> Option<Vec<RangeChecksum>> {
    let mut ranges = Vec::with_capacity(parts.len());
    let mut offset: u64 = 0;
    for part in parts {
        let range = offset..offset.checked_add(part.size)?;
        let checksum = ObjectChecksum::parse(whole.algorithm, &part.checksum)?;
        offset = range.end;
        ranges.push(RangeChecksum { range, checksum, preamble: String::new() });
    }

    let sized: Vec<_> = parts.iter().map(|part| (part.size, part.checksum.as_str())).collect();
    let kinds = [ChecksumType::Composite, ChecksumType::FullObject];
    let mut joined = kinds.into_iter().filter_map(|kind| whole.algorithm.join(kind, &sized));
    (offset == size && joined.any(|it| it.without_parts_count() == whole.without_parts_count())).then_some(ranges)
}
