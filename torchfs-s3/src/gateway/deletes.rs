//! DeleteObject and DeleteObjects. Deleting a missing key succeeds, and `torchfs undelete` restores a deleted one.

use super::{Gateway, REQUESTS_AT_A_TIME, SignedRequest};
use crate::directories::{delete_directory, prune_parents};
use crate::error::{S3Error, S3Result, if_present};
use crate::names::{BucketName, ObjectKey};
use crate::request::S3Request;
use crate::response::{S3Response, document, empty};
use crate::xml::{XmlItem, XmlWriter, malformed};
use futures::{FutureExt, StreamExt, stream};
use hyper::StatusCode;
use torchfs_core::ErrorKind;

const KEYS_MAX: usize = 1000;

impl Gateway {
    pub(super) async fn delete_object(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        // Metadata cannot compare a version and remove a name in one step.
        if ["if-match", "if-none-match", "if-unmodified-since"].iter().any(|name| request.headers.contains_key(*name)) {
            return Err(S3Error::unsupported("conditional deletes"));
        }
        self.find_bucket(key.bucket()).await?;
        self.delete(key).await.map(|()| empty(StatusCode::NO_CONTENT))
    }

    pub(super) async fn delete_objects(&self, bucket: &BucketName, request: SignedRequest<'_>) -> S3Result<S3Response> {
        self.find_bucket(bucket).await?;
        let items = self.receive_items(request, "Delete", KEYS_MAX + 1).await?;
        let is_quiet = items.iter().any(|item| item.name == "Quiet" && item.text.trim().eq_ignore_ascii_case("true"));
        let mut deletions = Vec::new();
        for item in items.iter().filter(|item| item.name == "Object") {
            let text = item.field("Key")?;
            let delete = async move { self.delete(&key_of(bucket, item)?).await };
            deletions.push(delete.map(move |outcome| (text, outcome)).boxed());
        }
        if !(1..=KEYS_MAX).contains(&deletions.len()) {
            return Err(malformed(format!("Delete must have 1 to {KEYS_MAX} objects")));
        }
        let (mut outcomes, mut xml) =
            (stream::iter(deletions).buffered(REQUESTS_AT_A_TIME), XmlWriter::new("DeleteResult"));
        while let Some((key, outcome)) = outcomes.next().await {
            match outcome {
                Ok(()) if is_quiet => continue,
                Ok(()) => xml.open("Deleted").field("Key", key),
                Err(error) => {
                    xml.open("Error").field("Key", key).field("Code", error.code).field("Message", error.message)
                }
            }
            .close();
        }
        Ok(document(&mut xml))
    }

    async fn delete(&self, key: &ObjectKey) -> S3Result<()> {
        if key.is_directory() {
            delete_directory(&self.client, key).await?;
        } else {
            match if_present(self.client.unlink(key.path()).await) {
                // The key of a directory ends with `/`, so this one does not exist.
                Err(error) if error.kind() == ErrorKind::IsDirectory => return Ok(()),
                removed => drop(removed?),
            }
        }
        Ok(prune_parents(&self.client, key).await?)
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
