//! GetObject, HeadObject and GetObjectAttributes. An answer is about one version, whatever is committed meanwhile.

use super::listings::PAGE_ENTRIES_MAX;
use super::{Gateway, keeps_changing};
use crate::checksum::{ChecksumAlgorithm, ObjectChecksum, TYPE_HEADER, set_checksum_header};
use crate::conditions::{check_read, requested_range};
use crate::digests::{ObjectDigests, ObjectPart, PARTS_MAX};
use crate::error::{S3Error, S3Result};
use crate::memory::MemoryPurpose;
use crate::names::ObjectKey;
use crate::object::ObjectVersion;
use crate::request::{S3Request, number};
use crate::response::{S3Response, empty, header_time, set_header};
use crate::signature::hex;
use crate::xml::XmlWriter;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::{Method, StatusCode};
use std::ops::Range;
use std::sync::Arc;
use torchfs_core::keys::ATTEMPTS_MAX;
use torchfs_core::keys::headers::STANDARD_NAMES;
use torchfs_core::{FileSnapshot, RangeStreamOptions, Result};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::Attr;
use torchfs_protocol::metrics;
use torchfs_protocol::settings::SHARD_BYTES_MAX;

/// What a download waits for: half of it is fetched while the other half is sent.
const RESERVED_BYTES_MIN: u64 = 512 << 10;

/// The window that a large download tries to get at least. That of the client grows only with the nodes that it has met.
const WINDOW_BYTES: u64 = 32 << 20;

