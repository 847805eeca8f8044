//! [`ClusterSource`]: the back end of the disk cache's prefetcher, which reads the files of a batch from the cluster.
//!
//! Small files are located by their catalog and fetched together, with few requests to each storage node. Large files
//! are streamed in parts, a few at a time. A failed prefetch is no error: the reader then fetches the file itself.

use crate::cache::{BatchSource, PendingFetch};
use crate::cache_group::ReadIntent;
use crate::client::tables::catalog::Catalogs;
use crate::content::{FileContent, FileRange, RangeReader, StoredVersion};
use crate::error::{Error, ErrorKind, Result};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, stream};
use std::pin::pin;
use std::sync::Arc;
use tokio::time::timeout;
use torchfs_protocol::settings::LEADER_SILENCE_MAX;
use torchfs_protocol::waits::ReadPriority;

/// Concurrent metadata requests per batch.
const METADATA_REQUESTS_MAX: usize = 16;

/// Larger files are fetched individually.
const SMALL_BYTES_MAX: u64 = 4 << 20;

/// Large files that are fetched at a time, in parts.
const LARGE_FILES_MAX: usize = 2;

/// Fetches files from the cluster into a cache.
#[derive(Debug)]
pub(in crate::client) struct ClusterSource {
    reader: RangeReader,
    catalogs: Arc<Catalogs>,
    /// Each large file in flight holds a clone.
    large_files: Arc<()>,
}

/// The location of a file's bytes.
enum FileLocation {
    /// All bytes of a small file.
    Range(FileRange),
    Version(FileContent),
}

#[async_trait]
impl BatchSource for ClusterSource {
    async fn fetch_batch(&self, batch: Vec<PendingFetch>) {
        ReadPriority::prefetch().scope(self.fetch_files(batch)).await;
    }

    fn window_bytes(&self) -> u64 {
        self.reader.window_bytes()
    }
}

impl ClusterSource {
    pub fn new(reader: RangeReader, catalogs: Arc<Catalogs>) -> Self {
        ClusterSource { reader, catalogs, large_files: Arc::default() }
    }

    async fn fetch_files(&self, batch: Vec<PendingFetch>) {
        // Small files with claims are streams too, and two of them would not keep the nodes busy.
        let claimed = batch.iter().filter(|coming| coming.needs_claim() && coming.size() <= SMALL_BYTES_MAX).count();
        // Boxed with explicit types: unnamed closure types in here would keep this future from being spawned.
        let finding: Vec<BoxFuture<'_, Option<(PendingFetch, FileLocation)>>> =
            batch.into_iter().map(|coming| self.find(coming).boxed()).collect();
        let mut finding = stream::iter(finding).buffered(METADATA_REQUESTS_MAX);
        let (mut small, mut large) = (Vec::new(), Vec::<BoxFuture<'_, ()>>::new());
        while let Some(found) = finding.next().await {
            match found {
                Some((coming, FileLocation::Range(range))) => small.push((coming, range)),
                Some((coming, FileLocation::Version(base))) => large.push(self.large(coming, base).boxed()),
                None => {}
            }
        }
        let mut large = stream::iter(large).buffer_unordered(LARGE_FILES_MAX + claimed);
        tokio::join!(self.small(small), async { while large.next().await.is_some() {} });
    }

    /// A reader that tells the cache group why a file is fetched.
    fn reader_for(&self, coming: &PendingFetch) -> RangeReader {
        self.reader.with_intent(match (self.reader.has_group(), coming.is_warmed()) {
            (false, _) => ReadIntent::Unknown,
            (true, true) => ReadIntent::Warming,
            (true, false) => self.catalogs.dataset_id(coming.key()).map_or(ReadIntent::Unknown, ReadIntent::Order),
        })
    }

    /// Locates a file, unless it is small and in a peer cache. On failure its readers fetch it themselves.
    async fn find(&self, mut coming: PendingFetch) -> Option<(PendingFetch, FileLocation)> {
        // The copy of a large file may wait for memory, which must not delay the other files of the batch.
        if coming.size() <= SMALL_BYTES_MAX && !coming.copy_from_peers().await {
            return None;
        }
        let is_small = coming.size() <= SMALL_BYTES_MAX && coming.is_untouched() && !coming.needs_claim();
        if is_small && let Some(range) = self.catalogs.read(self.reader.namespace(), coming.key()) {
            return Some((coming, FileLocation::Range(range)));
        }
        let found = self.base(&coming).await.and_then(|base| match is_small && coming.size() > 0 {
            true => base.range(0..coming.size()).map(FileLocation::Range),
            false => Ok(FileLocation::Version(base)),
        });
        match found {
            Ok(found) => Some((coming, found)),
            Err(error) => {
                self.not_fetched(&mut coming, &error);
                None
            }
        }
    }

    /// The requested version of the file.
    async fn base(&self, coming: &PendingFetch) -> Result<FileContent> {
        // Readers of the file wait for this answer, although they may already know the location.
        let asked = timeout(LEADER_SILENCE_MAX, self.reader.open_listed(coming.key().ino)).await;
        let late = |_| Error::new(ErrorKind::Timeout, "metadata does not respond");
        let file = asked.map_err(late)??;
        if file.key() != coming.key() || file.attr.size != coming.size() {
            return Err(Error::new(ErrorKind::Stale, "the file changed after its order was announced"));
        }
        Ok(file)
    }

    /// Gives up a prefetch. Readers of the file try again and get the error.
    fn not_fetched(&self, coming: &mut PendingFetch, error: &Error) {
        tracing::debug!(%error, ino = %coming.key().ino, "not prefetched");
        coming.give_up(error);
        if matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound | ErrorKind::DataLoss) {
            self.catalogs.note_moved(coming.key());
        }
    }

