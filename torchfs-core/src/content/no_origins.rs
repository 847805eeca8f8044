//! [`OriginObjects`] without the libraries for buckets: bytes that are only at an origin cannot be read.

use crate::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use futures::stream::BoxStream;
use std::ops::Range;
use torchfs_protocol::meta::{MetaSession, OriginObject, OriginObjectId};

/// There are no credentials to set.
#[derive(Debug, Default)]
pub(crate) struct Access;

#[derive(Debug, Default)]
pub(crate) struct OriginSettings {
    pub is_bucket_listing: bool,
}

#[derive(Debug)]
pub(super) struct OriginObjects;

#[derive(Debug)]
pub(super) struct PassRead;

fn unsupported<T>() -> Result<T> {
    let message = "the file is only at its origin, and reading that needs the feature `client` of torchfs-core: \
                   enable it, or store the file with `torchfs import --fill`";
    Err(Error::new(ErrorKind::Unsupported, message))
}

impl OriginObjects {
    pub fn new(_: MetaSession, _: OriginSettings) -> Self {
        OriginObjects
    }

    pub fn is_bucket_listing(&self) -> bool {
        false
    }

    pub async fn find(&self, _: OriginObjectId) -> Result<Option<OriginObject>> {
        unsupported()
    }

    pub async fn url(&self, _: &OriginObject) -> Result<String> {
        unsupported()
    }

    pub async fn read(&self, _: &OriginObject, _: Range<u64>) -> Result<Bytes> {
        unsupported()
    }

    pub fn begin_read(&self, _: OriginObjectId, _: Range<u64>) -> PassRead {
        PassRead
    }

    pub async fn read_in_pass(&self, _: &OriginObject, _: PassRead) -> Result<Result<Bytes>> {
        unsupported()
    }

    pub fn is_verified(&self, _: OriginObjectId) -> bool {
        false
    }

    pub async fn verify(&self, _: &OriginObject, _: BoxStream<'_, Result<Bytes>>) -> Result<Result<()>> {
        unsupported()
    }

    pub async fn check(&self, _: &OriginObject) -> Result<()> {
        unsupported()
    }
}
