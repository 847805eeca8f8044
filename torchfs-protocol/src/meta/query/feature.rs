//! [`FeatureQuery`]: the queries of the features above a plain file system, such as quotas, snapshots and write-back.
//!
//! The encodings depend on the order of the variants, so append new ones.

#![expect(missing_docs, reason = "messages of the wire: a comment would repeat the name")]

use super::{MetaQuery, QueryReply};
use crate::ids::{ClientId, InodeId, StripeId, Version};
use crate::integrity::{FileHashes, ShardHash};
use crate::layout::Profile;
use crate::meta::delegation::{DelegationHolder, DelegationId, WriteBackSetting};
use crate::meta::feed::WatchAnswer;
use crate::meta::format_level::FORMAT_LEVEL_14;
use crate::meta::machines::MachineHealth;
use crate::meta::maintenance::{MaintenanceAnswer, MaintenanceQuery};
use crate::meta::name::XattrName;
use crate::meta::origin::{OriginId, OriginObject, OriginObjectId, OriginRecord, OriginTotals};
use crate::meta::publish::FailedSave;
use crate::meta::quota::{QuotaRoom, QuotaUsage, SnapshotUsage, TreeTotals, WriteRoom};
use crate::meta::snapshot::{SnapshotAnswer, SnapshotQuery};
use crate::security::{TokenDescription, TokenId};
use serde::{Deserialize, Serialize};

/// Maximum number of ids in [`FeatureQuery::OriginObjects`].
pub const ORIGIN_OBJECTS_MAX: usize = 128;

/// The version of an inode, and names and values of its extended attributes.
pub type InodeXattrs = (Version, Vec<(XattrName, Vec<u8>)>);

/// The payload of [`MetaQuery::Feature`]. It is answered with the [`FeatureAnswer`] of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeatureQuery {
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

/// The answer to the [`FeatureQuery`] of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FeatureAnswer {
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

impl FeatureQuery {
    /// The format level that a client waits for before it sends the query, unless every serving cluster has it. A node
    /// closes the connection after a query that it cannot decode.
    pub(crate) fn format_level(&self) -> Option<u32> {
        match self {
            FeatureQuery::Maintenance(
                MaintenanceQuery::ScopeBorders(_)
                | MaintenanceQuery::WidensAccess(_)
                | MaintenanceQuery::UnnamedFiles { .. }
                | MaintenanceQuery::Revocations { .. }
                | MaintenanceQuery::MayBeAtOrigin(_)
                | MaintenanceQuery::LazyFiles(_),
            ) => Some(FORMAT_LEVEL_14),
            _ => None,
        }
    }
}
