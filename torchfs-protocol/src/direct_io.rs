//! What access past the page cache needs (O_DIRECT, see open(2)): its alignment, and an [`AlignedBuffer`]. Large buffers
//! are reused, because new pages cost more than the read that fills them.

use bytes::Bytes;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, StatxFlags};
use std::collections::VecDeque;
use std::fs::File;
use std::ops::{Deref, DerefMut, Range};

/// Alignment of the buffers. Files that require more for O_DIRECT use the page cache.
pub const ALIGN_BYTES: usize = 4096;

/// Room after the content. The longest Merkle proof of a part of a shard fits.
const SPARE_BYTES: usize = 1024;

/// Minimum size of reused buffers. The allocator serves smaller ones without page faults.
const POOLED_BYTES_MIN: usize = 64 << 10;

/// Maximum bytes of the idle buffers of this process.
const IDLE_BYTES_MAX: usize = 64 << 20;

static POOL: Mutex<BufferPool> = Mutex::new(BufferPool { idle: VecDeque::new(), idle_bytes: 0 });

/// Returns the alignment that O_DIRECT requires for addresses, offsets and lengths. `None` if the kernel does not
/// report it or the file does not support it.
#[must_use]
pub fn direct_alignment(file: &File) -> Option<usize> {
    let stat = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    let align = stat.stx_dio_mem_align.max(stat.stx_dio_offset_align) as usize;
    let known = StatxFlags::from_bits_retain(stat.stx_mask).contains(StatxFlags::DIOALIGN);
    (known && stat.stx_dio_offset_align > 0 && ALIGN_BYTES.is_multiple_of(align)).then_some(align)
}

/// Bytes that begin at an aligned address, until they are [narrowed](AlignedBuffer::narrow).
pub struct AlignedBuffer {
    memory: Vec<u8>,
    content: Range<usize>,
}

impl AlignedBuffer {
    /// Returns a buffer of `len` bytes. It may hold earlier data, so the caller overwrites all that it uses.
    #[must_use]
    pub fn take(len: usize) -> Self {
        let needed = ALIGN_BYTES + len + SPARE_BYTES;
        let memory = if needed < POOLED_BYTES_MIN {
            vec![0; needed]
        } else {
            let idle = POOL.lock().take(needed);
            idle.unwrap_or_else(|| vec![0; needed.next_multiple_of(POOLED_BYTES_MIN)])
        };
        let start = memory.as_ptr().align_offset(ALIGN_BYTES);
        AlignedBuffer { memory, content: start..start + len }
    }

    /// Keeps only this part of the content.
    pub fn narrow(&mut self, part: Range<usize>) {
        assert!(part.end <= self.content.len(), "a part of the content");
        self.content = self.content.start + part.start..self.content.start + part.end;
    }

    /// Appends at most 1 KiB.
    pub fn append(&mut self, bytes: &[u8]) {
        self.memory[self.content.end..][..bytes.len()].copy_from_slice(bytes);
        self.content.end += bytes.len();
    }

    /// Shares the content. A small part of a buffer is copied, so that it does not keep the rest in memory.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        let is_small_part = self.len() < POOLED_BYTES_MIN.min(self.memory.len() / 2);
        if is_small_part { Bytes::copy_from_slice(&self) } else { Bytes::from_owner(self) }
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.content.clone()]
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.content.clone()]
    }
}

impl AsRef<[u8]> for AlignedBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        if self.memory.len() >= POOLED_BYTES_MIN {
            POOL.lock().release(std::mem::take(&mut self.memory));
        }
    }
}

/// Idle buffers, from the oldest to the newest.
struct BufferPool {
    idle: VecDeque<Vec<u8>>,
    idle_bytes: usize,
}

impl BufferPool {
    /// Returns the newest buffer that is large enough, and less than twice too large.
    fn take(&mut self, len: usize) -> Option<Vec<u8>> {
        let at = self.idle.iter().rposition(|memory| (len..2 * len).contains(&memory.len()))?;
        self.idle.remove(at).inspect(|memory| self.idle_bytes -= memory.len())
    }

    /// The oldest buffers make room, so that the pool follows the sizes in use.
    fn release(&mut self, memory: Vec<u8>) {
        self.idle_bytes += memory.len();
        self.idle.push_back(memory);
        while self.idle_bytes > IDLE_BYTES_MAX {
            self.idle_bytes -= self.idle.pop_front().map_or(0, |oldest| oldest.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_is_bounded_and_follows_the_sizes_in_use() {
        let mut pool = BufferPool { idle: VecDeque::new(), idle_bytes: 0 };
        (0..100).for_each(|_| pool.release(vec![0; 1 << 20]));
        assert_eq!(pool.idle_bytes, IDLE_BYTES_MAX);
        assert!(pool.take(4 << 20).is_none() && pool.take(1 << 19).is_none());
        pool.release(vec![0; 4 << 20]);
        assert!(pool.take(3 << 20).is_some());
        assert_eq!(pool.idle_bytes, IDLE_BYTES_MAX - (4 << 20));
    }
}
