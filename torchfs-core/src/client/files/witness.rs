//! [`CommitWitness`]: learns which changes of an open file each commit covers, for the journal of a mount.

use super::File;
use crate::client::Vfs;
use crate::ids::InodeId;
use std::fmt::Debug;
use std::sync::Arc;
use torchfs_protocol::meta::{MetaOp, Name, Receipt, SentOp};

/// `changes` counts as [`File::uncommitted_changes`] does. A commit of only a part of a file is not reported.
pub trait CommitWitness: Debug + Send + Sync {
    /// A commit is about to take the changes that the file has by then.
    fn commit_begins(&self, ino: InodeId);

    /// The operation that commits so many changes is about to be sent.
    fn commit_sent(&self, ino: InodeId, changes: u64, sent: SentOp);

    /// So many changes are committed or queued.
    fn committed(&self, ino: InodeId, changes: u64);
}

impl Vfs<'_> {
    /// Does nothing if the client has a witness.
    pub fn set_commit_witness(self, witness: &'static dyn CommitWitness) {
        self.client.inner.witness.get_or_init(|| witness);
    }
}

#[doc(hidden)]
impl File {
    /// The number of all changes since the file was opened, unless a commit has covered them.
    pub fn uncommitted_changes(&self) -> Option<u64> {
        let state = self.open.state();
        (state.is_dirty() || state.lost.is_some()).then_some(state.changes)
    }

    /// The directory and name under which this client has created the file.
    pub fn created_as(&self) -> Option<&(InodeId, Name)> {
        self.open.name.get()
    }

    pub(in crate::client) fn witness(&self) -> Option<&'static dyn CommitWitness> {
        self.client.inner.witness.get().copied()
    }

    pub(super) fn commit_receipt(&self, changes: u64) -> Option<Arc<Receipt>> {
        let (ino, witness) = (self.ino(), self.witness()?);
        let is_commit = |op: &MetaOp| matches!(op, MetaOp::Commit { .. } | MetaOp::CommitIfVersion { .. });
        Some(Receipt::new(is_commit, move |sent| witness.commit_sent(ino, changes, sent)))
    }
}
