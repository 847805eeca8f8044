//! [`LocalTarget`]: compares the directories of the cluster with the local target of a sync. It removes unchanged entries
//! from the listings that `get` copies.
//!
//! The rule: the target keeps an entry unless the source was listed completely and lacks it, or has something else.

use super::content::{ComparedFile, FilePair, have_same_content};
use super::local_removal::{LocalRemoval, remove_if_empty};
use super::options::SyncOptions;
use super::plan::{ComparedAttributes, EntryChange, ListedEntry, ReplacedEntry, SyncPlanner};
use super::report::{PlannedAction, SyncReport, in_the_way};
use crate::cluster_page::{PageWithXattrs, listed};
use crate::local_file::{FileMetadata, LocalFile, NewDirectory, update_file};
use crate::local_tree::{FileId, LocalTree, make_writable};
use crate::options::ExistingPermissions;
use crate::tasks::blocking;
use crate::walk::{LocalEntry, SortedNames, describe_entries, sorted_names};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_core::{Client, Error, InodeId, Result};
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{Attr, DirEntry, FileKind, Name, NewKind};

/// Local entries that are compared with one page. Tests have less, so that their small directories need several.
const LOCAL_ENTRIES_MAX: usize = if cfg!(test) { 64 } else { 8192 };

/// The names of a local directory that were not compared yet.
#[derive(Debug)]
pub enum LocalNames {
    /// The directory is new, or this is no sync.
    Nothing,
    /// It was not read yet.
    Unread,
    /// The names after those of the last page.
    Rest(SortedNames),
}

/// Reads the local entries that belong to a page of the cluster.
#[derive(Clone, Debug)]
pub struct LocalReader {
    tree: Arc<LocalTree>,
    /// Set if the content of files is compared.
    content: Option<Client>,
}

impl LocalReader {
    /// Describes the entries up to the last one of the page, and leaves the others in `names`. If they are too
    /// many, it shortens the page, and also returns the name after which the next page must begin.
    pub async fn read(
        &self,
        path: &Path,
        names: &mut LocalNames,
        page: &mut PageWithXattrs,
    ) -> Result<(Vec<LocalEntry>, Option<Name>)> {
        let last = page.listing.entries.last().filter(|_| page.listing.more).map(|last| last.name.clone());
        let (tree, directory) = (Arc::clone(&self.tree), path.to_owned());
        let unread = std::mem::replace(names, LocalNames::Nothing);
        let read = blocking(move || {
            let mut rest = match unread {
                LocalNames::Nothing => return Ok((Vec::new(), None, LocalNames::Nothing)),
                LocalNames::Unread => sorted_names(&tree.open_directory(&directory)?, &directory)?,
                LocalNames::Rest(names) => names,
            };
            let is_on_page = |name: &Name| last.as_ref().is_none_or(|last| name <= last);
            let mut names = Vec::new();
            while names.len() < LOCAL_ENTRIES_MAX && rest.peek().is_some_and(is_on_page) {
                names.extend(rest.pop()?.map(|(name, ())| name));
            }
            let early_end = names.last().filter(|_| rest.peek().is_some_and(is_on_page)).cloned();
            Ok::<_, Error>((describe_entries(&tree, &directory, names)?, early_end, LocalNames::Rest(rest)))
        });
        let (mut entries, early_end, rest) = read.await??;
        *names = rest;
        if let Some(end) = &early_end {
            page.listing.entries.retain(|entry| entry.name <= *end);
        }
        if let Some(client) = &self.content {
            read_content(client, path, page, &mut entries).await;
        }
        Ok((entries, early_end))
    }
}

