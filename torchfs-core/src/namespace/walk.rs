//! [`TreePages`]: the one walk over a tree of directories, level by level or depth first.

use super::Namespace;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::remote_path::RemotePath;
use futures::future::{BoxFuture, join_all};
use std::collections::VecDeque;
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{Attr, DirEntry, FileKind, Listing, Name};
use torchfs_protocol::settings::LIST_ENTRIES_MAX;

/// Concurrent listings: enough to hide the round trip, few enough to leave capacity of the leader to others.
pub(crate) const LISTINGS: usize = 8;

/// Pages that a deep walk keeps for the directories that it has yet to return to.
pub(crate) const PAGES_AHEAD_MAX: usize = 64;

/// Directory entries per request, if the content of files is requested too.
pub(crate) const ENTRIES_WITH_EXTENTS: u32 = 1024;

/// A file, directory or other entry that [`Client::walk`](crate::Client::walk) has found.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WalkEntry {
    /// The path. It begins with that of the walk.
    pub path: RemotePath,
    /// Levels below the path of the walk: 1 for its own entries.
    pub depth: usize,
    /// The attributes. Those of a symbolic link are its own.
    pub attr: Attr,
}

/// A directory, and what counts as its tree. That of an [`Attr`] has neither unfinished work nor snapshots below it.
#[derive(Clone, Copy, Debug)]
pub struct TreeRoot {
    /// The inode of the directory.
    pub ino: InodeId,
    has_frozen: bool,
    has_staged: bool,
}

impl From<&Attr> for TreeRoot {
    fn from(top: &Attr) -> Self {
        TreeRoot { ino: top.ino, has_frozen: top.is_frozen(), has_staged: false }
    }
}

impl TreeRoot {
    /// With every entry, as for a removal or a check.
    pub fn whole(ino: InodeId) -> Self {
        TreeRoot { ino, has_frozen: true, has_staged: true }
    }

    /// Also includes snapshots.
    #[must_use]
    pub fn with_snapshots(self) -> Self {
        TreeRoot { has_frozen: true, ..self }
    }

    /// Also includes unfinished work under a staging name.
    #[must_use]
    pub fn with_staged(self) -> Self {
        TreeRoot { has_staged: true, ..self }
    }

    /// Whether the entry belongs to the tree.
    pub fn includes(self, entry: &DirEntry) -> bool {
        // Nothing in a snapshot is unfinished, whatever its name.
        if entry.attr.is_frozen() {
            self.has_frozen
        } else {
            self.has_staged || !is_staging_name(entry.name.as_bytes())
        }
    }

    /// Takes the entries out of a page that are no part of the tree.
    pub fn omit(self, listing: &mut Listing) -> Vec<DirEntry> {
        listing.entries.extract_if(.., |entry| !self.includes(entry)).collect()
    }
}

/// Tells the user that a copy lacks an entry with a staging name.
pub fn warn_of_unfinished(path: impl std::fmt::Display) {
    tracing::warn!("skipped {path}: it is unfinished work");
}

/// Some entries of a directory.
#[derive(Debug)]
pub struct TreePage {
    /// The inode of the directory.
    pub ino: InodeId,
    /// Its path.
    pub directory: RemotePath,
    /// The [`WalkEntry::depth`] of the entries.
    pub depth: usize,
    /// The entries.
    pub listing: Listing,
    /// The entries that are no part of the tree.
    pub omitted: Vec<DirEntry>,
}

/// The pages of a directory and of all directories below it. Parents come first. A directory that is removed meanwhile is
/// left out.
///
/// No request is in flight between two calls, so the caller may take any time for a page. A directory is listed only
/// after the caller has seen its entry.
#[derive(Debug)]
pub struct TreePages {
    namespace: Namespace,
    root: TreeRoot,
    max_depth: usize,
    has_extents: bool,
    is_remembered: bool,
    page_entries: u32,
    listings_max: usize,
    is_depth_first: bool,
    /// In the order in which they are returned.
    waiting: VecDeque<WaitingPage>,
    /// The subdirectories that wait for the last page of their parent, in a walk that is depth first.
    below: Vec<WaitingPage>,
    /// The number of waiting pages with an answer.
    answered: usize,
}

