//! The state of multipart uploads, which lives in their bucket so that any gateway can continue with one.
//!
//! An upload is the directory `.torchfs-uploads/ID`, and a part a file in it whose name has its number and its ETag. So a late
//! retry cannot replace the part that a client has chosen. The object is published with a receipt in `ID`, so only one
//! completion or abortion succeeds. Its answer then moves to an attribute of the directory `answers`, so that completed
//! uploads take no part of a quota. Once that is full, it becomes `ID.done`.

use super::{Gateway, REQUESTS_AT_A_TIME};
use crate::checksum::{ChecksumAlgorithm, ChecksumType, ObjectChecksum, type_of_upload};
use crate::digests::{ObjectDigests, PARTS_MAX, is_id};
use crate::error::{S3Error, S3Result, if_present};
use crate::names::{BucketName, ObjectKey};
use crate::request::{PATH_ENCODED, S3Request, percent_decoded};
use futures::TryStreamExt;
use percent_encoding::utf8_percent_encode;
use std::time::{Duration, SystemTime};
use torchfs_core::keys::ATTEMPTS_MAX;
use torchfs_core::keys::digests::StoredDigests;
use torchfs_core::keys::headers::ObjectHeaders;
use torchfs_core::keys::object::read_attribute;
use torchfs_core::{Client, Error, ErrorKind, InodeId, PublishOptions, ReceiptState, RemotePath, Result, Upload};
use torchfs_protocol::meta::publish::MULTIPART_NAME;
use torchfs_protocol::meta::{Attr, DirEntry, FileKind, MetaOp, Name, Timestamp, XattrMode, XattrName};
use torchfs_protocol::settings::{BATCH_OPS_MAX, XATTR_BYTES_MAX};
use xxhash_rust::xxh3::xxh3_128;

/// An [`UploadRecord`].
const RECORD_ATTRIBUTE: &str = "user.s3.upload";

/// What release 0.4 has in place of a receipt.
const ANSWER_ATTRIBUTE: &str = "user.s3.answer";

const ANSWERS_NAME: &str = "answers";

const DONE_SUFFIX: &str = ".done";

/// How long a completion can be repeated.
const ANSWER_KEPT: Duration = Duration::from_secs(3600);

const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// An upload of one key, which need not exist.
pub(super) struct MultipartUpload<'a> {
    client: &'a Client,
    pub key: &'a ObjectKey,
    pub id: String,
    path: String,
}

/// The file of a part.
pub(super) struct StoredPart {
    pub number: u64,
    /// Its ETag without quotes.
    pub tag: String,
    pub attr: Attr,
    pub checksum: Option<ObjectChecksum>,
}

pub(super) fn uploads_path(bucket: &BucketName) -> String {
    format!("{bucket}/{MULTIPART_NAME}")
}

/// What the beginning of an upload has said about its object.
pub(super) struct UploadRecord {
    pub key: String,
    pub headers: ObjectHeaders,
    pub scheme: Option<(ChecksumAlgorithm, ChecksumType)>,
}

impl UploadRecord {
    /// That of the upload in a directory, unless it has ended.
    pub async fn read(client: &Client, directory: InodeId) -> Result<Option<Self>> {
        let record = client.namespace().xattr(directory, XattrName::new(RECORD_ATTRIBUTE)?);
        let Some((record, ReceiptState::Open)) = if_present(tokio::try_join!(record, client.receipt(directory)))?
        else {
            return Ok(None);
        };
        let (first, headers) = ObjectHeaders::decode(&record, "");
        let scheme = String::from_utf8_lossy(&record).lines().find_map(|line| {
            let (algorithm, kind) = line.strip_prefix("checksum:")?.split_once(' ')?;
            let algorithm = ChecksumAlgorithm::named(algorithm)?;
            Some((algorithm, type_of_upload(algorithm, Some(kind)).ok()?))
        });
        let key = first.strip_prefix("1 ").and_then(|key| percent_decoded(key).ok());
        Ok(key.map(|key| UploadRecord { key, headers, scheme }))
    }

