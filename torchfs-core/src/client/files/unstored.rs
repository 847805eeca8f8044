//! [`UnstoredFiles`]: the files whose last save through this client has failed. They cannot be renamed.
//!
//! Programs save under a temporary name, and then rename the file. One that has missed the error would put an empty or
//! partial file in the place of a good one.

use super::File;
use crate::client::{UnsavedWrite, Vfs};
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::{InodeId, Version};
use crate::meta::{Attr, FileKind};
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Failures that are remembered.
const FILES_MAX: usize = 4096;

/// How long a file that has kept its old content cannot be renamed. The failed save may have reused a temporary name.
/// After this time, a rename is no longer part of that save, and moves the old content.
const OLD_CONTENT_TIME: Duration = Duration::from_secs(60);

/// A failure counts until the file is removed or gets another version.
#[derive(Clone, Debug)]
struct UnstoredFile {
    ino: InodeId,
    version: Version,
    /// Known if this client has created the file.
    directory: Option<InodeId>,
    error: Error,
    /// Only if the version is the content from before the save.
    expiry: Option<Instant>,
}

/// The latest failures, oldest first.
#[derive(Debug, Default)]
pub(in crate::client) struct UnstoredFiles(Mutex<VecDeque<UnstoredFile>>);

impl UnstoredFile {
    fn refusal(&self) -> Error {
        self.error.clone().context(format!("what was last written to file {} is not stored; write it again", self.ino))
    }
}

impl File {
    /// Call this after a commit. Its version still lacks the bytes of failed writes.
    pub(super) fn note_refusal(&self) {
        let error = self.open.state().refusal.as_ref().map(|(_, error)| error.clone());
        error.into_iter().for_each(|error| self.note_unstored(error));
    }

    /// Records that the committed version is not what the writer has saved.
    pub(in crate::client) fn note_unstored(&self, error: Error) {
        let (ino, version) = (self.ino(), self.latest().attr.version);
        let is_replaced = self.open.state().drops_content();
        let mut files = self.client.inner.unstored.0.lock();
        let earlier = files.iter().rposition(|file| file.ino == ino).and_then(|at| files.remove(at));
        let is_partial = earlier.as_ref().is_some_and(|it| it.version == version && it.expiry.is_none());
        let expiry = (is_replaced && !is_partial).then(|| Instant::now() + OLD_CONTENT_TIME);
        let directory = self.open.name.get().map(|(directory, _)| *directory).or(earlier.and_then(|it| it.directory));
        if files.len() == FILES_MAX {
            files.pop_front();
        }
        files.push_back(UnstoredFile { ino, version, directory, error, expiry });
    }
}

impl Vfs<'_> {
    /// Records the failed save of an earlier process.
    pub(in crate::client) fn note_unsaved(self, write: &UnsavedWrite) {
        let (ino, version, error) = (write.ino(), write.version(), Error::new(ErrorKind::Io, write.why()));
        let root = self.cluster_inode(InodeId::ROOT);
        let directory = write.name().map(|&(directory, _)| if directory == root { InodeId::ROOT } else { directory });
        let is_replaced = write.record.visible == 0 && version != Version::NEW;
        let expiry = is_replaced.then(|| Instant::now() + OLD_CONTENT_TIME);
        let mut files = self.client.inner.unstored.0.lock();
        if files.len() < FILES_MAX {
            files.push_back(UnstoredFile { ino, version, directory, error, expiry });
        }
    }

    /// Whether [`Vfs::require_stored`] may fail for any inode. Call it first: it forgets failures that have expired.
    #[doc(hidden)]
    #[must_use]
    pub fn has_unstored_files(self) -> bool {
        let mut files = self.client.inner.unstored.0.lock();
        files.retain(|file| file.expiry.is_none_or(|expiry| Instant::now() < expiry));
        !files.is_empty()
    }

    /// Checks a file or directory before it gets another name.
    ///
    /// # Errors
    /// The error of the last save of the file, or of one that this client has created below the directory.
    #[doc(hidden)]
    pub async fn require_stored(self, moved: &Attr) -> Result<()> {
        let is_directory = moved.kind == FileKind::Directory;
        let is_suspect =
            |file: &&UnstoredFile| if is_directory { file.directory.is_some() } else { file.ino == moved.ino };
        let suspects: Vec<_> = self.client.inner.unstored.0.lock().iter().filter(is_suspect).cloned().collect();
        let mut outside = BTreeSet::from([InodeId::ROOT]);
        for file in suspects {
            if let Some(directory) = file.directory.filter(|_| is_directory)
                && !self.is_below(directory, moved.ino, &mut outside).await?
            {
                continue;
            }
            let attr = self.client.namespace().attr(file.ino).await.if_found()?;
            if attr.is_some_and(|attr| attr.nlink > 0 && attr.version == file.version) {
                return Err(file.refusal());
            }
            self.client.inner.unstored.0.lock().retain(|other| (other.ino, other.version) != (file.ino, file.version));
        }
        Ok(())
    }

    /// Whether `directory` is `top` or below it. `outside` collects directories that are not.
    pub(in crate::client) async fn is_below(
        self,
        mut directory: InodeId,
        top: InodeId,
        outside: &mut BTreeSet<InodeId>,
    ) -> Result<bool> {
        let mut way = Vec::new();
        while directory != top && !outside.contains(&directory) && !way.contains(&directory) {
            way.push(directory);
            match self.client.namespace().parent(directory).await {
                Ok(parent) => directory = parent.ino,
                Err(error) if error.kind().is_transient() => return Err(error),
                // It was removed, or the client may no longer see it.
                Err(_) => break,
            }
        }
        if directory != top {
            outside.extend(way);
        }
        Ok(directory == top)
    }
}
