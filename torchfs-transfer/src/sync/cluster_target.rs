//! [`ClusterTarget`]: compares what a walk through the source finds with the target of a sync in the cluster. It passes
//! on what has to be copied, and removes what the source does not have.
//!
//! The rule: the target keeps an entry unless the source was listed completely and lacks it, or has something else.
//! It always keeps its snapshots.

use super::cluster_removal::ClusterRemoval;
use super::content::{ComparedFile, FilePair, have_same_content};
use super::options::SyncOptions;
use super::plan::{EntryChange, ListedEntry, ReplacedEntry, SyncPlanner};
use super::report::{PlannedAction, SyncReport, frozen_target, in_the_way};
use crate::cluster_page::listed;
use crate::directory_reader::{DirectoryReader, EntryWithXattrs, ListingOptions};
use crate::exclusions::is_unfinished;
use crate::op_queue::is_of_the_cluster;
use crate::report::CopyOutcome;
use crate::scratch::ScratchList;
use crate::walk::{EntryContent, SharedContent, SourceEntry, TARGET_PARENT, WalkEvent};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::sync::mpsc::{Receiver, Sender};
use torchfs_core::namespace::Namespace;
use torchfs_core::{Client, Context, Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{AttrChange, DirEntry, FileKind, MetaOp, Name, NewKind, SetTime, XattrMode};
use torchfs_protocol::settings::BATCH_OPS_MAX;

/// Entries of the source that are compared at a time.
const ENTRIES_AT_ONCE: usize = 1024;

/// Entries of the target that are compared at a time. Tests have less, so that their small directories need several steps.
const TARGET_ENTRIES_MAX: usize = if cfg!(test) { 64 } else { 4096 };

/// Directories of the target that are listed at a time. This overlaps round trips without delaying other clients.
const LISTINGS_MAX: usize = 8;

/// Subdirectories of one directory that are in memory.
const SUBDIRECTORIES_MAX: usize = if cfg!(test) { 3 } else { 1024 };

/// What one walk through the source does with the target.
#[derive(Clone, Copy, Debug, Default)]
pub struct SyncPass {
    /// Files are equal only if they share their stored bytes, so none is read. The exception is a file that enters a
    /// scope, because its copy would not share them either.
    pub is_restore: bool,
    /// Nothing is copied, and what the source lacks is removed. A restoration also removes what it will replace.
    pub is_removal: bool,
}

impl SyncPass {
    pub const RESTORE: SyncPass = SyncPass { is_restore: true, is_removal: false };
}

/// A directory of the source whose entries were not compared yet.
#[derive(Debug)]
struct ComparedDirectory {
    slot: usize,
    /// Its path relative to the source.
    path: PathBuf,
    /// The directory in the target, if there was one.
    ino: Option<InodeId>,
    target: DirectoryReader,
    /// The attributes of its source, if the target's must be set at the end.
    attributes: AttrChange,
    is_changed: bool,
    /// Entries of the source that could not be examined, or are snapshots. Those of the target stay.
    unreadable: HashSet<Vec<u8>>,
    /// The siblings that follow it, if they are not in memory.
    later: Option<ScratchList<WaitingDirectory>>,
}

/// The stored form of a [`ComparedDirectory`].
#[derive(Debug, Serialize, Deserialize)]
struct WaitingDirectory {
    slot: usize,
    path: Vec<u8>,
    ino: Option<InodeId>,
    attributes: AttrChange,
    is_changed: bool,
}

impl ComparedDirectory {
    /// The path of an entry, relative to the source. The source itself has an empty path.
    fn below(&self, name: &Name) -> PathBuf {
        if self.slot == TARGET_PARENT { PathBuf::new() } else { self.path.join(OsStr::from_bytes(name.as_bytes())) }
    }
}

/// The target of a sync in the cluster.
#[derive(Debug)]
pub struct ClusterTarget<'a> {
    client: &'a Client,
    options: &'a SyncOptions,
    pass: SyncPass,
    planner: SyncPlanner,
    source: PathBuf,
    changes: Sender<WalkEvent>,
    /// In the order of the walk, the next one last.
    directories: Vec<ComparedDirectory>,
    /// Subdirectories of the current directory, in the order of their names.
    below: ScratchList<WaitingDirectory>,
    report: SyncReport,
}

