//! [`StagedDirectory`]: a staged directory whose calls block.

use super::host::RuntimeHost;
use crate::AsPath;
use crate::client;
use crate::error::Result;
use crate::ids::InodeId;
use crate::remote_path::RemotePath;
use std::sync::Arc;

/// The [next content of a directory](client::StagedDirectory), with the same rules and errors.
#[derive(Clone, Debug)]
#[must_use = "only a publication changes the target"]
pub struct StagedDirectory {
    pub(super) staged: client::StagedDirectory,
    pub(super) host: Arc<RuntimeHost>,
}

impl StagedDirectory {
    /// Where the new files belong.
    pub fn path(&self) -> &RemotePath {
        self.staged.path()
    }

    /// The inode at its path.
    pub fn ino(&self) -> InodeId {
        self.staged.ino()
    }

    /// Makes a directory at a path below it, with the erasure code that the target has there.
    pub fn mkdir<F>(&self, below: impl AsPath<F>) -> Result<()> {
        self.host.block_on(self.staged.mkdir(below.path_bytes()))
    }

    /// Gives the target exactly the staged entries, in one durable change.
    pub fn publish(&self) -> Result<()> {
        self.host.block_on(self.staged.publish())
    }

    /// Publishes on the condition that the target does not exist.
    pub fn publish_if_absent(&self) -> Result<()> {
        self.host.block_on(self.staged.publish_if_absent())
    }

    /// Removes what is staged, for good.
    pub fn abort(&self) -> Result<()> {
        self.host.block_on(self.staged.abort())
    }
}
