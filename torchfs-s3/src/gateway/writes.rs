//! PutObject and CopyObject, and the commit that they share with multipart uploads.
//!
//! Nothing is changed before the whole content has passed its checks, and the answer follows the durable commit.

use super::{Gateway, SignedRequest};
use crate::conditions::{WriteCondition, check_read, etag, has_etag};
use crate::directories::{ATTEMPTS_MAX, make_parents, prune_parents, put_directory, unreachable_key};
use crate::error::{S3Error, S3Result, if_present};
use crate::names::ObjectKey;
use crate::object_headers::ObjectHeaders;
use crate::payload::VerifiedPayload;
use crate::request::S3Request;
use crate::response::{S3Response, document, empty, set_header, xml_time};
use crate::xml::XmlWriter;
use hyper::StatusCode;
use torchfs_core::content::FileContent;
use torchfs_core::meta::Attr;
use torchfs_core::{
    Error, ErrorKind, ExistingFile, FileKey, LinkHandling, PublishCondition, PublishOptions, Upload, UploadOptions,
};

/// Larger bodies are compared with the quotas and the free space before they are sent.
const ROOM_CHECK_BYTES_MIN: u64 = 8 << 20;

/// The next version of an object.
pub(super) struct ObjectWrite<'a> {
    pub upload: Upload,
    key: &'a ObjectKey,
    condition: WriteCondition<'a>,
    pub publication: PublishOptions,
}

impl Gateway {
    pub(super) async fn put_object(&self, key: &ObjectKey, request: SignedRequest<'_>) -> S3Result<S3Response> {
        let (headers, decoder) = (ObjectHeaders::of_request(&request.head.headers, key.key())?, request.decoder()?);
        if key.is_directory() {
            if decoder.length() > 0 {
                return Err(S3Error::invalid("a key that ends with '/' is a directory, and cannot have content"));
            }
            request.body.receive_document(decoder, &self.memory).await?;
            let mut response = empty(StatusCode::OK);
            let attr = self.write_directory(key, request.head).await?;
            return set_header(&mut response, "etag", etag(&attr)).map(|()| response);
        }
        let mut write = self.begin_write(key, request.head).await?;
        check_room(&write.upload, decoder.length()).await?;
        let (payload, _reserved) = request.body.receive(decoder, &mut write.upload, &self.memory).await?;
        stored(&etag(&self.commit(write, &headers).await?), payload)
    }

    pub(super) async fn copy_object(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let source = copy_source(request)?;
        let attr = if source.is_directory() && key.is_directory() {
            self.find_object(&source).await?;
            self.write_directory(key, request).await?
        } else {
            let mut write = self.begin_write(key, request).await?;
            let file = self.open_source(&source, key, request).await?;
            let headers = match request.header("x-amz-metadata-directive")? {
                Some("REPLACE") => ObjectHeaders::of_request(&request.headers, key.key())?,
                None | Some("COPY") => {
                    let attribute = ObjectHeaders::read_attribute(&self.client, file.attr()).await?;
                    ObjectHeaders::of_version(&attribute, file.attr(), source.key())
                }
                Some(_) => return Err(S3Error::invalid("x-amz-metadata-directive must be COPY or REPLACE")),
            };
            let whole = 0..file.attr().size;
            write.upload.share(vec![(file, whole)])?;
            self.commit(write, &headers).await?
        };
        let mut xml = XmlWriter::new("CopyObjectResult");
        Ok(document(xml.field("ETag", etag(&attr)).field("LastModified", xml_time(attr.mtime))))
    }

    /// The present version of a copy's source, if it meets the conditions. A lazy file is filled.
    pub(super) async fn open_source(
        &self,
        source: &ObjectKey,
        target: &ObjectKey,
        request: &S3Request,
    ) -> S3Result<FileContent> {
        if source.is_directory() {
            return Err(S3Error::invalid("a key that ends with '/' can be copied only to such a key"));
        }
        let ino = self.find_object(source).await?.ino;
        // A move is a copy and a deletion, which would remove the only name of the content.
        let entry = async |key: &ObjectKey| {
            let resolved = if_present(self.client.namespace().resolve(key.path().as_bytes()).await)?;
            S3Result::Ok(resolved.map(|resolved| (resolved.parent, resolved.name)))
        };
        if source.path() != target.path() && entry(source).await? == entry(target).await? {
            return Err(S3Error::invalid("both keys lead to one file, through a symbolic link"));
        }
        let file = Box::pin(self.client.stored_versions(&[ino])).await.remove(0)?;
        check_read(request, "x-amz-copy-source-", file.attr())?;
        Ok(file)
    }

