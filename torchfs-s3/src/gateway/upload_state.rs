//! The state of multipart uploads, which lives in their bucket so that any gateway can go on with one.
//!
//! An upload is the directory `.torchfs-uploads/ID`, and a part a file in it whose name has its number and its ETag. So a late
//! retry cannot replace the part that a client has chosen. A completed upload is the empty directory `ID.done`.

use super::Gateway;
use crate::directories::ATTEMPTS_MAX;
use crate::error::{S3Error, S3Result, if_present};
use crate::names::{BucketName, ObjectKey, UPLOADS_NAME};
use crate::object_headers::ObjectHeaders;
use crate::request::{PATH_ENCODED, S3Request, percent_decoded};
use futures::TryStreamExt;
use percent_encoding::utf8_percent_encode;
use std::convert::Infallible;
use std::time::{Duration, SystemTime};
use torchfs_core::meta::{Attr, DirEntry, MetaOp, Timestamp, XattrMode, XattrName};
use torchfs_core::settings::BATCH_OPS_MAX;
use torchfs_core::{Client, Error, ErrorKind, InodeId, Result};

/// The key and the headers of an upload.
const RECORD_ATTRIBUTE: &str = "user.s3.upload";

/// The answer to its completion, for a client that repeats it.
const ANSWER_ATTRIBUTE: &str = "user.s3.answer";

/// Set while a request completes or aborts the upload, with a number. That of a dead request stays, so that its
/// successors compete for the next one.
const TURN_ATTRIBUTE_PREFIX: &str = "user.s3.turn.";

/// After pauses of this sum, the request that has the turn counts as cancelled, or its gateway as dead. Time without an
/// answer of metadata does not count, because that request waits for it too.
const TURN_MAX: Duration = Duration::from_secs(20);
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(100);

const DONE_SUFFIX: &str = ".done";

/// How long an upload stays after its last part, and the answer after the completion.
const IDLE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
const ANSWER_KEPT: Duration = Duration::from_secs(3600);

const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);

/// An upload of one key, which need not exist.
pub(super) struct MultipartUpload<'a> {
    client: &'a Client,
    key: &'a ObjectKey,
    pub id: String,
    path: String,
}

/// The right to end an upload.
pub(super) struct UploadTurn {
    pub directory: InodeId,
    /// Those of the object.
    pub headers: ObjectHeaders,
    attribute: XattrName,
}

/// The file of a part.
pub(super) struct StoredPart {
    pub number: u64,
    /// Without quotes.
    pub etag: String,
    pub attr: Attr,
}

pub(super) fn uploads_path(bucket: &BucketName) -> String {
    format!("{bucket}/{UPLOADS_NAME}")
}