impl<'a> ClusterTarget<'a> {
    /// `target` is the existing directory that receives the content of the directory `source`, with the name under
    /// which the walk reports the source.
    pub fn new(
        client: &'a Client,
        options: &'a SyncOptions,
        pass: SyncPass,
        source: PathBuf,
        target: Option<EntryWithXattrs>,
        changes: Sender<WalkEvent>,
    ) -> Self {
        let parent = ComparedDirectory {
            slot: TARGET_PARENT,
            path: PathBuf::new(),
            ino: None,
            target: DirectoryReader::of(target),
            attributes: AttrChange::default(),
            is_changed: false,
            unreadable: HashSet::new(),
            later: None,
        };
        let planner = SyncPlanner::new(options.compared_attributes(client));
        let (directories, below, report) = (vec![parent], ScratchList::default(), SyncReport::default());
        ClusterTarget { client, options, pass, planner, source, changes, directories, below, report }
    }

    /// Compares until the walk ends. It stops at errors of the cluster, and if the receiver of the changes is dropped.
    pub async fn run(mut self, found: Receiver<WalkEvent>) -> CopyOutcome<SyncReport> {
        let stop = self.compare_all(found).await.err();
        CopyOutcome { report: self.report, stop }
    }

    async fn compare_all(&mut self, mut found: Receiver<WalkEvent>) -> Result<()> {
        let mut entries = Vec::new();
        while let Some(event) = found.recv().await {
            match event {
                WalkEvent::Entry(entry) => {
                    entries.push(*entry);
                    if entries.len() == ENTRIES_AT_ONCE {
                        self.compare(std::mem::take(&mut entries), false).await?;
                    }
                }
                WalkEvent::DirectoryEnd { slot, is_listed } => {
                    self.compare(std::mem::take(&mut entries), is_listed).await?;
                    self.end_directory(slot, is_listed).await?;
                }
                WalkEvent::Omitted(name) => {
                    if let Some(directory) = self.directories.last_mut() {
                        directory.unreadable.insert(name.as_bytes().to_vec());
                    }
                }
                event => {
                    if let (WalkEvent::Failed(path, _), Some(directory)) = (&event, self.directories.last_mut()) {
                        let name = path.file_name().unwrap_or_default();
                        directory.unreadable.insert(name.as_bytes().to_vec());
                    }
                    self.pass_on(event).await?;
                }
            }
        }
        Ok(())
    }

    async fn pass_on(&self, event: WalkEvent) -> Result<()> {
        if self.pass.is_removal {
            return Ok(());
        }
        let sent = self.changes.send(event).await;
        sent.map_err(|_| Error::new(ErrorKind::Cancelled, "the copy was cancelled"))
    }

    /// Compares entries of the current directory, in the order of their names. `is_last` says that the directory has no others.
    async fn compare(&mut self, mut entries: Vec<SourceEntry>, is_last: bool) -> Result<()> {
        let last = entries.last().map(|last| last.name.clone()).filter(|_| !is_last);
        if last.is_none() && !is_last {
            return Ok(());
        }
        while let Some(directory) = self.directories.last_mut() {
            let there = directory.target.take_through(last.as_ref(), TARGET_ENTRIES_MAX).await;
            let there = there.context(|| shown(&directory.path))?;
            let Some((end, _)) = there.get(TARGET_ENTRIES_MAX - 1) else {
                return self.compare_range(entries, there).await;
            };
            let later = entries.split_off(entries.partition_point(|entry| entry.name <= end.name));
            self.compare_range(std::mem::replace(&mut entries, later), there).await?;
        }
        Ok(())
    }