    async fn write_directory(&self, key: &ObjectKey, request: &S3Request) -> S3Result<Attr> {
        self.find_bucket(key.bucket()).await?;
        match WriteCondition::of(request)? {
            WriteCondition::Matches(_) => Err(S3Error::unsupported("If-Match on a key that ends with '/'")),
            WriteCondition::Absent if self.find_object(key).await.is_ok() => {
                Err(S3Error::precondition_failed("If-None-Match"))
            }
            _ => put_directory(&self.client, key).await,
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
                let attr = self.find_object(key).await?;
                if !has_etag(list, &attr) {
                    return Err(S3Error::precondition_failed("If-Match"));
                }
                publication.condition = PublishCondition::Unchanged(FileKey { ino: attr.ino, version: attr.version });
            }
        }
        let upload = self.begin_upload(key, options).await.map_err(|error| write_error(condition, error))?;
        Ok(ObjectWrite { upload, key, condition, publication })
    }

    /// Permits missing directories, and makes none. A deletion may remove one while it is looked at.
    pub(super) async fn begin_upload(&self, key: &ObjectKey, mut options: UploadOptions) -> Result<Upload, Error> {
        (options.makes_parents, options.links) = (true, LinkHandling::Replace);
        for _ in 1..ATTEMPTS_MAX {
            match self.client.upload(key.path(), options).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                begun => return begun,
            }
        }
        self.client.upload(key.path(), options).await
    }

    pub(super) async fn commit(&self, mut write: ObjectWrite<'_>, headers: &ObjectHeaders) -> S3Result<Attr> {
        let (key, mut has_made_parents) = (write.key, false);
        let mut failure = unreachable_key(key);
        write.publication.attributes = headers.attributes(key.key(), write.upload.size())?;
        let may_create = !matches!(write.condition, WriteCondition::Matches(_));
        for _ in 0..ATTEMPTS_MAX {
            let error = match write.upload.publish(key.path().as_bytes(), write.publication.clone()).await {
                Ok(attr) => return Ok(attr),
                Err(error) if error.kind() == ErrorKind::NotFound && may_create => {
                    self.find_bucket(key.bucket()).await?;
                    has_made_parents = true;
                    match make_parents(&self.client, key).await {
                        Err(error) if error.kind() != ErrorKind::NotFound => error,
                        _ => continue,
                    }
                }
                Err(error) => error,
            };
            failure = write_error(write.condition, error);
            break;
        }
        if has_made_parents && let Err(error) = prune_parents(&self.client, key).await {
            tracing::debug!("the directories of a failed write stay: {error}");
        }
        Err(failure)
    }
}

fn write_error(condition: WriteCondition<'_>, error: Error) -> S3Error {
    match (error.kind(), condition) {
        (ErrorKind::Exists, WriteCondition::Absent) => S3Error::precondition_failed("If-None-Match"),
        (ErrorKind::Exists, WriteCondition::Matches(_)) => S3Error::precondition_failed("If-Match"),
        _ => error.into(),
    }
}

pub(super) fn copy_source(request: &S3Request) -> S3Result<ObjectKey> {
    ObjectKey::parse_copy_source(request.header("x-amz-copy-source")?.unwrap_or_default())
}

pub(super) async fn check_room(upload: &Upload, bytes: u64) -> S3Result<()> {
    if bytes > ROOM_CHECK_BYTES_MIN { Ok(upload.check_room(bytes).await?) } else { Ok(()) }
}

/// The answer to a put of an object or a part.
pub(super) fn stored(etag: &str, payload: VerifiedPayload) -> S3Result<S3Response> {
    let mut response = empty(StatusCode::OK);
    set_header(&mut response, "etag", etag)?;
    payload.checksums.iter().try_for_each(|(name, value)| set_header(&mut response, name, value))?;
    Ok(response)
}
