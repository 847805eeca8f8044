//! The records of each table.

use serde::{Deserialize, Serialize};
use torchfs_protocol::layout::{Profile, Stripe};
use torchfs_protocol::meta::{
    Attr, FROZEN_VERSION, FileKind, Name, NewKind, OriginObject, SnapshotTotals, Timestamp, VersionEnd,
};
use torchfs_protocol::{InodeId, MapVersion, NodeId, StripeId, Version};

/// The next free numbers, and running totals of the tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StateCounters {
    pub next_inode: u64,
    pub next_stripe: StripeId,
    pub next_node: NodeId,
    pub map_version: MapVersion,
    /// An unknown stripe below this id can no longer be committed.
    pub low_watermark: StripeId,
    /// Inodes with a name.
    pub inodes: u64,
    /// Regular files with a name.
    pub files: u64,
    /// Sum of their sizes. It needs more than 64 bits, which three large sparse files exceed.
    pub bytes: u128,
    /// Stripes that are not garbage.
    pub stripes: u64,
    /// Size of their shards that are on a node.
    pub stored_bytes: u64,
    /// Number of their shards that are known to be bad.
    pub bad_shards: u64,
}

/// An inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InodeRecord {
    pub body: InodeBody,
    pub mode: u32,
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    pub allocated: u64,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
    pub version: Version,
    /// Total length of the names of its extended attributes, with one more byte for each.
    pub xattr_bytes: u32,
    /// When it lost its last name.
    pub orphan_since: Option<Timestamp>,
}

/// The type of an inode, with the data that only this type has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredBody", into = "StoredBody")]
pub(super) enum InodeBody {
    File {
        /// The erasure code that was in effect when the file was created.
        profile: Profile,
        /// The directory in which the file got its last name. `None` if that was before format level 7.
        directory: Option<InodeId>,
    },
    /// The root is its own parent. A directory without an erasure code inherits its parent's.
    Directory {
        parent: InodeId,
        profile: Option<Profile>,
    },
    Symlink(Vec<u8>),
    Fifo,
    Socket,
    CharDevice(u32),
    BlockDevice(u32),
}

/// The encoding of [`InodeBody`]. Variants are appended.
#[derive(Debug, Serialize, Deserialize)]
enum StoredBody {
    File { profile: Profile },
    Directory { parent: InodeId, profile: Option<Profile> },
    Symlink(Vec<u8>),
    Fifo,
    Socket,
    CharDevice(u32),
    BlockDevice(u32),
    FileIn { profile: Profile, directory: InodeId },
}

impl From<StoredBody> for InodeBody {
    fn from(stored: StoredBody) -> Self {
        match stored {
            StoredBody::File { profile } => InodeBody::File { profile, directory: None },
            StoredBody::FileIn { profile, directory } => InodeBody::File { profile, directory: Some(directory) },
            StoredBody::Directory { parent, profile } => InodeBody::Directory { parent, profile },
            StoredBody::Symlink(target) => InodeBody::Symlink(target),
            StoredBody::Fifo => InodeBody::Fifo,
            StoredBody::Socket => InodeBody::Socket,
            StoredBody::CharDevice(number) => InodeBody::CharDevice(number),
            StoredBody::BlockDevice(number) => InodeBody::BlockDevice(number),
        }
    }
}

impl From<InodeBody> for StoredBody {
    fn from(body: InodeBody) -> Self {
        match body {
            InodeBody::File { profile, directory: None } => StoredBody::File { profile },
            InodeBody::File { profile, directory: Some(directory) } => StoredBody::FileIn { profile, directory },
            InodeBody::Directory { parent, profile } => StoredBody::Directory { parent, profile },
            InodeBody::Symlink(target) => StoredBody::Symlink(target),
            InodeBody::Fifo => StoredBody::Fifo,
            InodeBody::Socket => StoredBody::Socket,
            InodeBody::CharDevice(number) => StoredBody::CharDevice(number),
            InodeBody::BlockDevice(number) => StoredBody::BlockDevice(number),
        }
    }
}

impl InodeBody {
    pub(super) fn new(kind: &NewKind, parent: InodeId, profile: Profile) -> InodeBody {
        match kind {
            NewKind::File => InodeBody::File { profile, directory: None },
            NewKind::Directory => InodeBody::Directory { parent, profile: None },
            NewKind::Symlink(target) => InodeBody::Symlink(target.clone()),
            NewKind::Fifo => InodeBody::Fifo,
            NewKind::Socket => InodeBody::Socket,
            NewKind::CharDevice(number) => InodeBody::CharDevice(*number),
            NewKind::BlockDevice(number) => InodeBody::BlockDevice(*number),
        }
    }

    pub(super) fn kind(&self) -> FileKind {
        match self {
            InodeBody::File { .. } => FileKind::File,
            InodeBody::Directory { .. } => FileKind::Directory,
            InodeBody::Symlink(_) => FileKind::Symlink,
            InodeBody::Fifo => FileKind::Fifo,
            InodeBody::Socket => FileKind::Socket,
            InodeBody::CharDevice(_) => FileKind::CharDevice,
            InodeBody::BlockDevice(_) => FileKind::BlockDevice,
        }
    }
}

