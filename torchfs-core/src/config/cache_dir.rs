//! Default locations of the caches of mounts.

use crate::error::{Error, ErrorKind, Result};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The default cache directory of a mountpoint.
///
/// # Errors
/// As [`cache_root`].
pub fn cache_dir(mountpoint: &Path) -> Result<PathBuf> {
    Ok(cache_root()?.join(directory_name(mountpoint)))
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
