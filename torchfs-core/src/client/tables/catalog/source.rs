//! [`CatalogSource`]: the directories that a catalog has listed for one user, to check later whether it is still valid.
//!
//! It records the inode and the times of each directory. Validation compares those, and the versions of a few sample
//! files, which is much cheaper than listing again.

use crate::credentials::UserCredentials;
use crate::error::Result;
use crate::ids::InodeId;
use crate::namespace::{IndexedNames, Namespace};
use crate::policy::DataFile;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use torchfs_protocol::meta::{Attr, Timestamp};

/// Concurrent metadata requests per catalog.
pub(in crate::client) const QUESTIONS_AT_A_TIME: usize = 16;

/// Files that are checked to detect changes of the whole listing. The files may have been empty when they were listed.
const SAMPLE_FILES: usize = 16;

/// The directories that a catalog lists. Paths start at the root, without `/` at the beginning and the end. The path of
/// the root is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::client) enum Scope {
    /// All files below a directory, at any depth, without the snapshots below it.
    Tree(Vec<u8>),
    /// The files directly in these directories.
    Folders(BTreeSet<Vec<u8>>),
}

#[derive(Debug)]
pub(in crate::client) struct CatalogSource {
    pub scope: Scope,
    pub reader: UserCredentials,
    /// The directories of the scope, by path. `None` for one that was missing.
    pub named: Vec<(Vec<u8>, Option<DirectoryStamp>)>,
    pub below: Vec<DirectoryStamp>,
    /// For [`Scope::Folders`]: the paths of the entries that are no regular files.
    pub other_entries: HashSet<Vec<u8>>,
    /// What came from indexes. Each holds the table.
    pub trees: Vec<Arc<dyn IndexedNames>>,
}

/// The state of a directory at the time of its listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) struct DirectoryStamp {
    ino: InodeId,
    mtime: Timestamp,
    ctime: Timestamp,
}

impl From<&Attr> for DirectoryStamp {
    fn from(attr: &Attr) -> Self {
        DirectoryStamp { ino: attr.ino, mtime: attr.mtime, ctime: attr.ctime }
    }
}

impl CatalogSource {
    pub fn covers(&self, scope: &Scope, reader: &UserCredentials) -> bool {
        self.reader == *reader
            && match (&self.scope, scope) {
                (Scope::Folders(all), Scope::Folders(some)) => all.is_superset(some),
                (own, other) => own == other,
            }
    }

    /// Whether the directories and a sample of their files are unchanged.
    pub async fn is_unchanged(&self, namespace: &Namespace, files: &[DataFile]) -> bool {
        let mut asked: Vec<BoxFuture<'_, Result<bool>>> = Vec::new();
        for (path, stamp) in &self.named {
            let Some(stamp) = *stamp else { return false };
            asked.push(async move { Ok(stamp == (&namespace.find(&self.reader, path).await?).into()) }.boxed());
        }
        for &stamp in &self.below {
            asked.push(async move { Ok(stamp == (&namespace.attr(stamp.ino).await?).into()) }.boxed());
        }
        for &DataFile { key, .. } in files.iter().step_by(files.len().div_ceil(SAMPLE_FILES).max(1)) {
            let is_same = move |attr: Attr| attr.version == key.version && attr.nlink > 0;
            asked.push(async move { namespace.attr(key.ino).await.map(is_same) }.boxed());
        }
        let mut answers = stream::iter(asked).buffer_unordered(QUESTIONS_AT_A_TIME);
        while let Some(is_same) = answers.next().await {
            if !is_same.unwrap_or(false) {
                return false;
            }
        }
        true
    }
}
