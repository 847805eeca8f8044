//! The metadata boundary: [`MetaStore`], and [`MetaSession`] with one typed method per operation.
//!
//! There are two kinds of store: the RPC client of a metadata cluster ([`crate::rpc`]), and `memory::MemoryMeta`, a
//! simple store in this process. The state machine of the cluster is tested against the latter.

mod allocation_op;
mod appended;
mod cache;
#[cfg(any(test, feature = "test-util"))]
pub mod conformance;
mod deferred_op;
mod delegation;
mod feature_op;
mod feed;
mod format_level;
mod health;
#[cfg(any(test, feature = "test-util"))]
pub mod hooked;
mod internal_op;
mod leases;
mod lock;
mod machines;
pub mod maintenance;
mod members;
#[cfg(any(test, feature = "test-util"))]
pub mod memory;
pub mod moves;
mod name;
mod old_requests;
mod op;
mod op_rules;
mod open_files;
mod origin;
mod permissions;
pub mod publish;
mod query;
mod quota;
mod recall_waits;
mod receipt;
mod repair;
mod request;
mod request_encoding;
mod request_numbers;
mod response_encoding;
mod session;
mod session_delegations;
mod session_layer;
mod session_maintenance;
mod session_origins;
mod session_quotas;
mod session_snapshots;
mod session_storage;
mod snapshot;
mod subdirectory;
pub mod tolerance;
mod types;
mod uncommitted_stripes;
mod verdict;
mod versions;

pub use allocation_op::{ALLOCATION_OP_STRIPES_MAX, AllocationOp, ReleaseCause};
pub(crate) use appended::Appended;
pub use appended::Unused;
pub use deferred_op::DeferredOp;
pub use delegation::{
    DELEGATED_DEPTH_MAX, DELEGATION_PARTS_MAX, DelegationHolder, DelegationId, HolderIdentity, RESERVED_INODES,
    SequenceStep, WRITE_BACK_INODE, WriteBackSetting,
};
pub use feature_op::FeatureOp;
pub use feed::{ChangeFeed, ChangeObserver, ChangedObject, LeaseRequest, RequestChanges, Watch, WatchAnswer};
pub use format_level::{FORMAT_LEVEL, FORMAT_LEVEL_14, FORMAT_LEVEL_MIN};
pub use health::{
    Health, MetaHealth, NodeShard, Redundancy, STRIPE_CONDITIONS_MAX, StorageHealth, StripeCondition, StripeUsage,
};
pub use internal_op::InternalOp;
pub use leases::Leases;
pub use lock::{FileLock, FileLocks, LOCK_END_MAX, LockAction, LockMode, LockOwner};
pub use machines::{MachineHealth, StorageMachine, StripeSpread};
pub use members::{BACKUP_HOLD, BackupPart, MembersReply, MembersRequest, MetaMember, RestoredBackup};
pub use name::{Name, XattrName};
pub use op::{MetaOp, OpReply, RenameMode, XATTR_VALUES_BYTES_MAX, XattrMode, check_format_level};
pub use op_rules::OpRules;
pub use open_files::{OPEN_FILES_REPORT_MAX, OpenFilesReport};
pub use origin::{OriginId, OriginObject, OriginObjectId, OriginRecord, OriginTotals};
pub use query::{FeatureAnswer, FeatureQuery, InodeXattrs, MetaQuery, ORIGIN_OBJECTS_MAX, QueryReply};
pub use quota::{
    LimitRoom, Quota, QuotaExcess, QuotaRoom, QuotaUsage, SnapshotUsage, StorageRoom, TOTALS_MAX, TreeTotals,
    WriteRoom, quota_exceeded, with_quota_detail,
};
pub use recall_waits::RecallWaits;
pub use receipt::Receipt;
pub use repair::{RepairStatus, ShardMove};
pub use request::{Command, MetaRequest, MetaResponse};
pub(crate) use request_encoding::TaggedRequest;
pub use request_numbers::{ClientIdentity, EarlierOutcome, SentOp};
pub(crate) use response_encoding::DetailedError;
pub use response_encoding::StoredOutcome;
pub use session::MetaSession;
pub use session_layer::SessionLayer;
pub use snapshot::{
    BuildStep, ContentHash, FROZEN_HASHES_MAX, FROZEN_VERSION, FrozenPart, SNAPSHOT_DETAILS_MAX, SnapshotAnswer,
    SnapshotDetails, SnapshotIndex, SnapshotInfo, SnapshotOp, SnapshotQuery, SnapshotState, SnapshotTotals,
    check_snapshot_message, snapshot_name,
};
pub use subdirectory::Subdirectory;
pub use types::{
    Allocate, Allocation, Attr, AttrChange, ClusterMap, Content, ContentChange, DirEntry, FileKind, FsStat, Heartbeat,
    HeartbeatReply, IfExists, Listing, MetaStatus, NewInode, NewKind, NodeLoad, NodeRecord, NodeState, Resolved,
    SetTime, Status, StoreStatus, Timestamp, taken_over,
};
pub use uncommitted_stripes::UncommittedStripes;
pub use verdict::{VerdictFacts, WRITING_NODES_MIN, loads_without_room};
pub use versions::{
    DROPPED_AGE, FileVersion, RETENTION_DEFAULT, RETENTION_MAX, RetainedTotals, VERSIONS_DROPPED_MAX, VERSIONS_MAX,
    VersionEnd, VersionListing, surplus_version,
};

