//! All mutations of metadata.
//!
//! [`MetaOp`] is the write request, the Raft log entry, the input of the state machine's `match`, and the alphabet of
//! the property tests. [`MetaOp::rules`] is a table of their permissions and format levels. Programs match the enum
//! without a wildcard, so new operations belong to [`ExtendedOp`]. CONTRIBUTING.md lists the steps.

use super::added_op::AddedOp;
use super::delegation::FORMAT_LEVEL_WRITE_BACK;
use super::extended_op::ExtendedOp;
use super::feed::ChangedObject;
use super::format_level::{FORMAT_LEVEL_0_4, FORMAT_LEVEL_0_5, FORMAT_LEVEL_0_6, FORMAT_LEVEL_0_7, FORMAT_LEVEL_0_8};
use super::internal_op::InternalOp;
use super::lock::{FileLock, LockAction};
use super::maintenance::{BackupStep, MaintenanceOp};
use super::name::{Name, XattrName};
use super::nested_batch::{NestedBatch, NestedContent, NoBatch};
use super::origin::FORMAT_LEVEL_ORIGINS;
use super::publish::{FilePublication, PublishOp, PublishedContent, TRANSACTION_OPS_MAX};
use super::quota::FORMAT_LEVEL_QUOTAS;
use super::snapshot::SnapshotOp;
use super::types::{Attr, AttrChange, ContentChange, IfExists, NewInode};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, InodeId, NodeId, NodeUuid, ShardId, StripeId, Version};
use crate::integrity::ShardHash;
use crate::layout::Profile;
use crate::placement::FailureDomain;
use crate::security::{FORMAT_LEVEL_SCOPES, Permission, SecurityOp};
use crate::settings::BATCH_OPS_MAX;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// From this format level on, metadata stores the [hashes](crate::layout::Stripe::hashes) of shards.
pub const FORMAT_LEVEL_HASHES: u32 = 4;

/// From this format level on, shards can move to other nodes.
pub const FORMAT_LEVEL_REPAIR: u32 = 5;

/// From this format level on, metadata nodes can be added and removed, and backups restored.
pub const FORMAT_LEVEL_MEMBERS: u32 = 6;

/// From this format level on, [earlier versions](super::FileVersion) are kept.
pub const FORMAT_LEVEL_VERSIONS: u32 = 7;

/// Maximum size of the values of all extended attributes of one inode, from format level 8 on. An inode that has more
/// keeps them, but they cannot grow.
pub const XATTR_VALUES_BYTES_MAX: usize = 1 << 20;

/// Maximum number of extents and stripes of a commit that is batched with other operations.
const SHORT_CHANGE_MAX: usize = 64;

/// Maximum size of an extended attribute's value in an operation that is batched with others.
const SHORT_VALUE_BYTES_MAX: usize = 4096;

/// The treatment of an existing target in a rename.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    /// Replace it, by the rules of rename(2).
    Replace,
    /// Fail with `Exists` (RENAME_NOREPLACE).
    NoReplace,
    /// Swap the two (RENAME_EXCHANGE).
    Exchange,
}

/// Whether an extended attribute may already exist (setxattr(2)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum XattrMode {
    /// It may exist.
    Either,
    /// It must not exist (XATTR_CREATE).
    Create,
    /// It must exist (XATTR_REPLACE).
    Replace,
}

