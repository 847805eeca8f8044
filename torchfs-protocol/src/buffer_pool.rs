//! The one pool of large buffers in a process: for sockets, shards, parity and direct I/O.
//!
//! A new buffer of 1 MiB costs 256 page faults, which is more than filling it. A shared buffer returns to the pool when its
//! last slice is dropped. The size of the pool is bounded.

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use std::borrow::Borrow;
use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};

/// The unit of pooled buffers. The allocator serves smaller ones without page faults.
pub(crate) const POOLED_BYTES_MIN: usize = 64 << 10;

/// The lengths of content that [`fill`] takes from the pool. Rounding wastes at most an eighth of the shortest. Longer content
/// than a stripe would displace the buffers of shards.
const FILLED_BYTES: RangeInclusive<usize> = 8 * POOLED_BYTES_MIN..=16 << 20;

static POOL: Mutex<BufferPool> = Mutex::new(BufferPool::new());

struct BufferPool {
    /// From the oldest to the newest.
    idle: VecDeque<Vec<u8>>,
    idle_bytes: usize,
    idle_bytes_max: usize,
    /// Whether a client has set that limit.
    has_budget: bool,
}

impl BufferPool {
    const fn new() -> Self {
        BufferPool { idle: VecDeque::new(), idle_bytes: 0, idle_bytes_max: 64 << 20, has_budget: false }
    }

    fn limit(&mut self, bytes: usize) {
        self.idle_bytes_max = if self.has_budget { self.idle_bytes_max.min(bytes) } else { bytes };
        self.has_budget = true;
    }

    /// Returns the newest buffer with one of these capacities.
    fn take(&mut self, capacities: Range<usize>) -> Option<Vec<u8>> {
        let at = self.idle.iter().rposition(|buffer| capacities.contains(&buffer.capacity()))?;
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

/// Limits the bytes of unused buffers that this process keeps. Of several calls, the lowest counts.
pub fn limit_receive_buffers(bytes: usize) {
    POOL.lock().limit(bytes);
}

fn take_idle(bytes: usize) -> Option<Vec<u8>> {
    if bytes < POOLED_BYTES_MIN { None } else { POOL.lock().take(bytes..2 * bytes) }
}

fn capacity_for(bytes: usize) -> usize {
    if bytes < POOLED_BYTES_MIN { bytes } else { bytes.next_multiple_of(POOLED_BYTES_MIN) }
}

/// Returns an empty buffer for at least `bytes`.
pub fn take(bytes: usize) -> Vec<u8> {
    let mut buffer = take_idle(bytes).unwrap_or_else(|| Vec::with_capacity(capacity_for(bytes)));
    buffer.clear();
    buffer
}

/// Returns a buffer of `len` zeros.
pub fn take_zeroed(len: usize) -> Vec<u8> {
    padded(take(len), len)
}

/// Returns a buffer of at least `len` bytes, which may be earlier data.
pub(crate) fn take_filled(len: usize) -> Vec<u8> {
    take_idle(len).map_or_else(|| vec![0; capacity_for(len)], |buffer| padded(buffer, len))
}

/// Returns `len` bytes in a buffer of about that size. `write` must overwrite all of them, because they may be earlier data.
pub fn fill<E>(len: usize, write: impl FnOnce(&mut [u8]) -> Result<(), E>) -> Result<Bytes, E> {
    if !FILLED_BYTES.contains(&len) {
        let mut buffer = vec![0; len];
        write(&mut buffer)?;
        return Ok(buffer.into());
    }
    let idle = POOL.lock().take(len..len + len / 4);
    let mut buffer = PooledBuffer(idle.map_or_else(|| vec![0; capacity_for(len)], |idle| padded(idle, len)));
    write(&mut buffer.0[..len])?;
    Ok(Bytes::from_owner(buffer).slice(..len))
}

/// Copies pieces into one buffer, which keeps none of theirs in memory.
pub fn concat(pieces: &[impl Borrow<[u8]>]) -> Bytes {
    let len = pieces.iter().map(|piece| piece.borrow().len()).sum();
    if !FILLED_BYTES.contains(&len) {
        return pieces.concat().into();
    }
    let Ok(joined) = fill::<!>(len, |mut rest| {
        pieces.iter().for_each(|piece| rest.put_slice(piece.borrow()));
        Ok(())
    });
    joined
}

/// As [`concat()`], but a single piece is not copied.
pub fn join(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() == 1 { pieces.swap_remove(0) } else { concat(&pieces) }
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
        assert!(pool.take(4 << 20..8 << 20).is_none() && pool.take(1 << 19..1 << 20).is_none());
        pool.release(vec![0; 4 << 20]);
        assert!(pool.take(3 << 20..6 << 20).is_some());
        assert_eq!(pool.idle_bytes, pool.idle_bytes_max - (4 << 20));
    }

    #[test]
    fn the_first_budget_may_raise_the_limit_and_later_ones_only_lower_it() {
        let mut pool = BufferPool::new();
        for (budget, limit) in [(1 << 30, 1 << 30), (4 << 20, 4 << 20), (64 << 20, 4 << 20)] {
            pool.limit(budget);
            assert_eq!(pool.idle_bytes_max, limit);
        }
    }

    #[test]
    fn joined_pieces_have_no_bytes_of_earlier_buffers() {
        use rand::{RngExt, SeedableRng};
        let mut random = rand::rngs::StdRng::seed_from_u64(1);
        for count in (0..8).cycle().take(200) {
            let pieces: Vec<Vec<u8>> =
                (0..count).map(|_| vec![random.random(); random.random_range(0..400_000)]).collect();
            assert!(concat(&pieces) == pieces.concat());
        }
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
