//! [`ClusterWalker`]: walks a tree of the cluster for a copy inside of it, and reports files with their extents.
//!
//! The rule: events come in the order of a walk through a local tree, so that the same code compares and creates them.

use crate::cluster_page::{PageWithXattrs, list_one, listed};
use crate::exclusions::Exclusions;
use crate::op_queue::is_of_the_cluster;
use crate::scratch::ScratchTable;
use crate::sharing::shared_file;
use crate::sync::plan::ListedEntry;
use crate::walk::{EntryContent, InodeSlot, OwnerPolicy, SharedContent, SourceEntry, TARGET_PARENT, WalkEvent};
use crate::xattr::Xattrs;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::sync::mpsc::Sender;
use torchfs_core::content::{FileContent, ListedStripes};
use torchfs_core::namespace::{Namespace, TreePage, TreePages, TreeRoot, warn_of_unfinished};
use torchfs_core::{Client, Error, ErrorKind, InodeId, RemotePath, Result};
use torchfs_protocol::meta::{Attr, DirEntry, FileKind, Listing, Name};

/// Walks a tree depth first. Subdirectories are entered after all entries of their parent.
#[derive(Debug)]
pub struct ClusterWalker<'a> {
    namespace: &'a Namespace,
    owner: OwnerPolicy,
    root: &'a RemotePath,
    exclusions: &'a Exclusions,
    found: Sender<WalkEvent>,
    slots: InodeSlot,
    /// The first name of each file that has several.
    linked: ScratchTable<InodeId, InodeSlot>,
    /// Directories that were reported and not ended, the current one last.
    directories: Vec<(RemotePath, InodeSlot)>,
    /// Subdirectories of the current directory, in the order of their names.
    below: Vec<(RemotePath, InodeSlot)>,
}

impl<'a> ClusterWalker<'a> {
    /// Creates a walker that sends the entries at and below `root` to `found`.
    pub fn new(client: &'a Client, root: &'a RemotePath, exclusions: &'a Exclusions, found: Sender<WalkEvent>) -> Self {
        ClusterWalker {
            namespace: client.namespace(),
            owner: OwnerPolicy::of(client),
            root,
            exclusions,
            found,
            slots: TARGET_PARENT,
            linked: ScratchTable::default(),
            directories: vec![(root.clone(), TARGET_PARENT)],
            below: Vec::new(),
        }
    }

    /// Walks the tree. Its root has these attributes, and is copied as `name`.
    /// Fails with `Cancelled` if the receiver was dropped.
    pub async fn walk(mut self, attr: Attr, name: Name) -> Result<()> {
        let (namespace, root, exclusions) = (self.namespace, self.root, self.exclusions);
        let (top, kind) = (TreeRoot::from(&attr), attr.kind);
        let mut first = list_one(namespace, attr).await?;
        first.listing.entries[0].name = name;
        self.visit(first).await?;
        if kind != FileKind::Directory {
            return Ok(());
        }
        let mut pages = TreePages::with_extents(namespace, top, root.clone()).depth_first();
        let enters = |path: &RemotePath, attr: &Attr| !is_excluded(exclusions, root, path, attr);
        while let Some(page) = pages.next_page_entering(&enters).await {
            match page {
                Ok(TreePage { directory, listing, omitted, .. }) => {
                    self.skip_to(Some(&directory)).await?;
                    for entry in omitted {
                        if !entry.attr.is_frozen() {
                            warn_of_unfinished(directory.join(entry.name.as_bytes()));
                        }
                        self.send(WalkEvent::Omitted(entry.name)).await?;
                    }
                    let page = PageWithXattrs::complete(namespace, listing).await?;
                    self.visit(page).await?;
                }
                Err((directory, error)) if is_of_the_cluster(error.kind()) => return Err(error.context(directory)),
                Err((directory, error)) => {
                    self.skip_to(Some(&directory)).await?;
                    self.send(WalkEvent::Failed(path_buf(&directory), error)).await?;
                }
            }
        }
        self.skip_to(None).await
    }