    /// Compares all entries of the source and of the target in a range of names.
    async fn compare_range(&mut self, entries: Vec<SourceEntry>, mut there: Vec<EntryWithXattrs>) -> Result<()> {
        let Some(directory) = self.directories.last() else { return Ok(()) };
        there.retain(|(entry, _)| {
            let is_directory = entry.attr.kind == FileKind::Directory;
            // A snapshot may have a staging name, and then its copy is compared.
            let is_in_source = || entries.binary_search_by(|source| source.name.cmp(&entry.name)).is_ok();
            let path = directory.below(&entry.name);
            !directory.unreadable.contains(entry.name.as_bytes())
                && !self.options.exclusions.matches(&path, is_directory)
                && (!is_unfinished(&path) || is_in_source())
        });
        let source: Vec<ListedEntry> = entries.iter().map(SourceEntry::listed).collect();
        let target = there.iter().map(|(entry, xattrs)| listed(entry, xattrs.as_ref()));
        let mut target = target.collect::<Result<Vec<ListedEntry>>>()?;
        if self.pass.is_restore || (self.options.is_checksum && !self.pass.is_removal) {
            compare_content(self.client, self.pass, &entries, &source, &there, &mut target).await?;
        }
        let plan = self.planner.plan(&source, &target)?;
        let (mut changes, mut outdated) = (Vec::new(), Vec::new());
        for (at, (entry, (change, same_name))) in entries.into_iter().zip(plan.changes).enumerate() {
            let same_name = same_name.map(|there_at| (&there[there_at].0, &target[there_at]));
            let is_snapshot = same_name.is_some_and(|(there, _)| there.attr.is_frozen());
            let change = if is_snapshot { EntryChange::Copy(ReplacedEntry::Obstacle) } else { change };
            if self.pass.is_restore
                && self.pass.is_removal
                && matches!(change.replaced(), ReplacedEntry::Content | ReplacedEntry::Inode)
            {
                outdated.extend(same_name.map(|(there, _)| there.clone()));
            }
            self.apply(entry, &source[at], change, same_name, &mut changes).await?;
        }
        self.set_attributes(changes).await?;
        // The next pass counts these as copied.
        self.remove(outdated).await?;
        let mut extra: Vec<&DirEntry> = plan.extra.into_iter().map(|at| &there[at].0).collect();
        extra.retain(|entry| !entry.attr.is_frozen());
        if self.options.is_delete {
            let extra = extra.into_iter().cloned().collect();
            self.report.deleted += self.remove(extra).await?;
        } else {
            self.report.only_in_target += extra.len() as u64;
        }
        Ok(())
    }

    /// Carries out the change of one entry, or passes it on.
    async fn apply(
        &mut self,
        entry: SourceEntry,
        source: &ListedEntry,
        change: EntryChange,
        target: Option<(&DirEntry, &ListedEntry)>,
        attributes: &mut Vec<(PathBuf, MetaOp)>,
    ) -> Result<()> {
        let Some(directory) = self.directories.last_mut() else { return Ok(()) };
        let path = directory.below(&entry.name);
        directory.is_changed |= matches!(change, EntryChange::Copy(_) | EntryChange::Link(_));
        if let (NewKind::Directory, Some(slot)) = (&source.inode.kind, entry.slot) {
            self.enter(slot, &path, source, change, target)?;
        }
        match (change, target) {
            (EntryChange::Copy(_) | EntryChange::Link(_), _) => {
                self.copy(entry, path, source, change, target.map(|(there, _)| there)).await
            }
            (EntryChange::Keep | EntryChange::SetAttributes, Some((there, listed))) => {
                if change == EntryChange::SetAttributes {
                    let ops = self.attribute_ops(source, there, listed);
                    attributes.extend(ops.into_iter().map(|op| (path.clone(), op)));
                }
                self.report.count_kept(change, source, path, self.options.is_dry_run);
                match entry.slot {
                    Some(slot) if !self.options.is_dry_run => {
                        self.pass_on(WalkEvent::Kept { slot, ino: there.attr.ino }).await
                    }
                    _ => Ok(()),
                }
            }
            (EntryChange::Keep | EntryChange::SetAttributes, None) => unreachable!("only an existing entry is kept"),
        }
    }

