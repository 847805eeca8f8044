//! Drives `get`: lists directories, fetches stripes and writes files. The stages run concurrently, each with a limit.
//!
//! A directory is created before it is listed, so its entries can be created at once. Several directories are listed at
//! a time, until enough data is planned. Stripes are fetched in the order in which listings first refer to them.

use crate::Progress;
use crate::cluster_page::{PageWithXattrs, list_one, no_target};
use crate::fetch_plan::{FetchPlan, WantedStripe};
use crate::local_file::{
    CreatedEntry, DatalessEntry, FetchedPiece, FileMetadata, FinishedFile, LocalFile, NewDirectory, create_directory,
    finish_directory, make, write_pieces,
};
use crate::local_tree::{LocalTree, inode_on_mount, into_itself};
use crate::op_queue::is_of_the_cluster;
use crate::options::{ExistingPermissions, SourceLink, TreeOptions};
use crate::report::TreeReport;
use crate::sync::local_target::{
    EnteredDirectory, LocalChanges, LocalNames, LocalReader, LocalTarget, LocalWorkResult,
};
use crate::tasks::{blocking, bytes_in_flight, joined};
use crate::walk::LocalEntry;
use crate::xattr::{self, Xattrs};
use futures::future::BoxFuture;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::task::JoinSet;
use torchfs_core::content::{FileContent, FileRange, ListedStripes};
use torchfs_core::namespace::{DirectoryPages, Namespace};
use torchfs_core::namespace::{TreeRoot, warn_of_unfinished};
use torchfs_core::{Client, Context, Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{Attr, DirEntry, FileKind, Name};

/// Entries per metadata request.
const PAGE_ENTRIES: u32 = 2048;

/// Directories that are listed at a time. This overlaps round trips without delaying other clients at the leader.
const LISTINGS_MAX: usize = 8;

/// After this many consecutive stripe failures the cluster counts as unavailable.
const FAILURES_MAX: u32 = 8;

/// Copies a file or directory of the cluster to the local path `target`. A file gets its name only when it is complete.
///
/// Times, links, holes and `user.*` attributes (where the local file system supports them) are preserved. Owners are
/// preserved only for root, modes and device nodes according to the options. Existing files are replaced. Existing
/// directories are merged and keep their attributes. No symbolic link below `target` is followed. Snapshots below
/// `source` are left out.
///
/// # Errors
/// See [`put_tree`](crate::put_tree).
pub async fn get_tree(
    client: &Client,
    source: impl AsRef<[u8]>,
    target: &Path,
    options: TreeOptions,
) -> Result<TreeReport> {
    get_tree_boxed(client, source.as_ref(), target, options).await
}

fn get_tree_boxed<'a>(
    client: &'a Client,
    source: &'a [u8],
    target: &'a Path,
    options: TreeOptions,
) -> BoxFuture<'a, Result<TreeReport>> {
    Box::pin(async move {
        let shown = || String::from_utf8_lossy(source).into_owned();
        let resolved = match options.source_link {
            SourceLink::Copy => client.namespace().resolve_no_follow(source).await,
            SourceLink::Follow => client.namespace().resolve(source).await,
        };
        let resolved = resolved.context(shown)?;
        let attr =
            resolved.attr.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{}: no such file", shown())))?;
        let target = target.to_owned();
        let (tree, target) = blocking(move || (LocalTree::new(&target).map(Arc::new), target)).await?;
        let mut get = TreeDownload::new(client, tree?, options);
        get.source = TreeRoot::from(&attr);
        if attr.kind == FileKind::Directory {
            let xattrs = xattr::fetch(client.namespace(), std::iter::once(&attr)).await.context(shown)?;
            let xattrs = xattrs.into_values().flatten().collect();
            let (ino, cluster) = (attr.ino, client.namespace().cluster_id().await?);
            let metadata =
                FileMetadata { attr: get.copied_attr(attr), xattrs, existing_permissions: get.existing_permissions() };
            let tree = Arc::clone(&get.tree);
            let made = blocking(move || {
                let made = create_directory(&tree, target.clone(), metadata);
                (made, tree.open_directory(&target).ok().and_then(|directory| inode_on_mount(&directory, cluster)))
            });
            let (made, existing_target) = made.await?;
            if existing_target == Some(ino) {
                return Err(into_itself());
            }
            get.existing_target = existing_target;
            match made {
                // Without the top directory nothing else can be created.
                CreatedEntry::Other(_, Err(error)) => return Err(error),
                made => get.record_created(made)?,
            }
        } else {
            let tree = Arc::clone(&get.tree);
            let (is_directory, target) = blocking(move || (tree.open_directory(&target).is_ok(), target)).await?;
            if is_directory {
                return Err(Error::new(
                    ErrorKind::IsDirectory,
                    format!("{}: a directory with this name exists", target.display()),
                ));
            }
            let page = list_one(client.namespace(), attr).await.context(shown)?;
            let path = |_: &Name| target.clone();
            get.add_page(path, page)?;
        }
        get.run().await?;
        Ok(get.report)
    })
}

