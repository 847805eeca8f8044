//! [`OpenIndex`]: reads the index file of a snapshot, whose format is in docs/internals/index-format.md.
//!
//! Opening reads only the trailer and the head, which stays in memory. Blocks of rows are read on demand, and adjacent
//! reads are coalesced. The file is copied to the disk cache in the background if it is small enough, because a
//! shuffled epoch would otherwise need a second read from storage for each sample.

use crate::cache::ByteSource;
use crate::cache_group::ReadIntent;
use crate::client::batch::ReadSources;
use crate::client::tables::file::BatchFile;
use crate::content::{FileContent, StoredVersion};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::recent_map::RecentMap;
use crate::snapshot_index::{HashedRecord, IndexAttributes, IndexHead, TRAILER_BYTES, damaged, head_range};
use bytes::Bytes;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{Attr, Content};
use torchfs_protocol::waits::ReadPriority;

/// Neighbouring blocks are read together, up to this many bytes.
const READ_BYTES_MAX: u64 = 1 << 20;

/// Reading over a gap of this size costs less than another request.
const GAP_BYTES_MAX: u64 = 4096;

/// Rows of lines that are read at a time, with the gaps between them.
const LINES_AT_A_TIME: usize = 4096;

/// An index is copied to the disk cache if it takes at most this part of it.
const CACHE_PART: u64 = 4;

/// Lines that orders have looked up, by their index and their offset in it. Their batches then read no index. It keeps
/// nearly two parts for each of eight ranks, in up to 98 MiB.
pub(super) type RecentLines = Mutex<RecentMap<(InodeId, u64), HashedRecord, 900_000>>;

#[derive(Debug)]
pub(super) struct OpenIndex {
    pub content: Arc<FileContent>,
    pub head: Arc<IndexHead>,
    file: Arc<BatchFile>,
    attributes: OnceCell<Arc<IndexAttributes>>,
    /// Set after an error that another index may not have.
    is_broken: AtomicBool,
    /// Copies it to the disk cache, and keeps it there.
    copy: OnceLock<Option<AbortOnDropHandle<()>>>,
}

async fn read_one(sources: &Arc<ReadSources>, file: &Arc<BatchFile>, range: Range<u64>) -> Result<Bytes> {
    sources.open_ranges(file, std::iter::once(range)).read_to_end().await.remove(0)
}

impl OpenIndex {
    /// `directory` names it in errors.
    pub async fn open(
        sources: &Arc<ReadSources>,
        directory: &[u8],
        attr: Attr,
        content: Content,
    ) -> Result<Arc<OpenIndex>> {
        let (size, content) = (attr.size, Arc::new(FileContent::new(attr, content)));
        let file = Arc::new(BatchFile::with_content([directory, b"(index)"].concat().into(), content.clone()));
        let trailer = read_one(sources, &file, size.saturating_sub(TRAILER_BYTES)..size).await?;
        let (range, checksum) = head_range(&trailer, size)?;
        let bytes = read_one(sources, &file, range.clone()).await?;
        let head = Arc::new(blocking(move || IndexHead::decode(&bytes, range.start, checksum)).await?);
        Ok(Arc::new(OpenIndex {
            content,
            head,
            file,
            attributes: OnceCell::new(),
            is_broken: false.into(),
            copy: OnceLock::new(),
        }))
    }

    pub fn with_directory(self: Arc<Self>, ino: InodeId) -> Result<Arc<Self>> {
        if self.head.has_directory(ino) { Ok(self) } else { Err(damaged("it lacks this directory")) }
    }

    /// `None` for an index of release 0.4.
    pub async fn attributes(&self, sources: &Arc<ReadSources>) -> Result<Option<Arc<IndexAttributes>>> {
        let Some(range) = self.head.attributes.clone() else { return Ok(None) };
        let read = async || {
            let (bytes, head) = (read_one(sources, &self.file, range).await?, self.head.clone());
            blocking(move || IndexAttributes::decode(&bytes, &head).map(Arc::new)).await
        };
        self.attributes.get_or_try_init(read).await.cloned().map(Some).map_err(|error| self.failed(error))
    }