/// A mutation of the namespace or of the cluster state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaOp {
    /// Creates an inode with a name, and with content if given (regular files only). Answers `Named`.
    Create {
        /// The directory.
        parent: InodeId,
        /// The name in it.
        name: Name,
        /// The new inode.
        inode: NewInode,
        /// What to do if the name exists.
        if_exists: IfExists,
        /// Initial content.
        content: Option<ContentChange>,
    },
    /// Adds a name to an inode that is not a directory. Answers `Named`.
    Link {
        /// The inode.
        ino: InodeId,
        /// The directory of the new name.
        parent: InodeId,
        /// The new name.
        name: Name,
    },
    /// Removes a name that is not a directory's. Answers `Named` with the resulting inode (`nlink` may be 0).
    Unlink {
        /// The directory.
        parent: InodeId,
        /// The name.
        name: Name,
    },
    /// Removes an empty directory. Answers `Named` with the resulting inode (`nlink` is 0).
    Rmdir {
        /// The directory that holds it.
        parent: InodeId,
        /// Its name.
        name: Name,
    },
    /// Moves a name and atomically replaces the target. Answers `Renamed`.
    Rename {
        /// The old directory.
        parent: InodeId,
        /// The old name.
        name: Name,
        /// The new directory.
        new_parent: InodeId,
        /// Under this name.
        new_name: Name,
        /// What to do with an existing target.
        mode: RenameMode,
    },
    /// Changes attributes. Answers `Attr`.
    SetAttr {
        /// The inode.
        ino: InodeId,
        /// The new values.
        change: AttrChange,
    },
    /// Commits new content of a regular file, which makes it visible. Answers `Attr`. Also works on an inode without a
    /// name, until it is deleted.
    Commit {
        /// The file.
        ino: InodeId,
        /// The change.
        change: ContentChange,
    },
    /// Sets an extended attribute. Answers `Done`.
    SetXattr {
        /// The inode.
        ino: InodeId,
        /// The name with its namespace, like `user.label`.
        name: XattrName,
        /// At most 64 KiB, and [`XATTR_VALUES_BYTES_MAX`] with the other values of the inode.
        value: Vec<u8>,
        /// Whether the attribute may already exist.
        mode: XattrMode,
    },
    /// Removes an extended attribute. Answers `Done`.
    RemoveXattr {
        /// The inode.
        ino: InodeId,
        /// The attribute.
        name: XattrName,
    },
    /// Sets the erasure code for new files in a directory and below it. `None` inherits the parent's erasure code. Answers
    /// `Done`.
    SetProfile {
        /// The directory.
        ino: InodeId,
        /// The erasure code.
        profile: Option<Profile>,
    },
    /// Carries a newer operation, such as an [added one](MetaOp::added). Otherwise it is refused; see [`NestedBatch`].
    NestedBatch(NestedBatch),
    /// Reports shards that a client found damaged or missing. Answers `Done`. Shards of unknown stripes are ignored.
    ReportShards(Vec<ShardId>),
    /// Registers a storage node, when it is new and after each restart. Answers `Registered`. Fails with `Exists` if
    /// the node was recently heard from at another address.
    Register {
        /// The id in its data directory.
        uuid: NodeUuid,
        /// Its address.
        addr: String,
        /// Its failure domain.
        domain: FailureDomain,
        /// Bytes that it may use.
        capacity_bytes: u64,
    },
    /// Changes the cluster's own state. Only the leader proposes it. Answers `Done` unless stated otherwise.
    Internal(InternalOp),
    /// Removes a storage node that is down. Answers `Done`. Fails with `InvalidInput` while the node is up, and with
    /// `Conflict` if a stripe would be lost.
    RemoveNode(NodeId),
    /// Reports that a storage node has read shards that were reported as damaged or missing, and that they are good.
    /// Answers `Done`. Other shards are ignored. Only for releases without [`MetaOp::ReportHashes`].
    ReportGoodShards(Vec<ShardId>),
    /// A [`MetaOp::Commit`] that fails with `Stale`, without a change, if the file has another version.
    CommitIfVersion {
        /// The file.
        ino: InodeId,
        /// The version that the change is based on.
        version: Version,
        /// The change.
        change: ContentChange,
    },
    /// Takes or releases a lock on a range of a regular file. Answers `Lock`.
    SetLock {
        /// The file.
        ino: InodeId,
        /// The action.
        action: LockAction,
        /// The lock.
        lock: FileLock,
    },
    /// Changes tokens or access rules. Answers `Done`.
    Security(SecurityOp),
    /// Reports that a storage node has stored a shard durably, and replaces the shard's node in the stripe. Answers
    /// `Done`. Fails with `Conflict` if the shard is no longer on `from`, and with `Stale` if no file uses the stripe.
    MoveShard {
        /// The shard.
        shard: ShardId,
        /// The node that had it before.
        from: Option<NodeId>,
        /// The node that has it now.
        to: NodeId,
    },
    /// Reports the hashes of good shards on a storage node. Answers `Done`. Hashes that metadata does not know yet are
    /// stored. Shards with the known hash no longer count as damaged.
    ReportHashes {
        /// The node.
        node: NodeId,
        /// The hashes.
        hashes: Vec<(ShardId, ShardHash)>,
    },
    /// Begins or cancels the draining of a storage node: it gets no new shards, and its shards move to other nodes.
    /// Answers `Done`.
    SetDraining {
        /// The node.
        node: NodeId,
        /// Whether it is drained.
        is_draining: bool,
    },
    /// Begins or cancels the movement of shards from fuller storage nodes to emptier ones. It ends by itself. Answers
    /// `Done`.
    SetRebalancing(bool),
    /// Gives an [earlier version](super::FileVersion) a name. Answers `Renamed`.
    RestoreVersion {
        /// The version.
        version: InodeId,
        /// The directory.
        parent: InodeId,
        /// The name in it.
        name: Name,
        /// Whether to replace what has the name, as a rename does. Otherwise the operation fails with `Exists`.
        may_replace: bool,
    },
    /// Ends the retention and the grace period of inodes without a name, and of their earlier content. They are deleted
    /// within seconds, unless a client reports them as open. Answers `Done`. Other inodes are ignored.
    DropVersions(Vec<InodeId>),
    /// Sets how long earlier versions are kept in a directory and below it. `None` inherits the parent's retention.
    /// Answers `Done`.
    SetRetention {
        /// The directory.
        ino: InodeId,
        /// The retention in whole seconds.
        retention: Option<Duration>,
    },
    /// Replaces extents of a file by a copy of their bytes. The version and the times stay, so cached content stays
    /// valid. Answers `Done`. Fails with `Stale` if the file has another version, and with `InvalidInput` if its size or
    /// its holes would change.
    MoveExtents {
        /// The file.
        ino: InodeId,
        /// The version that was copied.
        version: Version,
        /// The new extents and their stripes. Its time is ignored.
        change: ContentChange,
    },
}

