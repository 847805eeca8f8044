//! Filling on request: stores the bytes of lazily imported files that are only at their origin.

pub(super) mod filler;

use super::{Client, File, ListedVersion, VersionDepth};
use crate::AsPath;
use crate::content::{FileContent, FileRange, ListedStripes, OriginPart};
use crate::error::{Context, Error, ErrorKind, IfFound, Result};
use crate::ids::{FileKey, InodeId};
use crate::namespace::walk::{TreePage, TreePages, TreeRoot};
use crate::progress::Progress;
use crate::remote_path::RemotePath;
use futures::future::join_all;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::timeout;
use torchfs_protocol::meta::{ContentChange, FileKind, MetaOp, OriginObject, OriginObjectId};

/// Files that are filled at a time: enough tiny ones for several stripes. Memory limits larger ones.
const FILES_MAX: usize = 4096;

/// Files of more than one part that are filled at a time. An interrupted run leaves few of them incomplete.
const LARGE_FILES_MAX: usize = 8;

/// Parts of one file that are filled at a time.
const PARTS_MAX: usize = 16;

/// After this many consecutive failures, the origin or the cluster counts as unavailable.
const FAILURES_MAX: usize = 64;

/// Earlier versions whose extents are asked for at a time.
const QUERIES_MAX: usize = 64;

/// Attempts to fill a file that other clients change meanwhile.
const ATTEMPTS_MAX: usize = 3;

/// The result of [`Client::fill_tree`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct FillReport {
    /// Files that had bytes only at their origin, and have none there any more.
    pub files: u64,
    /// These bytes.
    pub bytes: u64,
    /// Files that could not be filled. The kind is `DataLoss` if their object has changed or is deleted.
    pub failed: Vec<(RemotePath, Error)>,
}

impl File {
    /// Stores the bytes of a range that are only at the origin of a lazy import. The version stays the same. For other
    /// files it does nothing.
    ///
    /// # Errors
    /// Those of a read from the origin, and of a commit. `PermissionDenied` if the token may only read the file.
    pub async fn fill(&self, range: Range<u64>) -> Result<()> {
        self.fill_at_pace(range, FillPace::AtOnce).await
    }

    async fn fill_at_pace(&self, range: Range<u64>, pace: FillPace) -> Result<()> {
        let call = async {
            for _ in 0..ATTEMPTS_MAX {
                let file = self.latest();
                let end = range.end.min(file.attr.size);
                let range = file.range(range.start.min(end)..end)?;
                if range.origin_parts().next().is_none() {
                    return Ok(());
                }
                let filled = self.client.fill_range(&range, &Progress::default(), pace).await;
                self.client.refresh(self.ino()).await?;
                match filled {
                    Err(error) if error.kind() == ErrorKind::Stale => {}
                    filled => return filled,
                }
            }
            Err(Error::new(ErrorKind::Conflict, "the file keeps changing while it is filled"))
        };
        self.client.home().run(call).await
    }
}

/// When small parts are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FillPace {
    AtOnce,
    /// When they fill a stripe.
    Packed,
}

impl FillPace {
    /// A single file waits for no others.
    pub(super) fn for_files(count: usize) -> Self {
        if count > 1 { FillPace::Packed } else { FillPace::AtOnce }
    }
}

impl Client {
    /// [Fills](File::fill) a whole file. Open files of this client can then share its bytes.
    ///
    /// # Errors
    /// As [`Client::open_inode`] and [`File::fill`].
    pub async fn fill_file(&self, ino: InodeId) -> Result<()> {
        self.vfs().open_inode(ino).await?.fill(0..u64::MAX).await
    }

    /// [Fills](File::fill) a file, or all files below a directory. Small files share stripes. After an interruption,
    /// another call fetches only the rest.
    ///
    /// # Errors
    /// `NotFound` for `path`, errors of metadata, and the error that many files in a row have. Other errors are in the
    /// report.
    pub async fn fill_tree<F>(&self, path: impl AsPath<F>, progress: Arc<Progress>) -> Result<FillReport> {
        let call = async {
            let path = RemotePath::new(path.path_bytes());
            let attr = self.stat(&path).await?;
            let mut fill = TreeFill::new(self, progress);
            if attr.kind == FileKind::File {
                fill.add(path, &self.content().open(attr.ino).await?).await?;
            } else {
                let mut pages = TreePages::with_extents(self.namespace(), TreeRoot::whole(attr.ino), path);
                while let Some(TreePage { directory, listing, .. }) = pages.next_page().await? {
                    let stripes = ListedStripes::new(listing.stripes);
                    for entry in listing.entries.iter().filter(|entry| entry.attr.kind == FileKind::File) {
                        fill.add(directory.join(entry.name.as_bytes()), &FileContent::of_entry(entry, &stripes))
                            .await?;
                    }
                }
            }
            fill.finish().await?;
            Ok(fill.report)
        };
        self.home().run(call).await
    }

