//! [`File`]: an open file. All opens of an inode share one state (`shared`), which the client finds in its `table`.
//!
//! `read` combines uncommitted writes with the committed version, `write` stages bytes and uploads full stripes, and
//! `commit` makes them visible. `room` refuses writes that cannot fit, and `unstored` renames of files that lack some.

mod access;
pub(super) mod async_io;
pub(super) mod bound;
pub(super) mod commit;
pub(super) mod copy;
pub(super) mod credit;
mod deferred_attrs;
mod holes;
mod lock;
mod open_writer;
pub(super) mod options;
pub(super) mod periodic;
mod prefetched;
mod read;
mod recovery_copy;
pub(super) mod reporter;
mod room;
pub(super) mod shared;
mod staging_room;
pub(super) mod table;
pub(super) mod unstored;
pub(super) mod witness;
pub(super) mod write;

use super::Client;
use super::writing::staging::PreferredStorage;
use crate::cache::{CHUNK_BYTES, CachedFile, UncachedFile};
use crate::content::{FileContent, Provenance};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId, Version};
use crate::namespace::shown;
use crate::policy::DataFile;
use bytes::Bytes;
use futures::future::BoxFuture;
use open_writer::OpenWriter;
use parking_lot::Mutex;
use prefetched::OrderedOpen;
use shared::{OpenLock, SharedFile};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use torchfs_protocol::meta::Attr;
use torchfs_protocol::security::TokenId;
use torchfs_protocol::settings::FILE_BYTES_MAX;
use torchfs_protocol::waits::note_read;

/// An open file. Cheap to clone. All opens of one inode through one [`Client`] share the same content: the newest
/// version that the client knows, with its uncommitted writes. A later open or [`Client::refresh`] may find a newer
/// version. Each read returns data of one version. A file that is [replaced](Client::write_file) keeps its
/// content for its open handles.
///
/// Call [`File::close`] after writing. Dropping a `File` does not commit: uncommitted changes are lost with the last
/// clone or open that may write. [`Client::sync`] or [`Client::shutdown`] reports that. A file that was opened by path
/// cannot be renamed or published then.
#[derive(Clone, Debug)]
pub struct File {
    pub(super) client: Client,
    pub(super) open: Arc<SharedFile>,
    pub(super) reader: Arc<ReaderState>,
    pub(super) mode: OpenMode,
}

/// The operations that an open file allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Reading.
    Read,
    /// Reading and writing.
    ReadWrite,
    /// Reading and writing. [`File::writer`] begins at the end of the file.
    Append,
}

/// Names the content of a version of one file.
type ContentId = (Version, Provenance);

/// State of one open: readahead, cache entry and lock.
#[derive(Debug, Default)]
pub(super) struct ReaderState {
    /// The version that was read last without a cache entry.
    pub uncached: Mutex<Option<(ContentId, Arc<UncachedFile>)>>,
    /// The cache entry of the version that was read last.
    cache_entry: Mutex<Option<(FileKey, Option<Arc<CachedFile>>)>>,
    ordered: OnceLock<OrderedOpen>,
    /// The bytes that were read beside announced ranges, since the last one that was read in its turn.
    unannounced_bytes: AtomicU64,
    /// It is dropped before the lock, so that the next holder finds no abandoned writes.
    writer: Option<OpenWriter>,
    pub lock: OnceLock<Arc<OpenLock>>,
    /// The last token that was permitted to read the file.
    token: Mutex<Option<TokenId>>,
}

impl File {
    pub(super) fn new(client: Client, open: Arc<SharedFile>, mode: OpenMode) -> Self {
        let writer = (mode != OpenMode::Read).then(|| OpenWriter::new(client.clone(), open.clone()));
        let reader =
            Arc::new(ReaderState { token: client.namespace().token().into(), writer, ..ReaderState::default() });
        File { client, open, reader, mode }
    }

    /// The inode number.
    pub fn ino(&self) -> InodeId {
        self.open.ino
    }

    /// The mode in which the file was opened.
    pub fn mode(&self) -> OpenMode {
        self.mode
    }

    /// The attributes, including this client's uncommitted size and mtime.
    pub fn attr(&self) -> Attr {
        self.open.state().attr()
    }

    /// Tells the cache that this open is for reading. The open counts for its epoch, and the cache may fetch the files
    /// that follow in an announced order. [`Client::open`] calls it. Callers that open a file by inode for reading must
    /// call it once, before the first read.
    pub fn begin_reading(&self) {
        self.begin_reading_at(None);
    }

