//! The types of metadata: inodes, directories, content and the cluster.

use super::name::Name;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, InodeId, MapVersion, MetaId, NodeId, NodeUuid, ShardId, StripeId, Version};
use crate::layout::{Extent, Profile, Stripe};
use crate::placement::FailureDomain;
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime};

/// Maximum difference between a client's clock and that of metadata for which the client's times count as times of
/// change. Applying a commit depends on it, so another value needs a new format level.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(60);

/// A point in time: seconds since 1970-01-01 UTC, possibly negative, and nanoseconds 0..1_000_000_000 after that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Timestamp {
    /// Whole seconds.
    pub seconds: i64,
    /// Nanoseconds after the whole second.
    pub nanos: u32,
}

impl Timestamp {
    /// The time from `earlier` to `self`; zero if `earlier` is later.
    pub fn since(self, earlier: Timestamp) -> Duration {
        let nanos = self.as_nanos() - earlier.as_nanos();
        Duration::from_nanos(nanos.clamp(0, i128::from(u64::MAX)) as u64)
    }

    /// Nanoseconds since 1970-01-01 UTC.
    pub fn as_nanos(self) -> i128 {
        i128::from(self.seconds) * 1_000_000_000 + i128::from(self.nanos)
    }

    /// The time this many nanoseconds after 1970-01-01 UTC, or the nearest representable one.
    pub fn from_nanos(nanos: i128) -> Timestamp {
        let seconds = nanos.div_euclid(1_000_000_000).clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        Timestamp { seconds, nanos: nanos.rem_euclid(1_000_000_000) as u32 }
    }

    /// Returns the time if its nanoseconds are valid. Call it on every time from the wire.
    pub fn checked(self) -> Result<Self> {
        if self.nanos < 1_000_000_000 {
            return Ok(self);
        }
        Err(Error::new(
            ErrorKind::InvalidInput,
            format!("{} nanoseconds in a time; less than a second is possible", self.nanos),
        ))
    }

    /// The time `by` before this one.
    pub fn minus(self, by: Duration) -> Timestamp {
        Timestamp::from_nanos(self.as_nanos() - by.as_nanos() as i128)
    }

    /// The time `by` after this one.
    pub fn plus(self, by: Duration) -> Timestamp {
        Timestamp::from_nanos(self.as_nanos() + by.as_nanos() as i128)
    }
}

impl Timestamp {
    /// Whether a client whose clock shows this time at `now` may date changes.
    pub fn is_near(self, now: Timestamp) -> bool {
        self.since(now).max(now.since(self)) <= CLOCK_DIFFERENCE_MAX
    }

    /// Returns the ctime after a commit at `now`. `self` is the ctime before, `mtime` the time of the last write, and
    /// `mtime_before` the mtime before the commit.
    ///
    /// The client has shown `mtime` since the write, so it becomes the ctime. Otherwise the ctime would move at the
    /// commit, and git(1) would consider the file modified. If a program has set the mtime before the commit, that has
    /// already changed the ctime. Any other time far from `now`, as from a wrong clock, is ignored, because backups
    /// rely on the ctime.
    pub fn after_commit(self, mtime_before: Timestamp, mtime: SetTime, now: Timestamp) -> Timestamp {
        let is_near = |time: Timestamp| time.is_near(now);
        match mtime {
            SetTime::At(changed) if changed == mtime_before && is_near(self) => self,
            SetTime::At(changed) if is_near(changed) && is_near(self) => changed.max(self),
            SetTime::At(changed) if is_near(changed) => changed,
            SetTime::At(_) | SetTime::Now => now,
        }
    }
}

impl From<SystemTime> for Timestamp {
    fn from(time: SystemTime) -> Self {
        match time.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => Timestamp { seconds: after.as_secs() as i64, nanos: after.subsec_nanos() },
            Err(error) => {
                let before = error.duration();
                let borrow = before.subsec_nanos() > 0;
                Timestamp {
                    seconds: -(before.as_secs() as i64) - i64::from(borrow),
                    nanos: if borrow { 1_000_000_000 - before.subsec_nanos() } else { 0 },
                }
            }
        }
    }
}

