//! The calls of multipart uploads. The completion commits the extents of the parts, and moves no data.

use super::listings::{KeyEncoding, page_limit};
use super::upload_state::{MultipartUpload, StoredPart, is_id, no_such_upload, read_record, uploads_path};
use super::writes::{check_room, copy_source, stored};
use super::{Gateway, REQUESTS_AT_A_TIME, SignedRequest};
use crate::conditions::{copied_range, etag};
use crate::error::{S3Error, S3Result, if_present};
use crate::names::{BucketName, ObjectKey};
use crate::object_headers::ObjectHeaders;
use crate::payload::is_checksum;
use crate::request::{S3Request, number};
use crate::response::{S3Response, document, empty, xml_time};
use crate::xml::{XmlItem, XmlWriter, malformed};
use futures::future::try_join_all;
use hyper::StatusCode;
use std::collections::BTreeMap;
use torchfs_core::meta::Attr;
use torchfs_core::{Error, ErrorKind, InodeId, PublishOptions, Upload, UploadOptions};
use xxhash_rust::xxh3::xxh3_128;

const PARTS_MAX: u64 = 10_000;

impl Gateway {
    pub(super) async fn create_upload(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let headers = ObjectHeaders::of_request(&request.headers, key.key())?;
        // A key that cannot be written is refused before its parts are sent.
        self.begin_write(key, request).await?;
        let upload = MultipartUpload::create(&self.client, key, &headers).await?;
        let mut xml = XmlWriter::new("InitiateMultipartUploadResult");
        Ok(document(xml.field("Bucket", key.bucket()).field("Key", key.key()).field("UploadId", upload.id)))
    }

    pub(super) async fn upload_part(&self, key: &ObjectKey, request: SignedRequest<'_>) -> S3Result<S3Response> {
        let decoder = request.decoder()?.with_md5()?;
        let (multipart, number, mut upload) = self.begin_part(key, request.head).await?;
        check_room(&upload, decoder.length()).await?;
        let (payload, _reserved) = request.body.receive(decoder, &mut upload, &self.memory).await?;
        let md5 = payload.md5.clone().expect("the decoder has computed it");
        upload
            .publish(multipart.part_path(number, &md5).as_bytes(), PublishOptions::default())
            .await
            .map_err(part_error)?;
        stored(&format!("\"{md5}\""), payload)
    }

    pub(super) async fn copy_part(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let (multipart, number, mut upload) = self.begin_part(key, request).await?;
        let file = self.open_source(&copy_source(request)?, key, request).await?;
        let range = copied_range(request, file.attr().size)?;
        let tag = hash(&format!("{} {range:?}", etag(file.attr())));
        upload.share(vec![(file, range)])?;
        let attr = upload
            .publish(multipart.part_path(number, &tag).as_bytes(), PublishOptions::default())
            .await
            .map_err(part_error)?;
        let mut xml = XmlWriter::new("CopyPartResult");
        Ok(document(xml.field("ETag", format!("\"{tag}\"")).field("LastModified", xml_time(attr.mtime))))
    }

