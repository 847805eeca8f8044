//! PutObject and CopyObject, and the commit that they share with multipart uploads.
//!
//! Nothing is changed before the whole content has passed its checks, and the answer follows the durable commit.

use super::{ENTRY_MEMORY_BYTES, Gateway, SignedRequest, keeps_changing};
use crate::checksum::{ChecksumAlgorithm, ChecksumType, TYPE_HEADER, set_checksum_header};
use crate::conditions::{WriteCondition, check_read, has_etag};
use crate::digests::{ObjectDigests, ObjectPart, PARTS_MAX, part_attributes};
use crate::error::{S3Error, S3Result, if_present};
use crate::memory::{BodyReservation, MemoryPurpose};
use crate::names::ObjectKey;
use crate::object::ObjectVersion;
use crate::payload::VerifiedPayload;
use crate::request::S3Request;
use crate::response::{S3Response, document, empty, set_header, xml_time};
use crate::signature::hex;
use crate::xml::XmlWriter;
use hyper::StatusCode;
use std::ops::Range;
use torchfs_core::content::FileContent;
use torchfs_core::keys::ATTEMPTS_MAX;
use torchfs_core::keys::directories::put_directory;
use torchfs_core::keys::headers::ObjectHeaders;
use torchfs_core::keys::writes::{begin_upload, publish, refuse_same_file};
use torchfs_core::{
    Error, ErrorKind, ExistingFile, FileKey, InodeId, PublishCondition, PublishOptions, Upload, UploadOptions,
};
use torchfs_protocol::meta::Attr;

/// Larger bodies are compared with the quotas and the free space before they are sent.
const ROOM_CHECK_BYTES_MIN: u64 = 8 << 20;

/// A copy takes the memory of one entry for so much content.
const EXTENT_BYTES: u64 = 4 << 20;

/// The next version of an object.
pub(super) struct ObjectWrite<'a> {
    pub upload: Upload,
    key: &'a ObjectKey,
    condition: WriteCondition<'a>,
    publication: PublishOptions,
    digests: Option<ObjectDigests>,
}

/// The version that a copy reads.
pub(super) struct CopiedObject {
    pub object: ObjectVersion,
    pub file: FileContent,
    _reserved: BodyReservation,
}

impl ObjectWrite<'_> {
    pub fn describe(&mut self, digests: ObjectDigests, parts: &[ObjectPart]) -> S3Result<()> {
        self.publication.attributes = part_attributes(parts)?;
        self.publication.attributes.push(digests.attribute()?);
        self.digests = Some(digests);
        Ok(())
    }

    /// Lets the commit leave a receipt in a directory, with a fingerprint and the digests so far.
    pub fn record_in(&mut self, directory: InodeId, fingerprint: &str) {
        let digests = self.digests.as_ref().map(ObjectDigests::encode).unwrap_or_default();
        self.publication.receipt = Some((directory, format!("{fingerprint} {digests}")));
    }
}

impl Gateway {
    pub(super) async fn put_object(&self, key: &ObjectKey, request: SignedRequest<'_>) -> S3Result<S3Response> {
        let headers = request.head.object_headers(key.key())?;
        let decoder = request.content_decoder()?.for_storing(None);
        let (payload, digests) = if key.is_directory() && decoder.length() == 0 {
            let payload = request.body.receive_whole(decoder).await?.1;
            let digests = payload.digests();
            Box::pin(self.write_directory(key, request.head, &headers, &digests)).await?;
            (payload, digests)
        } else {
            let mut write = self.begin_write(key, request.head).await?;
            check_room(&write.upload, decoder.stated_length()).await?;
            let (payload, _reserved) = request.body.receive(decoder, &mut write.upload, &self.memory).await?;
            write.describe(payload.digests(), &[])?;
            (payload, self.commit(write, &headers).await?.1)
        };
        let mut response = stored(&digests, &payload)?;
        if !payload.checksums.is_empty() {
            set_header(&mut response, TYPE_HEADER, ChecksumType::FullObject.name())?;
        }
        Ok(response)
    }