    pub fn ino(&self) -> InodeId {
        self.file.file.key.ino
    }

    pub fn is_broken(&self) -> bool {
        self.is_broken.load(Relaxed)
    }

    /// Notes an error of reading or decoding it.
    pub fn failed(&self, error: Error) -> Error {
        if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Stale | ErrorKind::DataLoss) {
            self.is_broken.store(true, Relaxed);
        }
        error
    }

    pub async fn read(&self, sources: &Arc<ReadSources>, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let (mut reads, mut numbers) = (Vec::<Range<u64>>::new(), Vec::with_capacity(ranges.len()));
        for range in ranges {
            let follows = |last: &&mut Range<u64>| {
                (last.end..=last.end + GAP_BYTES_MAX).contains(&range.start) && range.end - last.start <= READ_BYTES_MAX
            };
            match reads.last_mut().filter(follows) {
                Some(last) => last.end = range.end,
                None => reads.push(range.clone()),
            }
            numbers.push(reads.len() - 1);
        }
        let read = sources.open_ranges(&self.file, reads.iter().cloned()).read_to_end().await;
        let slice = |(range, number): (&Range<u64>, usize)| {
            let start = (range.start - reads[number].start) as usize;
            Ok(read[number].as_ref().map_err(Error::clone)?.slice(start..start + (range.end - range.start) as usize))
        };
        ranges.iter().zip(numbers).map(slice).collect()
    }

    /// The lines whose rows are in these ranges.
    pub async fn lines(
        &self,
        sources: &Arc<ReadSources>,
        recent: &RecentLines,
        rows: &[Range<u64>],
    ) -> Result<Vec<HashedRecord>> {
        let known: Vec<_> =
            rows.iter().map(|row| recent.lock().get((self.ino(), row.start)).copied().ok_or(row)).collect();
        let mut missing: Vec<Range<u64>> = known.iter().filter_map(|known| known.err().cloned()).collect();
        missing.sort_unstable_by_key(|row| row.start);
        missing.dedup();

        let mut read = Vec::with_capacity(missing.len());
        for some in missing.chunks(LINES_AT_A_TIME) {
            for (row, bytes) in some.iter().zip(self.read(sources, some).await?) {
                let line = HashedRecord::decode(&bytes);
                recent.lock().insert((self.ino(), row.start), line);
                read.push(line);
            }
        }
        let newly_read = |row: &Range<u64>| read[missing.partition_point(|it| it.start < row.start)];
        Ok(known.into_iter().map(|known| known.unwrap_or_else(newly_read)).collect())
    }

    /// Begins to copy it to the disk cache, once. Each sample of a full shuffle would otherwise cost storage a second read.
    pub fn copy_to_cache(&self, sources: &ReadSources) {
        self.copy.get_or_init(|| {
            let (file, cache) = (self.file.file, sources.cache.as_ref()?);
            let fits = file.bytes <= cache.stats().limit_bytes / CACHE_PART;
            let cached = fits.then(|| cache.open_file(file.key, file.bytes))??;
            let reader = sources.content.with_intent(ReadIntent::Order(file.key.ino.0));
            let source: Arc<dyn ByteSource> = Arc::new(StoredVersion { file: self.content.clone(), reader });
            let copy = async move {
                for start in (0..file.bytes).step_by(READ_BYTES_MAX as usize) {
                    if let Err(error) = cached.read(&source, start..file.bytes.min(start + READ_BYTES_MAX)).await {
                        return tracing::warn!("the index of a snapshot is read from storage for each sample: {error}");
                    }
                }
                std::future::pending().await
            };
            Some(AbortOnDropHandle::new(tokio::spawn(ReadPriority::prefetch().scope(copy))))
        });
    }
}
