//! The block size that stat(2) reports. Python and the C library take it as the length of their buffers.

use crate::fs::kernel_cache::KernelCache;
use torchfs_protocol::meta::{Attr, FileKind};

/// Each write(2) is a request to the mount, and so is each part of a file that the kernel reads before its readahead has grown.
const LARGE_BLOCK_BYTES: u32 = 128 << 10;

/// A buffered reader of scattered records requests a whole buffer for each. A sequential one has the kernel's readahead.
const SMALL_BLOCK_BYTES: u32 = 4 << 10;

/// A file of up to this length is usually read whole.
const WHOLE_FILE_BYTES_MAX: u64 = 4 << 20;

/// Whether a file has the small block size unless it is open for writing.
pub fn has_small_blocks(attr: &Attr) -> bool {
    attr.kind == FileKind::File && attr.size > WHOLE_FILE_BYTES_MAX
}

pub fn block_bytes(attr: &Attr, kernel: &KernelCache) -> u32 {
    if has_small_blocks(attr) && !kernel.has_writer(attr.ino) { SMALL_BLOCK_BYTES } else { LARGE_BLOCK_BYTES }
}
