//! All mutations of metadata.
//!
//! [`MetaOp`] is the write request, the Raft log entry, the input of the state machine's `match`, and the alphabet of
//! the property tests. [`MetaOp::rules`] is a table of their permissions and format levels. New operations belong
//! to [`FeatureOp`]. CONTRIBUTING.md lists the steps.

use super::appended::Unused;
use super::deferred_op::DeferredOp;
use super::feature_op::FeatureOp;
use super::feed::ChangedObject;
use super::internal_op::InternalOp;
use super::lock::{FileLock, LockAction};
use super::name::{Name, XattrName};
use super::op_rules::{
    CLUSTER_RULES, FILE_RULES, LEADER_RULES, OpRules, SHORT_VALUE_BYTES_MAX, UNBATCHED_RULES, is_short,
};
use super::publish::{PublishOp, TRANSACTION_OPS_MAX};
use super::types::{Attr, AttrChange, ContentChange, IfExists, NewInode};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, InodeId, NodeId, NodeUuid, ShardId, StripeId, Version};
use crate::integrity::ShardHash;
use crate::layout::Profile;
use crate::placement::FailureDomain;
use crate::security::{Permission, SecurityOp, TokenId};
use crate::settings::BATCH_OPS_MAX;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Maximum size of the values of all extended attributes of one inode, from format level 8 on. An inode that has more
/// keeps them, but they cannot grow.
pub const XATTR_VALUES_BYTES_MAX: usize = 1 << 20;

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
    /// An operation of a feature, such as quotas or snapshots.
    Feature(Box<FeatureOp>),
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
    /// Answers `Done`. Other shards are ignored. Only old logs have it: the leader accepts
    /// [`MetaOp::ReportHashes`] instead.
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
    /// A batch inside a batch, without its operations. It occurs only in old logs, and fails with `InvalidInput`.
    NestedBatch,
}

/// The answer to a [`MetaOp`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpReply {
    /// The operation succeeded.
    Done,
    /// The operation succeeded with this inode.
    Attr(Attr),
    /// Cannot occur. A [stored outcome](super::StoredOutcome) uses this variant number for a batch.
    Batch(Unused),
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
    /// The first of the reserved inode numbers.
    ReservedInodes(InodeId),
    /// The number of the new snapshot.
    SnapshotBegun(u64),
}

/// Checks that a cluster at the format level `active` can apply a change that needs the level `needed`.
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

impl MetaOp {
    /// The payload of [`MetaOp::Feature`].
    pub fn feature(&self) -> Option<&FeatureOp> {
        if let MetaOp::Feature(op) = self { Some(op) } else { None }
    }

    /// The payload of [`FeatureOp::Deferred`].
    pub fn deferred(&self) -> Option<&DeferredOp> {
        if let Some(FeatureOp::Deferred(op)) = self.feature() { Some(op) } else { None }
    }

    /// The payload of [`FeatureOp::Publish`].
    pub fn publishing(&self) -> Option<&PublishOp> {
        if let Some(FeatureOp::Publish(op)) = self.feature() { Some(op) } else { None }
    }

    /// Fails with `InvalidInput` if a batch has too many operations.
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
    pub(crate) fn set_snapshot_maker(&mut self, token: Option<TokenId>) {
        if let MetaOp::Feature(op) = self
            && let FeatureOp::Snapshot(op) = &mut **op
        {
            op.set_maker(token);
        }
    }

    /// Whether clients may propose the operation.
    pub fn is_public(&self) -> bool {
        self.rules().is_public
    }

    /// The table of all operations. Every operation needs a row.
    pub fn rules(&self) -> OpRules {
        match self {
            MetaOp::Create { content, .. } => {
                OpRules { is_batched: content.as_ref().is_none_or(is_short), adds_records: true, ..FILE_RULES }
            }
            MetaOp::Link { .. } | MetaOp::RestoreVersion { .. } => OpRules { adds_records: true, ..FILE_RULES },
            MetaOp::Unlink { .. }
            | MetaOp::Rmdir { .. }
            | MetaOp::Rename { .. }
            | MetaOp::SetAttr { .. }
            | MetaOp::RemoveXattr { .. } => FILE_RULES,
            MetaOp::Commit { change, .. }
            | MetaOp::CommitIfVersion { change, .. }
            | MetaOp::MoveExtents { change, .. } => {
                let adds_records = !change.extents.is_empty() || !change.holes.is_empty();
                OpRules { is_batched: is_short(change), adds_records, ..FILE_RULES }
            }
            MetaOp::SetXattr { value, .. } => {
                OpRules { is_batched: value.len() <= SHORT_VALUE_BYTES_MAX, adds_records: true, ..FILE_RULES }
            }
            MetaOp::SetProfile { .. } => OpRules { adds_records: true, ..UNBATCHED_RULES },
            MetaOp::DropVersions(_) | MetaOp::SetRetention { .. } => UNBATCHED_RULES,
            // Programs lock files that they only read. Operations that wait for the lock must not be sent with it.
            MetaOp::SetLock { .. } => OpRules { permission: Permission::ReadFiles, ..UNBATCHED_RULES },
            MetaOp::ReportShards(_) => OpRules { permission: Permission::ReadShards, ..CLUSTER_RULES },
            MetaOp::Register { uuid, .. } => OpRules { permission: Permission::ActAsNode(*uuid), ..CLUSTER_RULES },
            MetaOp::MoveShard { .. } => OpRules { permission: Permission::ReportShards, ..FILE_RULES },
            MetaOp::ReportHashes { .. } | MetaOp::ReportGoodShards(_) => {
                OpRules { permission: Permission::ReportShards, ..CLUSTER_RULES }
            }
            MetaOp::SetDraining { .. } | MetaOp::SetRebalancing(_) | MetaOp::RemoveNode(_) | MetaOp::Security(_) => {
                CLUSTER_RULES
            }
            MetaOp::Internal(_) | MetaOp::NestedBatch => LEADER_RULES,
            MetaOp::Feature(op) => op.rules(),
        }
    }

