//! Default locations of the caches of mounts.

use crate::error::{Error, ErrorKind, Result};
use crate::private_dir;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The default cache directory of a mountpoint: below `$TORCHFS_CACHE_DIR`, or else below [`cache_root`].
///
/// # Errors
/// As [`cache_root`].
pub fn cache_dir(mountpoint: &Path) -> Result<PathBuf> {
    Ok(chosen_root().map_or_else(cache_root, Ok)?.join(directory_name(mountpoint)))
}

/// The directories that [`cache_dir`] has named below `$TORCHFS_CACHE_DIR`. Other programs may use that directory too.
pub(super) fn chosen_cache_dirs() -> Result<Vec<PathBuf>> {
    let mut dirs = chosen_root().map_or(Ok(Vec::new()), |root| private_dir::list(&root))?;
    let has_escaped_slash = |dir: &PathBuf| dir.file_name().is_some_and(|name| name.to_string_lossy().contains("-2f"));
    dirs.retain(|dir| has_escaped_slash(dir) && dir.is_dir());
    Ok(dirs)
}

fn chosen_root() -> Option<PathBuf> {
    // An empty path is an error.
    std::path::absolute(std::env::var_os("TORCHFS_CACHE_DIR")?).ok()
}

/// The parent of the default cache directories of this user: `/var/cache/torchfs` for root, else
/// `$XDG_CACHE_HOME/torchfs` or `~/.cache/torchfs`.
///
/// # Errors
/// `InvalidInput` if the user has no home directory.
pub fn cache_root() -> Result<PathBuf> {
    if rustix::process::geteuid().is_root() {
        return Ok("/var/cache/torchfs".into());
    }
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = cache.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache")));
    let cache =
        cache.ok_or_else(|| Error::new(ErrorKind::InvalidInput, "no home directory for the cache: set --cache-dir"))?;
    Ok(cache.join("torchfs"))
}

/// A unique directory name for a mountpoint: other characters than letters, digits and `.` become `-` and two hex
/// digits.
fn directory_name(mountpoint: &Path) -> String {
    let bytes = mountpoint.as_os_str().as_bytes();
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'.';
    let escape = |&byte: &u8| if plain(byte) { char::from(byte).to_string() } else { format!("-{byte:02x}") };
    let name: String = bytes.iter().map(escape).collect();
    // File names have at most 255 bytes. Two mountpoints with the same last 200 characters are unlikely on one machine.
    name[name.len().saturating_sub(200)..].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mountpoint_has_its_own_cache() {
        assert_eq!(directory_name(Path::new("/mnt/data")), "-2fmnt-2fdata");
        assert_ne!(directory_name(Path::new("/mnt/a-2fb")), directory_name(Path::new("/mnt/a/b")));
        assert_eq!(directory_name(Path::new(&"/x".repeat(300))).len(), 200);
    }
}
