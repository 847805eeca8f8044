//! Makes a directory equal to another one: [`sync_to_cluster`], [`sync_from_cluster`] and [`sync_within_cluster`]. All
//! compare the two trees directory by directory and copy only what has changed, with the machinery of `put` and `get`.

pub mod cluster_removal;
pub mod cluster_target;
pub mod content;
pub mod local_removal;
pub mod local_target;
pub mod options;
pub mod plan;
pub mod report;

use crate::cluster_page::PageWithXattrs;
use crate::cluster_walk::{ClusterWalker, is_within, path_buf};
use crate::directory_reader::EntryWithXattrs;
use crate::get::TreeDownload;
use crate::links::SourceLinks;
use crate::local_tree::{LocalTree, inode_on_mount};
use crate::report::CopyOutcome;
use crate::source_walk::{Destination, FOUND_MAX, SourceWalk};
use crate::tasks::{blocking, joined};
use crate::tree_upload::TreeUpload;
use crate::walk::{LocalEntry, SourceTree, WalkEvent, describe_entries};
use crate::xattr;
use cluster_target::{ClusterTarget, SyncPass};
use futures::future::BoxFuture;
use local_target::LocalTarget;
use options::SyncOptions;
use report::{SyncReport, frozen_target};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::mpsc;
use torchfs_core::namespace::Namespace;
use torchfs_core::{Client, Error, ErrorKind, InodeId, IoContext, RemotePath, Result};
use torchfs_protocol::meta::{Attr, DirEntry, FileKind, Listing, Name};

const NESTED: &str = "source and target are the same directory, or one contains the other";

/// A sync, or one of its passes.
type SyncFuture<'a> = BoxFuture<'a, Result<CopyOutcome<SyncReport>>>;

/// Makes the directory `target` in the cluster equal to a local directory. Creates it with its parents if necessary.
///
/// Unchanged files are skipped, so a repeated call continues one that was interrupted. Everything that
/// [`put_tree`](crate::put_tree) preserves is compared and copied. Snapshots in the target stay. If a quota stops a sync
/// that deletes, it deletes first and then copies the rest.
///
/// # Errors
/// If the source or target is no directory or one contains the other, if the target is in a snapshot, or if the cluster
/// fails. Entries that cannot be copied or deleted are listed in the report.
pub async fn sync_to_cluster(
    client: &Client,
    source: &Path,
    target: impl AsRef<[u8]>,
    options: SyncOptions,
) -> Result<SyncReport> {
    sync_to_cluster_outcome(client, source, target.as_ref(), &options, &SourceLinks::default()).await?.into_result()
}

/// [`sync_to_cluster`], which may follow links, and also has counts after a stop.
pub fn sync_to_cluster_outcome<'a>(
    client: &'a Client,
    source: &'a Path,
    target: &'a [u8],
    options: &'a SyncOptions,
    links: &'a SourceLinks,
) -> SyncFuture<'a> {
    Box::pin(async move {
        sync_with_room(options, &|pass| sync_pass_up(client, source, target, options, links.for_new_walk(), pass)).await
    })
}

fn sync_pass_up<'a>(
    client: &'a Client,
    source: &'a Path,
    target: &'a [u8],
    options: &'a SyncOptions,
    links: SourceLinks,
    pass: SyncPass,
) -> SyncFuture<'a> {
    Box::pin(async move {
        let client = &client.for_upload();
        let source = source.to_owned();
        let (source, opened) = blocking(move || open_directory(&source)).await??;
        let root = ClusterRoot::open(client, target, options).await?;
        if let Some(ino) = root.destination.existing_target {
            check_separate(client.namespace(), opened, ino).await?;
        }
        let exclusions = Some(options.exclusions.clone());
        let SourceWalk { source: tree, found, task } =
            SourceWalk::start(client, source.clone(), &root.destination, exclusions, links).await?;
        let report = root.update(client, options, pass, source, Some(tree), found).await;
        joined(task.await)?;
        report
    })
}