    pub(super) async fn copy_object(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let (source, algorithm) = (copy_source(request)?, request.checksum_algorithm()?);
        let new_headers = match request.header("x-amz-metadata-directive")? {
            Some("REPLACE") => Some(request.object_headers(key.key())?),
            None | Some("COPY") => None,
            Some(_) => return Err(S3Error::invalid("x-amz-metadata-directive must be COPY or REPLACE")),
        };
        let (attr, digests) = if source.is_directory() && key.is_directory() {
            let object = self.find_object(&source).await?;
            check_read(request, "x-amz-copy-source-", &object)?;
            let of_nothing = || ObjectDigests { tag: hex(&ChecksumAlgorithm::Md5.digest(&[])), checksum: None };
            let (headers, digests) = (new_headers.unwrap_or(object.headers), object.digests.unwrap_or_else(of_nothing));
            (self.write_directory(key, request, &headers, &digests).await?, digests)
        } else {
            let mut write = self.begin_write(key, request).await?;
            let copied = self.open_source(&source, key, request).await?;
            let (object, whole) = (&copied.object, 0..copied.object.attr.size);
            let digests = self.digests_of_copy(&source, object, whole.clone(), algorithm).await?;
            if let Some(digests) = digests.or_else(|| object.digests.clone()) {
                let parts = digests.read_parts(&self.client, &object.attr, 0..PARTS_MAX).await?;
                write.describe(digests, &parts)?;
            }
            write.upload.share(vec![(copied.file, whole)])?;
            self.commit(write, new_headers.as_ref().unwrap_or(&object.headers)).await?
        };
        let mut xml = XmlWriter::new("CopyObjectResult");
        xml.field("ETag", digests.etag()).field("LastModified", xml_time(attr.mtime));
        Ok(document(xml.checksum_with_type(digests.checksum.as_ref())))
    }

    /// The MD5 and the checksum of a copied range, if they are stored. It is read only for a checksum that is wanted.
    pub(super) async fn digests_of_copy(
        &self,
        source: &ObjectKey,
        object: &ObjectVersion,
        range: Range<u64>,
        wanted: Option<ChecksumAlgorithm>,
    ) -> S3Result<Option<ObjectDigests>> {
        let stored = object.digests.clone().filter(|it| range == (0..object.attr.size) && it.parts_count().is_none());
        match wanted {
            Some(algorithm) if stored.as_ref().and_then(|it| Some(it.checksum.as_ref()?.algorithm)) != wanted => {
                self.compute_digests(source.path(), &object.attr, range, algorithm).await.map(Some)
            }
            _ => Ok(stored),
        }
    }

    /// The present version of a copy's source, if it meets the conditions. A lazy file is filled.
    pub(super) async fn open_source(
        &self,
        source: &ObjectKey,
        target: &ObjectKey,
        request: &S3Request,
    ) -> S3Result<CopiedObject> {
        if source.is_directory() {
            return Err(S3Error::invalid("a key that ends with '/' can be copied only to such a key"));
        }
        let first = self.find_object(source).await?;
        refuse_same_file(&self.client, source.path(), target.path()).await?;
        let parts = first.digests.as_ref().and_then(ObjectDigests::parts_count).unwrap_or(0);
        let entries = (first.attr.size / EXTENT_BYTES).max(parts as u64);
        let _reserved = self.memory.reserve(MemoryPurpose::Change, entries * ENTRY_MEMORY_BYTES).await?;
        for _ in 0..ATTEMPTS_MAX {
            let ino = self.find_inode(source).await?.ino;
            let Some(file) = if_present(Box::pin(self.client.stored_versions(&[ino])).await.remove(0))? else {
                continue;
            };
            if let Some(object) = ObjectVersion::read(&self.client, file.attr(), source.key()).await? {
                check_read(request, "x-amz-copy-source-", &object)?;
                return Ok(CopiedObject { object, file, _reserved });
            }
        }
        Err(keeps_changing(source.path()))
    }

    async fn write_directory(
        &self,
        key: &ObjectKey,
        request: &S3Request,
        headers: &ObjectHeaders,
        digests: &ObjectDigests,
    ) -> S3Result<Attr> {
        self.find_bucket(key.bucket()).await?;
        let attributes = [headers.attributes(key.key(), 0)?, vec![digests.attribute()?]].concat();
        match WriteCondition::of(request)? {
            WriteCondition::Matches(list) if !has_etag(list, &self.find_object(key).await?) => {
                Err(S3Error::precondition_failed("If-Match"))
            }
            WriteCondition::Absent if self.find_object(key).await.is_ok() => {
                Err(S3Error::precondition_failed("If-None-Match"))
            }
            WriteCondition::Differs(list) if self.find_if_present(key).await?.is_some_and(|it| has_etag(list, &it)) => {
                Err(S3Error::precondition_failed("If-None-Match"))
            }
            _ => Ok(put_directory(&self.client, key.path(), &attributes).await?),
        }
    }