    /// The stripes of a part get the erasure code of the object's directory.
    async fn begin_part<'a>(
        &'a self,
        key: &'a ObjectKey,
        request: &S3Request,
    ) -> S3Result<(MultipartUpload<'a>, u64, Upload)> {
        let number = request.number("partNumber")?.filter(|number| (1..=PARTS_MAX).contains(number));
        let number = number.ok_or_else(|| S3Error::invalid(format!("partNumber must be 1 to {PARTS_MAX}")))?;
        let multipart = MultipartUpload::of(&self.client, key, request)?;
        multipart.open().await?;
        Ok((multipart, number, self.begin_upload(key, UploadOptions::default()).await?))
    }

    pub(super) async fn complete_upload(&self, key: &ObjectKey, request: SignedRequest<'_>) -> S3Result<S3Response> {
        let (head, multipart) = (request.head, MultipartUpload::of(&self.client, key, request.head)?);
        // Here it is the checksum of the object, and verifying it would read all parts again.
        if let Some(name) = head.headers.keys().find(|name| is_checksum(name.as_str()) && *name != "content-md5") {
            return Err(S3Error::unsupported(format!("{name} for a whole multipart upload")));
        }
        let chosen = chosen_parts(&self.receive_items(request, "CompleteMultipartUpload", PARTS_MAX as usize).await?)?;
        let fingerprint = hash(&format!("{:?} {chosen:?}", key.key()));
        let (directory, tag) = match Box::pin(self.join_parts(key, head, &multipart, &chosen, &fingerprint)).await {
            Ok((directory, attr)) => (directory, etag(&attr)),
            // Clients repeat the call, also while the first one is at work.
            Err(error) if error.status.is_client_error() => match multipart.open().await {
                Ok(_) => return Err(error),
                Err(ended) => multipart.earlier_answer(&fingerprint).await?.ok_or(ended)?,
            },
            Err(error) => return Err(error),
        };
        Box::pin(multipart.finish(directory)).await;
        let mut xml = XmlWriter::new("CompleteMultipartUploadResult");
        xml.field("Location", &head.raw_path).field("Bucket", key.bucket());
        Ok(document(xml.field("Key", key.key()).field("ETag", tag)))
    }

    /// Publishes the object. Returns it with the directory of the upload.
    async fn join_parts(
        &self,
        key: &ObjectKey,
        request: &S3Request,
        multipart: &MultipartUpload<'_>,
        chosen: &[(u64, String)],
        fingerprint: &str,
    ) -> S3Result<(InodeId, Attr)> {
        let (directory, headers) = multipart.open().await?;
        let parts = multipart.parts(directory).await?;
        let parts: BTreeMap<_, _> = parts.into_iter().map(|part| ((part.number, part.etag), part.attr.ino)).collect();
        let find = |part: &(u64, String)| {
            let missing = || format!("no part {} with the ETag {} was uploaded", part.0, part.1);
            parts.get(part).copied().ok_or_else(|| S3Error::bad_request("InvalidPart", missing()))
        };
        let inodes = chosen.iter().map(find).collect::<S3Result<Vec<InodeId>>>()?;
        let (mut write, mut ranges) = (self.begin_write(key, request).await?, Vec::new());
        for inodes in inodes.chunks(REQUESTS_AT_A_TIME) {
            for file in Box::pin(self.client.stored_versions(inodes)).await {
                let file = file.map_err(part_error)?;
                let whole = 0..file.attr().size;
                ranges.push((file, whole));
            }
        }
        let size: u64 = ranges.iter().map(|(_, whole)| whole.end).sum();
        if let Some(claimed) = request.header("x-amz-mp-object-size")?
            && number("x-amz-mp-object-size", claimed)? != size
        {
            return Err(S3Error::invalid(format!(
                "x-amz-mp-object-size is {claimed}, and the parts have {size} bytes"
            )));
        }
        write.upload.share(ranges)?;
        write.publication.receipt = Some((directory, fingerprint.to_owned()));
        self.commit(write, &headers).await.map(|attr| (directory, attr)).map_err(|mut error| {
            if error.code == "QuotaExceeded" {
                error.message +=
                    "; parts and object count together for a moment, so a multipart upload needs twice its size";
            }
            error
        })
    }

    pub(super) async fn abort_upload(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let multipart = MultipartUpload::of(&self.client, key, request)?;
        multipart.abort().await?;
        Ok(empty(StatusCode::NO_CONTENT))
    }

    pub(super) async fn list_parts(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let (limit, after) = (page_limit(request, "max-parts")?, request.number("part-number-marker")?.unwrap_or(0));
        let multipart = MultipartUpload::of(&self.client, key, request)?;
        let mut parts = multipart.parts(multipart.open().await?.0).await?;
        parts.retain(|part| part.number > after);
        // The latest content of each number.
        parts.sort_by_key(|part| (part.number, std::cmp::Reverse((part.attr.mtime, part.attr.ino))));
        parts.dedup_by_key(|part| part.number);
        let mut xml = XmlWriter::new("ListPartsResult");
        xml.field("Bucket", key.bucket()).field("Key", key.key()).field("UploadId", &multipart.id);
        xml.field("StorageClass", "STANDARD").field("PartNumberMarker", after).field("MaxParts", limit);
        xml.field("IsTruncated", parts.len() > limit && limit > 0);
        parts.truncate(limit);
        xml.field("NextPartNumberMarker", parts.last().map_or(after, |last| last.number));
        for StoredPart { number, etag, attr } in parts {
            xml.open("Part").field("PartNumber", number).field("LastModified", xml_time(attr.mtime));
            xml.field("ETag", format!("\"{etag}\"")).field("Size", attr.size).close();
        }
        Ok(document(&mut xml))
    }

    pub(super) async fn list_uploads(&self, bucket: &BucketName, request: &S3Request) -> S3Result<S3Response> {
        let text = |name| request.parameter(name).unwrap_or_default();
        if !text("delimiter").is_empty() {
            return Err(S3Error::unsupported("a delimiter in ListMultipartUploads"));
        }
        let (encoding, limit) = (KeyEncoding::of(request)?, page_limit(request, "max-uploads")?);
        let (prefix, key_marker, id_marker) = (text("prefix"), text("key-marker"), text("upload-id-marker"));
        let is_later =
            |key: &str, id: &str| key > key_marker || (key == key_marker && !id_marker.is_empty() && id > id_marker);
        self.find_bucket(bucket).await?;
        let mut uploads = BTreeMap::new();
        let all = if_present(self.client.lstat(uploads_path(bucket)).await)?;
        let mut pages =
            all.map(|all| self.client.namespace().list(all.ino).with_page_entries(REQUESTS_AT_A_TIME as u32));
        while let Some(pages) = &mut pages
            && let Some(mut page) = if_present(pages.next_page().await)?.flatten()
        {
            page.entries.retain(|entry| is_id(&entry.name.to_string()));
            let reads: Vec<_> = page.entries.iter().map(|entry| read_record(&self.client, entry.attr.ino)).collect();
            for (entry, record) in page.entries.iter().zip(try_join_all(reads).await?) {
                let id = entry.name.to_string();
                if let Some((key, _)) = record.filter(|(key, _)| key.starts_with(prefix) && is_later(key, &id)) {
                    uploads.insert((key, id), entry.attr.atime);
                }
                if uploads.len() > limit + 1 {
                    uploads.pop_last();
                }
            }
        }
        let is_truncated = uploads.len() > limit && uploads.pop_last().is_some() && limit > 0;
        let next = uploads.keys().next_back().filter(|_| is_truncated);
        let mut xml = XmlWriter::new("ListMultipartUploadsResult");
        xml.field("Bucket", bucket).field("Prefix", encoding.encode(prefix)).optional("EncodingType", encoding.name());
        xml.field("KeyMarker", encoding.encode(key_marker))
            .field("UploadIdMarker", id_marker)
            .field("MaxUploads", limit);
        xml.field("IsTruncated", is_truncated).optional("NextKeyMarker", next.map(|(key, _)| encoding.encode(key)));
        xml.optional("NextUploadIdMarker", next.map(|(_, id)| id));
        for ((key, id), created) in &uploads {
            xml.open("Upload").field("Key", encoding.encode(key)).field("UploadId", id);
            xml.field("StorageClass", "STANDARD").field("Initiated", xml_time(*created)).close();
        }
        Ok(document(&mut xml))
    }
}

/// The numbers and ETags in the XML of a completion. The checksums beside them were verified with their parts.
fn chosen_parts(items: &[XmlItem]) -> S3Result<Vec<(u64, String)>> {
    let part = |item: &XmlItem| {
        Ok((number("PartNumber", item.field("PartNumber")?.trim())?, item.field("ETag")?.trim().replace('"', "")))
    };
    let parts = items.iter().map(part).collect::<S3Result<Vec<_>>>()?;
    if parts.is_empty() {
        return Err(malformed("an upload needs at least one part"));
    }
    if !parts.is_sorted_by(|one, next| one.0 < next.0) {
        return Err(S3Error::bad_request("InvalidPartOrder", "the numbers of the parts must ascend"));
    }
    Ok(parts)
}

/// The directory of an upload is gone after its completion and its abortion.
fn part_error(error: Error) -> S3Error {
    if error.kind() == ErrorKind::NotFound { no_such_upload() } else { error.into() }
}

fn hash(text: &str) -> String {
    format!("{:032x}", xxh3_128(text.as_bytes()))
}
