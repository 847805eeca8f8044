//! Locks of fcntl(2) and flock(2), which apply to all machines. Metadata stores them.
//!
//! As on NFS, a lock makes the writes of its last holder visible, and unlocking commits writes.

use super::Volume;
use crate::fs::signals::SignalWatch;
use std::sync::Arc;
use torchfs_core::{InodeId, Result};
use torchfs_protocol::meta::{Attr, FileLock, LockAction, LockMode};

impl Volume {
    /// Acquires a lock, at once ([`LockAction::Try`]) or when it is free ([`LockAction::Queue`]). Returns whether it is
    /// granted. A signal for the caller ends the request.
    pub async fn lock(
        self: Arc<Self>,
        handle: u64,
        lock: FileLock,
        action: LockAction,
        signals: SignalWatch,
    ) -> Result<bool> {
        let ino = self.handles.file(handle)?.file.ino();
        let volume = self.clone();
        let show_latest = move |attr| async move { volume.show_latest(&attr).await };
        let signal = async {
            // On a local disk too, every signal interrupts a call that waits for a lock.
            if action == LockAction::Queue {
                signals.any_signal().await
            } else {
                signals.ending_signal(|| self.outage()).await
            }
        };
        self.client.namespace().locks().lock((ino, handle), lock, action, show_latest, signal).await
    }

    /// F_GETLK: returns a lock that conflicts with this one.
    pub async fn conflicting_lock(&self, handle: u64, lock: FileLock) -> Result<Option<FileLock>> {
        self.client.namespace().locks().conflicting(self.handles.file(handle)?.file.ino(), lock).await
    }

    /// F_UNLCK and LOCK_UN. Writes under an exclusive lock are committed first.
    pub async fn unlock(&self, handle: u64, range: FileLock) -> Result<()> {
        let (ino, locks) = (self.handles.file(handle)?.file.ino(), self.client.namespace().locks());
        let is_exclusive = locks.held(ino, &range).iter().any(|held| held.mode == LockMode::Exclusive);
        let committed = if is_exclusive { self.sync(handle).await } else { Ok(()) };
        locks.release(ino, range).await.and(committed)
    }

    /// Releases a handle, and the locks that were acquired through it.
    pub async fn release_with_locks(&self, ino: InodeId, handle: u64) -> Result<()> {
        let locks = self.client.namespace().locks();
        let Some(owners) = locks.close_handle(ino, handle) else { return self.release(handle).await };
        let releases: Vec<_> = owners.iter().map(|owner| locks.begin_release(ino, *owner)).collect();
        let released = self.release(handle).await;
        for owner in owners {
            locks.release_owner(ino, owner).await;
        }
        drop(releases);
        if self.kernel.open_file(ino).is_none() {
            locks.close_file(ino);
        }
        released
    }

    /// Makes all reads return at least the version of `attr`, also those that the kernel answers from its caches.
    async fn show_latest(&self, attr: &Attr) -> Result<()> {
        let (ino, version, locks) = (attr.ino, attr.version, self.client.namespace().locks());
        if self.kernel.open_attr(ino).is_some_and(|open| open.version < version) {
            self.client.refresh(ino).await?;
        }
        if locks.may_be_stale(ino, version) {
            self.kernel.drop_now(attr);
            self.kernel.pages_dropped(ino).await;
            locks.set_fresh(ino, version);
        }
        Ok(())
    }
}
