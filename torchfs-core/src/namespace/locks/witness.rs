//! [`LockWitness`]: keeps a copy of a [`LockTable`], from which the next process of a mount restores it.

use super::{LockTable, LockedFile};
use crate::ids::InodeId;
use std::collections::HashSet;
use std::fmt::Debug;
use std::sync::Arc;
use torchfs_protocol::meta::FileLock;

/// A lock that a program holds, or the last request of an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LockEntry {
    /// The lock.
    pub lock: FileLock,
    /// For a request: the handle through which it came.
    pub handle: Option<u64>,
}

/// Learns of a request before it is sent, and of a lock before its program does.
pub trait LockWitness: Debug + Send + Sync {
    /// These are now all entries of a file.
    fn locks_changed(&self, ino: InodeId, entries: HashSet<LockEntry>);
}

#[doc(hidden)]
impl LockTable {
    /// Does nothing if the table has a witness.
    pub fn set_witness(&self, witness: &'static dyn LockWitness) {
        self.witness.get_or_init(|| witness);
    }

    pub(super) fn tell_witness(&self, ino: InodeId, file: Option<&LockedFile>) {
        let Some(witness) = self.witness.get() else { return };
        let held = file.iter().flat_map(|file| &file.locks.held).map(|&lock| LockEntry { lock, handle: None });
        let requests = file.iter().flat_map(|file| file.handles.values());
        let requests = requests.map(|&(handle, lock)| LockEntry { lock, handle: Some(handle) });
        witness.locks_changed(ino, held.chain(requests).collect());
    }

    /// Takes over the entries of an earlier process, and makes metadata agree with them. The requests that were waiting
    /// must be repeated.
    pub async fn restore(self: &Arc<Self>, ino: InodeId, entries: &[LockEntry]) {
        {
            let mut state = self.state.lock();
            let file = state.files.entry(ino).or_default();
            for &LockEntry { lock, handle } in entries {
                match handle {
                    Some(handle) => _ = file.handles.insert(lock.owner.number, (handle, lock)),
                    // Metadata has granted these locks, and enforces the same limit.
                    None => _ = file.locks.replace(&lock, Some(lock)),
                }
            }
        }
        self.watch_needed.notify_one();
        self.check(ino).await;
        for entry in entries {
            let is_its_request = |other: &LockEntry| other.handle.is_some() && other.lock.owner == entry.lock.owner;
            if entry.handle.is_some() {
                self.undo(ino, entry.lock).await;
            } else if !entries.iter().any(is_its_request) {
                // Its handle was being released.
                self.release_owner(ino, entry.lock.owner.number).await;
            }
        }
    }
}