/// The next page of a directory.
#[derive(Debug)]
struct WaitingPage {
    ino: InodeId,
    directory: RemotePath,
    depth: usize,
    after: Option<Name>,
    answer: Option<Result<Listing>>,
}

impl WaitingPage {
    fn first(ino: InodeId, directory: RemotePath, depth: usize) -> Self {
        WaitingPage { ino, directory, depth, after: None, answer: None }
    }
}

impl TreePages {
    /// Lists entries down to `max_depth`, level by level.
    pub fn new(namespace: &Namespace, root: impl Into<TreeRoot>, path: RemotePath, max_depth: usize) -> Self {
        let root = root.into();
        TreePages {
            root,
            namespace: namespace.clone(),
            max_depth,
            has_extents: false,
            is_remembered: true,
            page_entries: LIST_ENTRIES_MAX as u32,
            listings_max: LISTINGS,
            is_depth_first: false,
            waiting: (max_depth > 0).then(|| WaitingPage::first(root.ino, path, 1)).into_iter().collect(),
            below: Vec::new(),
            answered: 0,
        }
    }

    /// Lists all entries, with the extents and stripes of files.
    pub fn with_extents(namespace: &Namespace, root: impl Into<TreeRoot>, path: RemotePath) -> Self {
        let tree = Self::new(namespace, root, path, usize::MAX);
        TreePages { has_extents: true, page_entries: ENTRIES_WITH_EXTENTS, ..tree }
    }

    /// Begins with a page that has these entries of a directory, and lists everything below them.
    pub(crate) fn of_entries(namespace: &Namespace, ino: InodeId, path: RemotePath, entries: Vec<DirEntry>) -> Self {
        let mut tree = Self::new(namespace, TreeRoot::whole(ino), path, usize::MAX);
        (tree.waiting[0].answer, tree.answered) = (Some(Ok(Listing { entries, stripes: Vec::new(), more: false })), 1);
        tree
    }

    /// Returns all pages of a directory, and then the tree of each subdirectory, in the order of their names.
    #[must_use]
    pub fn depth_first(self) -> Self {
        TreePages { is_depth_first: true, ..self }
    }

    /// Sets the entries of a page.
    pub(crate) fn with_page_entries(self, page_entries: u32) -> Self {
        TreePages { page_entries, ..self }
    }

    /// Keeps extents out of the client's cache of metadata, for a caller that remembers them itself.
    pub(crate) fn unremembered(self) -> Self {
        TreePages { is_remembered: false, ..self }
    }

    /// Sends one request at a time, for a page of the greatest length. For work in the background.
    #[must_use]
    pub fn one_at_a_time(self) -> Self {
        TreePages { listings_max: 1, page_entries: LIST_ENTRIES_MAX as u32, ..self }
    }

    /// Returns the next page, or `None` after the last.
    pub async fn next_page(&mut self) -> Result<Option<TreePage>> {
        self.next_page_entering(&|_, _| true).await.transpose().map_err(|(path, error)| error.context(path))
    }

