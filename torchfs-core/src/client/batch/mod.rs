//! Reads many files or byte ranges at once: [`Client::read_batch`], [`Client::open_batch`], [`FileSnapshot`].
//!
//! All paths are resolved first, each to one version. Whole files pass through the cache and count for announced orders.
//! Ranges come from prefetched records or the cache if they are there. Otherwise exactly their bytes are fetched.

pub(super) mod file;
pub(super) mod found;
mod range_stream;
mod reader;
mod resolver;
pub(super) mod shared_pieces;

pub use range_stream::RangeStreamOptions;
pub use reader::{BatchPart, BatchReader};

use super::files::bound::BoundVersion;
use super::orders::records::ExpectedRead;
use super::{Client, File, FileReader};
use crate::AsPath;
use crate::cache::CachedFile;
use crate::content::FileContent;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::integrity::FileHash;
use crate::meta::Attr;
use crate::namespace::shown;
use crate::policy::DataFile;
use crate::remote_path::without_scheme;
use crate::waits::note_read;
use bytes::Bytes;
use file::{BatchFile, LOOKUPS_AT_A_TIME};
use found::FoundFile;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use reader::{EntrySource, LocatedEntry};
use resolver::{BatchContent, BatchResolver};
use rustc_hash::{FxBuildHasher, FxHashMap};
use std::ops::Range;
use std::sync::{Arc, OnceLock};

/// A file, or a byte range of one, in a batch.
#[derive(Clone, Copy, Debug)]
pub struct BatchEntry<'a> {
    path: &'a [u8],
    offset: i64,
    len: u64,
    expected: Option<DataFile>,
    hash: Option<FileHash>,
}

impl<'a> BatchEntry<'a> {
    /// A whole file.
    #[must_use]
    pub fn file<F>(path: &'a (impl AsPath<F> + ?Sized)) -> Self {
        BatchEntry::range(path, 0, u64::MAX)
    }

    /// Up to `len` bytes at `offset`. A negative offset counts from the end. The range is cut at the end of the file.
    #[must_use]
    pub fn range<F>(path: &'a (impl AsPath<F> + ?Sized), offset: i64, len: u64) -> Self {
        BatchEntry { path: without_scheme(path.path_bytes()), offset, len, expected: None, hash: None }
    }

    /// Fails the entry with `Stale` unless its path names this version of a file, which has `size` bytes. An index of
    /// ranges needs that. The size guards against equal numbers in another cluster.
    #[must_use]
    pub fn of_version(self, key: FileKey, size: u64) -> Self {
        BatchEntry { expected: Some(DataFile { key, bytes: size }), ..self }
    }

    /// Lets storage nodes send it as a bare range.
    pub(crate) fn with_hash(self, hash: Option<FileHash>) -> Self {
        BatchEntry { hash, ..self }
    }
}

/// The part of a requested range that lies within a file of `size` bytes.
fn within(size: u64, offset: i64, len: u64) -> Range<u64> {
    let start = u64::try_from(offset).map_or_else(|_| size.saturating_sub(offset.unsigned_abs()), |at| at.min(size));
    start..start.saturating_add(len).min(size)
}

