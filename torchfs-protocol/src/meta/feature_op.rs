//! [`FeatureOp`]: the operations of the features above a plain file system, such as quotas, snapshots and write-back.
//!
//! The encoding depends on the order of the variants, so append new ones. A variant may contain other operations only if
//! its decoder limits the depth.

#![expect(missing_docs, reason = "messages of the wire: a comment would repeat the name")]

use super::allocation_op::AllocationOp;
use super::deferred_op::DeferredOp;
use super::delegation::DelegationId;
use super::feed::ChangedObject;
use super::format_level::FORMAT_LEVEL_14;
use super::maintenance::MaintenanceOp;
use super::op_rules::{
    CLUSTER_RULES, FILE_RULES, LEADER_RULES, OpRules, SHORT_CHANGE_MAX, SHORT_VALUE_BYTES_MAX, UNBATCHED_RULES,
    is_short,
};
use super::publish::{FilePublication, PublishOp, PublishedContent};
use super::quota::Quota;
use super::snapshot::SnapshotOp;
use super::types::ContentChange;
use crate::ids::{InodeId, StripeId, Version};
use crate::integrity::FileHashes;
use crate::security::{NewToken, Permission, ScopeDirectory, TokenDescription, TokenId};
use serde::{Deserialize, Serialize};

/// The payload of [`MetaOp::Feature`](super::MetaOp::Feature). `into` converts it to a `MetaOp`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeatureOp {
    Deferred(DeferredOp),
    /// Sets the limits of a directory, also below what it has. Recalls all delegations. Answers `Done`. Fails with
    /// `Conflict` until all entries are counted.
    SetQuota {
        ino: InodeId,
        quota: Quota,
        /// How errors name the directory.
        path: String,
    },
    /// Adds at most so many directory entries from before format level 9 to the totals. The leader repeats it until all
    /// are counted. Answers `Done`.
    CountEntries(u32),
    Snapshot(SnapshotOp),
    /// Creates a token with a name or a scope. Answers `Done`. With a scope, it fails with `Conflict` until all entries
    /// are counted.
    CreateToken(NewToken, TokenDescription),
    /// Says that the sender has acknowledged appends in a directory, and has not stored them yet. They count as a
    /// delegation without names, so only snapshots wait for its return. Answers `Done`. Fails with `Conflict` if the
    /// delegation is recalled, or if there are too many.
    HoldAppends {
        delegation: DelegationId,
        directory: InodeId,
    },
    /// Returns a delegation whose changes could not be stored. Snapshots that need them fail. Answers `Done`.
    AbandonDelegation(DelegationId),
    /// Limits the bytes in the snapshots of a directory and of those below it, or lifts the limit. Answers `Done`.
    SetSnapshotQuota {
        ino: InodeId,
        bytes: Option<u64>,
        /// How errors name the directory.
        path: String,
    },
    Allocation(AllocationOp),
    /// Takes the scope of a token from one of its certificates, if an unconfirmed restore has lost the token. Only the
    /// leader proposes it. Answers `Done`.
    RecoverScope(TokenId, Vec<ScopeDirectory>),
    Publish(PublishOp),
    Maintenance(MaintenanceOp),
    /// Gives a stripe the hashes of its small files, before its first commit. It passes over any other stripe, and over
    /// those of other tokens. Answers `Done`.
    RecordFileHashes(StripeId, FileHashes),
    /// Drops the stored parts of a lazy file that has failed its checksum. It gets a new version, which no cache has,
    /// and the attribute [`REVERTED_ATTRIBUTE`](super::publish::REVERTED_ATTRIBUTE). Answers `Attr`. Fails with `Stale`
    /// for another version, and with `Conflict` if the file is not lazy, or may have been written to.
    RevertToOrigin {
        ino: InodeId,
        version: Version,
    },
    /// [`MoveExtents`](super::MetaOp::MoveExtents) for a file that enters a scope. Its target needs only the
    /// [redundancy of a new write](super::moves::StripeSafety::check_separation_to).
    SeparateExtents {
        ino: InodeId,
        version: Version,
        change: ContentChange,
    },
}

