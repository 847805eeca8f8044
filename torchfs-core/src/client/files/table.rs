//! [`OpenFiles`]: the table in which all opens of an inode find their shared state.

use super::shared::SharedFile;
use super::{File, OpenMode};
use crate::client::Client;
use crate::content::FileContent;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::namespace::refuse_frozen;
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use torchfs_protocol::meta::{Attr, FileKind};

/// The open files, by inode.
#[derive(Debug, Default)]
pub(in crate::client) struct OpenFiles {
    files: HashMap<InodeId, Weak<SharedFile>>,
    /// At this number of files, entries of closed files are removed from the table.
    tidy_at: usize,
}

impl OpenFiles {
    pub fn get_or_insert(&mut self, base: &Arc<FileContent>) -> Arc<SharedFile> {
        let ino = base.attr.ino;
        if let Some(open) = self.get(ino) {
            return open;
        }
        if self.files.len() >= self.tidy_at {
            self.files.retain(|_, open| open.strong_count() > 0);
            self.tidy_at = (2 * self.files.len()).max(64);
        }
        let open = Arc::new(SharedFile::new(base.clone()));
        self.files.insert(ino, Arc::downgrade(&open));
        open
    }

    pub fn get(&self, ino: InodeId) -> Option<Arc<SharedFile>> {
        self.files.get(&ino)?.upgrade()
    }

    pub fn all(&self) -> Vec<Arc<SharedFile>> {
        self.files.values().filter_map(Weak::upgrade).collect()
    }
}

impl Client {
    /// Opens the content of an inode, for reading and writing. A file of a snapshot is opened for reading only.
    ///
    /// # Errors
    /// `NotFound`, `IsDirectory`, or `InvalidInput` for other inodes without content.
    pub async fn open_inode(&self, ino: InodeId) -> Result<File> {
        let file = self.open_in_mode(ino, None).await?;
        file.open.is_opened_by_inode.store(true, SeqCst);
        Ok(file)
    }

    /// Fails with `ReadOnly` if the file is in a snapshot and the mode allows writes.
    pub(in crate::client) async fn open_as(&self, ino: InodeId, mode: OpenMode) -> Result<File> {
        self.open_in_mode(ino, Some(mode)).await
    }

    /// Without a mode, the file gets all that it allows.
    pub(in crate::client) fn open_in_mode(&self, ino: InodeId, mode: Option<OpenMode>) -> BoxFuture<'_, Result<File>> {
        Box::pin(async move {
            // Taken before the request: otherwise a commit of this client could begin and end during it without notice.
            let known = self.open_files().get(ino);
            let base = Arc::new(self.content().open_announced(ino).await?);
            match base.attr.kind {
                FileKind::File => {}
                FileKind::Directory => return Err(Error::new(ErrorKind::IsDirectory, "this is a directory")),
                _ => return Err(Error::new(ErrorKind::InvalidInput, "not a regular file")),
            }
            let mode = mode.unwrap_or(if base.attr.is_frozen() { OpenMode::Read } else { OpenMode::ReadWrite });
            if mode != OpenMode::Read {
                refuse_frozen(&base.attr)?;
            }
            if base.attr.nlink == 0 {
                self.inner.reporter.note_unlinked(ino);
            }
            let open = known.unwrap_or_else(|| self.open_files().get_or_insert(&base));
            open.state().update_latest(&base);
            Ok(File::new(self.clone(), open, mode))
        })
    }

    /// Moves all opens of an inode in this client to the newest version, and returns its attributes. Returns `None` if
    /// the file is not open.
    pub async fn refresh(&self, ino: InodeId) -> Result<Option<Attr>> {
        let Some(open) = self.open_files().get(ino) else { return Ok(None) };
        let base = Arc::new(self.content().open(ino).await?);
        if base.attr.nlink == 0 {
            self.inner.reporter.note_unlinked(ino);
        }
        let mut state = open.state();
        state.update_latest(&base);
        Ok(Some(state.latest.attr.clone()))
    }

    pub(in crate::client) fn open_files(&self) -> torchfs_protocol::serial::SerialGuard<'_, OpenFiles> {
        self.inner.open.lock()
    }
}
