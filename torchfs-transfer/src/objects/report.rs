//! [`ObjectReport`]: the result of a copy between objects and the cluster.

use crate::sync::report::SyncReport;
use std::fmt;
use std::path::PathBuf;

/// The key of the manifest of an exported snapshot.
pub const MANIFEST_KEY: &str = ".torchfs-manifest";

/// An empty object that an export writes first. It tells an interrupted export from a prefix with plain objects.
pub const EXPORT_MARKER_KEY: &str = ".torchfs-manifest.begun";

/// Below it, an export keeps the content that its old manifest needs and that has lost its key.
pub const PREVIOUS_PREFIX: &str = ".torchfs-manifest.previous/";

/// The result of a copy between objects and the cluster. Paths are relative to source and target.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ObjectReport {
    /// What was copied and deleted, and what failed.
    pub sync: SyncReport,
    /// The files of a lazy import that were copied with their bytes, because their server ignores ranges.
    pub copied_at_once: u64,
    /// Entries without content that the other side cannot have.
    pub skipped: Vec<(PathBuf, SkipReason)>,
    /// A list with the URLs that have failed, for another run. See `Access::reports_failed_urls`.
    pub failed_urls_file: Option<PathBuf>,
    /// Nothing was deleted, because the list of URLs is part of another one, or has lines that are no URLs.
    pub is_deletion_skipped: bool,
}

/// Why an entry has no copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SkipReason {
    /// An empty object with the name of a directory.
    DirectoryMarker,
    /// A directory of the cluster without entries.
    EmptyDirectory,
    /// A symbolic link of the cluster.
    SymbolicLink,
    /// A pipe, socket or device node of the cluster.
    SpecialFile,
    /// The few bytes in an object whose key ends with `/`. The directory is created.
    DirectoryPlaceholder,
    /// The manifest of an [exported snapshot](crate::export_snapshot).
    Manifest,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            SkipReason::DirectoryMarker => "an empty object with the name of a directory",
            SkipReason::EmptyDirectory => "a bucket has no empty directories",
            SkipReason::SymbolicLink => "a bucket has no symbolic links",
            SkipReason::SpecialFile => "a bucket has no pipes, sockets or devices",
            SkipReason::DirectoryPlaceholder => "the placeholder text in the object of a directory",
            SkipReason::Manifest => "the manifest of a snapshot; sync to DIR@LABEL restores its links and attributes",
        })
    }
}
