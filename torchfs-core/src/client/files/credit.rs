//! [`WriteCredit`]: what is left of the space that metadata has reported, so that few writes have to ask.

use crate::ids::InodeId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// How long an answer admits writes. Other clients use the same space meanwhile.
const CREDIT_TIME: Duration = Duration::from_secs(1);

/// Directories whose space is remembered.
const DIRECTORIES_MAX: usize = 1024;

/// Bytes that may be written without a question.
#[derive(Clone, Copy, Debug)]
pub(in crate::client) struct WriteCredit {
    bytes: u64,
    until: Instant,
    /// [`WriteCredits::committed_bytes`] before the question.
    committed_bytes: u64,
}

impl WriteCredit {
    pub fn at_most(self, bytes: u64) -> Self {
        WriteCredit { bytes: self.bytes.min(bytes), ..self }
    }
}

/// What a client knows about the space for new files.
#[derive(Debug, Default)]
pub(in crate::client) struct WriteCredits {
    /// By how much commits have enlarged files, in any directory. Every credit shrinks by that.
    committed_bytes: AtomicU64,
    /// Whether the last question has shown that the storage nodes are nearly full.
    pub is_storage_short: AtomicBool,
    directories: Mutex<HashMap<InodeId, WriteCredit>>,
}

impl WriteCredits {
    pub fn note_committed(&self, bytes: u64) {
        self.committed_bytes.fetch_add(bytes, Relaxed);
    }

    /// Call this when a commit has shown that the answers are outdated.
    pub fn forget(&self) {
        self.directories.lock().clear();
    }

    /// A credit that begins now. Take it before the question.
    pub fn unlimited(&self) -> WriteCredit {
        let committed_bytes = self.committed_bytes.load(Relaxed);
        WriteCredit { bytes: u64::MAX, until: Instant::now() + CREDIT_TIME, committed_bytes }
    }

    /// The rest of a credit after so many bytes, if it covers them.
    pub fn spend(&self, credit: WriteCredit, bytes: u64) -> Option<WriteCredit> {
        let rest = credit.bytes.checked_sub(bytes)?;
        let is_covered = rest >= self.committed_bytes.load(Relaxed) - credit.committed_bytes;
        (is_covered && Instant::now() < credit.until).then_some(WriteCredit { bytes: rest, ..credit })
    }

    pub fn of_directory(&self, directory: InodeId) -> Option<WriteCredit> {
        self.directories.lock().get(&directory).copied().filter(|known| Instant::now() < known.until)
    }

    pub fn remember(&self, directory: InodeId, credit: WriteCredit) {
        let mut directories = self.directories.lock();
        if directories.len() >= DIRECTORIES_MAX {
            directories.clear();
        }
        directories.insert(directory, credit);
    }
}