    /// Returns the next page, or a directory that cannot be listed. The walk continues after that. Of the subdirectories on
    /// this page, it enters only those that `enters` accepts.
    pub fn next_page_entering<'a>(
        &'a mut self,
        enters: &'a (dyn Fn(&RemotePath, &Attr) -> bool + Sync),
    ) -> BoxFuture<'a, Option<Result<TreePage, (RemotePath, Error)>>> {
        Box::pin(async move {
            loop {
                if self.waiting.front().is_none_or(|next| next.after.is_none()) {
                    self.below.drain(..).rev().for_each(|below| self.waiting.push_front(below));
                }
                if self.waiting.front()?.answer.is_none() {
                    self.fetch().await;
                }
                let WaitingPage { ino, directory, depth, answer, .. } = self.waiting.pop_front()?;
                self.answered -= 1;
                let mut listing = match answer? {
                    Ok(listing) => listing,
                    Err(error) if error.kind() == ErrorKind::NotFound && depth > 1 => continue,
                    Err(error) => return Some(Err((directory, error))),
                };
                let after = listing.entries.last().filter(|_| listing.more).map(|last| last.name.clone());
                let omitted = self.root.omit(&mut listing);
                for entry in listing.entries.iter().filter(|entry| entry.attr.kind == FileKind::Directory) {
                    let below = WaitingPage::first(entry.attr.ino, directory.join(entry.name.as_bytes()), depth + 1);
                    if depth < self.max_depth && enters(&below.directory, &entry.attr) {
                        if self.is_depth_first { self.below.push(below) } else { self.waiting.push_back(below) }
                    }
                }
                if after.is_some() {
                    let next = WaitingPage { after, ..WaitingPage::first(ino, directory.clone(), depth) };
                    // Level by level, large directories take turns, so that they are listed at the same time.
                    let is_ahead = |page: &&WaitingPage| page.answer.is_some() || page.after.is_some();
                    let turn = if self.is_depth_first { 0 } else { self.waiting.iter().take_while(is_ahead).count() };
                    self.waiting.insert(turn, next);
                }
                return Some(Ok(TreePage { ino, directory, depth, listing, omitted }));
            }
        })
    }

    /// Enters a subdirectory of a page that [`TreePages::next_page_entering`] has left out, in a walk by levels.
    pub(super) fn enter(&mut self, page: &TreePage, entry: &DirEntry) {
        let path = page.directory.join(entry.name.as_bytes());
        self.waiting.push_back(WaitingPage::first(entry.attr.ino, path, page.depth + 1));
    }

    /// Gets the answers for the first waiting pages.
    async fn fetch(&mut self) {
        let count = if self.answered < PAGES_AHEAD_MAX { self.listings_max } else { 1 };
        let mut fetches = Vec::new();
        for page in self.waiting.iter_mut().take(count).filter(|page| page.answer.is_none()) {
            let pages = self.namespace.list(page.ino).after(page.after.clone()).with_page_entries(self.page_entries);
            let mut pages = if self.has_extents { pages.with_extents().remembered(self.is_remembered) } else { pages };
            fetches.push(async move { (page, pages.next_page().await) });
        }
        // Nothing changes before all have arrived, so the call may be cancelled.
        for (page, answer) in join_all(fetches).await {
            (page.answer, self.answered) = (answer.transpose(), self.answered + 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;

    /// The entries of each page, with two entries a page. `/b/hidden` is not entered.
    async fn pages(order: fn(TreePages) -> TreePages) -> String {
        let client = Client::in_memory().await.expect("builds");
        for path in ["/a/1/x", "/a/2", "/a/3/y", "/b/4", "/b/5", "/b/hidden/z", "/c/6"] {
            client.mkdir_all(path).await.expect("creates");
        }
        let tree =
            TreePages::new(client.namespace(), TreeRoot::whole(InodeId::ROOT), RemotePath::new(b"/"), usize::MAX);
        let (mut tree, mut pages) = (TreePages { page_entries: 2, ..order(tree) }, Vec::new());
        while let Some(page) = tree.next_page_entering(&|path, _| path.bytes() != b"/b/hidden").await {
            let names: String =
                page.expect("lists").listing.entries.iter().map(|entry| entry.name.to_string()).collect();
            pages.extend(Some(names).filter(|names| !names.is_empty()));
        }
        pages.join(" ")
    }

    #[tokio::test]
    async fn both_orders_return_each_page_once_and_leave_out_what_is_not_entered() {
        assert_eq!(pages(TreePages::depth_first).await, "ab c 12 3 x y 45 hidden 6");
        assert_eq!(pages(|tree| tree.depth_first().one_at_a_time()).await, "ab c 12 3 x y 45 hidden 6");
        assert_eq!(pages(|tree| tree).await, "ab c 12 45 3 hidden 6 x y");
    }
}