async fn list(
    namespace: &Namespace,
    directory: &mut PendingDirectory,
    reader: Option<LocalReader>,
) -> Result<ComparedPage> {
    let pages = directory.pages.clone();
    let listing = directory.pages.next_page().await?.expect("a pending directory has another page");
    let mut page = PageWithXattrs::complete(namespace, listing).await?;
    let Some(reader) = reader else { return Ok((page, Vec::new())) };
    let (local, early_end) = reader.read(&directory.path, &mut directory.names, &mut page).await?;
    if early_end.is_some() {
        directory.pages = pages.after(early_end);
    }
    Ok((page, local))
}

/// A page of the cluster, and the local entries to compare with.
type ComparedPage = (PageWithXattrs, Vec<LocalEntry>);

/// A directory with entries that are not listed yet.
#[derive(Debug)]
struct PendingDirectory {
    pages: DirectoryPages,
    path: PathBuf,
    /// The local entries to compare with.
    names: LocalNames,
}

impl PendingDirectory {
    fn new(client: &Client, ino: InodeId, path: PathBuf, names: LocalNames) -> Self {
        let pages = client.namespace().list(ino).with_extents().with_page_entries(PAGE_ENTRIES);
        PendingDirectory { pages, path, names }
    }
}

/// A page whose directory is ready for its entries.
#[derive(Debug)]
struct PreparedPage {
    path: PathBuf,
    page: PageWithXattrs,
    done: LocalWorkResult,
}

/// Copies directories of the cluster to local ones.
#[derive(Debug)]
pub struct TreeDownload<'a> {
    client: &'a Client,
    tree: Arc<LocalTree>,
    options: TreeOptions,
    /// What was copied.
    pub report: TreeReport,
    /// Set for a sync.
    pub target: Option<LocalTarget>,
    pub source: TreeRoot,
    directories: Vec<PendingDirectory>,
    listings: JoinSet<(PendingDirectory, Result<ComparedPage>)>,
    /// Changes of existing entries before further ones are created.
    preparing: JoinSet<Result<PreparedPage>>,
    making: JoinSet<Result<Vec<CreatedEntry>>>,
    plan: FetchPlan,
    fetches: JoinSet<Result<FetchResult>>,
    bytes_in_flight: u64,
    failures: u32,
    /// Files with several names, by inode. Each is created under its first name.
    linked: HashMap<InodeId, Arc<LocalFile>>,
    links: Vec<(Arc<LocalFile>, PathBuf)>,
    new_directories: Vec<NewDirectory>,
    /// The target directory's inode in this cluster, if the target is on a mount of it.
    existing_target: Option<InodeId>,
    _end: CancelOnDrop,
}

/// Signals the end of the copy to writing threads, even if the copy is cancelled.
#[derive(Debug)]
struct CancelOnDrop(Arc<LocalTree>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.give_up();
    }
}

/// The result of fetching one group.
#[derive(Debug)]
struct FetchResult {
    memory_bytes: u64,
    finished: Vec<FinishedFile>,
    /// The error of the cluster, if there was one.
    failure: Option<Error>,
}