use crate::error::{Error, ErrorKind, Result};
use crate::ids::ClientId;
use crate::security::TokenId;
use async_trait::async_trait;
use futures::future::BoxFuture;
use std::fmt::Debug;

/// Stores the namespace.
///
/// # Contract for implementors
/// - `apply` is exactly-once per [`Command::request`]. A repeated command gets the first answer and changes nothing. An
///   *outcome* such as `NotFound` or `Exists` is an answer too. `Unavailable` and `Timeout` are not, and may be
///   retried.
/// - When `apply` returns `Ok`, the change is durable and visible to every later `query` of any client.
/// - `query` is linearizable.
/// - While a client holds a [lease](WatchAnswer::lease), `apply` of another client waits. It returns when the holder has
///   asked for the changes after this one, or when the lease has ended.
/// - Every call returns within [`META_DEADLINE`](crate::settings::META_DEADLINE), unless the client is built to wait
///   longer.
///
/// The suite in `conformance` checks everything that is visible from outside.
#[async_trait]
pub trait MetaStore: Debug + Send + Sync + 'static {
    /// Applies a change.
    async fn apply(&self, command: Command) -> Result<MetaResponse>;

    /// Answers a query.
    async fn query(&self, query: MetaQuery) -> Result<QueryReply>;

    /// Allocates stripe ids, with nodes to write the stripes to.
    /// Fails with [`ErrorKind::NoSpace`] when the nodes that are up are full, and [`ErrorKind::Unavailable`] when no
    /// node is up.
    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>>;

    /// Processes the report of a storage node. The answer names shards to delete.
    /// Fails with [`ErrorKind::NotFound`] for a node that never registered. It also fails with [`ErrorKind::Exists`]
    /// for a node that has since registered at another address: see [`taken_over`].
    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply>;

    /// Waits for changes after those that the client has seen, for at most [`WATCH_WAIT`](crate::settings::WATCH_WAIT).
    /// The answer contains every change that was acknowledged before the request. If it is cut short, `upto` says where
    /// to continue, so that no change is missed.
    async fn watch(&self, watch: Watch) -> Result<WatchAnswer>;

    /// Records the files that a client has open. For [`OPEN_FILES_EXPIRY`](crate::settings::OPEN_FILES_EXPIRY) after
    /// the last report, these files and the client's uncommitted stripes are not deleted. A store that deletes neither
    /// by itself has nothing to record.
    async fn report_open_files(&self, _report: OpenFilesReport) -> Result<()> {
        Ok(())
    }

    /// Lists or changes the metadata nodes, or reads a backup. A store that is no cluster does not support it.
    async fn change_members(&self, _request: MembersRequest) -> Result<MembersReply> {
        Err(Error::new(ErrorKind::Unsupported, "this metadata is not in a cluster"))
    }

    /// The token with which requests are sent from now on. Answers that another token has got are invalid for it.
    fn token(&self) -> Option<TokenId> {
        None
    }
}

impl dyn MetaStore {
    /// [`MetaStore::query`] for a [`MetaQuery::Feature`].
    pub fn query_feature(&self, query: FeatureQuery) -> BoxFuture<'_, Result<FeatureAnswer>> {
        Box::pin(async move { self.query(query.into()).await?.into_feature() })
    }
}

/// Sends a query. If it reads names, it does not wait for the delegations of `holder`.
async fn query_as(store: &dyn MetaStore, holder: Option<ClientId>, query: MetaQuery) -> Result<QueryReply> {
    let Some(holder) = holder.filter(|_| query.reads_names()) else { return store.query(query).await };
    match store.query_feature(FeatureQuery::Names { holder, query }).await? {
        FeatureAnswer::Names(reply) => Ok(reply),
        _ => Err(Error::new(ErrorKind::Protocol, "metadata sent a response of the wrong kind")),
    }
}
