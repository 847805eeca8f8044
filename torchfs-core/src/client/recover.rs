//! [`Client::recover`]: stores the saved writes that a commit could not store.
//!
//! An existing file receives saved writes only if it still has the version that they were based on; otherwise two
//! versions would be mixed. A new file receives all bytes that are left, with holes for the rest.

use super::paths::no_such_file;
use super::recovery::RECOVERING;
use super::recovery::entries::UnsavedWrite;
use super::recovery::record::{RangeLocation, RecoveryRecord, SavedRange};
use super::{Client, File};
use crate::AsPath;
use crate::error::{Context, Error, ErrorKind, IfFound, Result};
use crate::ids::InodeId;
use crate::namespace::shown;
use futures::TryStreamExt;
use rangemap::RangeSet;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{Attr, NewInode, NewKind};

/// Bytes of a stripe that are copied at a time.
const COPY_BYTES: u64 = 4 * 1024 * 1024;

/// Result of [`Client::recover`]. The ranges listed here are holes in the file.
#[derive(Clone, Debug)]
pub struct Recovered {
    /// The file.
    pub attr: Attr,
    /// Unwritten ranges whose bytes belonged to a version that no longer exists.
    pub replaced: Vec<Range<u64>>,
    /// Written ranges that can no longer be read, with the error.
    pub lost: Vec<(Range<u64>, Error)>,
}

/// A file that receives saved writes. If that fails, the caller gets an error, so losing the changes causes no warning.
fn for_recovery(file: File) -> File {
    file.open.state().reported_changes = u64::MAX;
    file
}

impl Client {
    /// Stores a saved write. Without a path it goes to the file that was written to. With a path it goes to a file of
    /// its own, which is created or replaced. A new file gets the permissions and owner of the original. The saved
    /// write stays in the cache directory; [`UnsavedWrite::remove`] deletes it.
    ///
    /// With a path, bytes that no longer exist become holes, which [`Recovered`] lists.
    ///
    /// The changes of a [queue](UnsavedWrite::is_queue) are repeated in their directories, or below the directory `path`.
    /// The first that would replace a later change ends this with `Conflict`, and the next call continues there. It also
    /// fails with `Conflict` if it has left out a change, which the error names. A [lost](UnsavedWrite::is_lost) entry
    /// fails with `DataLoss`.
    ///
    /// # Errors
    /// `WrongCluster` if the write belongs to another cluster. Without a path: `Conflict` if the file has another
    /// version now, `NotFound` if it was deleted, `Corrupt` if the saved bytes are damaged, `DataLoss` if storage nodes
    /// have deleted a part of it. They delete uncommitted stripes after a day.
    pub async fn recover(&self, unsaved: &UnsavedWrite, path: Option<&[u8]>) -> Result<Recovered> {
        let call = async { RECOVERING.scope((), Box::pin(self.store_unsaved(unsaved, path))).await };
        self.home().run(call).await
    }

