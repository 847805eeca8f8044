//! [`TreeUsage`]: the files and bytes below a path, counted as by du(1).

use super::Namespace;
use super::walk::TreePages;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::meta::{Attr, FileKind};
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
}

impl AddAssign for TreeUsage {
    fn add_assign(&mut self, other: TreeUsage) {
        self.files += other.files;
        self.directories += other.directories;
        self.others += other.others;
        self.bytes += other.bytes;
        self.allocated_bytes += other.allocated_bytes;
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
        let mut found = HashMap::from([(root.clone(), self.usage_of(&attr))]);
        let depth = if attr.kind == FileKind::Directory { usize::MAX } else { 0 };
        let mut pages = TreePages::new(namespace, attr.ino, root, depth);
        while let Some(page) = pages.next_page().await? {
            let mut sum = TreeUsage::default();
            for entry in &page.listing.entries {
                let own = self.usage_of(&entry.attr);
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

    fn usage_of(&mut self, attr: &Attr) -> TreeUsage {
        let none = TreeUsage::default();
        match attr.kind {
            FileKind::Directory => TreeUsage { directories: 1, ..none },
            _ if attr.nlink > 1 && !self.seen.insert(attr.ino) => none,
            FileKind::File => TreeUsage { files: 1, bytes: attr.size, allocated_bytes: attr.allocated, ..none },
            _ => TreeUsage { others: 1, ..none },
        }
    }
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
