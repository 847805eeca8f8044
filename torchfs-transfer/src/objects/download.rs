//! [`ObjectStarter`]: turns a listing of objects into directories and files of the cluster. A [`FileMaker`] supplies the
//! content of each new file, and the upload of `put` stores and commits it.
//!
//! The rules: small files reach the packer in the order of their keys, and nothing is deleted before the listing is
//! complete. The exception is a file that a directory replaces.

use super::cluster_entry::ClusterEntry;
use super::comparison::{ComparedName, ListingComparison, check_options, sorted_in_memory, sorted_listing};
use super::etag::{etag_xattr, is_better_copy, is_copy_of, mtime_of};
use super::failed_urls::FailedUrls;
use super::report::{EXPORT_MARKER_KEY, MANIFEST_KEY, ObjectReport, SkipReason};
use super::window::{FailureStreak, QUERIES_MAX, TaskWindow};
use crate::cluster_page::list_one;
use crate::options::{Progress, TreeOptions};
use crate::scratch::ScratchList;
use crate::source_walk::Destination;
use crate::sync::cluster_removal::ClusterRemoval;
use crate::sync::options::SyncOptions;
use crate::sync::report::{PlannedAction, frozen_target, in_the_way};
use crate::tree_upload::TreeUpload;
use crate::walk::{EntryContent, InodeSlot, SourceEntry, TARGET_PARENT, WalkEvent};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::{Semaphore, mpsc};
use torchfs_core::client::bulk::StreamRoom;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, Context, Error, ErrorKind, InodeId, Result};
use torchfs_objects::{ObjectInfo, ObjectSource};
use torchfs_protocol::meta::{DirEntry, FileKind, Name, NewInode, NewKind};
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// Fetched files that may wait for the packer.
pub const FETCHED_MAX: usize = 32;

/// Files of one packed stripe. A full stripe of tiny files takes so many requests that an interruption would lose much.
pub const PACKED_FILES_MAX: u64 = 4096;

/// Entries that are in memory while they are deleted.
const REMOVALS_AT_ONCE: usize = if cfg!(test) { 2 } else { 4096 };

/// The step that gives a new file its content.
pub trait FileMaker: Send + Sync + 'static {
    /// Precedes the creation of the target directory. An error ends the copy.
    fn prepare(&self) -> impl Future<Output = Result<()>> + Send {
        std::future::ready(Ok(()))
    }

    /// Whether a key counts as listed. Unlike with an exclusion, the file of another key can be deleted.
    fn wants(&self, _key: &str) -> bool {
        true
    }

    /// Whether an existing file stays, as far as that is known without a query for its ETag. The entry has its extents.
    fn is_unchanged(&self, _there: &DirEntry, _object: &ObjectInfo) -> impl Future<Output = Result<bool>> + Send {
        std::future::ready(Ok(false))
    }

    /// Whether an existing file may stay if it has the size, time and ETag of its object. The entry has its extents.
    fn accepts(&self, there: &DirEntry, object: &ObjectInfo) -> impl Future<Output = Result<bool>> + Send;

    /// The memory that [`FileMaker::content`] needs. It limits the files in progress.
    fn memory_bytes(&self, object: &ObjectInfo) -> u64;

    /// Returns the content of the file for an object, which it may replace by a newer version. The outer error ends the
    /// copy, the inner one concerns only this file. `there` is the entry that the file will replace.
    fn content(
        &self,
        object: &mut ObjectInfo,
        there: Option<&DirEntry>,
        profile: Profile,
    ) -> impl Future<Output = Result<Result<EntryContent>>> + Send;
}

/// Handling of a file in the place of a directory, and the reverse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObstaclePolicy {
    /// It stays, and the copy fails, as with cp(1).
    Keep,
    /// It is removed. A directory with entries needs [`SyncOptions::is_delete`].
    Remove,
}