/// Compares the content of regular files with the same name and length.
async fn read_content(client: &Client, directory: &Path, page: &PageWithXattrs, entries: &mut [LocalEntry]) {
    let (mut pairs, mut places) = (Vec::new(), Vec::new());
    for entry in page.listing.entries.iter().filter(|entry| entry.attr.kind == FileKind::File) {
        if let Ok(at) = entries.binary_search_by(|there| there.listed.name.cmp(&entry.name))
            && entries[at].listed.size == Some(entry.attr.size)
        {
            let other = ComparedFile::Local(below(directory, &entry.name));
            pairs.push(FilePair { other, ino: entry.attr.ino, size: entry.attr.size });
            places.push(at);
        }
    }
    for (at, is_same) in places.into_iter().zip(have_same_content(client, pairs).await) {
        entries[at].listed.has_source_content = Some(is_same);
    }
}

/// What a sync changes in a local directory, besides the entries that are copied.
#[derive(Debug, Default)]
pub struct LocalChanges {
    /// Directories to compare next.
    pub entered: Vec<EnteredDirectory>,
    /// Existing directories, which get their attributes at the end.
    pub filled: Vec<NewDirectory>,
    /// Files that stay and may get further names.
    pub linked: Vec<(InodeId, LocalFile)>,
    /// The changes that block a thread.
    pub work: LocalWork,
}

/// A directory of the cluster and its local target.
#[derive(Debug)]
pub struct EnteredDirectory {
    pub ino: InodeId,
    pub path: PathBuf,
    pub names: LocalNames,
}

/// Changes of existing local entries.
#[derive(Debug, Default)]
pub struct LocalWork {
    /// A directory whose entries change. Its owner may lack the permission for that.
    changed_directory: Option<PathBuf>,
    /// Directories in place of files, and the reverse. They are removed before their replacement is copied.
    obstacles: Vec<PathBuf>,
    /// Entries that the source does not have.
    extra: Vec<PathBuf>,
    updates: Vec<(PathBuf, FileMetadata, FileId)>,
}

/// The result of a [`LocalWork`].
#[derive(Debug, Default)]
pub struct LocalWorkResult {
    deleted: u64,
    not_deleted: Vec<(PathBuf, Error)>,
    /// Entries that cannot be copied, or did not get their attributes.
    pub failed: Vec<(PathBuf, Error)>,
}

impl LocalWork {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.changed_directory.is_none()
            && self.obstacles.is_empty()
            && self.extra.is_empty()
            && self.updates.is_empty()
    }

    /// Does the work, on a blocking thread.
    pub fn run(self, removal: &LocalRemoval, is_delete: bool) -> LocalWorkResult {
        let mut result = LocalWorkResult::default();
        if let Some(Ok(directory)) = self.changed_directory.map(|path| removal.tree.open_directory(&path)) {
            make_writable(&directory);
        }
        for path in self.obstacles {
            match remove_obstacle(removal, &path, is_delete) {
                Ok(deleted) => result.deleted += deleted,
                Err(error) => result.failed.push((path, error)),
            }
        }
        for path in self.extra {
            match removal.remove(&path) {
                Ok(deleted) => result.deleted += deleted,
                Err(error) => result.not_deleted.push((path, error)),
            }
        }
        for (path, metadata, id) in self.updates {
            if let Err(error) = update_file(&removal.tree, &path, &metadata, id) {
                result.failed.push((path, error));
            }
        }
        result
    }
}

fn remove_obstacle(removal: &LocalRemoval, path: &Path, is_delete: bool) -> Result<u64> {
    let is_directory = removal.tree.open_directory(path).is_ok();
    let deleted = match (is_directory, is_delete) {
        (true, false) => u64::from(removal.is_dry_run || remove_if_empty(&removal.tree, path)?),
        _ => removal.remove(path)?,
    };
    let (directory, name) = removal.tree.locate(path)?;
    if !removal.is_dry_run && FileId::at(directory, name).is_ok() { Err(in_the_way()) } else { Ok(deleted) }
}

/// The local target of a sync.
#[derive(Debug)]
pub struct LocalTarget {
    /// Its path.
    root: PathBuf,
    tree: Arc<LocalTree>,
    options: SyncOptions,
    compared: ComparedAttributes,
    planner: SyncPlanner,
    reader: LocalReader,
    /// The result without what is copied.
    pub report: SyncReport,
}

