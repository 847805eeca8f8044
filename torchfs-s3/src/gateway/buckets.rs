//! The calls about buckets, which are the directories in the gateway's root.

use super::Gateway;
use crate::call::BucketCall;
use crate::error::{S3Error, S3Result, if_present};
use crate::names::BucketName;
use crate::request::S3Request;
use crate::response::{S3Response, document, empty, set_header, xml_time};
use crate::xml::XmlWriter;
use futures::TryStreamExt;
use hyper::StatusCode;
use torchfs_core::meta::publish::is_staging_name;
use torchfs_core::meta::{Attr, FileKind};
use torchfs_core::{ErrorKind, InodeId, Result};

/// Buckets in one answer. S3 has the same limit.
const BUCKETS_MAX: u64 = 10_000;

impl Gateway {
    pub(super) async fn list_buckets(&self, request: &S3Request) -> S3Result<S3Response> {
        let limit = request.number("max-buckets")?.unwrap_or(BUCKETS_MAX).clamp(1, BUCKETS_MAX) as usize;
        let [prefix, after] = ["prefix", "continuation-token"].map(|name| request.parameter(name).unwrap_or_default());
        let mut buckets = self.buckets().await?;
        buckets.retain(|(bucket, _)| bucket.path().starts_with(prefix) && bucket.path() > after);
        let mut xml = XmlWriter::new("ListAllMyBucketsResult");
        xml.open("Owner").field("ID", "torchfs").field("DisplayName", "torchfs").close().open("Buckets");
        for (bucket, attr) in buckets.iter().take(limit) {
            // Reads do not change the time of access, so it is that of the creation.
            xml.open("Bucket").field("Name", bucket).field("CreationDate", xml_time(attr.atime)).close();
        }
        let token = (buckets.len() > limit).then(|| &buckets[limit - 1].0);
        Ok(document(xml.close().optional("ContinuationToken", token).optional("Prefix", request.parameter("prefix"))))
    }

    /// The directories and links to directories that have the name of a bucket.
    pub(super) async fn buckets(&self) -> Result<Vec<(BucketName, Attr)>> {
        let (mut entries, mut buckets) = (self.client.namespace().list(InodeId::ROOT).entries(), Vec::new());
        while let Some(entry) = entries.try_next().await? {
            let Ok(bucket) = BucketName::parse(&String::from_utf8_lossy(entry.name.as_bytes())) else { continue };
            let attr = match entry.attr.kind {
                FileKind::Symlink => match self.client.stat(bucket.path()).await {
                    Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
                    found => if_present(found)?,
                },
                _ => Some(entry.attr),
            };
            buckets.extend(attr.filter(|attr| attr.kind == FileKind::Directory).map(|attr| (bucket, attr)));
        }
        Ok(buckets)
    }

    pub(super) async fn describe_bucket(&self, call: BucketCall, bucket: &BucketName) -> S3Result<S3Response> {
        self.find_bucket(bucket).await?;
        // Empty documents mean us-east-1, and that versioning was never turned on.
        let mut response = match call {
            BucketCall::GetBucketLocation => document(&mut XmlWriter::new("LocationConstraint")),
            BucketCall::GetBucketVersioning => document(&mut XmlWriter::new("VersioningConfiguration")),
            _ => empty(StatusCode::OK),
        };
        set_header(&mut response, "x-amz-bucket-region", "us-east-1")?;
        Ok(response)
    }

    /// Its body can only name a region, and any passes.
    pub(super) async fn create_bucket(&self, bucket: &BucketName) -> S3Result<S3Response> {
        match self.client.mkdir(bucket.path()).await {
            Err(error) if error.kind() == ErrorKind::Exists => {
                let is_bucket = self.find_bucket(bucket).await.is_ok();
                let code = if is_bucket { "BucketAlreadyOwnedByYou" } else { "BucketAlreadyExists" };
                Err(S3Error::new(StatusCode::CONFLICT, code, error.to_string()))
            }
            made => {
                made?;
                let mut response = empty(StatusCode::OK);
                set_header(&mut response, "location", format!("/{bucket}")).map(|()| response)
            }
        }
    }

    /// Unfinished uploads go with the bucket.
    pub(super) async fn delete_bucket(&self, bucket: &BucketName) -> S3Result<S3Response> {
        let ino = self.find_bucket(bucket).await?.ino;
        let first = self.client.namespace().list(ino).next_page().await?.map(|page| page.entries).unwrap_or_default();
        if first.iter().all(|entry| is_staging_name(entry.name.as_bytes())) {
            for entry in first {
                if_present(self.client.purge([bucket.path().as_bytes(), b"/", entry.name.as_bytes()].concat()).await)?;
            }
        }
        match self.client.rmdir(bucket.path()).await {
            Ok(()) => Ok(empty(StatusCode::NO_CONTENT)),
            Err(error) if error.kind() == ErrorKind::NotEmpty => {
                Err(S3Error::new(StatusCode::CONFLICT, "BucketNotEmpty", error.to_string()))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Err(bucket.missing()),
            Err(error) => Err(error.into()),
        }
    }
}
