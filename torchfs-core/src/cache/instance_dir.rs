//! The directories of the processes that share a cache directory. Each process locks its own. A directory with files of
//! another program is refused before anything in it changes.

use super::index_file::StoredIndex;
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::ClusterId;
use rustix::fs::OFlags;
use rustix::io::Errno;
use rustix::process::Signal;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use torchfs_protocol::private_dir::{foreign_entry, list, make_private, restrict};

/// Most processes that can use one directory at the same time.
const INSTANCES_MAX: u32 = 1024;

/// Where the file `lock` has the id of its holder. The cache punches its first byte, to find out whether it can.
const HOLDER_OFFSET: u64 = 8;

/// A holder that was killed gets five seconds to end.
const KILLED_HOLDER_ATTEMPTS: u32 = 500;
const KILLED_HOLDER_PAUSE: Duration = Duration::from_millis(10);

/// The directory with the shards that a cache node keeps for its group.
pub(crate) const GROUP_DIRECTORY: &str = "cache-group";

/// Names that a cache directory can contain: those of the cache, and those of the client and the mount that use it.
const KNOWN_ENTRIES: &[&str] = &[
    "lock",
    "index",
    "index.new",
    "pins",
    "pins.new",
    "files",
    "mounts",
    "staging",
    "recover",
    "mount.log",
    "mount.log.old",
    GROUP_DIRECTORY,
];

/// Directories whose content may be deleted if the cache directory has an index.
const OWN_DIRECTORIES: &[&str] = &["files", "staging", "recover"];

/// The directories of all processes that use or have used a cache directory.
pub(crate) fn instance_dirs(root: &Path) -> Vec<PathBuf> {
    let further = list(&root.join("mounts")).unwrap_or_default();
    let mut numbers: Vec<u32> = further.iter().filter_map(|dir| further_number(dir)).chain([1]).collect();
    numbers.sort_unstable();
    numbers.into_iter().map(|number| instance_dir(root, number)).filter(|dir| dir.join("index").exists()).collect()
}

/// The directory of the machine cache.
pub(super) fn machine_dir(root: &Path) -> PathBuf {
    root.join("mounts").join("shared")
}

/// The directory of the [`DamageMarks`](super::DamageMarks) of a cluster.
pub(super) fn damage_dir(root: &Path, cluster: ClusterId) -> PathBuf {
    root.join("mounts").join(format!("damaged-{:032x}", cluster.0))
}

/// The number of an instance that is not the first.
fn further_number(dir: &Path) -> Option<u32> {
    dir.file_name()?.to_str()?.parse().ok().filter(|number| (2..=INSTANCES_MAX).contains(number))
}

/// The cache directory that was given to the process with this [directory](crate::cache::Cache::dir).
pub fn root_of_instance(dir: &Path) -> &Path {
    let is_root = |root: &&Path| further_number(dir).is_some_and(|number| instance_dir(root, number) == dir);
    dir.ancestors().nth(2).filter(|root| is_root(root) && root.join("index").exists()).unwrap_or(dir)
}

fn instance_dir(root: &Path, number: u32) -> PathBuf {
    if number == 1 { root.to_owned() } else { root.join("mounts").join(number.to_string()) }
}

/// The directory of one process, and its lock. A mount passes it from one server to the next.
#[derive(Debug)]
pub struct CacheLock {
    /// The cache directory, or one inside it.
    pub dir: PathBuf,
    /// It is locked.
    pub file: File,
}

impl CacheLock {
    /// Locks the first directory that no other process has locked. Blocks on the disk.
    pub fn take(root: &Path) -> Result<CacheLock> {
        lock_instance_dir(root)
    }

    /// Makes this process the holder of a lock that it has received. Takes a new one if the directory was deleted,
    /// or if its disk was replaced.
    pub fn inherit(self, root: &Path) -> Result<CacheLock> {
        let is_replaced = |held: &Metadata| match self.dir.join("lock").metadata() {
            Ok(found) => (found.dev(), found.ino()) != (held.dev(), held.ino()),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        };
        if self.file.metadata().map_or(true, |held| held.nlink() == 0 || is_replaced(&held)) {
            return CacheLock::take(root);
        }
        note_holder(&self.file);
        Ok(self)
    }
}

