//! Removes local entries that the source of a sync does not have. Follows no symbolic link.

use crate::exclusions::Exclusions;
use crate::local_tree::{LocalTree, make_writable, open_directory};
use crate::walk::{SortedNames, sorted_names};
use rustix::fs::{AtFlags, FileType, StatxFlags};
use rustix::io::Errno;
use std::ffi::OsStr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_core::{Context, Error, ErrorKind, IoContext, Result};

/// Removes entries below the target of a sync.
#[derive(Debug)]
pub struct LocalRemoval {
    pub tree: Arc<LocalTree>,
    /// The directory to which the patterns of the exclusions refer.
    pub root: PathBuf,
    pub exclusions: Exclusions,
    /// Only counts the entries.
    pub is_dry_run: bool,
}

impl LocalRemoval {
    /// Removes an entry with everything below it. Excluded entries stay, with the directories that lead to them. Returns
    /// the number of removed names.
    /// Fails with `NotPermitted` for files of a file system that is mounted below the target. They are not copies, and
    /// may be those of the source.
    pub fn remove(&self, path: &Path) -> Result<u64> {
        let mount = mount_id(self.tree.open_directory(&self.root)?)?;
        let check_mount = |directory: BorrowedFd<'_>| match mount_id(directory)? == mount {
            true => Ok(()),
            false => Err(Error::new(ErrorKind::NotPermitted, "another file system is mounted there: exclude it")),
        };
        check_mount(self.tree.locate(path)?.0.as_fd()).context(|| format!("remove {}", path.display()))?;
        let mut top = Some(path.to_owned());
        let mut entered: Vec<(PathBuf, SortedNames)> = Vec::new();
        let mut removed = 0;
        loop {
            let path = match (top.take(), entered.last_mut()) {
                (Some(top), _) => top,
                (None, None) => return Ok(removed),
                (None, Some((directory, names))) => {
                    let Some((name, ())) = names.pop()? else {
                        removed += self.remove_directory(directory)?;
                        entered.pop();
                        continue;
                    };
                    directory.join(OsStr::from_bytes(name.as_bytes()))
                }
            };
            self.tree.check_not_given_up()?;
            let what = || format!("remove {}", path.display());
            let (above, name) = self.tree.locate(&path)?;
            let stat = match rustix::fs::statat(&above, name, AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                stat => stat.io(what)?,
            };
            let is_directory = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
            if self.exclusions.matches(path.strip_prefix(&self.root).unwrap_or(&path), is_directory) {
                continue;
            }
            if is_directory {
                let directory = open_directory(&above, name, &path)?;
                check_mount(directory.as_fd()).context(what)?;
                if !self.is_dry_run {
                    make_writable(&directory);
                }
                let names = sorted_names(&directory, &path)?;
                entered.push((path, names));
                continue;
            }
            if !self.is_dry_run {
                rustix::fs::unlinkat(&above, name, AtFlags::empty()).io(what)?;
            }
            removed += 1;
        }
    }

    fn remove_directory(&self, path: &Path) -> Result<u64> {
        if self.is_dry_run || remove_if_empty(&self.tree, path)? {
            Ok(1)
        } else if self.exclusions.is_empty() {
            let message = format!("remove {}: another program creates entries in it", path.display());
            Err(Error::new(ErrorKind::NotEmpty, message))
        } else {
            Ok(0)
        }
    }
}

fn mount_id(directory: impl AsFd) -> Result<u64> {
    if let Ok(found) = rustix::fs::statx(&directory, "", AtFlags::EMPTY_PATH, StatxFlags::MNT_ID)
        && StatxFlags::from_bits_retain(found.stx_mask).contains(StatxFlags::MNT_ID)
    {
        return Ok(found.stx_mnt_id);
    }
    // Before Linux 5.8, and where a seccomp profile forbids statx(2).
    let path = format!("/proc/self/fdinfo/{}", directory.as_fd().as_raw_fd());
    let what = || format!("find the mount of a directory in {path}");
    let info = std::fs::read_to_string(&path).io(what)?;
    let id = info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok());
    id.ok_or_else(|| Error::new(ErrorKind::Unsupported, format!("{}: it has no mnt_id", what())))
}

/// Removes a directory if it is empty. Returns whether it was.
pub fn remove_if_empty(tree: &LocalTree, path: &Path) -> Result<bool> {
    let (above, name) = tree.locate(path)?;
    match rustix::fs::unlinkat(above, name, AtFlags::REMOVEDIR) {
        Err(Errno::NOTEMPTY) => Ok(false),
        removed => removed.map(|()| true).io(|| format!("remove {}", path.display())),
    }
}
