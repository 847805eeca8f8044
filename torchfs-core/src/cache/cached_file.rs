//! [`CachedFile`]: one file in the cache, open for reading.

use super::entry::{CacheEntry, EntryHold};
use super::epoch_detector::SLICED_BYTES_MIN;
use super::readahead::Readahead;
use super::reading::{Reading, whole_bytes_max};
use super::{ByteSource, CHUNK_BYTES, DataFile, Shared};
use crate::error::Result;
use crate::policy::{AnnouncedOpen, OrderPosition};
use bytes::Bytes;
use std::cell::RefCell;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use torchfs_protocol::buffer_pool;

thread_local! {
    /// For [`CachedFile::with_content`]: at most 1 MiB for each thread that calls it.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// A file that is open in the cache.
#[derive(Debug)]
pub struct CachedFile {
    /// From the first read on. All opens of the file share it.
    readahead: OnceLock<Arc<Readahead>>,
    hold: EntryHold,
    announced: Option<AnnouncedOpen>,
    position: Option<OrderPosition>,
    /// Whether its open has counted for an epoch without an order.
    is_unannounced: bool,
    reads_ahead: bool,
}

impl CachedFile {
    pub(super) fn new(shared: Arc<Shared>, entry: Arc<CacheEntry>) -> Self {
        CachedFile::held(EntryHold::new(shared, entry))
    }

    pub(super) fn held(hold: EntryHold) -> Self {
        CachedFile {
            readahead: OnceLock::new(),
            hold,
            announced: None,
            position: None,
            is_unannounced: false,
            reads_ahead: true,
        }
    }

    pub(super) fn with_announced(self, announced: Option<AnnouncedOpen>, position: Option<OrderPosition>) -> Self {
        CachedFile { announced, position, is_unannounced: announced.is_none(), ..self }
    }

    /// For a reader of single ranges.
    pub(super) fn without_readahead(self) -> Self {
        CachedFile { readahead: Readahead::off(self.hold.shared.buffers.clone()).into(), reads_ahead: false, ..self }
    }

    /// Whether a read may fetch more than its own pages.
    pub(crate) fn reads_ahead(&self) -> bool {
        self.reads_ahead
    }

    /// Records a use of the whole file without reading it, so that it is not evicted as unused.
    pub(crate) fn touch(&self) {
        let EntryHold { shared, entry } = &self.hold;
        entry.state().chunks.touch(&(0..entry.len), shared.buffers.tick());
    }

    /// Whether an announced order contained the file when it was [opened](super::Cache::opened).
    pub fn is_announced(&self) -> bool {
        self.announced.is_some()
    }

    /// The file after this one in the announced order when it was [opened](super::Cache::opened).
    pub fn next_announced(&self) -> Option<DataFile> {
        self.announced?.next
    }

    pub(crate) fn order_position(&self) -> Option<OrderPosition> {
        self.position.clone()
    }

    /// Calls `use_content` with the whole content of a file of at most 1 MiB, if it can be read without waiting for
    /// storage or the disk. Returns its result, or `None` if it was not called.
    pub fn with_content<T>(&self, use_content: impl FnOnce(&[u8]) -> T) -> Option<T> {
        self.peek_content(use_content).inspect(|_| self.note_read_whole())
    }

    /// [`CachedFile::with_content`] that does not count as a read.
    pub(super) fn peek_content<T>(&self, use_content: impl FnOnce(&[u8]) -> T) -> Option<T> {
        self.use_ready(|in_memory, len| match in_memory {
            Some(content) => Some(use_content(&content)),
            None => BUFFER.with_borrow_mut(|buffer| {
                buffer.resize(buffer.len().max(len), 0);
                let content = &mut buffer[..len];
                self.hold.read_nonblocking(content, 0).then(|| use_content(content))
            }),
        })
    }

    /// As [`CachedFile::with_content`], but returns the content. Prefetched bytes that are still in memory are not copied.
    pub(crate) fn ready_content(&self) -> Option<Bytes> {
        self.use_ready(|in_memory, len| {
            in_memory.or_else(|| {
                buffer_pool::fill(len, |content| self.hold.read_nonblocking(content, 0).then_some(()).ok_or(())).ok()
            })
        })
        .inspect(|_| self.note_read_whole())
    }

    /// Tells the back-off that a reader has got all of the file.
    pub(crate) fn note_read_whole(&self) {
        self.hold.entry.tally().inspect(|tally| tally.note_needed_whole());
    }

    /// Calls `read` with the length of a small file that is complete, and with its content unless that is on the disk.
    fn use_ready<T>(&self, read: impl FnOnce(Option<Bytes>, usize) -> Option<T>) -> Option<T> {
        let EntryHold { shared, entry } = &self.hold;
        let len = entry.len;
        if len > CHUNK_BYTES {
            return None;
        }
        let fetched = {
            let mut state = entry.state();
            state.chunks.touch(&(0..len), shared.buffers.tick());
            if state.chunks.is_complete() { None } else { Some(state.fetches.get(0)?.ended()?.ok()?) }
        };
        let in_memory = match fetched {
            Some(fetched) => Some(fetched.read(0..len).next().filter(|bytes| bytes.len() as u64 == len)?),
            None => None,
        };
        let used = read(in_memory, len as usize)?;
        shared.counters.cache_bytes.add(len);
        shared.counters.hits.add(1);
        Some(used)
    }

    /// Reads a range that lies within the file: cached bytes from the disk, the rest from `source`.
    ///
    /// # Errors
    /// What `source` reports. A failure of the cache is not an error.
    pub async fn read(&self, source: &Arc<dyn ByteSource>, range: Range<u64>) -> Result<Bytes> {
        self.read_pieces(source, range).await.map(buffer_pool::join)
    }

    /// [`CachedFile::read`] without a copy.
    pub(crate) async fn read_pieces(&self, source: &Arc<dyn ByteSource>, range: Range<u64>) -> Result<Vec<Bytes>> {
        let EntryHold { shared, entry } = &self.hold;
        entry.tally().inspect(|tally| tally.note_read(&range));
        if self.reads_ahead && range.start == 0 && entry.len <= whole_bytes_max(true) {
            self.note_read_whole();
        }
        if self.is_unannounced && entry.len >= SLICED_BYTES_MIN && !range.is_empty() {
            shared.epochs.lock().read_unannounced(entry.key.ino, entry.len, &range);
        }
        let readahead = self.readahead.get_or_init(|| {
            let mut state = entry.state();
            let readahead = state.readahead.upgrade().unwrap_or_else(|| Readahead::new(shared.buffers.clone()));
            state.readahead = Arc::downgrade(&readahead);
            readahead
        });
        Reading { readahead, source, len: entry.len, hold: Some(&self.hold), shared: Some(shared) }.read(range).await
    }

    /// As [`Cache::settle`](super::Cache::settle).
    #[cfg(test)]
    pub(super) async fn settle(&self) {
        drop(self.hold.shared.unwritten.acquire_many(super::UNWRITTEN_UNITS_MAX as u32).await);
    }

    /// The path of the file on the disk.
    #[cfg(test)]
    pub(super) fn path(&self) -> std::path::PathBuf {
        self.hold.shared.disk.path(self.hold.entry.name)
    }
}