/// Makes the directory `target` equal to the directory `source` of the same cluster. Creates it with its parents if
/// necessary.
///
/// Changed files are copied as by [`copy_tree`](crate::copy_tree), which moves no data. Unchanged files are skipped,
/// so a repeated call continues one that was interrupted. Snapshots below both directories are left alone, so the target
/// may contain a source that is in a snapshot.
///
/// # Errors
/// See [`sync_to_cluster`].
pub async fn sync_within_cluster(
    client: &Client,
    source: impl AsRef<[u8]>,
    target: impl AsRef<[u8]>,
    options: SyncOptions,
) -> Result<SyncReport> {
    sync_within_cluster_outcome(client, source.as_ref(), target.as_ref(), &options).await?.into_result()
}

/// [`sync_within_cluster`], which also has counts after a stop.
pub fn sync_within_cluster_outcome<'a>(
    client: &'a Client,
    source: &'a [u8],
    target: &'a [u8],
    options: &'a SyncOptions,
) -> SyncFuture<'a> {
    Box::pin(
        async move { sync_with_room(options, &|pass| sync_pass_within(client, source, target, options, pass)).await },
    )
}

/// One walk through a source in the cluster.
pub fn sync_pass_within<'a>(
    client: &'a Client,
    source: &'a [u8],
    target: &'a [u8],
    options: &'a SyncOptions,
    pass: SyncPass,
) -> SyncFuture<'a> {
    Box::pin(async move {
        let client = &client.for_upload();
        let (namespace, source, target) = (client.namespace(), RemotePath::new(source), target);
        let attr = checked_directory(client.stat(source.bytes()).await?, source.bytes())?;
        let nested = || Error::new(ErrorKind::InvalidInput, NESTED);
        // A refused target must not be created in the source first.
        let nearest = nearest_directory(client, RemotePath::new(target)).await?;
        if is_within(namespace, nearest, attr.ino).await? {
            return Err(nested());
        }
        let root = ClusterRoot::open(client, target, options).await?;
        if let Some(ino) = root.destination.existing_target
            && !attr.is_frozen()
            && (is_within(namespace, ino, attr.ino).await? || is_within(namespace, attr.ino, ino).await?)
        {
            return Err(nested());
        }
        let (sender, found) = mpsc::channel(FOUND_MAX);
        let walk =
            ClusterWalker::new(client, &source, &options.exclusions, sender).walk(attr, root.destination.name.clone());
        let update = root.update(client, options, pass, path_buf(&source), None, found);
        let (walked, updated) = tokio::join!(Box::pin(walk), Box::pin(update));
        // If the update stops, the walk is cancelled.
        let CopyOutcome { report, stop } = updated?;
        Ok(CopyOutcome { report, stop: stop.or(walked.err()) })
    })
}

/// Runs a sync. One that deletes continues after a quota has stopped it.
async fn sync_with_room<'a>(
    options: &SyncOptions,
    run: &(dyn Fn(SyncPass) -> SyncFuture<'a> + Sync),
) -> Result<CopyOutcome<SyncReport>> {
    let outcome = run(SyncPass::default()).await?;
    if options.is_delete && outcome.is_over_quota() {
        return with_room(outcome.report, options, SyncPass::default(), run).await;
    }
    Ok(outcome)
}

/// Continues a pass that a quota has stopped: one walk only removes, and another one copies the rest. Most syncs have
/// room, and so need one walk and keep each old file until its copy is there.
pub async fn with_room<'a>(
    first: SyncReport,
    options: &SyncOptions,
    pass: SyncPass,
    run: &(dyn Fn(SyncPass) -> SyncFuture<'a> + Sync),
) -> Result<CopyOutcome<SyncReport>> {
    let removal = run(SyncPass { is_removal: true, ..pass }).await?.into_result()?;
    let progress = &options.copy.progress;
    progress.files_total.store(progress.files.load(Relaxed), Relaxed);
    progress.bytes_total.store(progress.bytes.load(Relaxed), Relaxed);
    let CopyOutcome { mut report, stop } = run(pass).await?;
    report.unchanged = report.unchanged.saturating_sub(first.copied.files + first.copied.others + first.updated);
    report.copied.add_counts(&first.copied);
    report.updated += first.updated;
    report.deleted += first.deleted + removal.deleted;
    Ok(CopyOutcome { report, stop })
}

