//! [`TreeOptions`]: what a copy of a tree preserves, and the counters that show its progress.

use std::sync::Arc;

pub use torchfs_core::Progress;
pub use torchfs_core::client::bulk::ExistingPermissions;

/// Options for copying a tree.
#[derive(Clone, Debug, Default)]
pub struct TreeOptions {
    /// Counters to update.
    pub progress: Arc<Progress>,
    /// Handling of a source that is itself a symbolic link. Links inside the source are always copied as links.
    pub source_link: SourceLink,
    /// Copies get the exact mode of their source, including the setuid and setgid bits. By default they get the
    /// permissions that cp(1) gives: those that the client's umask leaves.
    pub preserve_permissions: bool,
    /// Creates device nodes on this machine. By default they are skipped, because a device node gives access to the
    /// device to every user with permission to open it.
    pub devices: bool,
}

impl TreeOptions {
    /// The mode bits that a copy takes from its source.
    pub(crate) fn mode_mask(&self, umask: u32) -> u32 {
        if self.preserve_permissions { 0o7777 } else { 0o1777 & !umask }
    }

    /// How a copy treats the permissions of a file that it replaces.
    pub(crate) fn existing_permissions(&self) -> ExistingPermissions {
        if self.preserve_permissions { ExistingPermissions::Ignore } else { ExistingPermissions::Keep }
    }
}

/// Handling of a source that is itself a symbolic link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SourceLink {
    /// Copies the link, like `cp -r`.
    #[default]
    Copy,
    /// Copies the target of the link, like `cp`.
    Follow,
}
