//! [`ShardBuffers`]: memory for sequential writes, in buffers of the size of a shard.
//!
//! A full buffer is sent as a shard without a copy. Buffers are used again, because fresh pages cost more than filling
//! them. All memory is freed when no buffer is in use.

use crate::settings::SHARD_BYTES_MAX;
use parking_lot::Mutex;
use std::sync::Arc;

/// The buffers of a client.
#[derive(Debug, Default)]
pub(super) struct ShardBuffers {
    counts: Mutex<BufferCounts>,
}

#[derive(Debug, Default)]
struct BufferCounts {
    /// Buffers that were taken and not released. Requests may still refer to released ones.
    in_use: usize,
    /// The limit at the latest request.
    buffers_max: usize,
    unused: Vec<Vec<u8>>,
}

/// Room for one shard. It returns to [`ShardBuffers`] when it is dropped.
#[derive(Debug)]
pub(super) struct ShardBuffer {
    pub bytes: Vec<u8>,
    pool: Arc<ShardBuffers>,
}

impl ShardBuffers {
    /// Returns an empty buffer, unless the buffers in use would then have more than `bytes_max` bytes.
    pub fn take(self: &Arc<Self>, bytes_max: u64) -> Option<ShardBuffer> {
        let mut counts = self.counts.lock();
        counts.buffers_max = (bytes_max / SHARD_BYTES_MAX as u64) as usize;
        if counts.in_use >= counts.buffers_max {
            counts.unused.clear();
            return None;
        }
        counts.in_use += 1;
        let bytes = counts.unused.pop().unwrap_or_else(|| Vec::with_capacity(SHARD_BYTES_MAX));
        Some(ShardBuffer { bytes, pool: self.clone() })
    }

    /// The memory of the buffers in use.
    pub fn used_bytes(&self) -> u64 {
        (self.counts.lock().in_use * SHARD_BYTES_MAX) as u64
    }

    /// Ends the use of one buffer, so that another one can be taken.
    pub fn release(&self) {
        let mut counts = self.counts.lock();
        counts.in_use -= 1;
        if counts.in_use == 0 {
            counts.unused.clear();
        }
    }
}

impl AsRef<[u8]> for ShardBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for ShardBuffer {
    fn drop(&mut self) {
        self.bytes.clear();
        let mut counts = self.pool.counts.lock();
        if counts.in_use > 0 && counts.in_use + counts.unused.len() < counts.buffers_max {
            counts.unused.push(std::mem::take(&mut self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_bounded_used_again_and_freed_with_the_last_one() {
        let pool = Arc::new(ShardBuffers::default());
        let take = || pool.take(2 * SHARD_BYTES_MAX as u64);
        let (first, mut second) = (take().expect("first"), take().expect("second"));
        assert!(take().is_none());
        second.bytes.push(1);
        pool.release();
        drop(second);
        assert_eq!(pool.counts.lock().unused.len(), 1);
        let third = take().expect("room again");
        assert!(third.bytes.is_empty() && pool.counts.lock().unused.is_empty());
        for buffer in [first, third] {
            pool.release();
            drop(buffer);
        }
        assert!(pool.counts.lock().unused.is_empty());
    }
}
