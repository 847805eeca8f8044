//! Answers requests for locks on files.
//!
//! flock(2) arrives as a request for all bytes of a file. So locks of flock(2) and fcntl(2) conflict with each other,
//! as on NFS.

use super::Adapter;
use super::convert::caller;
use super::errno::logged_errno;
use crate::fs::signals::SignalWatch;
use crate::fs::volume::Volume;
use fuser::{Errno, LockOwner, LockType, ReplyEmpty, ReplyLock, Request};
use std::pin::pin;
use torchfs_core::{ClientId, ErrorKind, Result};
use torchfs_protocol::meta::{FileLock, LOCK_END_MAX, LockAction, LockMode, LockOwner as Owner};

/// The lock mode for a type of fcntl(2). `None` for F_UNLCK.
fn lock_mode(kind: LockType) -> Option<LockMode> {
    match kind {
        LockType::Read => Some(LockMode::Shared),
        LockType::Write => Some(LockMode::Exclusive),
        LockType::Unlock => None,
    }
}

/// The byte range and owner of a request. Its client is not known yet.
pub fn lock_range(owner: LockOwner, pid: u32, start: u64, end: u64) -> FileLock {
    let owner = Owner { client: ClientId(0), number: owner.0 };
    FileLock { owner, pid, mode: LockMode::Exclusive, start, end: end.min(LOCK_END_MAX) }
}

/// Waits for the client of a server that has just taken over, and adds it to a range.
async fn with_client(volume: &Volume, range: FileLock, signals: &SignalWatch) -> Result<FileLock, Errno> {
    tokio::select! {
        biased;
        waited = volume.wait_for_client() => waited.map_err(|error| logged_errno("lock", &error))?,
        () = signals.ending_signal(|| volume.outage()) => return Err(Errno::EINTR),
    }
    Ok(FileLock { owner: Owner { client: volume.client.namespace().client_id(), ..range.owner }, ..range })
}

impl Adapter {
    /// Answers F_SETLK and F_SETLKW.
    pub fn set_lock(
        &self,
        request: &Request,
        handle: u64,
        range: FileLock,
        kind: LockType,
        action: LockAction,
        reply: ReplyEmpty,
    ) {
        let (volume, signals) = (self.volume.clone(), self.interrupts.watch(request.request_id().0, caller(request)));
        let work = async move {
            let range = match with_client(&volume, range, &signals).await {
                Ok(range) => range,
                Err(errno) => return reply.error(errno),
            };
            let is_done = match lock_mode(kind) {
                Some(mode) => volume.lock(handle, FileLock { mode, ..range }, action, signals).await,
                None => {
                    let mut unlock = pin!(volume.unlock(handle, range));
                    let unlocked = tokio::select! {
                        biased;
                        unlocked = &mut unlock => unlocked,
                        () = signals.ending_signal(|| volume.outage()) => {
                            reply.error(Errno::EINTR);
                            // Failures are logged.
                            return drop(unlock.await);
                        }
                    };
                    unlocked.map(|()| true)
                }
            };
            match is_done {
                Ok(true) => reply.ok(),
                Ok(false) => reply.error(Errno::EAGAIN),
                Err(error) if error.kind() == ErrorKind::TooLarge => reply.error(Errno::ENOLCK),
                Err(error) => reply.error(logged_errno("lock", &error)),
            }
        };
        self.tasks.spawn_on(work, &self.runtime);
    }

    /// Answers F_GETLK.
    pub fn test_lock(&self, request: &Request, handle: u64, range: FileLock, kind: LockType, reply: ReplyLock) {
        let (volume, signals) = (self.volume.clone(), self.interrupts.watch(request.request_id().0, caller(request)));
        let work = async move {
            let range = match with_client(&volume, range, &signals).await {
                Ok(range) => range,
                Err(errno) => return reply.error(errno),
            };
            let found = match lock_mode(kind) {
                Some(mode) => tokio::select! {
                    biased;
                    found = volume.conflicting_lock(handle, FileLock { mode, ..range }) => found,
                    () = signals.ending_signal(|| volume.outage()) => {
                        return reply.error(Errno::EINTR);
                    }
                },
                None => Ok(None),
            };
            match found {
                Ok(Some(lock)) => {
                    let kind = if lock.mode == LockMode::Shared { LockType::Read } else { LockType::Write };
                    // A process id of another machine has no meaning here.
                    let pid = if lock.owner.client == range.owner.client { lock.pid } else { 0 };
                    reply.locked(lock.start, lock.end, kind, pid);
                }
                Ok(None) => reply.locked(range.start, range.end, LockType::Unlock, 0),
                Err(error) => reply.error(logged_errno("lock", &error)),
            }
        };
        self.tasks.spawn_on(work, &self.runtime);
    }
}