    /// Like [`Client::fill_tree`], for the [earlier versions](Client::list_versions) at and below a path.
    ///
    /// # Errors
    /// Errors of metadata. If many versions in a row fail, the last failure in the report has ended the call.
    pub async fn fill_versions<F>(&self, path: impl AsPath<F>, progress: Arc<Progress>) -> Result<FillReport> {
        let call = async {
            // The listing takes a query for each file.
            if self.meta().retained_totals().await?.versions == 0 {
                return Ok(FillReport::default());
            }
            let path = RemotePath::new(path.path_bytes());
            let mut versions = self.list_versions(&path, VersionDepth::Tree).await?;
            versions.retain(|listed| listed.version.attr.kind == FileKind::File && listed.version.attr.allocated > 0);
            let mut fill = TreeFill::new(self, progress);
            if let Err(error) = fill.fill_versions(&versions).await {
                fill.report.failed.push((path, error));
            }
            Ok(fill.report)
        };
        self.home().run(call).await
    }

    /// Stores what this client has read from the origins of lazy imports and not stored yet. Call it before the process
    /// ends; otherwise the next reader fetches these bytes again. Returns whether it was done within `deadline`.
    pub async fn finish_filling(&self, deadline: Duration) -> bool {
        let call = async { timeout(deadline, self.content().origins().settle()).await.is_ok() };
        self.home().finish(call).await
    }

    /// The present versions of files, for copies that share their stripes. Lazy files are filled first, all at a time.
    /// The result for one that the token may not fill has new stripes, which the copy commits.
    pub async fn stored_versions(&self, inodes: &[InodeId]) -> Vec<Result<FileContent>> {
        let call = async {
            let pace = FillPace::for_files(inodes.len());
            let versions: Vec<_> = inodes.iter().map(|&ino| self.stored_version(ino, pace)).collect();
            join_all(versions).await
        };
        self.home().each(inodes.len(), call).await
    }

    /// The present version of a file, without bytes at an origin.
    pub(super) async fn stored_version(&self, ino: InodeId, pace: FillPace) -> Result<FileContent> {
        for _ in 0..=ATTEMPTS_MAX {
            // Fills and compaction change extents without a new version, so cached ones may be outdated.
            self.namespace().forget(ino);
            let file = self.content().open(ino).await?;
            if file.origin_bytes() == 0 {
                return Ok(file);
            }
            let range = file.range(0..file.attr.size)?;
            let stored = match self.fill_range(&range, &Progress::default(), pace).await {
                Err(error) if error.kind() == ErrorKind::PermissionDenied && self.is_scoped() => {
                    self.copy_from_origin(&file, &range, pace).await.map(Some)
                }
                filled => filled.map(|()| None),
            };
            match stored {
                Ok(Some(copy)) => return Ok(copy),
                Err(error) if error.kind() == ErrorKind::Stale => {}
                filled => drop(filled?),
            }
        }
        Err(Error::new(ErrorKind::Conflict, "the file keeps changing while it is filled"))
    }

    /// The same content, with uncommitted stripes in place of the parts of a range that are at the origin.
    async fn copy_from_origin(&self, file: &FileContent, range: &FileRange, pace: FillPace) -> Result<FileContent> {
        let origins = self.content().origins();
        let copy = |part: OriginPart| {
            async move {
                let written = origins.copy(&part).await?;
                if pace == FillPace::AtOnce {
                    origins.flush();
                }
                written.await
            }
            .boxed()
        };
        let _retained = self.retain_uncommitted();
        let copies: Vec<_> = range.origin_parts().cloned().map(copy).collect();
        let (mut copies, mut all) = (stream::iter(copies).buffer_unordered(PARTS_MAX), ContentChange::nothing());
        while let Some(change) = copies.try_next().await? {
            self.stripes().adopt(&change.stripes);
            all.extents.extend(change.extents);
            all.stripes.extend(change.stripes);
        }
        Ok(file.changed(&all, file.attr.clone()))
    }

