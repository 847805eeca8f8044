//! The mounts of this machine, from proc_pid_mountinfo(5).

use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::messages::hinted;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use torchfs_protocol::text::printable;

/// File system type of TorchFS mounts.
const TYPE: &str = "fuse.torchfs";

/// A line of proc_pid_mountinfo(5).
#[derive(Debug, PartialEq, Eq)]
pub struct MountInfo {
    /// Unique among the mounts of all namespaces.
    pub id: u64,
    /// `MAJOR:MINOR`.
    pub device: String,
    /// The mounted directory, from the root of the file system. Another one than `/` for bind mounts.
    root: Vec<u8>,
    /// The mountpoint.
    pub point: PathBuf,
    options: String,
    /// The type of the file system.
    pub kind: String,
    source: Vec<u8>,
}

impl MountInfo {
    fn parse(line: &[u8]) -> Option<MountInfo> {
        let mut words = line.split(|&byte| byte == b' ');
        let id = String::from_utf8_lossy(words.next()?).parse().ok()?;
        let device = String::from_utf8_lossy(words.nth(1)?).into_owned();
        let root = unescaped(words.next()?);
        let point = PathBuf::from(OsString::from_vec(unescaped(words.next()?)));
        let options = String::from_utf8_lossy(words.next()?).into_owned();
        let mut words = words.skip_while(|word| *word != b"-").skip(1);
        let kind = String::from_utf8_lossy(words.next()?).into_owned();
        Some(MountInfo { id, device, root, point, options, kind, source: unescaped(words.next()?) })
    }

    /// Whether it is a mount of TorchFS.
    pub fn is_torchfs(&self) -> bool {
        self.kind == TYPE
    }

    fn bucket_url(&self) -> Option<String> {
        Some(printable(&self.source)).filter(|source| self.is_torchfs() && is_bucket_source(source))
    }

    /// Whether both are mounts of one file system. Device numbers alone are used again after an unmount.
    pub fn is_same_file_system(&self, other: &MountInfo) -> bool {
        (&self.device, &self.kind, &self.source) == (&other.device, &other.kind, &other.source)
    }

    /// Whether the mount has an option, such as `ro`.
    pub fn has_option(&self, name: &str) -> bool {
        self.options.split(',').any(|option| option == name)
    }
}

/// A directory of TorchFS that is mounted on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountedDirectory {
    /// The mountpoint.
    pub point: PathBuf,
    /// The metadata nodes that the mount was started with. Empty if unknown, and for the mount of a bucket.
    pub metadata_addrs: Vec<String>,
    /// The mounted directory, from the root of TorchFS.
    pub directory: Vec<u8>,
}

impl MountedDirectory {
    /// `None` if the mount is of another file system.
    fn of(mount: MountInfo) -> Option<Self> {
        if !mount.is_torchfs() {
            return None;
        }
        if mount.bucket_url().is_some() {
            return Some(MountedDirectory { point: mount.point, metadata_addrs: Vec::new(), directory: mount.root });
        }
        // The source is as in fstab(5): HOST:PORT,...:/PATH
        let end = mount.source.windows(2).position(|bytes| bytes == b":/").unwrap_or(mount.source.len());
        let (addrs, path) = mount.source.split_at(end);
        let addrs = String::from_utf8_lossy(addrs).into_owned();
        let metadata_addrs = addrs.split(',').filter(|addr| addr.contains(':')).map(str::to_owned).collect();
        let mut directory = path.get(1..).unwrap_or_default().to_vec();
        while directory.last() == Some(&b'/') {
            directory.pop();
        }
        directory.extend_from_slice(&mount.root);
        if directory.len() > 1 && directory.last() == Some(&b'/') {
            directory.pop();
        }
        Some(MountedDirectory { point: mount.point, metadata_addrs, directory })
    }

    /// The path in TorchFS of a path below the mountpoint.
    pub fn path_in_cluster(&self, path: &Path) -> Vec<u8> {
        let below = path.strip_prefix(&self.point).unwrap_or(Path::new("")).as_os_str().as_bytes();
        let mut found = self.directory.clone();
        if !below.is_empty() {
            if found != b"/" {
                found.push(b'/');
            }
            found.extend_from_slice(below);
        }
        found
    }

