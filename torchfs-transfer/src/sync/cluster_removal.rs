//! [`ClusterRemoval`]: removes entries of the cluster that the source of a sync does not have.

use crate::exclusions::Exclusions;
use crate::op_queue::is_of_the_cluster;
use futures::TryStreamExt;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use torchfs_core::meta::{DirEntry, FileKind, MetaOp};
use torchfs_core::namespace::Namespace;
use torchfs_core::settings::BATCH_OPS_MAX;
use torchfs_core::{Context, Error, ErrorKind, InodeId, Result};

/// Removes entries with everything below them. Excluded entries stay, with the directories that lead to them.
#[derive(Debug)]
pub struct ClusterRemoval<'a> {
    namespace: &'a Namespace,
    exclusions: &'a Exclusions,
    /// Only counts the entries.
    is_dry_run: bool,
    /// Number of removed names.
    pub removed: u64,
    /// Directories that stay, because they lead to excluded entries.
    kept: HashSet<PathBuf>,
    /// Paths that could not be removed.
    pub failed: Vec<(PathBuf, Error)>,
}

impl<'a> ClusterRemoval<'a> {
    pub fn new(namespace: &'a Namespace, exclusions: &'a Exclusions, is_dry_run: bool) -> Self {
        ClusterRemoval { namespace, exclusions, is_dry_run, removed: 0, kept: HashSet::new(), failed: Vec::new() }
    }

    /// Removes entries of the directory `parent`, whose path in the synchronized tree is `path`.
    ///
    /// # Errors
    /// Errors of the cluster.
    pub async fn remove(&mut self, parent: InodeId, path: &Path, entries: Vec<DirEntry>) -> Result<()> {
        let (mut files, mut directories) = (Vec::new(), Vec::new());
        let below = |path: &Path, entry: &DirEntry| path.join(OsStr::from_bytes(entry.name.as_bytes()));
        let mut found: Vec<_> = entries.into_iter().map(|entry| (parent, below(path, &entry), entry)).collect();
        while let Some((parent, path, DirEntry { name, attr, .. })) = found.pop() {
            let is_directory = attr.kind == FileKind::Directory;
            if self.exclusions.contains(&path, is_directory) {
                self.kept.extend(path.ancestors().skip(1).map(Path::to_owned));
                continue;
            }
            if !is_directory {
                files.push((path, MetaOp::Unlink { parent, name }));
                if files.len() == BATCH_OPS_MAX {
                    self.apply(std::mem::take(&mut files)).await?;
                }
                continue;
            }
            let content = self.list(attr.ino).await.context(|| path.display().to_string())?;
            found.extend(content.into_iter().map(|entry| (attr.ino, below(&path, &entry), entry)));
            directories.push((path, MetaOp::Rmdir { parent, name }));
        }
        self.apply(files).await?;
        directories.retain(|(path, _)| !self.kept.contains(path));
        // Directories were found before those below them.
        while !directories.is_empty() {
            let innermost = directories.split_off(directories.len().saturating_sub(BATCH_OPS_MAX));
            self.apply(innermost.into_iter().rev().collect()).await?;
        }
        Ok(())
    }

    async fn list(&self, ino: InodeId) -> Result<Vec<DirEntry>> {
        match self.namespace.list(ino).entries().try_collect().await {
            // Only an empty directory can be removed.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Stale) => Ok(Vec::new()),
            entries => entries,
        }
    }

    /// Applies one batch, in its order.
    async fn apply(&mut self, ops: Vec<(PathBuf, MetaOp)>) -> Result<()> {
        if self.is_dry_run || ops.is_empty() {
            self.removed += ops.len() as u64;
            return Ok(());
        }
        let (paths, ops): (Vec<_>, Vec<_>) = ops.into_iter().unzip();
        for (path, reply) in paths.into_iter().zip(self.namespace.batch(ops).await?) {
            match reply {
                Ok(_) => self.removed += 1,
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) if error.kind() == ErrorKind::NotEmpty && !self.exclusions.is_empty() => {}
                Err(error) if is_of_the_cluster(error.kind()) => return Err(error.context(path.display())),
                Err(error) => self.failed.push((path, error)),
            }
        }
        Ok(())
    }
}