    /// The change of content in the operation.
    pub fn content(&self) -> Option<&ContentChange> {
        match self {
            MetaOp::Create { content, .. } => content.as_ref(),
            MetaOp::Commit { change, .. }
            | MetaOp::CommitIfVersion { change, .. }
            | MetaOp::MoveExtents { change, .. } => Some(change),
            MetaOp::Feature(op) => op.content(),
            _ => None,
        }
    }

    pub(crate) fn content_mut(&mut self) -> Option<&mut ContentChange> {
        match self {
            MetaOp::Create { content, .. } => content.as_mut(),
            MetaOp::Commit { change, .. }
            | MetaOp::CommitIfVersion { change, .. }
            | MetaOp::MoveExtents { change, .. } => Some(change),
            MetaOp::Feature(op) => op.content_mut(),
            _ => None,
        }
    }

    /// The names and inodes that the operation mentions. It changes only these and the inodes in its answer.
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
            MetaOp::Feature(op) => op.touches(),
            MetaOp::NestedBatch | MetaOp::ReportShards(_) | MetaOp::ReportGoodShards(_) => Vec::new(),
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
            MetaOp::Feature(op) => op.inodes_mut(),
            MetaOp::NestedBatch | MetaOp::ReportShards(_) | MetaOp::ReportGoodShards(_) => Vec::new(),
            MetaOp::Security(_) => Vec::new(),
            MetaOp::Register { .. } | MetaOp::Internal(_) | MetaOp::RemoveNode(_) => Vec::new(),
            MetaOp::MoveShard { .. } | MetaOp::ReportHashes { .. } | MetaOp::SetDraining { .. } => Vec::new(),
            MetaOp::SetRebalancing(_) | MetaOp::DropVersions(_) => Vec::new(),
        }
    }
}

impl From<DeferredOp> for MetaOp {
    fn from(op: DeferredOp) -> Self {
        FeatureOp::Deferred(op).into()
    }
}

impl From<FeatureOp> for MetaOp {
    fn from(op: FeatureOp) -> Self {
        MetaOp::Feature(Box::new(op))
    }
}

impl From<PublishOp> for MetaOp {
    fn from(op: PublishOp) -> Self {
        FeatureOp::Publish(op).into()
    }
}

impl OpReply {
    /// The reply as a batch or a short [stored outcome](super::StoredOutcome) has it. Replicas must agree on these bytes.
    pub fn into_short(self) -> OpReply {
        match self {
            OpReply::ReservedInodes(first) => OpReply::Stripes(StripeId(first.0)),
            OpReply::SnapshotBegun(_) => OpReply::Done,
            reply => reply,
        }
    }

    /// The inode that the answer describes.
    pub fn attr(&self) -> Option<&Attr> {
        match self {
            OpReply::Attr(attr) | OpReply::Named { attr, .. } | OpReply::Renamed { moved: attr, .. } => Some(attr),
            OpReply::Done | OpReply::Registered { .. } | OpReply::Stripes(_) | OpReply::Lock { .. } => None,
            OpReply::ReservedInodes(_) | OpReply::SnapshotBegun(_) => None,
            OpReply::Batch(never) => match *never {},
        }
    }

    /// The inodes in the answer that the operation does not mention.
    pub fn touches(&self) -> Vec<ChangedObject> {
        match self {
            OpReply::Attr(attr) | OpReply::Named { attr, .. } => vec![ChangedObject::Inode(attr.ino)],
            OpReply::Renamed { moved, other } => {
                [moved.ino].into_iter().chain(*other).map(ChangedObject::Inode).collect()
            }
            OpReply::Done | OpReply::Registered { .. } | OpReply::Stripes(_) | OpReply::Lock { .. } => Vec::new(),
            OpReply::ReservedInodes(_) | OpReply::SnapshotBegun(_) => Vec::new(),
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
            OpReply::ReservedInodes(_) | OpReply::SnapshotBegun(_) => Vec::new(),
            OpReply::Batch(never) => match *never {},
        }
    }
}
