//! [`ExtendedQuery`]: the queries that have no variant in [`MetaQuery`]. It is no API, so it can grow.
//!
//! The encodings depend on the order of the variants, so append new ones.

use super::delegation::{DelegationHolder, DelegationId, WriteBackSetting};
use super::feed::WatchAnswer;
use super::format_level::{FORMAT_LEVEL_0_4, FORMAT_LEVEL_0_5, FORMAT_LEVEL_0_6, FORMAT_LEVEL_0_7, FORMAT_LEVEL_0_8};
use super::machines::MachineHealth;
use super::maintenance::{MaintenanceAnswer, MaintenanceQuery};
use super::name::XattrName;
use super::origin::{OriginId, OriginObject, OriginObjectId, OriginRecord, OriginTotals};
use super::publish::FailedSave;
use super::query::{MetaQuery, QueryReply};
use super::quota::{FORMAT_LEVEL_QUOTAS, QuotaRoom, QuotaUsage, SnapshotUsage, TreeTotals, WriteRoom};
use super::snapshot::{FORMAT_LEVEL_SNAPSHOTS, SnapshotAnswer, SnapshotQuery};
use crate::ids::{ClientId, InodeId, StripeId, Version};
use crate::integrity::{FileHashes, ShardHash};
use crate::layout::Profile;
use crate::security::{FORMAT_LEVEL_SCOPES, TokenDescription, TokenId};
use serde::{Deserialize, Serialize};

/// Maximum number of ids in [`ExtendedQuery::OriginObjects`].
#[doc(hidden)]
pub const ORIGIN_OBJECTS_MAX: usize = 128;

/// The version of an inode, and names and values of its extended attributes.
#[doc(hidden)]
pub type InodeXattrs = (Version, Vec<(XattrName, Vec<u8>)>);

/// A query of the extended service. It is answered with the [`ExtendedAnswer`] of the same name.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtendedQuery {
    /// The record of an origin. Fails with `NotFound` if there is none.
    Origin(OriginId),
    /// The objects with these ids that exist, in the same order.
    OriginObjects(Vec<OriginObjectId>),
    /// What exists only at origins.
    OriginTotals,
    /// The write-back setting of a directory, or of the directory of a file.
    WriteBack(InodeId),
    /// The clients that hold a delegation.
    Holders,
    /// Whether a delegation exists.
    IsDelegated(DelegationId),
    /// A query for names that does not wait for the delegations of its sender.
    Names {
        /// The sender.
        holder: ClientId,
        /// A query that [reads names](MetaQuery::reads_names). Others are refused.
        query: MetaQuery,
    },
    /// What is below each of these directories. A directory has no answer if only a walk can tell: it has a file with
    /// several names or a delegation below it, it does not exist, or not all entries are counted yet.
    TreeTotals(Vec<InodeId>),
    /// What the quotas permit in a directory, or in the one that is charged for a file.
    QuotaRoom(InodeId),
    /// A page of the directories with a quota, by their numbers. It is empty after the last one.
    Quotas {
        after: Option<InodeId>,
    },
    Snapshots(SnapshotQuery),
    /// The tokens that have a name or a scope.
    TokenDescriptions,
    /// What a writer may add to a file, or to a new one in a directory. Fails as a commit would if the sender may not
    /// write there, and with `NoSpace` if the storage nodes can neither take nor free space for a stripe of `bytes`.
    WriteRoom {
        ino: InodeId,
        profile: Profile,
        bytes: u64,
    },
    /// The directory that a directory of a snapshot was copied from.
    SnapshotSource(InodeId),
    /// The machines of the storage nodes, and how many of them may fail.
    Machines,
    /// What the snapshots of each of these directories have, and may have. A directory that the sender may not read has
    /// no answer.
    SnapshotUsage(Vec<InodeId>),
    /// The directories that the scope of any token that is not revoked names, as far as the sender may read them.
    ScopeDirectories,
    /// The number of stripes in use that lack hashes. `None` while the leader counts them.
    UnhashedStripes,
    /// What a watch of this client would answer, but at once. It neither grants a lease nor confirms changes.
    Changes {
        client: ClientId,
        seen: Option<u64>,
    },
    /// The directory that is charged for a file, and so has one of its names. There is no answer for a file without a
    /// name, before its names are counted, or if the sender may not read that directory.
    FileDirectory(InodeId),
    /// The active format level.
    FormatLevel,
    /// The mark of a file whose last save has failed.
    FailedSave(InodeId),
    /// The file that has this inode as an earlier content. There is no answer once that content is no longer kept.
    Successor(InodeId),
    /// The extended attributes whose names have a prefix, of as many of the first inodes as fit an answer. An inode that
    /// is gone, or that the sender may not read, has no answer.
    Xattrs {
        inodes: Vec<InodeId>,
        prefix: String,
    },
    Maintenance(MaintenanceQuery),
    /// The hashes of the small files in as many of the first stripes as fit an answer. The hash of a stripe's first shard
    /// shows that the sender may read it. Other stripes have an empty table.
    FileHashes(Vec<(StripeId, ShardHash)>),
}