    fn begin_reading_at(&self, path: Option<&[u8]>) {
        let _entered = self.client.home().enter();
        note_read();
        let base = self.latest();
        if base.provenance != Provenance::Cluster || self.reader.ordered.get().is_some() {
            return;
        }
        let key = base.key();
        let file = DataFile { key, bytes: base.attr.size };
        let orders = &self.client.inner.orders;
        let cache = self.client.inner.cache.as_ref();
        cache.inspect(|cache| cache.note_traffic(self.client.traffic()));
        if let Some(expected) = orders.records.take_file(file) {
            let record = expected.record.map(|record| record.downgrade());
            self.reader.ordered.get_or_init(|| OrderedOpen {
                file,
                record,
                next: expected.next,
                position: expected.position,
            });
        } else if let Some(cache) = cache
            // The ranges of a file count when they are read.
            && (orders.records.source(file).is_none() || cache.is_announced(key))
        {
            orders.catalogs.note_version(key);
            let cached = self.reader.cache_entry(key, || cache.opened(file).map(Arc::new));
            if cached.is_some_and(|cached| !cached.is_announced()) {
                cache.note_unnamed(key.ino, false, || path.map(shown));
            }
        }
    }

    /// Lets the cache evict the file while it is open. Later reads do not count as another open.
    pub fn release_cache_entry(&self) {
        self.reader.release_cache_entry();
    }

    /// Writes at `offset`. Full stripes of sequential data are encoded and sent in the background. If that fails, the
    /// next [`File::commit`] sends them again and reports any failure.
    ///
    /// A cancelled write may have written a beginning of the bytes. Repeat it, or drop the file without a commit.
    ///
    /// # Errors
    /// `FileTooLarge`, `NotPermitted` if the file was opened for reading. `PermissionDenied` if the token may not write it.
    /// `NoSpace` if the bytes would exceed a quota, if the cluster is full, or if other data fills the disk of the staging
    /// directory. Until these bytes are written after all, no commit replaces content that was truncated, and the file
    /// cannot be renamed.
    pub async fn write_at(&self, offset: u64, data: Bytes) -> Result<()> {
        self.write_at_boxed(offset, data).await
    }

