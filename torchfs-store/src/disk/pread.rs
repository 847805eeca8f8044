//! Opens files and reads exact ranges of them: only from the page cache, through it, or past it.

use super::direct;
use nix::sys::resource::{UsageWho, getrusage};
use rustix::fs::{Advice, CWD, Mode, OFlags, ResolveFlags};
use rustix::io::{Errno, ReadWriteFlags};
use std::fs::File;
use std::io::IoSliceMut;
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use torchfs_core::{Error, ErrorKind, IoContext, Result};
use torchfs_protocol::direct_io::{ALIGN_BYTES, AlignedBuffer};

/// Marks lie at multiples of this, so that reads of about the same range agree on them.
const MARK_SPACING: usize = direct::DIRECT_BYTES_MIN / 2;

/// How a read uses the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskAccess {
    /// Fails instead of waiting for the disk. It also fails if the kernel, the file system or a seccomp profile lacks such
    /// reads. So its errors mean nothing, and the caller repeats the read in another mode.
    NoWait,
    /// Waits for the disk, and fills the page cache.
    Buffered,
    /// Reads data past the page cache, if the file system supports that.
    Direct,
}

/// Opens a file for reading.
pub fn open(path: &Path, mode: DiskAccess) -> Result<File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    let opened = match mode {
        DiskAccess::NoWait => rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::CACHED),
        DiskAccess::Buffered | DiskAccess::Direct => rustix::fs::openat(CWD, path, flags, Mode::empty()),
    };
    opened.map(File::from).io(|| "open")
}

/// Makes the kernel read only the requested pages of this open file.
pub fn disable_readahead(file: &File) {
    // Advice changes no result, and a file system may refuse it.
    let _ = rustix::fs::fadvise(file, 0, None, Advice::Random);
}

/// Makes the kernel begin to read a range into the page cache.
pub fn prefetch(file: &File, range: Range<usize>) {
    let _ = rustix::fs::fadvise(file, range.start as u64, NonZeroU64::new(range.len() as u64), Advice::WillNeed);
}

/// Chooses whether a read bypasses the page cache. New pages would take much of a node's CPU time, and help only a
/// range that is read again while the kernel still has them.
///
/// So a large read leaves one page of its range in the page cache, as a mark. A read that finds the mark fills in the
/// others. This serves a crowd and a dataset that fits in memory, and lets streams pass.
pub fn access_for(file: &File, range: Range<usize>) -> DiskAccess {
    if range.len() < direct::DIRECT_BYTES_MIN {
        return DiskAccess::Buffered;
    }
    // Not the first page, which a neighbouring range or the header may have brought in.
    let mark = (range.start + MARK_SPACING / 2).next_multiple_of(MARK_SPACING);
    disable_readahead(file);
    let blocks_read = || getrusage(UsageWho::RUSAGE_THREAD).map(|usage| usage.block_reads());
    let before = blocks_read();
    let probe = rustix::io::preadv2(file, &mut [IoSliceMut::new(&mut [0])], mark as u64, ReadWriteFlags::NOWAIT);
    let _ = rustix::fs::fadvise(file, 0, None, Advice::Normal);
    // The probe starts to read a missing page, and succeeds if the disk answers before this thread continues.
    if probe != Err(Errno::AGAIN) && blocks_read() == before {
        return DiskAccess::Buffered;
    }
    prefetch(file, mark..mark + 1);
    DiskAccess::Direct
}

/// Reads `len` bytes of a header or table.
pub fn read_vec(file: &File, offset: usize, len: usize, mode: DiskAccess) -> Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    read_at_least(file, offset, &mut bytes, len, mode)?;
    Ok(bytes)
}

/// Reads `len` bytes of data. With [`DiskAccess::Direct`], no other thread may use the file.
pub fn read_data(file: &File, offset: usize, len: usize, mode: DiskAccess) -> Result<AlignedBuffer> {
    if mode == DiskAccess::Direct {
        let skipped = offset % ALIGN_BYTES;
        let read = direct::past_page_cache(file, |_| -> Result<AlignedBuffer> {
            let mut buffer = AlignedBuffer::take((skipped + len).next_multiple_of(ALIGN_BYTES));
            read_at_least(file, offset - skipped, &mut buffer, skipped + len, mode)?;
            buffer.narrow(skipped..skipped + len);
            Ok(buffer)
        });
        if let Some(read) = read.io(|| "set O_DIRECT")? {
            return read;
        }
    }
    let mut buffer = AlignedBuffer::take(len);
    read_at_least(file, offset, &mut buffer, len, mode)?;
    Ok(buffer)
}

fn read_at_least(file: &File, offset: usize, buffer: &mut [u8], len: usize, mode: DiskAccess) -> Result<()> {
    let mut filled = 0;
    while filled < len {
        let (at, rest) = ((offset + filled) as u64, &mut buffer[filled..]);
        let count = match mode {
            DiskAccess::NoWait => rustix::io::preadv2(file, &mut [IoSliceMut::new(rest)], at, ReadWriteFlags::NOWAIT),
            DiskAccess::Buffered | DiskAccess::Direct => rustix::io::pread(file, rest, at),
        };
        match count {
            Ok(0) => return Err(Error::new(ErrorKind::Corrupt, format!("it ends at byte {at}"))),
            Ok(count) => filled += count,
            Err(Errno::INTR) => {}
            Err(errno) => return Err(Error::io("read", errno.into())),
        }
    }
    Ok(())
}
