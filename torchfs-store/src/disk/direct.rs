//! Access past the page cache (O_DIRECT, see open(2)), and the writes of large shards, which use it.
//!
//! A shard is written once and read later, often after it has left memory. Through the page cache the kernel must find
//! memory and copy the shard into it; that took two thirds of a node's time under `put`. Data from the network lies at
//! any address, and the device requires aligned addresses. So the bytes pass through a small buffer that stays in the
//! CPU's cache.

use rustix::fs::OFlags;
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;
use torchfs_protocol::direct_io::{AlignedBuffer, direct_alignment};

/// Minimum size of writes and reads past the page cache. Smaller ones cost little and are more likely to be read soon.
pub const DIRECT_BYTES_MIN: usize = 256 * 1024;

/// Bytes per write: large enough for the full rate of a disk, small enough for the CPU's cache.
const BUFFER_BYTES: usize = 1024 * 1024;

/// Writes `parts` in order from the beginning of `file`, as far as that is possible past the page cache. Returns the
/// number of bytes written: 0 if the file system does not support it or the file is too small.
pub fn write(file: &File, parts: [&[u8]; 2]) -> std::io::Result<usize> {
    let total = parts[0].len() + parts[1].len();
    if total < DIRECT_BYTES_MIN {
        return Ok(0);
    }
    let written = past_page_cache(file, |align| {
        let end = total - total % align;
        let mut buffer = AlignedBuffer::take(BUFFER_BYTES);
        for at in (0..end).step_by(BUFFER_BYTES) {
            let chunk = &mut buffer[..BUFFER_BYTES.min(end - at)];
            fill(chunk, parts, at);
            file.write_all_at(chunk, at as u64)?;
        }
        Ok(end)
    });
    written?.unwrap_or(Ok(0))
}

/// Runs `access` while the file has O_DIRECT, and passes it the required alignment. Returns `None` without running it if
/// the file system does not support that.
pub fn past_page_cache<T>(file: &File, access: impl FnOnce(usize) -> T) -> std::io::Result<Option<T>> {
    let Some(align) = direct_alignment(file) else { return Ok(None) };
    let flags = rustix::fs::fcntl_getfl(file)?;
    match rustix::fs::fcntl_setfl(file, flags | OFlags::DIRECT) {
        Err(Errno::INVAL) => return Ok(None),
        set => set?,
    }
    let result = access(align);
    rustix::fs::fcntl_setfl(file, flags)?;
    Ok(Some(result))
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

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::direct_io::ALIGN_BYTES;

    #[test]
    fn the_parts_are_written_in_order() {
        let dir = tempfile::tempdir().expect("temp directory");
        let noise: Vec<u8> = (0..3_000_000u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        for (first, second) in [(512, 4096), (512, 262_144), (512, 1 << 20), (512, 2_100_001), (512, (1 << 20) - 512)] {
            let path = dir.path().join(format!("{second}"));
            let file = File::options().read(true).write(true).create_new(true).open(path).expect("created");
            let parts = [&noise[..first], &noise[first..first + second]];
            let total = first + second;
            let written = write(&file, parts).expect("written");
            assert!(written <= total && file.metadata().expect("metadata").len() == written as u64);
            if total < DIRECT_BYTES_MIN || direct_alignment(&file).is_none() {
                assert_eq!(written, 0);
            } else {
                assert!(total - written < ALIGN_BYTES, "{written} of {total}");
            }
            file.write_all_at(&noise[written..total], written as u64).expect("the rest is written as ever");
            let mut back = vec![0; total];
            file.read_exact_at(&mut back, 0).expect("read");
            assert!(back == noise[..total]);
        }
    }
}
