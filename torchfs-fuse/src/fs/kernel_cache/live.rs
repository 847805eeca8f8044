//! [`LiveState`]: what the kernel of a read-only mount must drop when the mount is cut off.
//!
//! The kernel checks the permissions of each directory on a path, and of the file that it opens. Without attributes, it
//! must ask the mount for that. So its names and the pages of files can stay.

use super::KernelCache;
use torchfs_core::InodeId;
use torchfs_protocol::meta::{Attr, FileKind};

/// What the kernel may use of an inode without a request, although another client can change it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum LiveState {
    #[default]
    Nothing,
    Attributes,
    /// The attributes and the entries of a directory.
    Listing,
    /// The attributes and the target of a symbolic link.
    Target,
    /// The inode is in a snapshot, so this never changes.
    Frozen,
}

impl LiveState {
    pub(super) fn after_sending(attr: &Attr) -> LiveState {
        match attr.kind {
            _ if attr.is_frozen() => LiveState::Frozen,
            FileKind::Directory => LiveState::Listing,
            _ => LiveState::Attributes,
        }
    }
}

impl KernelCache {
    /// Call this when the target of a link is sent to the kernel. Until then, the request has locked its page.
    pub fn target_sent(&self, ino: InodeId) {
        if let Some(cached) = self.tables.lock().cached.get_mut(&ino) {
            cached.live = cached.live.max(LiveState::Target);
        }
    }

    /// The inodes that have this state, which the caller must invalidate.
    pub fn take_live(&self, state: LiveState) -> Vec<InodeId> {
        let mut inodes = Vec::new();
        for (ino, cached) in self.tables.lock().cached.iter_mut().filter(|(_, cached)| cached.live == state) {
            cached.live = LiveState::Nothing;
            inodes.push(*ino);
        }
        inodes
    }
}
