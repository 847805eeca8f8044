//! [`ListedNames`]: the names that listings have sent last. The kernel continues a listing at the hash of such a name, and
//! the next server cannot find it in the directory if its entry was removed.
//!
//! A name counts only if it has that hash, so torn and outdated bytes do no harm.

use super::slots::JournalSlot;
use rustix::fs::{FallocateFlags, fallocate};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use torchfs_protocol::meta::Name;

/// A ring has the replies of all listings. A reply that begins near its end goes beyond it.
const RING_AT: u64 = 1 << 61;
const RING_BYTES: u64 = 2 << 20;

/// More than the longest reply. Each open directory has such a region for its last one, however long it pauses.
const REPLY_BYTES_MAX: u64 = 512 << 10;

#[derive(Debug)]
pub struct ListedNames {
    pub(super) file: &'static File,
    /// The bytes that were ever written to the ring.
    pub(super) ring_end: &'static AtomicU64,
}

fn region(handle: JournalSlot) -> u64 {
    RING_AT + RING_BYTES + (handle.index as u64 + 1) * REPLY_BYTES_MAX
}

impl ListedNames {
    /// Records a reply. The first name is the one before it, which a resent request needs.
    pub fn record<'a>(&self, handle: Option<JournalSlot>, names: impl Iterator<Item = &'a Name>) {
        let mut bytes = vec![0];
        for name in names {
            bytes.extend_from_slice(name.as_bytes());
            bytes.push(0);
        }
        let in_ring = RING_AT + self.ring_end.fetch_add(bytes.len() as u64, Relaxed) % RING_BYTES;
        for at in handle.map(region).into_iter().chain([in_ring]) {
            if let Err(error) = self.file.write_all_at(&bytes, at) {
                tracing::warn!("a listing may repeat names after a restart: {error}");
            }
        }
    }

    pub fn find(&self, handle: Option<JournalSlot>, is_wanted: impl Fn(&[u8]) -> bool) -> Option<Name> {
        let search = |at, len: u64| {
            let mut bytes = vec![0; len as usize];
            let len = self.file.read_at(&mut bytes, at).ok()?;
            Name::new(bytes[..len].split(|byte| *byte == 0).find(|name| !name.is_empty() && is_wanted(name))?).ok()
        };
        let own = handle.and_then(|handle| search(region(handle), REPLY_BYTES_MAX));
        own.or_else(|| search(RING_AT, self.ring_end.load(Relaxed).min(RING_BYTES + REPLY_BYTES_MAX)))
    }

    /// Frees the region of a directory that is closed.
    pub fn release(&self, handle: JournalSlot) {
        // After a failure, the next directory in this slot uses the memory.
        let _ = fallocate(
            self.file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            region(handle),
            REPLY_BYTES_MAX,
        );
    }
}
