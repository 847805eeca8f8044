//! The methods of [`Client`] for batches, orders and datasets. Each passes the work to the part below that does it.
//!
//! All paths of a batch are resolved first, each to one version.

mod frozen;
mod orders;
mod range_stream;
mod snapshot;

pub use range_stream::RangeStreamOptions;
pub use snapshot::FileSnapshot;

use crate::AsPath;
use crate::client::Client;
use crate::client::batch::reader::{EntrySource, LocatedEntry};
use crate::client::batch::resolver::BatchContent;
use crate::client::batch::{BatchReader, within};
use crate::client::tables::found::FoundFile;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::namespace::shown;
use crate::policy::DataFile;
use crate::remote_path::without_scheme;
use bytes::Bytes;
use futures::future::BoxFuture;
use rustc_hash::{FxBuildHasher, FxHashMap};
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::waits::note_read;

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
    pub fn file<F>(path: &'a (impl AsPath<F> + ?Sized)) -> Self {
        BatchEntry::range(path, 0, u64::MAX)
    }

    /// Up to `len` bytes at `offset`. A negative offset counts from the end. The range is cut at the end of the file.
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
        let sources = &self.inner.orders.sources;
        let open = async move {
            if let Err(error) = self.home().check_process() {
                return BatchReader::new(sources, vec![Err(error); entries.len()]);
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
            sources.open_located(entries.iter().zip(numbers).map(locate).collect())
        };
        Box::pin(self.home().within(Box::pin(open)))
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
            orders.frozen.resolve((paths, expected), &mut found).await.map(|()| found)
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
        let mut others =
            orders.sources.look_up_files(&others, content).await.into_iter().map(|it| it.map(FoundFile::Opened));
        listed.into_iter().filter_map(|file| file.map(Ok).or_else(|| others.next())).collect()
    }
}
