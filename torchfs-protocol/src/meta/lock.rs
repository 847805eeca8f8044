//! [`FileLocks`]: the byte-range locks of one file, by the rules of fcntl(2).
//!
//! Pure. Metadata nodes and the memory store use it, and a mount keeps a copy of its programs' locks.

use crate::error::{Error, ErrorKind, Result};
use crate::ids::ClientId;
use serde::{Deserialize, Serialize};

/// Maximum number of locked ranges of one file.
const HELD_MAX: usize = 4096;

/// Maximum number of requests that wait for one file. Further ones are refused and repeated by their clients.
const QUEUE_MAX: usize = 256;

/// Maximum number of clients per file that are recorded as having lost a lock.
const LOST_MAX: usize = 64;

/// The last byte that a lock can cover. A lock "to the end of the file" ends here.
pub const LOCK_END_MAX: u64 = i64::MAX as u64;

/// A process (fcntl) or an open file description (flock) on one client. Locks of one owner never conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockOwner {
    /// The client.
    pub client: ClientId,
    /// The number that the client gives the owner.
    pub number: u64,
}

/// Whether other owners may lock the same bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockMode {
    /// Other owners may hold shared locks.
    Shared,
    /// No other owner may hold a lock.
    Exclusive,
}

/// A lock on a range of bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileLock {
    /// The owner.
    pub owner: LockOwner,
    /// The process that asked for it, for F_GETLK.
    pub pid: u32,
    /// Shared or exclusive.
    pub mode: LockMode,
    /// The first byte.
    pub start: u64,
    /// The last byte, at most [`LOCK_END_MAX`].
    pub end: u64,
}

impl FileLock {
    /// Removes the id of the lock's client, unless that is `client`. Requests in the name of a client need only its id.
    pub fn for_client(mut self, client: ClientId) -> Self {
        if self.owner.client != client {
            self.owner.client = ClientId(0);
        }
        self
    }
}

/// An action on a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LockAction {
    /// Take it, unless another lock conflicts.
    Try,
    /// Take it, or wait for it. The owner repeats the request to find out whether it has the lock.
    Queue,
    /// Stop waiting. The owner may have the lock already.
    Cancel,
    /// Release the range. The mode does not matter.
    Release,
    /// The client has closed the file. Release all locks and requests of its owners, and forget that it lost a lock.
    Close,
}

/// All locks of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileLocks {
    /// Sorted by owner and start. The ranges of one owner do not overlap. Adjacent ranges have different modes.
    pub held: Vec<FileLock>,
    /// Waiting requests, the oldest first.
    pub queue: Vec<FileLock>,
    /// Clients that lost a lock because they were silent, and have not closed the file since. They may not change the
    /// file.
    pub lost: Vec<ClientId>,
}

impl FileLock {
    /// Whether the two locks share a byte.
    pub fn overlaps(&self, other: &FileLock) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    fn conflicts(&self, other: &FileLock) -> bool {
        let are_shared = self.mode == LockMode::Shared && other.mode == LockMode::Shared;
        self.owner != other.owner && !are_shared && self.overlaps(other)
    }

    fn check(&self) -> Result<()> {
        if self.start <= self.end && self.end <= LOCK_END_MAX {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InvalidInput, format!("bytes {} to {} cannot be locked", self.start, self.end)))
    }
}

