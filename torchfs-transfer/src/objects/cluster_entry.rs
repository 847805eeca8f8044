//! [`ClusterEntry`]: an entry of the cluster that a copy compares with an object, with the locations of its content.

use crate::directory_reader::{DirectoryReader, ListingOptions};
use crate::exclusions::Exclusions;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_core::content::{FileContent, ListedStripes};
use torchfs_core::namespace::Namespace;
use torchfs_core::{ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{DirEntry, FileKind, Name};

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

/// The directory of the cluster that corresponds to a prefix of keys.
#[derive(Debug)]
pub struct PrefixDirectory {
    /// Its path relative to the synchronized directory.
    pub path: PathBuf,
    /// `None` if it does not exist.
    reader: Option<(InodeId, DirectoryReader)>,
}

impl PrefixDirectory {
    pub fn new(namespace: &Namespace, directory: Option<InodeId>, path: PathBuf) -> Self {
        let options = ListingOptions { has_extents: true, ..ListingOptions::default() };
        let reader = directory.map(|ino| (ino, DirectoryReader::new(namespace, ino, options)));
        PrefixDirectory { path, reader }
    }

    /// Returns the next entry that is not excluded, unless its name is greater than `last`.
    pub async fn next_through(&mut self, last: Option<&Name>, exclusions: &Exclusions) -> Result<Option<ClusterEntry>> {
        while let Some((parent, reader)) = &mut self.reader {
            let entry = match reader.next_through(last).await {
                Ok(Some((entry, _))) => entry,
                Ok(None) => break,
                // Only an empty directory can be removed.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Stale) => {
                    self.reader = None;
                    break;
                }
                Err(error) => return Err(error),
            };
            let path = below(&self.path, &entry.name);
            if !exclusions.contains_entry(&path, &entry.attr) {
                return Ok(Some(ClusterEntry { parent: *parent, path, entry, stripes: Arc::clone(reader.stripes()) }));
            }
        }
        Ok(None)
    }
}

/// The path of an entry of a directory.
pub fn below(directory: &Path, name: &Name) -> PathBuf {
    directory.join(OsStr::from_bytes(name.as_bytes()))
}