impl InodeRecord {
    /// An empty inode of root with one name.
    pub(super) fn new(body: InodeBody, mode: u32, now: Timestamp) -> Self {
        InodeRecord {
            nlink: if body.kind() == FileKind::Directory { 2 } else { 1 },
            body,
            mode,
            uid: 0,
            gid: 0,
            size: 0,
            allocated: 0,
            atime: now,
            mtime: now,
            ctime: now,
            version: Version(0),
            xattr_bytes: 0,
            orphan_since: None,
        }
    }

    pub(super) fn kind(&self) -> FileKind {
        self.body.kind()
    }

    pub(super) fn is_directory(&self) -> bool {
        self.kind() == FileKind::Directory
    }

    /// Whether it belongs to a snapshot, or did before it lost its last name.
    pub(super) fn is_frozen(&self) -> bool {
        self.version == FROZEN_VERSION
    }

    pub(super) fn attr(&self, ino: InodeId) -> Attr {
        Attr {
            ino,
            kind: self.kind(),
            mode: self.mode,
            nlink: self.nlink,
            uid: self.uid,
            gid: self.gid,
            size: self.size,
            allocated: self.allocated,
            atime: self.atime,
            mtime: self.mtime,
            ctime: self.ctime,
            version: self.version,
            rdev: match self.body {
                InodeBody::CharDevice(number) | InodeBody::BlockDevice(number) => number,
                _ => 0,
            },
            xattr_bytes: self.xattr_bytes,
            profile: match self.body {
                InodeBody::File { profile, .. } => Some(profile),
                _ => None,
            },
        }
    }
}

/// What an earlier version belongs to: a name in a directory, or a file whose content was replaced.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct VersionOwner {
    pub ino: InodeId,
    pub name: Option<Name>,
}

/// An earlier version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct VersionRecord {
    pub ino: InodeId,
    pub end: VersionEnd,
    /// The cluster time at which it ended.
    pub since: Timestamp,
    /// The wall time at which it ended.
    pub ended: Timestamp,
    pub retention_seconds: u32,
    /// Its bytes in extents at that time.
    pub bytes: u64,
}

/// A directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EntryRecord {
    pub ino: InodeId,
    pub kind: FileKind,
}

/// The names of an inode that the totals of directories include.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NamesRecord {
    pub count: u32,
    /// Of their directories, the one with the lowest number.
    pub charged: InodeId,
}

/// A stripe and its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StripeRecord {
    pub stripe: Stripe,
    /// Total length of all extents that name the stripe.
    pub live_bytes: u64,
    /// Bit `i` is set if shard `i` is known to be damaged or missing.
    pub bad: u64,
    /// When its last live byte was removed.
    pub garbage_since: Option<Timestamp>,
}

impl StripeRecord {
    /// Whether it has less redundancy than its erasure code requires, even with all nodes up.
    pub(super) fn is_flawed(&self) -> bool {
        self.bad != 0 || self.stripe.is_under_spread()
    }

    /// Whether a shard with bytes is missing, damaged, or not the first good one on its node.
    pub(super) fn is_shard_flawed(&self, index: usize) -> bool {
        let holder = |index: usize| self.stripe.nodes[index].filter(|_| self.bad & 1 << index == 0);
        holder(index).is_none_or(|node| (0..index).any(|other| holder(other) == Some(node)))
    }

    /// Total size of its shards that are on a node.
    pub(super) fn stored_bytes(&self) -> u64 {
        let placed = self.stripe.nodes.iter().enumerate().filter(|(_, node)| node.is_some());
        placed.map(|(index, _)| self.stripe.shape.shard_len(index) as u64).sum()
    }
}

/// What each change of a stripe must know about snapshots. It is stored from the first snapshot on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotSummary {
    pub totals: SnapshotTotals,
    pub hold: StripeHold,
}

/// What happens to stripes without live bytes. A build may still name them, because it copies an earlier state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StripeHold {
    /// They are garbage.
    #[default]
    Off,
    /// They are listed instead.
    On,
    /// New ones are garbage, and those in the list from this one on have yet to become so.
    Releasing(StripeId),
    /// [`StripeHold::On`] for builds that overlap, from format level 10 on. Each build has an epoch, which is higher
    /// than those of all earlier ones.
    Shared {
        /// That of the latest start. Stripes are listed with it.
        epoch: u64,
        /// The stripe from which the list may have some that no running build needs.
        releasing: Option<StripeId>,
    },
}

/// The record of a client. Its answers are separate records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ClientRecord {
    /// The client has received all answers below this sequence number.
    pub floor: u64,
    /// When the client was last heard of, accurate to one minute.
    pub seen: Timestamp,
}

/// An object at an origin that extents name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ObjectRecord {
    pub object: OriginObject,
    /// The sum of the lengths of these extents.
    pub live_bytes: u64,
}