/// Makes a file below the directory `target` for each object of `source`.
pub async fn download_tree(
    client: &Client,
    source: &ObjectSource,
    target: &[u8],
    options: &SyncOptions,
    obstacles: ObstaclePolicy,
    maker: impl FileMaker,
) -> Result<ObjectReport> {
    check_options(options)?;
    let mut tree = ListingDownload { client, target, obstacles, maker: Arc::new(maker), is_unsorted: false };
    let listed_urls = FailedUrls::list(source, options, &|key| tree.maker.wants(key)).await?;
    if let Some((objects, failed)) = listed_urls {
        let allowed = SyncOptions { is_delete: options.is_delete && failed.allows_deletion(), ..options.clone() };
        let report = match objects.is_empty() && !failed.is_empty() {
            true => ObjectReport::default(),
            false => tree.run(stream::iter(objects).map(Ok).boxed(), &allowed, Some(&failed)).await?,
        };
        return failed.finish(report, source, options).await;
    }
    let first = tree.run(not_empty(source, sorted_listing(source).await).await?, options, None).await?;
    if !tree.is_unsorted {
        return Ok(first);
    }
    let mut report = tree.run(not_empty(source, sorted_in_memory(source).await).await?, options, None).await?;
    if !options.is_dry_run {
        // The second pass has found the copies of the first one unchanged.
        let (all, first) = (&mut report.sync, first.sync);
        all.unchanged = all.unchanged.saturating_sub(first.copied.files);
        all.copied.files += first.copied.files;
        all.copied.bytes += first.copied.bytes;
        all.copied.directories += first.copied.directories;
        all.deleted += first.deleted;
    }
    Ok(report)
}

type ObjectListing = BoxStream<'static, Result<ObjectInfo>>;

/// A mistyped prefix must not look like an empty directory, which would delete the target.
async fn not_empty(source: &ObjectSource, mut listing: ObjectListing) -> Result<ObjectListing> {
    let Some(first) = listing.try_next().await? else {
        return Err(Error::new(ErrorKind::NotFound, format!("{}: there are no objects below this URL", source.url())));
    };
    Ok(stream::iter([Ok(first)]).chain(listing).boxed())
}

/// Copies listings into a directory.
struct ListingDownload<'a, M> {
    client: &'a Client,
    target: &'a [u8],
    obstacles: ObstaclePolicy,
    maker: Arc<M>,
    /// Whether the latest pass has stopped at a key that was out of order, before it deleted what no key names.
    is_unsorted: bool,
}

impl<M: FileMaker> ListingDownload<'_, M> {
    /// `failed` is there for a list of URLs.
    async fn run(
        &mut self,
        listing: ObjectListing,
        options: &SyncOptions,
        failed: Option<&FailedUrls>,
    ) -> Result<ObjectReport> {
        let (client, target, maker) = (self.client, self.target, Arc::clone(&self.maker));
        let directory = match client.stat(target).await {
            Err(error) if error.kind() == ErrorKind::NotFound && options.is_dry_run => None,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                maker.prepare().await?;
                Some(client.mkdir_all(target).await?.ino)
            }
            Ok(attr) if attr.kind != FileKind::Directory => {
                let message = format!("{}: is not a directory", String::from_utf8_lossy(target));
                return Err(Error::new(ErrorKind::NotDirectory, message));
            }
            Ok(attr) if attr.is_frozen() => return Err(frozen_target().context(String::from_utf8_lossy(target))),
            found => Some(found?.ino),
        };
        let chooser = Arc::clone(&maker);
        let listing = listing.try_filter(move |object| std::future::ready(chooser.wants(&object.key))).boxed();
        let mut comparison = ListingComparison::new(client.namespace(), directory, listing, &options.exclusions);
        // A dry run creates nothing there.
        let parent = directory.unwrap_or(InodeId::ROOT);
        let source = DownloadSource::Tree(&mut comparison, self.obstacles, failed);
        let report = Box::pin(run(client, parent, options, maker, source)).await;
        self.is_unsorted = comparison.is_unsorted();
        report
    }
}

/// Makes the file `target` for one object.
pub async fn download_object(
    client: &Client,
    object: ObjectInfo,
    target: &[u8],
    options: TreeOptions,
    maker: impl FileMaker,
) -> Result<ObjectReport> {
    let namespace = client.namespace();
    let Destination { parent, name, .. } = Destination::find(namespace, target, false).await?;
    let there = match namespace.lookup(parent, name.clone()).await {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        attr => list_one(namespace, attr?).await?.listing.entries.pop(),
    };
    let file = ObjectFile { parent: TARGET_PARENT, name, object, there };
    let options = SyncOptions { copy: options, ..SyncOptions::default() };
    Box::pin(run(client, parent, &options, Arc::new(maker), DownloadSource::File(Box::new(file)))).await
}

