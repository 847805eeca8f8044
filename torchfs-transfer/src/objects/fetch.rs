//! [`ObjectFetcher`]: gets the content of a new file from its object.
//!
//! The rule: all bytes of a file come from one version of the object, and have the checksum that its source offers.

use super::download::FileMaker;
use crate::options::{Progress, TreeOptions};
use crate::stream::store;
use crate::walk::EntryContent;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio_util::io::StreamReader;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, Error, ErrorKind, Result};
use torchfs_objects::{CHECKSUM_ATTEMPTS_MAX, ObjectInfo, ObjectSource};
use torchfs_protocol::meta::{DirEntry, OriginObjectId};
use torchfs_protocol::settings::PACK_BYTES_MAX;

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
            _ => Box::pin(self.fetch_large(object, profile)).await?,
        };
        if fetched.is_err() {
            self.progress.bytes_total.fetch_sub(object.size, Relaxed);
        }
        Ok(fetched)
    }

    /// A stream reveals a checksum mismatch after its bytes, so the whole object is fetched again.
    async fn fetch_large(&self, object: &ObjectInfo, profile: Profile) -> Result<Result<EntryContent>> {
        let attempt = || self.store(self.source.stream(object, 0..object.size), profile);
        for _ in 1..CHECKSUM_ATTEMPTS_MAX {
            match attempt().await? {
                Err(error) if error.kind() == ErrorKind::Corrupt => tracing::warn!("fetching again: {error}"),
                fetched => return Ok(fetched),
            }
        }
        attempt().await
    }

    /// Fetches a file of a web server from one answer, and makes `object` the version of that answer. Generated files
    /// have another time in each answer, and mirrors have their own ETags.
    async fn fetch_at_once(
        &self,
        object: &mut ObjectInfo,
        size: Option<u64>,
        profile: Profile,
    ) -> Result<Result<EntryContent>> {
        let begin = async {
            let (version, mut rest) = self.source.read_at_once(&object.key, size).await?;
            let mut start = Vec::new();
            while start.len() as u64 <= PACK_BYTES_MAX
                && let Some(chunk) = rest.try_next().await?
            {
                start.extend_from_slice(&chunk);
            }
            Ok((version, Bytes::from(start), rest))
        };
        let (version, start, rest) = match begin.await {
            Ok(begun) => begun,
            Err(error) => return Ok(Err(error)),
        };
        *object = version;
        object.size = start.len() as u64;
        let fetched = if object.size <= PACK_BYTES_MAX {
            Ok(EntryContent::Memory(start))
        } else {
            let rest = rest.inspect_ok(|chunk| object.size += chunk.len() as u64);
            Box::pin(self.store(stream::iter([Ok(start)]).chain(rest).boxed(), profile)).await?
        };
        Ok(fetched.inspect(|_| {
            self.progress.bytes_total.fetch_add(object.size, Relaxed);
        }))
    }

    async fn store(&self, pieces: BoxStream<'_, Result<Bytes>>, profile: Profile) -> Result<Result<EntryContent>> {
        let (mut bytes, mut failure) = (0, None);
        let pieces = pieces.inspect_ok(|piece| {
            bytes += piece.len() as u64;
            self.progress.bytes.fetch_add(piece.len() as u64, Relaxed);
        });
        // The kind of the error would be lost in the reader.
        let pieces = pieces.map_err(|error| std::io::Error::other(failure.insert(error).clone()));
        let stored = store(&self.client, profile, None, StreamReader::new(pieces)).await?;
        if let Some(error) = failure {
            self.progress.bytes.fetch_sub(bytes, Relaxed);
            return Ok(Err(error));
        }
        Ok(stored.map(|content| EntryContent::Stored { size: content.data_bytes(), written: Box::new(content) }))
    }
}

impl FileMaker for ObjectFetcher {
    async fn accepts(&self, there: &DirEntry, _: &ObjectInfo) -> Result<bool> {
        Ok(there.extents.iter().all(|extent| OriginObjectId::of(extent.stripe).is_none()))
    }

    fn memory_bytes(&self, object: &ObjectInfo) -> u64 {
        object.size
    }

    async fn content(
        &self,
        object: &mut ObjectInfo,
        _: Option<&DirEntry>,
        profile: Profile,
    ) -> Result<Result<EntryContent>> {
        match self.fetch(object, profile).await? {
            Err(error) if error.kind() == ErrorKind::Stale => {}
            fetched => return Ok(fetched),
        }
        let (listed_size, listed_etag) = (object.size, object.etag.clone());
        match self.source.head(&object.key).await {
            Ok(newer) => *object = newer,
            Err(error) => return Ok(Err(error)),
        }
        match self.fetch(object, profile).await? {
            Err(error) if error.kind() == ErrorKind::Stale && self.source.is_on_web() => {
                // A size that the server has stated twice tells the file from a page with an error.
                let size = (object.size == listed_size).then_some(listed_size);
                Box::pin(self.fetch_at_once(object, size, profile)).await
            }
            Err(error) if error.kind() == ErrorKind::Stale && object.etag == listed_etag => {
                Ok(Err(error.with_kind(ErrorKind::Conflict)))
            }
            Err(error) if error.kind() == ErrorKind::Stale => Ok(Err(Error::new(
                ErrorKind::Conflict,
                "the object changes while it is read: stop the program that writes it, and copy it again",
            ))),
            fetched => Ok(fetched),
        }
    }
}