/// The answer to a [`MetaOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpReply {
    /// The operation succeeded.
    Done,
    /// The operation succeeded with this inode.
    Attr(Attr),
    /// Cannot occur. [`MetaResponse`](super::MetaResponse) uses this variant number for a batch.
    Batch(NoBatch),
    /// The storage node is registered.
    Registered {
        /// Its number.
        node: NodeId,
        /// The cluster that the node belongs to.
        cluster: ClusterId,
    },
    /// The first of the reserved stripe ids.
    Stripes(StripeId),
    /// A name was moved.
    Renamed {
        /// The moved inode.
        moved: Attr,
        /// The inode that had the new name before: it was swapped, or has lost this name.
        other: Option<InodeId>,
    },
    /// A name was created or removed.
    Named {
        /// The inode of the name, after the operation.
        attr: Attr,
        /// The directory of the name, after the operation.
        folder: Attr,
    },
    /// The answer to a request for a lock.
    Lock {
        /// The file, after the operation.
        attr: Attr,
        /// The conflicting lock; `None` if the request succeeded.
        conflict: Option<FileLock>,
    },
}

/// What nodes and clients need to know about an operation, besides its effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpRules {
    /// What the sender must be permitted to do.
    pub(crate) permission: Permission,
    /// See [`MetaOp::format_level`].
    format_level: u32,
    /// Whether it is small and fast, so that clients batch it with others.
    pub(super) is_batched: bool,
    /// Whether it adds records to the state. Then it is refused while the disks of the metadata nodes are full.
    pub adds_records: bool,
}

/// Checks that a cluster at the format level `active` can apply a change that needs the level `needed`.
///
/// # Errors
/// `Unsupported`, with the advice to upgrade.
pub fn check_format_level(needed: u32, active: u32) -> Result<()> {
    if needed <= active {
        return Ok(());
    }
    let message = format!(
        "this change needs format level {needed}, and the metadata cluster uses level {active}: install torchfs {} or \
         later on every metadata node, and start them without --format-level",
        env!("CARGO_PKG_VERSION")
    );
    Err(Error::new(ErrorKind::Unsupported, message))
}

/// Whether a change of content is small enough to be batched.
fn is_short(change: &ContentChange) -> bool {
    change.extents.len() + change.stripes.len() <= SHORT_CHANGE_MAX
}

impl MetaOp {
    /// The operation of release 0.2 that this one carries.
    #[must_use]
    pub fn added(&self) -> Option<&AddedOp> {
        self.extended()?.added()
    }

    /// The operation that this one carries, if that is newer than this enum.
    #[doc(hidden)]
    #[must_use]
    pub fn extended(&self) -> Option<&ExtendedOp> {
        if let MetaOp::NestedBatch(NestedBatch(NestedContent::Extended(op))) = self { Some(op) } else { None }
    }

    /// The operation of publishing that this one carries.
    #[doc(hidden)]
    #[must_use]
    pub fn publishing(&self) -> Option<&PublishOp> {
        if let Some(ExtendedOp::Publish(op)) = self.extended() { Some(op) } else { None }
    }

    /// # Errors
    /// `InvalidInput` if a batch has too many operations.
    #[doc(hidden)]
    pub fn check_count(ops: &[MetaOp]) -> Result<()> {
        let (count, limit) = match ops.first().and_then(MetaOp::publishing) {
            Some(PublishOp::Transaction { expected, .. }) => (expected.len().max(ops.len() - 1), TRANSACTION_OPS_MAX),
            _ => (ops.len(), BATCH_OPS_MAX),
        };
        if count <= limit {
            return Ok(());
        }
        Err(Error::new(ErrorKind::InvalidInput, format!("batch of {count} operations; at most {limit} are possible")))
    }

    /// If the operation begins a snapshot, makes the token of its connection the maker.
    pub(crate) fn set_snapshot_maker(
        &mut self,
        token: Option<crate::security::TokenId>,
        format_level: impl Fn() -> u32,
    ) {
        if let MetaOp::NestedBatch(NestedBatch(NestedContent::Extended(op))) = self
            && let ExtendedOp::Snapshot(op) = &mut **op
        {
            op.set_maker(token, format_level());
        }
    }

