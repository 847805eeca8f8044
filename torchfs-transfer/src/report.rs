//! [`TreeReport`]: the result of copying a tree.

use std::path::PathBuf;
use torchfs_core::{Error, Result};

/// The setuid and setgid bits. A program with these bits runs with the rights of its owner or group.
const SETUID_BITS: u32 = 0o6000;

/// The result of copying a tree.
#[derive(Debug, Default)]
pub struct TreeReport {
    /// Regular files.
    pub files: u64,
    /// Directories.
    pub directories: u64,
    /// Links and special files.
    pub others: u64,
    /// Bytes of content.
    pub bytes: u64,
    /// Paths that could not be copied. Everything else was copied.
    pub failed: Vec<(PathBuf, Error)>,
    /// Number of copies without the setuid or setgid bit of their source; see
    /// [`preserve_permissions`](crate::TreeOptions::preserve_permissions).
    pub setuid_removed: u64,
    /// Number of device nodes that were skipped; see [`devices`](crate::TreeOptions::devices).
    pub devices_skipped: u64,
}

/// What a copy has done, also if it has stopped in mid-way.
#[derive(Debug, Default)]
pub struct CopyOutcome<R> {
    /// What it has done until then.
    pub report: R,
    /// The error of the cluster that has stopped it. After `NoSpace`, the counts of the report are exact.
    pub stop: Option<Error>,
}

impl<R> CopyOutcome<R> {
    pub(crate) fn is_over_quota(&self) -> bool {
        self.stop.as_ref().is_some_and(Error::is_over_quota)
    }

    /// The report of a copy that has not stopped.
    ///
    /// # Errors
    /// The reason of the stop.
    pub fn into_result(self) -> Result<R> {
        self.stop.map_or(Ok(self.report), Err)
    }
}

impl TreeReport {
    /// Adds the counts of another report, without its failures.
    #[doc(hidden)]
    pub fn add_counts(&mut self, other: &TreeReport) {
        self.files += other.files;
        self.directories += other.directories;
        self.others += other.others;
        self.bytes += other.bytes;
    }

    /// The mode of a copy. Counts removed setuid and setgid bits.
    pub(crate) fn copied_mode(&mut self, mode: u32, mask: u32) -> u32 {
        self.setuid_removed += u64::from(mode & SETUID_BITS & !mask != 0);
        mode & mask
    }
}
