//! The calls about buckets, which are the directories in the gateway's root.

use super::{ENTRY_MEMORY_BYTES, Gateway, SignedRequest};
use crate::call::key_taken_for_bucket;
use crate::error::{S3Error, S3Result, if_present};
use crate::memory::MemoryPurpose;
use crate::names::BucketName;
use crate::request::S3Request;
use crate::response::{S3Response, empty, set_header, xml_time};
use crate::xml::XmlWriter;
use futures::TryStreamExt;
use hyper::StatusCode;
use std::os::unix::ffi::OsStrExt;
use torchfs_core::keys::directories::keyless_tree;
use torchfs_core::keys::object::read_attribute;
use torchfs_core::{Error, ErrorKind, InodeId, RemotePath, Result};
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{Attr, FileKind, XattrMode, XattrName};

/// Buckets in one answer. S3 has the same limit.
const BUCKETS_MAX: u64 = 10_000;

/// The region of a bucket that was created without one.
pub(super) const DEFAULT_REGION: &str = "us-east-1";

/// Any other region of a bucket, after the version of this format. It is only reported back.
const REGION_ATTRIBUTE: &str = "user.s3.region";

const REGION_BYTES_MAX: usize = 255;

impl Gateway {
    pub(super) async fn list_buckets(&self, request: &S3Request) -> S3Result<S3Response> {
        let limit = request.number("max-buckets")?.unwrap_or(BUCKETS_MAX).clamp(1, BUCKETS_MAX) as usize;
        let [prefix, after] = ["prefix", "continuation-token"].map(|name| request.parameter(name).unwrap_or_default());
        let _reserved =
            self.reserve_listing(self.client.namespace().attr(InodeId::ROOT).await?.size as usize, 0).await?;
        let mut buckets = self.buckets().await?;
        buckets.retain(|(bucket, _)| bucket.path().starts_with(prefix) && bucket.path() > after);
        let mut xml = XmlWriter::new("ListAllMyBucketsResult");
        xml.owner("Owner").open("Buckets");
        for (bucket, attr) in buckets.iter().take(limit) {
            // Reads do not change the time of access, so it is that of the creation.
            xml.open("Bucket").field("Name", bucket).field("CreationDate", xml_time(attr.atime)).close();
        }
        let token = (buckets.len() > limit).then(|| &buckets[limit - 1].0);
        xml.close().optional("ContinuationToken", token).optional("Prefix", request.parameter("prefix"));
        self.long_document(&mut xml).await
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

    /// Its body can only name a region, and any passes. As at Amazon, a repetition succeeds only for the default region.
    pub(super) async fn create_bucket(&self, bucket: &BucketName, request: SignedRequest<'_>) -> S3Result<S3Response> {
        let fields = match self.receive_fields(request, "CreateBucketConfiguration").await {
            Err(error) if matches!(error.code, "MalformedXML" | "MaxMessageLengthExceeded") => {
                return Err(S3Error { code: "MalformedXML", ..key_taken_for_bucket(bucket) });
            }
            fields => fields?,
        };
        if let Some((name, _)) = fields.iter().find(|(name, _)| name != "LocationConstraint") {
            return Err(S3Error::unsupported(format!("{name} in CreateBucketConfiguration")));
        }
        let region = fields.first().and_then(|(_, text)| other_region(text));

        match self.client.mkdir(bucket.path()).await {
            Err(error) if error.kind() == ErrorKind::Exists => {
                let conflict = |code| Err(S3Error::new(StatusCode::CONFLICT, code, error.to_string()));
                let existing = match self.find_bucket(bucket).await {
                    Err(refusal) if refusal.status.is_client_error() => return conflict("BucketAlreadyExists"),
                    found => found?,
                };
                if region.is_some() || self.region_of(&existing).await?.is_some() {
                    return conflict("BucketAlreadyOwnedByYou");
                }
            }
            Err(error) => return Err(error.into()),
            Ok(made) => {
                if let Some(region) = region {
                    let name = XattrName::new(REGION_ATTRIBUTE)?;
                    let value = format!("1 {region}").into_bytes();
                    self.client.namespace().set_xattr(made.ino, name, value, XattrMode::Either).await?;
                }
            }
        }
        let mut response = empty(StatusCode::OK);
        set_header(&mut response, "location", format!("/{bucket}")).map(|()| response)
    }

    /// `None` for the default region.
    pub(super) async fn region_of(&self, bucket: &Attr) -> Result<Option<String>> {
        let value = match read_attribute(&self.client, bucket, REGION_ATTRIBUTE).await {
            // A token whose scope lies below the bucket sees only its name.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => return Ok(None),
            value => value?.unwrap_or_default(),
        };
        Ok(String::from_utf8_lossy(&value).strip_prefix("1 ").and_then(other_region).map(str::to_owned))
    }

    pub(super) async fn delete_bucket(&self, bucket: &BucketName) -> S3Result<S3Response> {
        let attr = self.find_bucket(bucket).await?;
        let _reserved = self.memory.reserve(MemoryPurpose::Change, attr.size * ENTRY_MEMORY_BYTES).await?;
        let removal = async {
            // A bucket may be a link, which rmdir refuses.
            if self.client.lstat(bucket.path()).await?.ino == attr.ino {
                self.remove_remains(bucket, &attr).await?;
            }
            self.client.rmdir(bucket.path()).await
        };
        match removal.await {
            Ok(()) => Ok(empty(StatusCode::NO_CONTENT)),
            Err(error) if error.kind() == ErrorKind::NotEmpty => {
                Err(S3Error::new(StatusCode::CONFLICT, "BucketNotEmpty", error.to_string()))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Err(bucket.missing()),
            Err(error) => Err(error.into()),
        }
    }

    /// In a bucket without keys, removes unfinished uploads, emptied directories, and links that lead to no data.
    async fn remove_remains(&self, bucket: &BucketName, attr: &Attr) -> Result<()> {
        let has_keys = || Error::new(ErrorKind::NotEmpty, format!("the bucket {bucket} has keys or snapshots"));
        let remains = keyless_tree(&self.client, bucket.path(), attr).await?.ok_or_else(has_keys)?;
        let is_staged = |path: &RemotePath| path.file_name().is_some_and(|name| is_staging_name(name.as_bytes()));
        for (path, kind) in remains.iter().filter(|(path, kind)| *kind != FileKind::Directory && !is_staged(path)) {
            let has_data = match if_present(self.client.stat(path).await)? {
                Some(target) if *kind == FileKind::Symlink && target.kind == FileKind::Directory => {
                    keyless_tree(&self.client, &String::from_utf8_lossy(path.bytes()), &target).await?.is_none()
                }
                target => target.is_some(),
            };
            if has_data {
                let message = format!("{path} is a link or special file that listings do not show; use `torchfs rm`");
                return Err(Error::new(ErrorKind::NotEmpty, message));
            }
        }
        for (path, kind) in remains.iter().rev() {
            if_present(match kind {
                _ if is_staged(path) => self.client.purge(path).await.map(drop),
                FileKind::Directory => self.client.rmdir_if_unconfigured(path).await,
                _ => self.client.unlink(path).await.map(drop),
            })?;
        }
        Ok(())
    }
}

/// `None` for the default region, and for a text that a header could not report.
fn other_region(text: &str) -> Option<&str> {
    let name = text.trim();
    let is_name = (1..=REGION_BYTES_MAX).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic());
    (is_name && name != DEFAULT_REGION).then_some(name)
}
