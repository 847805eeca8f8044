//! Where the contents of queued changes belong, in terms of inodes that metadata knows already.

use super::ChangeQueue;
use super::change::QueuedChange;
use crate::error::Result;
use crate::ids::InodeId;
use crate::meta::MetaOp;
use rustc_hash::FxHashMap;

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

impl ChangeQueue {
    /// Whether a rename between two directories is known to give a file no new reader. It commits nothing.
    pub(in crate::client) async fn keeps_readers(&self, from: InodeId, to: InodeId) -> Result<bool> {
        let (from, to) = {
            let state = self.state.lock();
            let Some(grant) = state.open_grant() else { return Ok(false) };
            let [from, to] = [from, to].map(|ino| grant.directories.get(&ino).map_or(ino, |held| held.delegated));
            if from == to || grant.harmless_moves.contains(&(from, to)) {
                return Ok(true);
            }
            (from, to)
        };
        if self.session.widens_access(&[(from, to)]).await?.contains(&true) {
            return Ok(false);
        }
        // A new token lists its directories, which ends their delegation.
        if let Some(grant) = self.state.lock().grant.as_mut().filter(|grant| grant.holds(to)) {
            grant.harmless_moves.insert((from, to));
        }
        Ok(true)
    }
}
