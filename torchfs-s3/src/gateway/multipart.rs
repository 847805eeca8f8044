//! The calls that begin, fill, list and abort multipart uploads.

use super::listings::{KeyEncoding, page_limit};
use super::reads::part_number;
use super::upload_state::{MultipartUpload, StoredPart, UploadRecord, hash, uploads_path};
use super::writes::{check_room, copy_source, stored};
use super::{Gateway, REQUESTS_AT_A_TIME, SignedRequest};
use crate::checksum::{ALGORITHM_HEADER, ChecksumAlgorithm, ChecksumType, TYPE_HEADER, type_of_upload};
use crate::conditions::copied_range;
use crate::digests::{ObjectDigests, is_id};
use crate::error::{S3Result, if_present};
use crate::names::{BucketName, ObjectKey};
use crate::request::S3Request;
use crate::response::{S3Response, document, empty, set_header, xml_time};
use crate::xml::XmlWriter;
use futures::future::try_join_all;
use hyper::StatusCode;
use std::collections::BTreeMap;
use torchfs_core::keys::walk::KeyQuery;
use torchfs_core::keys::writes::begin_upload;
use torchfs_core::{Upload, UploadOptions};

impl Gateway {
    pub(super) async fn create_upload(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let headers = request.object_headers(key.key())?;
        let kind = request.header(TYPE_HEADER)?.filter(|kind| !kind.is_empty());
        let scheme =
            request.checksum_algorithm()?.map(|it| type_of_upload(it, kind).map(|kind| (it, kind))).transpose()?;
        // A key that cannot be written is refused before its parts are sent.
        self.begin_write(key, request).await?;
        let record = UploadRecord { key: key.key().to_owned(), headers, scheme };
        let upload = MultipartUpload::create(&self.client, key, &record).await?;
        let mut xml = XmlWriter::new("InitiateMultipartUploadResult");
        let mut response =
            document(xml.field("Bucket", key.bucket()).field("Key", key.key()).field("UploadId", upload.id));
        if let Some((algorithm, kind)) = scheme {
            set_header(&mut response, ALGORITHM_HEADER, algorithm.name())?;
            set_header(&mut response, TYPE_HEADER, kind.name())?;
        }
        Ok(response)
    }

    pub(super) async fn upload_part(&self, key: &ObjectKey, request: SignedRequest<'_>) -> S3Result<S3Response> {
        let decoder = request.content_decoder()?;
        let number = part_number(request.head.number("partNumber")?)?;
        let (multipart, algorithm, mut upload) = self.begin_part(key, request.head).await?;
        check_room(&upload, decoder.stated_length()).await?;
        let (payload, _reserved) =
            request.body.receive(decoder.for_storing(algorithm), &mut upload, &self.memory).await?;
        let digests = payload.digests();
        multipart.publish_part(number, upload, &digests).await?;
        stored(&digests, &payload)
    }

    pub(super) async fn copy_part(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let (source, number) = (copy_source(request)?, part_number(request.number("partNumber")?)?);
        let (multipart, algorithm, mut upload) = self.begin_part(key, request).await?;
        let copied = self.open_source(&source, key, request).await?;
        let range = copied_range(request, copied.object.attr.size)?;
        let digests = match self.digests_of_copy(&source, &copied.object, range.clone(), algorithm).await? {
            Some(ObjectDigests { tag, checksum }) => ObjectDigests { tag, checksum: algorithm.and(checksum) },
            None => ObjectDigests { tag: hash(&format!("{} {range:?}", copied.object.etag())), checksum: None },
        };
        upload.share(vec![(copied.file, range)])?;
        let attr = multipart.publish_part(number, upload, &digests).await?;
        let mut xml = XmlWriter::new("CopyPartResult");
        xml.field("ETag", digests.etag()).field("LastModified", xml_time(attr.mtime));
        Ok(document(xml.checksum(digests.checksum.as_ref())))
    }