    async fn store_unsaved(&self, unsaved: &UnsavedWrite, path: Option<&[u8]>) -> Result<Recovered> {
        let record = &unsaved.record;
        self.check_cluster(unsaved).await?;
        if unsaved.is_queue() {
            let attr = Box::pin(self.recover_queue(unsaved, path)).await?;
            return Ok(Recovered { attr, replaced: Vec::new(), lost: Vec::new() });
        }
        if unsaved.is_lost() {
            return Err(Error::new(ErrorKind::DataLoss, format!("these writes were not saved: {}", unsaved.why())));
        }
        let Some(path) = path else {
            let file = require_name(self.version_of(record).await?)?;
            file.truncate(record.visible.min(file.attr().size)).await?;
            for part in &record.parts {
                self.recover_part(unsaved, &file, part, part.start).await?;
            }
            file.truncate(record.size).await?;
            return Ok(Recovered { attr: file.commit().await?, replaced: Vec::new(), lost: Vec::new() });
        };
        let untouched = untouched(record);
        let source = match self.version_of(record).await {
            _ if untouched.is_empty() => None,
            Err(error) if !matches!(error.kind(), ErrorKind::Conflict | ErrorKind::NotFound) => return Err(error),
            source => source.ok(),
        };
        let inode = self.recovered_inode(record).await?;
        let file = for_recovery(self.open_or_create(path, inode).await.context(|| shown(path))?);
        let mut replaced = Vec::new();
        match source {
            Some(source) if source.ino() == file.ino() => file.truncate(record.visible).await?,
            _ if !untouched.is_empty() && self.is_successor(&file, path, record.ino).await? => {
                let message = "the original file has a newer version now: give another path";
                return Err(Error::new(ErrorKind::Conflict, message));
            }
            source => {
                file.truncate(0).await?;
                for range in untouched {
                    match &source {
                        Some(source) => {
                            source.fill(range.clone()).await?;
                            source.copy_range(range.start, &file, range.start, range.end - range.start)?;
                        }
                        None => replaced.push(range),
                    }
                }
            }
        }
        let mut lost = Vec::new();
        for part in &record.parts {
            match self.recover_part(unsaved, &file, part, part.start).await {
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::Corrupt | ErrorKind::DataLoss | ErrorKind::NotFound | ErrorKind::Stale
                    ) =>
                {
                    // `punch` affects only ranges inside the file.
                    file.truncate(file.attr().size.max(part.end)).await?;
                    file.punch(part.start..part.end)?;
                    lost.push((part.start..part.end, error));
                }
                stored => stored?,
            }
        }
        file.truncate(record.size).await?;
        Ok(Recovered { attr: file.commit().await?, replaced, lost })
    }

    /// Appends a saved append to the current end of the file, whatever its version. If another file was published in its
    /// place, that one is found for as long as it keeps the original as an earlier version.
    ///
    /// # Errors
    /// `InvalidInput` if the write is not an [append](UnsavedWrite::is_append); otherwise as [`Client::recover`] without a
    /// path.
    pub async fn recover_append(&self, unsaved: &UnsavedWrite) -> Result<Attr> {
        self.home().run(self.append_unsaved(unsaved, None)).await
    }

    /// Appends a saved append to the existing file at `path`.
    ///
    /// # Errors
    /// As [`Client::recover_append`].
    pub async fn recover_append_to<F>(&self, unsaved: &UnsavedWrite, path: impl AsPath<F>) -> Result<Attr> {
        self.home().run(self.append_unsaved(unsaved, Some(path.path_bytes()))).await
    }

    /// The file of an unsaved write, or the one that was published in its place.
    async fn present_inode(&self, unsaved: &UnsavedWrite) -> Result<InodeId> {
        Ok(self.namespace().successor(unsaved.ino()).await?.unwrap_or(unsaved.ino()))
    }

    async fn append_unsaved(&self, unsaved: &UnsavedWrite, path: Option<&[u8]>) -> Result<Attr> {
        let record = &unsaved.record;
        if !unsaved.is_append() {
            return Err(Error::new(ErrorKind::InvalidInput, "the saved write is not only an append"));
        }
        self.check_cluster(unsaved).await?;
        let ino = match path {
            Some(path) => self.stat(path).await?.ino,
            None => self.present_inode(unsaved).await?,
        };
        let file = require_name(for_recovery(self.vfs().open_inode(ino).await?))?;
        let end = file.attr().size;
        for part in &record.parts {
            self.recover_part(unsaved, &file, part, part.start - record.visible + end).await?;
        }
        file.truncate(record.size - record.visible + end).await?;
        file.commit().await
    }

    /// Only a directory knows its parent, so a file needs `known_parent`.
    async fn path_of(&self, mut ino: InodeId, mut known_parent: Option<InodeId>) -> Result<Vec<u8>> {
        let mut path = Vec::new();
        while ino != InodeId::ROOT {
            let parent = match known_parent.take() {
                Some(parent) => parent,
                None => self.namespace().parent(ino).await?.ino,
            };
            let mut entries = self.namespace().list(parent).entries().try_filter(|entry| ready(entry.attr.ino == ino));
            let entry = entries.try_next().await?.ok_or_else(no_such_file)?;
            drop(entries);
            (path, ino) = ([b"/", entry.name.as_bytes(), &path].concat(), parent);
        }
        Ok(if path.is_empty() { b"/".to_vec() } else { path })
    }

    async fn check_cluster(&self, unsaved: &UnsavedWrite) -> Result<()> {
        if self.namespace().cluster_id().await? == unsaved.record.cluster {
            return Ok(());
        }
        Err(Error::new(ErrorKind::WrongCluster, format!("{} belongs to another cluster", unsaved.id())))
    }

    /// A new inode with the mode and owner of the original file, as cp(1) makes it.
    async fn recovered_inode(&self, record: &RecoveryRecord) -> Result<NewInode> {
        let inode = self.new_inode(NewKind::File);
        match self.namespace().attr(record.ino).await {
            Ok(attr) => Ok(inode.with_permissions_of(&attr)),
            // The original is deleted, and its permissions with it.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(NewInode { mode: 0o600, ..inode }),
            Err(error) => Err(error),
        }
    }

    /// Whether `file`, which is at `path`, is the file `original` or has replaced it with content of its own.
    async fn is_successor(&self, file: &File, path: &[u8], original: InodeId) -> Result<bool> {
        if file.ino() == original || file.attr().size == 0 {
            return Ok(file.ino() == original);
        }
        Ok(self.versions(path).await?.iter().any(|version| version.attr.ino == original))
    }

    /// Opens the original file if it still has the version that the write was based on.
    async fn version_of(&self, record: &RecoveryRecord) -> Result<File> {
        let file = for_recovery(self.vfs().open_inode(record.ino).await?);
        let now = file.attr().version;
        if now == record.version {
            return Ok(file);
        }
        let message = format!(
            "file {} has version {now} now, but the write was based on version {}, parts of which are missing",
            record.ino, record.version
        );
        Err(Error::new(ErrorKind::Conflict, message))
    }

    /// Writes a part to `file`, starting at `to`.
    async fn recover_part(&self, unsaved: &UnsavedWrite, file: &File, part: &SavedRange, to: u64) -> Result<()> {
        let range = part.start..part.end;
        match &part.location {
            RangeLocation::Hole => {
                let end = to + (range.end - range.start);
                // `punch` affects only ranges inside the file.
                if file.attr().size < end {
                    file.truncate(end).await?;
                }
                file.punch(to..end)
            }
            RangeLocation::DataFile { crc32c } => {
                let (unsaved, crc32c) = (unsaved.clone(), *crc32c);
                let bytes = blocking(move || unsaved.read_saved(range, crc32c)).await?;
                file.write_at(to, bytes).await
            }
            RangeLocation::Stripe { stripe, at } => {
                let stripe = Arc::new(stripe.clone());
                for step in in_steps(range.clone(), COPY_BYTES) {
                    let from = *at + (step.start - range.start) as u32;
                    let bytes = self.stripes().read(&stripe, from..from + (step.end - step.start) as u32).await?;
                    file.write_at(step.start - range.start + to, bytes).await?;
                }
                Ok(())
            }
        }
    }
}