/// The answer to the [`ExtendedQuery`] of the same name.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtendedAnswer {
    Origin(OriginRecord),
    OriginObjects(Vec<(OriginObjectId, OriginObject)>),
    OriginTotals(OriginTotals),
    WriteBack(WriteBackSetting),
    Holders(Vec<DelegationHolder>),
    IsDelegated(bool),
    Names(QueryReply),
    TreeTotals(Vec<Option<TreeTotals>>),
    QuotaRoom(QuotaRoom),
    Quotas(Vec<QuotaUsage>),
    Snapshots(SnapshotAnswer),
    TokenDescriptions(Vec<(TokenId, TokenDescription)>),
    WriteRoom(WriteRoom),
    SnapshotSource(InodeId),
    Machines(MachineHealth),
    SnapshotUsage(Vec<Option<SnapshotUsage>>),
    ScopeDirectories(Vec<InodeId>),
    UnhashedStripes(Option<u64>),
    /// No change after `last` was acknowledged before the query. The answer is cut short if it ends before that.
    Changes {
        answer: WatchAnswer,
        last: u64,
    },
    FileDirectory(Option<InodeId>),
    FormatLevel(u32),
    FailedSave(Option<FailedSave>),
    Successor(Option<InodeId>),
    Xattrs(Vec<Option<InodeXattrs>>),
    Maintenance(MaintenanceAnswer),
    FileHashes(Vec<FileHashes>),
}

impl ExtendedQuery {
    /// The format level that a client waits for before it sends the query. A node closes the connection after a query
    /// that it cannot decode.
    pub(crate) fn format_level(&self) -> Option<u32> {
        match self {
            // Every node with the extended service knows these, and the others get their old encodings.
            ExtendedQuery::Origin(_)
            | ExtendedQuery::OriginObjects(_)
            | ExtendedQuery::OriginTotals
            | ExtendedQuery::WriteBack(_)
            | ExtendedQuery::Holders
            | ExtendedQuery::IsDelegated(_)
            | ExtendedQuery::Names { .. } => None,
            ExtendedQuery::TreeTotals(_) | ExtendedQuery::QuotaRoom(_) | ExtendedQuery::Quotas { .. } => {
                Some(FORMAT_LEVEL_QUOTAS)
            }
            ExtendedQuery::Machines | ExtendedQuery::UnhashedStripes => Some(FORMAT_LEVEL_0_4),
            ExtendedQuery::SnapshotUsage(_) | ExtendedQuery::ScopeDirectories => Some(FORMAT_LEVEL_0_4),
            ExtendedQuery::Changes { .. } | ExtendedQuery::FileDirectory(_) => Some(FORMAT_LEVEL_0_4),
            ExtendedQuery::Snapshots(SnapshotQuery::Details(_) | SnapshotQuery::Index(_)) => Some(FORMAT_LEVEL_0_4),
            ExtendedQuery::Snapshots(_) => Some(FORMAT_LEVEL_SNAPSHOTS),
            ExtendedQuery::FormatLevel | ExtendedQuery::FailedSave(_) | ExtendedQuery::Successor(_) => {
                Some(FORMAT_LEVEL_0_5)
            }
            ExtendedQuery::Maintenance(MaintenanceQuery::StripeFates(_) | MaintenanceQuery::BackupBoundary) => {
                Some(FORMAT_LEVEL_0_6)
            }
            ExtendedQuery::Maintenance(
                MaintenanceQuery::Tolerance
                | MaintenanceQuery::EarlyExpiry
                | MaintenanceQuery::LostEntries(_)
                | MaintenanceQuery::StagedBelow(_),
            ) => Some(FORMAT_LEVEL_0_7),
            ExtendedQuery::Maintenance(
                MaintenanceQuery::ScopeBorders(_)
                | MaintenanceQuery::WidensAccess(_)
                | MaintenanceQuery::UnnamedFiles { .. }
                | MaintenanceQuery::Revocations { .. }
                | MaintenanceQuery::MayBeAtOrigin(_)
                | MaintenanceQuery::LazyFiles(_),
            ) => Some(FORMAT_LEVEL_0_8),
            ExtendedQuery::Xattrs { .. } | ExtendedQuery::FileHashes(_) | ExtendedQuery::Maintenance(_) => {
                Some(FORMAT_LEVEL_0_5)
            }
            ExtendedQuery::TokenDescriptions => Some(FORMAT_LEVEL_SCOPES),
            ExtendedQuery::WriteRoom { .. } | ExtendedQuery::SnapshotSource(_) => Some(FORMAT_LEVEL_0_4),
        }
    }
}