impl Gateway {
    pub(super) async fn get_object(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let (object, file) = if request.method == Method::GET && !key.is_directory() {
            self.open_object(key).await?
        } else {
            (self.find_object(key).await?, None)
        };
        let (mut response, size) = (empty(StatusCode::OK), object.attr.size);
        set_header(&mut response, "etag", object.etag())?;
        set_header(&mut response, "last-modified", header_time(object.attr.mtime))?;
        match check_read(request, "", &object) {
            Err(error) if error.status == StatusCode::NOT_MODIFIED => {
                *response.status_mut() = error.status;
                return Ok(response);
            }
            checked => checked?,
        }
        let of_whole = object.digests.as_ref().and_then(|digests| digests.checksum.as_ref());
        let (range, checksum) = match request.number("partNumber")? {
            Some(_) if request.headers.contains_key("range") => {
                return Err(S3Error::bad_request("InvalidRequest", "a request cannot name both a part and a range"));
            }
            Some(number) => {
                let (part, count) = self.find_part(&object, number).await?;
                if object.etag().contains('-') {
                    set_header(&mut response, "x-amz-mp-parts-count", count)?;
                }
                (Some(part.range), part.checksum)
            }
            None => requested_range(request, &object)?.map_or((None, of_whole.cloned()), |range| (Some(range), None)),
        };
        if let (Some(checksum), Some(of_whole)) = (checksum, of_whole)
            && request.header("x-amz-checksum-mode")?.is_some_and(|mode| mode.eq_ignore_ascii_case("enabled"))
        {
            set_checksum_header(&mut response, &checksum)?;
            set_header(&mut response, TYPE_HEADER, of_whole.kind().name())?;
        }
        if let Some(Range { start, end }) = range.clone().filter(|range| !range.is_empty()) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            set_header(&mut response, "content-range", format!("bytes {start}-{}/{size}", end - 1))?;
        }
        let range = range.unwrap_or(0..size);
        set_header(&mut response, "content-length", range.end - range.start)?;
        set_header(&mut response, "accept-ranges", "bytes")?;
        response.headers_mut().extend(object.headers.0);
        for (name, value) in request.query.iter().filter_map(|(name, it)| Some((name.strip_prefix("response-")?, it))) {
            if STANDARD_NAMES.contains(&name) {
                set_header(&mut response, name, value)?;
            }
        }
        if let Some(file) = file.filter(|_| !range.is_empty()) {
            let mut parts = self.read_range(file, range).await?;
            // The first bytes are read before the head is sent, so that most failures get a status.
            let first = stream::iter(parts.try_next().await?).map(Ok);
            let rest = parts.inspect_err(|error| tracing::warn!("a download was aborted: {error}"));
            let counted = first.chain(rest).inspect_ok(|bytes| metrics::S3_SENT_BYTES.increment(bytes.len() as u64));
            *response.body_mut() = StreamBody::new(counted.map_ok(Frame::data)).boxed_unsync();
        }
        Ok(response)
    }

    /// An empty file is not opened.
    async fn open_object(&self, key: &ObjectKey) -> S3Result<(ObjectVersion, Option<FileSnapshot>)> {
        for _ in 0..ATTEMPTS_MAX {
            let found = self.find_inode(key).await?;
            let open =
                async { if found.size > 0 { self.client.open_snapshot(key.path()).await.map(Some) } else { Ok(None) } };
            let (file, mut object) =
                tokio::try_join!(Box::pin(open), ObjectVersion::read(&self.client, &found, key.key()))?;
            // Another file may have got the name.
            if let Some(file) =
                file.as_ref().filter(|file| object.as_ref().is_none_or(|it| !it.is_version_of(file.attr())))
            {
                object = ObjectVersion::read(&self.client, file.attr(), key.key()).await?;
            }
            if let Some(object) = object {
                return Ok((object, file));
            }
        }
        Err(keeps_changing(key.path()))
    }

    /// A part, and the number of all. An object that no multipart upload has made is one part.
    async fn find_part(&self, object: &ObjectVersion, number: u64) -> S3Result<(ObjectPart, usize)> {
        let (index, digests) = (part_number(Some(number))? as usize - 1, object.digests.as_ref());
        let (part, count) = match digests.and_then(|digests| Some((digests, digests.parts_count()?))) {
            Some((digests, count)) => {
                let _reserved = self.reserve_listing(count.min(PAGE_ENTRIES_MAX as usize) / 8, 0).await?;
                (digests.read_parts(&self.client, &object.attr, index..index + 1).await?.pop(), count)
            }
            None => {
                let checksum = digests.and_then(|digests| digests.checksum.clone());
                ((index == 0).then_some(ObjectPart { range: 0..object.attr.size, checksum }), 1)
            }
        };
        let message = format!("the last part of the object is part {count}");
        Ok((part.ok_or_else(|| S3Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidPartNumber", message))?, count))
    }

    pub(super) async fn get_attributes(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let lists = request.headers.get_all("x-amz-object-attributes").iter().flat_map(|list| list.to_str());
        let wanted: Vec<_> = lists.flat_map(|list| list.split(',')).map(str::trim).collect();
        let known = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];
        if wanted.is_empty() || wanted.iter().any(|name| !known.contains(name)) {
            return Err(S3Error::invalid(format!("x-amz-object-attributes must list some of {}", known.join(", "))));
        }
        let object = self.find_object(key).await?;
        check_read(request, "", &object)?;
        let digests_for = |name| object.digests.as_ref().filter(|_| wanted.contains(&name));
        let mut xml = XmlWriter::new("GetObjectAttributesResponse");
        xml.optional("ETag", wanted.contains(&"ETag").then(|| object.etag().replace('"', "")));
        xml.optional("StorageClass", wanted.contains(&"StorageClass").then_some("STANDARD"));
        xml.optional("ObjectSize", wanted.contains(&"ObjectSize").then_some(object.attr.size));
        if let Some(checksum) = digests_for("Checksum").and_then(|digests| digests.checksum.as_ref()) {
            xml.open("Checksum").field(checksum.algorithm.element(), checksum.without_parts_count());
            xml.field("ChecksumType", checksum.kind().name()).close();
        }
        let count = digests_for("ObjectParts").and_then(ObjectDigests::parts_count);
        let _reserved = self.reserve_listing(count.unwrap_or(0).min(PAGE_ENTRIES_MAX as usize), 0).await?;
        if let (Some(digests), Some(count)) = (&object.digests, count) {
            let header = |name| request.header(name)?.map(|text| number(name, text)).transpose();
            let after = header("x-amz-part-number-marker")?.unwrap_or(0).min(PARTS_MAX as u64) as usize;
            let limit = header("x-amz-max-parts")?.unwrap_or(PAGE_ENTRIES_MAX).min(PAGE_ENTRIES_MAX) as usize;
            let parts = digests.read_parts(&self.client, &object.attr, after..after + limit).await?;
            xml.open("ObjectParts")
                .field("PartsCount", count)
                .field("PartNumberMarker", after)
                .field("MaxParts", limit);
            xml.field("NextPartNumberMarker", after + parts.len())
                .field("IsTruncated", after + limit < count && limit > 0);
            for (number, ObjectPart { range, checksum }) in (after + 1..).zip(parts) {
                xml.open("Part").field("PartNumber", number).field("Size", range.end - range.start);
                xml.checksum(checksum.as_ref()).close();
            }
        }
        let mut response = self.long_document(&mut xml).await?;
        set_header(&mut response, "last-modified", header_time(object.attr.mtime)).map(|()| response)
    }

    /// Reads a range of the file at a path, which must still have the version `attr`.
    pub(super) async fn compute_digests(
        &self,
        path: &str,
        attr: &Attr,
        range: Range<u64>,
        algorithm: ChecksumAlgorithm,
    ) -> S3Result<ObjectDigests> {
        let file = Box::pin(self.client.open_snapshot(path)).await?;
        if (file.attr().ino, file.attr().version) != (attr.ino, attr.version) {
            return Err(keeps_changing(path));
        }
        let mut hashers = [ChecksumAlgorithm::Md5, algorithm].map(ChecksumAlgorithm::hasher);
        let mut parts = if range.is_empty() { stream::empty().boxed() } else { self.read_range(file, range).await? };
        while let Some(bytes) = parts.try_next().await? {
            let hash = move || {
                hashers.iter_mut().for_each(|hasher| hasher.update(&bytes));
                Ok(hashers)
            };
            hashers = blocking(hash).await?;
        }
        let [md5, checksum] = hashers.map(|hasher| hasher.finish());
        Ok(ObjectDigests { tag: hex(&md5), checksum: Some(ObjectChecksum::new(algorithm, &checksum)) })
    }

    async fn read_range(&self, file: FileSnapshot, range: Range<u64>) -> S3Result<BoxStream<'static, Result<Bytes>>> {
        let (length, shard_bytes) = (range.end - range.start, SHARD_BYTES_MAX as u64);
        let mut reserved = self.memory.reserve(MemoryPurpose::Download(length), length.min(RESERVED_BYTES_MIN)).await?;
        reserved.grow_towards(length.min(self.client.content().window_bytes().max(WINDOW_BYTES) + shard_bytes));
        // The part that is being sent has left the window.
        let bytes = reserved.bytes();
        let window_bytes = if bytes >= length { bytes + shard_bytes } else { bytes - shard_bytes.min(bytes / 2) };
        let options = RangeStreamOptions { is_exact: false, window_bytes: Some(window_bytes) };
        let reserved = Arc::new(reserved);
        Ok(file.stream_range(range, options).map_ok(move |bytes| reserved.attach(bytes)).boxed())
    }
}

/// Checks the parameter `partNumber`.
pub(super) fn part_number(given: Option<u64>) -> S3Result<u64> {
    let number = given.filter(|number| (1..=PARTS_MAX as u64).contains(number));
    number.ok_or_else(|| S3Error::invalid(format!("partNumber must be 1 to {PARTS_MAX}")))
}
