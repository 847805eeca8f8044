//! A member of an archive: [`MemberHeader`] is what the archive says, and [`Member`] what is created. A member's path
//! consists of valid names, so it cannot lead out of a directory.

use tokio::sync::mpsc;
use torchfs_core::InodeId;
pub use torchfs_core::archive::tar_members::{MemberHeader, MemberKind};
use torchfs_core::client::bulk::{ContentPart, WrittenContent};
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::meta::{Name, NewInode, NewKind};
use torchfs_protocol::settings::PATH_BYTES_MAX;

/// An entry to create.
#[derive(Debug)]
pub struct Member {
    /// Valid names between single slashes. Empty for the target directory itself.
    pub path: Vec<u8>,
    /// Unused for a hard link.
    pub inode: NewInode,
    /// For a hard link, the path of its file.
    pub link_to: Option<Vec<u8>>,
    pub size: u64,
    pub content: MemberContent,
    /// The archive whose stripes it shares.
    pub shared_with: Option<InodeId>,
}

/// The bytes of a regular file.
#[derive(Debug)]
pub enum MemberContent {
    /// They are stored. Members without bytes have no extents.
    Stored(WrittenContent),
    /// They fit one stripe.
    InMemory(ContentPart),
    /// They follow in parts, each for one stripe. Fewer than `data_bytes` arrive if the archive fails.
    Following { parts: mpsc::Receiver<ContentPart>, data_bytes: u64 },
}

impl Member {
    pub fn is_directory(&self) -> bool {
        self.inode.kind == NewKind::Directory
    }

    /// Whether it is a regular file, and not a further name of one.
    pub fn is_file(&self) -> bool {
        self.inode.kind == NewKind::File && self.link_to.is_none()
    }

    /// The directories that must exist for it, from the innermost one up to the target.
    pub fn directories(&self) -> impl Iterator<Item = &[u8]> {
        with_parents(if self.is_directory() { &self.path } else { split(&self.path).0 })
    }
}

/// The path of a name in an archive. Like tar(1), it ignores `.` and a leading `/`.
/// Fails if the name contains `..`, or cannot be a path.
pub fn checked_path(name: &[u8]) -> Result<Vec<u8>> {
    if name.len() > PATH_BYTES_MAX {
        let message = format!("path of {} bytes; at most {PATH_BYTES_MAX} are possible", name.len());
        return Err(Error::new(ErrorKind::NameTooLong, message));
    }
    let names: Vec<&[u8]> = name.split(|&byte| byte == b'/').filter(|name| !matches!(*name, b"" | b".")).collect();
    if names.contains(&&b".."[..]) {
        return Err(Error::new(ErrorKind::NotPermitted, "a path with '..' could lead out of the directory"));
    }
    names.iter().try_for_each(|name| Name::new(*name).map(drop))?;
    Ok(names.join(&b'/'))
}

/// The directory and the last name of a path.
pub fn split(path: &[u8]) -> (&[u8], &[u8]) {
    path.iter().rposition(|&byte| byte == b'/').map_or((&[], path), |at| (&path[..at], &path[at + 1..]))
}

/// A path and all directories above it. The last one is empty.
pub fn with_parents(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(path), |path| (!path.is_empty()).then(|| split(path).0))
}

/// Whether macOS adds entries of this name to archives and copies.
pub fn is_of_macos(name: &[u8], is_directory: bool) -> bool {
    if is_directory { name == b"__MACOSX" } else { name.starts_with(b"._") || name == b".DS_Store" }
}
