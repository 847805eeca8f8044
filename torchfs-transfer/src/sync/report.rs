//! [`SyncReport`]: the result of a sync.

use super::plan::{EntryChange, ListedEntry, ReplacedEntry};
use crate::report::TreeReport;
use std::path::{Path, PathBuf};
use torchfs_core::{Error, ErrorKind};
use torchfs_protocol::meta::NewKind;

/// The result of a sync.
#[derive(Debug, Default)]
pub struct SyncReport {
    /// What was copied, without directories that existed. Paths are relative to the source.
    pub copied: TreeReport,
    /// Files, links and special files that the target had already.
    pub unchanged: u64,
    /// Files that got other attributes and kept their content.
    pub updated: u64,
    /// Deleted names, with those of directories.
    pub deleted: u64,
    /// Entries that only the target has, if nothing is deleted. A directory counts once.
    pub only_in_target: u64,
    /// Entries that could not be deleted. Their paths are relative to the target.
    pub not_deleted: Vec<(PathBuf, Error)>,
    /// The changes of a [dry run](crate::SyncOptions::is_dry_run), with paths relative to source and target. A deleted
    /// directory is listed without its content.
    pub planned: Vec<(PlannedAction, PathBuf)>,
}

/// A change that a dry run lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlannedAction {
    /// The entry is copied.
    Copy,
    /// A file gets other attributes.
    SetAttributes,
    /// The entry is deleted with everything below it.
    Delete,
}

impl SyncReport {
    /// Adds what was copied. The paths of its failures are below `root`. A dry run has copied nothing, and
    /// counted what it would.
    pub(super) fn with_copied(mut self, mut copied: TreeReport, is_dry_run: bool, root: &Path) -> Self {
        for (path, _) in &mut copied.failed {
            *path = path.strip_prefix(root).unwrap_or(path).to_owned();
        }
        if is_dry_run {
            self.copied.failed.extend(copied.failed);
        } else {
            self.copied = copied;
        }
        self
    }

    /// Counts an entry that keeps its content.
    pub(super) fn count_kept(&mut self, change: EntryChange, source: &ListedEntry, path: PathBuf, is_dry_run: bool) {
        if source.inode.kind == NewKind::Directory {
            return;
        }
        if change != EntryChange::SetAttributes {
            self.unchanged += 1;
            return;
        }
        self.updated += 1;
        if is_dry_run {
            self.planned.push((PlannedAction::SetAttributes, path));
        }
    }

    /// Counts an entry that would be copied, as its copy would count it.
    pub(super) fn count_planned(&mut self, source: &ListedEntry, path: PathBuf, change: EntryChange) {
        if change.replaced() == ReplacedEntry::Obstacle {
            self.planned.push((PlannedAction::Delete, path.clone()));
        }
        match source.inode.kind {
            // A further name of a file has no bytes of its own.
            NewKind::File if !matches!(change, EntryChange::Link(_)) => {
                self.copied.files += 1;
                self.copied.bytes += source.size.unwrap_or_default();
            }
            // The target itself is made before the copy.
            NewKind::Directory => self.copied.directories += u64::from(path != Path::new("")),
            _ => self.copied.others += 1,
        }
        self.planned.push((PlannedAction::Copy, path));
    }
}

/// The error for a target that is a snapshot, or in one.
pub fn frozen_target() -> Error {
    Error::new(ErrorKind::ReadOnly, "the target is a snapshot, which cannot be changed")
}

/// The error for a directory in place of a file, whose entries the user does not want to delete.
pub fn in_the_way() -> Error {
    Error::new(ErrorKind::IsDirectory, "the target has a directory with files of this name")
}