    fn write_at_boxed(&self, offset: u64, data: Bytes) -> BoxFuture<'_, Result<()>> {
        self.client.home().boxed(async move {
            self.check_change(offset.checked_add(data.len() as u64))?;
            let range = offset..offset + data.len() as u64;
            let written = async {
                self.admit(range.clone()).await?;
                self.stage(offset, data, PreferredStorage::Disk).await
            };
            let Err(error) = written.await else { return Ok(()) };
            let is_first = self.open.state().refusal.is_none();
            self.open.state().record_refusal(range, error.clone());
            if is_first {
                self.note_unstored(&error).await;
            }
            Err(error)
        })
    }

    /// Records that written bytes are lost: the kernel drops pages of a memory mapping that it cannot write back. A
    /// commit would mix old and new pages. Therefore each commit fails with `error` until the file is truncated to 0
    /// bytes or all its handles are closed.
    pub fn write_lost(&self, error: Error) {
        self.open.state().lost = Some(error);
    }

    /// Truncates or extends the file to `size` bytes.
    ///
    /// # Errors
    /// `FileTooLarge`, `NotPermitted` if the file was opened for reading.
    pub async fn truncate(&self, size: u64) -> Result<()> {
        self.check_change(Some(size))?;
        self.open.state().truncate(size);
        if size == 0 {
            self.client.home().finish(self.forget_losses()).await;
        }
        Ok(())
    }

    /// Combines attributes from metadata with the size and times of the content that this file reads.
    pub fn with_uncommitted(&self, attr: Attr) -> Attr {
        self.open.state().with_uncommitted(attr)
    }

    /// The newest known version.
    pub(super) fn latest(&self) -> Arc<FileContent> {
        self.open.state().latest.clone()
    }

    pub(super) fn check_change(&self, end: Option<u64>) -> Result<()> {
        if self.mode == OpenMode::Read {
            return Err(Error::new(ErrorKind::NotPermitted, "the file was opened for reading only"));
        }
        match end {
            Some(end) if end <= FILE_BYTES_MAX => Ok(()),
            _ => Err(Error::new(ErrorKind::FileTooLarge, format!("a file has at most {FILE_BYTES_MAX} bytes"))),
        }
    }

    /// Whether an announced order contained the file when [reading began](File::begin_reading).
    pub fn is_announced(&self) -> bool {
        self.reader.ordered.get().is_some()
            || self.cache_entry(&self.latest()).is_some_and(|place| place.is_announced())
    }

    /// The file that follows this one in an announced order.
    pub fn next_announced(&self) -> Option<DataFile> {
        match self.reader.ordered.get() {
            Some(open) => open.next,
            None => self.cache_entry(&self.latest())?.next_announced(),
        }
    }

    /// Calls `use_content` with the whole content of a file of at most 1 MiB. This works only if the cache can return
    /// the content at once and there are no uncommitted changes. Otherwise returns `None`; use [`File::read_at`] then.
    pub fn with_content<T>(&self, use_content: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let base = {
            let state = self.open.state();
            if state.is_dirty() {
                return None;
            }
            state.latest.clone()
        };
        let used = match self.prefetched(&base).filter(|_| base.attr.size <= CHUNK_BYTES) {
            Some(record) => record.ready_bytes(&(0..base.attr.size)).map(|content| use_content(&content)),
            None => self.cache_entry(&base)?.with_content(use_content),
        };
        used.inspect(|_| self.client.stripes().note_used(base.attr.size))
    }

    /// Whether there are uncommitted changes.
    pub fn is_dirty(&self) -> bool {
        self.open.state().is_dirty()
    }

    /// Makes all writes durable in the cluster and visible to other clients, as one new version. Does nothing without
    /// changes. After a cancellation, the cluster has all of them or none, and the commit can be repeated.
    ///
    /// # Errors
    /// If any data could not be stored. Other clients then still see the old version. The staged bytes are kept, so a
    /// later commit may succeed.
    pub async fn commit(&self) -> Result<Attr> {
        Ok(self.commit_changes().await?.unwrap_or_else(|| self.attr()))
    }

    /// Commits all writes unless the file was opened for reading only, releases its [lock](File::lock), and closes it.
    /// With [write-back](Client::allow_write_back), the commit may only be queued.
    ///
    /// # Errors
    /// See [`File::commit`], which leaves the file open for another attempt. After a failed `close`, the writes are lost
    /// unless there is another clone or open that may write.
    pub async fn close(self) -> Result<Attr> {
        let committed =
            if self.mode == OpenMode::Read { Ok(None) } else { self.client.home().run(self.commit_or_queue()).await };
        let committed = committed.map(|attr| attr.unwrap_or_else(|| self.attr()));
        let released = Box::pin(self.release_lock()).await;
        committed.and_then(|attr| released.map(|()| attr))
    }

    /// Drops it on purpose: no later call reports the uncommitted writes that end with its last clone. A file that its open
    /// has created stays, empty. It cannot be renamed or published until it is written again.
    pub fn abort(self) {
        if let Some(writer) = &self.reader.writer {
            writer.abort();
        }
    }
}

#[doc(hidden)]
impl File {
    /// [`File::write_at`] for mapped pages, whose errors reach no program. It leaves the check for space to the commit.
    pub fn write_mapped(&self, offset: u64, data: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.check_change(offset.checked_add(data.len() as u64))?;
            self.stage(offset, data, PreferredStorage::Disk).await
        })
    }

    /// Repeats a write from the journal of a mount. It was admitted before, and needs no space on the local disk.
    pub fn repeat_write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.stage(offset, data, PreferredStorage::Memory))
    }

    /// Whether the only uncommitted change is a truncation of all committed bytes.
    pub fn is_only_emptied(&self) -> bool {
        self.open.state().is_only_emptied()
    }
}

impl ReaderState {
    /// The cache entry of a version. `pin` is called once per version.
    pub fn cache_entry(&self, key: FileKey, pin: impl FnOnce() -> Option<Arc<CachedFile>>) -> Option<Arc<CachedFile>> {
        let mut cache_entry = self.cache_entry.lock();
        match &*cache_entry {
            Some((known, place)) if *known == key => place.clone(),
            _ => cache_entry.insert((key, pin())).1.clone(),
        }
    }

    fn release_cache_entry(&self) {
        // Dropped after the lock is released.
        let released = self.cache_entry.lock().take();
        drop(released);
    }
}
