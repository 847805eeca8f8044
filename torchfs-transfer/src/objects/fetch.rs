//! [`ObjectFetcher`]: gets the content of a new file from its object.
//!
//! The rule: all bytes of a file come from one version of the object.

use super::download::FileMaker;
use crate::options::{Progress, TreeOptions};
use crate::stream::store;
use crate::walk::EntryContent;
use futures::TryStreamExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio_util::io::StreamReader;
use torchfs_core::layout::Profile;
use torchfs_core::meta::{DirEntry, OriginObjectId, SetTime};
use torchfs_core::settings::PACK_BYTES_MAX;
use torchfs_core::{Client, Error, ErrorKind, Result};
use torchfs_objects::{ObjectInfo, ObjectSource};

/// Fetches small objects into memory, and stores large ones in stripes of their own.
#[derive(Debug)]
pub struct ObjectFetcher {
    client: Client,
    source: ObjectSource,
    progress: Arc<Progress>,
}

impl ObjectFetcher {
    pub fn new(client: &Client, source: &ObjectSource, options: &TreeOptions) -> Self {
        ObjectFetcher { client: client.clone(), source: source.clone(), progress: Arc::clone(&options.progress) }
    }

    /// Fetches one version. Errors of the cluster are returned as `Err`, those of the object inside the result.
    async fn fetch(&self, object: &ObjectInfo, profile: Profile) -> Result<Result<EntryContent>> {
        self.progress.bytes_total.fetch_add(object.size, Relaxed);
        let fetched = match object.size {
            ..=PACK_BYTES_MAX => self.source.read(object, 0..object.size).await.map(EntryContent::Memory),
            _ => Box::pin(self.store(object, profile)).await?,
        };
        if fetched.is_err() {
            self.progress.bytes_total.fetch_sub(object.size, Relaxed);
        }
        Ok(fetched)
    }

    async fn store(&self, object: &ObjectInfo, profile: Profile) -> Result<Result<EntryContent>> {
        let (mut bytes, mut failure) = (0, None);
        let pieces = self.source.stream(object, 0..object.size).inspect_ok(|piece| {
            bytes += piece.len() as u64;
            self.progress.bytes.fetch_add(piece.len() as u64, Relaxed);
        });
        // The kind of the error would be lost in the reader.
        let pieces = pieces.map_err(|error| std::io::Error::other(failure.insert(error).clone()));
        let stored = store(&self.client, profile, StreamReader::new(pieces)).await?;
        if let Some(error) = failure {
            self.progress.bytes.fetch_sub(bytes, Relaxed);
            return Ok(Err(error));
        }
        Ok(stored.content(SetTime::Now).map(|content| EntryContent::Stored(Box::new(content))))
    }
}

impl FileMaker for ObjectFetcher {
    async fn accepts(&self, there: &DirEntry, _: &ObjectInfo) -> Result<bool> {
        Ok(there.extents.iter().all(|extent| OriginObjectId::of(extent.stripe).is_none()))
    }

    fn memory_bytes(&self, object: &ObjectInfo) -> u64 {
        object.size
    }

    async fn content(&self, object: &mut ObjectInfo, profile: Profile) -> Result<Result<EntryContent>> {
        match self.fetch(object, profile).await? {
            Err(error) if error.kind() == ErrorKind::Stale => {}
            fetched => return Ok(fetched),
        }
        match self.source.head(&object.key).await {
            Ok(newer) => *object = newer,
            Err(error) => return Ok(Err(error)),
        }
        Ok(self.fetch(object, profile).await?.map_err(|error| match error.kind() {
            ErrorKind::Stale => Error::new(
                ErrorKind::Conflict,
                "the object changes while it is read: stop the program that writes it, and copy it again",
            ),
            _ => error,
        }))
    }
}