impl<'a> TreeDownload<'a> {
    /// Prepares copying to a local tree.
    pub fn new(client: &'a Client, tree: Arc<LocalTree>, options: TreeOptions) -> Self {
        TreeDownload {
            client,
            existing_target: None,
            _end: CancelOnDrop(Arc::clone(&tree)),
            tree,
            options,
            report: TreeReport::default(),
            target: None,
            source: TreeRoot::whole(InodeId::ROOT),
            directories: Vec::new(),
            listings: JoinSet::new(),
            preparing: JoinSet::new(),
            making: JoinSet::new(),
            plan: FetchPlan::default(),
            fetches: JoinSet::new(),
            bytes_in_flight: 0,
            failures: 0,
            linked: HashMap::new(),
            links: Vec::new(),
            new_directories: Vec::new(),
        }
    }

    /// Copies until nothing is left. Fails if the cluster does, or if the local file system is full or read-only.
    pub async fn run(&mut self) -> Result<()> {
        loop {
            self.start_listings();
            self.start_fetches();
            tokio::select! {
                Some(done) = self.fetches.join_next() => self.finish_fetch(joined(done)??)?,
                Some(done) = self.making.join_next() => {
                    joined(done)??.into_iter().try_for_each(|made| self.record_created(made))?;
                }
                Some(done) = self.listings.join_next() => {
                    let (directory, page) = joined(done)?;
                    self.finish_listing(directory, page)?;
                }
                Some(done) = self.preparing.join_next() => self.add_prepared(joined(done)??)?,
                else => break,
            }
        }
        assert!(self.directories.is_empty() && self.plan.is_empty(), "everything listed is settled");
        self.finish().await
    }

    fn start_listings(&mut self) {
        // One job creates the entries of each page, so this limit also bounds the entries that wait for creation.
        while !self.plan.is_full() && self.listings.len() + self.making.len() + self.preparing.len() < LISTINGS_MAX {
            let Some(mut directory) = self.directories.pop() else { break };
            let (namespace, reader) = (self.client.namespace().clone(), self.target.as_ref().map(LocalTarget::reader));
            self.listings.spawn(async move {
                let page = list(&namespace, &mut directory, reader).await;
                (directory, page)
            });
        }
    }

    fn start_fetches(&mut self) {
        loop {
            let is_prepared = self.making.is_empty() && self.preparing.is_empty();
            let listing = !(self.directories.is_empty() && self.listings.is_empty() && is_prepared);
            if self.bytes_in_flight >= bytes_in_flight(self.client) {
                break;
            }
            // More pieces of a stripe may still be listed. There is time to wait for them while other fetches run.
            let can_wait = listing && !self.fetches.is_empty();
            let group = if can_wait { self.plan.take_complete() } else { self.plan.take_any() };
            let Some(group) = group else { break };
            self.bytes_in_flight += group.memory_bytes();
            if let Some((_, piece)) = group.wants.first() {
                self.client.content().count_nodes(piece);
            }
            self.fetches.spawn(fetch(self.client.clone(), group, self.options.progress.clone()));
        }
    }

    fn finish_listing(&mut self, directory: PendingDirectory, page: Result<ComparedPage>) -> Result<()> {
        let (page, local) = match page {
            Ok(page) => page,
            Err(error) if is_of_the_cluster(error.kind()) => return Err(error.context(directory.path.display())),
            Err(error) => {
                self.report.failed.push((directory.path, error));
                return Ok(());
            }
        };
        let path = directory.path.clone();
        if directory.pages.has_more() {
            self.directories.push(directory);
        }
        self.add_listed(path, page, local)
    }

    /// Adds the entries of a directory that are part of the tree. A sync leaves out those that exist.
    /// Fails with `Protocol` if metadata sent an incomplete entry.
    pub fn add_listed(&mut self, path: PathBuf, mut page: PageWithXattrs, mut local: Vec<LocalEntry>) -> Result<()> {
        for omitted in self.source.omit(&mut page.listing) {
            if !omitted.attr.is_frozen() {
                warn_of_unfinished(torchfs_protocol::text::printable(omitted.name.as_bytes()));
            }
            // An earlier copy of it stays.
            local.retain(|there| there.listed.name != omitted.name);
        }
        let Some(target) = &mut self.target else { return self.add_to(&path, page) };
        let LocalChanges { entered, filled, linked, work } = target.plan(&path, &mut page, local)?;
        self.new_directories.extend(filled);
        self.linked.extend(linked.into_iter().map(|(ino, file)| (ino, Arc::new(file))));
        let pending = |EnteredDirectory { ino, path, names }| PendingDirectory::new(self.client, ino, path, names);
        self.directories.extend(entered.into_iter().rev().map(pending));
        if work.is_empty() {
            return self.add_to(&path, page);
        }
        let (removal, is_delete) = (target.removal(), target.is_delete());
        self.preparing.spawn(async move {
            let done = blocking(move || work.run(&removal, is_delete)).await?;
            Ok(PreparedPage { path, page, done })
        });
        Ok(())
    }

