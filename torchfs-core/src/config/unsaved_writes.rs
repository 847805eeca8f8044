//! [`UnsavedWrites`]: searches the cache directories of this machine for writes that could not be stored.

use super::cache_dir::{cache_root, chosen_cache_dirs};
use crate::client::{DamagedRecord, UnsavedWrite, damaged_records, unsaved_writes};
use crate::error::{IoContext, Result};
use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use torchfs_protocol::private_dir;

/// The unsaved writes in the cache directories of one or several mounts, as `torchfs recover` lists them.
/// [`Client::recover`](crate::Client::recover) stores one.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct UnsavedWrites {
    /// The writes, the oldest first.
    pub whole: Vec<UnsavedWrite>,
    /// Records that cannot be read.
    pub damaged: Vec<DamagedRecord>,
    /// The directories that were searched.
    pub places: Vec<PathBuf>,
    /// Cache directories that this user cannot read.
    pub private: Vec<PathBuf>,
}

impl UnsavedWrites {
    /// Searches one cache directory. Blocks on the disk.
    ///
    /// # Errors
    /// Errors of the operating system, also if the directory is missing.
    pub fn in_directory(dir: PathBuf) -> Result<UnsavedWrites> {
        std::fs::read_dir(&dir).io(|| format!("cache directory {}", dir.display()))?;
        let (whole, damaged) = (unsaved_writes(&dir)?, damaged_records(&dir)?);
        Ok(UnsavedWrites { whole, damaged, places: vec![dir], private: Vec::new() })
    }

    /// Searches the default cache directories of this user, and `others`, such as `torchfs_fuse::cache_dirs()`. Blocks
    /// on the disk.
    pub fn of_user(others: Vec<PathBuf>) -> Result<UnsavedWrites> {
        let root = cache_root()?;
        let mut found = UnsavedWrites { places: vec![root.clone()], ..UnsavedWrites::default() };
        let others = BTreeSet::from_iter(others.into_iter().chain(chosen_cache_dirs()?));
        let others = others.into_iter().filter(|dir| dir.parent() != Some(&root));
        for dir in private_dir::list(&root)?.into_iter().chain(others) {
            if std::fs::read_dir(&dir).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
                found.private.push(dir);
                continue;
            }
            found.whole.extend(unsaved_writes(&dir)?);
            found.damaged.extend(damaged_records(&dir)?);
            found.places.extend((!dir.starts_with(&root)).then_some(dir));
        }
        // Mounts that share a cache directory report their own parts of it, so duplicates are possible.
        found.whole.sort_by_key(|aside| (aside.at(), aside.id().to_owned()));
        found.whole.dedup_by(|one, other| one.id() == other.id());
        found.damaged.sort_by(|one, other| one.id().cmp(other.id()));
        found.damaged.dedup_by(|one, other| one.id() == other.id());
        Ok(found)
    }
}