    /// Also returns the checksum that each part needs. The stripes get the erasure code of the object's directory.
    async fn begin_part<'a>(
        &'a self,
        key: &'a ObjectKey,
        request: &S3Request,
    ) -> S3Result<(MultipartUpload<'a>, Option<ChecksumAlgorithm>, Upload)> {
        let multipart = MultipartUpload::of(&self.client, key, request)?;
        let algorithm = multipart.open().await?.1.scheme.map(|(algorithm, _)| algorithm);
        Ok((multipart, algorithm, begin_upload(&self.client, key.path(), UploadOptions::default()).await?))
    }

    pub(super) async fn abort_upload(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let multipart = MultipartUpload::of(&self.client, key, request)?;
        multipart.abort().await?;
        Ok(empty(StatusCode::NO_CONTENT))
    }

    pub(super) async fn list_parts(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let (limit, after) = (page_limit(request, "max-parts")?, request.number("part-number-marker")?.unwrap_or(0));
        let multipart = MultipartUpload::of(&self.client, key, request)?;
        let (directory, record) = multipart.open().await?;
        let _reserved = self.reserve_listing(limit, 0).await?;
        let mut parts = multipart.parts(directory, after, limit + 1, &|_| true).await?;
        let mut xml = XmlWriter::new("ListPartsResult");
        xml.field("Bucket", key.bucket()).field("Key", key.key()).field("UploadId", &multipart.id);
        describe_upload(&mut xml, record.scheme).field("PartNumberMarker", after).field("MaxParts", limit);
        xml.field("IsTruncated", parts.len() > limit && limit > 0);
        parts.truncate(limit);
        xml.field("NextPartNumberMarker", parts.last().map_or(after, |last| last.number));
        for StoredPart { number, tag, attr, checksum } in parts {
            xml.open("Part").field("PartNumber", number).field("LastModified", xml_time(attr.mtime));
            xml.field("ETag", format!("\"{tag}\"")).field("Size", attr.size).checksum(checksum.as_ref()).close();
        }
        self.long_document(&mut xml).await
    }

    pub(super) async fn list_uploads(&self, bucket: &BucketName, request: &S3Request) -> S3Result<S3Response> {
        let text = |name| request.parameter(name).unwrap_or_default();
        let (encoding, limit) = (KeyEncoding::of(request)?, page_limit(request, "max-uploads")?);
        let (prefix, key_marker, id_marker) = (text("prefix"), text("key-marker"), text("upload-id-marker"));
        let is_later =
            |key: &str, id: &str| key > key_marker || (key == key_marker && !id_marker.is_empty() && id > id_marker);
        self.find_bucket(bucket).await?;
        let _reserved = self.reserve_listing(limit.max(REQUESTS_AT_A_TIME), prefix.len()).await?;
        let query = KeyQuery { prefix, delimiter: text("delimiter"), after: key_marker, limit };
        // By key and id. A common prefix has no id.
        let mut uploads = BTreeMap::new();
        let all = if_present(self.client.lstat(uploads_path(bucket)).await)?;
        let mut pages =
            all.map(|all| self.client.namespace().list(all.ino).with_page_entries(REQUESTS_AT_A_TIME as u32));
        while let Some(pages) = &mut pages
            && let Some(mut page) = if_present(pages.next_page().await)?.flatten()
        {
            page.entries.retain(|entry| is_id(&entry.name.to_string()));
            let reads: Vec<_> =
                page.entries.iter().map(|entry| UploadRecord::read(&self.client, entry.attr.ino)).collect();
            for (entry, record) in page.entries.iter().zip(try_join_all(reads).await?) {
                let Some(record) = record.filter(|record| record.key.starts_with(prefix)) else { continue };
                let (key, id) = match query.common_prefix(&record.key) {
                    Some(common) => (common.to_owned(), String::new()),
                    None => (record.key, entry.name.to_string()),
                };
                if is_later(&key, &id) {
                    uploads.insert((key, id), (entry.attr.atime, record.scheme));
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
        xml.optional("Delimiter", Some(encoding.encode(query.delimiter)).filter(|delimiter| !delimiter.is_empty()));
        for ((key, id), (created, scheme)) in uploads.iter().filter(|((_, id), _)| !id.is_empty()) {
            xml.open("Upload").field("Key", encoding.encode(key)).field("UploadId", id);
            describe_upload(&mut xml, *scheme).field("Initiated", xml_time(*created)).close();
        }
        for (common, _) in uploads.keys().filter(|(_, id)| id.is_empty()) {
            xml.open("CommonPrefixes").field("Prefix", encoding.encode(common)).close();
        }
        self.long_document(&mut xml).await
    }
}

fn describe_upload(xml: &mut XmlWriter, scheme: Option<(ChecksumAlgorithm, ChecksumType)>) -> &mut XmlWriter {
    xml.owner("Initiator").owner("Owner").field("StorageClass", "STANDARD");
    xml.optional("ChecksumAlgorithm", scheme.map(|(algorithm, _)| algorithm.name()));
    xml.optional("ChecksumType", scheme.map(|(_, kind)| kind.name()))
}
