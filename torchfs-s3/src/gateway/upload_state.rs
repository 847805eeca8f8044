//! The state of multipart uploads, which lives in their bucket so that any gateway can go on with one.
//!
//! An upload is the directory `.torchfs-uploads/ID`, and a part a file in it whose name has its number and its ETag. So a late
//! retry cannot replace the part that a client has chosen. The object is published with a receipt in `ID`, so only one
//! completion or abortion succeeds. A completed upload becomes the empty directory `ID.done`.

use super::Gateway;
use crate::conditions::etag_of;
use crate::directories::ATTEMPTS_MAX;
use crate::error::{S3Error, S3Result, if_present};
use crate::names::{BucketName, ObjectKey};
use crate::object_headers::ObjectHeaders;
use crate::request::{PATH_ENCODED, S3Request, percent_decoded};
use futures::TryStreamExt;
use percent_encoding::utf8_percent_encode;
use std::convert::Infallible;
use std::time::{Duration, SystemTime};
use torchfs_core::meta::publish::MULTIPART_NAME;
use torchfs_core::meta::{Attr, DirEntry, MetaOp, Timestamp, XattrMode, XattrName};
use torchfs_core::settings::BATCH_OPS_MAX;
use torchfs_core::{Client, Error, ErrorKind, InodeId, ReceiptState, RemotePath, Result};

/// The key and the headers of an upload.
const RECORD_ATTRIBUTE: &str = "user.s3.upload";

/// What release 0.4 has in place of a receipt.
const ANSWER_ATTRIBUTE: &str = "user.s3.answer";

const DONE_SUFFIX: &str = ".done";

/// How long a completion can be repeated.
const ANSWER_KEPT: Duration = Duration::from_secs(3600);

const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// An upload of one key, which need not exist.
pub(super) struct MultipartUpload<'a> {
    client: &'a Client,
    key: &'a ObjectKey,
    pub id: String,
    path: String,
}

/// The file of a part.
pub(super) struct StoredPart {
    pub number: u64,
    /// Without quotes.
    pub etag: String,
    pub attr: Attr,
}

pub(super) fn uploads_path(bucket: &BucketName) -> String {
    format!("{bucket}/{MULTIPART_NAME}")
}

/// Whether a text has the form of an upload's id and of a part's ETag.
pub(super) fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The key and the headers of the upload in a directory, unless it has ended.
pub(super) async fn read_record(client: &Client, directory: InodeId) -> Result<Option<(String, ObjectHeaders)>> {
    let record = client.namespace().xattr(directory, XattrName::new(RECORD_ATTRIBUTE)?);
    let Some((record, ReceiptState::Open)) = if_present(tokio::try_join!(record, client.receipt(directory)))? else {
        return Ok(None);
    };
    let (first, headers) = ObjectHeaders::decode(&record, "");
    Ok(first.strip_prefix("1 ").and_then(|key| percent_decoded(key).ok()).map(|key| (key, headers)))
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
    pub async fn create(client: &'a Client, key: &'a ObjectKey, headers: &ObjectHeaders) -> Result<Self> {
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
            let record = headers.encode(&format!("1 {}", utf8_percent_encode(key.key(), PATH_ENCODED)));
            let name = XattrName::new(RECORD_ATTRIBUTE)?;
            let set_record = client.namespace().set_xattr(directory.ino, name, record, XattrMode::Either);
            tokio::try_join!(set_record, client.set_retention(&all, Some(Duration::ZERO)))?;
            return Ok(upload);
        }
        Err(Error::new(ErrorKind::Conflict, format!("other clients keep removing {all}")))
    }

    /// Checks that it exists and belongs to its key. Returns its directory, and the headers of the object.
    pub async fn open(&self) -> S3Result<(InodeId, ObjectHeaders)> {
        let directory = if_present(self.client.lstat(&self.path).await)?.ok_or_else(no_such_upload)?.ino;
        let record = read_record(self.client, directory).await?.filter(|(key, _)| key == self.key.key());
        Ok((directory, record.ok_or_else(no_such_upload)?.1))
    }

    pub fn part_path(&self, number: u64, etag: &str) -> String {
        format!("{}/{number:05}-{etag}", self.path)
    }

    /// Sorted by number and ETag. A number that was sent with several contents has several.
    pub async fn parts(&self, directory: InodeId) -> S3Result<Vec<StoredPart>> {
        let part = |entry: DirEntry| {
            let (number, etag) = std::str::from_utf8(entry.name.as_bytes()).ok()?.split_once('-')?;
            Some(StoredPart { number: number.parse().ok()?, etag: etag.to_owned(), attr: entry.attr })
        };
        let entries: Result<Vec<DirEntry>> = self.client.namespace().list(directory).entries().try_collect().await;
        Ok(if_present(entries)?.ok_or_else(no_such_upload)?.into_iter().filter_map(part).collect())
    }

    /// Removes the parts of a completed upload.
    pub async fn finish(&self, directory: InodeId) {
        let removal = async {
            if_present(self.client.rename(&self.path, format!("{}{DONE_SUFFIX}", self.path)).await)?;
            if_present(remove_parts(self.client, directory).await)
        };
        if let Err(error) = removal.await {
            tracing::warn!("the parts of {} stay until they expire: {error}", self.key.path().escape_debug());
        }
    }

    /// Its directory, and the ETag that an earlier completion with this fingerprint has made.
    pub async fn earlier_answer(&self, fingerprint: &str) -> Result<Option<(InodeId, String)>> {
        for suffix in ["", DONE_SUFFIX] {
            let Some(Attr { ino, .. }) = if_present(self.client.lstat(format!("{}{suffix}", self.path)).await)? else {
                continue;
            };
            if let Some(ReceiptState::Published(file, label)) = if_present(self.client.receipt(ino).await)? {
                return Ok((label == fingerprint).then(|| (ino, etag_of(file))));
            }
            let answer = if_present(self.client.namespace().xattr(ino, XattrName::new(ANSWER_ATTRIBUTE)?).await)?;
            let answer = String::from_utf8(answer.unwrap_or_default()).unwrap_or_default();
            return Ok(answer.strip_prefix(fingerprint).map(|etag| (ino, etag.trim_start().to_owned())));
        }
        Ok(None)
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

pub(super) fn no_such_upload() -> S3Error {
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
    pub async fn expire_uploads_forever(&self) -> Infallible {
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
            if name.strip_suffix(DONE_SUFFIX).is_some_and(is_id) && now.since(entry.attr.mtime) > ANSWER_KEPT {
                if_present(self.client.purge(format!("{all}/{name}")).await)?;
            }
        }
        remove_if_empty(&self.client, bucket).await
    }
}