impl FeatureOp {
    /// See [`MetaOp::rules`](super::MetaOp::rules).
    pub(super) fn rules(&self) -> OpRules {
        let level_14 = Some(FORMAT_LEVEL_14);
        match self {
            FeatureOp::Deferred(op) => op.rules(),
            FeatureOp::Publish(PublishOp::File(file)) => {
                OpRules { is_batched: file.is_short(), adds_records: true, ..FILE_RULES }
            }
            FeatureOp::Publish(PublishOp::MarkFailedSave { .. }) | FeatureOp::HoldAppends { .. } => {
                OpRules { adds_records: true, ..UNBATCHED_RULES }
            }
            FeatureOp::Publish(PublishOp::Transaction { .. })
            | FeatureOp::RecordFileHashes(..)
            | FeatureOp::AbandonDelegation(_)
            | FeatureOp::Allocation(AllocationOp::Release(_)) => UNBATCHED_RULES,
            FeatureOp::RevertToOrigin { .. } => {
                OpRules { format_level: level_14, adds_records: true, ..UNBATCHED_RULES }
            }
            FeatureOp::SeparateExtents { change, .. } => {
                OpRules { format_level: level_14, is_batched: is_short(change), adds_records: true, ..FILE_RULES }
            }
            FeatureOp::SetQuota { .. } | FeatureOp::SetSnapshotQuota { .. } | FeatureOp::CreateToken(..) => {
                CLUSTER_RULES
            }
            FeatureOp::CountEntries(_) | FeatureOp::RecoverScope(..) | FeatureOp::Allocation(_) => LEADER_RULES,
            FeatureOp::Snapshot(op) => match op {
                SnapshotOp::Begin { .. }
                | SnapshotOp::BeginWith { .. }
                | SnapshotOp::SetHashes(_)
                | SnapshotOp::AddIndex { .. }
                | SnapshotOp::RenewIndex { .. } => OpRules { adds_records: true, ..UNBATCHED_RULES },
                SnapshotOp::Remove { .. }
                | SnapshotOp::SetDigest { .. }
                | SnapshotOp::Cancel(_)
                | SnapshotOp::RemoveIndex { .. }
                | SnapshotOp::SetProtection { is_protected: true, .. } => UNBATCHED_RULES,
                SnapshotOp::SetProtection { is_protected: false, .. } => CLUSTER_RULES,
                SnapshotOp::Build { .. } | SnapshotOp::Clean | SnapshotOp::Clear(_) => LEADER_RULES,
            },
            FeatureOp::Maintenance(op) => match op {
                MaintenanceOp::NoteCopy { .. } => OpRules { adds_records: true, ..FILE_RULES },
                MaintenanceOp::ClaimParity { .. } => {
                    OpRules { permission: Permission::ReportShards, format_level: level_14, ..CLUSTER_RULES }
                }
                MaintenanceOp::RecoverRevocations { .. } => OpRules { format_level: level_14, ..LEADER_RULES },
                MaintenanceOp::Backup(_)
                | MaintenanceOp::ExpireForwards
                | MaintenanceOp::StoreTolerances(_)
                | MaintenanceOp::NoteEarlyExpiry(_) => LEADER_RULES,
                MaintenanceOp::HoldRepair { .. } | MaintenanceOp::SetRepairRate(_) | MaintenanceOp::SetTolerance(_) => {
                    CLUSTER_RULES
                }
            },
        }
    }

    /// The change of content in the operation.
    pub(super) fn content(&self) -> Option<&ContentChange> {
        match self {
            FeatureOp::Publish(PublishOp::File(file)) => match &file.content {
                PublishedContent::Stored(change) => Some(change),
                PublishedContent::Lazy(_) => None,
            },
            FeatureOp::Snapshot(SnapshotOp::AddIndex { content, .. } | SnapshotOp::RenewIndex { content, .. })
            | FeatureOp::SeparateExtents { change: content, .. } => Some(content),
            _ => None,
        }
    }

    pub(super) fn content_mut(&mut self) -> Option<&mut ContentChange> {
        match self {
            FeatureOp::Publish(PublishOp::File(file)) => match &mut file.content {
                PublishedContent::Stored(change) => Some(change),
                PublishedContent::Lazy(_) => None,
            },
            FeatureOp::Snapshot(SnapshotOp::AddIndex { content, .. } | SnapshotOp::RenewIndex { content, .. })
            | FeatureOp::SeparateExtents { change: content, .. } => Some(content),
            _ => None,
        }
    }

    /// See [`MetaOp::touches`](super::MetaOp::touches).
    pub(super) fn touches(&self) -> Vec<ChangedObject> {
        match self {
            FeatureOp::Deferred(op) => op.touches(),
            FeatureOp::Publish(op) => op.touches(),
            FeatureOp::Snapshot(op) => op.touches(),
            FeatureOp::SetQuota { ino, .. }
            | FeatureOp::SetSnapshotQuota { ino, .. }
            | FeatureOp::RevertToOrigin { ino, .. }
            | FeatureOp::SeparateExtents { ino, .. } => vec![ChangedObject::Inode(*ino)],
            FeatureOp::Allocation(_) | FeatureOp::Maintenance(_) | FeatureOp::RecordFileHashes(..) => Vec::new(),
            FeatureOp::CountEntries(_) | FeatureOp::RecoverScope(..) | FeatureOp::CreateToken(..) => Vec::new(),
            FeatureOp::HoldAppends { .. } | FeatureOp::AbandonDelegation(_) => Vec::new(),
        }
    }

    /// The inode numbers in the operation.
    pub(super) fn inodes_mut(&mut self) -> Vec<&mut InodeId> {
        match self {
            FeatureOp::Deferred(op) => op.inodes_mut(),
            FeatureOp::Publish(op) => op.inodes_mut(),
            FeatureOp::Snapshot(op) => op.inodes_mut(),
            FeatureOp::SetQuota { ino, .. }
            | FeatureOp::HoldAppends { directory: ino, .. }
            | FeatureOp::SetSnapshotQuota { ino, .. }
            | FeatureOp::RevertToOrigin { ino, .. }
            | FeatureOp::SeparateExtents { ino, .. } => vec![ino],
            FeatureOp::RecoverScope(_, scope) => scope.iter_mut().map(|each| &mut each.ino).collect(),
            FeatureOp::CreateToken(_, description) => description.scope.iter_mut().map(|each| &mut each.ino).collect(),
            FeatureOp::Allocation(_) | FeatureOp::Maintenance(_) | FeatureOp::RecordFileHashes(..) => Vec::new(),
            FeatureOp::CountEntries(_) | FeatureOp::AbandonDelegation(_) => Vec::new(),
        }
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
