//! [`DiffSide`]: the entries of one of two compared trees. A task lists them ahead of the comparison.

use crate::tasks::joined;
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::content::ListedStripes;
use torchfs_core::namespace::{Namespace, TreePage, TreePages, TreeRoot};
use torchfs_core::{Context, RemotePath, Result};
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{Attr, DirEntry, Listing, Name};

/// Pages that wait for the comparison. As many as a walk requests at a time, so that it can request the next ones.
const PAGES_AHEAD_MAX: usize = 8;

/// An entry of a compared tree.
#[derive(Debug)]
pub struct DiffEntry {
    /// The path of its directory below the root of the tree.
    directory: Arc<Path>,
    pub entry: DirEntry,
    /// `None` if it was listed without its extents.
    pub stripes: Option<Arc<ListedStripes>>,
}

impl DiffEntry {
    /// The root of a tree. Its name is not used.
    pub fn of_root(attr: Attr) -> Result<Self> {
        let entry = DirEntry { name: Name::new("root")?, attr, target: None, extents: Vec::new() };
        Ok(DiffEntry { directory: Arc::from(Path::new("")), entry, stripes: None })
    }

    /// The key by which a walk is sorted. Paths compare name by name.
    pub fn position(&self) -> (&Path, &[u8]) {
        (&*self.directory, self.entry.name.as_bytes())
    }

    /// Whether it is unfinished work, or in such. Nothing in a snapshot is.
    pub fn is_unfinished(&self) -> bool {
        let mut names = self.directory.iter().map(OsStr::as_bytes).chain([self.entry.name.as_bytes()]);
        !self.entry.attr.is_frozen() && names.any(is_staging_name)
    }

    /// Its path below the root of the tree.
    pub fn path(&self) -> PathBuf {
        self.directory.join(OsStr::from_bytes(self.entry.name.as_bytes()))
    }
}

/// The entries below a directory, sorted by their [position](DiffEntry::position).
#[derive(Debug)]
pub struct DiffSide {
    /// The next entries.
    pub entries: VecDeque<DiffEntry>,
    pages: mpsc::Receiver<VecDeque<DiffEntry>>,
    /// `None` after its end.
    walk: Option<AbortOnDropHandle<Result<()>>>,
}

impl DiffSide {
    pub fn start(namespace: &Namespace, root: Attr, path: RemotePath, has_extents: bool) -> Self {
        let (sender, pages) = mpsc::channel(PAGES_AHEAD_MAX);
        let walk = tokio::spawn(send_pages(namespace.clone(), root, path, has_extents, sender));
        DiffSide { entries: VecDeque::new(), pages, walk: Some(AbortOnDropHandle::new(walk)) }
    }

    /// Waits for further entries if there are none. They stay empty only at the end of the tree.
    pub async fn load(&mut self) -> Result<()> {
        while self.entries.is_empty()
            && let Some(walk) = &mut self.walk
        {
            if let Some(page) = self.pages.recv().await {
                self.entries = page;
            } else {
                let ended = walk.await;
                self.walk = None;
                return joined(ended)?;
            }
        }
        Ok(())
    }
}

async fn send_pages(
    namespace: Namespace,
    root: Attr,
    path: RemotePath,
    has_extents: bool,
    sender: mpsc::Sender<VecDeque<DiffEntry>>,
) -> Result<()> {
    let top = TreeRoot::from(&root).with_staged();
    let pages = if has_extents {
        TreePages::with_extents(&namespace, top, path.clone())
    } else {
        TreePages::new(&namespace, top, path.clone(), usize::MAX)
    };
    let mut pages = pages.depth_first();
    while let Some(TreePage { directory, listing: Listing { entries, stripes, .. }, .. }) = pages.next_page().await? {
        let below = directory.bytes().strip_prefix(path.bytes()).unwrap_or_default();
        let below: Arc<Path> = Arc::from(Path::new(OsStr::from_bytes(below.strip_prefix(b"/").unwrap_or(below))));
        let stripes = has_extents.then(|| Arc::new(ListedStripes::new(stripes)));
        let located = |entry| DiffEntry { directory: Arc::clone(&below), entry, stripes: stripes.clone() };
        let page = entries.into_iter().map(located).collect();
        if sender.send(page).await.is_err() {
            return Ok(());
        }
    }
    // The walk passes over removed directories. Those of a removed snapshot must not look empty.
    namespace.attr(root.ino).await.context(|| &path)?;
    Ok(())
}