impl Client {
    /// Reads many files or byte ranges, with a result for each. All ranges of one path are of one version. Uncommitted
    /// writes are not read.
    ///
    /// Files of an [announced order](Client::announce) and [announced records](Client::announce_records) usually need no
    /// request. Other ranges share a few requests for each storage node.
    ///
    /// ```
    /// use torchfs_core::{BatchEntry, Client, ErrorKind};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = Client::in_memory().await?;
    /// client.write_file("/labels", "cat dog cow").await?;
    /// let entries = [BatchEntry::file("/labels"), BatchEntry::range("/labels", 4, 3), BatchEntry::file("/missing")];
    /// let results = client.read_batch(&entries).await;
    /// assert_eq!(results[0].clone()?, "cat dog cow");
    /// assert_eq!(results[1].clone()?, "dog");
    /// assert!(results[2].as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn read_batch(&self, entries: &[BatchEntry<'_>]) -> Vec<Result<Bytes>> {
        self.open_batch(entries).await.read_to_end().await
    }

    /// As [`Client::read_batch`], for batches of any size: the result knows all lengths, and returns the bytes in parts.
    pub async fn open_batch(&self, entries: &[BatchEntry<'_>]) -> BatchReader {
        self.open_batch_boxed(entries).await
    }

    fn open_batch_boxed<'a>(&'a self, entries: &'a [BatchEntry<'_>]) -> BoxFuture<'a, BatchReader> {
        let open = async move {
            if let Err(error) = self.home().check_process() {
                return BatchReader::new(self.clone(), vec![Err(error); entries.len()]);
            }
            note_read();
            let mut numbers = FxHashMap::with_capacity_and_hasher(entries.len(), FxBuildHasher);
            let mut paths = Vec::with_capacity(entries.len());
            let mut number_of = |path| {
                *numbers.entry(path).or_insert_with(|| {
                    paths.push(path);
                    paths.len() - 1
                })
            };
            let numbers: Vec<usize> = entries.iter().map(|entry| number_of(entry.path)).collect();
            let mut expected = vec![None; paths.len()];
            entries.iter().zip(&numbers).for_each(|(entry, &number)| expected[number] = entry.expected);
            let is_whole = |entry: &BatchEntry<'_>| (entry.offset, entry.len) == (0, u64::MAX);
            let whole = if entries.iter().all(is_whole) { BatchContent::WholeFiles } else { BatchContent::Ranges };
            let files = self.find_sources(&paths, &expected, whole).await;
            let locate = |(entry, number): (&BatchEntry<'_>, usize)| {
                let file = files[number].clone()?;
                if entry.expected.is_some_and(|expected| expected != file.file()) {
                    return Err(Error::new(ErrorKind::Stale, "the file has another version now"))
                        .context(|| file.shown());
                }
                let range = within(file.file().bytes, entry.offset, entry.len);
                Ok(LocatedEntry { file, range, hash: entry.hash, source: EntrySource::Range })
            };
            self.open_located(entries.iter().zip(numbers).map(locate).collect())
        };
        Box::pin(self.home().within(Box::pin(open)))
    }

    /// A batch of whole files that are resolved already.
    pub(super) fn open_whole(&self, files: impl Iterator<Item = Result<FoundFile>>) -> BatchReader {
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
    pub(super) fn open_ranges(&self, file: &Arc<BatchFile>, ranges: impl Iterator<Item = Range<u64>>) -> BatchReader {
        let file = FoundFile::Opened(file.clone());
        let locate = |range| Ok(LocatedEntry { file: file.clone(), range, hash: None, source: EntrySource::Range });
        BatchReader::new(self.clone(), ranges.map(locate).collect())
    }

    fn open_located(&self, mut located: Vec<Result<LocatedEntry>>) -> BatchReader {
        if let Some(cache) = &self.inner.cache {
            cache.note_traffic(self.traffic());
        }
        let reads: Vec<_> = located.iter().flatten().map(|entry| (entry.file.file(), entry.range.clone())).collect();
        let mut unexpected = Vec::new();
        let entries = located.iter_mut().enumerate().filter_map(|(index, entry)| Some((index, entry.as_mut().ok()?)));
        for ((index, entry), expected) in entries.zip(self.inner.orders.records.take(&reads)) {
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
        let batch = BatchReader::new(self.clone(), located);
        if unexpected.is_empty() {
            return batch;
        }
        let unnamed = |file: &FoundFile| {
            if let Some(cache) = &self.inner.cache {
                cache.note_unnamed(file.file().key.ino, true, || Some(file.shown()));
            }
        };
        batch.with_overlapping(|index| unexpected.binary_search(&index).is_ok(), unnamed)
    }

    /// Resolves paths from the listings of datasets, and the others from metadata. A path may have an expected version.
    async fn find_sources(
        &self,
        paths: &[&[u8]],
        expected: &[Option<DataFile>],
        content: BatchContent,
    ) -> Vec<Result<FoundFile>> {
        let orders = &self.inner.orders;
        let listing = async {
            let mut found = orders.listings.resolve(self.namespace(), paths).await?;
            orders.frozen.resolve(self, (paths, expected), &mut found).await.map(|()| found)
        };
        let listed = match listing.await {
            Ok(listed) => listed,
            Err(error) => return paths.iter().map(|path| Err(error.clone()).context(|| shown(path))).collect(),
        };
        let others: Vec<&[u8]> =
            paths.iter().zip(&listed).filter(|(_, it)| it.is_none()).map(|(path, _)| *path).collect();
        if others.is_empty() {
            return listed.into_iter().flatten().map(Ok).collect();
        }
        let mut others = self.look_up_sources(&others, content).await.into_iter().map(|it| it.map(FoundFile::Opened));
        listed.into_iter().filter_map(|file| file.map(Ok).or_else(|| others.next())).collect()
    }

    fn look_up_sources<'a>(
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
                        None => self.find_source(resolver, path).await,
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

    async fn find_source(&self, resolver: &BatchResolver<'_>, path: &[u8]) -> Result<Arc<BatchFile>> {
        if let Some(content) = resolver.listed(path).await? {
            return Ok(Arc::new(BatchFile::with_content(path.into(), content)));
        }
        let found = BatchFile::found(path, resolver.resolve(path).await?)?;
        // The extents of a large file are long, and an order of records has them already.
        match self.inner.orders.records.source(found.file) {
            Some(known) => Ok(known),
            None => Ok(Arc::new(found.open(self.content()).await?)),
        }
    }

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

impl FileSnapshot {
    /// The attributes of this version.
    #[must_use]
    pub fn attr(&self) -> &Attr {
        &self.content.attr
    }

    /// A reader of this version, which begins at offset 0.
    #[must_use]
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
        BatchReader::new(self.open.client.clone(), entries).with_overlapping(|_| true, |_| ())
    }

    /// [`File::check_access`]. A caller that outlasts a token calls it before each batch.
    #[doc(hidden)]
    pub async fn check_access(&self) -> Result<()> {
        self.open.check_access().await
    }

    /// Reads ranges, each with an offset and a length as in [`BatchEntry::range`]. A single range passes through the cache,
    /// which reads ahead of a sequential reader. Of several ranges, only their own bytes are fetched.
    ///
    /// Batches of one client that name the same large ranges fetch them once. For that, one may wait up to five seconds for
    /// another to catch up.
    #[must_use]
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
