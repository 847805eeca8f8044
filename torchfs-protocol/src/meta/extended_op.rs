//! [`ExtendedOp`]: the operations that have no variant in [`MetaOp`](super::MetaOp). It is no API, so it can grow.
//!
//! The encoding depends on the order of the variants, so append new ones, and give them their rules in `op.rs`. A variant
//! may contain other operations only if its decoder limits the depth.

use super::added_op::AddedOp;
use super::allocation_op::AllocationOp;
use super::delegation::DelegationId;
use super::maintenance::MaintenanceOp;
use super::publish::PublishOp;
use super::quota::Quota;
use super::snapshot::SnapshotOp;
use super::types::ContentChange;
use crate::ids::{InodeId, StripeId, Version};
use crate::integrity::FileHashes;
use crate::security::{NewToken, ScopeDirectory, TokenDescription, TokenId};
use serde::{Deserialize, Serialize};

/// An operation of the extended service. `into` wraps it in a `MetaOp`, so that it is batched, ordered and repeated
/// like any other. `MetaOp::extended` unwraps it.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtendedOp {
    /// An operation of release 0.2.
    Added(AddedOp),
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

impl ExtendedOp {
    /// The operation, if release 0.2 has it.
    pub(super) fn added(&self) -> Option<&AddedOp> {
        match self {
            ExtendedOp::Added(op) => Some(op),
            ExtendedOp::SetQuota { .. }
            | ExtendedOp::SetSnapshotQuota { .. }
            | ExtendedOp::CountEntries(_)
            | ExtendedOp::RecoverScope(..)
            | ExtendedOp::Snapshot(_)
            | ExtendedOp::Publish(_)
            | ExtendedOp::Maintenance(_)
            | ExtendedOp::Allocation(_)
            | ExtendedOp::RecordFileHashes(..)
            | ExtendedOp::RevertToOrigin { .. }
            | ExtendedOp::SeparateExtents { .. }
            | ExtendedOp::HoldAppends { .. }
            | ExtendedOp::AbandonDelegation(_)
            | ExtendedOp::CreateToken(..) => None,
        }
    }
}
