//! [`LocalTree`]: a local directory tree that other users may change while it is copied.
//!
//! The rule: symbolic links are followed on the way to the tree, but never inside it. Each directory is opened relative
//! to its parent (openat(2)), so a link in place of a directory is an error.

use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use torchfs_core::{ClusterId, Error, ErrorKind, InodeId, IoContext, Result};
use torchfs_protocol::settings::CLUSTER_ATTRIBUTE;

/// Flags that open a directory as the base of other calls. Read permission is not required.
const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The name of a directory within itself.
const SAME: &str = ".";

/// A tree, accessed through the parent directory of its root.
#[derive(Debug)]
pub struct LocalTree {
    path: PathBuf,
    root: OwnedFd,
    is_given_up: AtomicBool,
}

impl LocalTree {
    /// Opens the tree at a path given by the user. The path itself need not exist.
    pub fn new(path: &Path) -> Result<LocalTree> {
        // `/`, `.` and `..` have no name in a parent directory.
        let above = path.file_name().and_then(|_| path.parent());
        let path = above.unwrap_or(path);
        let opened = if path.as_os_str().is_empty() { Path::new(SAME) } else { path };
        let root = rustix::fs::open(opened, DIRECTORY, Mode::empty());
        let root = root.io(|| format!("open directory {}", opened.display()))?;
        Ok(LocalTree { root, path: path.to_owned(), is_given_up: AtomicBool::new(false) })
    }

    /// Ends the copy. Threads that still write to the tree stop soon and remove incomplete files.
    pub fn give_up(&self) {
        self.is_given_up.store(true, Ordering::Relaxed);
    }

    /// Fails with `Cancelled` if the copy has ended.
    pub fn check_not_given_up(&self) -> Result<()> {
        if self.is_given_up.load(Ordering::Relaxed) {
            return Err(Error::new(ErrorKind::Cancelled, "the copy was cancelled"));
        }
        Ok(())
    }

    /// Opens the parent directory of `path`, which must be in the tree. Returns it with the last component.
    /// Fails with `NotDirectory` if a component is a link or file.
    pub fn locate<'a>(&self, path: &'a Path) -> Result<(OwnedFd, &'a OsStr)> {
        let mut below = path.strip_prefix(&self.path).unwrap_or(path).components();
        let name = match below.next_back() {
            Some(last) => normal(last, path)?,
            None => OsStr::new(SAME),
        };
        let at_once = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        if let Ok(directory) = openat2(&self.root, below.as_path(), DIRECTORY, Mode::empty(), at_once) {
            return Ok((directory, name));
        }
        // Opens one component at a time: for kernels before 5.6, for longer paths, and to report the failing component.
        let mut directory = None;
        for component in below {
            let above = directory.as_ref().unwrap_or(&self.root);
            directory = Some(open_directory(above, normal(component, path)?, path)?);
        }
        let directory = directory.map_or_else(|| self.root.try_clone(), Ok);
        Ok((directory.io(|| format!("open the directory of {}", path.display()))?, name))
    }

    /// Opens a directory in the tree.
    pub fn open_directory(&self, path: &Path) -> Result<OwnedFd> {
        let (above, name) = self.locate(path)?;
        open_directory(&above, name, path)
    }
}

/// Opens a directory by its name in another one. `path` is used for error messages.
/// Fails with `NotDirectory` for anything else, including a link to a directory.
pub fn open_directory(above: impl AsFd, name: &OsStr, path: &Path) -> Result<OwnedFd> {
    match rustix::fs::openat(above, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty()) {
        Err(Errno::NOTDIR | Errno::LOOP) => {
            let message = format!(
                "{}: '{}' is not a directory (links inside a copied tree are not followed)",
                path.display(),
                name.display()
            );
            Err(Error::new(ErrorKind::NotDirectory, message))
        }
        opened => opened.io(|| format!("open directory {}", path.display())),
    }
}

/// Lets this user change the entries of a read-only directory that the user owns. If that fails, the change reports the
/// error. A sync sets the mode of each directory at its end.
pub fn make_writable(directory: &OwnedFd) {
    let user = rustix::process::geteuid();
    if let (Ok(found), Some(path)) = (rustix::fs::fstat(directory), path_of_open(directory))
        && found.st_uid == user.as_raw()
        && !user.is_root()
        && found.st_mode & 0o200 == 0
    {
        let _ = rustix::fs::chmod(path, Mode::from_raw_mode(found.st_mode) | Mode::WUSR);
    }
}

/// Opens the regular file `name`, relative to `directory`, for reading. Links are not followed. If a pipe has replaced
/// the file, the call does not block.
pub fn open_source(directory: impl AsFd, name: &Path, path: &Path) -> Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::openat(directory, name, flags, Mode::empty());
    file.map(File::from).io(|| format!("open {}", path.display()))
}

fn normal<'a>(component: Component<'a>, path: &Path) -> Result<&'a OsStr> {
    match component {
        Component::Normal(name) => Ok(name),
        _ => Err(Error::new(ErrorKind::InvalidInput, format!("{} is outside the copied tree", path.display()))),
    }
}

/// Identifies an inode on this machine or in the cluster, independent of its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    /// Identifies an inode of the cluster.
    pub fn in_cluster(ino: InodeId) -> FileId {
        FileId { device: 0, inode: ino.0 }
    }

    /// Identifies an open file or directory.
    pub fn of(file: impl AsFd) -> rustix::io::Result<FileId> {
        rustix::fs::fstat(file).map(|found| FileId::from(&found))
    }

    /// Identifies a directory entry. Links are not followed.
    pub fn at(directory: impl AsFd, name: &OsStr) -> rustix::io::Result<FileId> {
        rustix::fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW).map(|found| FileId::from(&found))
    }
}

impl From<&rustix::fs::Stat> for FileId {
    fn from(found: &rustix::fs::Stat) -> Self {
        FileId { device: found.st_dev, inode: found.st_ino }
    }
}

/// Returns the cluster's inode number of an open directory, if it is on a mount of that cluster. Mounts use the
/// cluster's inode numbers for directories.
pub fn inode_on_mount(directory: &OwnedFd, cluster: ClusterId) -> Option<InodeId> {
    let mut value = [0; 64];
    let bytes = rustix::fs::getxattr(path_of_open(directory)?, CLUSTER_ATTRIBUTE, &mut value[..]).ok()?;
    let found = rustix::fs::fstat(directory).ok()?;
    (value[..bytes] == *cluster.to_string().as_bytes()).then_some(InodeId(found.st_ino))
}

/// The error for a directory that contains the target of the copy: copying it would never end. Like cp(1), the copy
/// continues with everything else.
pub fn into_itself() -> Error {
    Error::new(ErrorKind::InvalidInput, "cannot copy a directory into itself, through a mount of the same cluster")
}

/// The kernel's list of open files of this process.
const OPEN_FILES: &str = "/proc/self/fd";

/// A path that refers to an open file, for system calls without a descriptor argument. `None` if /proc is not mounted.
pub fn path_of_open(file: impl AsFd) -> Option<PathBuf> {
    static IS_MOUNTED: LazyLock<bool> = LazyLock::new(|| Path::new(OPEN_FILES).is_dir());
    IS_MOUNTED.then(|| PathBuf::from(format!("{OPEN_FILES}/{}", file.as_fd().as_raw_fd())))
}
