//! [`TreeUsage`]: the files and bytes below a path, counted as by du(1).
//!
//! Metadata has the totals of most directories. Only the others are listed, and those whose entries are shown.

use super::Namespace;
use super::walk::TreePages;
use super::walk::TreeRoot;
use crate::AsPath;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::layout::Extent;
use crate::remote_path::RemotePath;
use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::ops::AddAssign;
use torchfs_protocol::meta::{Attr, FileKind, OriginObjectId, TreeTotals};

/// A path and everything below it, except for the snapshots below it. A file with several names counts once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TreeUsage {
    /// Regular files.
    pub files: u64,
    /// Directories, with the path itself.
    pub directories: u64,
    /// Symbolic links and special files.
    pub others: u64,
    /// The sizes of the regular files.
    pub bytes: u64,
    /// Their sizes without holes.
    pub allocated_bytes: u64,
    /// Files of which some or all bytes exist only at the origin of a lazy import.
    pub origin_files: u64,
    /// These bytes. They count as allocated.
    pub origin_bytes: u64,
}

impl AddAssign for TreeUsage {
    fn add_assign(&mut self, other: TreeUsage) {
        self.files += other.files;
        self.directories += other.directories;
        self.others += other.others;
        self.bytes = self.bytes.saturating_add(other.bytes);
        self.allocated_bytes = self.allocated_bytes.saturating_add(other.allocated_bytes);
        self.origin_files += other.origin_files;
        self.origin_bytes = self.origin_bytes.saturating_add(other.origin_bytes);
    }
}

impl TreeUsage {
    /// The usage of a directory that has these totals below it.
    fn of_directory(below: TreeTotals) -> Self {
        TreeUsage {
            files: TreeTotals::clamped(below.files),
            directories: TreeTotals::clamped(below.directories + 1),
            others: TreeTotals::clamped(below.others),
            bytes: TreeTotals::clamped(below.bytes),
            allocated_bytes: TreeTotals::clamped(below.allocated),
            origin_files: TreeTotals::clamped(below.origin_files),
            origin_bytes: TreeTotals::clamped(below.origin_bytes),
        }
    }
}

/// Counts the usage of several trees, and of the directories in them. A file with several names counts once in all.
#[derive(Debug, Default)]
pub struct UsageCounter {
    /// Directories down to this many levels below a path get a usage of their own.
    pub max_depth: usize,
    /// Whether the other entries at these levels get one too.
    pub lists_files: bool,
    seen: HashSet<InodeId>,
}

impl UsageCounter {
    /// Returns the entries by name, each directory behind everything below it. So `path` itself is the last one.
    pub async fn count<F>(
        &mut self,
        namespace: &Namespace,
        path: impl AsPath<F>,
    ) -> Result<Vec<(RemotePath, TreeUsage)>> {
        let root = RemotePath::new(path.path_bytes()).with_trailing_slash(false);
        let attr = namespace.resolve(root.bytes()).await.context(|| &root)?.attr;
        let attr = attr.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{root}: no such file")))?;
        if let Some(usage) = self.known_usages(namespace, &[&attr], 0).await?.remove(&attr.ino) {
            return Ok(vec![(root, usage)]);
        }
        // Only extents tell what is at an origin, and listings with them are much longer.
        let has_lazy_files = namespace.session().origin_totals().await?.files > 0;
        let extents = match attr.kind {
            FileKind::File if has_lazy_files => namespace.open(attr.ino).await?.1.extents,
            _ => Vec::new(),
        };
        let mut found = HashMap::from([(root.clone(), self.usage_of(&attr, &extents))]);
        // Unfinished work takes space, as in the totals of metadata.
        let top = TreeRoot::from(&attr).with_staged();
        let mut pages = match attr.kind {
            FileKind::Directory if has_lazy_files => TreePages::with_extents(namespace, top, root),
            FileKind::Directory => TreePages::new(namespace, top, root, usize::MAX),
            _ => TreePages::new(namespace, top, root, 0),
        };
        while let Some(page) = pages.next_page_entering(&|_, _| false).await {
            let page = page.map_err(|(path, error)| error.context(path))?;
            let attrs: Vec<&Attr> = page.listing.entries.iter().map(|entry| &entry.attr).collect();
            let known = self.known_usages(namespace, &attrs, page.depth).await?;
            let mut sum = TreeUsage::default();
            for entry in &page.listing.entries {
                let known = known.get(&entry.attr.ino).copied();
                if known.is_none() && entry.attr.kind == FileKind::Directory {
                    pages.enter(&page, entry);
                }
                let own = known.unwrap_or_else(|| self.usage_of(&entry.attr, &entry.extents));
                sum += own;
                if page.depth <= self.max_depth && (entry.attr.kind == FileKind::Directory || self.lists_files) {
                    found.insert(page.directory.join(entry.name.as_bytes()), own);
                }
            }
            for above in std::iter::successors(Some(page.directory), |path| Some(path.parent())).take(page.depth) {
                found.entry(above).and_modify(|usage| *usage += sum);
            }
        }
        let mut found: Vec<_> = found.into_iter().collect();
        found.sort_by(|(one, _), (other, _)| children_first(one.bytes(), other.bytes()));
        Ok(found)
    }

