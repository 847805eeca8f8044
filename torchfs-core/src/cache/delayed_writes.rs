//! [`DelayedWrites`]: prefetched content waits in memory for its reader, and is written to the disk later.
//!
//! An epoch that is larger than the cache replaces most small files soon after their only read. Those are never written.
//! If the disk is behind, content that was read is dropped. Unread content is not: it pauses the prefetcher instead.

use super::budget::{BufferBudget, BufferUse, MemoryPermit};
use super::entry::PendingWrite;
use super::{Cache, Shared};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedRwLockReadGuard, RwLock};
use tokio::time::Instant;

/// Small files are written when they take more than this part of the cache's limit.
const LIMIT_PART: u64 = 2;

/// Prefetched content takes this part of the read buffers. The rest is for readahead and the write backlog.
const BUFFERS_PART: u64 = 2;

/// How long content stays in memory.
const AGE_MAX: Duration = Duration::from_secs(5);

/// How long an unread part of a large file stays when memory is full. A fast reader must not get it from the disk.
const UNREAD_AGE_MIN: Duration = Duration::from_secs(1);

/// How often a paused prefetch looks for memory.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Prefetched content in memory.
#[derive(Debug)]
pub(super) struct DelayedWrites {
    /// It is locked before the index.
    queue: Mutex<PendingWrites>,
    limit_bytes: u64,
    budget: BufferBudget,
    /// Counts parts that are requested, and not in the queue yet.
    expected: BufferBudget,
    /// Counts content that has found the read buffers full. It takes the memory of further prefetches, which pause.
    overflow: BufferBudget,
    is_paused: AtomicBool,
    /// Each part holds it for reading, from its delivery until it is in the queue.
    handover: Arc<RwLock<()>>,
}

/// The oldest content is first in each list.
#[derive(Debug, Default)]
struct PendingWrites {
    small_files: VecDeque<DelayedWrite>,
    large_parts: VecDeque<DelayedWrite>,
    bytes: u64,
    /// Whether a write is due, and has found the backlog full.
    is_disk_behind: bool,
}

#[derive(Debug)]
struct DelayedWrite {
    write: PendingWrite,
    arrived: Instant,
    due: Instant,
    memory: MemoryPermit,
}

impl DelayedWrites {
    /// For a cache that holds so many bytes.
    pub fn new(limit_bytes: u64, budget: BufferBudget) -> Self {
        DelayedWrites {
            queue: Mutex::default(),
            limit_bytes,
            budget,
            expected: BufferBudget::new(0),
            overflow: BufferBudget::new(0),
            is_paused: AtomicBool::new(false),
            handover: Arc::default(),
        }
    }

    /// Counts bytes that will arrive.
    pub fn expect(&self, bytes: u64) -> MemoryPermit {
        self.expected.overdraw(bytes)
    }

    /// Makes [`Cache::settle`] wait until the result is dropped.
    pub async fn begin_handover(&self) -> OwnedRwLockReadGuard<()> {
        self.handover.clone().read_owned().await
    }

    /// Counts announced bytes that have arrived.
    pub fn take_memory(&self, bytes: u64) -> MemoryPermit {
        self.budget.take(bytes, BufferUse::Prefetch).unwrap_or_else(|| self.overflow.overdraw(bytes))
    }

    /// Whether more may be prefetched.
    pub fn has_room(&self) -> bool {
        !self.exceeds(self.queue.lock().bytes, self.bytes_max())
    }

    /// Returns whether the prefetcher must pause. [`Cache::wait_for_work`] then returns for its next attempt.
    pub fn pause_if_full(&self) -> bool {
        let is_full = !self.has_room();
        self.is_paused.store(is_full, Ordering::Relaxed);
        is_full
    }

    /// How far files can be prefetched without a disk. Files that were read stay in the other half until they are the oldest.
    pub fn ahead_bytes_max(&self) -> u64 {
        self.bytes_max().min(self.limit_bytes / LIMIT_PART) / 2
    }

    fn bytes_max(&self) -> u64 {
        self.budget.bytes_max(BufferUse::Prefetch) / BUFFERS_PART
    }

    /// Writes begin a little before prefetches pause.
    fn is_nearly_full(&self, queued_bytes: u64) -> bool {
        self.exceeds(queued_bytes, self.bytes_max() / 8 * 7)
    }

    fn exceeds(&self, queued_bytes: u64, bytes_max: u64) -> bool {
        let free_bytes = self.budget.bytes_max(BufferUse::Prefetch).saturating_sub(self.budget.used_bytes());
        queued_bytes + self.expected.used_bytes() > bytes_max || self.overflow.used_bytes() > free_bytes
    }
}

impl PendingWrites {
    fn next_due(&self) -> Option<Instant> {
        self.small_files.front().into_iter().chain(&self.large_parts).map(|delayed| delayed.due).min()
    }
}

impl Shared {
    /// Keeps prefetched content in memory until its write is due.
    pub(super) fn write_later(self: &Arc<Self>, write: PendingWrite) {
        let arrived = Instant::now();
        // Other processes copy files from the disk.
        let due = if self.peers.are_present() { arrived } else { arrived + AGE_MAX };
        let memory = self.delayed_writes.take_memory(write.bytes());

        let queue = &mut *self.delayed_writes.queue.lock();
        let was_empty = queue.bytes == 0;
        let was_behind = queue.is_disk_behind;
        queue.bytes += write.bytes();
        let list = if write.is_of_large_file() { &mut queue.large_parts } else { &mut queue.small_files };
        list.push_back(DelayedWrite { write, arrived, due, memory });
        self.start_writes(queue);
        if (was_empty && queue.bytes > 0) || (queue.is_disk_behind && !was_behind) {
            self.work.notify_one();
        }
    }

