//! Earlier versions.

use super::{Inode, NamespaceModel, fail};
use crate::error::{ErrorKind, Result};
use crate::ids::InodeId;
use crate::layout::{Extent, ExtentMap};
use crate::meta::{
    ContentChange, DROPPED_AGE, FileKind, FileVersion, Name, OpReply, RetainedTotals, SetTime, Timestamp,
    VERSIONS_DROPPED_MAX, VersionEnd, VersionListing, surplus_version,
};
use std::time::Duration;

/// A directory and a name in it, or a file without a name for its earlier content.
pub(super) type VersionKey = (InodeId, Option<Name>);

/// An earlier version.
#[derive(Clone, Debug)]
pub(super) struct ModelVersion {
    ino: InodeId,
    end: VersionEnd,
    /// When it ended, by the clock that measures ages.
    since: Timestamp,
    ended: Timestamp,
    retention: Duration,
    bytes: u64,
}

pub(super) fn bytes_in(inode: &Inode) -> u64 {
    inode.extents.extents().iter().map(|extent: &Extent| u64::from(extent.len)).sum()
}

impl NamespaceModel {
    /// The longest retention of the deleted directories below an inode.
    pub(super) fn retention_below(&self, ino: InodeId) -> Duration {
        let deleted_in =
            |at: &InodeId| self.inodes.get(at).filter(|inode| inode.orphan_since.is_some()).map(|inode| inode.parent);
        let is_below = |directory| std::iter::successors(Some(directory), deleted_in).any(|at| at == ino);
        let below = self.retentions.iter().filter(|(directory, _)| is_below(**directory));
        below.map(|(_, retention)| *retention).max().unwrap_or_default()
    }

    /// Adds an inode without a name to the versions of `key`, or only marks it as deleted if the retention is zero.
    pub(super) fn end_version(&mut self, ino: InodeId, key: VersionKey, end: VersionEnd, retention: Duration) {
        let (now, ended) = (self.now, self.file_time());
        let Some(inode) = self.inodes.get_mut(&ino) else { return };
        inode.orphan_since = Some(now.plus(retention));
        if retention.is_zero() {
            return;
        }
        let bytes = bytes_in(inode) - inode.origin_bytes();
        let versions = self.versions.entry(key).or_default();
        versions.push(ModelVersion { ino, end, since: now, ended, retention, bytes });
        let times: Vec<Timestamp> = versions.iter().map(|version| version.since).collect();
        if let Some(surplus) = surplus_version(&times) {
            let surplus = versions[surplus].ino;
            self.drop_version(surplus);
        }
    }

    fn version(&self, ino: InodeId) -> Option<&ModelVersion> {
        self.versions.values().flatten().find(|version| version.ino == ino)
    }

    /// The file that has an inode as an earlier content.
    pub(super) fn successor(&self, ino: InodeId) -> Option<InodeId> {
        let mut all = self.versions.iter();
        let ((owner, name), _) = all.find(|(_, versions)| versions.iter().any(|version| version.ino == ino))?;
        name.is_none().then_some(*owner)
    }

    /// Removes an inode from the versions.
    pub(super) fn unlist_version(&mut self, ino: InodeId) -> Option<ModelVersion> {
        let version = self.version(ino).cloned();
        self.versions.values_mut().for_each(|versions| versions.retain(|version| version.ino != ino));
        self.versions.retain(|_, versions| !versions.is_empty());
        version
    }

    /// Ends the retention of an inode if it is a version.
    pub(super) fn drop_version(&mut self, ino: InodeId) {
        if let Some(version) = self.unlist_version(ino)
            && let Some(inode) = self.inodes.get_mut(&ino)
        {
            inode.orphan_since = Some(version.since);
        }
    }

