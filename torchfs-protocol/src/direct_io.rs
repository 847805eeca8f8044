//! What access past the page cache needs (O_DIRECT, see open(2)): its alignment, and an [`AlignedBuffer`].

use crate::buffer_pool::{POOLED_BYTES_MIN, PooledBuffer, take_filled};
use bytes::Bytes;
use rustix::fs::{AtFlags, StatxFlags};
use std::fs::File;
use std::ops::{Deref, DerefMut, Range};

/// Alignment of the buffers. Files that require more for O_DIRECT use the page cache.
pub const ALIGN_BYTES: usize = 4096;

/// Room after the content. The longest Merkle proof of a part of a shard fits.
const SPARE_BYTES: usize = 1024;

/// Returns the alignment that O_DIRECT requires for addresses, offsets and lengths. `None` if the kernel does not
/// report it or the file does not support it.
pub fn direct_alignment(file: &File) -> Option<usize> {
    let stat = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    let align = stat.stx_dio_mem_align.max(stat.stx_dio_offset_align) as usize;
    let known = StatxFlags::from_bits_retain(stat.stx_mask).contains(StatxFlags::DIOALIGN);
    (known && stat.stx_dio_offset_align > 0 && ALIGN_BYTES.is_multiple_of(align)).then_some(align)
}

/// Bytes that begin at an aligned address, until they are [narrowed](AlignedBuffer::narrow).
pub struct AlignedBuffer {
    memory: PooledBuffer,
    content: Range<usize>,
}

impl AlignedBuffer {
    /// Returns a buffer of `len` bytes. It may hold earlier data, so the caller overwrites all that it uses.
    pub fn take(len: usize) -> Self {
        let memory = take_filled(ALIGN_BYTES + len + SPARE_BYTES);
        let start = memory.as_ptr().align_offset(ALIGN_BYTES);
        AlignedBuffer { memory: PooledBuffer(memory), content: start..start + len }
    }

    /// Keeps only this part of the content.
    pub fn narrow(&mut self, part: Range<usize>) {
        assert!(part.end <= self.content.len(), "a part of the content");
        self.content = self.content.start + part.start..self.content.start + part.end;
    }

    /// Appends at most 1 KiB.
    pub fn append(&mut self, bytes: &[u8]) {
        self.memory.0[self.content.end..][..bytes.len()].copy_from_slice(bytes);
        self.content.end += bytes.len();
    }

    /// Shares the content. A small part of a buffer is copied, so that it does not keep the rest in memory.
    pub fn into_bytes(self) -> Bytes {
        let is_small_part = self.len() < POOLED_BYTES_MIN.min(self.memory.0.capacity() / 2);
        if is_small_part { Bytes::copy_from_slice(&self) } else { Bytes::from_owner(self) }
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory.0[self.content.clone()]
    }
}

impl DerefMut for AlignedBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory.0[self.content.clone()]
    }
}

impl AsRef<[u8]> for AlignedBuffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
