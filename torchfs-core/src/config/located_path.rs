//! [`locate`]: which file of which cluster a path of a user means.

use super::addrs::metadata_addrs;
use super::local_path::path_without_links;
use super::mount_table::{MountedDirectory, mount_of, require_cluster};
use crate::error::{Context, Error, ErrorKind, IoContext, Result};
use crate::messages::hinted;
use crate::remote_path::RemotePath;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use torchfs_protocol::text::printable;

/// A path in TorchFS, and the mount through which it was given.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LocatedPath {
    /// From the root of the file system, also if the mount shows only a directory of it.
    pub path: RemotePath,
    /// `None` if the path was given as one in TorchFS.
    pub mount: Option<MountedDirectory>,
}

impl LocatedPath {
    /// The metadata nodes of the mount, else the default ones.
    ///
    /// # Errors
    /// As [`metadata_addrs`].
    pub fn metadata_addrs(&self) -> Result<Vec<String>> {
        metadata_addrs(self.mount.as_ref().map_or(&[], |mount| &mount.metadata_addrs))
    }
}

/// The path of a URL such as `torchfs:///data/a`. It has no host, so fewer slashes mean the same. `None` for other texts.
pub fn url_path(given: &OsStr) -> Option<RemotePath> {
    given.as_bytes().strip_prefix(b"torchfs:").filter(|path| path.starts_with(b"/")).map(RemotePath::new)
}

/// Finds out what a path means, by the rules of the commands. Blocks the thread while a mount on the path does not answer.
///
/// - A path that begins with `/` is a path in TorchFS, unless it is below a mountpoint of TorchFS on this machine.
/// - Every other path, and one below a mountpoint, is the file that programs find there. It need not exist.
/// - A path that begins with `//` or is a [URL](url_path) is always a path in TorchFS.
///
/// # Errors
/// `InvalidInput` if the path is in no cluster, as on a mounted bucket; errors of the mount.
pub fn locate(given: &OsStr) -> Result<LocatedPath> {
    if let Some(path) = url_path(given) {
        return Ok(LocatedPath { path, mount: None });
    }
    let (bytes, local) = (given.as_bytes(), Path::new(given));
    if local.is_absolute() && (bytes.starts_with(b"//") || mount_of(local)?.is_none()) {
        return Ok(LocatedPath { path: RemotePath::new(bytes), mount: None });
    }
    let (shown, invalid) = (printable(bytes), |message| Error::new(ErrorKind::InvalidInput, message));
    if bytes.is_empty() {
        return Err(invalid("a path is empty".to_owned()));
    }
    let real = path_without_links(local).io(|| "find it").context(|| &shown)?;
    require_cluster(&real)?;
    match mount_of(&real)? {
        Some(mount) => {
            let path = RemotePath::from_bytes(mount.path_in_cluster(&real)).with_trailing_slash(bytes.ends_with(b"/"));
            Ok(LocatedPath { path, mount: Some(mount) })
        }
        None if local.is_absolute() => Err(invalid(format!("{shown}: leads out of the mount"))),
        None => {
            let hint = format!("a path in TorchFS begins with '/': write /{shown}");
            Err(hinted(invalid(format!("'{shown}' is in no mounted TorchFS")), hint))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_a_snapshot_is_a_name_in_each_spelling() {
        for given in ["torchfs:/data@v3/a", "torchfs://data@v3/a", "torchfs:///data@v3/a", "//data@v3/a"] {
            assert_eq!(locate(OsStr::new(given)).expect(given).path.bytes(), b"/data@v3/a", "{given}");
        }
    }
}