    fn encode(&self) -> Vec<u8> {
        let mut text = self.headers.encode(&format!("1 {}", utf8_percent_encode(&self.key, PATH_ENCODED)));
        if let Some((algorithm, kind)) = self.scheme {
            text.extend(format!("checksum:{} {}\n", algorithm.name(), kind.name()).bytes());
        }
        text
    }
}

impl<'a> MultipartUpload<'a> {
    /// The upload that a request names.
    pub fn of(client: &'a Client, key: &'a ObjectKey, request: &S3Request) -> S3Result<Self> {
        let id = request.parameter("uploadId").filter(|id| is_id(id)).ok_or_else(no_such_upload)?;
        Ok(MultipartUpload::with_id(client, key, id.to_owned()))
    }

    fn with_id(client: &'a Client, key: &'a ObjectKey, id: String) -> Self {
        MultipartUpload { client, key, path: format!("{}/{id}", uploads_path(key.bucket())), id }
    }

    /// Ids sort by time, as ListMultipartUploads needs them.
    pub async fn create(client: &'a Client, key: &'a ObjectKey, record: &UploadRecord) -> Result<Self> {
        let millis = Timestamp::from(SystemTime::now()).as_nanos() as u128 / 1_000_000;
        let upload =
            MultipartUpload::with_id(client, key, format!("{:032x}", millis << 80 | rand::random::<u128>() >> 48));
        let all = uploads_path(key.bucket());
        // The directory of all uploads goes with the last one.
        for _ in 0..ATTEMPTS_MAX {
            match client.mkdir(&all).await {
                Err(error) if error.kind() != ErrorKind::Exists => return Err(error),
                _ => {}
            }
            let Some(directory) = if_present(client.mkdir(&upload.path).await)? else { continue };
            let name = XattrName::new(RECORD_ATTRIBUTE)?;
            let set_record = client.namespace().set_xattr(directory.ino, name, record.encode(), XattrMode::Either);
            tokio::try_join!(set_record, client.set_retention(&all, Some(Duration::ZERO)))?;
            return Ok(upload);
        }
        Err(Error::new(ErrorKind::Conflict, format!("other clients keep removing {all}")))
    }

    /// Checks that it exists and belongs to its key. Returns its directory, and its record.
    pub async fn open(&self) -> S3Result<(InodeId, UploadRecord)> {
        let directory = if_present(self.client.lstat(&self.path).await)?.ok_or_else(no_such_upload)?.ino;
        let record = UploadRecord::read(self.client, directory).await?.filter(|record| record.key == self.key.key());
        Ok((directory, record.ok_or_else(no_such_upload)?))
    }

    pub fn part_path(&self, number: u64, etag: &str) -> String {
        format!("{}/{number:05}-{etag}", self.path)
    }

    pub async fn publish_part(&self, number: u64, mut upload: Upload, digests: &ObjectDigests) -> S3Result<Attr> {
        let mut options = PublishOptions::default();
        if digests.checksum.is_some() {
            options.attributes.push(digests.attribute()?);
        }
        upload.publish(self.part_path(number, &digests.tag).as_bytes(), options).await.map_err(part_error)
    }

    /// The first parts after a number that pass a filter. Of several contents of one number, it takes the latest.
    pub async fn parts(
        &self,
        directory: InodeId,
        after: u64,
        limit: usize,
        filter: &(dyn Fn(&StoredPart) -> bool + Sync),
    ) -> S3Result<Vec<StoredPart>> {
        let part = |entry: DirEntry| {
            let (number, tag) = std::str::from_utf8(entry.name.as_bytes()).ok()?.split_once('-')?;
            Some(StoredPart { number: number.parse().ok()?, tag: tag.to_owned(), attr: entry.attr, checksum: None })
        };
        let start = Name::new(format!("{:05}", after.min(PARTS_MAX as u64) + 1))?;
        let pages = self.client.namespace().list(directory).after(Some(start));
        let mut entries = pages.with_page_entries((limit + 1).clamp(16, 1024) as u32).entries();
        let mut parts = Vec::<StoredPart>::new();
        while let Some(entry) = entries.try_next().await.map_err(part_error)? {
            let (Some(part), is_full) = (part(entry).filter(filter), parts.len() == limit) else { continue };
            match parts.last_mut().filter(|last| last.number == part.number) {
                Some(last) if (last.attr.mtime, last.attr.ino) < (part.attr.mtime, part.attr.ino) => *last = part,
                Some(_) => {}
                None if is_full => break,
                None => parts.push(part),
            }
        }
        let files = parts.iter().map(|part| &part.attr).collect();
        let mut digests = StoredDigests::read_all(self.client, files).await?;
        parts.iter_mut().for_each(|part| {
            part.checksum = digests.remove(&part.attr.ino).map(ObjectDigests::from).and_then(|it| it.checksum)
        });
        Ok(parts)
    }

