//! [`ClusterEntries`]: reads a directory of the cluster one [`ClusterEntry`] at a time, with the locations of content.

use crate::exclusions::Exclusions;
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_core::content::{FileContent, ListedStripes};
use torchfs_core::meta::{DirEntry, FileKind, Name};
use torchfs_core::namespace::{DirectoryPages, Namespace};
use torchfs_core::{ErrorKind, InodeId, Result};

/// An entry of a directory in the cluster.
#[derive(Debug)]
pub struct ClusterEntry {
    pub parent: InodeId,
    /// Its path relative to the synchronized directory.
    pub path: PathBuf,
    pub entry: DirEntry,
    stripes: Arc<ListedStripes>,
}

impl ClusterEntry {
    pub fn is_directory(&self) -> bool {
        self.entry.attr.kind == FileKind::Directory
    }

    /// Whether it is a directory without entries.
    pub fn is_empty_directory(&self) -> bool {
        self.is_directory() && self.entry.attr.size == 0
    }

    /// The version of a regular file that was listed.
    pub fn content(&self) -> FileContent {
        FileContent::of_entry(&self.entry, &self.stripes)
    }
}

/// The entries of one directory that are not excluded, in the order of their names.
#[derive(Debug)]
pub struct ClusterEntries {
    /// The directory's path relative to the synchronized directory.
    pub path: PathBuf,
    /// `None` if the directory does not exist.
    pages: Option<(InodeId, DirectoryPages)>,
    page: VecDeque<ClusterEntry>,
}

impl ClusterEntries {
    pub fn new(namespace: &Namespace, directory: Option<InodeId>, path: PathBuf) -> Self {
        let pages = directory.map(|ino| (ino, namespace.list(ino).with_extents()));
        ClusterEntries { path, pages, page: VecDeque::new() }
    }

    /// Returns the next entry, unless its name is greater than `last`.
    ///
    /// # Errors
    /// Errors of metadata.
    pub async fn next_through(&mut self, last: Option<&Name>, exclusions: &Exclusions) -> Result<Option<ClusterEntry>> {
        while self.page.is_empty() {
            let Some((parent, pages)) = &mut self.pages else { return Ok(None) };
            let listing = match pages.next_page().await {
                // Only an empty directory can be removed.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Stale) => None,
                listing => listing?,
            };
            let Some(listing) = listing else {
                self.pages = None;
                return Ok(None);
            };
            let stripes = Arc::new(ListedStripes::new(listing.stripes));
            let located = listing.entries.into_iter().map(|entry| ClusterEntry {
                parent: *parent,
                path: below(&self.path, &entry.name),
                entry,
                stripes: Arc::clone(&stripes),
            });
            self.page = located.filter(|there| !exclusions.contains_entry(&there.path, &there.entry.attr)).collect();
        }
        let is_due = self.page.front().is_some_and(|there| last.is_none_or(|last| there.entry.name <= *last));
        Ok(if is_due { self.page.pop_front() } else { None })
    }
}

/// The path of an entry of a directory.
pub fn below(directory: &Path, name: &Name) -> PathBuf {
    directory.join(OsStr::from_bytes(name.as_bytes()))
}