impl LocalTarget {
    pub fn new(client: &Client, tree: Arc<LocalTree>, root: PathBuf, options: SyncOptions) -> Self {
        let compared = options.compared_attributes(client);
        let content = options.is_checksum.then(|| client.clone());
        let reader = LocalReader { tree: Arc::clone(&tree), content };
        let (planner, report) = (SyncPlanner::new(compared), SyncReport::default());
        LocalTarget { root, tree, options, compared, planner, reader, report }
    }

    /// Reads local directories, on any task.
    pub fn reader(&self) -> LocalReader {
        self.reader.clone()
    }

    /// Removes entries, on a blocking thread.
    pub fn removal(&self) -> LocalRemoval {
        let (exclusions, is_dry_run) = (self.options.exclusions.clone(), self.options.is_dry_run);
        LocalRemoval { tree: Arc::clone(&self.tree), root: self.root.clone(), exclusions, is_dry_run }
    }

    /// Whether a directory in place of a file is deleted with its content.
    pub fn is_delete(&self) -> bool {
        self.options.is_delete
    }

    /// Counts what a [`LocalWork`] has done.
    pub fn record(&mut self, done: LocalWorkResult) -> Vec<(PathBuf, Error)> {
        self.report.deleted += done.deleted;
        let below = |(path, error): (PathBuf, Error)| {
            (path.strip_prefix(&self.root).map(Path::to_owned).unwrap_or(path), error)
        };
        self.report.not_deleted.extend(done.not_deleted.into_iter().map(below));
        done.failed
    }

    /// Compares a page of a directory with the local entries. Only entries that must be copied stay in the page.
    /// Fails with `Protocol` if metadata sent an incomplete entry.
    pub fn plan(
        &mut self,
        directory: &Path,
        page: &mut PageWithXattrs,
        local: Vec<LocalEntry>,
    ) -> Result<LocalChanges> {
        let (mut changes, mut source, mut untouched) = (LocalChanges::default(), Vec::new(), HashSet::new());
        for entry in std::mem::take(&mut page.listing.entries) {
            let is_device = matches!(entry.attr.kind, FileKind::CharDevice | FileKind::BlockDevice);
            if self.is_excluded(directory, &entry.name, entry.attr.kind == FileKind::Directory) {
                continue;
            } else if is_device && !self.options.copy.devices {
                untouched.insert(entry.name.clone());
                // It is counted as skipped.
                page.listing.entries.push(entry);
            } else {
                source.push(entry);
            }
        }
        let is_compared = |entry: &LocalEntry| {
            let ListedEntry { name, inode, .. } = &entry.listed;
            // A snapshot may have a staging name, and then its copy is compared.
            let is_unfinished = is_staging_name(name.as_bytes()) && source.iter().all(|it| it.name != *name);
            !is_unfinished
                && !untouched.contains(name)
                && !self.is_excluded(directory, name, inode.kind == NewKind::Directory)
        };
        let local: Vec<LocalEntry> = local.into_iter().filter(is_compared).collect();
        let listings = source.iter().map(|entry| self.listed(entry, page));
        let listings = listings.collect::<Result<Vec<ListedEntry>>>()?;
        let there: Vec<ListedEntry> = local.iter().map(|entry| entry.listed.clone()).collect();
        let plan = self.planner.plan(&listings, &there)?;
        for ((entry, listed), (change, at)) in source.into_iter().zip(&listings).zip(plan.changes) {
            let (path, there) = (below(directory, &entry.name), at.map(|at| &local[at]));
            if self.apply(path, &entry, listed, change, there, &mut changes) {
                page.listing.entries.push(entry);
            }
        }
        if self.options.is_delete {
            changes.work.extra = plan.extra.iter().map(|at| below(directory, &there[*at].name)).collect();
        } else {
            self.report.only_in_target += plan.extra.len() as u64;
        }
        let is_changed = !page.listing.entries.is_empty() || !changes.work.extra.is_empty();
        let needs_permission = !self.options.is_dry_run && !rustix::process::geteuid().is_root();
        if is_changed && needs_permission && directory.starts_with(&self.root) {
            changes.work.changed_directory = Some(directory.to_owned());
        }
        if self.options.is_dry_run {
            let below =
                |path: &PathBuf| (PlannedAction::Delete, path.strip_prefix(&self.root).unwrap_or(path).to_owned());
            self.report.planned.extend(changes.work.extra.iter().map(below));
        }
        Ok(changes)
    }

