//! [`ControlInode`]: the inodes of `.torchfs`, a directory at the root of every mount that appears in no listing. It
//! describes this mount only. The cluster stores nothing of it.

use std::time::SystemTime;
use torchfs_core::{Error, ErrorKind, InodeId, Result, Version};
use torchfs_protocol::meta::{Attr, FileKind, Name, Timestamp};

/// Extended attribute of a mount's root directory: the id of the process that serves the mount.
pub const PID_ATTRIBUTE: &str = "system.torchfs.pid";

/// Extended attribute of the root directory: the pid namespace in which that id holds, as /proc names it.
pub const PID_NAMESPACE_ATTRIBUTE: &str = "system.torchfs.pid_namespace";

/// Extended attribute of every file. Reading it commits all writes of the mount. Only root and the user who mounted may
/// read it. The value is empty.
pub const COMMIT_ATTRIBUTE: &str = "system.torchfs.commit";

/// Extended attribute of every file and directory: `1` in a snapshot, `0` elsewhere.
pub const FROZEN_ATTRIBUTE: &str = "user.torchfs.frozen";

/// Extended attribute of the root directory: the cache directory, or empty if the mount has none.
pub const CACHE_ATTRIBUTE: &str = "system.torchfs.cache";

/// Extended attribute of the root directory: the number of queued changes, and then the ids of the queues that `torchfs
/// recover` must replay or discard. Spaces separate them.
pub const QUEUE_ATTRIBUTE: &str = "system.torchfs.queue";

/// Its id for a lost queue that has no entry in `torchfs recover`, because the disk has taken none.
pub const UNLISTED_QUEUE: &str = "unlisted";

/// Extended attribute of the root directory. Reading it ends the recording of the mount's trace, because a program that
/// reads the trace would keep the mount in use. The value says whether there was a recording.
pub const RECORDED_ATTRIBUTE: &str = "system.torchfs.recorded";

/// Extended attribute of every file. Reading it makes the mount read its keyring, and follow a new token there. The value
/// is empty.
pub const CREDENTIALS_ATTRIBUTE: &str = "system.torchfs.credentials";

/// Extended attribute of the root directory, if a keeper restarts the server: the id of its process, a space, and the
/// path of the socket at which it takes upgrades.
pub const KEEPER_ATTRIBUTE: &str = "system.torchfs.keeper";

/// Extended attribute of the root directory: a number that rises with each restart of the server.
pub const RESTARTS_ATTRIBUTE: &str = "system.torchfs.restarts";

/// Name of the directory.
const DIRECTORY_NAME: &[u8] = b".torchfs";

/// Inode numbers of the cluster start at 1 and never reach this one.
const FIRST_INODE: u64 = u64::MAX - 16;

/// An inode of `.torchfs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlInode {
    Directory,
    /// Statistics, as JSON.
    Stats,
    /// The version of TorchFS, as text.
    Version,
    /// A trace of all operations, from the open of this file on.
    Trace,
    /// Announced orders of files.
    Schedule,
    /// Requests of programs to the mount, and its replies.
    Control,
    /// On a read-only mount: a symbolic link in place of the directory, to its separate mount.
    Link,
}

impl ControlInode {
    pub const FILES: [(ControlInode, &'static str); 5] = [
        (ControlInode::Control, "control"),
        (ControlInode::Schedule, "schedule"),
        (ControlInode::Stats, "stats"),
        (ControlInode::Trace, "trace"),
        (ControlInode::Version, "version"),
    ];

    pub fn ino(self) -> InodeId {
        InodeId(FIRST_INODE + self as u64)
    }

    pub fn of(ino: InodeId) -> Option<ControlInode> {
        let files = ControlInode::FILES.map(|(file, _)| file);
        files.into_iter().chain([ControlInode::Directory, ControlInode::Link]).find(|inode| inode.ino() == ino)
    }

    /// The inode for a name. `None` if the name is not `.torchfs` and not in it.
    pub fn lookup(parent: InodeId, name: &Name) -> Option<Result<ControlInode>> {
        if parent == InodeId::ROOT && name.as_bytes() == DIRECTORY_NAME {
            return Some(Ok(ControlInode::Directory));
        }
        ControlInode::of(parent)?;
        let found = ControlInode::FILES.into_iter().find(|(_, own)| own.as_bytes() == name.as_bytes());
        Some(
            found
                .map(|(file, _)| file)
                .ok_or_else(|| Error::new(ErrorKind::NotFound, format!(".torchfs has no {name}"))),
        )
    }

    /// Refuses to change `.torchfs` or a name in it.
    pub fn refuse_name_change(parent: InodeId, name: &Name) -> Result<()> {
        ControlInode::lookup(parent, name).map_or(Ok(()), |_| Err(not_permitted()))
    }

    /// Refuses to change an inode of `.torchfs`.
    pub fn refuse_change(ino: InodeId) -> Result<()> {
        ControlInode::of(ino).map_or(Ok(()), |_| Err(not_permitted()))
    }

    /// Attributes, with the time of the mount.
    pub fn attr(self, since: SystemTime) -> Attr {
        let time = Timestamp::from(since);
        let (kind, mode, nlink) = match self {
            ControlInode::Directory => (FileKind::Directory, 0o555, 2),
            ControlInode::Link => (FileKind::Symlink, 0o777, 1),
            ControlInode::Stats | ControlInode::Version => (FileKind::File, 0o444, 1),
            // Only the owner can read it: it contains names in directories that other users may not list.
            ControlInode::Trace => (FileKind::File, 0o400, 1),
            // All users can write here. Requests reach only files that their user can read.
            ControlInode::Schedule | ControlInode::Control => (FileKind::File, 0o666, 1),
        };
        Attr {
            ino: self.ino(),
            kind,
            mode,
            nlink,
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            // As in /proc, the size is unknown until the file is read.
            size: 0,
            allocated: 0,
            atime: time,
            mtime: time,
            ctime: time,
            version: Version::NEW,
            rdev: 0,
            xattr_bytes: 0,
            profile: None,
        }
    }
}

/// The error for a change of `.torchfs`.
pub fn not_permitted() -> Error {
    Error::new(ErrorKind::NotPermitted, ".torchfs describes this mount and cannot be changed")
}
