//! Maps each queued change to an existing inode that stands for its location in the tree.
//!
//! Contents may share a stripe only if the same tokens can read them, and metadata decides that by inode. A file or
//! directory that is only queued is unknown there, so its nearest committed ancestor takes its place.

use super::change::QueuedChange;
use crate::ids::InodeId;
use rustc_hash::FxHashMap;
use torchfs_protocol::meta::MetaOp;

/// For each change, its inode. One that these changes create is replaced by the nearest directory above it that they do not.
pub(super) fn destinations(changes: &[QueuedChange]) -> Vec<InodeId> {
    let mut parents = FxHashMap::default();
    for change in changes {
        match change.op {
            MetaOp::Create { parent, .. } => drop(parents.insert(change.attr.ino, parent)),
            MetaOp::Rename { new_parent, .. } => drop(parents.entry(change.attr.ino).and_modify(|at| *at = new_parent)),
            _ => {}
        }
    }

    let destination = |change: &QueuedChange| {
        let upwards = std::iter::successors(Some(change.attr.ino), |ino| parents.get(ino).copied());
        // A damaged queue may have a cycle.
        upwards.take(parents.len() + 1).last().unwrap_or(change.attr.ino)
    };
    changes.iter().map(destination).collect()
}