    fn is_excluded(&self, directory: &Path, name: &Name, is_directory: bool) -> bool {
        let path = below(directory, name);
        self.options.exclusions.matches(path.strip_prefix(&self.root).unwrap_or(&path), is_directory)
    }

    /// The entry as its copy would be.
    fn listed(&self, entry: &DirEntry, page: &PageWithXattrs) -> Result<ListedEntry> {
        let mut listed = listed(entry, page.xattrs.get(&entry.attr.ino))?;
        if !self.compared.has_owner && entry.attr.uid != rustix::process::geteuid().as_raw() {
            listed.inode.mode &= 0o1777;
        }
        // Only regular files are linked.
        listed.linked = listed.linked.filter(|_| entry.attr.kind == FileKind::File);
        Ok(listed)
    }

    /// Adds the change of one entry. Returns whether the entry must be copied.
    fn apply(
        &mut self,
        path: PathBuf,
        entry: &DirEntry,
        source: &ListedEntry,
        change: EntryChange,
        local: Option<&LocalEntry>,
        changes: &mut LocalChanges,
    ) -> bool {
        let (ino, is_dry_run) = (entry.attr.ino, self.options.is_dry_run);
        let below = path.strip_prefix(&self.root).unwrap_or(&path).to_owned();
        let is_directory = entry.attr.kind == FileKind::Directory;
        if let (EntryChange::Keep | EntryChange::SetAttributes, Some(local)) = (change, local) {
            self.report.count_kept(change, source, below, is_dry_run);
            let metadata = self.metadata(entry, source, local);
            if is_directory {
                changes.entered.push(EnteredDirectory { ino, path: path.clone(), names: LocalNames::Unread });
            }
            if is_dry_run {
                return false;
            } else if is_directory {
                let complete_since = (change == EntryChange::Keep).then_some(local.ctime);
                changes.filled.push(NewDirectory::existing(path, metadata, local.id, complete_since));
                return false;
            }
            if change == EntryChange::SetAttributes {
                changes.work.updates.push((path.clone(), metadata.clone(), local.id));
            }
            if source.linked.is_some() {
                changes.linked.push((ino, LocalFile::existing(Arc::clone(&self.tree), path, metadata, local.id)));
            }
            return false;
        }
        let replaced = change.replaced();
        let is_obstacle = replaced == ReplacedEntry::Obstacle && !is_directory && !self.options.is_delete;
        if is_dry_run && is_obstacle && path.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            self.report.copied.failed.push((below, in_the_way()));
            return false;
        }
        if replaced == ReplacedEntry::Obstacle {
            changes.work.obstacles.push(path.clone());
        }
        if is_dry_run {
            self.report.count_planned(source, below, change);
            if is_directory {
                changes.entered.push(EnteredDirectory { ino, path, names: LocalNames::Nothing });
            }
        }
        !is_dry_run
    }

    /// The attributes that an existing entry gets from its source. Mode bits that are not copied stay.
    fn metadata(&self, entry: &DirEntry, source: &ListedEntry, local: &LocalEntry) -> FileMetadata {
        let (mask, there) = (self.compared.mode_mask, &local.listed.inode);
        let mode = source.inode.mode & mask | there.mode & !mask;
        let owner = if self.compared.has_owner { &source.inode } else { there };
        let attr = Attr { mode, uid: owner.uid, gid: owner.gid, ..entry.attr.clone() };
        FileMetadata { attr, xattrs: source.xattrs.clone(), existing_permissions: ExistingPermissions::Ignore }
    }
}

fn below(directory: &Path, name: &Name) -> PathBuf {
    directory.join(OsStr::from_bytes(name.as_bytes()))
}