    async fn large(&self, mut coming: PendingFetch, base: FileContent) {
        if !coming.copy_from_peers().await {
            return;
        }
        let delivered = self.deliver_parts(&mut coming, base).await;
        self.finish(coming, delivered).await;
    }

    /// Delivers the remaining parts of a file. The large files in flight share the window.
    async fn deliver_parts(&self, coming: &mut PendingFetch, base: FileContent) -> Result<()> {
        let _in_flight = self.large_files.clone();
        let version = StoredVersion { file: Arc::new(base), reader: self.reader_for(coming) };
        let share_bytes = || self.window_bytes() / (Arc::strong_count(&self.large_files) as u64 - 1);
        coming.stream_from(&version, &share_bytes).await
    }

    /// Ends a prefetch. If its stripe was deleted, tries once more: compaction may have moved the file.
    async fn finish(&self, mut coming: PendingFetch, mut delivered: Result<()>) {
        if delivered.as_ref().is_err_and(|error| error.kind() == ErrorKind::Stale) {
            self.catalogs.note_moved(coming.key());
            delivered = match Box::pin(self.base(&coming)).await {
                Ok(base) => self.deliver_parts(&mut coming, base).await,
                Err(error) => Err(error),
            };
        }
        if let Err(error) = delivered {
            self.not_fetched(&mut coming, &error);
        }
    }

    /// Fetches all files with few requests. Each file is delivered as soon as all of its parts have arrived.
    async fn small(&self, files: Vec<(PendingFetch, FileRange)>) {
        let Some(reader) = files.first().map(|(coming, _)| self.reader_for(coming)) else { return };
        let (mut waiting, ranges): (Vec<_>, _) = files.into_iter().map(|(coming, range)| (Some(coming), range)).unzip();
        let mut answers = pin!(reader.fetch_each(ranges).fuse());
        let mut delivering = FuturesUnordered::<BoxFuture<'_, ()>>::new();
        loop {
            tokio::select! {
                Some((number, bytes)) = answers.next() => {
                    delivering.extend(waiting[number].take().map(|coming| self.deliver(coming, bytes).boxed()));
                }
                Some(()) = delivering.next() => {}
                else => return,
            }
        }
    }

    async fn deliver(&self, mut coming: PendingFetch, bytes: Result<Bytes>) {
        let delivered = match bytes {
            Ok(data) => coming.deliver(data).await,
            Err(error) => Err(error),
        };
        self.finish(coming, delivered).await;
    }
}