    /// Waits until what has arrived of groups is on the disk, or is not kept.
    pub(super) async fn settle_groups(&self) {
        // A closed tracker still counts new writes.
        self.group_writes.close();
        self.disk.health.unless_hanging(self.group_writes.wait()).await.ok();
    }

    /// Frees memory for further prefetches, without waiting for the disk.
    pub(super) fn start_due_writes(self: &Arc<Self>) {
        let queue = &mut *self.delayed_writes.queue.lock();
        self.start_writes(queue);
        if queue.is_disk_behind && self.delayed_writes.exceeds(queue.bytes, self.delayed_writes.bytes_max()) {
            self.drop_read_content(queue);
        }
    }

    fn start_writes(self: &Arc<Self>, queue: &mut PendingWrites) {
        let writes = &self.delayed_writes;
        let now = Instant::now();
        // A disk that is disabled would only lose the content, and so might a machine cache.
        let is_old = |delayed: &DelayedWrite| match self.store.has_other_writers() {
            true => delayed.write.is_read(),
            false => delayed.due <= now && !self.disk.health.is_disabled(),
        };
        queue.is_disk_behind = false;

        while let Some(delayed) = queue.small_files.pop_front() {
            let is_full = writes.is_nearly_full(queue.bytes) || queue.bytes > writes.limit_bytes / LIMIT_PART;
            let left = if is_full || is_old(&delayed) { self.try_write(queue, delayed) } else { Some(delayed) };
            if let Some(delayed) = left {
                queue.small_files.push_front(delayed);
                break;
            }
        }
        for delayed in std::mem::take(&mut queue.large_parts) {
            let is_far_ahead = delayed.arrived + UNREAD_AGE_MIN <= now || delayed.write.continues_unopened_file();
            let must_leave = is_far_ahead && writes.is_nearly_full(queue.bytes);
            let is_due = must_leave || is_old(&delayed) || delayed.write.is_read();
            let left = if is_due { self.try_write(queue, delayed) } else { Some(delayed) };
            queue.large_parts.extend(left);
        }
    }

    /// Starts a write, or returns it if the backlog is full.
    fn try_write(self: &Arc<Self>, queue: &mut PendingWrites, delayed: DelayedWrite) -> Option<DelayedWrite> {
        let bytes = delayed.write.bytes();
        if let Some(permit) = self.try_write_permit(bytes) {
            delayed.write.start(self, permit);
        } else if delayed.write.is_evicted(self) {
            drop(delayed);
        } else if let Some(place) = self.buffers.join_backlog(bytes) {
            delayed.write.start_in_turn(self, [place, delayed.memory]);
        } else {
            queue.is_disk_behind = true;
            return Some(delayed);
        }
        queue.bytes -= bytes;
        None
    }

    /// Drops a quarter of the queue if readers have used up half of it. Until then, the disk may catch up.
    fn drop_read_content(self: &Arc<Self>, queue: &mut PendingWrites) {
        let all = queue.small_files.iter().chain(&queue.large_parts).map(|delayed| &delayed.write);
        let read_bytes: u64 = all.filter(|write| write.is_read()).map(PendingWrite::bytes).sum();
        if read_bytes < queue.bytes / 2 {
            return;
        }
        let kept_bytes = queue.bytes / 4 * 3;
        for list in [&mut queue.large_parts, &mut queue.small_files] {
            for delayed in std::mem::take(list) {
                if queue.bytes > kept_bytes && delayed.write.is_read() && !self.must_store(delayed.write.key()) {
                    queue.bytes -= delayed.write.bytes();
                    delayed.write.discard(self);
                } else {
                    list.push_back(delayed);
                }
            }
        }
    }
}

impl Cache {
    /// When [`Cache::write_due`] has work, or a paused prefetcher tries again.
    pub(super) fn write_due_at(&self) -> Option<Instant> {
        let writes = &self.shared.delayed_writes;
        let queue = writes.queue.lock();
        if queue.is_disk_behind || writes.is_paused.load(Ordering::Relaxed) {
            return Some(Instant::now() + RETRY_INTERVAL);
        }
        queue.next_due().filter(|_| !self.shared.prefetches_into_memory())
    }

    /// Starts to write the content that must be written by now. It does not wait for the disk.
    pub async fn write_due(&self) {
        self.shared.start_due_writes();
    }

    /// Writes all content that is in memory, and returns when all that readers have is on the disk, or is not kept.
    pub(crate) async fn settle(&self) {
        drop(self.shared.delayed_writes.handover.write().await);
        {
            let mut queue = self.shared.delayed_writes.queue.lock();
            let PendingWrites { small_files, large_parts, .. } = std::mem::take(&mut *queue);
            for delayed in small_files.into_iter().chain(large_parts) {
                delayed.write.start_in_turn(&self.shared, delayed.memory);
            }
        }
        drop(self.shared.write_permit(super::UNWRITTEN_UNITS_MAX * super::CHUNK_BYTES as usize).await);
        self.shared.settle_groups().await;
    }
}