    /// Whether clients may propose the operation.
    #[must_use]
    pub fn is_public(&self) -> bool {
        !matches!(self, MetaOp::Internal(_)) && self.extended().is_none_or(ExtendedOp::is_public)
    }

    /// The table of all operations. Every operation needs a row. Its format level is the one that its first release
    /// introduced.
    #[must_use]
    pub fn rules(&self) -> OpRules {
        let (permission, format_level) = (Permission::ChangeFiles, 1);
        let file = OpRules { permission, format_level, is_batched: true, adds_records: false };
        let cluster = OpRules { permission: Permission::Administer, is_batched: false, ..file };
        let commit = |change: &ContentChange| {
            let adds_records = !change.extents.is_empty() || !change.holes.is_empty();
            OpRules { is_batched: is_short(change), adds_records, ..file }
        };
        match self {
            MetaOp::Create { content, .. } => {
                OpRules { is_batched: content.as_ref().is_none_or(is_short), adds_records: true, ..file }
            }
            MetaOp::Link { .. } => OpRules { adds_records: true, ..file },
            MetaOp::Unlink { .. } | MetaOp::Rmdir { .. } | MetaOp::Rename { .. } | MetaOp::SetAttr { .. } => file,
            MetaOp::Commit { change, .. } => commit(change),
            MetaOp::CommitIfVersion { change, .. } => OpRules { format_level: 2, ..commit(change) },
            MetaOp::MoveExtents { change, .. } => OpRules { format_level: FORMAT_LEVEL_VERSIONS, ..commit(change) },
            MetaOp::SetXattr { value, .. } => {
                OpRules { is_batched: value.len() <= SHORT_VALUE_BYTES_MAX, adds_records: true, ..file }
            }
            MetaOp::RemoveXattr { .. } => file,
            MetaOp::SetProfile { .. } => OpRules { is_batched: false, adds_records: true, ..file },
            MetaOp::RestoreVersion { .. } => {
                OpRules { format_level: FORMAT_LEVEL_VERSIONS, adds_records: true, ..file }
            }
            MetaOp::DropVersions(_) | MetaOp::SetRetention { .. } => {
                OpRules { format_level: FORMAT_LEVEL_VERSIONS, is_batched: false, ..file }
            }
            // Programs lock files that they only read. Operations that wait for the lock must not be sent with it.
            MetaOp::SetLock { .. } => {
                OpRules { permission: Permission::ReadFiles, format_level: 2, is_batched: false, ..file }
            }
            MetaOp::ReportShards(_) => OpRules { permission: Permission::ReadShards, ..cluster },
            MetaOp::Register { uuid, .. } => OpRules { permission: Permission::ActAsNode(*uuid), ..cluster },
            MetaOp::ReportGoodShards(_) => OpRules { permission: Permission::ReportShards, format_level: 2, ..cluster },
            MetaOp::MoveShard { .. } => {
                OpRules { permission: Permission::ReportShards, format_level: FORMAT_LEVEL_REPAIR, ..file }
            }
            MetaOp::ReportHashes { .. } => {
                OpRules { permission: Permission::ReportShards, format_level: FORMAT_LEVEL_REPAIR, ..cluster }
            }
            MetaOp::SetDraining { .. } | MetaOp::SetRebalancing(_) => {
                OpRules { format_level: FORMAT_LEVEL_REPAIR, ..cluster }
            }
            MetaOp::RemoveNode(_) => OpRules { format_level: 2, ..cluster },
            MetaOp::Security(SecurityOp::ReplaceAuthority(_)) => OpRules { format_level: 5, ..cluster },
            MetaOp::Security(_) => OpRules { format_level: 4, ..cluster },
            MetaOp::Internal(op) => OpRules { format_level: op.format_level(), ..cluster },
            MetaOp::NestedBatch(_) => self.extended().map_or(cluster, |op| op.rules(file, cluster)),
        }
    }

    /// The format level that the cluster needs before the log may contain this operation, because earlier releases
    /// cannot decode it.
    #[must_use]
    pub fn format_level(&self) -> u32 {
        let has_hashes = |change: &ContentChange| change.stripes.iter().any(|stripe| !stripe.hashes.is_empty());
        let level = self.rules().format_level;
        if self.content().is_some_and(has_hashes) { level.max(FORMAT_LEVEL_HASHES) } else { level }
    }

