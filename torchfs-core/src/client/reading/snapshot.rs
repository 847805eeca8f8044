//! [`FileSnapshot`]: one version of an open file, whose ranges are read as batches.

use crate::AsPath;
use crate::cache::CachedFile;
use crate::client::batch::reader::{EntrySource, LocatedEntry};
use crate::client::batch::{BatchReader, within};
use crate::client::files::bound::BoundVersion;
use crate::client::tables::file::BatchFile;
use crate::client::tables::found::FoundFile;
use crate::client::{Client, File, FileReader};
use crate::content::FileContent;
use crate::error::Result;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::meta::Attr;
use torchfs_protocol::waits::note_read;

/// One version of a file, open for reading. After the file was replaced, the version stays readable for at least ten
/// minutes. Then reads may fail with `Stale`.
#[derive(Clone, Debug)]
pub struct FileSnapshot {
    content: Arc<FileContent>,
    file: FoundFile,
    cached: Option<Arc<CachedFile>>,
    /// Keeps a removed file in the cluster.
    open: File,
    range_source: EntrySource,
}

impl Client {
    /// Opens the current version of a file for reading. Unlike a [`File`], the result never moves to a newer version.
    ///
    /// # Errors
    /// As [`Client::open`].
    pub async fn open_snapshot<F>(&self, path: impl AsPath<F>) -> Result<FileSnapshot> {
        let path = path.path_bytes();
        let open = self.open(path).await?;
        let content = open.latest();
        let file = BatchFile::with_content(path.into(), content.clone()).into();
        Ok(FileSnapshot { cached: open.cache_entry(&content), content, file, open, range_source: EntrySource::Range })
    }
}

impl FileSnapshot {
    /// The attributes of this version.
    pub fn attr(&self) -> &Attr {
        &self.content.attr
    }

    /// A reader of this version, which begins at offset 0.
    pub fn reader(&self) -> FileReader {
        self.open.reader_of(Some(BoundVersion::fixed(self.content.clone())))
    }

    /// Reads ranges together, and fetches only their own bytes. Each is cut at the end of the file.
    ///
    /// # Errors
    /// As [`File::read_at`].
    pub fn read_ranges(&self, ranges: &[Range<u64>]) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        let batch = self.open_ranges(ranges);
        Box::pin(async move {
            self.check_access().await?;
            batch.read_to_end().await.into_iter().collect()
        })
    }

    /// Lets the ranges that it reads enter the cache.
    pub(crate) fn caching_ranges(self) -> FileSnapshot {
        let range_source = if self.cached.is_some() { EntrySource::CacheableRange } else { EntrySource::Range };
        FileSnapshot { range_source, ..self }
    }

    pub(crate) fn open_ranges(&self, ranges: &[Range<u64>]) -> BatchReader {
        note_read();
        let size = self.attr().size;
        let cut = |range: &Range<u64>| range.start.min(range.end).min(size)..range.end.min(size);
        let source = self.open.prefetched(&self.content).map_or(self.range_source.clone(), EntrySource::Record);
        let locate =
            |range| Ok(LocatedEntry { file: self.file.clone(), range: cut(range), hash: None, source: source.clone() });
        self.batch_of(ranges.iter().map(locate).collect())
    }

    fn batch_of(&self, entries: Vec<Result<LocatedEntry>>) -> BatchReader {
        let _entered = self.open.client.home().enter();
        if let Some(cache) = &self.open.client.inner.cache {
            let bypasses =
                |entry: &&LocatedEntry| !matches!(entry.source, EntrySource::Cache(_) | EntrySource::Record(_));
            cache.slices_read(self.file.file(), entries.iter().flatten().filter(bypasses).map(|entry| &entry.range));
        }
        BatchReader::new(&self.open.client.inner.orders.sources, entries).with_overlapping(|_| true, |_| ())
    }

    /// [`File::check_access`]. A caller that outlasts a token calls it before each batch.
    #[doc(hidden)]
    pub async fn check_access(&self) -> Result<()> {
        self.open.check_access().await
    }

    /// Reads ranges, each with an offset and a length as in [`BatchEntry::range`](crate::BatchEntry::range). A single
    /// range passes through the cache, which reads ahead of a sequential reader. Of several ranges, only their own bytes
    /// are fetched.
    ///
    /// Batches of one client that name the same large ranges fetch them once. For that, one may wait up to five seconds for
    /// another to catch up.
    pub fn open_batch(&self, ranges: &[(i64, u64)]) -> BatchReader {
        note_read();
        let cached = self.cached.clone().filter(|_| ranges.len() == 1);
        let source = match self.open.prefetched(&self.content) {
            Some(record) => EntrySource::Record(record),
            None => cached.map_or(EntrySource::Range, EntrySource::Cache),
        };
        let locate = |&(offset, len): &(i64, u64)| {
            let source = source.clone();
            Ok(LocatedEntry {
                file: self.file.clone(),
                range: within(self.attr().size, offset, len),
                hash: None,
                source,
            })
        };
        self.batch_of(ranges.iter().map(locate).collect()).sharing_pieces()
    }
}
