//! Marks the files whose last save has failed, so that metadata refuses to rename them. [`UnstoredFiles`] has those whose
//! marks metadata has not taken yet.
//!
//! Programs save under a temporary name, and then rename the file. One that has missed the error would put an empty or
//! partial file in the place of a good one.

use super::File;
use super::shared::SharedFile;
use crate::client::{UnsavedWrite, Vfs};
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::{InodeId, Version};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, SystemTime};
use torchfs_protocol::meta::publish::{FailedSave, OLD_CONTENT_TIME, PublishOp};
use torchfs_protocol::meta::{Attr, FileKind, MetaOp, Timestamp};
use torchfs_protocol::settings::BATCH_OPS_MAX;

/// Failures that are remembered.
const FILES_MAX: usize = 4096;

/// How long the error of a save waits for its mark.
const MARK_DEADLINE: Duration = Duration::from_secs(2);

/// A failure counts until the file is removed or gets another version.
#[derive(Clone, Debug, PartialEq, Eq)]
struct UnstoredFile {
    ino: InodeId,
    version: Version,
    /// Known if this client has created the file.
    directory: Option<InodeId>,
    save: FailedSave,
}

/// The latest failures, oldest first.
#[derive(Debug, Default)]
pub(in crate::client) struct UnstoredFiles(Mutex<VecDeque<UnstoredFile>>);

fn now() -> Timestamp {
    SystemTime::now().into()
}

impl UnstoredFiles {
    fn add(&self, mut file: UnstoredFile) {
        let mut files = self.0.lock();
        if let Some(earlier) = files.iter().rposition(|it| it.ino == file.ino).and_then(|at| files.remove(at)) {
            file.directory = file.directory.or(earlier.directory);
            file.save.until.take_if(|_| earlier.version == file.version && earlier.save.until.is_none());
        }
        if files.len() == FILES_MAX {
            files.pop_front();
        }
        files.push_back(file);
    }
}

impl File {
    /// Records that the committed version is not what the writer has saved.
    pub(in crate::client) fn note_unstored<'a>(&'a self, error: &'a Error) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let until = self.open.state().drops_content().then(|| now().plus(OLD_CONTENT_TIME));
            self.remember_failure(self.latest().attr.version, FailedSave::new(error, until));
            self.client.vfs().send_marks().await;
        })
    }

    pub(super) fn remember_failure(&self, version: Version, save: FailedSave) {
        let directory = self.open.name.get().map(|(directory, _)| *directory);
        self.client.inner.unstored.add(UnstoredFile { ino: self.ino(), version, directory, save });
    }
}

impl<'a> Vfs<'a> {
    /// Records the failed save of an earlier process.
    pub(in crate::client) fn note_unsaved(self, write: &UnsavedWrite) {
        let (ino, version, error) = (write.ino(), write.version(), Error::new(ErrorKind::Io, write.why()));
        let root = self.cluster_inode(InodeId::ROOT);
        let directory = write.name().map(|&(directory, _)| if directory == root { InodeId::ROOT } else { directory });
        let is_replaced = write.record.visible == 0 && version != Version::NEW;
        let save = FailedSave::new(&error, is_replaced.then(|| now().plus(OLD_CONTENT_TIME)));
        self.client.inner.unstored.add(UnstoredFile { ino, version, directory, save });
    }

    /// Records the save of a dropped writer. The file stays as `old`.
    pub(super) fn note_dropped(self, file: &SharedFile, old: &Attr, error: &Error) {
        let directory = file.name.get().map(|(directory, _)| *directory);
        let save = FailedSave::new(error, (old.size > 0).then(|| now().plus(OLD_CONTENT_TIME)));
        self.client.inner.unstored.add(UnstoredFile { ino: old.ino, version: old.version, directory, save });
    }

    /// Gives metadata the marks that it lacks, and forgets those that it takes.
    pub(in crate::client) fn send_marks(self) -> BoxFuture<'a, ()> {
        let (namespace, unstored) = (self.client.namespace(), &self.client.inner.unstored.0);
        let send = async move {
            if !self.has_unstored_files() {
                return Ok(());
            }
            let files: Vec<_> = unstored.lock().iter().rev().take(BATCH_OPS_MAX).cloned().collect();
            let mark = |UnstoredFile { ino, version, save, .. }| {
                MetaOp::from(PublishOp::MarkFailedSave { ino, version: Some(version), save })
            };
            let replies = namespace.batch(files.iter().cloned().map(mark).collect()).await?;
            for (file, reply) in files.iter().zip(replies) {
                if reply.if_found().is_ok() {
                    unstored.lock().retain(|other| other != file);
                }
            }
            Ok::<_, Error>(())
        };
        Box::pin(async move {
            if let Ok(Err(error)) = tokio::time::timeout(MARK_DEADLINE, send).await {
                tracing::debug!("other clients do not know of failed saves yet: {error}");
            }
        })
    }

    /// Whether [`Vfs::require_stored`] may fail for any inode.
    pub fn has_unstored_files(self) -> bool {
        let mut files = self.client.inner.unstored.0.lock();
        files.retain(|file| file.save.counts_at(now()));
        !files.is_empty()
    }

    /// Checks a file or directory before it gets another name. Metadata checks the marks that it has.
    /// Fails with the error of the last save of the file, or of one below the directory.
    pub async fn require_stored(self, moved: &Attr) -> Result<()> {
        let (namespace, is_directory) = (self.client.namespace(), moved.kind == FileKind::Directory);
        let is_suspect = |file: &&UnstoredFile| (is_directory || file.ino == moved.ino) && file.save.counts_at(now());
        let suspects: Vec<_> = self.client.inner.unstored.0.lock().iter().filter(is_suspect).cloned().collect();
        let mut outside = BTreeSet::from([InodeId::ROOT]);
        for file in suspects {
            if is_directory && !self.is_below(self.directory_of(&file).await?, moved.ino, &mut outside).await? {
                continue;
            }
            let attr = namespace.attr(file.ino).await.if_found()?;
            if attr.is_some_and(|attr| attr.nlink > 0 && attr.version == file.version) {
                return Err(file.save.refusal(&format!("file {}", file.ino)));
            }
            self.client.inner.unstored.0.lock().retain(|other| *other != file);
        }
        Ok(())
    }

    /// [`Vfs::require_stored`] for a file that is about to be copied in place of a rename. It asks metadata too.
    /// Fails with the error of the last save of the file.
    pub fn require_unmarked(self, file: Attr) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.require_stored(&file).await?;
            let save = self.client.namespace().failed_save(file.ino).await?.filter(|save| save.counts_at(now()));
            save.map_or(Ok(()), |save| Err(save.refusal(&format!("file {}", file.ino))))
        })
    }

    /// The root if it is unknown.
    async fn directory_of(self, file: &UnstoredFile) -> Result<InodeId> {
        if let Some(directory) = file.directory {
            return Ok(directory);
        }
        match self.client.namespace().file_directory(file.ino).await {
            Err(error) if error.kind().is_transient() => Err(error),
            found => Ok(found.ok().flatten().unwrap_or(InodeId::ROOT)),
        }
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