impl FileLocks {
    /// Executes a request. Returns the conflicting lock, or `None` if the request succeeded.
    /// Fails with `InvalidInput` for an impossible range, `TooLarge` if the file has too many locks, or `LockLost`.
    /// Nothing changes then.
    pub fn apply(&mut self, action: LockAction, lock: FileLock) -> Result<Option<FileLock>> {
        lock.check()?;
        if action == LockAction::Close {
            self.remove_client(lock.owner.client);
            return Ok(None);
        }
        self.check_client(lock.owner.client)?;
        match action {
            LockAction::Release => self.replace(&lock, None)?,
            LockAction::Cancel => {
                self.queue.retain(|queued| *queued != lock);
                let is_held = self.held.iter().any(|held| {
                    (held.owner, held.mode) == (lock.owner, lock.mode)
                        && held.start <= lock.start
                        && lock.end <= held.end
                });
                return Ok((!is_held).then(|| self.conflict(&lock).unwrap_or(lock)));
            }
            LockAction::Try | LockAction::Queue | LockAction::Close => {
                if let Some(conflict) = self.conflict(&lock) {
                    let may_wait = action == LockAction::Queue && self.queue.len() < QUEUE_MAX;
                    if may_wait && !self.queue.contains(&lock) {
                        self.queue.push(lock);
                    }
                    return Ok(Some(conflict));
                }
                self.replace(&lock, Some(lock))?;
                self.queue.retain(|queued| *queued != lock);
            }
        }
        self.grant_queued();
        Ok(None)
    }

    /// Returns a conflicting lock of another owner.
    pub fn conflict(&self, lock: &FileLock) -> Option<FileLock> {
        self.held.iter().find(|held| held.conflicts(lock)).copied()
    }

    /// Refuses a client that has lost a lock of this file.
    pub fn check_client(&self, client: ClientId) -> Result<()> {
        if self.lost.contains(&client) {
            let message = "a lock on this file was lost because metadata lost contact with this client: close the file";
            return Err(Error::new(ErrorKind::LockLost, message));
        }
        Ok(())
    }

    /// Whether a client has a lock or waits for one.
    pub fn involves(&self, client: ClientId) -> bool {
        self.held.iter().chain(&self.queue).any(|lock| lock.owner.client == client)
    }

    /// Removes all locks of a client that was silent for too long.
    pub fn expire(&mut self, client: ClientId) {
        if !self.involves(client) {
            return;
        }
        let has_lost = self.held.iter().any(|held| held.owner.client == client);
        self.remove_client(client);
        if has_lost {
            self.lost.push(client);
            let surplus = self.lost.len().saturating_sub(LOST_MAX);
            self.lost.drain(..surplus);
        }
    }

    fn remove_client(&mut self, client: ClientId) {
        self.held.retain(|held| held.owner.client != client);
        self.queue.retain(|queued| queued.owner.client != client);
        self.lost.retain(|lost| *lost != client);
        self.grant_queued();
    }

    /// Grants free locks to waiting requests, the oldest first.
    fn grant_queued(&mut self) {
        for lock in std::mem::take(&mut self.queue) {
            if self.conflict(&lock).is_some() || self.replace(&lock, Some(lock)).is_err() {
                self.queue.push(lock);
            }
        }
    }

    /// Clears the range for its owner and sets `new` there. Ignores the locks of other owners.
    /// Fails with `TooLarge` if the file would have too many ranges.
    pub fn replace(&mut self, range: &FileLock, new: Option<FileLock>) -> Result<()> {
        let mut held = Vec::with_capacity(self.held.len() + 2);
        let mut new = new;
        for lock in &self.held {
            if lock.owner != range.owner {
                held.push(*lock);
                continue;
            }
            let before = FileLock { end: lock.end.min(range.start.wrapping_sub(1)), ..*lock };
            let after = FileLock { start: lock.start.max(range.end + 1), ..*lock };
            let parts = [(lock.start < range.start).then_some(before), (lock.end > range.end).then_some(after)];
            for part in parts.into_iter().flatten() {
                match &mut new {
                    // Adjacent ranges with the same mode are merged.
                    Some(new) if new.mode == part.mode && part.end + 1 == new.start => new.start = part.start,
                    Some(new) if new.mode == part.mode && new.end + 1 == part.start => new.end = part.end,
                    _ => held.push(part),
                }
            }
        }
        if let Some(new) = new {
            let place = |lock: &FileLock| (lock.owner, lock.start);
            held.insert(held.partition_point(|lock| place(lock) < place(&new)), new);
        }
        if held.len() > HELD_MAX && held.len() > self.held.len() {
            let message = format!("a file has at most {HELD_MAX} locked ranges");
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        self.held = held;
        Ok(())
    }
}

#[cfg(test)]
#[path = "lock_test.rs"]
mod lock_test;
