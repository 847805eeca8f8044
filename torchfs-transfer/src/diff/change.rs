//! [`TreeChange`]: a difference between two trees.

use std::path::PathBuf;
use torchfs_protocol::meta::Attr;

/// An entry that differs between two trees.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TreeChange {
    /// Its path below both directories. It is empty for these themselves.
    pub path: PathBuf,
    /// What differs.
    pub kind: TreeChangeKind,
    /// Its attributes in the old tree, unless it was added.
    pub old: Option<Attr>,
    /// Its attributes in the new tree, unless it was removed.
    pub new: Option<Attr>,
}

/// How an entry differs. If several kinds apply, it has the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TreeChangeKind {
    /// Only the new tree has the name.
    Added,
    /// Only the old tree has the name.
    Removed,
    /// The type, such as a directory in place of a file.
    Type,
    /// The bytes of a file, the target of a symbolic link, or the number of a device.
    Content,
    /// Mode, owner, group, `user.*` attributes, or the modification time of anything but a directory.
    Attributes,
}
