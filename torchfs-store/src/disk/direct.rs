//! Writes large shards past the page cache (O_DIRECT, see open(2)).
//!
//! A shard is written once and read later, often after it has left memory. Through the page cache the kernel must find
//! memory and copy the shard into it; that took two thirds of a node's time under `put`. Data from the network lies at
//! any address, and the device requires aligned addresses. So the bytes pass through a small buffer that stays in the
//! processor's cache.

use parking_lot::Mutex;
use rustix::fs::{AtFlags, OFlags, StatxFlags};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Minimum size of shards written past the page cache. Smaller ones cost little and are more likely to be read soon.
pub const DIRECT_BYTES_MIN: usize = 256 * 1024;

/// Bytes per write: large enough for the full rate of a disk, small enough for the processor's cache.
const BUFFER_BYTES: usize = 1024 * 1024;

/// Alignment of the buffers. Files that require more are written through the page cache.
const ALIGN_MAX: usize = 4096;

/// Maximum number of idle buffers kept for later writes.
const IDLE_MAX: usize = 8;

/// Writes past the page cache, with reusable aligned buffers.
#[derive(Debug, Default)]
pub struct DirectWriter(Mutex<Vec<AlignedBuffer>>);

impl DirectWriter {
    /// Writes `parts` in order from the beginning of `file`, as far as that is possible past the page cache. Returns
    /// the number of bytes written: 0 if the file system does not support it or the file is too small.
    ///
    /// # Errors
    /// I/O errors.
    pub fn write(&self, file: &File, parts: [&[u8]; 2]) -> std::io::Result<usize> {
        let total = parts[0].len() + parts[1].len();
        let Some(align) = (total >= DIRECT_BYTES_MIN).then(|| alignment(file)).flatten() else {
            return Ok(0);
        };
        let end = total - total % align;
        let flags = rustix::fs::fcntl_getfl(file)?;
        match rustix::fs::fcntl_setfl(file, flags | OFlags::DIRECT) {
            Err(Errno::INVAL) => return Ok(0),
            set => set?,
        }
        let mut buffer = self.0.lock().pop().unwrap_or_default();
        let mut written = 0;
        while written < end {
            let chunk = buffer.chunk(BUFFER_BYTES.min(end - written));
            fill(chunk, parts, written);
            file.write_all_at(chunk, written as u64)?;
            written += chunk.len();
        }
        let mut idle = self.0.lock();
        if idle.len() < IDLE_MAX {
            idle.push(buffer);
        }
        drop(idle);
        rustix::fs::fcntl_setfl(file, flags)?;
        Ok(written)
    }
}

/// Returns the alignment that direct writes require for addresses, offsets and lengths. `None` if the kernel does not
/// report it or the file does not support direct writes.
fn alignment(file: &File) -> Option<usize> {
    let stat = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    let align = stat.stx_dio_mem_align.max(stat.stx_dio_offset_align) as usize;
    let known = StatxFlags::from_bits_retain(stat.stx_mask).contains(StatxFlags::DIOALIGN);
    (known && stat.stx_dio_offset_align > 0 && align <= ALIGN_MAX && ALIGN_MAX.is_multiple_of(align)).then_some(align)
}

/// Fills `chunk` with the bytes of the concatenated parts from offset `at`.
fn fill(chunk: &mut [u8], parts: [&[u8]; 2], at: usize) {
    let [first, second] = parts;
    let head = &first[at.min(first.len())..];
    let head = &head[..head.len().min(chunk.len())];
    let from = (at + head.len()) - first.len();
    let rest = chunk.len() - head.len();
    chunk[..head.len()].copy_from_slice(head);
    chunk[head.len()..].copy_from_slice(&second[from..from + rest]);
}

/// A buffer that contains a range with an aligned address.
#[derive(Debug)]
struct AlignedBuffer(Vec<u8>);

impl Default for AlignedBuffer {
    fn default() -> Self {
        AlignedBuffer(vec![0; BUFFER_BYTES + ALIGN_MAX])
    }
}

impl AlignedBuffer {
    fn chunk(&mut self, len: usize) -> &mut [u8] {
        let start = self.0.as_ptr().align_offset(ALIGN_MAX);
        &mut self.0[start..start + len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_are_written_in_order() {
        let dir = tempfile::tempdir().expect("temp directory");
        let buffers = DirectWriter::default();
        let noise: Vec<u8> = (0..3_000_000u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for (first, second) in [(512, 4096), (512, 262_144), (512, 1 << 20), (512, 2_100_001), (512, (1 << 20) - 512)] {
            let path = dir.path().join(format!("{second}"));
            let file = File::options().read(true).write(true).create_new(true).open(path).expect("created");
            let parts = [&noise[..first], &noise[first..first + second]];
            let total = first + second;
            let written = buffers.write(&file, parts).expect("written");
            assert!(written <= total && file.metadata().expect("metadata").len() == written as u64);
            if total < DIRECT_BYTES_MIN || alignment(&file).is_none() {
                assert_eq!(written, 0);
            } else {
                assert!(total - written < ALIGN_MAX, "{written} of {total}");
            }
            file.write_all_at(&noise[written..total], written as u64).expect("the rest is written as ever");
            let mut back = vec![0; total];
            file.read_exact_at(&mut back, 0).expect("read");
            assert!(back == noise[..total]);
        }
        assert!(buffers.0.lock().len() <= 1);
    }
}