    /// Removes a completed upload. Its receipt goes only after the answer is kept elsewhere.
    pub async fn finish(&self, directory: InodeId, fingerprint: &str, digests: &ObjectDigests) {
        let removal = async {
            // First, because that makes room in a full quota.
            if_present(remove_parts(self.client, directory).await)?;
            self.keep_answer(format!("{fingerprint} {}", digests.encode())).await?;
            if_present(self.client.purge(&self.path).await)
        };
        if let Err(error) = removal.await {
            tracing::warn!("the upload of {} stays until it expires: {error}", self.key.path().escape_debug());
        }
    }

    fn answer_attribute(&self) -> String {
        format!("user.{}", self.id)
    }

    async fn keep_answer(&self, answer: String) -> Result<()> {
        let path = format!("{}/{ANSWERS_NAME}", uploads_path(self.key.bucket()));
        let attempt = async || {
            let answers = match if_present(self.client.lstat(&path).await)? {
                Some(attr) => attr,
                None => self.client.mkdir(&path).await?,
            };
            if answers.kind != FileKind::Directory {
                return Err(Error::new(ErrorKind::NotDirectory, format!("{path} is not a directory")));
            }
            let name = XattrName::new(self.answer_attribute())?;
            self.client.namespace().set_xattr(answers.ino, name, answer.clone().into(), XattrMode::Either).await?;
            // Other completions may still add theirs. An old directory would expire as an idle upload.
            let age = Timestamp::from(SystemTime::now()).since(answers.mtime);
            if answers.xattr_bytes as usize > XATTR_BYTES_MAX / 2 || age > ANSWER_KEPT {
                if_present(self.client.rename(&path, format!("{}{DONE_SUFFIX}", self.path)).await)?;
            }
            Ok(())
        };
        match attempt().await {
            // Another gateway has made or removed the directory.
            Err(error) if matches!(error.kind(), ErrorKind::Exists | ErrorKind::NotFound) => attempt().await,
            kept => kept,
        }
    }

    /// What an earlier completion with this fingerprint has answered, and the upload's directory if that is left.
    pub async fn earlier_answer(&self, fingerprint: &str) -> Result<Option<(Option<InodeId>, ObjectDigests)>> {
        let (client, all) = (self.client, uploads_path(self.key.bucket()));
        let decode = |answer: &[u8]| ObjectDigests::decode(answer.strip_prefix(fingerprint.as_bytes())?.trim_ascii());
        if let Some(Attr { ino, .. }) = if_present(client.lstat(&self.path).await)?
            && let Some(ReceiptState::Published(file, label)) = if_present(client.receipt(ino).await)?
        {
            let digests = decode(label.as_bytes()).unwrap_or_else(|| ObjectDigests::of_version(file));
            return Ok(label.starts_with(fingerprint).then_some((Some(ino), digests)));
        }
        if let Some(done) = if_present(client.lstat(format!("{}{DONE_SUFFIX}", self.path)).await)?
            && let Some(answer) = read_attribute(client, &done, ANSWER_ATTRIBUTE).await?
        {
            let tag = String::from_utf8_lossy(&answer).strip_prefix(fingerprint).map(|it| it.trim().replace('"', ""));
            return Ok(tag.map(|tag| (None, ObjectDigests { tag, checksum: None })));
        }
        // The present directory comes first, because it may get an earlier name during the listing.
        let mut directories = Vec::from_iter(if_present(client.lstat(format!("{all}/{ANSWERS_NAME}")).await)?);
        let Some(all) = if_present(client.lstat(&all).await)? else { return Ok(None) };
        let mut pages = client.namespace().list(all.ino).with_page_entries(REQUESTS_AT_A_TIME as u32);
        loop {
            let found = client.namespace().xattrs_of_all(&directories, &self.answer_attribute()).await?;
            if let Some((_, answer)) = found.into_values().flat_map(|(_, answers)| answers).next() {
                return Ok(decode(&answer).map(|digests| (None, digests)));
            }
            let Some(page) = if_present(pages.next_page().await)?.flatten() else { return Ok(None) };
            let done = page.entries.into_iter().filter(|entry| has_answers(&entry.name.to_string()));
            directories = done.map(|entry| entry.attr).collect();
        }
    }

