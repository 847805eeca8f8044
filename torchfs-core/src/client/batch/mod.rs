//! Reads many files or byte ranges at once, from the [`ReadSources`] of a client.
//!
//! Whole files pass through the cache and count for announced orders. Ranges come from prefetched records or the cache
//! if they are there. Otherwise exactly their bytes are fetched.

pub(super) mod reader;
pub(super) mod resolver;
pub(super) mod shared_pieces;

pub use reader::{BatchPart, BatchReader};

use crate::cache::Cache;
use crate::client::records::{ExpectedRead, RecordOrders};
use crate::client::tables::catalog::Catalogs;
use crate::client::tables::file::{BatchFile, LOOKUPS_AT_A_TIME};
use crate::client::tables::found::FoundFile;
use crate::content::RangeReader;
use crate::error::{Context, Error, Result};
use crate::namespace::{Namespace, shown};
use crate::stripe::StripeIo;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use reader::{EntrySource, LocatedEntry};
use resolver::{BatchContent, BatchResolver};
use shared_pieces::SharedPieces;
use std::any::Any;
use std::ops::{Deref, Range};
use std::sync::{Arc, OnceLock, Weak};
use torchfs_protocol::retry_timeout::RetryTimeout;
use torchfs_protocol::waits::note_read;

/// The parts of a client that batches, indexes and orders read from.
#[derive(Debug)]
pub(super) struct ReadSources {
    pub content: RangeReader,
    pub stripes: StripeIo,
    pub cache: Option<Cache>,
    pub catalogs: Arc<Catalogs>,
    pub records: Arc<RecordOrders>,
    pub pieces: Arc<SharedPieces>,
    pub retry_timeout: RetryTimeout,
    /// Whether an announced order makes the client cache metadata.
    pub caches_metadata: bool,
    /// The owner of these parts and of their tasks. Only a [`SourcesGuard`] uses it.
    pub client: Weak<dyn Any + Send + Sync>,
}

/// [`ReadSources`] that keep their client alive, for readers and tasks that outlive a call.
#[derive(Clone, Debug)]
pub(super) struct SourcesGuard {
    /// It is dropped first, so the client drops its parts in its own order.
    sources: Arc<ReadSources>,
    _client: Option<Arc<dyn Any + Send + Sync>>,
}

impl Deref for SourcesGuard {
    type Target = ReadSources;

    fn deref(&self) -> &ReadSources {
        &self.sources
    }
}

impl ReadSources {
    pub fn guard(self: &Arc<Self>) -> SourcesGuard {
        SourcesGuard { sources: self.clone(), _client: self.client.upgrade() }
    }

    pub fn namespace(&self) -> &Namespace {
        self.content.namespace()
    }

    /// A batch of whole files that are resolved already.
    pub fn open_whole(self: &Arc<Self>, files: impl Iterator<Item = Result<FoundFile>>) -> BatchReader {
        note_read();
        let whole = |file: FoundFile| LocatedEntry {
            range: 0..file.file().bytes,
            file,
            hash: None,
            source: EntrySource::Range,
        };
        self.open_located(files.map(|file| file.map(whole)).collect())
    }

    /// Reads ranges from the cache if it has them, and otherwise from storage. They count for no order.
    pub fn open_ranges(
        self: &Arc<Self>,
        file: &Arc<BatchFile>,
        ranges: impl Iterator<Item = Range<u64>>,
    ) -> BatchReader {
        let file = FoundFile::Opened(file.clone());
        let locate = |range| Ok(LocatedEntry { file: file.clone(), range, hash: None, source: EntrySource::Range });
        BatchReader::new(self, ranges.map(locate).collect())
    }

    pub fn open_located(self: &Arc<Self>, mut located: Vec<Result<LocatedEntry>>) -> BatchReader {
        if let Some(cache) = &self.cache {
            cache.note_traffic(self.content.traffic());
        }
        let reads: Vec<_> = located.iter().flatten().map(|entry| (entry.file.file(), entry.range.clone())).collect();
        let mut unexpected = Vec::new();
        let entries = located.iter_mut().enumerate().filter_map(|(index, entry)| Some((index, entry.as_mut().ok()?)));
        for ((index, entry), expected) in entries.zip(self.records.take(&reads)) {
            if !matches!(expected, ExpectedRead::Prefetched(_)) {
                entry.file = FoundFile::Opened(entry.file.opened());
            }
            entry.source = match expected {
                ExpectedRead::Prefetched(record) => EntrySource::Record(record),
                ExpectedRead::Unexpected if entry.range == (0..entry.file.file().bytes) => EntrySource::WholeFile,
                ExpectedRead::Unexpected => {
                    unexpected.push(index);
                    EntrySource::Range
                }
                ExpectedRead::Declined if entry.range == (0..entry.file.file().bytes) => EntrySource::DeclinedFile,
                ExpectedRead::Unfetched | ExpectedRead::Declined => EntrySource::Range,
            };
        }
        let batch = BatchReader::new(self, located);
        if unexpected.is_empty() {
            return batch;
        }
        let unnamed = |file: &FoundFile| {
            if let Some(cache) = &self.cache {
                cache.note_unnamed(file.file().key.ino, true, || Some(file.shown()));
            }
        };
        batch.with_overlapping(|index| unexpected.binary_search(&index).is_ok(), unnamed)
    }

    pub fn look_up_files<'a>(
        &'a self,
        paths: &'a [&[u8]],
        content: BatchContent,
    ) -> BoxFuture<'a, Vec<Result<Arc<BatchFile>>>> {
        Box::pin(async move {
            // While metadata does not answer, each path would wait for its own deadline.
            let outage = OnceLock::<Error>::new();
            let resolver = BatchResolver::new(self.namespace(), paths, content);
            let find = |path| {
                let (outage, resolver) = (&outage, &resolver);
                async move {
                    let found = match outage.get() {
                        Some(error) => Err(error.clone()),
                        None => self.look_up_file(resolver, path).await,
                    };
                    if let Some(error) = found.as_ref().err().filter(|error| error.kind().is_transient()) {
                        outage.get_or_init(|| error.clone());
                    }
                    found.context(|| shown(path))
                }
            };
            let finding: Vec<_> = paths.iter().map(|&path| find(path).boxed()).collect();
            stream::iter(finding).buffered(LOOKUPS_AT_A_TIME).collect().await
        })
    }

    async fn look_up_file(&self, resolver: &BatchResolver<'_>, path: &[u8]) -> Result<Arc<BatchFile>> {
        if let Some(content) = resolver.listed(path).await? {
            return Ok(Arc::new(BatchFile::with_content(path.into(), content)));
        }
        let found = BatchFile::found(path, resolver.resolve(path).await?)?;
        // The extents of a large file are long, and an order of records has them already.
        match self.records.source(found.file) {
            Some(known) => Ok(known),
            None => Ok(Arc::new(found.open(&self.content).await?)),
        }
    }
}

/// The part of a requested range that lies within a file of `size` bytes.
pub(super) fn within(size: u64, offset: i64, len: u64) -> Range<u64> {
    let start = u64::try_from(offset).map_or_else(|_| size.saturating_sub(offset.unsigned_abs()), |at| at.min(size));
    start..start.saturating_add(len).min(size)
}