    async fn copy(
        &mut self,
        mut entry: SourceEntry,
        path: PathBuf,
        source: &ListedEntry,
        change: EntryChange,
        there: Option<&DirEntry>,
    ) -> Result<()> {
        if there.is_some_and(|there| there.attr.is_frozen()) {
            return self.pass_on(WalkEvent::Skipped(Box::new(entry), frozen_target())).await;
        }
        let replaced = change.replaced();
        let parent = self.directories.last().and_then(|directory| directory.ino);
        if let (ReplacedEntry::Obstacle, Some(there), Some(parent)) = (replaced, there, parent)
            && let Err(error) = self.remove_obstacle(parent, &path, there).await?
        {
            if self.options.is_dry_run {
                self.report.copied.failed.push((path, error));
                return Ok(());
            }
            return self.pass_on(WalkEvent::Skipped(Box::new(entry), error)).await;
        }
        if self.options.is_dry_run {
            self.report.count_planned(source, path, change);
            return Ok(());
        }
        entry.needs_new_inode = replaced == ReplacedEntry::Inode;
        self.pass_on(WalkEvent::Entry(Box::new(entry))).await
    }

    /// Prepares the comparison of a subdirectory, which the walk enters later.
    fn enter(
        &mut self,
        slot: usize,
        path: &Path,
        source: &ListedEntry,
        change: EntryChange,
        target: Option<(&DirEntry, &ListedEntry)>,
    ) -> Result<()> {
        let kept = target.filter(|_| matches!(change, EntryChange::Keep | EntryChange::SetAttributes));
        self.below.push(&WaitingDirectory {
            slot,
            path: path.as_os_str().as_bytes().to_vec(),
            ino: kept.map(|(there, _)| there.attr.ino),
            attributes: kept.map(|(there, _)| self.attribute_change(source, there)).unwrap_or_default(),
            is_changed: change == EntryChange::SetAttributes,
        })
    }

    /// Makes the subdirectories of one directory the next ones to compare.
    fn compare_next(&mut self, mut siblings: ScratchList<WaitingDirectory>) -> Result<()> {
        let namespace = self.client.namespace();
        let options = ListingOptions { has_extents: self.options.is_checksum, has_xattrs: true, reads_ahead: true };
        let first = siblings.take_front(SUBDIRECTORIES_MAX)?;
        let mut later = Some(siblings);
        for WaitingDirectory { slot, path, ino, attributes, is_changed } in first.into_iter().rev() {
            let target = match ino {
                Some(ino) => DirectoryReader::new(namespace, ino, options),
                None => DirectoryReader::of(None),
            };
            self.directories.push(ComparedDirectory {
                slot,
                path: OsStr::from_bytes(&path).into(),
                ino,
                target,
                attributes,
                is_changed,
                unreadable: HashSet::new(),
                later: later.take(),
            });
        }
        Ok(())
    }

    /// The attributes that an entry of the target gets from its source. Mode bits that are not copied stay.
    fn attribute_change(&self, source: &ListedEntry, there: &DirEntry) -> AttrChange {
        let compared = self.options.compared_attributes(self.client);
        let mode = source.inode.mode & compared.mode_mask | there.attr.mode & !compared.mode_mask;
        AttrChange {
            mode: (mode != there.attr.mode).then_some(mode),
            uid: compared.has_owner.then_some(source.inode.uid),
            gid: compared.has_owner.then_some(source.inode.gid),
            mtime: source.inode.mtime.map(SetTime::At),
            ..AttrChange::default()
        }
    }