    fn add_prepared(&mut self, prepared: PreparedPage) -> Result<()> {
        let PreparedPage { path, mut page, done } = prepared;
        let failed = self.target.as_mut().map(|target| target.record(done)).unwrap_or_default();
        let has_failed = |name: &Name| {
            failed
                .iter()
                .any(|(failed, _)| failed.file_name().is_some_and(|failed| failed.as_bytes() == name.as_bytes()))
        };
        page.listing.entries.retain(|entry| !has_failed(&entry.name));
        failed.into_iter().try_for_each(|(path, error)| self.record_failure(path, error))?;
        self.add_to(&path, page)
    }

    fn add_to(&mut self, directory: &Path, page: PageWithXattrs) -> Result<()> {
        self.add_page(|name| directory.join(OsStr::from_bytes(name.as_bytes())), page)
    }

    fn add_page(&mut self, path: impl Fn(&Name) -> PathBuf, page: PageWithXattrs) -> Result<()> {
        let PageWithXattrs { listing, mut xattrs } = page;
        let stripes = ListedStripes::new(listing.stripes);
        let mut plain = Vec::new();
        for mut entry in listing.entries {
            let path = path(&entry.name);
            entry.attr = self.copied_attr(entry.attr);
            let mut xattrs = || xattrs.remove(&entry.attr.ino).unwrap_or_default();
            match entry.attr.kind {
                FileKind::Directory if self.existing_target == Some(entry.attr.ino) => {
                    self.report.failed.push((path, into_itself()));
                }
                FileKind::Directory => {
                    let xattrs = xattrs();
                    plain.push(DatalessEntry::Directory(
                        path,
                        FileMetadata { attr: entry.attr, xattrs, existing_permissions: self.existing_permissions() },
                    ));
                }
                FileKind::Symlink => match entry.target {
                    Some(target) => plain.push(DatalessEntry::Symlink(path, entry.attr, target)),
                    None => {
                        self.report.failed.push((path, no_target()));
                    }
                },
                FileKind::File => {
                    let xattrs = xattrs();
                    plain.extend(self.add_file(path, entry, xattrs, &stripes));
                }
                FileKind::CharDevice | FileKind::BlockDevice if !self.options.devices => {
                    self.report.devices_skipped += 1;
                }
                _ => plain.push(DatalessEntry::Special(path, entry.attr)),
            }
        }
        if !plain.is_empty() {
            let tree = Arc::clone(&self.tree);
            let make = move || plain.into_iter().filter_map(|plain| make(&tree, plain)).collect();
            self.making.spawn(async move { blocking(make).await });
        }
        Ok(())
    }

    /// The attributes of the copy.
    fn copied_attr(&mut self, attr: Attr) -> Attr {
        let mode = self.report.copied_mode(attr.mode, self.options.mode_mask(self.client.umask()));
        Attr { mode, ..attr }
    }

    fn existing_permissions(&self) -> ExistingPermissions {
        if self.target.is_some() { ExistingPermissions::Ignore } else { self.options.existing_permissions() }
    }

    /// Plans the pieces of a file. A file without pieces is returned, to be created at once.
    fn add_file(
        &mut self,
        path: PathBuf,
        entry: DirEntry,
        xattrs: Xattrs,
        stripes: &ListedStripes,
    ) -> Option<DatalessEntry> {
        if let Some(first) = self.linked.get(&entry.attr.ino) {
            self.links.push((Arc::clone(first), path));
            return None;
        }
        self.options.progress.files_total.fetch_add(1, Relaxed);
        self.options.progress.bytes_total.fetch_add(entry.attr.allocated, Relaxed);
        let wanted: Vec<FileRange> = match FileContent::of_entry(&entry, stripes).stored_ranges() {
            Ok(ranges) => ranges.into_iter().flat_map(FileRange::split).collect(),
            Err(error) => {
                self.report.failed.push((path, error));
                return None;
            }
        };
        let (ino, names) = (entry.attr.ino, entry.attr.nlink);
        let metadata = FileMetadata { attr: entry.attr, xattrs, existing_permissions: self.existing_permissions() };
        let file = Arc::new(LocalFile::new(Arc::clone(&self.tree), path, metadata, wanted.len()));
        if names > 1 {
            self.linked.insert(ino, Arc::clone(&file));
        }
        if wanted.is_empty() {
            return Some(DatalessEntry::Empty(file));
        }
        wanted.into_iter().for_each(|piece| self.plan.add(&file, piece));
        None
    }

