//! What to unpack and how: [`ArchiveSource`] and [`UnpackOptions`].

use super::zip_encoding::ZipEncoding;
use crate::exclusions::Exclusions;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_core::{Progress, RemotePath};
use torchfs_protocol::text::printable;

/// Endings that are removed from the name of an archive: at most one of each row, in this order.
const ENDINGS: [&[&str]; 2] =
    [&[".gz", ".zst", ".zstd", ".bz2", ".xz"], &[".tar", ".zip", ".tgz", ".tzst", ".tbz", ".tbz2", ".txz"]];

/// Where an archive is. Its content tells its format.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ArchiveSource {
    /// A file in the cluster.
    Stored(RemotePath),
    /// A file or pipe on this machine.
    Local(PathBuf),
    /// The standard input of this process.
    Stdin,
}

impl ArchiveSource {
    /// The file name without endings such as `.tar.gz`.
    pub(super) fn stem(&self) -> Option<&[u8]> {
        let mut name = match self {
            ArchiveSource::Stored(path) => path.file_name()?.as_bytes(),
            ArchiveSource::Local(path) => path.file_name()?.as_bytes(),
            ArchiveSource::Stdin => return None,
        };
        for endings in ENDINGS {
            let lower = name.to_ascii_lowercase();
            let ending = endings.iter().find(|ending| lower.ends_with(ending.as_bytes()));
            name = &name[..name.len() - ending.map_or(0, |ending| ending.len())];
        }
        Some(name)
    }
}

/// For messages.
impl fmt::Display for ArchiveSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ArchiveSource::Stored(path) => path.fmt(f),
            ArchiveSource::Local(path) => f.write_str(&printable(path.as_os_str().as_bytes())),
            ArchiveSource::Stdin => f.write_str("stdin"),
        }
    }
}

/// Options of [`unpack`](crate::unpack()).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct UnpackOptions {
    /// Counters to update. Their bytes are those of the archives, not of the members.
    pub progress: Arc<Progress>,
    /// Members to leave out, by their path in the archive.
    pub exclusions: Exclusions,
    /// Gives each archive a directory of its own, with the archive's name without endings such as `.tar.gz`.
    pub is_separate: bool,
    /// Reads the archives and fills the report, but changes nothing.
    pub is_dry_run: bool,
    /// Files get the exact mode of their member. By default they lose the setuid and setgid bits, and those of the client's
    /// umask unless its owner is root.
    pub preserve_permissions: bool,
    /// Also unpacks what macOS adds to archives: `._*`, `.DS_Store` and `__MACOSX`.
    pub keep_macos_files: bool,
    /// The encoding of the names that a zip archive does not mark as UTF-8. By default they are UTF-8 if that is valid, and
    /// else code page 437.
    pub zip_encoding: Option<ZipEncoding>,
}
