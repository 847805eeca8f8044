//! Turns the snapshot of a backup into the stores of a new cluster with one member.

use super::machine::StateStore;
use super::snapshot::{SnapshotFile, SnapshotMeta};
use super::{LogId, Members, StoredMembership, Vote, log};
use crate::kv::KvStore;
use openraft::Membership;
use openraft::impls::BasicNode;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use torchfs_protocol::meta::RestoredBackup;
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};

/// The new cluster continues this many entries after the backup. The lost cluster did not get that far. So clients that
/// ask for changes after an entry of the lost cluster learn that everything may have changed.
const SKIPPED_ENTRIES: u64 = 1 << 40;

/// The state of a backup.
#[derive(Debug)]
pub struct BackupSnapshot {
    meta: SnapshotMeta,
    file: SnapshotFile,
    /// The members at the time of the backup.
    pub members: Members,
}

impl BackupSnapshot {
    /// Opens the snapshot that begins at `offset` of a file, and verifies all of it.
    pub fn open(path: &Path, offset: u64) -> Result<Self> {
        let (meta, file) = SnapshotFile::open_at(path, offset)?;
        file.for_each(|_| Ok(()))?;
        let members = Members::from(&meta.last_membership);
        Ok(BackupSnapshot { meta, file, members })
    }

    /// Fills new stores. `id` becomes the only member, so that no node with an old directory takes part.
    pub fn restore(&self, id: MetaId, backup: RestoredBackup, log: &dyn KvStore, state: &StateStore) -> Result<()> {
        let old = self.meta.last_log_id;
        let (term, index) = old.map_or((0, 0), |last| (last.leader_id.term, last.index));
        let vote = Vote::new(term + 1, id.0);
        let last = LogId::new(*vote.leader_id(), index + SKIPPED_ENTRIES);
        let addr = self.members.addrs.get(&id).cloned().unwrap_or_default();
        let nodes = BTreeMap::from([(id.0, BasicNode::new(addr))]);
        let membership = Membership::new(vec![BTreeSet::from([id.0])], nodes)
            .map_err(|error| Error::caused(ErrorKind::InvalidInput, "make the membership", error))?;
        let last_id = self.members.addrs.keys().next_back().copied().unwrap_or(id);
        state.restore(&self.file, StoredMembership::new(Some(last), membership), (last, backup, last_id))?;
        log::begin_after(log, last, &vote)
    }
}
