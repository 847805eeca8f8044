//! DeleteObject and DeleteObjects. Deleting a missing key succeeds, and `torchfs undelete` restores a deleted one.

use super::{Gateway, REQUESTS_AT_A_TIME, SignedRequest};
use crate::error::{S3Error, S3Result};
use crate::names::{BucketName, ObjectKey};
use crate::request::S3Request;
use crate::response::{S3Response, empty};
use crate::xml::{XmlItem, XmlWriter, malformed};
use futures::FutureExt;
use futures::future::join_all;
use hyper::StatusCode;
use std::collections::BTreeSet;
use torchfs_core::keys::directories::{clear_prefix, delete_directory, prune};
use torchfs_core::keys::writes::delete_file;

const KEYS_MAX: usize = 1000;

/// The memory of one deletion at work, for each byte of the shortest XML that asks for it.
const WORK_BYTES_FACTOR: u64 = 128;

/// The memory of the deletions that one call has at work, and of its list of keys.
const WORK_BYTES_MAX: u64 = 768 << 10;

impl Gateway {
    pub(super) async fn delete_object(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        // Metadata cannot compare a version and remove a name in one step.
        if ["if-match", "if-none-match", "if-unmodified-since"].iter().any(|name| request.headers.contains_key(*name)) {
            return Err(S3Error::unsupported("conditional deletes"));
        }
        self.find_bucket(key.bucket()).await?;
        if self.delete(key).await? {
            clear_prefix(&self.client, key.directories()).await?;
        } else {
            // An earlier attempt may have ended between both steps.
            prune(&self.client, key.parents()).await?;
        }
        Ok(empty(StatusCode::NO_CONTENT))
    }

    pub(super) async fn delete_objects(&self, bucket: &BucketName, request: SignedRequest<'_>) -> S3Result<S3Response> {
        self.find_bucket(bucket).await?;
        let decoder = request.decoder()?;
        let work_bytes = decoder.length().saturating_mul(WORK_BYTES_FACTOR).min(WORK_BYTES_MAX);
        let (mut items, _reserved) =
            self.receive_items(request.body, decoder, ("Delete", KEYS_MAX + 1), work_bytes).await?;
        let is_quiet = items.iter().any(|item| item.name == "Quiet" && item.text.trim().eq_ignore_ascii_case("true"));
        items.retain(|item| item.name == "Object");
        items.iter().try_for_each(|item| item.field("Key").map(drop))?;
        if !(1..=KEYS_MAX).contains(&items.len()) {
            return Err(malformed(format!("Delete must have 1 to {KEYS_MAX} objects")));
        }
        let mut xml = XmlWriter::new("DeleteResult");
        for group in items.chunks(REQUESTS_AT_A_TIME) {
            let keys: Vec<_> = group.iter().map(|item| key_of(bucket, item)).collect();
            for (item, outcome) in group.iter().zip(self.delete_all(&keys).await?) {
                let (key, version) = (item.field("Key")?, item.field("VersionId").ok().filter(|it| !it.is_empty()));
                match outcome {
                    Ok(_) if is_quiet => continue,
                    Ok(_) => xml.open("Deleted").field("Key", key).optional("VersionId", version),
                    Err(error) => {
                        xml.open("Error").field("Key", key).field("Code", error.code).field("Message", error.message)
                    }
                }
                .close();
            }
        }
        self.long_document(&mut xml).await
    }

    /// Looks at each directory once, after the deletions in it.
    async fn delete_all(&self, keys: &[S3Result<ObjectKey>]) -> S3Result<Vec<S3Result<bool>>> {
        let mut deletions = Vec::new();
        for key in keys {
            deletions.push(async move { self.delete(key.as_ref().map_err(S3Error::clone)?).await }.boxed());
        }
        let outcomes = join_all(deletions).await;
        let deleted = keys.iter().zip(&outcomes).filter(|(_, outcome)| **outcome == Ok(true));
        let prefixes: BTreeSet<_> = deleted.flat_map(|(key, _)| key).map(ObjectKey::directories).collect();
        let clearing: Vec<_> = prefixes.into_iter().map(|paths| clear_prefix(&self.client, paths)).collect();
        join_all(clearing).await.into_iter().collect::<Result<(), _>>()?;
        Ok(outcomes)
    }

    /// Returns whether the key has existed.
    async fn delete(&self, key: &ObjectKey) -> S3Result<bool> {
        if key.is_directory() {
            return Ok(Box::pin(delete_directory(&self.client, key.path())).await?);
        }
        Ok(delete_file(&self.client, key.path()).await?)
    }
}

fn key_of(bucket: &BucketName, item: &XmlItem) -> S3Result<ObjectKey> {
    match item
        .fields
        .iter()
        .find(|(name, text)| !matches!((&name[..], &text[..]), ("Key", _) | ("VersionId", "" | "null")))
    {
        Some((name, _)) => Err(S3Error::unsupported(format!("{name} in DeleteObjects"))),
        None => ObjectKey::parse(bucket, item.field("Key")?),
    }
}
