//! Default locations of the caches of mounts and jobs.

use crate::cache::is_full_or_failed;
use crate::error::{Context, Error, ErrorKind, IoContext, Result};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use torchfs_protocol::private_dir::{self, make_private};

/// The magic numbers of statfs(2) for NFS, SMB, CIFS, Lustre, GPFS, Ceph, BeeGFS, PanFS, AFS, Weka and FUSE.
const NETWORK_FILE_SYSTEMS: [u32; 11] = [
    0x6969,
    0xfe53_4d42,
    0xff53_4d42,
    0x0bd0_0bd0,
    0x4750_4653,
    0x00c3_6400,
    0x1983_0326,
    0xaad7_aaea,
    0x5346_414f,
    0x1803_1977,
    0x6573_5546,
];

/// The default cache directory of a mountpoint: below `$TORCHFS_CACHE_DIR`, or else below [`cache_root`].
///
/// # Errors
/// As [`cache_root`].
pub fn cache_dir(mountpoint: &Path) -> Result<PathBuf> {
    Ok(chosen_root().map_or_else(cache_root, Ok)?.join(directory_name(mountpoint)))
}

/// Where the mount of a bucket has its names and its cache. Mounts that share a cache directory share none of that.
pub fn bucket_dir(cache_dir: &Path, mountpoint: &Path) -> PathBuf {
    let name = directory_name(mountpoint);
    // A default cache directory has that name already.
    let suffix = if cache_dir.ends_with(&name) { "" } else { &name };
    // Release 0.7 refuses an unknown name in the cache directory itself.
    cache_dir.join("mounts").join(format!("bucket{suffix}"))
}

/// The caches below [`temporary_root`] and `$TORCHFS_CACHE_DIR`. Other programs may use that directory too.
pub(super) fn chosen_cache_dirs() -> Result<Vec<PathBuf>> {
    let mut dirs = chosen_root().map_or(Ok(Vec::new()), |root| private_dir::list(&root))?;
    if temporary_root().is_dir() && make_private(&temporary_root()).is_ok() {
        dirs.extend(private_dir::list(&temporary_root())?);
    }
    let has_escaped_slash = |dir: &PathBuf| dir.file_name().is_some_and(|name| name.to_string_lossy().contains("-2f"));
    dirs.retain(|dir| has_escaped_slash(dir) && dir.is_dir());
    Ok(dirs)
}

/// Creates the directory of a job's cache. A home directory that machines share would make a slow cache, and fill a quota.
pub(super) fn job_cache_dir(
    given: Option<&Path>,
    name: &str,
    fallback: impl FnOnce() -> Result<PathBuf>,
) -> Result<PathBuf> {
    let dir = match given {
        Some(given) => std::path::absolute(given).io(|| given.display().to_string())?.join(name),
        None => match cache_root().ok().filter(|root| is_local(root)).map(|root| root.join(name)) {
            Some(usual) if make_private(&usual).is_ok() => usual,
            _ => {
                tracing::warn!("the usual cache directory is not writable or not local; TORCHFS_CACHE_DIR chooses one");
                fallback()?.join(name)
            }
        },
    };
    // The client finds a full or failed disk too, and disables it.
    if let Err(error) = make_private(&dir)
        && !is_full_or_failed(&dir, &error)
    {
        return Err(error).context(|| "cache directory (TORCHFS_CACHE_DIR)");
    }
    tracing::info!("the cache is in {}", dir.display());
    Ok(dir)
}

/// Where programs have their caches if the usual place is not local or not writable.
pub(crate) fn temporary_root() -> PathBuf {
    std::env::temp_dir().join(format!("torchfs-cache-{}", rustix::process::geteuid().as_raw()))
}

fn is_local(path: &Path) -> bool {
    let found = path.ancestors().find_map(|parent| rustix::fs::statfs(parent).ok());
    found.is_some_and(|found| !NETWORK_FILE_SYSTEMS.contains(&(found.f_type as u32)))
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
pub(crate) fn directory_name(mountpoint: &Path) -> String {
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
