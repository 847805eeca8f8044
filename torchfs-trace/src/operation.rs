//! [`OperationRecord`]: an operation of a mount, as a trace stores it.

use serde::{Serialize, Serializer};
use std::time::Duration;
use torchfs_core::InodeId;
use torchfs_protocol::meta::Name;

/// One entry of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TraceItem {
    /// An operation. It is added when it is answered.
    Op(OperationRecord),
    /// The name of an inode. It comes before any entry that needs it.
    Name {
        /// The file or directory.
        ino: InodeId,
        /// The directory that contains it.
        parent: InodeId,
        /// Its name there.
        name: Name,
    },
    /// No operation was answered up to this time since the trace began.
    Mark(Duration),
    /// Number of entries that are missing because the queue was full.
    Lost(u64),
}

/// An operation of a mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OperationRecord {
    /// The kind of operation.
    pub op: TracedOp,
    /// When it began, since the beginning of the trace.
    pub began: Duration,
    /// How long it took.
    pub took: Duration,
    /// The thread that requested it; 0 if the kernel did not tell, as for readahead and write-back.
    pub thread: u32,
    /// The file or directory. For an operation on a name, the directory that contains it. For create, the new file.
    pub ino: InodeId,
    /// The handle; 0 without one. For open and create, the new handle. Handles are not reused within a mount.
    pub handle: u64,
    /// The offset in the file.
    pub offset: u64,
    /// Number of bytes requested.
    pub len: u64,
    /// Number of bytes read or written. For open and create, the size of the file.
    pub result: u64,
    /// The error number; 0 for success.
    pub errno: u16,
}

impl OperationRecord {
    /// Creates a record with only its kind set.
    pub fn of(op: TracedOp) -> OperationRecord {
        OperationRecord {
            op,
            began: Duration::ZERO,
            took: Duration::ZERO,
            thread: 0,
            ino: InodeId(0),
            handle: 0,
            offset: 0,
            len: 0,
            result: 0,
            errno: 0,
        }
    }

    /// When it was answered.
    pub fn ended(&self) -> Duration {
        self.began.saturating_add(self.took)
    }
}

macro_rules! ops {
    ($($(#[$doc:meta])* $op:ident = $number:literal $name:literal,)*) => {
        /// The kinds of operations. Their numbers are those of the file format.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[repr(u8)]
        pub enum TracedOp {
            $($(#[$doc])* $op = $number,)*
        }

        impl TracedOp {
            /// All kinds.
            pub const ALL: &[TracedOp] = &[$(TracedOp::$op,)*];

            /// The name shown to users.
            pub fn name(self) -> &'static str {
                match self {
                    $(TracedOp::$op => $name,)*
                }
            }
        }
    };
}

ops! {
    /// open(2) for reading only.
    Open = 1 "open",
    /// open(2) for writing, or for both.
    OpenWrite = 2 "open-write",
    /// open(2) that makes the file.
    Create = 3 "create",
    /// read(2), unless the kernel answers it itself or from its page cache.
    Read = 4 "read",
    /// write(2).
    Write = 5 "write",
    /// close(2) of a descriptor that may have been written to.
    Flush = 6 "close",
    /// The last descriptor of a handle was closed.
    Release = 7 "release",
    /// fsync(2).
    Fsync = 8 "fsync",
    /// A name is looked up in a directory.
    Lookup = 9 "lookup",
    /// stat(2).
    Getattr = 10 "getattr",
    /// chmod(2), chown(2), truncate(2), utimensat(2).
    Setattr = 11 "setattr",
    /// opendir(3).
    Opendir = 12 "opendir",
    /// readdir(3).
    Readdir = 13 "readdir",
    /// closedir(3).
    Releasedir = 14 "releasedir",
    /// fsync(2) of a directory.
    Fsyncdir = 15 "fsyncdir",
    /// mknod(2).
    Mknod = 16 "mknod",
    /// mkdir(2).
    Mkdir = 17 "mkdir",
    /// symlink(2).
    Symlink = 18 "symlink",
    /// link(2).
    Link = 19 "link",
    /// unlink(2).
    Unlink = 20 "unlink",
    /// rmdir(2).
    Rmdir = 21 "rmdir",
    /// rename(2).
    Rename = 22 "rename",
    /// readlink(2).
    Readlink = 23 "readlink",
    /// fallocate(2).
    Fallocate = 24 "fallocate",
    /// copy_file_range(2).
    CopyFileRange = 25 "copy_file_range",
    /// lseek(2) that looks for data or holes.
    Lseek = 26 "lseek",
    /// statfs(2).
    Statfs = 27 "statfs",
    /// getxattr(2).
    Getxattr = 28 "getxattr",
    /// setxattr(2).
    Setxattr = 29 "setxattr",
    /// listxattr(2).
    Listxattr = 30 "listxattr",
    /// removexattr(2).
    Removexattr = 31 "removexattr",
}

impl TracedOp {
    /// The kind with this number in the file format.
    pub(crate) fn of_number(number: u8) -> Option<TracedOp> {
        TracedOp::ALL.iter().copied().find(|&op| op as u8 == number)
    }
}

impl Serialize for TracedOp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
