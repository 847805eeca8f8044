//! Parameters of file operations, without types of the kernel interface.

use crate::fs::caller::Caller;
use crate::fs::handles::AccessMode;

/// Parameters of open(2).
#[derive(Clone, Copy, Debug)]
pub struct OpenRequest {
    /// The number that the kernel has given it.
    pub id: u64,
    pub truncate: bool,
    pub access: AccessMode,
    /// False for O_WRONLY.
    pub is_readable: bool,
    /// True for the open of execve(2).
    pub is_executed: bool,
    pub caller: Caller,
    /// User and group of the caller.
    pub ids: (u32, u32),
}

/// Position of a write(2).
#[derive(Clone, Copy, Debug)]
pub enum WritePosition {
    /// At this offset.
    Offset(u64),
    /// At the end of the file (O_APPEND). The value is the end according to the kernel, which may be wrong: see
    /// [`KernelCache::end_read`](crate::fs::kernel_cache::KernelCache::end_read).
    End(u64),
}

impl WritePosition {
    /// The offset in a file of this size.
    pub fn offset(self, bytes: u64) -> u64 {
        match self {
            WritePosition::Offset(offset) => offset,
            WritePosition::End(offset) => offset.max(bytes),
        }
    }

    /// The offset that the program passed, if any.
    pub fn given(self) -> Option<u64> {
        match self {
            WritePosition::Offset(offset) => Some(offset),
            WritePosition::End(_) => None,
        }
    }
}

/// The effect of fallocate(2) on a range.
#[derive(Clone, Copy, Debug)]
pub struct FallocateMode {
    /// Extend the file to the end of the range.
    pub grow: bool,
    /// Make the range a hole, up to the end of the file.
    pub zero: bool,
}

/// The target of lseek(2).
#[derive(Clone, Copy, Debug)]
pub enum SeekTarget {
    Data,
    Hole,
}