    /// The change of content in the operation.
    #[must_use]
    pub fn content(&self) -> Option<&ContentChange> {
        match self {
            MetaOp::Create { content, .. } => content.as_ref(),
            MetaOp::Commit { change, .. }
            | MetaOp::CommitIfVersion { change, .. }
            | MetaOp::MoveExtents { change, .. } => Some(change),
            _ => match self.extended()? {
                ExtendedOp::Publish(PublishOp::File(file)) => match &file.content {
                    PublishedContent::Stored(change) => Some(change),
                    PublishedContent::Lazy(_) => None,
                },
                ExtendedOp::Snapshot(SnapshotOp::AddIndex { content, .. } | SnapshotOp::RenewIndex { content, .. }) => {
                    Some(content)
                }
                ExtendedOp::SeparateExtents { change, .. } => Some(change),
                _ => None,
            },
        }
    }

    pub(crate) fn content_mut(&mut self) -> Option<&mut ContentChange> {
        match self {
            MetaOp::Create { content, .. } => content.as_mut(),
            MetaOp::Commit { change, .. }
            | MetaOp::CommitIfVersion { change, .. }
            | MetaOp::MoveExtents { change, .. } => Some(change),
            MetaOp::NestedBatch(NestedBatch(NestedContent::Extended(op))) => match &mut **op {
                ExtendedOp::Publish(PublishOp::File(file)) => match &mut file.content {
                    PublishedContent::Stored(change) => Some(change),
                    PublishedContent::Lazy(_) => None,
                },
                ExtendedOp::Snapshot(SnapshotOp::AddIndex { content, .. } | SnapshotOp::RenewIndex { content, .. }) => {
                    Some(content)
                }
                ExtendedOp::SeparateExtents { change, .. } => Some(change),
                _ => None,
            },
            _ => None,
        }
    }

    /// The names and inodes that the operation mentions. It changes only these and the inodes in its answer.
    #[must_use]
    pub fn touches(&self) -> Vec<ChangedObject> {
        let named = |parent: &InodeId, name: &Name| {
            vec![ChangedObject::Inode(*parent), ChangedObject::Name(*parent, name.clone())]
        };
        match self {
            MetaOp::Create { parent, name, .. } | MetaOp::Unlink { parent, name } | MetaOp::Rmdir { parent, name } => {
                named(parent, name)
            }
            MetaOp::Link { ino, parent, name } | MetaOp::RestoreVersion { version: ino, parent, name, .. } => {
                [named(parent, name), vec![ChangedObject::Inode(*ino)]].concat()
            }
            MetaOp::Rename { parent, name, new_parent, new_name, .. } => {
                [named(parent, name), named(new_parent, new_name)].concat()
            }
            MetaOp::SetAttr { ino, .. }
            | MetaOp::Commit { ino, .. }
            | MetaOp::CommitIfVersion { ino, .. }
            | MetaOp::MoveExtents { ino, .. }
            | MetaOp::SetXattr { ino, .. }
            | MetaOp::RemoveXattr { ino, .. }
            | MetaOp::SetProfile { ino, .. }
            | MetaOp::SetRetention { ino, .. } => vec![ChangedObject::Inode(*ino)],
            MetaOp::NestedBatch(_) => self.extended().map(ExtendedOp::touches).unwrap_or_default(),
            MetaOp::ReportShards(_) | MetaOp::ReportGoodShards(_) => Vec::new(),
            MetaOp::Register { .. } | MetaOp::Internal(_) | MetaOp::RemoveNode(_) => Vec::new(),
            MetaOp::MoveShard { .. } | MetaOp::ReportHashes { .. } | MetaOp::SetDraining { .. } => Vec::new(),
            MetaOp::SetRebalancing(_) | MetaOp::DropVersions(_) => Vec::new(),
            // Clients do not remember locks.
            MetaOp::SetLock { .. } | MetaOp::Security(_) => Vec::new(),
        }
    }

    /// The inode numbers in the operation.
    pub(super) fn inodes_mut(&mut self) -> Vec<&mut InodeId> {
        match self {
            MetaOp::Create { parent, .. } | MetaOp::Unlink { parent, .. } | MetaOp::Rmdir { parent, .. } => {
                vec![parent]
            }
            MetaOp::Link { ino, parent, .. } | MetaOp::RestoreVersion { version: ino, parent, .. } => vec![ino, parent],
            MetaOp::Rename { parent, new_parent, .. } => vec![parent, new_parent],
            MetaOp::SetAttr { ino, .. }
            | MetaOp::Commit { ino, .. }
            | MetaOp::CommitIfVersion { ino, .. }
            | MetaOp::MoveExtents { ino, .. }
            | MetaOp::SetXattr { ino, .. }
            | MetaOp::RemoveXattr { ino, .. }
            | MetaOp::SetProfile { ino, .. }
            | MetaOp::SetRetention { ino, .. }
            | MetaOp::SetLock { ino, .. } => vec![ino],
            MetaOp::NestedBatch(NestedBatch(NestedContent::Extended(op))) => op.inodes_mut(),
            MetaOp::NestedBatch(_) | MetaOp::ReportShards(_) | MetaOp::ReportGoodShards(_) => Vec::new(),
            MetaOp::Security(_) => Vec::new(),
            MetaOp::Register { .. } | MetaOp::Internal(_) | MetaOp::RemoveNode(_) => Vec::new(),
            MetaOp::MoveShard { .. } | MetaOp::ReportHashes { .. } | MetaOp::SetDraining { .. } => Vec::new(),
            MetaOp::SetRebalancing(_) | MetaOp::DropVersions(_) => Vec::new(),
        }
    }
}

