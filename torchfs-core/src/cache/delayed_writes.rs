//! [`DelayedWrites`]: prefetched content is read from memory first, and written to the disk later.
//!
//! An epoch that is larger than the cache replaces most files soon after their only read. Those are never written. The
//! oldest content is written when the read buffers are full, or when it has been in memory for [`AGE_MAX`].

use super::budget::{BufferBudget, BufferUse};
use super::entry::PendingWrite;
use super::{Cache, Shared};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

/// At most this part of the cache's limit is in memory.
const LIMIT_PART: u64 = 2;

/// How long content stays in memory.
const AGE_MAX: Duration = Duration::from_secs(5);

/// Content in memory, the oldest first.
#[derive(Debug)]
pub(super) struct DelayedWrites {
    queue: Mutex<PendingWrites>,
    bytes_max: u64,
    budget: BufferBudget,
}

#[derive(Debug, Default)]
struct PendingWrites {
    writes: VecDeque<(Instant, PendingWrite)>,
    bytes: u64,
}

impl PendingWrites {
    fn pop(&mut self) -> Option<PendingWrite> {
        let (_, mut write) = self.writes.pop_front()?;
        write.memory = None;
        self.bytes -= write.bytes();
        Some(write)
    }
}

impl DelayedWrites {
    /// For a cache that holds so many bytes.
    pub fn new(limit_bytes: u64, budget: BufferBudget) -> Self {
        DelayedWrites { queue: Mutex::default(), bytes_max: limit_bytes / LIMIT_PART, budget }
    }

    /// Adds content, and returns what must be written now.
    fn push(&self, mut write: PendingWrite) -> Vec<PendingWrite> {
        let (mut queue, mut due, bytes) = (self.queue.lock(), Vec::new(), write.bytes());
        loop {
            let fits = queue.bytes + bytes <= self.bytes_max;
            write.memory = fits.then(|| self.budget.take(bytes, BufferUse::Prefetch)).flatten();
            if write.memory.is_some() {
                queue.bytes += bytes;
                queue.writes.push_back((Instant::now(), write));
                return due;
            }
            let Some(oldest) = queue.pop() else {
                due.push(write);
                return due;
            };
            due.push(oldest);
        }
    }

    /// How far files can be prefetched without a disk. Files that were read stay in the other half until they are the oldest.
    pub fn ahead_bytes_max(&self) -> u64 {
        self.bytes_max.min(self.budget.bytes_max(BufferUse::Prefetch)) / 2
    }

    /// Since when the oldest content is in memory.
    fn oldest(&self) -> Option<Instant> {
        self.queue.lock().writes.front().map(|(since, _)| *since)
    }
}

impl Shared {
    /// Writes content later. `permit` bounds what is being written, and serves for the older content that frees space.
    pub(super) fn write_later(self: &Arc<Self>, write: PendingWrite, permit: Option<OwnedSemaphorePermit>) {
        let (due, permit) = (self.delayed_writes.push(write), Arc::new(permit));
        due.into_iter().for_each(|write| write.start(self, permit.clone()));
    }
}

impl Cache {
    /// When the oldest content must be written. A disk that is set aside would only lose it.
    pub(super) fn write_due_at(&self) -> Option<Instant> {
        self.shared.delayed_writes.oldest().filter(|_| !self.disk_health().is_set_aside()).map(|since| since + AGE_MAX)
    }

    /// Writes the content that must be written by now.
    pub async fn write_due(&self) {
        let now = Instant::now();
        while self.write_due_at().is_some_and(|due| due <= now) {
            self.write_oldest().await;
        }
    }

    /// Writes all content that is in memory, and returns when all that readers have is on the disk, or is not kept.
    pub(crate) async fn settle(&self) {
        while self.shared.delayed_writes.oldest().is_some() {
            self.write_oldest().await;
        }
        drop(self.shared.write_permit(super::UNWRITTEN_UNITS_MAX * super::CHUNK_BYTES as usize).await);
    }

    async fn write_oldest(&self) {
        let Some(write) = self.shared.delayed_writes.queue.lock().pop() else { return };
        let permit = self.shared.write_permit(write.bytes() as usize).await;
        write.start(&self.shared, permit);
    }
}