    pub async fn abort(&self) -> S3Result<()> {
        let directory = self.open().await?.0;
        if if_present(self.client.cancel_receipt(directory).await)? != Some(ReceiptState::Cancelled) {
            return Err(no_such_upload());
        }
        if_present(self.client.purge(&self.path).await)?;
        Ok(remove_if_empty(self.client, self.key.bucket()).await?)
    }
}

fn has_answers(name: &str) -> bool {
    name == ANSWERS_NAME || name.strip_suffix(DONE_SUFFIX).is_some_and(is_id)
}

/// The directory of an upload is gone after its completion and its abortion.
pub(super) fn part_error(error: Error) -> S3Error {
    if error.kind() == ErrorKind::NotFound { no_such_upload() } else { error.into() }
}

pub(super) fn hash(text: &str) -> String {
    format!("{:032x}", xxh3_128(text.as_bytes()))
}

fn no_such_upload() -> S3Error {
    S3Error::not_found("NoSuchUpload", "this key has no such upload: it may be completed, aborted or expired")
}

async fn remove_parts(client: &Client, directory: InodeId) -> Result<()> {
    let mut pages = client.namespace().list(directory).with_page_entries(BATCH_OPS_MAX as u32);
    while let Some(page) = pages.next_page().await?.filter(|page| !page.entries.is_empty()) {
        let unlink = |entry: DirEntry| MetaOp::Unlink { parent: directory, name: entry.name };
        for removed in client.namespace().batch(page.entries.into_iter().map(unlink).collect()).await? {
            if_present(removed)?;
        }
    }
    Ok(())
}

async fn remove_if_empty(client: &Client, bucket: &BucketName) -> Result<()> {
    match if_present(client.rmdir(uploads_path(bucket)).await) {
        Err(error) if error.kind() != ErrorKind::NotEmpty => Err(error),
        _ => Ok(()),
    }
}

impl Gateway {
    pub async fn expire_uploads_forever(&self) -> ! {
        loop {
            if let Err(error) = Box::pin(self.expire_uploads(SystemTime::now().into())).await {
                tracing::warn!("cannot remove expired uploads: {error}");
            }
            tokio::time::sleep(EXPIRY_INTERVAL).await;
        }
    }

    pub async fn expire_uploads(&self, now: Timestamp) -> Result<()> {
        for (bucket, _) in self.buckets().await? {
            match Box::pin(self.expire_uploads_in(&bucket, now)).await {
                // A gateway that may write there does it.
                Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ReadOnly) => {}
                expired => drop(if_present(expired)?),
            }
        }
        Ok(())
    }

    async fn expire_uploads_in(&self, bucket: &BucketName, now: Timestamp) -> Result<()> {
        self.client.expire_staged(&RemotePath::new(bucket.path().as_bytes()), now).await?;
        let all = uploads_path(bucket);
        let mut entries = self.client.namespace().list(self.client.lstat(&all).await?.ino).entries();
        while let Some(entry) = entries.try_next().await? {
            let name = String::from_utf8_lossy(entry.name.as_bytes());
            if has_answers(&name) && now.since(entry.attr.ctime) > ANSWER_KEPT {
                if_present(self.client.purge(format!("{all}/{name}")).await)?;
            }
        }
        remove_if_empty(&self.client, bucket).await
    }
}
