//! [`DamageMarks`]: the versions of which a cache directory may have bytes that failed the checksum of their source.
//!
//! No process can remove such bytes from the caches of the others. So a mark stays, and a later process uses only what it
//! has fetched of that version itself.

use super::DiskHealth;
use super::instance_dir::damage_dir;
use crate::error::{IoContext, Result};
use crate::ids::{ClusterId, FileKey};
use rustc_hash::FxHashSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_protocol::private_dir::{list, make_private, sync};

/// The marks in the directory of a cache. Each is an empty file.
#[derive(Debug)]
pub(crate) struct DamageMarks {
    dir: PathBuf,
    health: Arc<DiskHealth>,
    /// Whether this process reads the pages that others store.
    is_shared: bool,
    /// The marks that existed when the cache was opened.
    inherited: FxHashSet<FileKey>,
}

impl DamageMarks {
    /// For a process that uses no content of the directory.
    pub(super) fn unread(root: &Path, cluster: ClusterId, health: Arc<DiskHealth>) -> Self {
        DamageMarks { dir: damage_dir(root, cluster), health, is_shared: false, inherited: FxHashSet::default() }
    }

    /// Blocks on the disk.
    pub(super) fn read(root: &Path, cluster: ClusterId, health: Arc<DiskHealth>) -> Result<Self> {
        let marks = DamageMarks::unread(root, cluster, health);
        Ok(DamageMarks { inherited: list_marks(&marks.dir)?.into_iter().collect(), ..marks })
    }

    /// For a process that joins a machine cache.
    pub(super) fn shared(self) -> Self {
        DamageMarks { is_shared: true, ..self }
    }

    pub(super) fn is_inherited(&self, key: FileKey) -> bool {
        self.inherited.contains(&key)
    }

    /// Whether a version has a mark by now. Blocks on the disk.
    pub(super) fn exists(&self, key: FileKey) -> bool {
        self.path(key).try_exists().unwrap_or(true)
    }

    /// Marks a version durably.
    pub async fn add(&self, key: FileKey) -> Result<()> {
        let dir = self.dir.clone();
        let path = self.path(key);
        let create = move || {
            make_private(&dir)?;
            File::create(&path).io(|| format!("create {}", path.display()))?;
            // The directory and its parent may be new.
            dir.ancestors().take(3).try_for_each(sync)
        };
        self.health.run(create).await
    }

    /// The versions that were marked since the cache was opened, if this process shares its pages.
    pub async fn added_to_shared(&self) -> Result<Vec<FileKey>> {
        if !self.is_shared {
            return Ok(Vec::new());
        }
        let dir = self.dir.clone();
        let mut keys = self.health.run(move || list_marks(&dir)).await?;
        keys.retain(|key| !self.is_inherited(*key));
        Ok(keys)
    }

    fn path(&self, key: FileKey) -> PathBuf {
        self.dir.join(format!("{}-{}", key.ino.0, key.version.0))
    }
}

fn list_marks(dir: &Path) -> Result<Vec<FileKey>> {
    let parse = |path: &PathBuf| {
        let (ino, version) = path.file_name()?.to_str()?.split_once('-')?;
        Some(FileKey::new(ino.parse().ok()?, version.parse().ok()?))
    };
    Ok(list(dir)?.iter().filter_map(parse).collect())
}