impl From<Timestamp> for SystemTime {
    fn from(time: Timestamp) -> Self {
        let whole = Duration::from_secs(time.seconds.unsigned_abs());
        let second = if time.seconds >= 0 { SystemTime::UNIX_EPOCH + whole } else { SystemTime::UNIX_EPOCH - whole };
        second + Duration::from_nanos(time.nanos.into())
    }
}

/// The kind of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FileKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
}

/// The attributes of an inode, as stat(2) shows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attr {
    /// Its inode number.
    pub ino: InodeId,
    /// Its kind.
    pub kind: FileKind,
    /// Permission bits with suid, sgid and sticky: 0o0000 to 0o7777.
    pub mode: u32,
    /// Number of names (directories: 2 plus the number of subdirectories).
    pub nlink: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Bytes of content (files) or of the target (links), or number of entries (directories).
    pub size: u64,
    /// Bytes in extents, without holes.
    pub allocated: u64,
    /// Last access: the time of creation, or as set. Reads do not change it.
    pub atime: Timestamp,
    /// Last change of content.
    pub mtime: Timestamp,
    /// Last change of content or attributes.
    pub ctime: Timestamp,
    /// The version of its content.
    pub version: Version,
    /// Device number, for devices.
    pub rdev: u32,
    /// Size of the list of its extended attributes, as listxattr(2) counts it: the names and one byte each.
    pub xattr_bytes: u32,
    /// The erasure code for new stripes of a regular file; `None` for everything else.
    pub profile: Option<Profile>,
}

/// The properties of a new inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewInode {
    /// Its kind, with the data that only this kind has.
    pub kind: NewKind,
    /// Permission bits 0o0000 to 0o7777, umask already applied.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group. A parent directory with the sgid bit determines the group instead.
    pub gid: u32,
    /// Last change of content, for a copy that keeps it; otherwise now.
    pub mtime: Option<Timestamp>,
}

impl NewInode {
    /// Takes permissions and owner from a file that it replaces or copies. Setuid and setgid bits are dropped, because
    /// the content is new.
    pub fn with_permissions_of(self, file: &Attr) -> Self {
        NewInode { mode: file.mode & 0o1777, uid: file.uid, gid: file.gid, ..self }
    }
}

/// How to create a name that already exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IfExists {
    /// Fail with [`ErrorKind::Exists`](crate::ErrorKind::Exists).
    Fail,
    /// Answer with the existing inode if it has the same kind, else fail with `Exists`.
    Keep,
    /// Replace a regular file by a regular file. The inode and its links stay. Mode, owner, mtime and content are those
    /// of the new file, as one new version. Any other combination fails with `Exists` or `IsDirectory`.
    Replace,
}

/// The kind of a new inode, with its link target or device number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewKind {
    /// An empty regular file.
    File,
    /// An empty directory.
    Directory,
    /// A symbolic link to this target: 1 to 4095 bytes, no NUL.
    Symlink(Vec<u8>),
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
    /// A character device with its number.
    CharDevice(u32),
    /// A block device with its number.
    BlockDevice(u32),
}

impl NewKind {
    /// The kind without its data.
    pub fn kind(&self) -> FileKind {
        match self {
            NewKind::File => FileKind::File,
            NewKind::Directory => FileKind::Directory,
            NewKind::Symlink(_) => FileKind::Symlink,
            NewKind::Fifo => FileKind::Fifo,
            NewKind::Socket => FileKind::Socket,
            NewKind::CharDevice(_) => FileKind::CharDevice,
            NewKind::BlockDevice(_) => FileKind::BlockDevice,
        }
    }
}

/// A time in a change of attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The leader's time when it orders the operation.
    Now,
    /// This time.
    At(Timestamp),
}

/// Changes of attributes. `None` keeps the value. [`ContentChange`] changes sizes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttrChange {
    /// Permission bits 0o0000 to 0o7777.
    pub mode: Option<u32>,
    /// Owner.
    pub uid: Option<u32>,
    /// Group.
    pub gid: Option<u32>,
    /// Last access.
    pub atime: Option<SetTime>,
    /// Last change of content.
    pub mtime: Option<SetTime>,
}

