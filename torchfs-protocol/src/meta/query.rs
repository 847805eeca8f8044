//! All queries of metadata, and their answers.
//!
//! New queries belong to [`FeatureQuery`].

mod feature;

pub use feature::{FeatureAnswer, FeatureQuery, InodeXattrs, ORIGIN_OBJECTS_MAX};

use super::health::{Health, NodeShard, StripeCondition, StripeUsage};
use super::lock::FileLock;
use super::name::{Name, XattrName};
use super::repair::{RepairStatus, ShardMove};
use super::types::{Attr, ClusterMap, Content, FsStat, Listing, Resolved, Status};
use super::versions::{RetainedTotals, VersionListing};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, InodeId, NodeId, ShardId, StripeId};
use crate::integrity::ShardHash;
use crate::layout::{Profile, Stripe};
use crate::security::SecurityState;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use std::time::Duration;

/// A query. Queries are linearizable: the answer reflects every mutation that was acknowledged before the query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetaQuery {
    /// The inode of a name. Answers `Attr`.
    Lookup {
        /// The directory.
        parent: InodeId,
        /// The name.
        name: Name,
    },
    /// An inode's attributes. Answers `Attr`.
    Attr(InodeId),
    /// A file's attributes and content. Answers `Opened`.
    Open(InodeId),
    /// A page of a directory. Answers `Listing`.
    List {
        /// The directory.
        ino: InodeId,
        /// Start after this name.
        after: Option<Name>,
        /// At most this many entries (1 to 4096).
        limit: u32,
        /// Whether to return the extents and stripes of files.
        extents: bool,
    },
    /// Resolves a path from the directory `from`. Follows `..` and links on the way. Answers `Resolved`.
    Resolve {
        /// The start directory (the root for absolute paths).
        from: InodeId,
        /// The path's bytes; empty components and `.` are skipped.
        path: Vec<u8>,
        /// Whether to follow a link as the last component.
        follow: bool,
    },
    /// The parent of a directory. Answers `Attr`.
    Parent(InodeId),
    /// A link's target. Answers `Bytes`.
    ReadLink(InodeId),
    /// An extended attribute. Answers `Bytes`.
    Xattr {
        /// The inode.
        ino: InodeId,
        /// The attribute.
        name: XattrName,
    },
    /// The names of all extended attributes. Answers `Names`.
    Xattrs(InodeId),
    /// The erasure code for new files in this directory, and whether the directory itself sets it. Answers `Profile`.
    Profile(InodeId),
    /// The capacity and use of the file system. Answers `FsStat`.
    FsStat,
    /// The storage nodes. Answers `Map`.
    Map,
    /// A summary of the cluster. Answers `Status`.
    Status,
    /// Which of these stripes are neither used by a file nor possibly committed later. Answers `Stripes`.
    Abandoned(Vec<StripeId>),
    /// The state of the cluster and the safety of its files. Answers `Health`.
    Health,
    /// The condition of these stripes, at most [`STRIPE_CONDITIONS_MAX`](super::STRIPE_CONDITIONS_MAX). Answers
    /// `StripeConditions` in the same order.
    StripeConditions(Vec<StripeId>),
    /// The shards on a storage node that files use, some thousand at a time, sorted by stripe. Answers `NodeShards`,
    /// which is empty at the end.
    NodeShards {
        /// The node.
        node: NodeId,
        /// Start after this stripe.
        after: Option<StripeId>,
    },
    /// The lock that conflicts with this one. Answers `Lock`, or `LockLost` if the client has lost a lock on the file.
    Lock {
        /// The file.
        ino: InodeId,
        /// The lock to check. It is not taken.
        lock: FileLock,
    },
    /// The access rules and tokens. Answers `Security`.
    Security,
    /// The storage nodes that have damaged or missing shards. Answers `BadShards`.
    BadShards,
    /// The hashes of these shards, at most [`STRIPE_CONDITIONS_MAX`](super::STRIPE_CONDITIONS_MAX). Answers
    /// `ShardHashes` in the same order.
    ShardHashes(Vec<ShardId>),
    /// The records of these stripes, at most [`STRIPE_CONDITIONS_MAX`](super::STRIPE_CONDITIONS_MAX). Answers
    /// `StripeRecords` in the same order.
    StripeRecords(Vec<StripeId>),
    /// The next shards that a storage node should store. Answers `ShardMoves`.
    ShardMoves(NodeId),
    /// The progress of repair. Answers `Repair`.
    Repair,
    /// The used bytes and the bad shards of these stripes, at most
    /// [`STRIPE_CONDITIONS_MAX`](super::STRIPE_CONDITIONS_MAX). Answers `StripeUsage` in the same order.
    StripeUsage(Vec<StripeId>),
    /// Earlier versions: of a file's content; of one name in a directory; or of all names in a directory, a page at a
    /// time. The directory may itself be an earlier version. Answers `Versions`.
    Versions {
        /// The file or directory.
        ino: InodeId,
        /// Only versions of this name.
        name: Option<Name>,
        /// Start after this name.
        after: Option<Name>,
    },
    /// How long earlier versions are kept in a directory, and whether the directory itself sets it. Answers
    /// `Retention`.
    Retention(InodeId),
    /// What all earlier versions take together. Answers `RetainedTotals`.
    RetainedTotals,
    /// A query of a feature, such as quotas or snapshots. Answers `Feature`.
    Feature(#[serde(deserialize_with = "refuse_nesting")] Box<FeatureQuery>),
}