    /// The operations that give an existing entry the attributes of its source. Those of a directory follow at its end.
    fn attribute_ops(&self, source: &ListedEntry, there: &DirEntry, target: &ListedEntry) -> Vec<MetaOp> {
        let (ino, mut ops) = (there.attr.ino, Vec::new());
        for (name, value) in source.xattrs.iter().filter(|xattr| !target.xattrs.contains(xattr)) {
            ops.push(MetaOp::SetXattr { ino, name: name.clone(), value: value.clone(), mode: XattrMode::Either });
        }
        for (name, _) in &target.xattrs {
            if source.xattrs.iter().all(|(kept, _)| kept != name) {
                ops.push(MetaOp::RemoveXattr { ino, name: name.clone() });
            }
        }
        if source.inode.kind != NewKind::Directory {
            ops.push(MetaOp::SetAttr { ino, change: self.attribute_change(source, there) });
        }
        ops
    }

    async fn end_directory(&mut self, slot: usize, is_listed: bool) -> Result<()> {
        let directory = self.directories.pop();
        let directory = directory.filter(|directory| directory.slot == slot);
        let Some(ComparedDirectory { path, ino, attributes, is_changed, later, .. }) = directory else {
            unreachable!("the walk enters directories in the order in which it finds them");
        };
        // The root of the cluster belongs to all its users.
        if is_changed && is_listed && !self.options.is_dry_run && ino.is_some_and(|ino| ino != InodeId::ROOT) {
            self.pass_on(WalkEvent::Attributes(self.source.join(path), slot, attributes)).await?;
        }
        self.compare_next(later.unwrap_or_default())?;
        let below = std::mem::take(&mut self.below);
        self.compare_next(below)?;
        self.directories.iter_mut().rev().take(LISTINGS_MAX).for_each(|directory| directory.target.start());
        Ok(())
    }

    async fn set_attributes(&mut self, mut changes: Vec<(PathBuf, MetaOp)>) -> Result<()> {
        while !changes.is_empty() && !self.options.is_dry_run && !self.pass.is_removal {
            let rest = changes.split_off(changes.len().min(BATCH_OPS_MAX));
            let (paths, ops): (Vec<_>, Vec<_>) = std::mem::replace(&mut changes, rest).into_iter().unzip();
            for (path, reply) in paths.into_iter().zip(self.client.namespace().batch(ops).await?) {
                match reply {
                    Ok(_) => {}
                    Err(error) if is_of_the_cluster(error.kind()) => return Err(error.context(path.display())),
                    Err(error) => self.pass_on(WalkEvent::Failed(self.source.join(path), error)).await?,
                }
            }
        }
        Ok(())
    }

    /// Removes entries of the current directory. Returns the number of removed names.
    async fn remove(&mut self, extra: Vec<DirEntry>) -> Result<u64> {
        let Some(directory) = self.directories.last_mut() else { return Ok(0) };
        let Some(ino) = directory.ino.filter(|_| !extra.is_empty()) else { return Ok(0) };
        if self.options.is_dry_run {
            let paths = extra.iter().map(|entry| directory.below(&entry.name));
            self.report.planned.extend(paths.map(|path| (PlannedAction::Delete, path)));
        }
        directory.is_changed = true;
        let mut removal = ClusterRemoval::new(self.client, &self.options.exclusions, self.options.is_dry_run);
        removal.remove(ino, &directory.path, extra).await?;
        self.report.not_deleted.append(&mut removal.failed);
        Ok(removal.removed)
    }

