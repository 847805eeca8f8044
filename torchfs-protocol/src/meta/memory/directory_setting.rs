//! Settings that a directory has of its own, or inherits.

use super::{NamespaceModel, fail};
use crate::error::{ErrorKind, Result};
use crate::ids::InodeId;
use crate::layout::Profile;
use crate::meta::{FileKind, RETENTION_DEFAULT, RETENTION_MAX, WriteBackSetting};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of directories in the table of a setting.
const DIRECTORIES_MAX: usize = 1024;

impl NamespaceModel {
    /// The `own` value of the nearest directory that has one, and whether that is `directory` itself.
    fn inherited<T>(&self, directory: InodeId, default: T, own: impl Fn(InodeId) -> Option<T>) -> (T, bool) {
        self.upwards(directory).find_map(|at| Some((own(at)?, at == directory))).unwrap_or((default, false))
    }

    /// A directory, and those above it.
    pub(super) fn upwards(&self, directory: InodeId) -> impl Iterator<Item = InodeId> {
        let parent = move |at: &InodeId| {
            let inode = self.inodes.get(at).filter(|inode| inode.is_directory());
            (*at != InodeId::ROOT).then(|| inode.map_or(InodeId::ROOT, |inode| inode.parent))
        };
        std::iter::successors(Some(directory), parent)
    }

    /// The erasure code in effect, and whether the directory itself sets it.
    pub(super) fn profile(&self, ino: InodeId) -> Result<(Profile, bool)> {
        let inode = self.inode(ino)?;
        match (inode.kind.kind(), inode.profile) {
            (FileKind::File, Some(profile)) => Ok((profile, false)),
            (FileKind::Directory, _) => {
                self.entries(ino)?;
                Ok(self.inherited(ino, Profile::DEFAULT, |at| self.inodes.get(&at)?.profile))
            }
            _ => fail(ErrorKind::InvalidInput, format!("inode {ino} has no content and no erasure code")),
        }
    }

    pub(super) fn set_profile(&mut self, ino: InodeId, profile: Option<Profile>) -> Result<()> {
        profile.map(Profile::checked).transpose()?;
        self.entries(ino)?;
        if ino == InodeId::ROOT && profile.is_none() {
            return fail(ErrorKind::InvalidInput, "the root directory has nothing to inherit an erasure code from");
        }
        let now = self.now;
        let inode = self.inode_mut(ino)?;
        (inode.profile, inode.ctime) = (profile, now);
        self.recall_in_tree(ino);
        Ok(())
    }

    /// The retention in effect, and whether the directory itself sets it.
    pub(super) fn retention(&self, directory: InodeId) -> (Duration, bool) {
        self.inherited(directory, RETENTION_DEFAULT, |at| self.retentions.get(&at).copied())
    }

    pub(super) fn set_retention(&mut self, directory: InodeId, retention: Option<Duration>) -> Result<()> {
        self.entries(directory)?;
        if retention.is_some_and(|retention| retention > RETENTION_MAX) {
            return fail(ErrorKind::InvalidInput, "too long");
        }
        set_own(&mut self.retentions, directory, retention.map(|retention| Duration::from_secs(retention.as_secs())))
    }

    /// The setting of a directory, or of the directory of a regular file. It is off for everything else.
    pub(super) fn write_back(&self, ino: InodeId) -> WriteBackSetting {
        let off = WriteBackSetting { is_used: self.write_backs.values().any(|is_on| *is_on), ..Default::default() };
        let file = self.inodes.get(&ino).filter(|inode| inode.kind.kind() == FileKind::File);
        let directory = file.map_or(ino, |file| file.parent);
        let Ok(profile) = self.entries(directory).and_then(|_| self.profile(directory)) else { return off };
        let is_own = self.write_backs.contains_key(&ino);
        if !self.inherited(directory, false, |at| self.write_backs.get(&at).copied()).0 {
            return WriteBackSetting { is_own, ..off };
        }
        WriteBackSetting { is_on: true, is_own, depth: self.upwards(directory).count() as u32 - 1, profile, ..off }
    }

    pub(super) fn set_write_back(&mut self, directory: InodeId, write_back: Option<bool>) -> Result<()> {
        self.entries(directory)?;
        set_own(&mut self.write_backs, directory, write_back)?;
        self.recall_in_tree(directory);
        Ok(())
    }
}

fn set_own<T>(table: &mut BTreeMap<InodeId, T>, directory: InodeId, value: Option<T>) -> Result<()> {
    match value {
        Some(_) if table.len() >= DIRECTORIES_MAX && !table.contains_key(&directory) => {
            return fail(ErrorKind::TooLarge, "too many directories have this setting");
        }
        Some(value) => table.insert(directory, value),
        None => table.remove(&directory),
    };
    Ok(())
}