#[doc(hidden)]
impl Client {
    /// The paths of the [directories of a lost queue](UnsavedWrite::lost_in); `None` for one that is gone.
    pub async fn lost_paths(&self, lost: &UnsavedWrite) -> Result<Vec<Option<Vec<u8>>>> {
        self.check_cluster(lost).await?;
        let mut paths = Vec::new();
        for directory in lost.lost_in() {
            paths.push(self.path_of(*directory, None).await.if_found()?);
        }
        Ok(paths)
    }

    /// A present path of the file of an unsaved write; `None` if it has no name that this client can find.
    pub async fn unsaved_path(&self, unsaved: &UnsavedWrite) -> Result<Option<Vec<u8>>> {
        self.check_cluster(unsaved).await?;
        let ino = self.present_inode(unsaved).await?;
        let Some(directory) = self.namespace().file_directory(ino).await? else { return Ok(None) };
        self.path_of(ino, Some(directory)).await.if_found()
    }
}

/// The visible ranges of the old version that were not overwritten.
fn untouched(record: &RecoveryRecord) -> Vec<Range<u64>> {
    let mut ranges = RangeSet::default();
    if record.visible > 0 {
        ranges.insert(0..record.visible);
    }
    record.parts.iter().filter(|part| part.start < part.end).for_each(|part| ranges.remove(part.start..part.end));
    ranges.into_iter().collect()
}

fn in_steps(range: Range<u64>, step: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    std::iter::successors(Some(range.start), move |at| Some(at + step))
        .take_while(move |at| *at < end)
        .map(move |at| at..end.min(at + step))
}

/// What is stored in a file without a name would be lost with it.
fn require_name(file: File) -> Result<File> {
    if file.attr().nlink > 0 {
        return Ok(file);
    }
    Err(Error::new(ErrorKind::Conflict, format!("file {} was removed, or replaced by a newer version", file.ino())))
}