/// Makes a local directory equal to the directory `source` in the cluster. Creates it with its parents if necessary.
///
/// Unchanged files are skipped, so a repeated call continues one that was interrupted. Everything that
/// [`get_tree`](crate::get_tree) preserves is compared and copied.
///
/// # Errors
/// See [`sync_to_cluster`].
pub async fn sync_from_cluster(
    client: &Client,
    source: impl AsRef<[u8]>,
    target: &Path,
    options: SyncOptions,
) -> Result<SyncReport> {
    sync_from_cluster_boxed(client, source.as_ref(), target, options).await
}

fn sync_from_cluster_boxed<'a>(
    client: &'a Client,
    source: &'a [u8],
    target: &'a Path,
    options: SyncOptions,
) -> BoxFuture<'a, Result<SyncReport>> {
    Box::pin(async move {
        let attr = checked_directory(client.stat(&source).await?, source)?;
        let (target, is_dry_run) = (target.to_owned(), options.is_dry_run);
        let LocalRoot { tree, path, name, entry, opened } =
            blocking(move || LocalRoot::open(&target, is_dry_run)).await??;
        if let Some(opened) = opened {
            check_separate(client.namespace(), opened, attr.ino).await?;
        }
        let parent = path.parent().map(Path::to_owned).unwrap_or_default();
        let mut download = TreeDownload::new(client, Arc::clone(&tree), options.copy.clone());
        download.source = (&attr).into();
        download.target = Some(LocalTarget::new(client, tree, path.clone(), options));
        let root = DirEntry { name, attr, target: None, extents: Vec::new() };
        let listing = Listing { entries: vec![root], stripes: Vec::new(), more: false };
        let page = PageWithXattrs::complete(client.namespace(), listing).await?;
        download.add_listed(parent, page, entry)?;
        Box::pin(download.run()).await?;
        let report = download.target.take().map(|target| target.report).unwrap_or_default();
        Ok(report.with_copied(download.report, is_dry_run, &path))
    })
}

fn checked_directory(attr: Attr, path: &[u8]) -> Result<Attr> {
    if attr.kind == FileKind::Directory { Ok(attr) } else { Err(no_directory(&String::from_utf8_lossy(path))) }
}

fn no_directory(path: &str) -> Error {
    Error::new(ErrorKind::NotDirectory, format!("{path}: is not a directory"))
}

/// Opens a directory after following links. Returns its path without links, too.
fn open_directory(path: &Path) -> Result<(PathBuf, OwnedFd)> {
    let found = path.canonicalize().io(|| format!("stat {}", path.display()))?;
    if !found.is_dir() {
        return Err(no_directory(&path.display().to_string()));
    }
    let opened = std::fs::File::open(&found).io(|| format!("open directory {}", path.display()))?;
    Ok((found, opened.into()))
}

/// The target of a sync in the cluster.
#[derive(Debug)]
struct ClusterRoot {
    destination: Destination,
    /// `None` if a dry run would create the directory.
    entry: Option<EntryWithXattrs>,
}

impl ClusterRoot {
    /// Finds the directory. Creates it unless this is a dry run.
    async fn open(client: &Client, path: &[u8], options: &SyncOptions) -> Result<ClusterRoot> {
        let attr = match client.stat(path).await {
            Err(error) if error.kind() == ErrorKind::NotFound && options.is_dry_run => {
                // Nothing is created there.
                let (parent, name) = (InodeId::ROOT, Name::new(".torchfs-sync")?);
                return Ok(ClusterRoot {
                    destination: Destination { parent, name, existing_target: None },
                    entry: None,
                });
            }
            Err(error) if error.kind() == ErrorKind::NotFound => client.mkdir_all(path).await?,
            found => checked_directory(found?, path)?,
        };
        if attr.is_frozen() {
            return Err(frozen_target().context(RemotePath::new(path)));
        }
        let destination = Destination::find(client.namespace(), path, true).await?;
        let xattrs = xattr::fetch(client.namespace(), std::iter::once(&attr)).await?.remove(&attr.ino);
        let entry = DirEntry { name: destination.name.clone(), attr, target: None, extents: Vec::new() };
        Ok(ClusterRoot { destination, entry: Some((entry, xattrs)) })
    }

