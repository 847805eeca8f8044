//! [`ClusterRemoval`]: removes entries of the cluster that the source of a sync does not have.

use crate::exclusions::Exclusions;
use crate::op_queue::is_of_the_cluster;
use std::path::{Path, PathBuf};
use torchfs_core::client::{Disposal, TreeRemoval};
use torchfs_core::{Client, Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{Attr, DirEntry, FileKind};

/// Removes entries with everything below them. Excluded entries and snapshots stay, with the directories that lead to
/// them.
#[derive(Debug)]
pub struct ClusterRemoval<'a> {
    client: &'a Client,
    exclusions: &'a Exclusions,
    disposal: Disposal,
    /// Number of removed names.
    pub removed: u64,
    /// Paths that could not be removed.
    pub failed: Vec<(PathBuf, Error)>,
}

impl<'a> ClusterRemoval<'a> {
    pub fn new(client: &'a Client, exclusions: &'a Exclusions, is_dry_run: bool) -> Self {
        let disposal = if is_dry_run { Disposal::DryRun } else { Disposal::Keep };
        ClusterRemoval { client, exclusions, disposal, removed: 0, failed: Vec::new() }
    }

    /// Removes entries of the directory `parent`, whose path in the synchronized tree is `path`.
    pub async fn remove(&mut self, parent: InodeId, path: &Path, entries: Vec<DirEntry>) -> Result<()> {
        let is_kept = &|path: &Path, attr: &Attr| {
            attr.is_frozen() || self.exclusions.matches(path, attr.kind == FileKind::Directory)
        };
        let on_failure = &mut |path: &Path, error: Error| {
            match error.kind() {
                ErrorKind::NotEmpty if !self.exclusions.is_empty() => {}
                kind if is_of_the_cluster(kind) => return Err(error.context(path.display())),
                _ => self.failed.push((path.to_owned(), error)),
            }
            Ok(())
        };
        let mut removal = TreeRemoval { client: self.client, disposal: self.disposal, is_kept, on_failure };
        self.removed += removal.remove(parent, path, entries).await?;
        Ok(())
    }
}