    /// Reports a page of the current directory, and ends the directory after its last page.
    async fn visit(&mut self, page: PageWithXattrs) -> Result<()> {
        let Some((directory, parent)) = self.directories.last().cloned() else {
            unreachable!("a directory is listed only after its entry was reported");
        };
        let PageWithXattrs { listing: Listing { entries, stripes, more }, xattrs } = page;
        let stripes = ListedStripes::new(stripes);
        for entry in entries {
            let path = if parent == TARGET_PARENT { directory.clone() } else { directory.join(entry.name.as_bytes()) };
            if !is_excluded(self.exclusions, self.root, &path, &entry.attr) {
                let found = self.describe(path, parent, &entry, xattrs.get(&entry.attr.ino), &stripes)?;
                self.send(WalkEvent::Entry(Box::new(found))).await?;
            }
        }
        if more {
            return Ok(());
        }
        self.leave_directory();
        self.send(WalkEvent::DirectoryEnd { slot: parent, is_listed: true }).await
    }

    /// Ends the directories before this one, or all. They have failed, or were removed since their entry was seen.
    async fn skip_to(&mut self, next: Option<&RemotePath>) -> Result<()> {
        while let Some((directory, slot)) = self.directories.last().cloned()
            && Some(&directory) != next
        {
            self.leave_directory();
            self.send(WalkEvent::DirectoryEnd { slot, is_listed: false }).await?;
        }
        Ok(())
    }

    fn leave_directory(&mut self) {
        self.directories.pop();
        self.directories.extend(self.below.drain(..).rev());
    }

    fn describe(
        &mut self,
        path: RemotePath,
        parent: InodeSlot,
        entry: &DirEntry,
        xattrs: Option<&Xattrs>,
        stripes: &ListedStripes,
    ) -> Result<SourceEntry> {
        let ListedEntry { name, mut inode, linked, xattrs, .. } = listed(entry, xattrs)?;
        if let OwnerPolicy::Fixed(uid, gid) = self.owner {
            (inode.uid, inode.gid) = (uid, gid);
        }
        let (ino, kind, size) = (entry.attr.ino, entry.attr.kind, entry.attr.size);
        let what = if kind == FileKind::File {
            let stored = shared_file(&FileContent::of_entry(entry, stripes)).ok();
            EntryContent::Shared(Box::new(SharedContent { ino, size, stored }))
        } else {
            EntryContent::Plain
        };
        let (slot, needs_new_inode) = (None, false);
        let mut found =
            SourceEntry { path: path_buf(&path), parent, name, slot, linked, needs_new_inode, inode, what, xattrs };
        if kind == FileKind::Directory {
            self.slots += 1;
            found.slot = Some(self.slots);
            self.below.push((path, self.slots));
        } else if linked.is_some()
            && let Some(first) = self.linked.get(&ino)?
        {
            (found.what, found.xattrs) = (EntryContent::LinkTo(first), Vec::new());
        } else if linked.is_some() {
            self.slots += 1;
            found.slot = Some(self.slots);
            self.linked.insert(&ino, &self.slots)?;
        }
        Ok(found)
    }

    async fn send(&self, event: WalkEvent) -> Result<()> {
        let sent = self.found.send(event).await;
        sent.map_err(|_| Error::new(ErrorKind::Cancelled, "the copy was cancelled"))
    }
}

fn is_excluded(exclusions: &Exclusions, root: &RemotePath, path: &RemotePath, attr: &Attr) -> bool {
    let below = path.bytes().strip_prefix(root.bytes()).unwrap_or_default();
    let below = below.strip_prefix(b"/").unwrap_or(below);
    exclusions.contains_entry(Path::new(OsStr::from_bytes(below)), attr)
}

/// A path of the cluster as reports have it.
pub fn path_buf(path: &RemotePath) -> PathBuf {
    PathBuf::from(OsStr::from_bytes(path.bytes()))
}

/// Whether the directory `ino` is `directory`, or below it.
pub async fn is_within(namespace: &Namespace, mut ino: InodeId, directory: InodeId) -> Result<bool> {
    while ino != directory && ino != InodeId::ROOT {
        ino = namespace.parent(ino).await?.ino;
    }
    Ok(ino == directory)
}