impl From<AddedOp> for MetaOp {
    fn from(op: AddedOp) -> Self {
        ExtendedOp::Added(op).into()
    }
}

#[doc(hidden)]
impl From<ExtendedOp> for MetaOp {
    fn from(op: ExtendedOp) -> Self {
        MetaOp::NestedBatch(NestedBatch(NestedContent::Extended(Box::new(op))))
    }
}

#[doc(hidden)]
impl From<PublishOp> for MetaOp {
    fn from(op: PublishOp) -> Self {
        ExtendedOp::Publish(op).into()
    }
}

impl FilePublication {
    fn is_short(&self) -> bool {
        let values = self.attributes.iter().map(|(name, value)| name.as_bytes().len() + value.len());
        values.sum::<usize>() <= SHORT_VALUE_BYTES_MAX
            && match &self.content {
                PublishedContent::Stored(change) => is_short(change),
                PublishedContent::Lazy(object) => object.extent_count() <= SHORT_CHANGE_MAX as u64,
            }
    }
}

impl ExtendedOp {
    /// The rows of [`MetaOp::rules`]. `file` and `cluster` are the usual rules for changes of files and of the cluster.
    fn rules(&self, file: OpRules, cluster: OpRules) -> OpRules {
        match self {
            ExtendedOp::Added(op) => op.rules(file, cluster),
            ExtendedOp::Publish(op) => OpRules {
                format_level: FORMAT_LEVEL_0_5,
                is_batched: matches!(op, PublishOp::File(file) if file.is_short()),
                adds_records: !matches!(op, PublishOp::Transaction { .. }),
                ..file
            },
            ExtendedOp::RecordFileHashes(..) => OpRules { format_level: FORMAT_LEVEL_0_5, is_batched: false, ..file },
            ExtendedOp::RevertToOrigin { .. } => {
                OpRules { format_level: FORMAT_LEVEL_0_8, is_batched: false, adds_records: true, ..file }
            }
            ExtendedOp::SeparateExtents { change, .. } => {
                OpRules { format_level: FORMAT_LEVEL_0_8, is_batched: is_short(change), adds_records: true, ..file }
            }
            ExtendedOp::Allocation(op) => {
                let usual = if op.is_public() { file } else { cluster };
                OpRules { format_level: FORMAT_LEVEL_0_4, is_batched: false, adds_records: false, ..usual }
            }
            ExtendedOp::SetQuota { .. } | ExtendedOp::CountEntries(_) => {
                OpRules { format_level: FORMAT_LEVEL_QUOTAS, ..cluster }
            }
            ExtendedOp::Snapshot(op) => {
                let adds_records = matches!(
                    op,
                    SnapshotOp::Begin { .. }
                        | SnapshotOp::BeginWith { .. }
                        | SnapshotOp::SetHashes(_)
                        | SnapshotOp::AddIndex { .. }
                        | SnapshotOp::RenewIndex { .. }
                );
                let usual = if op.is_for_administrators() { cluster } else { file };
                OpRules { format_level: op.format_level(), is_batched: false, adds_records, ..usual }
            }
            ExtendedOp::SetSnapshotQuota { .. } => OpRules { format_level: FORMAT_LEVEL_0_4, ..cluster },
            ExtendedOp::CreateToken(..) => OpRules { format_level: FORMAT_LEVEL_SCOPES, ..cluster },
            ExtendedOp::Maintenance(MaintenanceOp::NoteCopy { .. }) => {
                OpRules { format_level: FORMAT_LEVEL_0_5, adds_records: true, ..file }
            }
            ExtendedOp::Maintenance(MaintenanceOp::ExpireForwards | MaintenanceOp::Backup(BackupStep::Confirm(..))) => {
                OpRules { format_level: FORMAT_LEVEL_0_6, ..cluster }
            }
            ExtendedOp::Maintenance(
                MaintenanceOp::SetTolerance(_) | MaintenanceOp::StoreTolerances(_) | MaintenanceOp::NoteEarlyExpiry(_),
            ) => OpRules { format_level: FORMAT_LEVEL_0_7, ..cluster },
            ExtendedOp::Maintenance(MaintenanceOp::ClaimParity { .. }) => {
                OpRules { permission: Permission::ReportShards, format_level: FORMAT_LEVEL_0_8, ..cluster }
            }
            ExtendedOp::Maintenance(MaintenanceOp::RecoverRevocations { .. }) => {
                OpRules { format_level: FORMAT_LEVEL_0_8, ..cluster }
            }
            ExtendedOp::Maintenance(_) => OpRules { format_level: FORMAT_LEVEL_0_5, ..cluster },
            ExtendedOp::RecoverScope(..) => OpRules { format_level: FORMAT_LEVEL_0_4, ..cluster },
            ExtendedOp::HoldAppends { .. } => {
                OpRules { format_level: FORMAT_LEVEL_0_4, is_batched: false, adds_records: true, ..file }
            }
            ExtendedOp::AbandonDelegation(_) => OpRules { format_level: FORMAT_LEVEL_0_4, is_batched: false, ..file },
        }
    }

