//! [`UnpackReport`]: the result of unpacking archives.

use std::path::PathBuf;
use torchfs_core::Error;

/// What was unpacked, or would be in a dry run. Archives are named by their index in the list of archives.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct UnpackReport {
    /// Regular files that were created, without those that a later member has replaced.
    pub files: u64,
    /// Members that are directories.
    pub directories: u64,
    /// Hard and symbolic links that were created, counted like `files`.
    pub links: u64,
    /// The size of the created files.
    pub bytes: u64,
    /// The bytes that were written to storage nodes. Shared bytes and holes are not written.
    pub written_bytes: u64,
    /// Files and links that were there already, with the same content, mode, owner and time.
    pub unchanged: u64,
    /// Entries that the target had before, and that a member has replaced.
    pub replaced: u64,
    /// Members that a later member of the same archive has replaced.
    pub repeated: u64,
    /// Members that differ from the one of an earlier archive with their name. The first is in `failed`.
    pub collisions: u64,
    /// The first of the `collisions`.
    pub first_collision: Option<NameCollision>,
    /// Members that match the exclusions.
    pub excluded: u64,
    /// Members that macOS has added, and that were left out.
    pub macos_files: u64,
    /// Files without the setuid or setgid bit of their member.
    pub setuid_removed: u64,
    /// Members of zip archives that have failed, because nothing says what encoding their names are in.
    pub guessed_names: u64,
    /// The first of the `guessed_names`.
    pub first_guessed_name: Option<PathBuf>,
    /// Devices, pipes and sockets. They are never created.
    pub skipped: Vec<UnpackProblem>,
    /// Members and archives that could not be unpacked.
    pub failed: Vec<UnpackProblem>,
    /// Only for a dry run: the files and links that would be created, below the target.
    pub planned: Vec<PathBuf>,
}

/// Two archives have a member of the same name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NameCollision {
    /// The path below the target.
    pub path: PathBuf,
    /// The archive that has the name first.
    pub earlier_archive: usize,
    /// The archive whose member has failed.
    pub later_archive: usize,
}

/// Why a member, or the rest of an archive, was not unpacked.
#[derive(Debug)]
#[non_exhaustive]
pub struct UnpackProblem {
    /// The archive.
    pub archive: usize,
    /// `None` if the error has ended the archive.
    pub member: Option<PathBuf>,
    /// The reason.
    pub error: Error,
}