/// Whether a text has the form of an upload's id and of a part's ETag.
pub(super) fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The key and the headers of the upload in a directory.
pub(super) async fn read_record(client: &Client, directory: InodeId) -> Result<Option<(String, ObjectHeaders)>> {
    let record = if_present(client.namespace().xattr(directory, XattrName::new(RECORD_ATTRIBUTE)?).await)?;
    let record = record.unwrap_or_default();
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

    /// [`MultipartUpload::open`] for the one request that may end the upload. Others wait for its result.
    pub async fn take_turn(&self) -> S3Result<UploadTurn> {
        let mut paused = Duration::ZERO;
        loop {
            let (directory, headers) = self.open().await?;
            let attribute =
                XattrName::new(format!("{TURN_ATTRIBUTE_PREFIX}{}", paused.as_secs() / TURN_MAX.as_secs()))?;
            let take = self.client.namespace().set_xattr(directory, attribute.clone(), Vec::new(), XattrMode::Create);
            match if_present(take.await) {
                Err(error) if error.kind() == ErrorKind::Exists => tokio::time::sleep(TURN_POLL_INTERVAL).await,
                taken => {
                    return taken?.map(|()| UploadTurn { directory, headers, attribute }).ok_or_else(no_such_upload);
                }
            }
            paused += TURN_POLL_INTERVAL;
        }
    }

    /// Call this if the upload goes on.
    pub async fn return_turn(&self, turn: UploadTurn) {
        if let Err(error) = if_present(self.client.namespace().remove_xattr(turn.directory, turn.attribute).await) {
            tracing::debug!("the next completion of {} waits: {error}", self.path.escape_debug());
        }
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

    /// Keeps the ETag of the object for a request with the same `fingerprint`, and removes the parts.
    pub async fn finish(&self, directory: InodeId, fingerprint: &str, etag: &str) -> Result<()> {
        let (name, answer) = (XattrName::new(ANSWER_ATTRIBUTE)?, format!("{fingerprint} {etag}"));
        self.client.namespace().set_xattr(directory, name, answer.into(), XattrMode::Either).await?;
        self.client.rename(&self.path, format!("{}{DONE_SUFFIX}", self.path)).await?;
        remove_parts(self.client, directory).await
    }

    /// The ETag that an earlier completion with this fingerprint has answered.
    pub async fn earlier_answer(&self, fingerprint: &str) -> Result<Option<String>> {
        let Some(done) = if_present(self.client.lstat(format!("{}{DONE_SUFFIX}", self.path)).await)? else {
            return Ok(None);
        };
        let answer = if_present(self.client.namespace().xattr(done.ino, XattrName::new(ANSWER_ATTRIBUTE)?).await)?;
        let answer = String::from_utf8(answer.unwrap_or_default()).unwrap_or_default();
        Ok(answer.split_once(' ').filter(|(earlier, _)| *earlier == fingerprint).map(|(_, etag)| etag.to_owned()))
    }

    pub async fn abort(&self) -> Result<()> {
        if_present(self.client.purge(&self.path).await)?;
        remove_if_empty(self.client, self.key.bucket()).await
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
        let all = uploads_path(bucket);
        let mut entries = self.client.namespace().list(self.client.lstat(&all).await?.ino).entries();
        while let Some(entry) = entries.try_next().await? {
            let name = String::from_utf8_lossy(entry.name.as_bytes());
            let (id, kept) = name.strip_suffix(DONE_SUFFIX).map_or((&*name, IDLE_MAX), |id| (id, ANSWER_KEPT));
            if is_id(id) && now.since(entry.attr.mtime) > kept {
                if_present(self.client.purge(format!("{all}/{name}")).await)?;
            }
        }
        remove_if_empty(&self.client, bucket).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::HeaderMap;
    use std::pin::pin;
    use std::sync::Arc;
    use tokio::time::{advance, timeout};
    use torchfs_core::shard::memory::MemoryStores;
    use torchfs_meta::state::StandaloneMetaStore;

    async fn with_taken_turn(test: impl AsyncFnOnce(&MultipartUpload<'_>)) {
        let (meta, stores) = (Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
        let client = Client::builder().build_with(meta, stores).await.expect("builds");
        client.mkdir("/b").await.expect("creates");
        let key = ObjectKey::parse(&BucketName::parse("b").expect("parses"), "k").expect("parses");
        let headers = ObjectHeaders::of_request(&HeaderMap::new(), "k").expect("are valid");
        let upload = MultipartUpload::create(&client, &key, &headers).await.expect("creates");
        upload.take_turn().await.expect("is free");
        test(&upload).await;
    }

    #[tokio::test(start_paused = true)]
    async fn one_request_inherits_the_turn_of_a_dead_gateway() {
        with_taken_turn(async |upload| {
            let wait = || timeout(TURN_MAX * 3 / 2, upload.take_turn());
            let (one, other) = tokio::join!(wait(), wait());
            assert_eq!([one, other].into_iter().flatten().flatten().count(), 1);
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_does_not_end_a_turn() {
        with_taken_turn(async |upload| {
            let mut waiter = pin!(upload.take_turn());
            assert!(timeout(TURN_MAX / 4, &mut waiter).await.is_err());
            advance(TURN_MAX * 3).await;
            assert!(timeout(TURN_MAX / 4, &mut waiter).await.is_err());
        })
        .await;
    }
}