fn lock_instance_dir(root: &Path) -> Result<CacheLock> {
    for number in 1..=INSTANCES_MAX {
        let dir = instance_dir(root, number);
        make_private(&dir)?;
        check_entries(&dir)?;
        restrict(&dir)?;
        if let Some(file) = take_lock(&dir)? {
            return Ok(CacheLock { dir, file });
        }
    }
    let message = format!(
        "the cache directory {} is used by {INSTANCES_MAX} processes, which is the maximum: choose another one",
        root.display()
    );
    Err(Error::new(ErrorKind::Conflict, message))
}

/// Refuses a directory that contains anything but a cache, before anything is written to it.
///
/// # Errors
/// `InvalidInput` if it does, or what the operating system reports.
pub fn check_entries(dir: &Path) -> Result<()> {
    match foreign_entry(dir, |name| KNOWN_ENTRIES.iter().any(|known| name == *known))? {
        Some(other) => Err(not_a_cache(dir, &other)),
        None => Ok(()),
    }
}

/// Refuses a directory without a readable index if its files may belong to another program.
pub(super) fn check_without_index(dir: &Path, found: &StoredIndex) -> Result<()> {
    if has_content_only(&dir.join("files"))? {
        tracing::warn!("the index of the cache {} is damaged: all files are fetched again", dir.display());
        return Ok(());
    }
    let may_be_foreign = |name: &OsStr| {
        OWN_DIRECTORIES.iter().any(|own| name == *own) || name == "index" && *found == StoredIndex::Unknown
    };
    match foreign_entry(dir, |name| !may_be_foreign(name))? {
        Some(other) => Err(not_a_cache(dir, &other)),
        None => Ok(()),
    }
}

/// Whether a cache made the directory `files`: all names in it are those of content files.
fn has_content_only(files: &Path) -> Result<bool> {
    let is_hex = |path: &Path, digits| path.file_name().and_then(|name| parse_hex(name, digits)).is_some();
    let directories = list(files)?;
    for directory in &directories {
        if !is_hex(directory, 2) || !directory.is_dir() || !list(directory)?.iter().all(|path| is_hex(path, 16)) {
            return Ok(false);
        }
    }
    Ok(!directories.is_empty())
}

/// The number in a name of exactly so many hexadecimal digits, in lower case.
pub(super) fn parse_hex(name: &OsStr, digits: usize) -> Option<u64> {
    let is_digit = |digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
    u64::from_str_radix(name.to_str().filter(|name| name.len() == digits && name.bytes().all(is_digit))?, 16).ok()
}

fn not_a_cache(dir: &Path, other: &str) -> Error {
    let message = format!("{} is not a cache directory, it holds {other}: choose an empty one", dir.display());
    Error::new(ErrorKind::InvalidInput, message)
}

/// Returns `None` if another process has the lock. Waits for one that is killed: the server of a mount ends a moment
/// after the process that its user has killed.
#[expect(clippy::disallowed_methods, reason = "the callers are threads that may block")]
fn take_lock(dir: &Path) -> Result<Option<File>> {
    let path = dir.join("lock");
    let no_link = OFlags::NOFOLLOW.bits() as i32;
    let lock = File::options().read(true).write(true).create(true).truncate(false).custom_flags(no_link).open(&path);
    let lock = lock.io(|| format!("open {}", path.display()))?;
    for attempt in 0..=KILLED_HOLDER_ATTEMPTS {
        // Asked before the lock, because the holder may end in between.
        let is_last = attempt > 0 && !is_holder_killed(&lock);
        match rustix::fs::flock(&lock, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                note_holder(&lock);
                return Ok(Some(lock));
            }
            Err(Errno::WOULDBLOCK) if is_last => break,
            Err(Errno::WOULDBLOCK) if attempt == 0 => {}
            Err(Errno::WOULDBLOCK) => std::thread::sleep(KILLED_HOLDER_PAUSE),
            Err(error) => return Err(Error::io(format!("lock {}", path.display()), error.into())),
        }
    }
    Ok(None)
}

