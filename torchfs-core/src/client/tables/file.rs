//! [`BatchFile`]: one version of a file, from which batches and orders of records read ranges.

use crate::cache::ByteSource;
use crate::content::{FileContent, FileRange, Location, RangeReader, StoredVersion};
use crate::error::{Error, ErrorKind, Result};
use crate::gather::Batcher;
use crate::ids::FileKey;
use crate::layout::Stripe;
use crate::namespace::{Namespace, shown};
use crate::policy::DataFile;
use async_trait::async_trait;
use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::meta::{Attr, FileKind};

/// Concurrent metadata requests of one batch or order.
pub const LOOKUPS_AT_A_TIME: usize = 32;

/// A version of a file. Its extents are requested at most once.
#[derive(Debug)]
pub struct BatchFile {
    pub path: Box<[u8]>,
    pub file: DataFile,
    content: OnceCell<Arc<FileContent>>,
    /// Its only stripe and its offset there, if a listing has told them. Then no extents are needed.
    pub place: Option<(Arc<Stripe>, u32)>,
    pub hash: Option<FileHash>,
}

/// A listed file as a source for the cache.
#[derive(Debug)]
struct PlacedFile {
    file: Arc<BatchFile>,
    reader: RangeReader,
}

#[async_trait]
impl ByteSource for PlacedFile {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        Ok(buffer_pool::concat(&self.fetch_pieces(range).await?))
    }

    async fn fetch_pieces(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.reader.read_pieces(self.file.locate(&self.reader, range).await?).await
    }

    fn readahead_bytes(&self) -> Option<u64> {
        Some(self.reader.window_bytes())
    }
}

/// A range of a file, with its hash if it is a record in an index.
pub type RangeFetch = (Arc<BatchFile>, Range<u64>, Option<FileHash>);

/// Joins the concurrent fetches of a cache into [`fetch_ranges`].
pub type SharedFetches = Batcher<RangeFetch, Bytes>;

pub fn shared_fetches(reader: RangeReader) -> Arc<SharedFetches> {
    // Reads have their own deadlines.
    Arc::new(Batcher::new(Duration::MAX, move |ranges: Vec<_>| {
        let reader = reader.clone();
        async move { fetch_ranges(&reader, &ranges).await }
    }))
}

/// A small file as a source for the cache, which shares requests with the others of its batch.
#[derive(Debug)]
pub struct SharingFile(pub Arc<BatchFile>, pub Arc<SharedFetches>);

#[async_trait]
impl ByteSource for SharingFile {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        self.1.ask((self.0.clone(), range, None)).await
    }
}

fn data_file(attr: &Attr) -> DataFile {
    DataFile { key: FileKey { ino: attr.ino, version: attr.version }, bytes: attr.size }
}

impl BatchFile {
    /// The current version of the regular file at a path, without its extents.
    pub async fn find(namespace: &Namespace, path: &[u8]) -> Result<BatchFile> {
        BatchFile::found(path, namespace.resolve(path).await?.attr)
    }

    /// As [`BatchFile::find`], for a path that is resolved.
    pub fn found(path: &[u8], attr: Option<Attr>) -> Result<BatchFile> {
        let attr = attr.ok_or_else(|| Error::new(ErrorKind::NotFound, "no such file"))?;
        match attr.kind {
            FileKind::File => Ok(BatchFile::listed(path.into(), data_file(&attr), None)),
            FileKind::Directory => Err(Error::new(ErrorKind::IsDirectory, "this is a directory")),
            _ => Err(Error::new(ErrorKind::InvalidInput, "not a regular file")),
        }
    }

    pub fn with_content(path: Box<[u8]>, content: Arc<FileContent>) -> BatchFile {
        BatchFile { path, file: data_file(&content.attr), content: content.into(), place: None, hash: None }
    }

