//! [`TreePages`]: the one walk over a tree of directories, level by level.

use super::{DirectoryPages, Namespace};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::meta::{Attr, FileKind, Listing};
use crate::remote_path::RemotePath;
use futures::future::join_all;
use std::collections::VecDeque;

/// Concurrent listings: enough to hide the round trip, few enough to leave capacity of the leader to others.
const LISTINGS: usize = 8;

/// Directory entries per request, if the content of files is requested too.
const ENTRIES_WITH_EXTENTS: u32 = 1024;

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

/// Some entries of a directory.
#[derive(Debug)]
pub(crate) struct TreePage {
    pub directory: RemotePath,
    /// The [`WalkEntry::depth`] of the entries.
    pub depth: usize,
    pub listing: Listing,
}

/// The pages of a directory and of all directories below it. Parents come first.
#[derive(Debug)]
pub(crate) struct TreePages {
    namespace: Namespace,
    max_depth: usize,
    has_extents: bool,
    /// Directories with further pages, and the depth of their entries.
    waiting: VecDeque<(RemotePath, usize, DirectoryPages)>,
    fetched: VecDeque<TreePage>,
}

impl TreePages {
    /// Lists entries down to `max_depth`.
    pub fn new(namespace: &Namespace, ino: InodeId, path: RemotePath, max_depth: usize) -> Self {
        let waiting = (max_depth > 0).then(|| (path, 1, namespace.list(ino))).into_iter().collect();
        TreePages { namespace: namespace.clone(), max_depth, has_extents: false, waiting, fetched: VecDeque::new() }
    }

    /// Lists all entries, with the extents and stripes of files.
    pub fn with_extents(namespace: &Namespace, ino: InodeId, path: RemotePath) -> Self {
        let mut tree =
            TreePages { has_extents: true, max_depth: usize::MAX, ..Self::new(namespace, ino, path.clone(), 0) };
        tree.add(ino, path, 1);
        tree
    }

    fn add(&mut self, ino: InodeId, path: RemotePath, depth: usize) {
        let pages = self.namespace.list(ino);
        let pages = if self.has_extents { pages.with_extents().with_page_entries(ENTRIES_WITH_EXTENTS) } else { pages };
        self.waiting.push_back((path, depth, pages));
    }

    /// No request is in flight between two calls, so the caller may take any time for a page.
    pub async fn next_page(&mut self) -> Result<Option<TreePage>> {
        while self.fetched.is_empty() && !self.waiting.is_empty() {
            let mut listed: Vec<_> = self.waiting.drain(..LISTINGS.min(self.waiting.len())).collect();
            let answers = join_all(listed.iter_mut().map(|(_, _, pages)| pages.next_page())).await;
            let mut unfinished = Vec::new();
            for ((directory, depth, pages), answer) in listed.into_iter().zip(answers) {
                let listing = match answer {
                    // The directory was removed since its parent was listed.
                    Err(error) if error.kind() == ErrorKind::NotFound && depth > 1 => None,
                    answer => answer.map_err(|error: Error| error.context(&directory))?,
                };
                let Some(listing) = listing else { continue };
                for entry in &listing.entries {
                    if entry.attr.kind == FileKind::Directory && depth < self.max_depth {
                        self.add(entry.attr.ino, directory.join(entry.name.as_bytes()), depth + 1);
                    }
                }
                unfinished.extend(pages.has_more().then(|| (directory.clone(), depth, pages)));
                self.fetched.push_back(TreePage { directory, depth, listing });
            }
            unfinished.into_iter().rev().for_each(|directory| self.waiting.push_front(directory));
        }
        Ok(self.fetched.pop_front())
    }
}