    pub(super) fn drop_versions(&mut self, versions: &[InodeId]) -> Result<()> {
        if versions.len() > VERSIONS_DROPPED_MAX {
            return fail(ErrorKind::InvalidInput, "too many versions");
        }
        for &ino in versions {
            if self.inodes.get(&ino).is_none_or(|inode| inode.orphan_since.is_none()) {
                continue;
            }
            let earlier = self.versions.get(&(ino, None)).cloned().unwrap_or_default();
            for dropped in earlier.iter().map(|version| version.ino).chain([ino]) {
                self.unlist_version(dropped);
                self.inode_mut(dropped)?.orphan_since = Some(self.now.minus(DROPPED_AGE));
            }
        }
        Ok(())
    }

    /// Moves the content of a file that is truncated to zero to a new version.
    pub(super) fn keep_replaced(&mut self, ino: InodeId, change: &ContentChange) -> Result<()> {
        let inode = self.inode(ino)?.clone();
        let retention = self.retention(inode.parent).0;
        let is_kept = change.keep_bytes == Some(0) && bytes_in(&inode) > 0 && inode.orphan_since.is_none();
        if !is_kept || retention.is_zero() {
            return Ok(());
        }
        let version = InodeId(self.next_inode);
        self.next_inode += 1;
        self.inodes.insert(version, Inode { xattrs: Default::default(), ..inode });
        self.inode_mut(ino)?.extents = ExtentMap::default();
        self.end_version(version, (ino, None), VersionEnd::Overwritten, retention);
        Ok(())
    }

    /// Whether a commit stores the same content elsewhere.
    pub(super) fn is_move(&self, ino: InodeId, change: &ContentChange) -> Result<bool> {
        let inode = self.inode(ino)?;
        Ok(change.mtime == SetTime::At(inode.mtime) && change.size_min == inode.size)
    }

    pub(super) fn restore_version(
        &mut self,
        version: InodeId,
        (parent, name): (InodeId, &Name),
        may_replace: bool,
    ) -> Result<OpReply> {
        self.entries(parent)?;
        self.inode(version)?;
        if self.version(version).is_none() {
            return fail(ErrorKind::NotFound, "there is no such version");
        }
        let target = self.entries(parent)?.get(name).copied();
        if target.is_some() && !may_replace {
            return fail(ErrorKind::Exists, format!("'{name}' exists"));
        }
        target.map_or(Ok(()), |target| self.check_replace(version, target))?;
        self.unlist_version(version);
        if let Some(target) = target {
            self.leave((parent, name));
            self.lose_name(target, (parent, name), VersionEnd::Replaced)?;
        }
        self.inode_mut(version)?.orphan_since = None;
        if self.inode(version)?.is_directory() {
            self.directories.insert(version, Default::default());
        }
        self.enter((parent, name), version);
        self.moved(version, parent)?;
        Ok(OpReply::Renamed { moved: self.attr(version)?, other: target })
    }

    pub(super) fn list_versions(
        &self,
        ino: InodeId,
        name: Option<&Name>,
        after: Option<&Name>,
    ) -> Result<VersionListing> {
        let is_directory = self.inode(ino)?.kind.kind() == FileKind::Directory;
        let is_listed = |key: &VersionKey| match (is_directory, name) {
            (true, None) => key.0 == ino && key.1.is_some() && key.1.as_ref() > after,
            _ => *key == (ino, name.cloned()),
        };
        let mut listing = VersionListing::default();
        for (key, versions) in self.versions.iter().filter(|(key, _)| is_listed(key)) {
            for version in versions {
                listing.versions.push(FileVersion {
                    name: key.1.clone(),
                    attr: self.attr(version.ino)?,
                    end: version.end,
                    ended: version.ended,
                    kept_until: version.ended.plus(version.retention),
                });
            }
        }
        Ok(listing)
    }

    pub(super) fn retained_totals(&self) -> RetainedTotals {
        let versions = || self.versions.values().flatten();
        RetainedTotals { versions: versions().count() as u64, bytes: versions().map(|version| version.bytes).sum() }
    }

    /// Deletes an inode without a name for good. Clients could read it since the returned time.
    pub(super) fn forget_version(&mut self, ino: InodeId) -> Option<Timestamp> {
        self.drop_version(ino);
        let since = self.inodes.get(&ino)?.orphan_since?;
        self.retentions.remove(&ino);
        self.write_backs.remove(&ino);
        Some(since)
    }
}