    /// The usages of the directories among some inodes at one depth that need no listing.
    async fn known_usages(
        &self,
        namespace: &Namespace,
        attrs: &[&Attr],
        depth: usize,
    ) -> Result<HashMap<InodeId, TreeUsage>> {
        let shows_entries = depth < self.max_depth;
        let is_wanted = |attr: &&&Attr| attr.kind == FileKind::Directory && !(shows_entries && self.lists_files);
        let directories: Vec<InodeId> = attrs.iter().filter(is_wanted).map(|attr| attr.ino).collect();
        let totals = namespace.session().tree_totals(&directories).await?;
        let usage = |(ino, below): (InodeId, Option<TreeTotals>)| {
            Some((ino, TreeUsage::of_directory(below.filter(|below| !shows_entries || below.directories == 0)?)))
        };
        Ok(directories.into_iter().zip(totals).filter_map(usage).collect())
    }

    fn usage_of(&mut self, attr: &Attr, extents: &[Extent]) -> TreeUsage {
        let none = TreeUsage::default();
        match attr.kind {
            FileKind::Directory => TreeUsage { directories: 1, ..none },
            _ if attr.nlink > 1 && !self.seen.insert(attr.ino) => none,
            FileKind::File => {
                let (bytes, allocated_bytes, origin_bytes) = (attr.size, attr.allocated, origin_bytes(extents));
                TreeUsage {
                    files: 1,
                    bytes,
                    allocated_bytes,
                    origin_files: u64::from(origin_bytes > 0),
                    origin_bytes,
                    ..none
                }
            }
            _ => TreeUsage { others: 1, ..none },
        }
    }
}

/// The bytes of some extents that exist only at an origin.
pub(crate) fn origin_bytes(extents: &[Extent]) -> u64 {
    extents
        .iter()
        .filter(|extent| OriginObjectId::of(extent.stripe).is_some())
        .map(|extent| u64::from(extent.len))
        .sum()
}

/// Sorts paths by name, and a directory behind everything below it.
fn children_first(one: &[u8], other: &[u8]) -> Ordering {
    let components = |path| <[u8]>::split(path, |&byte| byte == b'/').filter(|name| !name.is_empty());
    let (mut one, mut other) = (components(one), components(other));
    loop {
        match (one.next(), other.next()) {
            (None, None) => return Ordering::Equal,
            (None, Some(_)) => return Ordering::Greater,
            (Some(_), None) => return Ordering::Less,
            (Some(one), Some(other)) if one != other => return one.cmp(other),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_follow_their_children() {
        let mut paths = ["/", "/a", "/a/b", "/a/b/c", "/a.b", "/b"];
        paths.sort_by(|one, other| children_first(one.as_bytes(), other.as_bytes()));
        assert_eq!(paths, ["/a/b/c", "/a/b", "/a", "/a.b", "/b", "/"]);
    }
}
