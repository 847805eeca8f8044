//! [`TreeUsage`]: the files and bytes below a path, counted as by du(1).

use super::Namespace;
use super::walk::TreePages;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::layout::Extent;
use crate::meta::{Attr, FileKind, OriginObjectId};
use crate::remote_path::RemotePath;
use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::ops::AddAssign;

/// A path and everything below it. A file with several names counts once.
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
        self.bytes += other.bytes;
        self.allocated_bytes += other.allocated_bytes;
        self.origin_files += other.origin_files;
        self.origin_bytes += other.origin_bytes;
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
    ///
    /// # Errors
    /// `NotFound`, or other errors of metadata.
    pub async fn count(
        &mut self,
        namespace: &Namespace,
        path: impl AsRef<[u8]>,
    ) -> Result<Vec<(RemotePath, TreeUsage)>> {
        let root = RemotePath::new(path.as_ref()).with_trailing_slash(false);
        let attr = namespace.resolve(root.bytes()).await.context(|| &root)?.attr;
        let attr = attr.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{root}: no such file")))?;
        // Only extents tell what is at an origin, and listings with them are much longer.
        let has_lazy_files = namespace.session().origin_totals().await?.files > 0;
        let extents = match attr.kind {
            FileKind::File if has_lazy_files => namespace.open(attr.ino).await?.1.extents,
            _ => Vec::new(),
        };
        let mut found = HashMap::from([(root.clone(), self.usage_of(&attr, &extents))]);
        let mut pages = match attr.kind {
            FileKind::Directory if has_lazy_files => TreePages::with_extents(namespace, attr.ino, root),
            FileKind::Directory => TreePages::new(namespace, attr.ino, root, usize::MAX),
            _ => TreePages::new(namespace, attr.ino, root, 0),
        };
        while let Some(page) = pages.next_page().await? {
            let mut sum = TreeUsage::default();
            for entry in &page.listing.entries {
                let own = self.usage_of(&entry.attr, &entry.extents);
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
