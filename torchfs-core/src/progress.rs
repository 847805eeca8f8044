//! [`Progress`]: how far a long operation is.

use std::sync::atomic::AtomicU64;

/// Counters that are updated while files are copied, checked or moved.
#[derive(Debug, Default)]
pub struct Progress {
    /// Files found so far.
    pub files_total: AtomicU64,
    /// Files done.
    pub files: AtomicU64,
    /// Bytes found so far.
    pub bytes_total: AtomicU64,
    /// Bytes done.
    pub bytes: AtomicU64,
}
