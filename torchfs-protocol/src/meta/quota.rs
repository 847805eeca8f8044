//! Quotas, and the totals that metadata keeps for the tree below each directory.

use super::types::{Attr, FileKind};
use crate::error::{Error, ErrorDetail, ErrorKind, Result};
use crate::ids::InodeId;
use serde::{Deserialize, Serialize};
use std::ops::{AddAssign, Neg};

/// Maximum number of directories in one query for totals, and of quotas in one answer.
pub const TOTALS_MAX: usize = 4096;

/// With less remaining quota than this, nothing is queued for write-back, because a queue cannot fail for a quota.
const QUEUE_ROOM_BYTES: u64 = 256 << 20;
const QUEUE_ROOM_FILES: u64 = 8192;

/// How the text of each error for a quota begins.
const QUOTA_EXCEEDED: &str = "quota exceeded: ";

/// The limits of everything below a directory. `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Quota {
    /// The sizes of files, without holes and parity. Earlier versions do not count.
    pub bytes: Option<u64>,
    /// Files, directories and links. A file with several names counts once.
    pub files: Option<u64>,
}

impl Quota {
    /// Creates a quota.
    pub fn new(bytes: Option<u64>, files: Option<u64>) -> Self {
        Quota { bytes, files }
    }

    /// Checks a change, after which the directory has `totals`. A change that raises nothing always passes.
    /// The error is the limit that the change exceeds.
    pub fn check(self, totals: TreeTotals, change: TreeTotals) -> Result<(), QuotaExcess> {
        let check = |limit: Option<u64>, total: i128, change: i128, unit| match limit {
            Some(limit) if change > 0 && total > limit.into() => Err(QuotaExcess { limit, total, unit }),
            _ => Ok(()),
        };
        check(self.bytes, totals.allocated, change.allocated, "bytes")?;
        check(self.files, totals.inodes(), change.inodes(), "files and directories")
    }
}

/// A limit that a change would pass.
#[derive(Clone, Copy, Debug)]
pub struct QuotaExcess {
    limit: u64,
    total: i128,
    unit: &'static str,
}

impl QuotaExcess {
    /// The error for the quota of the directory at a path. Its text is stored with the answer.
    pub fn error(self, path: &str) -> Error {
        let QuotaExcess { limit, total, unit } = self;
        quota_exceeded(&format!("{path} may have {limit} {unit}, and would have {total}"))
    }
}

/// The error that programs see as EDQUOT.
pub fn quota_exceeded(cause: &str) -> Error {
    Error::new(ErrorKind::NoSpace, format!("{QUOTA_EXCEEDED}{cause}")).with_detail(Some(ErrorDetail::Quota))
}

/// Gives an error of [`quota_exceeded`] its detail back, after it was stored as a kind and a text.
pub fn with_quota_detail(error: Error) -> Error {
    match error.to_string().strip_prefix(QUOTA_EXCEEDED) {
        Some(cause) if error.kind() == ErrorKind::NoSpace => quota_exceeded(cause),
        _ => error,
    }
}

/// A directory with a quota.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QuotaUsage {
    /// The directory.
    pub ino: InodeId,
    /// Its present path from the root of the cluster.
    pub path: Vec<u8>,
    /// Its limits.
    pub quota: Quota,
    /// What counts against [`Quota::bytes`].
    pub bytes: u64,
    /// What counts against [`Quota::files`].
    pub files: u64,
    /// Its snapshots. `None` until all metadata nodes are upgraded, and if the client may not read the directory.
    // It comes with a query of its own, because the encoding of the others is fixed.
    #[serde(skip)]
    pub snapshots: Option<SnapshotUsage>,
}

/// The snapshots of a directory, together with those of the directories below it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotUsage {
    /// The sizes of their files, without holes and parity. The snapshots of one source count a file once until it
    /// changes. It does not matter whether the source still has the file.
    pub bytes: u64,
    /// A snapshot fails if it would raise [`SnapshotUsage::bytes`] above this. `None` is no limit.
    pub limit: Option<u64>,
}

impl SnapshotUsage {
    /// Snapshots that use `bytes`, with their limit if they have one.
    pub fn new(bytes: u64, limit: Option<u64>) -> Self {
        SnapshotUsage { bytes, limit }
    }
}

impl QuotaUsage {
    /// Describes a directory with these totals.
    pub fn new(ino: InodeId, path: Vec<u8>, quota: Quota, totals: TreeTotals) -> Self {
        let (bytes, files) = (TreeTotals::clamped(totals.allocated), TreeTotals::clamped(totals.inodes()));
        QuotaUsage { ino, path, quota, bytes, files, snapshots: None }
    }
}