/// The answer to a [`MetaQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueryReply {
    /// An inode.
    Attr(Attr),
    /// A file and its content.
    Opened(Attr, Content),
    /// A page of a directory.
    Listing(Listing),
    /// The end of a path.
    Resolved(Resolved),
    /// A link's target or an attribute's value.
    Bytes(Vec<u8>),
    /// Names of attributes.
    Names(Vec<XattrName>),
    /// The effective erasure code, and whether the directory itself sets it.
    Profile(Profile, bool),
    /// The capacity and use of the file system.
    FsStat(FsStat),
    /// The cluster map.
    Map(ClusterMap),
    /// A summary of the cluster.
    Status(Box<Status>),
    /// Stripes.
    Stripes(Vec<StripeId>),
    /// The state of the cluster and the safety of its files.
    Health(Box<Health>),
    /// The condition of stripes.
    StripeConditions(Vec<StripeCondition>),
    /// Shards on a storage node.
    NodeShards(Vec<NodeShard>),
    /// The conflicting lock, if there is one.
    Lock(Option<FileLock>),
    /// The access rules and tokens.
    Security(SecurityState),
    /// Storage nodes with the number of their shards that are damaged or missing, at least one.
    BadShards(Vec<(NodeId, u64)>),
    /// The hash of each shard. `None` if metadata does not know it.
    ShardHashes(Vec<Option<ShardHash>>),
    /// The record of each stripe. `None` if no file uses it.
    StripeRecords(Vec<Option<Stripe>>),
    /// Shards to store on a storage node.
    ShardMoves(Vec<ShardMove>),
    /// The progress of repair.
    Repair(RepairStatus),
    /// The use of each stripe. `None` if no file uses it.
    StripeUsage(Vec<Option<StripeUsage>>),
    /// Earlier versions.
    Versions(VersionListing),
    /// The retention in effect, and whether the directory itself sets it.
    Retention(Duration, bool),
    /// What all earlier versions take together.
    RetainedTotals(RetainedTotals),
    /// The answer to a [`FeatureQuery`].
    Feature(#[serde(deserialize_with = "refuse_nesting")] Box<FeatureAnswer>),
}

/// The queries and answers of features have messages of their own. They contain plain ones, so input could otherwise nest
/// without limit.
fn refuse_nesting<'de, D: Deserializer<'de>, T>(_: D) -> Result<T, D::Error> {
    Err(D::Error::custom("a feature's query or answer inside a plain one"))
}

impl From<FeatureQuery> for MetaQuery {
    fn from(query: FeatureQuery) -> Self {
        MetaQuery::Feature(Box::new(query))
    }
}

impl From<FeatureAnswer> for QueryReply {
    fn from(answer: FeatureAnswer) -> Self {
        QueryReply::Feature(Box::new(answer))
    }
}

impl QueryReply {
    /// The payload of [`QueryReply::Feature`]. Fails with `Protocol` for another reply.
    pub fn into_feature(self) -> Result<FeatureAnswer> {
        match self {
            QueryReply::Feature(answer) => Ok(*answer),
            _ => Err(Error::new(ErrorKind::Protocol, "metadata sent a response of the wrong kind")),
        }
    }
}

impl MetaQuery {
    /// The payload of [`MetaQuery::Feature`].
    pub fn feature(&self) -> Option<&FeatureQuery> {
        if let MetaQuery::Feature(query) = self { Some(query) } else { None }
    }

    /// Whether the query reads names, so that it waits for delegations.
    pub fn reads_names(&self) -> bool {
        matches!(self, MetaQuery::Lookup { .. } | MetaQuery::List { .. } | MetaQuery::Resolve { .. })
    }

    /// The client whose delegations the query does not wait for.
    pub fn sender(&self) -> Option<ClientId> {
        if let Some(FeatureQuery::Names { holder, .. }) = self.feature() { Some(*holder) } else { None }
    }

    /// The inode number in a plain query.
    pub(super) fn inode_mut(&mut self) -> Option<&mut InodeId> {
        match self {
            MetaQuery::Lookup { parent: ino, .. }
            | MetaQuery::List { ino, .. }
            | MetaQuery::Resolve { from: ino, .. } => Some(ino),
            MetaQuery::Attr(ino) | MetaQuery::Open(ino) | MetaQuery::Parent(ino) | MetaQuery::ReadLink(ino) => {
                Some(ino)
            }
            MetaQuery::Xattr { ino, .. } | MetaQuery::Xattrs(ino) | MetaQuery::Profile(ino) => Some(ino),
            MetaQuery::Lock { ino, .. } | MetaQuery::Versions { ino, .. } | MetaQuery::Retention(ino) => Some(ino),
            MetaQuery::FsStat | MetaQuery::Map | MetaQuery::Status | MetaQuery::Health => None,
            MetaQuery::RetainedTotals | MetaQuery::Feature(_) => None,
            MetaQuery::Security | MetaQuery::BadShards | MetaQuery::ShardHashes(_) => None,
            MetaQuery::StripeRecords(_) | MetaQuery::StripeUsage(_) => None,
            MetaQuery::ShardMoves(_) | MetaQuery::Repair => None,
            MetaQuery::Abandoned(_) | MetaQuery::StripeConditions(_) | MetaQuery::NodeShards { .. } => None,
        }
    }
}
