//! [`Vfs`]: what a mount needs from a client besides its namespace and its files.

use super::records::PrefetchedRecord;
use super::recovery::store::RecoveryStore;
use super::{Client, File, OpenMode, Vfs};
use crate::cache::AnsweredRequest;
use crate::content::FileContent;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId, Version};
use crate::namespace::staging_name;
use crate::policy::{DataFile, OrderName};
use futures::stream::BoxStream;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{
    Attr, AttrChange, Content, DirEntry, FileKind, IfExists, MetaOp, MetaQuery, Name, NewInode, QueryReply, RenameMode,
};

/// Time limit for asking metadata whether a file still has a name. After a timeout its saved writes are kept.
const NAME_DEADLINE: Duration = Duration::from_secs(1);

impl Vfs<'_> {
    /// The lazy files that have failed their checksum, as they are found. The caller must drop what it caches of them.
    pub fn damaged_files(self) -> BoxStream<'static, InodeId> {
        self.client.content().origins().damaged().inodes()
    }

    /// Creates a regular file and opens it for reading and writing. With [`IfExists::Keep`] it opens an existing file.
    pub async fn create_inode(self, parent: InodeId, name: Name, inode: NewInode, if_exists: IfExists) -> Result<File> {
        let attr = self.client.namespace().create(parent, name.clone(), inode, if_exists).await?;
        if attr.kind == FileKind::File && attr.version == Version::NEW {
            // Nothing was committed to this file yet, so its content is known to be empty.
            let base = Arc::new(FileContent::new(attr, Content::default()));
            let open = self.client.open_files().get_or_insert(&base);
            open.name.get_or_init(|| (parent, name));
            return Ok(File::new(self.client.clone(), open, OpenMode::ReadWrite));
        }
        self.open_inode(attr.ino).await
    }

    /// Like [`Client::open_inode`], but no `sync` reports the writes that its drop discards. The caller does that.
    pub async fn open_inode(self, ino: InodeId) -> Result<File> {
        self.client.open_in_mode(ino, None).await
    }

    /// Opens a file for reading that a kernel has opened without a request. During an outage, it gets the version that
    /// was requested last, as an open file would have.
    pub async fn reopen(self, ino: InodeId) -> Result<File> {
        let namespace = self.client.namespace();
        let remembered = || {
            let QueryReply::Opened(attr, content) = namespace.last_answer(&MetaQuery::Open(ino))? else { return None };
            let open = self.client.open_files().get_or_insert(&Arc::new(FileContent::new(attr, content)));
            Some(File::new(self.client.clone(), open, OpenMode::Read))
        };
        namespace.or_in_outage(self.open_inode(ino), remembered).await
    }

    /// Creates an empty file without a name and opens it. It is deleted after it is closed, unless
    /// [`MetaOp::Link`] gives it a name first. It gets the erasure code of `directory`.
    ///
    /// # Errors
    /// `NotFound` if the directory was removed, otherwise errors of metadata.
    pub async fn create_unnamed(self, directory: InodeId, inode: NewInode) -> Result<File> {
        let name = staging_name(b"unnamed")?;
        let create =
            MetaOp::Create { parent: directory, name: name.clone(), inode, if_exists: IfExists::Fail, content: None };
        // In one batch, so that no other client sees the name.
        let replies = self.client.namespace().batch(vec![create, MetaOp::Unlink { parent: directory, name }]).await?;
        let unlinked = replies.into_iter().reduce(|created, unlinked| created.and(unlinked));
        let attr = unlinked.and_then(|reply| reply.map(|reply| reply.attr().cloned()).transpose());
        let attr = attr.ok_or_else(|| Error::new(ErrorKind::Protocol, "metadata returned no inode"))??;
        self.client.inner.reporter.note_unlinked(attr.ino);
        let open = self.client.open_files().get_or_insert(&Arc::new(FileContent::new(attr, Content::default())));
        Ok(File::new(self.client.clone(), open, OpenMode::ReadWrite))
    }

    /// Changes attributes of an inode. If the file has uncommitted writes, their commit keeps a modification time set
    /// here.
    pub async fn set_attr_inode(self, ino: InodeId, change: AttrChange) -> Result<Attr> {
        let open = self.client.open_files().get(ino);
        if let Some(open) = open {
            return open.set_attr(self.client.namespace(), change).await;
        }
        let attr = self.client.namespace().set_attr(ino, change.clone()).await?;
        // It may have been opened meanwhile.
        if let Some(open) = self.client.open_files().get(ino) {
            open.state().apply_attr_change(&change, &attr);
        }
        Ok(attr)
    }

    /// [`MetaSession::unlink`](crate::meta::MetaSession::unlink), then [`Vfs::name_removed`].
    pub async fn unlink(self, parent: InodeId, name: Name) -> Result<Attr> {
        let removed = self.client.namespace().unlink(parent, name).await?;
        self.name_removed(removed.ino).await;
        Ok(removed)
    }

    /// [`MetaSession::rename`](crate::meta::MetaSession::rename), then [`Vfs::name_removed`]. Returns the moved inode.
    ///
    /// # Errors
    /// Errors of metadata, and that of the file's last write or commit if its content is not stored.
    pub async fn rename(self, from: (InodeId, Name), to: (InodeId, Name), mode: RenameMode) -> Result<Attr> {
        if self.has_unstored_files() {
            for (parent, name) in std::iter::once(&from).chain((mode == RenameMode::Exchange).then_some(&to)) {
                let moved = self.client.namespace().lookup(*parent, name.clone()).await?;
                Box::pin(self.require_stored(&moved)).await?;
            }
        }
        let is_harmless = match self.client.queue() {
            Some(queue) if mode != RenameMode::Exchange => Box::pin(queue.keeps_readers(from.0, to.0)).await?,
            _ => false,
        };
        if !is_harmless {
            let ((parent, name), (new_parent, new_name)) = (from.clone(), to.clone());
            self.client.separate_for(&[MetaOp::Rename { parent, name, new_parent, new_name, mode }]).await?;
        }
        let (moved, replaced) = self.client.namespace().rename(from, to, mode).await?;
        if let Some(replaced) = replaced {
            self.name_removed(replaced).await;
        }
        Ok(moved)
    }

    /// [`MetaSession::link`](crate::meta::MetaSession::link), for a file that may enter a scope.
    pub async fn link(self, ino: InodeId, parent: InodeId, name: Name) -> Result<Attr> {
        self.client.separate_for(&[MetaOp::Link { ino, parent, name: name.clone() }]).await?;
        self.client.namespace().link(ino, parent, name).await
    }

    /// Must be called after the [namespace](Client::namespace) has removed a name of a file. After the last name is
    /// gone, the file's saved writes are deleted. If the file is open, metadata is told to keep it.
    pub async fn name_removed(self, ino: InodeId) {
        if self.client.open_files().get(ino).is_some() {
            self.client.inner.reporter.note_unlinked(ino);
        }
        let Some(recovery) = self.client.inner.recovery.clone().filter(|recovery| recovery.may_contain(ino)) else {
            return;
        };
        self.client.home().finish(self.forget_unnamed(recovery, ino)).await;
    }

    /// Deletes the saved writes of a file if it has no name left.
    async fn forget_unnamed(self, recovery: Arc<RecoveryStore>, ino: InodeId) {
        let is_gone = match tokio::time::timeout(NAME_DEADLINE, self.client.namespace().attr(ino)).await {
            Ok(Ok(attr)) => attr.nlink == 0,
            Ok(Err(error)) => error.kind() == ErrorKind::NotFound,
            Err(_) => false,
        };
        if is_gone && let Err(error) = blocking(move || recovery.remove_writes_of(ino)).await {
            tracing::warn!("cannot remove saved writes of the deleted file {ino}: {error}");
        }
    }

    /// Passes a part of a directory listing to the cache, which predicts reads in that order. `first` is the number of
    /// entries before `entries`. Parts come in order of names. [`Client::read_dir`] calls it; callers that list by
    /// inode must call it themselves.
    pub fn listed(self, first: u64, entries: &[DirEntry]) {
        if let Some(cache) = &self.client.inner.cache
            && cache.policies().1.follows_listings()
        {
            let files = entries.iter().filter(|entry| entry.attr.kind == FileKind::File).map(|entry| DataFile {
                key: FileKey { ino: entry.attr.ino, version: entry.attr.version },
                bytes: entry.attr.size,
            });
            cache.listed(first, &files.collect::<Vec<_>>());
        }
    }

    /// Like [`File::with_content`], for a file that is about to be opened, such as the [next
    /// one of an order](File::next_announced). It counts neither as an open nor as a read.
    pub fn with_content<T>(self, file: DataFile, use_content: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let inner = &self.client.inner;
        match inner.orders.records.peek_file(file).filter(|_| file.bytes <= crate::cache::CHUNK_BYTES) {
            Some(content) => Some(use_content(&content)),
            None => inner.cache.as_ref()?.with_content(file, use_content),
        }
    }

    /// The unread whole files at some places of an order. They end with the epoch of the place before.
    pub fn unread_files(self, order: Option<&OrderName>, places: Range<u64>) -> Vec<Option<DataFile>> {
        let inner = &self.client.inner;
        let in_memory = order.and_then(|name| inner.orders.records.unread_files(name, places.clone()));
        in_memory.or_else(|| Some(inner.cache.as_ref()?.unread_files(order, places))).unwrap_or_default()
    }

    /// Counts an announced file as opened and read. Its reader gets the pages that [`Vfs::with_content`] has provided.
    pub fn count_as_read(self, file: DataFile) {
        let _entered = self.client.home().enter();
        let inner = &self.client.inner;
        if let Some(expected) = inner.orders.records.take_file(file) {
            expected.record.inspect(PrefetchedRecord::note_needed_whole);
        } else if let Some(cached) = inner.cache.as_ref().and_then(|cache| cache.opened(file)) {
            cached.note_read_whole();
        }
        self.client.stripes().note_used(file.bytes);
    }

    /// Records an answered request of this client.
    /// [`EpochStats::reader_time`](crate::cache::EpochStats::reader_time) is computed from these records.
    pub fn request_answered(self, request: &AnsweredRequest) {
        if let Some(cache) = &self.client.inner.cache {
            cache.request_answered(request);
        }
    }

    /// The number of an inode in the whole file system. It differs only for the root of a client with a
    /// [directory](super::ClientBuilder::directory).
    pub fn cluster_inode(self, ino: InodeId) -> InodeId {
        if ino == InodeId::ROOT { self.client.inner.root } else { ino }
    }
}

impl Client {
    /// The interface for mounts.
    #[doc(hidden)]
    pub fn vfs(&self) -> Vfs<'_> {
        Vfs { client: self }
    }
}