    /// The path on this machine of a path in TorchFS, without `/` at its end. `None` if the mount does not show it.
    pub fn path_on_machine(&self, path: &[u8]) -> Option<PathBuf> {
        let below = Path::new(OsStr::from_bytes(path)).strip_prefix(OsStr::from_bytes(&self.directory)).ok()?;
        Some(if below == Path::new("") { self.point.clone() } else { self.point.join(below) })
    }
}

/// The mountpoints of TorchFS on this machine, in the order of mounting.
pub fn mountpoints() -> Result<Vec<PathBuf>> {
    Ok(mounted_directories()?.into_iter().map(|mount| mount.point).collect())
}

/// The directories of TorchFS that are mounted on this machine, in the order of mounting.
pub fn mounted_directories() -> Result<Vec<MountedDirectory>> {
    Ok(mounts()?.into_iter().filter_map(MountedDirectory::of).collect())
}

/// The mount that serves an absolute path without links, if it is a TorchFS. The path itself is not accessed.
pub fn mount_of(path: &Path) -> Result<Option<MountedDirectory>> {
    Ok(serving(mounts()?, path).and_then(MountedDirectory::of))
}

/// Whether the source of a mount is a URL. Metadata nodes have a port before their `:/`.
pub fn is_bucket_source(source: &str) -> bool {
    source.split_once("://").is_some_and(|(scheme, _)| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}

/// The URL of the mounted bucket that serves an absolute path without links. The path itself is not accessed.
pub fn bucket_url_of(path: &Path) -> Result<Option<String>> {
    Ok(serving(mounts()?, path).and_then(|mount| mount.bucket_url()))
}

/// Refuses a path on a mounted bucket, which must not be taken for a path in the default cluster.
/// Fails with `InvalidInput` if it is on one.
pub fn require_cluster(path: &Path) -> Result<()> {
    let Some(url) = bucket_url_of(path)? else { return Ok(()) };
    let message =
        format!("{} is on a mount of {url}, and this needs a cluster", printable(path.as_os_str().as_bytes()));
    let hint =
        "use ordinary programs and the patterns of the shell there; `torchfs import` brings objects into a cluster";
    Err(hinted(Error::new(ErrorKind::InvalidInput, message), hint))
}

/// The innermost mount above a path. A later mount on the same directory hides an earlier one.
fn serving(mounts: Vec<MountInfo>, path: &Path) -> Option<MountInfo> {
    let above = mounts.into_iter().filter(|mount| path.starts_with(&mount.point));
    above.max_by_key(|mount| mount.point.as_os_str().len())
}

fn mounts() -> Result<Vec<MountInfo>> {
    mounts_of(Path::new("/proc/self"))
}

/// The mounts that the process with this directory in /proc sees.
pub fn mounts_of(process: &Path) -> Result<Vec<MountInfo>> {
    let path = process.join("mountinfo");
    let mounts = std::fs::read(&path).io(|| format!("read {}", path.display()))?;
    Ok(mounts.split(|&byte| byte == b'\n').filter_map(MountInfo::parse).collect())
}

/// The topmost mount on a directory.
pub fn topmost_mount(point: &Path) -> Result<Option<MountInfo>> {
    Ok(mounts()?.into_iter().rfind(|mount| mount.point == point))
}

/// Decodes a field of mountinfo: spaces, tabs, line breaks and backslashes are escaped as three octal digits.
fn unescaped(word: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(word.len());
    let mut rest = word;
    while let Some((&byte, behind)) = rest.split_first() {
        let octal = behind.get(..3).filter(|_| byte == b'\\').and_then(|digits| std::str::from_utf8(digits).ok());
        match octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(escaped) => {
                bytes.push(escaped);
                rest = &behind[3..];
            }
            None => {
                bytes.push(byte);
                rest = behind;
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mount(line: &[u8]) -> MountInfo {
        MountInfo::parse(line).expect("a mount")
    }

    #[test]
    fn a_mountinfo_line_is_parsed() {
        let line = br"36 35 98:0 / /mnt/a\040b\134c rw,noatime shared:1 - fuse.torchfs a:1,b:1:/c rw,user_id=0";
        let found = mount(line);
        assert_eq!((found.point.as_path(), found.device.as_str()), (Path::new(r"/mnt/a b\c"), "98:0"));
        assert!(found.is_torchfs() && found.has_option("noatime") && !found.has_option("ro"));
        let line = b"36 35 0:45 / /mnt rw,noatime - fuse.torchfs torchfs rw,user_id=0";
        assert!(mount(line).is_torchfs(), "no optional fields");
        assert!(!mount(b"36 35 98:0 / / rw,noatime - ext4 /dev/vda rw").is_torchfs());
        assert!(MountInfo::parse(b"").is_none());
    }

    #[test]
    fn a_path_in_a_mount_has_a_path_in_the_cluster() {
        let path_in = |root: &str, source: &str, path: &str| {
            let line = format!("36 35 98:0 {root} /mnt rw - fuse.torchfs {source} rw");
            let mount = MountedDirectory::of(mount(line.as_bytes())).expect("of TorchFS");
            (String::from_utf8(mount.path_in_cluster(Path::new(path))).expect("text"), mount.metadata_addrs)
        };
        let addrs = |addrs: &[&str]| addrs.iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(path_in("/", "a:1,b:1", "/mnt/x/y"), ("/x/y".to_owned(), addrs(&["a:1", "b:1"])));
        assert_eq!(path_in("/", "a:1", "/mnt").0, "/");
        assert_eq!(path_in("/", r"[::1]:1:/c\040d/", "/mnt/x"), ("/c d/x".to_owned(), addrs(&["[::1]:1"])));
        assert_eq!(path_in("/", "a:1:/c", "/mnt").0, "/c");
        assert_eq!(path_in("/bound", "a:1:/c", "/mnt/x").0, "/c/bound/x", "a bind mount");
        assert_eq!(path_in("/", "torchfs", "/mnt/x"), ("/x".to_owned(), Vec::new()));
        assert_eq!(path_in("/", "http://h:80/a", "/mnt/x"), ("/x".to_owned(), Vec::new()));
        assert_eq!(path_in("/", "a:1://c", "/mnt").1, addrs(&["a:1"]), "is no URL");
    }

    #[test]
    fn a_path_in_the_cluster_has_a_path_in_the_mount() {
        let path_on = |source: &str, path: &str| {
            let line = format!("36 35 98:0 / /mnt rw - fuse.torchfs {source} rw");
            MountedDirectory::of(mount(line.as_bytes())).expect("of TorchFS").path_on_machine(path.as_bytes())
        };
        assert_eq!(path_on("a:1", "/x/y"), Some("/mnt/x/y".into()));
        assert_eq!(path_on("a:1", "/").expect("the mountpoint").as_os_str(), "/mnt");
        assert_eq!(path_on("a:1:/c", "/c/x"), Some("/mnt/x".into()));
        assert_eq!(path_on("a:1:/c", "/cd"), None);
    }

    #[test]
    fn the_innermost_and_latest_mount_serves_a_path() {
        let lines = [
            "1 0 8:1 / / rw - ext4 /dev/vda rw",
            "2 1 0:5 / /mnt rw - fuse.torchfs a:1 rw",
            "3 2 0:6 / /mnt/scratch rw - tmpfs tmpfs rw",
            "4 1 0:7 / /mnt rw - fuse.torchfs b:1 rw",
        ];
        let serves = |path: &str| {
            let mounts = lines.iter().map(|line| mount(line.as_bytes())).collect();
            serving(mounts, Path::new(path)).expect("the root").device
        };
        assert_eq!(serves("/mnt/x"), "0:7");
        assert_eq!(serves("/mnt/scratch/x"), "0:6");
        assert_eq!(serves("/mntx"), "8:1");
    }
}
