//! [`SequentialWrites`]: places the sequential writes of one file in memory, so that each block becomes one shard.

use super::staging::{Block, Staging};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::Notify;

/// A part of a block that is reserved for a write.
#[derive(Clone, Debug)]
pub(in crate::client) struct BlockPart {
    pub block: Arc<Block>,
    pub range: Range<usize>,
}

/// The state of the sequential writes to a file.
#[derive(Debug, Default)]
pub(in crate::client) struct SequentialWrites {
    /// The end of the latest write.
    pub end: u64,
    /// The part that was reserved last. The next one follows it.
    last: Option<BlockPart>,
    pub uploads: Arc<MemoryUploads>,
}

impl SequentialWrites {
    /// Whether the file has a block for sequential writes.
    pub fn has_block(&self) -> bool {
        self.last.is_some()
    }

    /// Lets go of the block that is being filled.
    pub fn release_block(&mut self) {
        self.last = None;
    }

    /// Reserves memory for all of `len` bytes, or for none. They follow `run_bytes` bytes with which a stripe begins.
    pub fn reserve(&mut self, staging: &Arc<Staging>, run_bytes: u64, len: usize) -> Option<Vec<BlockPart>> {
        let (mut parts, mut reserved) = (Vec::<BlockPart>::new(), 0);
        while reserved < len {
            let (block, at) = match parts.last().or(self.last.as_ref()) {
                Some(last) if last.range.end < last.block.len() => (last.block.clone(), last.range.end),
                _ => (staging.shard_block(run_bytes + reserved as u64)?, 0),
            };
            let range = at..block.len().min(at + len - reserved);
            reserved += range.len();
            parts.push(BlockPart { block, range });
        }
        self.last = parts.last().cloned();
        Some(parts)
    }
}

/// The running uploads of a file whose whole stripe is in memory. A writer that lacks memory waits for them.
#[derive(Debug, Default)]
pub(in crate::client) struct MemoryUploads {
    running: AtomicUsize,
    ended: Notify,
}

/// Counts as a running upload until it is dropped.
pub(in crate::client) struct MemoryUpload(Arc<MemoryUploads>);

impl MemoryUploads {
    pub fn begin(self: &Arc<Self>) -> MemoryUpload {
        self.running.fetch_add(1, Ordering::SeqCst);
        MemoryUpload(self.clone())
    }

    /// Calls `reserve` until it succeeds, again after each upload. Returns `None` if it fails while no upload runs.
    /// Uploads have their own deadlines.
    pub async fn wait_for<T>(&self, mut reserve: impl FnMut() -> Option<T>) -> Option<T> {
        loop {
            let ended = self.ended.notified();
            let is_running = self.running.load(Ordering::SeqCst) > 0;
            match reserve() {
                None if is_running => ended.await,
                reserved => return reserved,
            }
        }
    }
}

impl Drop for MemoryUpload {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::SeqCst);
        self.0.ended.notify_waiters();
    }
}