/// One commit of a file's content, as a change of the content at that time: cuts it to `keep_bytes`, writes `extents`,
/// and extends it to `size_min`.
///
/// It is a change instead of a whole extent list. So an append sends only its tail, two writers of different ranges
/// both keep their data, and the size of the operation does not depend on the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentChange {
    /// The smallest size the file was truncated to since the writer opened it; `None` if it was not.
    pub keep_bytes: Option<u64>,
    /// The new extents in file order, without overlaps. They extend the file if they end past its size.
    pub extents: Vec<Extent>,
    /// Ranges that become holes (offset, length). They are applied after the cut and before the extents.
    pub holes: Vec<(u64, u64)>,
    /// The stripes in `extents` that no commit has named before. A stripe shared by several files is sent with the
    /// first of them or with each. Repeating it unchanged is allowed.
    pub stripes: Vec<Stripe>,
    /// Minimum size after the commit (ftruncate past the end).
    pub size_min: u64,
    /// Last change of content: the time of the last write, or now.
    pub mtime: SetTime,
}

impl ContentChange {
    /// A change of nothing but the times.
    pub fn nothing() -> Self {
        ContentChange {
            keep_bytes: None,
            extents: Vec::new(),
            holes: Vec::new(),
            stripes: Vec::new(),
            size_min: 0,
            mtime: SetTime::Now,
        }
    }
}

/// A file's content: all that is needed to read it without another metadata request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// In file order. Gaps are holes.
    pub extents: Vec<Extent>,
    /// Every stripe in `extents`, once each.
    pub stripes: Vec<Stripe>,
}

impl Content {
    /// Approximate size in memory.
    pub(super) fn bytes(&self) -> usize {
        size_of_val(self.extents.as_slice()) + self.stripes.iter().map(Stripe::memory_bytes).sum::<usize>()
    }
}

/// An entry of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirEntry {
    /// Its name.
    pub name: Name,
    /// Its inode's attributes.
    pub attr: Attr,
    /// The target, for symbolic links.
    pub target: Option<Vec<u8>>,
    /// A file's extents, if requested. Their stripes are in [`Listing::stripes`].
    pub extents: Vec<Extent>,
}

/// A page of a directory, sorted by the bytes of the names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// The entries.
    pub entries: Vec<DirEntry>,
    /// The stripes that the entries' extents name, once each.
    pub stripes: Vec<Stripe>,
    /// Whether more entries follow the last one.
    pub more: bool,
}

/// The result of resolving a path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resolved {
    /// The directory that holds the last component (the root for the root).
    pub parent: InodeId,
    /// The last component after links were followed; `None` for the root.
    pub name: Option<Name>,
    /// The inode; `None` if only the last component is missing.
    pub attr: Option<Attr>,
}

/// The capacity and use of the file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FsStat {
    /// Sum over all nodes that are not down.
    pub capacity_bytes: u64,
    /// Sum over all nodes that are not down.
    pub used_bytes: u64,
    /// Inodes in the namespace.
    pub inodes: u64,
    /// The root directory's erasure code, from which the space for content can be estimated.
    pub profile: Option<Profile>,
}

/// The state of a storage node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// It sends heartbeats and serves reads and writes.
    Up,
    /// It was silent for too long.
    Down,
    /// It sends heartbeats and serves reads, but gets no new shards.
    Draining,
}

/// A storage node in the cluster map.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Its number.
    pub id: NodeId,
    /// The id in its data directory.
    pub uuid: NodeUuid,
    /// Its address, `host:port`.
    pub addr: String,
    /// Its failure domain.
    pub domain: FailureDomain,
    /// Bytes that it may use.
    pub capacity_bytes: u64,
    /// Whether it can be used.
    pub state: NodeState,
}

impl NodeRecord {
    /// Whether it is down and a newer one of `nodes` runs at its address, as after `torchfs store --new` on an empty
    /// disk. Its shards then count as missing, unless it registers again.
    pub fn is_replaced(&self, nodes: &[NodeRecord]) -> bool {
        let is_successor = |new: &NodeRecord| new.id > self.id && new.addr == self.addr && new.state != NodeState::Down;
        self.state == NodeState::Down && nodes.iter().any(is_successor)
    }
}

/// The storage nodes of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterMap {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// Rises with every change.
    pub version: MapVersion,
    /// Sorted by number.
    pub nodes: Vec<NodeRecord>,
}