/// If this fails, others do not wait for the end of this process.
fn note_holder(lock: &File) {
    let _ = lock.write_all_at(&std::process::id().to_le_bytes(), HOLDER_OFFSET);
}

fn is_holder_killed(lock: &File) -> bool {
    let mut pid = [0; 4];
    let _ = lock.read_exact_at(&mut pid, HOLDER_OFFSET);
    let status = std::fs::read_to_string(format!("/proc/{}/status", u32::from_le_bytes(pid))).unwrap_or_default();
    let pending = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("ShdPnd:")?.trim(), 16).ok());
    pending.is_some_and(|signals| signals & 1 << (Signal::KILL.as_raw() - 1) != 0)
}

#[cfg(test)]
mod tests {
    use super::super::disk::Disk;
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn a_directory_with_other_files_is_refused_and_unchanged() {
        let dir = tempfile::tempdir().expect("directory");
        std::fs::write(dir.path().join("thesis.txt"), "x").expect("writes");
        let error = Disk::open(dir.path(), ClusterId(1)).expect_err("refused");
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains("thesis.txt"), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).expect("lists").count(), 1, "nothing was put into it");
    }

    #[test]
    fn foreign_directories_with_cache_names_are_unchanged() {
        for name in OWN_DIRECTORIES {
            let dir = tempfile::tempdir().expect("directory");
            std::fs::create_dir(dir.path().join(name)).expect("mkdir");
            std::fs::write(dir.path().join(name).join("photo.jpg"), "x").expect("writes");
            let error = Disk::open(dir.path(), ClusterId(1)).expect_err("refused");
            assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains(name), "{error}");
            assert!(dir.path().join(name).join("photo.jpg").exists());
        }
    }

    #[test]
    fn a_foreign_index_and_foreign_files_are_unchanged() {
        let dir = tempfile::tempdir().expect("directory");
        std::fs::write(dir.path().join("index"), "of a book").expect("written");
        assert_eq!(Disk::open(dir.path(), ClusterId(1)).expect_err("refused").kind(), ErrorKind::InvalidInput);
        std::fs::create_dir_all(dir.path().join("files/00")).expect("made");
        std::fs::write(dir.path().join("files/00/chapter"), "text").expect("written");
        assert_eq!(Disk::open(dir.path(), ClusterId(1)).expect_err("refused").kind(), ErrorKind::InvalidInput);
        std::fs::remove_file(dir.path().join("index")).expect("removed");
        assert_eq!(Disk::open(dir.path(), ClusterId(1)).expect_err("refused").kind(), ErrorKind::InvalidInput);
        assert!(dir.path().join("files/00/chapter").exists());
    }

    #[test]
    fn each_process_locks_its_own_directory() {
        let root = tempfile::tempdir().expect("directory");
        let open = || Disk::open(root.path(), ClusterId(1)).map(|(disk, _)| disk);
        let mut disks: Vec<Disk> = (0..20).map(|_| open().expect("there is room")).collect();
        let dirs: HashSet<&Path> = disks.iter().map(Disk::dir).collect();
        assert!(dirs.len() == 20 && dirs.contains(root.path()));
        assert_eq!(instance_dirs(root.path()).len(), 20);
        let third = disks.remove(2).dir().to_owned();
        assert_eq!(open().expect("a directory is free").dir(), third);
    }

    #[test]
    fn a_foreign_files_directory_is_unchanged() {
        let dir = tempfile::tempdir().expect("directory");
        let precious = dir.path().join("files");
        std::fs::create_dir(&precious).expect("made");
        std::fs::write(precious.join("thesis"), b"text").expect("written");
        assert_eq!(Disk::open(dir.path(), ClusterId(1)).expect_err("refused").kind(), ErrorKind::InvalidInput);
        assert!(precious.join("thesis").exists());
    }
}
