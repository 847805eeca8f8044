//! [`BufferBudget`]: the memory of one client for bytes that were fetched before a reader asked for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// What memory is taken for. Each use stops short of the next, which can therefore grow at its expense.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BufferUse {
    /// Prefetched files. They can be written to the disk instead.
    Prefetch,
    /// Readahead of sequential readers.
    Readahead,
    /// The rest of a small file whose first bytes are read.
    SmallFile,
}

/// Counts bytes against a limit. Clones share the count.
#[derive(Clone, Debug)]
pub(super) struct BufferBudget {
    limit_bytes: u64,
    used_bytes: Arc<AtomicU64>,
}

/// Bytes of a [`BufferBudget`], until this is dropped.
#[derive(Debug)]
pub(super) struct MemoryPermit {
    used_bytes: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl BufferBudget {
    pub fn new(limit_bytes: u64) -> Self {
        BufferBudget { limit_bytes, used_bytes: Arc::default() }
    }

    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Memory for this use is taken only while all uses together stay within this.
    pub fn bytes_max(&self, purpose: BufferUse) -> u64 {
        match purpose {
            BufferUse::Prefetch => self.limit_bytes / 8 * 7,
            BufferUse::Readahead => self.limit_bytes / 32 * 31,
            BufferUse::SmallFile => self.limit_bytes,
        }
    }

    /// Counts bytes, also beyond the limit.
    pub fn overdraw(&self, bytes: u64) -> MemoryPermit {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        MemoryPermit { used_bytes: self.used_bytes.clone(), bytes }
    }

    /// `None` if the budget has no space.
    pub fn take(&self, bytes: u64, purpose: BufferUse) -> Option<MemoryPermit> {
        let before = self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let permit = MemoryPermit { used_bytes: self.used_bytes.clone(), bytes };
        (before + bytes <= self.bytes_max(purpose)).then_some(permit)
    }
}