impl ClusterMap {
    /// Returns the node's record.
    pub fn node(&self, id: NodeId) -> Option<&NodeRecord> {
        self.nodes.iter().find(|node| node.id == id)
    }
}

/// Space and load of a storage node, from its heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// Bytes that it may use in all; 0 if it accepts no writes.
    pub capacity_bytes: u64,
    /// Bytes that its shards take.
    pub used_bytes: u64,
    /// Number of shards.
    pub shards: u64,
    /// Requests in progress.
    pub requests: u32,
    /// Recent median time of a shard write in microseconds; 0 if there was none.
    pub write_us: u32,
}

/// The report that a storage node sends to the leader every
/// [`HEARTBEAT_INTERVAL`](crate::settings::HEARTBEAT_INTERVAL).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// Its number.
    pub node: NodeId,
    /// The id in its data directory.
    pub uuid: NodeUuid,
    /// Its current address.
    pub addr: String,
    /// Its space and load.
    pub load: NodeLoad,
    /// Shards that it has deleted on request.
    pub deleted: Vec<ShardId>,
    /// Shards that it found damaged.
    pub damaged: Vec<ShardId>,
}

/// The error for a node that reports from `addr` while the cluster map has another address for it. The node must stop,
/// because clients cannot find what it stores.
pub fn taken_over(record: &NodeRecord, addr: &str) -> Error {
    let message = format!(
        "storage node {} runs at {} now, its place at {addr} is taken: stop the one that is not wanted; \
         if a data directory was copied, start with an empty one instead of the copy",
        record.id, record.addr
    );
    Error::new(ErrorKind::Exists, message)
}

/// The leader's answer to a [`Heartbeat`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatReply {
    /// The map's version.
    pub map: MapVersion,
    /// Shards to delete, at most a few hundred at a time. A later heartbeat confirms them.
    pub delete: Vec<ShardId>,
    /// The low watermark: shards of uncommitted stripes below this id may be deleted, because the stripes were given up.
    pub low_watermark: StripeId,
}

/// A request to allocate stripes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocate {
    /// Their erasure code.
    pub profile: Profile,
    /// Number of stripes.
    pub stripes: u32,
    /// Approximate size of each shard.
    pub shard_bytes: u32,
    /// Nodes that recently failed the writer.
    pub avoid: Vec<NodeId>,
}

/// A new stripe id with nodes in order of preference. The first k+m nodes get one shard each, and the others are
/// spares. There are fewer than k+m nodes if not enough are up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    /// The new stripe.
    pub stripe: StripeId,
    /// The nodes for its shards.
    pub nodes: Vec<NodeId>,
}

/// A metadata node as `status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaStatus {
    /// Its Raft id.
    pub id: MetaId,
    /// Its address.
    pub addr: String,
    /// One of
    /// - `leader`, `follower` or `learner`
    /// - `joining`: its data directory was lost or copied, and it does not vote yet
    /// - `outdated`: its release is too old to take part
    /// - `down`: it does not answer the leader
    pub state: String,
}

/// A storage node as `status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreStatus {
    /// Its record in the cluster map.
    pub record: NodeRecord,
    /// The load from its last heartbeat to this leader, if there was one.
    pub load: Option<NodeLoad>,
}

/// A summary of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The leader, which sent this answer.
    pub leader: MetaId,
    /// The metadata nodes.
    pub metas: Vec<MetaStatus>,
    /// The storage nodes.
    pub stores: Vec<StoreStatus>,
    /// Number of regular files.
    pub files: u64,
    /// Total size of the files.
    pub bytes: u64,
    /// Bytes of shards with content of these files.
    pub stored_bytes: u64,
    /// Number of their stripes.
    pub stripes: u64,
    /// Stripes with less redundancy than their erasure code requires: a shard is missing, damaged or on a node that is
    /// down, or two shards are on one node.
    pub degraded_stripes: u64,
    /// Shards of these stripes that are known to be damaged or missing.
    pub bad_shards: u64,
    /// The map's version.
    pub map: MapVersion,
    /// Bytes of shards that contain only deleted or replaced content. The nodes delete them after
    /// [`GARBAGE_GRACE`](crate::settings::GARBAGE_GRACE), or when their space is needed.
    pub deleted_bytes: u64,
}