    async fn fill_range(&self, range: &FileRange, progress: &Progress, pace: FillPace) -> Result<()> {
        if let Some(part) = range.origin_parts().next().filter(|_| self.is_scoped()) {
            // An empty move is refused like a fill, but before anything is fetched and written.
            let FileKey { ino, version } = part.file.key;
            self.namespace().apply(MetaOp::MoveExtents { ino, version, change: ContentChange::nothing() }).await?;
        }
        let origins = self.content().origins();
        let fill = |part: OriginPart| {
            async move {
                let stored = origins.fill(&part).await?;
                if pace == FillPace::AtOnce {
                    origins.flush();
                }
                stored.await?;
                progress.bytes.fetch_add(part.bytes(), Relaxed);
                Ok(())
            }
            .boxed()
        };
        let fills: Vec<_> = range.origin_parts().cloned().map(fill).collect();
        stream::iter(fills).buffer_unordered(PARTS_MAX).try_collect().await
    }
}

#[doc(hidden)]
impl Client {
    /// Like [`Client::fill_file`], but a small file waits for concurrent calls, and shares a stripe with their files.
    pub async fn fill_packed(&self, ino: InodeId) -> Result<()> {
        self.vfs().open_inode(ino).await?.fill_at_pace(0..u64::MAX, FillPace::Packed).await
    }

    /// The record of an object at an origin, unless no file needs it any more. Concurrent calls share queries.
    pub async fn origin_object(&self, id: OriginObjectId) -> Result<Option<OriginObject>> {
        self.home().run(self.content().origins().object(id)).await
    }
}

/// A running [`Client::fill_tree`].
struct TreeFill<'a> {
    client: &'a Client,
    progress: Arc<Progress>,
    running: JoinSet<(FillingFile, Result<()>)>,
    /// The number of running files with several parts.
    large: usize,
    /// The files with several names that were found so far.
    linked: HashSet<InodeId>,
    /// Consecutive failures that do not concern one object.
    failures: usize,
    report: FillReport,
}

struct FillingFile {
    path: RemotePath,
    bytes: u64,
    is_large: bool,
}

impl<'a> TreeFill<'a> {
    fn new(client: &'a Client, progress: Arc<Progress>) -> Self {
        let (running, linked, report) = Default::default();
        TreeFill { client, progress, running, large: 0, linked, failures: 0, report }
    }

    async fn fill_versions(&mut self, versions: &[ListedVersion]) -> Result<()> {
        let content = self.client.content();
        for versions in versions.chunks(QUERIES_MAX) {
            let files: Vec<_> = versions.iter().map(|listed| content.open(listed.version.attr.ino)).collect();
            for (listed, file) in versions.iter().zip(join_all(files).await) {
                if let Some(file) = file.if_found()? {
                    self.add(listed.path.clone(), &file).await?;
                }
            }
        }
        self.finish().await
    }

    async fn finish(&mut self) -> Result<()> {
        while !self.running.is_empty() {
            self.finish_one().await?;
        }
        Ok(())
    }

    async fn add(&mut self, path: RemotePath, file: &FileContent) -> Result<()> {
        let (bytes, ino) = (file.origin_bytes(), file.attr.ino);
        if bytes == 0 || (file.attr.nlink > 1 && !self.linked.insert(ino)) {
            return Ok(());
        }
        self.progress.files_total.fetch_add(1, Relaxed);
        self.progress.bytes_total.fetch_add(bytes, Relaxed);
        let range = file.range(0..file.attr.size).context(|| &path)?;
        let is_large = range.origin_parts().nth(1).is_some();
        while self.running.len() >= FILES_MAX || (is_large && self.large >= LARGE_FILES_MAX) {
            self.finish_one().await?;
        }
        self.large += usize::from(is_large);
        let (client, progress) = (self.client.clone(), self.progress.clone());
        self.running.spawn(async move {
            let filled = match client.fill_range(&range, &progress, FillPace::Packed).await {
                Err(error) if error.kind() == ErrorKind::Stale => Box::pin(client.fill_file(ino)).await,
                filled => filled,
            };
            progress.files.fetch_add(u64::from(filled.is_ok()), Relaxed);
            (FillingFile { path, bytes, is_large }, filled)
        });
        Ok(())
    }

    async fn finish_one(&mut self) -> Result<()> {
        let Some(ended) = self.running.join_next().await else { return Ok(()) };
        let (file, filled) = ended.map_err(|error| Error::caused(ErrorKind::Cancelled, "fill a file", error))?;
        self.large -= usize::from(file.is_large);
        match filled {
            Ok(()) => {
                self.failures = 0;
                self.report.files += 1;
                self.report.bytes += file.bytes;
            }
            // The file was removed meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                self.failures += usize::from(error.kind() != ErrorKind::DataLoss);
                if self.failures >= FAILURES_MAX {
                    return Err(error.context(&file.path));
                }
                self.report.failed.push((file.path, error));
            }
        }
        Ok(())
    }
}