    /// Compares the directory with what a walk through `source` finds, and copies the changes. `tree` is set for a
    /// local source.
    async fn update(
        self,
        client: &Client,
        options: &SyncOptions,
        pass: SyncPass,
        source: PathBuf,
        tree: Option<Arc<SourceTree>>,
        found: mpsc::Receiver<WalkEvent>,
    ) -> Result<CopyOutcome<SyncReport>> {
        let ClusterRoot { destination, entry } = self;
        let (profile, _) = client.namespace().profile(destination.existing_target.unwrap_or(InodeId::ROOT)).await?;
        let (sender, changes) = mpsc::channel(FOUND_MAX);
        let comparison = ClusterTarget::new(client, options, pass, source.clone(), entry, sender).run(found);
        let upload = TreeUpload::new(client, profile, tree, &destination, options.copy.clone()).for_sync();
        let (compared, copied) = tokio::join!(Box::pin(comparison), Box::pin(upload.run_to_outcome(changes)));
        // If the upload stops, the comparison is cancelled.
        let report = compared.report.with_copied(copied.report, options.is_dry_run, &source);
        Ok(CopyOutcome { report, stop: copied.stop.or(compared.stop) })
    }
}

/// The local target of a sync.
#[derive(Debug)]
struct LocalRoot {
    tree: Arc<LocalTree>,
    /// Its path, without links.
    path: PathBuf,
    name: Name,
    /// Its attributes. Empty if a dry run would create it.
    entry: Vec<LocalEntry>,
    opened: Option<OwnedFd>,
}

impl LocalRoot {
    /// Opens the directory. Creates it unless this is a dry run.
    fn open(path: &Path, is_dry_run: bool) -> Result<LocalRoot> {
        if !path.exists() && is_dry_run {
            // No entry of this tree is used.
            let (tree, path) = (Arc::new(LocalTree::new(Path::new("/"))?), path.to_owned());
            let name = Name::new(path.file_name().unwrap_or_default().as_bytes())?;
            return Ok(LocalRoot { tree, path, name, entry: Vec::new(), opened: None });
        }
        if !path.exists() {
            std::fs::create_dir_all(path).io(|| format!("create directory {}", path.display()))?;
        }
        let (path, opened) = open_directory(path)?;
        let (Some(name), Some(parent)) = (path.file_name(), path.parent()) else {
            let message = "the root directory of this machine cannot be the target: choose a directory in it";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        };
        let (tree, name) = (Arc::new(LocalTree::new(&path)?), Name::new(name.as_bytes())?);
        let entry = describe_entries(&tree, parent, vec![name.clone()])?;
        Ok(LocalRoot { tree, name, entry, opened: Some(opened), path })
    }
}

/// Fails if a local directory is on a mount of the cluster, and is the same as a directory of it, or contains it, or is
/// inside it.
async fn check_separate(namespace: &Namespace, local: OwnedFd, ino: InodeId) -> Result<()> {
    let cluster = namespace.cluster_id().await?;
    let Some(mounted) = blocking(move || inode_on_mount(&local, cluster)).await? else { return Ok(()) };
    if is_within(namespace, mounted, ino).await? || is_within(namespace, ino, mounted).await? {
        return Err(Error::new(ErrorKind::InvalidInput, format!("{NESTED}, through a mount")));
    }
    Ok(())
}

/// The directory at a path, or else the nearest one above it that exists.
async fn nearest_directory(client: &Client, mut path: RemotePath) -> Result<InodeId> {
    loop {
        match client.stat(path.bytes()).await {
            Err(error) if error.kind() == ErrorKind::NotFound && path.bytes() != b"/" => {}
            found => return Ok(checked_directory(found?, path.bytes())?.ino),
        }
        path = path.parent();
    }
}

#[cfg(test)]
#[path = "sync/sync_test.rs"]
mod tests;