    async fn find_if_present(&self, key: &ObjectKey) -> S3Result<Option<ObjectVersion>> {
        match Box::pin(self.find_object(key)).await {
            Err(error) if error.code == "NoSuchKey" => Ok(None),
            found => found.map(Some),
        }
    }

    /// Refuses what the commit would refuse now.
    pub(super) async fn begin_write<'a>(
        &self,
        key: &'a ObjectKey,
        request: &'a S3Request,
    ) -> S3Result<ObjectWrite<'a>> {
        if key.is_directory() {
            return Err(S3Error::invalid("a key that ends with '/' is a directory, and cannot have content"));
        }
        self.find_bucket(key.bucket()).await?;
        let (condition, mut options) = (WriteCondition::of(request)?, UploadOptions::default());
        let mut publication = PublishOptions::default();
        match condition {
            WriteCondition::Always => {}
            WriteCondition::Absent => options.existing = ExistingFile::Refuse,
            WriteCondition::Matches(list) => {
                let object = self.find_object(key).await?;
                if !has_etag(list, &object) {
                    return Err(S3Error::precondition_failed("If-Match"));
                }
                publication.condition = unchanged(&object.attr);
            }
            WriteCondition::Differs(list) => match self.find_if_present(key).await? {
                Some(object) if has_etag(list, &object) => return Err(S3Error::precondition_failed("If-None-Match")),
                Some(object) => publication.condition = unchanged(&object.attr),
                None => options.existing = ExistingFile::Refuse,
            },
        }
        let upload =
            begin_upload(&self.client, key.path(), options).await.map_err(|error| write_error(condition, error))?;
        Ok(ObjectWrite { upload, key, condition, publication, digests: None })
    }

    /// Returns the file, and what a read of it will tell.
    pub(super) async fn commit(
        &self,
        mut write: ObjectWrite<'_>,
        headers: &ObjectHeaders,
    ) -> S3Result<(Attr, ObjectDigests)> {
        let key = write.key;
        write.publication.attributes.extend(headers.attributes(key.key(), write.upload.size())?);
        let published = publish(&self.client, &mut write.upload, key.path(), write.publication).await;
        if published.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotDirectory) {
            self.find_bucket(key.bucket()).await?;
        }
        let attr = published.map_err(|error| write_error(write.condition, error))?;
        let file = FileKey { ino: attr.ino, version: attr.version };
        Ok((attr, write.digests.unwrap_or_else(|| ObjectDigests::of_version(file))))
    }
}

fn unchanged(attr: &Attr) -> PublishCondition {
    PublishCondition::Unchanged(FileKey { ino: attr.ino, version: attr.version })
}

fn write_error(condition: WriteCondition<'_>, error: Error) -> S3Error {
    match (error.kind(), condition) {
        (ErrorKind::Exists, WriteCondition::Absent) => S3Error::precondition_failed("If-None-Match"),
        (ErrorKind::Exists, WriteCondition::Matches(_)) => S3Error::precondition_failed("If-Match"),
        // The condition may hold for the new state too.
        (ErrorKind::Exists | ErrorKind::NotFound, WriteCondition::Differs(_)) => {
            let message = "the object has changed since If-None-Match was checked: repeat the request";
            S3Error::new(StatusCode::CONFLICT, "ConditionalRequestConflict", message)
        }
        _ => error.into(),
    }
}

pub(super) fn copy_source(request: &S3Request) -> S3Result<ObjectKey> {
    ObjectKey::parse_copy_source(request.header("x-amz-copy-source")?.unwrap_or_default())
}

pub(super) async fn check_room(upload: &Upload, bytes: Option<u64>) -> S3Result<()> {
    match bytes {
        Some(bytes) if bytes > ROOM_CHECK_BYTES_MIN => Ok(upload.check_room(bytes).await?),
        _ => Ok(()),
    }
}

/// The answer to a put of an object or a part.
pub(super) fn stored(digests: &ObjectDigests, payload: &VerifiedPayload) -> S3Result<S3Response> {
    let mut response = empty(StatusCode::OK);
    set_header(&mut response, "etag", digests.etag())?;
    payload.checksums.iter().try_for_each(|checksum| set_checksum_header(&mut response, checksum))?;
    Ok(response)
}
