//! [`OriginObjects`] without the libraries for buckets: bytes that are only at an origin cannot be read.

use crate::error::{Error, ErrorKind, Result};
use crate::meta::{MetaSession, OriginObject, OriginObjectId};
use bytes::Bytes;
use futures::stream::BoxStream;
use std::ops::Range;

/// There are no credentials to set.
#[derive(Debug, Default)]
pub(crate) struct Access;

#[derive(Debug)]
pub(super) struct OriginObjects;

fn unsupported<T>() -> Result<T> {
    let message = "the file is only at its origin, and reading that needs the feature `client` of torchfs-core: \
                   enable it, or store the file with `torchfs import --fill`";
    Err(Error::new(ErrorKind::Unsupported, message))
}

impl OriginObjects {
    pub fn new(_: MetaSession, _: Access) -> Self {
        OriginObjects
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

    pub async fn verify(&self, _: &OriginObject, _: BoxStream<'_, Result<Bytes>>) -> Result<Result<()>> {
        unsupported()
    }

    pub async fn check(&self, _: &OriginObject) -> Result<()> {
        unsupported()
    }
}
