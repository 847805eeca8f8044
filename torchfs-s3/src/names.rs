//! [`BucketName`] and [`ObjectKey`]: the only way from the text of a request to a path. They normalize nothing.

use crate::error::{S3Error, S3Result};
use crate::request::percent_decoded;
use std::fmt;
use torchfs_core::keys::{is_key_name, parents};
use torchfs_protocol::settings::{NAME_BYTES_MAX, PATH_BYTES_MAX};

/// The name of a directory below the gateway's root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketName(String);

impl BucketName {
    pub fn parse(name: &str) -> S3Result<BucketName> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !is_plain || name.starts_with('.') || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            let message = "a bucket's name has 1 to 255 letters, digits, '-', '_' and '.', and does not begin with '.'";
            return Err(S3Error::bad_request("InvalidBucketName", message));
        }
        Ok(BucketName(name.to_owned()))
    }

    /// Its name, which is also its path.
    pub fn path(&self) -> &str {
        &self.0
    }

    pub fn missing(&self) -> S3Error {
        S3Error::not_found("NoSuchBucket", format!("there is no bucket {self}"))
    }
}

impl fmt::Display for BucketName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A key with its bucket. It names a directory if it ends with `/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectKey {
    bucket: BucketName,
    /// `BUCKET/KEY`.
    whole: String,
}

impl ObjectKey {
    pub fn parse(bucket: &BucketName, key: &str) -> S3Result<ObjectKey> {
        let whole = format!("{bucket}/{key}");
        let names = || key.strip_suffix('/').unwrap_or(key).split('/');
        if whole.len() > PATH_BYTES_MAX || names().any(|name| name.len() > NAME_BYTES_MAX) {
            let message = format!(
                "a key with its bucket has at most {PATH_BYTES_MAX} bytes, and at most {NAME_BYTES_MAX} between two '/'"
            );
            return Err(S3Error::bad_request("KeyTooLongError", message));
        }
        if let Some(name) = names().find(|name| !is_key_name(name)) {
            let name = name.escape_debug();
            return Err(S3Error::invalid(format!("keys are paths, and '{name}' cannot be a name in one")));
        }
        Ok(ObjectKey { bucket: bucket.clone(), whole })
    }

    /// Parses `x-amz-copy-source`.
    pub fn parse_copy_source(header: &str) -> S3Result<ObjectKey> {
        let (path, query) = header.split_once('?').unwrap_or((header, ""));
        if !matches!(query, "" | "versionId=null") {
            return Err(S3Error::unsupported("versions in x-amz-copy-source"));
        }
        let path = percent_decoded(path)?;
        let parts = path.strip_prefix('/').unwrap_or(&path).split_once('/');
        let (bucket, key) = parts.ok_or_else(|| S3Error::invalid("x-amz-copy-source must be BUCKET/KEY"))?;
        ObjectKey::parse(&BucketName::parse(bucket)?, key)
    }

    pub fn bucket(&self) -> &BucketName {
        &self.bucket
    }

    pub fn key(&self) -> &str {
        &self.whole[self.bucket.0.len() + 1..]
    }

    pub fn is_directory(&self) -> bool {
        self.whole.ends_with('/')
    }

    /// The path from the gateway's root, without a `/` at its end.
    pub fn path(&self) -> &str {
        self.whole.strip_suffix('/').unwrap_or(&self.whole)
    }

    /// The paths of the directories between the bucket and this key, outermost first.
    pub fn parents(&self) -> Vec<&str> {
        parents(self.path())
    }

    /// Its [parents](ObjectKey::parents), and its own path if it names a directory.
    pub fn directories(&self) -> Vec<&str> {
        self.parents().into_iter().chain(self.is_directory().then(|| self.path())).collect()
    }

    pub fn missing(&self) -> S3Error {
        S3Error::not_found("NoSuchKey", format!("there is no object {}", self.whole))
    }
}