    /// Removes a directory in place of a file, or the reverse. The inner error is the reason why it stays. A dry run
    /// only counts.
    async fn remove_obstacle(&mut self, parent: InodeId, path: &Path, there: &DirEntry) -> Result<Result<()>> {
        let (is_directory, is_dry_run) = (there.attr.kind == FileKind::Directory, self.options.is_dry_run);
        if is_directory && !self.options.is_delete {
            if is_dry_run {
                let stays = has_entries(self.client.namespace(), there.attr.ino).await?;
                return Ok(if stays { Err(in_the_way()) } else { Ok(()) });
            }
            return match self.client.namespace().rmdir(parent, there.name.clone()).await {
                Err(error) if error.kind() == ErrorKind::NotEmpty => Ok(Err(in_the_way())),
                Err(error) if is_of_the_cluster(error.kind()) => Err(error.context(path.display())),
                removed => Ok(removed),
            };
        }
        let mut removal = ClusterRemoval::new(self.client, &self.options.exclusions, is_dry_run);
        let above = path.parent().unwrap_or(Path::new(""));
        removal.remove(parent, above, vec![there.clone()]).await?;
        self.report.deleted += removal.removed;
        match removal.failed.into_iter().next() {
            Some((_, error)) => Ok(Err(error)),
            None if is_dry_run => Ok(Ok(())),
            None if self.client.namespace().lookup(parent, there.name.clone()).await.is_ok() => Ok(Err(in_the_way())),
            None => Ok(Ok(())),
        }
    }
}

/// Compares the content of regular files with the same name and length.
async fn compare_content(
    client: &Client,
    pass: SyncPass,
    entries: &[SourceEntry],
    source: &[ListedEntry],
    there: &[EntryWithXattrs],
    target: &mut [ListedEntry],
) -> Result<()> {
    let mut candidates = Vec::new();
    for (entry, listed) in entries.iter().zip(source) {
        if let Ok(at) = target.binary_search_by(|there| there.name.cmp(&listed.name))
            && let (Some(size), true) = (listed.size, listed.size == target[at].size)
        {
            if matches!(&entry.what, EntryContent::Shared(content) if has_extents_of(&there[at].0, content)) {
                target[at].has_source_content = Some(true);
            } else {
                candidates.push((entry, at, size));
            }
        }
    }

    let mut moves = Vec::new();
    for (entry, at, _) in candidates.iter().filter(|_| pass.is_restore) {
        if let EntryContent::Shared(content) = &entry.what {
            moves.push((content.ino, there[*at].0.attr.ino));
        }
    }
    let are_wider = client.meta().widens_access(&moves).await?;
    let exposed: HashSet<_> = moves.into_iter().zip(are_wider).filter_map(|(it, is)| is.then_some(it)).collect();

    let (mut pairs, mut places) = (Vec::new(), Vec::new());
    for (entry, at, size) in candidates {
        let file = &there[at].0;
        let other = match &entry.what {
            EntryContent::Shared(content) if !pass.is_restore || exposed.contains(&(content.ino, file.attr.ino)) => {
                ComparedFile::InCluster(content.ino)
            }
            EntryContent::Shared(content) if are_listed_whole(file, content) => {
                target[at].has_source_content = Some(false);
                continue;
            }
            EntryContent::Shared(content) => ComparedFile::Unread(content.ino),
            _ => ComparedFile::Local(entry.path.clone()),
        };
        pairs.push(FilePair { other, ino: file.attr.ino, size });
        places.push(at);
    }
    for (at, is_same) in places.into_iter().zip(have_same_content(client, pairs).await) {
        target[at].has_source_content = Some(is_same);
    }
    Ok(())
}

/// Whether a file that was listed with its extents shares all bytes of another one with its length.
fn has_extents_of(file: &DirEntry, other: &SharedContent) -> bool {
    let stored = other.stored.as_ref();
    stored.is_some_and(|stored| stored.extents == file.extents && stored.data_bytes() == file.attr.allocated)
}

/// Whether the listings have all extents of both files.
fn are_listed_whole(file: &DirEntry, other: &SharedContent) -> bool {
    other.stored.is_some()
        && file.extents.iter().map(|extent| u64::from(extent.len)).sum::<u64>() == file.attr.allocated
}

fn shown(path: &Path) -> String {
    if path == Path::new("") { "the target".to_owned() } else { path.display().to_string() }
}

async fn has_entries(namespace: &Namespace, directory: InodeId) -> Result<bool> {
    let first = namespace.list(directory).with_page_entries(1).next_page().await?;
    Ok(first.is_some_and(|page| !page.entries.is_empty()))
}