    /// See [`MetaOp::is_public`].
    fn is_public(&self) -> bool {
        match self {
            ExtendedOp::Added(_) | ExtendedOp::SetQuota { .. } | ExtendedOp::CreateToken(..) => true,
            ExtendedOp::HoldAppends { .. } | ExtendedOp::AbandonDelegation(_) => true,
            ExtendedOp::SetSnapshotQuota { .. } | ExtendedOp::Publish(_) => true,
            ExtendedOp::Snapshot(op) => op.is_public(),
            ExtendedOp::Allocation(op) => op.is_public(),
            ExtendedOp::RecordFileHashes(..) | ExtendedOp::RevertToOrigin { .. } => true,
            ExtendedOp::SeparateExtents { .. } => true,
            ExtendedOp::Maintenance(op) => !matches!(
                op,
                MaintenanceOp::Backup(_)
                    | MaintenanceOp::ExpireForwards
                    | MaintenanceOp::StoreTolerances(_)
                    | MaintenanceOp::NoteEarlyExpiry(_)
                    | MaintenanceOp::RecoverRevocations { .. }
            ),
            ExtendedOp::CountEntries(_) | ExtendedOp::RecoverScope(..) => false,
        }
    }

    /// See [`MetaOp::touches`].
    fn touches(&self) -> Vec<ChangedObject> {
        match self {
            ExtendedOp::Added(op) => op.touches(),
            ExtendedOp::Publish(op) => op.touches(),
            ExtendedOp::SetQuota { ino, .. } => vec![ChangedObject::Inode(*ino)],
            ExtendedOp::SetSnapshotQuota { ino, .. } => vec![ChangedObject::Inode(*ino)],
            ExtendedOp::RevertToOrigin { ino, .. } => vec![ChangedObject::Inode(*ino)],
            ExtendedOp::SeparateExtents { ino, .. } => vec![ChangedObject::Inode(*ino)],
            ExtendedOp::Snapshot(op) => op.touches(),
            ExtendedOp::Allocation(_) | ExtendedOp::Maintenance(_) | ExtendedOp::RecordFileHashes(..) => Vec::new(),
            ExtendedOp::CountEntries(_) | ExtendedOp::RecoverScope(..) | ExtendedOp::CreateToken(..) => Vec::new(),
            ExtendedOp::HoldAppends { .. } | ExtendedOp::AbandonDelegation(_) => Vec::new(),
        }
    }

    /// The inode numbers in the operation.
    fn inodes_mut(&mut self) -> Vec<&mut InodeId> {
        match self {
            ExtendedOp::Added(op) => op.inodes_mut(),
            ExtendedOp::Publish(op) => op.inodes_mut(),
            ExtendedOp::SetQuota { ino, .. } | ExtendedOp::HoldAppends { directory: ino, .. } => vec![ino],
            ExtendedOp::SetSnapshotQuota { ino, .. } | ExtendedOp::RevertToOrigin { ino, .. } => vec![ino],
            ExtendedOp::SeparateExtents { ino, .. } => vec![ino],
            ExtendedOp::Snapshot(op) => op.inodes_mut(),
            ExtendedOp::Allocation(_) | ExtendedOp::Maintenance(_) | ExtendedOp::RecordFileHashes(..) => Vec::new(),
            ExtendedOp::RecoverScope(_, scope) => scope.iter_mut().map(|each| &mut each.ino).collect(),
            ExtendedOp::CreateToken(_, description) => description.scope.iter_mut().map(|each| &mut each.ino).collect(),
            ExtendedOp::CountEntries(_) | ExtendedOp::AbandonDelegation(_) => Vec::new(),
        }
    }
}