/// One limit of a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitRoom {
    /// The limit, in bytes or files.
    pub limit: u64,
    /// What can still be added.
    pub free: u64,
}

/// Of the quotas on and above a directory, the limits with the least remaining quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaRoom {
    /// The tightest limit on bytes, if there is one.
    pub bytes: Option<LimitRoom>,
    /// The tightest limit on files, if there is one.
    pub files: Option<LimitRoom>,
}

impl QuotaRoom {
    /// Takes one more quota into account.
    pub fn narrow(&mut self, quota: Quota, totals: TreeTotals) {
        let narrow = |room: &mut Option<LimitRoom>, limit: Option<u64>, total: i128| {
            let other = limit.map(|limit| LimitRoom { limit, free: TreeTotals::clamped(i128::from(limit) - total) });
            *room = room.iter().copied().chain(other).min_by_key(|room| (room.free, room.limit));
        };
        narrow(&mut self.bytes, quota.bytes, totals.allocated);
        narrow(&mut self.files, quota.files, totals.inodes());
    }

    /// Whether enough quota remains for a queue of changes.
    pub fn permits_queues(self) -> bool {
        self.bytes.is_none_or(|room| room.free >= QUEUE_ROOM_BYTES)
            && self.files.is_none_or(|room| room.free >= QUEUE_ROOM_FILES)
    }
}

/// What a writer may add.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRoom {
    /// The limit on bytes with the least remaining quota.
    pub quota: Option<LimitRoom>,
    /// Whether the storage nodes have space.
    pub storage: StorageRoom,
}

/// Whether the storage nodes can take a stripe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StorageRoom {
    /// They can take many.
    #[default]
    Ample,
    /// They can, but only a few more.
    Short,
    /// They cannot, but deleted data is being reclaimed. Whether that suffices shows later.
    BeingFreed,
}

/// What is below a directory, without the directory itself; or a change of that.
///
/// A file with several names counts in the directory with the lowest number of those that name it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeTotals {
    /// Regular files.
    pub files: i128,
    /// Directories at any depth.
    pub directories: i128,
    /// Symbolic links and special files.
    pub others: i128,
    /// The sizes of all files, with their holes.
    pub bytes: i128,
    /// The bytes without holes.
    pub allocated: i128,
    /// Files with bytes that exist only at an origin.
    pub origin_files: i128,
    /// The bytes that exist only at an origin.
    pub origin_bytes: i128,
    /// Names of files that have several.
    pub shared_names: i128,
}

impl TreeTotals {
    /// The totals of one inode, of whose allocated bytes `origin_bytes` exist only at an origin.
    pub fn of(attr: &Attr, origin_bytes: u64) -> Self {
        let none = TreeTotals::default();
        match attr.kind {
            FileKind::Directory => TreeTotals { directories: 1, ..none },
            FileKind::File => TreeTotals {
                files: 1,
                bytes: attr.size.into(),
                allocated: attr.allocated.into(),
                origin_files: (origin_bytes > 0).into(),
                origin_bytes: origin_bytes.into(),
                ..none
            },
            _ => TreeTotals { others: 1, ..none },
        }
    }

    /// The totals of so many names of a file that has several.
    pub fn of_shared_names(shared_names: i128) -> Self {
        TreeTotals { shared_names, ..TreeTotals::default() }
    }

    /// Files, directories and others.
    pub fn inodes(self) -> i128 {
        self.files + self.directories + self.others
    }

    /// A total in 64 bits, which three large sparse files exceed.
    pub fn clamped(total: i128) -> u64 {
        u64::try_from(total.max(0)).unwrap_or(u64::MAX)
    }
}

impl AddAssign for TreeTotals {
    fn add_assign(&mut self, other: TreeTotals) {
        self.files += other.files;
        self.directories += other.directories;
        self.others += other.others;
        self.bytes += other.bytes;
        self.allocated += other.allocated;
        self.origin_files += other.origin_files;
        self.origin_bytes += other.origin_bytes;
        self.shared_names += other.shared_names;
    }
}

impl Neg for TreeTotals {
    type Output = TreeTotals;

    fn neg(self) -> TreeTotals {
        TreeTotals {
            files: -self.files,
            directories: -self.directories,
            others: -self.others,
            bytes: -self.bytes,
            allocated: -self.allocated,
            origin_files: -self.origin_files,
            origin_bytes: -self.origin_bytes,
            shared_names: -self.shared_names,
        }
    }
}
