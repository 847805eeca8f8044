//! The one pool of large buffers in a process: for sockets, shards, parity and direct I/O.
//!
//! A new buffer of 1 MiB costs 256 page faults, which is more than filling it. A shared buffer returns to the pool when its
//! last slice is dropped. The size of the pool is bounded.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// The unit of pooled buffers. The allocator serves smaller ones without page faults.
pub(crate) const POOLED_BYTES_MIN: usize = 64 << 10;

static POOL: Mutex<BufferPool> = Mutex::new(BufferPool::new());

struct BufferPool {
    /// From the oldest to the newest.
    idle: VecDeque<Vec<u8>>,
    idle_bytes: usize,
    idle_bytes_max: usize,
}

impl BufferPool {
    const fn new() -> Self {
        BufferPool { idle: VecDeque::new(), idle_bytes: 0, idle_bytes_max: 64 << 20 }
    }

    /// Returns the newest buffer that is large enough, and less than twice too large.
    fn take(&mut self, capacity: usize) -> Option<Vec<u8>> {
        let at = self.idle.iter().rposition(|buffer| (capacity..2 * capacity).contains(&buffer.capacity()))?;
        self.idle.remove(at).inspect(|buffer| self.idle_bytes -= buffer.capacity())
    }

    /// The oldest buffers make room, so that the pool follows the sizes in use. The caller frees them without the lock.
    fn release(&mut self, buffer: Vec<u8>) -> Vec<Vec<u8>> {
        if buffer.capacity() > self.idle_bytes_max {
            return vec![buffer];
        }
        self.idle_bytes += buffer.capacity();
        self.idle.push_back(buffer);
        let mut evicted = Vec::new();
        while self.idle_bytes > self.idle_bytes_max {
            evicted.extend(self.idle.pop_front().inspect(|oldest| self.idle_bytes -= oldest.capacity()));
        }
        evicted
    }
}

/// Lowers the bytes of unused buffers that this process keeps.
#[doc(hidden)]
pub fn limit_receive_buffers(bytes: usize) {
    let mut pool = POOL.lock();
    pool.idle_bytes_max = pool.idle_bytes_max.min(bytes);
}

fn take_idle(bytes: usize) -> Option<Vec<u8>> {
    if bytes < POOLED_BYTES_MIN { None } else { POOL.lock().take(bytes) }
}

fn capacity_for(bytes: usize) -> usize {
    if bytes < POOLED_BYTES_MIN { bytes } else { bytes.next_multiple_of(POOLED_BYTES_MIN) }
}

/// Returns an empty buffer for at least `bytes`.
#[must_use]
pub fn take(bytes: usize) -> Vec<u8> {
    let mut buffer = take_idle(bytes).unwrap_or_else(|| Vec::with_capacity(capacity_for(bytes)));
    buffer.clear();
    buffer
}

/// Returns a buffer of `len` zeros.
#[must_use]
pub fn take_zeroed(len: usize) -> Vec<u8> {
    padded(take(len), len)
}

/// Returns a buffer of at least `len` bytes, which may be earlier data.
pub(crate) fn take_filled(len: usize) -> Vec<u8> {
    take_idle(len).map_or_else(|| vec![0; capacity_for(len)], |buffer| padded(buffer, len))
}

/// `Vec::resize` writes single bytes unless it is optimised.
fn padded(mut buffer: Vec<u8>, len: usize) -> Vec<u8> {
    static ZEROS: [u8; 16 << 10] = [0; 16 << 10];
    while buffer.len() < len {
        buffer.extend_from_slice(&ZEROS[..ZEROS.len().min(len - buffer.len())]);
    }
    buffer
}

/// Returns a buffer to the pool.
pub fn release(buffer: Vec<u8>) {
    if buffer.capacity() >= POOLED_BYTES_MIN {
        let evicted = POOL.lock().release(buffer);
        drop(evicted);
    }
}

/// Shares the content of a buffer.
#[must_use]
pub fn share(buffer: Vec<u8>) -> Bytes {
    if buffer.capacity() < POOLED_BYTES_MIN { buffer.into() } else { Bytes::from_owner(PooledBuffer(buffer)) }
}

/// A buffer that returns to the pool when it is dropped.
#[derive(Debug)]
pub struct PooledBuffer(pub Vec<u8>);

impl AsRef<[u8]> for PooledBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        release(std::mem::take(&mut self.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_is_bounded_and_follows_the_sizes_in_use() {
        let mut pool = BufferPool::new();
        (0..100).for_each(|_| drop(pool.release(vec![0; 1 << 20])));
        assert_eq!(pool.idle_bytes, pool.idle_bytes_max);
        assert!(pool.take(4 << 20).is_none() && pool.take(1 << 19).is_none());
        pool.release(vec![0; 4 << 20]);
        assert!(pool.take(3 << 20).is_some());
        assert_eq!(pool.idle_bytes, pool.idle_bytes_max - (4 << 20));
    }

    #[test]
    fn a_buffer_is_reused_after_its_last_slice_and_without_its_content() {
        const LEN: usize = 20 << 20;
        let slice = share(vec![7; LEN]).slice(..2);
        let (address, other) = (slice.as_ptr(), take_zeroed(LEN));
        assert_eq!(slice[..], [7, 7]);
        drop(slice);
        let reused = take_zeroed(LEN);
        assert!(reused.as_ptr() == address && reused == other);
    }
}