/// What is copied into the target directory.
enum DownloadSource<'a, 'b> {
    Tree(&'b mut ListingComparison<'a>, ObstaclePolicy, Option<&'b FailedUrls>),
    File(Box<ObjectFile>),
}

/// Runs the download beside the upload into the cluster. What was fetched is committed, even if the download fails.
async fn run(
    client: &Client,
    parent: InodeId,
    options: &SyncOptions,
    maker: Arc<impl FileMaker>,
    source: DownloadSource<'_, '_>,
) -> Result<ObjectReport> {
    let (profile, _) = client.namespace().profile(parent).await?;
    let (changes, found) = mpsc::channel(FETCHED_MAX);
    let step = FileStep {
        client: client.clone(),
        maker,
        target: parent,
        profile,
        progress: Arc::clone(&options.copy.progress),
        is_dry_run: options.is_dry_run,
        queries: Semaphore::new(QUERIES_MAX),
    };
    let download = ObjectStarter {
        options,
        step: Arc::new(step),
        changes,
        tasks: TaskWindow::new(),
        failures: (!matches!(source, DownloadSource::Tree(_, _, Some(_)))).then(FailureStreak::default),
        packed_files: 0,
        report: ObjectReport::default(),
    };
    // The name is not used, and the modes of the entries are final.
    let destination = Destination { parent, name: Name::new("objects")?, existing_target: None };
    let copy = TreeOptions { preserve_permissions: true, ..options.copy.clone() };
    let mut upload = Box::pin(TreeUpload::new(client, profile, None, &destination, copy).for_sync().run(found));
    let (report, mut copied) = tokio::select! {
        report = Box::pin(download.run(source)) => (report, upload.await?),
        copied = &mut upload => return Err(copied.expect_err("only a failure ends an upload before its source")),
    };
    let mut report = report?;
    if !options.is_dry_run {
        copied.failed.append(&mut report.sync.copied.failed);
        report.sync.copied = copied;
    }
    Ok(report)
}

/// An object and its place in the cluster.
#[derive(Debug)]
struct ObjectFile {
    parent: InodeSlot,
    name: Name,
    object: ObjectInfo,
    /// The entry with this name. It is no directory.
    there: Option<DirEntry>,
}

/// What became of an [`ObjectFile`].
#[derive(Debug)]
enum FileOutcome {
    Unchanged,
    /// A dry run would copy the object.
    Planned(ObjectInfo),
    Made(Box<SourceEntry>),
    Failed(PathBuf, Error),
}

/// The work on one file, which runs as a task.
struct FileStep<M> {
    client: Client,
    maker: Arc<M>,
    /// The directory that receives the copy.
    target: InodeId,
    profile: Profile,
    progress: Arc<Progress>,
    is_dry_run: bool,
    queries: Semaphore,
}

impl<M: FileMaker> FileStep<M> {
    async fn run(self: Arc<Self>, file: ObjectFile) -> Result<FileOutcome> {
        let ObjectFile { parent, name, mut object, there } = file;
        if let Some(there) = &there {
            if self.maker.is_unchanged(there, &object).await? {
                return Ok(FileOutcome::Unchanged);
            }
            let _turn = self.queries.acquire().await;
            let is_copy =
                is_copy_of(self.client.namespace(), &there.attr, &object).await.context(|| object.key.clone())?;
            if is_copy && self.maker.accepts(there, &object).await? {
                return Ok(FileOutcome::Unchanged);
            }
            if is_better_copy(self.client.namespace(), &there.attr, &object).await? {
                let (sent, kept) = (object.size, there.attr.size);
                let message = format!(
                    "the server sends {sent} bytes, which may not be all, and names no new version; the copy with \
                     {kept} bytes stays until you remove it"
                );
                return Ok(FileOutcome::Failed(object.key.into(), Error::new(ErrorKind::Protocol, message)));
            }
        }
        if self.is_dry_run {
            return Ok(FileOutcome::Planned(object));
        }
        // The upload checks the room for small files, which it stores itself.
        if self.maker.memory_bytes(&object) > PACK_BYTES_MAX {
            let room = StreamRoom::new(self.target, self.profile, there.as_ref().map(|there| &there.attr));
            room.admit_whole(&self.client, object.size).await.context(|| object.key.clone())?;
        }
        self.progress.files_total.fetch_add(1, Relaxed);
        let path = PathBuf::from(&object.key);
        let what = match self.maker.content(&mut object, there.as_ref(), self.profile).await? {
            Ok(what) => what,
            Err(error) => return Ok(FileOutcome::Failed(path, error)),
        };
        let mtime = mtime_of(&object);
        let inode = NewInode { mtime: Some(mtime), ..self.new_inode(NewKind::File, 0o666) };
        let replaced = there.map(|there| there.attr);
        let inode = match replaced.as_ref().filter(|attr| attr.kind == FileKind::File) {
            Some(attr) => inode.with_permissions_of(attr),
            None => inode,
        };
        let needs_new_inode = replaced.is_some_and(|attr| attr.nlink > 1);
        let xattrs = vec![etag_xattr(&object, mtime)?];
        let entry = SourceEntry { path, parent, name, slot: None, linked: None, needs_new_inode, inode, what, xattrs };
        Ok(FileOutcome::Made(Box::new(entry)))
    }

