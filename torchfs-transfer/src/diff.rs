//! [`diff_trees`]: merges the walks of two trees of the cluster, and returns what differs.
//!
//! The rule: listings decide wherever they can. Only the entries that they leave open cost further requests.

mod change;
mod comparison;
mod side;

pub use change::{TreeChange, TreeChangeKind};

use crate::options::Progress;
use crate::tasks::joined;
use comparison::{EntryPair, are_listed_equal, compare_group};
use futures::future::BoxFuture;
use side::{DiffEntry, DiffSide};
use std::cmp::Ordering;
use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::{Client, Error, ErrorKind, RemotePath, Result};
use torchfs_protocol::meta::{Attr, FileKind};

/// Entries that one task compares.
const GROUP_ENTRIES_MAX: usize = 256;

/// Tasks that compare at a time.
const GROUPS_MAX: usize = 4;

/// Compares two directories of the cluster. Each may be a snapshot, or in one. Other snapshots below them are left out.
///
/// Files that share their stored bytes are equal without being read. Other files of equal size are read up to their
/// first difference. Memory stays limited whatever the size of the trees. `progress` counts the names that are no
/// directories.
///
/// ```
/// use torchfs_transfer::diff_trees;
/// # async fn run(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
/// let mut diff = diff_trees(client, "/data@v3", "/data", Default::default()).await?;
/// while let Some(change) = diff.next_change().await? {
///     println!("{:?} {}", change.kind, change.path.display());
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// `NotFound`, `NotDirectory`, or another error of metadata.
pub async fn diff_trees(
    client: &Client,
    old: impl AsRef<[u8]>,
    new: impl AsRef<[u8]>,
    progress: Arc<Progress>,
) -> Result<TreeDiff> {
    diff_trees_boxed(client, old.as_ref(), new.as_ref(), progress).await
}

fn diff_trees_boxed<'a>(
    client: &'a Client,
    old: &'a [u8],
    new: &'a [u8],
    progress: Arc<Progress>,
) -> BoxFuture<'a, Result<TreeDiff>> {
    Box::pin(async move {
        let (old_path, new_path) = (RemotePath::new(old), RemotePath::new(new));
        let (old, new) = (directory(client, &old_path).await?, directory(client, &new_path).await?);
        // Snapshots share the inodes of unchanged files, so few extents are needed. Listings are shorter without them.
        let has_extents = !(old.is_frozen() && new.is_frozen());
        let (old_root, new_root) = (DiffEntry::of_root(old.clone())?, DiffEntry::of_root(new.clone())?);
        Ok(TreeDiff {
            client: client.clone(),
            progress,
            old: DiffSide::start(client.namespace(), old, old_path, has_extents),
            new: DiffSide::start(client.namespace(), new, new_path, has_extents),
            group: vec![EntryPair { path: PathBuf::new(), old: Some(old_root), new: Some(new_root) }],
            comparisons: VecDeque::new(),
            ready: VecDeque::new(),
            failure: None,
        })
    })
}

async fn directory(client: &Client, path: &RemotePath) -> Result<Attr> {
    let attr = client.stat(path.bytes()).await?;
    if attr.kind != FileKind::Directory {
        return Err(Error::new(ErrorKind::NotDirectory, format!("{path}: is not a directory")));
    }
    Ok(attr)
}

/// A running comparison of [`diff_trees`]. Dropping it ends its requests.
#[derive(Debug)]
pub struct TreeDiff {
    client: Client,
    progress: Arc<Progress>,
    old: DiffSide,
    new: DiffSide,
    /// Entries that may differ, and have no task yet.
    group: Vec<EntryPair>,
    comparisons: VecDeque<AbortOnDropHandle<Result<Vec<TreeChange>>>>,
    ready: VecDeque<TreeChange>,
    failure: Option<Error>,
}

impl TreeDiff {
    /// Returns the next difference, or `None` after the last. The entries of a directory come in the order of their
    /// names, and then the tree of each subdirectory. Everything below an added or removed directory is listed too.
    ///
    /// # Errors
    /// Errors of the cluster. `NotFound` if one of the two directories is removed meanwhile. An error ends the comparison,
    /// and later calls repeat it.
    pub async fn next_change(&mut self) -> Result<Option<TreeChange>> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        let next = self.advance().await;
        self.failure = next.as_ref().err().cloned();
        next
    }

    async fn advance(&mut self) -> Result<Option<TreeChange>> {
        while self.ready.is_empty() {
            while self.comparisons.len() < GROUPS_MAX {
                self.fill_group().await?;
                if self.group.is_empty() {
                    break;
                }
                let task = tokio::spawn(compare_group(self.client.clone(), std::mem::take(&mut self.group)));
                self.comparisons.push_back(AbortOnDropHandle::new(task));
            }
            let Some(first) = self.comparisons.front_mut() else { break };
            let changes = first.await;
            self.comparisons.pop_front();
            self.ready = joined(changes)??.into();
        }
        Ok(self.ready.pop_front())
    }

    /// Merges the walks until the group is full, or both have ended.
    async fn fill_group(&mut self) -> Result<()> {
        while self.group.len() < GROUP_ENTRIES_MAX {
            self.old.load().await?;
            self.new.load().await?;
            let order = match (self.old.entries.front(), self.new.entries.front()) {
                (Some(old), Some(new)) => old.position().cmp(&new.position()),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => break,
            };
            let old = if order.is_le() { self.old.entries.pop_front() } else { None };
            let new = if order.is_ge() { self.new.entries.pop_front() } else { None };
            if old.iter().chain(&new).all(DiffEntry::is_unfinished) {
                continue;
            }
            let Some(found) = new.as_ref().or(old.as_ref()) else { unreachable!("one side has the next entry") };
            if found.entry.attr.kind != FileKind::Directory {
                let files = self.progress.files.fetch_add(1, Relaxed) + 1;
                self.progress.files_total.fetch_max(files, Relaxed);
            }
            if !old.as_ref().zip(new.as_ref()).is_some_and(|(old, new)| are_listed_equal(old, new)) {
                let path = found.path();
                self.group.push(EntryPair { path, old, new });
            }
        }
        Ok(())
    }
}
