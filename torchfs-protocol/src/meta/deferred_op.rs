//! [`DeferredOp`]: the operations of lazy imports, which defer the copy of data, and of write-back, which defers commits.

use super::delegation::{DelegationId, SequenceStep};
use super::feed::ChangedObject;
use super::name::{Name, XattrName};
use super::op_rules::{CLUSTER_RULES, FILE_RULES, OpRules, SHORT_CHANGE_MAX, SHORT_VALUE_BYTES_MAX, UNBATCHED_RULES};
use super::origin::{OriginObject, OriginRecord};
use super::types::{IfExists, NewInode, Timestamp};
use crate::ids::InodeId;
use serde::{Deserialize, Serialize};

/// An operation on origins, lazy files or delegations. `into` converts it to a [`MetaOp`](super::MetaOp).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a `MetaOp` holds it in a box")]
pub enum DeferredOp {
    /// Stores an origin under [its id](OriginRecord::id), unless it exists. Answers `Done`. Only for administrators,
    /// because clients contact origins with their own credentials.
    CreateOrigin(OriginRecord),
    /// [Creates](super::MetaOp::Create) a regular file whose content is an object at an origin. Answers `Named`. An
    /// empty object gives an ordinary empty file. [`MoveExtents`](super::MetaOp::MoveExtents) replaces bytes of the
    /// object by stored ones. No other operation may name the object in an extent.
    CreateLazy {
        /// The directory.
        parent: InodeId,
        /// The name in it.
        name: Name,
        /// The new inode.
        inode: NewInode,
        /// What to do if the name exists.
        if_exists: IfExists,
        /// The content. Its origin must exist.
        object: OriginObject,
        /// An extended attribute to set with the content. Unlike the object's record, it stays when the file is filled.
        xattr: Option<(XattrName, Vec<u8>)>,
    },
    /// Sets whether clients may queue changes in a directory and below it. `None` inherits the parent's setting.
    /// Recalls all delegations. Answers `Done`.
    SetWriteBack {
        /// The directory.
        ino: InodeId,
        /// The setting.
        write_back: Option<bool>,
    },
    /// Adds a directory to the sender's delegation. Answers `Attr`, when the sender's lease covers all earlier changes.
    /// Fails with `Conflict` if the directory cannot be delegated now, and with `Stale` if the delegation has ended.
    Delegate {
        /// The delegation.
        delegation: DelegationId,
        /// Whether this begins the delegation. It replaces an earlier one of the sender.
        is_new: bool,
        /// The directory.
        directory: InodeId,
        /// The sender's time, which must be within a minute of the leader's.
        time: Timestamp,
    },
    /// Adds 4,096 unused inode numbers to the sender's delegation. Answers `ReservedInodes`.
    ReserveInodes(DelegationId),
    /// Ends the sender's delegation, unless it is a later one. Answers `Done`.
    ReturnDelegation(DelegationId),
    /// Asks a holder to return its delegation. Answers `Done`. The leader proposes it.
    RecallDelegation {
        /// The delegation.
        delegation: DelegationId,
        /// Whether it ends now, because the holder is silent or commits nothing.
        revokes: bool,
    },
    /// As the first operation of a batch, makes the batch a *sequence*: all its operations are applied, or none. They
    /// may change only what is delegated. Answers `Done`.
    Sequence {
        /// The sender's delegation. The sequence fails with `Stale` if it has ended.
        delegation: DelegationId,
        /// One step for each further operation of the batch.
        steps: Vec<SequenceStep>,
        /// Whether the delegation ends with the sequence.
        is_last: bool,
    },
}

impl DeferredOp {
    /// See [`MetaOp::rules`](super::MetaOp::rules).
    pub(super) fn rules(&self) -> OpRules {
        match self {
            DeferredOp::SetWriteBack { .. } | DeferredOp::Sequence { .. } | DeferredOp::ReturnDelegation(_) => {
                UNBATCHED_RULES
            }
            // While the disks are full, programs must get their errors at once.
            DeferredOp::Delegate { .. } | DeferredOp::ReserveInodes(_) => {
                OpRules { adds_records: true, ..UNBATCHED_RULES }
            }
            DeferredOp::RecallDelegation { .. } => CLUSTER_RULES,
            DeferredOp::CreateOrigin(_) => OpRules { adds_records: true, ..CLUSTER_RULES },
            DeferredOp::CreateLazy { object, xattr, .. } => {
                let is_batched = object.extent_count() <= SHORT_CHANGE_MAX as u64
                    && xattr.as_ref().is_none_or(|(_, value)| value.len() <= SHORT_VALUE_BYTES_MAX);
                OpRules { is_batched, adds_records: true, ..FILE_RULES }
            }
        }
    }

    /// See [`MetaOp::touches`](super::MetaOp::touches).
    pub(super) fn touches(&self) -> Vec<ChangedObject> {
        match self {
            DeferredOp::SetWriteBack { ino, .. } | DeferredOp::Delegate { directory: ino, .. } => {
                vec![ChangedObject::Inode(*ino)]
            }
            DeferredOp::CreateOrigin(_) | DeferredOp::ReserveInodes(_) | DeferredOp::ReturnDelegation(_) => Vec::new(),
            DeferredOp::RecallDelegation { .. } | DeferredOp::Sequence { .. } => Vec::new(),
            DeferredOp::CreateLazy { parent, name, .. } => {
                vec![ChangedObject::Inode(*parent), ChangedObject::Name(*parent, name.clone())]
            }
        }
    }

    /// The inode numbers in the operation.
    pub(super) fn inodes_mut(&mut self) -> Vec<&mut InodeId> {
        match self {
            DeferredOp::SetWriteBack { ino, .. } | DeferredOp::Delegate { directory: ino, .. } => vec![ino],
            DeferredOp::CreateOrigin(_) | DeferredOp::ReserveInodes(_) | DeferredOp::ReturnDelegation(_) => Vec::new(),
            DeferredOp::RecallDelegation { .. } | DeferredOp::Sequence { .. } => Vec::new(),
            DeferredOp::CreateLazy { parent, .. } => vec![parent],
        }
    }
}