    fn new_inode(&self, kind: NewKind, mode: u32) -> NewInode {
        let (uid, gid) = self.client.owner();
        NewInode { kind, mode: mode & !self.client.umask(), uid, gid, mtime: None }
    }
}

/// Starts the work on each object, and passes the results on to the upload.
struct ObjectStarter<'a, M> {
    options: &'a SyncOptions,
    step: Arc<FileStep<M>>,
    changes: mpsc::Sender<WalkEvent>,
    tasks: TaskWindow<Result<FileOutcome>>,
    /// A list of URLs has none: the failures of one server say nothing about the others.
    failures: Option<FailureStreak>,
    packed_files: u64,
    report: ObjectReport,
}

impl<M: FileMaker> ObjectStarter<'_, M> {
    async fn run(mut self, source: DownloadSource<'_, '_>) -> Result<ObjectReport> {
        match source {
            DownloadSource::Tree(comparison, obstacles, failed) => self.walk(comparison, obstacles, failed).await?,
            DownloadSource::File(file) => self.start(*file).await?,
        }
        self.finish_tasks().await?;
        Ok(self.report)
    }

    async fn walk(
        &mut self,
        comparison: &mut ListingComparison<'_>,
        obstacles: ObstaclePolicy,
        failed: Option<&FailedUrls>,
    ) -> Result<()> {
        let is_protected = |there: &ClusterEntry| failed.is_some_and(|failed| failed.protects(&there.path));
        let may_be_failed = |there: &ClusterEntry| failed.is_some_and(|failed| failed.may_have_copy_in(there));
        let (mut open, mut slots) = (vec![TARGET_PARENT], TARGET_PARENT);
        // What is deleted after the listing, and the files that replace directories then.
        let mut extra = ScratchList::<ExtraEntry>::default();
        let mut postponed = Vec::new();
        loop {
            let compared = match comparison.next().await {
                Ok(Some(compared)) => compared,
                Ok(None) => break,
                Err(_) if comparison.is_unsorted() => return Ok(()),
                Err(error) => return self.finish_tasks().await.and(Err(error)),
            };
            let parent = open.last().copied().unwrap_or(TARGET_PARENT);
            match compared {
                ComparedName::Enter { path, name, there } => {
                    slots += 1;
                    open.push(slots);
                    match there {
                        Some(there) if there.is_directory() => {
                            self.pass(WalkEvent::Kept { slot: slots, ino: there.entry.attr.ino }).await?;
                            continue;
                        }
                        Some(there) if obstacles == ObstaclePolicy::Remove && !is_protected(&there) => {
                            self.remove(vec![there.into()]).await?
                        }
                        _ => {}
                    }
                    self.create_directory(path, parent, name, slots).await?;
                }
                ComparedName::Leave => drop(open.pop()),
                ComparedName::Object { object, .. } if object.key == EXPORT_MARKER_KEY => {}
                ComparedName::Object { object, .. } if object.key == MANIFEST_KEY => {
                    self.report.skipped.push((object.key.into(), SkipReason::Manifest));
                }
                ComparedName::Object { name, object, there: Some(there) } if there.is_directory() => {
                    let may_go = (self.options.is_delete && !is_protected(&there)) || there.is_empty_directory();
                    if obstacles == ObstaclePolicy::Remove && may_go {
                        extra.push(&there.into())?;
                        postponed.push(ObjectFile { parent, name, object, there: None });
                    } else {
                        self.report.sync.copied.failed.push((there.path, in_the_way()));
                    }
                }
                ComparedName::Object { name, object, there } => {
                    self.start(ObjectFile { parent, name, object, there: there.map(|there| there.entry) }).await?;
                }
                ComparedName::OnlyInCluster(there) if is_protected(&there) || there.entry.attr.is_frozen() => {}
                ComparedName::OnlyInCluster(there) if self.options.is_delete && !may_be_failed(&there) => {
                    extra.push(&there.into())?
                }
                ComparedName::OnlyInCluster(_) => self.report.sync.only_in_target += 1,
                ComparedName::Marker(object) => {
                    let reason =
                        if object.size == 0 { SkipReason::DirectoryMarker } else { SkipReason::DirectoryPlaceholder };
                    self.report.skipped.push((object.key.into(), reason));
                }
                ComparedName::Refused(object, error) => self.report.sync.copied.failed.push((object.key.into(), error)),
            }
        }
        self.finish_tasks().await?;
        while extra.count() > 0 {
            self.remove(extra.take_front(REMOVALS_AT_ONCE)?).await?;
        }
        for file in postponed {
            self.start(file).await?;
        }
        Ok(())
    }

    async fn create_directory(&mut self, path: PathBuf, parent: InodeSlot, name: Name, slot: InodeSlot) -> Result<()> {
        if self.options.is_dry_run {
            self.report.sync.copied.directories += 1;
            self.report.sync.planned.push((PlannedAction::Copy, path));
            return Ok(());
        }
        let (inode, slot) = (self.step.new_inode(NewKind::Directory, 0o777), Some(slot));
        let (what, xattrs) = (EntryContent::Plain, Vec::new());
        let entry = SourceEntry { path, parent, name, slot, linked: None, needs_new_inode: false, inode, what, xattrs };
        self.pass(WalkEvent::Entry(Box::new(entry))).await
    }

    async fn start(&mut self, file: ObjectFile) -> Result<()> {
        while let Some(outcome) = self.tasks.next_due().await? {
            self.settle(outcome?).await?;
        }
        let bytes = self.step.maker.memory_bytes(&file.object);
        let task = Arc::clone(&self.step).run(file);
        if bytes <= PACK_BYTES_MAX || self.options.is_dry_run {
            self.tasks.spawn_ordered(bytes, task);
        } else {
            self.tasks.spawn(bytes, task);
        }
        Ok(())
    }

    async fn finish_tasks(&mut self) -> Result<()> {
        while let Some(outcome) = self.tasks.next().await? {
            self.settle(outcome?).await?;
        }
        Ok(())
    }

    async fn settle(&mut self, outcome: FileOutcome) -> Result<()> {
        let report = &mut self.report.sync;
        match outcome {
            FileOutcome::Unchanged => report.unchanged += 1,
            FileOutcome::Planned(object) => {
                report.copied.files += 1;
                report.copied.bytes += object.size;
                report.planned.push((PlannedAction::Copy, object.key.into()));
            }
            FileOutcome::Failed(path, error) => {
                if let (Some(failures), ErrorKind::Unavailable | ErrorKind::Timeout) =
                    (&mut self.failures, error.kind())
                {
                    failures.count(&error)?;
                }
                report.copied.failed.push((path, error));
            }
            FileOutcome::Made(entry) => {
                self.failures.iter_mut().for_each(FailureStreak::reset);
                self.packed_files += u64::from(matches!(entry.what, EntryContent::Memory(_)));
                self.pass(WalkEvent::Entry(entry)).await?;
                if self.packed_files == PACKED_FILES_MAX {
                    self.packed_files = 0;
                    self.pass(WalkEvent::Flush).await?;
                }
            }
        }
        Ok(())
    }

    async fn pass(&mut self, event: WalkEvent) -> Result<()> {
        let sent = self.changes.send(event).await;
        sent.map_err(|_| Error::new(ErrorKind::Cancelled, "the copy was cancelled"))
    }

    /// Removes entries with everything below them.
    async fn remove(&mut self, extra: Vec<ExtraEntry>) -> Result<()> {
        let SyncOptions { exclusions, is_dry_run, .. } = self.options;
        let mut removal = ClusterRemoval::new(&self.step.client, exclusions, *is_dry_run);
        for entries in extra.chunk_by(|one, other| one.parent == other.parent) {
            let (parent, directory) = (entries[0].parent, entries[0].path().parent().unwrap_or(Path::new("")));
            if !is_dry_run {
                removal.remove(parent, directory, entries.iter().map(|extra| extra.entry.clone()).collect()).await?;
                continue;
            }
            for extra in entries {
                let before = removal.removed;
                removal.remove(parent, directory, vec![extra.entry.clone()]).await?;
                let planned = (removal.removed > before).then(|| (PlannedAction::Delete, extra.path().to_owned()));
                self.report.sync.planned.extend(planned);
            }
        }
        self.report.sync.deleted += removal.removed;
        self.report.sync.not_deleted.append(&mut removal.failed);
        Ok(())
    }
}

/// An entry to delete, without the locations of its content.
#[derive(Debug, Serialize, Deserialize)]
struct ExtraEntry {
    parent: InodeId,
    path: Vec<u8>,
    entry: DirEntry,
}

impl ExtraEntry {
    fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }
}

impl From<ClusterEntry> for ExtraEntry {
    fn from(there: ClusterEntry) -> Self {
        let path = there.path.into_os_string().into_vec();
        ExtraEntry { parent: there.parent, path, entry: DirEntry { extents: Vec::new(), ..there.entry } }
    }
}