    pub fn listed(path: Box<[u8]>, file: DataFile, place: Option<(Arc<Stripe>, u32)>) -> BatchFile {
        BatchFile { path, file, content: OnceCell::new(), place, hash: None }
    }

    pub fn with_hash(self, hash: Option<FileHash>) -> BatchFile {
        BatchFile { hash, ..self }
    }

    /// The current version of the same inode, with its extents.
    pub async fn open(self, reader: &RangeReader) -> Result<BatchFile> {
        Ok(BatchFile::with_content(self.path, Arc::new(reader.open_announced(self.file.key.ino).await?)))
    }

    /// The extents of this version.
    async fn content(&self, reader: &RangeReader) -> Result<&Arc<FileContent>> {
        let open = async || {
            let content = reader.open_listed(self.file.key.ino).await?;
            if data_file(&content.attr) != self.file {
                return Err(Error::new(ErrorKind::Stale, "the file was replaced while it was read"));
            }
            Ok(Arc::new(content))
        };
        self.content.get_or_try_init(open).await
    }

    /// Its extents, if they were requested.
    pub fn known_content(&self) -> Option<&Arc<FileContent>> {
        self.content.get()
    }

    /// Locates a range that lies within the file.
    pub async fn locate(&self, reader: &RangeReader, range: Range<u64>) -> Result<FileRange> {
        match self.locate_known(&range) {
            Some(located) => located,
            None => self.content(reader).await?.range(range),
        }
    }

    /// As [`BatchFile::locate`], unless that takes a request.
    pub fn locate_known(&self, range: &Range<u64>) -> Option<Result<FileRange>> {
        let Some((stripe, at)) = self.place.clone() else { return Some(self.content.get()?.range(range.clone())) };
        let at = at.saturating_add(range.start as u32);
        let hash = self.hash.filter(|_| *range == (0..self.file.bytes));
        Some(Ok(FileRange::at(self.file.key, range.clone(), Location::Stripe { stripe, at }).with_hash(hash)))
    }

    /// This version as a source for the cache.
    pub async fn source(self: &Arc<Self>, reader: &RangeReader) -> Result<Arc<dyn ByteSource>> {
        Ok(match self.place {
            Some(_) => Arc::new(PlacedFile { file: self.clone(), reader: reader.clone() }),
            None => Arc::new(StoredVersion { file: self.content(reader).await?.clone(), reader: reader.clone() }),
        })
    }

    /// Whether it is known that no byte is only at an origin.
    pub fn is_stored(&self) -> bool {
        self.place.is_some() || self.content.get().is_some_and(|content| content.origin_bytes() == 0)
    }

    /// The path for messages.
    pub fn shown(&self) -> String {
        shown(&self.path)
    }
}

/// Fetches exactly these ranges from storage, with few requests for each node.
pub async fn fetch_ranges(reader: &RangeReader, ranges: &[RangeFetch]) -> Vec<Result<Bytes>> {
    let known: Vec<_> = ranges.iter().map(|(file, range, _)| file.locate_known(range)).collect();
    let unknown = ranges.iter().zip(&known).filter(|(_, known)| known.is_none());
    let locating: Vec<_> = unknown.map(|((file, range, _), _)| file.locate(reader, range.clone()).boxed()).collect();
    let mut asked = stream::iter(locating).buffered(LOOKUPS_AT_A_TIME).collect::<Vec<_>>().await.into_iter();
    let mut reads = Vec::with_capacity(ranges.len());
    let located = known.into_iter().filter_map(|known| known.or_else(|| asked.next()));
    let located: Vec<Result<()>> =
        located.zip(ranges).map(|(range, (.., hash))| range.map(|range| reads.push(range.with_hash(*hash)))).collect();
    let mut answers = reader.read_many(reads).await.into_iter();
    let missing = || Err(Error::new(ErrorKind::Cancelled, "a range was not read"));
    located.into_iter().map(|located| located.and_then(|()| answers.next().unwrap_or_else(missing))).collect()
}