impl AddedOp {
    /// See [`ExtendedOp::rules`].
    fn rules(&self, file: OpRules, cluster: OpRules) -> OpRules {
        let write_back = OpRules { format_level: FORMAT_LEVEL_WRITE_BACK, is_batched: false, ..file };
        match self {
            AddedOp::SetWriteBack { .. } | AddedOp::Sequence { .. } | AddedOp::ReturnDelegation(_) => write_back,
            // While the disks are full, programs must get their errors at once.
            AddedOp::Delegate { .. } | AddedOp::ReserveInodes(_) => OpRules { adds_records: true, ..write_back },
            AddedOp::RecallDelegation { .. } => OpRules { format_level: FORMAT_LEVEL_WRITE_BACK, ..cluster },
            AddedOp::CreateOrigin(_) => OpRules { format_level: FORMAT_LEVEL_ORIGINS, adds_records: true, ..cluster },
            AddedOp::CreateLazy { object, xattr, .. } => {
                let is_batched = object.extent_count() <= SHORT_CHANGE_MAX as u64
                    && xattr.as_ref().is_none_or(|(_, value)| value.len() <= SHORT_VALUE_BYTES_MAX);
                OpRules { format_level: FORMAT_LEVEL_ORIGINS, is_batched, adds_records: true, ..file }
            }
        }
    }

    /// See [`MetaOp::touches`].
    fn touches(&self) -> Vec<ChangedObject> {
        match self {
            AddedOp::SetWriteBack { ino, .. } | AddedOp::Delegate { directory: ino, .. } => {
                vec![ChangedObject::Inode(*ino)]
            }
            AddedOp::CreateOrigin(_) | AddedOp::ReserveInodes(_) | AddedOp::ReturnDelegation(_) => Vec::new(),
            AddedOp::RecallDelegation { .. } | AddedOp::Sequence { .. } => Vec::new(),
            AddedOp::CreateLazy { parent, name, .. } => {
                vec![ChangedObject::Inode(*parent), ChangedObject::Name(*parent, name.clone())]
            }
        }
    }

    /// The inode numbers in the operation.
    fn inodes_mut(&mut self) -> Vec<&mut InodeId> {
        match self {
            AddedOp::SetWriteBack { ino, .. } | AddedOp::Delegate { directory: ino, .. } => vec![ino],
            AddedOp::CreateOrigin(_) | AddedOp::ReserveInodes(_) | AddedOp::ReturnDelegation(_) => Vec::new(),
            AddedOp::RecallDelegation { .. } | AddedOp::Sequence { .. } => Vec::new(),
            AddedOp::CreateLazy { parent, .. } => vec![parent],
        }
    }
}

impl InternalOp {
    fn format_level(&self) -> u32 {
        match self {
            InternalOp::CollectInodes(_)
            | InternalOp::DropShards(_)
            | InternalOp::CountStripes
            | InternalOp::SetRemoval { .. }
            | InternalOp::SkipNumbers { .. }
            | InternalOp::ForgetNode(_)
            | InternalOp::ExpireLocks(_) => 2,
            InternalOp::UseToken { .. } | InternalOp::ShareAuthority(_) => 4,
            InternalOp::UseMetaId(_) | InternalOp::ConfirmRestore => FORMAT_LEVEL_MEMBERS,
            InternalOp::BeginBackup => FORMAT_LEVEL_VERSIONS,
            _ => 1,
        }
    }
}

impl OpReply {
    /// The inode that the answer describes.
    #[must_use]
    pub fn attr(&self) -> Option<&Attr> {
        match self {
            OpReply::Attr(attr) | OpReply::Named { attr, .. } | OpReply::Renamed { moved: attr, .. } => Some(attr),
            OpReply::Done | OpReply::Registered { .. } | OpReply::Stripes(_) | OpReply::Lock { .. } => None,
            OpReply::Batch(never) => match *never {},
        }
    }

    /// The inodes in the answer that the operation does not mention.
    #[must_use]
    pub fn touches(&self) -> Vec<ChangedObject> {
        match self {
            OpReply::Attr(attr) | OpReply::Named { attr, .. } => vec![ChangedObject::Inode(attr.ino)],
            OpReply::Renamed { moved, other } => {
                [moved.ino].into_iter().chain(*other).map(ChangedObject::Inode).collect()
            }
            OpReply::Done | OpReply::Registered { .. } | OpReply::Stripes(_) | OpReply::Lock { .. } => Vec::new(),
            OpReply::Batch(never) => match *never {},
        }
    }

    /// The inode numbers in the answer.
    pub(super) fn inodes_mut(&mut self) -> Vec<&mut InodeId> {
        match self {
            OpReply::Attr(attr) | OpReply::Lock { attr, .. } => vec![&mut attr.ino],
            OpReply::Named { attr, folder } => vec![&mut attr.ino, &mut folder.ino],
            OpReply::Renamed { moved, other } => [&mut moved.ino].into_iter().chain(other).collect(),
            OpReply::Done | OpReply::Registered { .. } | OpReply::Stripes(_) => Vec::new(),
            OpReply::Batch(never) => match *never {},
        }
    }
}