    fn record_created(&mut self, made: CreatedEntry) -> Result<()> {
        match made {
            CreatedEntry::Directory { path, ino, new } => {
                self.report.directories += 1;
                let is_compared = self.target.is_some() && new.is_none();
                let names = if is_compared { LocalNames::Unread } else { LocalNames::Nothing };
                self.new_directories.extend(new);
                self.directories.push(PendingDirectory::new(self.client, ino, path, names));
            }
            CreatedEntry::File(finished) => {
                self.options.progress.files.fetch_add(finished.result.is_ok().into(), Relaxed);
                self.record_finished(finished)?;
            }
            CreatedEntry::Other(_, Ok(())) => self.report.others += 1,
            CreatedEntry::Other(path, Err(error)) => self.record_failure(path, error)?,
        }
        Ok(())
    }

    fn record_finished(&mut self, finished: FinishedFile) -> Result<()> {
        match finished.result {
            Ok(bytes) => {
                self.report.files += 1;
                self.report.bytes += bytes;
                Ok(())
            }
            Err(error) => self.record_failure(finished.path, error),
        }
    }

    /// Records a failure. A full or read-only local file system ends the copy.
    fn record_failure(&mut self, path: PathBuf, error: Error) -> Result<()> {
        if matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::ReadOnly) {
            return Err(error);
        }
        self.report.failed.push((path, error));
        Ok(())
    }

    fn finish_fetch(&mut self, fetched: FetchResult) -> Result<()> {
        self.bytes_in_flight -= fetched.memory_bytes;
        fetched.finished.into_iter().try_for_each(|finished| self.record_finished(finished))?;
        match fetched.failure {
            None => self.failures = 0,
            Some(error) => {
                self.failures += 1;
                if self.failures >= FAILURES_MAX {
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Creates hard links, then sets attributes of directories from the innermost outwards.
    async fn finish(&mut self) -> Result<()> {
        let (links, mut directories) = (std::mem::take(&mut self.links), std::mem::take(&mut self.new_directories));
        let linked = blocking(move || {
            let make = |(first, second): (Arc<LocalFile>, PathBuf)| (first.link(&second), second);
            links.into_iter().map(make).collect::<Vec<_>>()
        });
        for (result, path) in linked.await? {
            self.record_created(CreatedEntry::Other(path, result))?;
        }
        // Parents are created before their children, so the reverse order starts with the innermost.
        directories.reverse();
        let tree = Arc::clone(&self.tree);
        let failed = blocking(move || {
            let finish = |new: NewDirectory| Some((finish_directory(&tree, &new).err()?, new.path));
            directories.into_iter().filter_map(finish).collect::<Vec<_>>()
        });
        for (error, path) in failed.await? {
            self.record_failure(path, error)?;
        }
        Ok(())
    }
}

/// Fetches a group and writes its pieces.
async fn fetch(client: Client, group: WantedStripe, progress: Arc<Progress>) -> Result<FetchResult> {
    let memory_bytes = group.memory_bytes();
    let place = |(file, piece): (Arc<LocalFile>, FileRange)| ((file, piece.offsets().start), piece);
    let (places, pieces): (Vec<_>, Vec<_>) = group.wants.into_iter().map(place).unzip();
    let answers = client.content().for_stream().read_many(pieces).await;
    let transient = |answer: &Result<_>| answer.as_ref().err().filter(|error| error.kind().is_transient()).cloned();
    let failure = answers.iter().find_map(transient);
    let fetched = places.into_iter().zip(answers).map(|((file, offset), data)| FetchedPiece { file, offset, data });
    let finished = blocking(move || write_pieces(fetched.collect(), &progress)).await?;
    Ok(FetchResult { memory_bytes, finished, failure })
}
