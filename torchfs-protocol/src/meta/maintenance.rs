//! The operations and queries with which a cluster is looked after.
//!
//! The encodings depend on the order of the variants, so append new ones.

#![expect(missing_docs, reason = "messages of the wire: a comment would repeat the name")]

use super::moves::StripeFate;
use super::tolerance::{ToleranceChange, ToleranceReport, ToleranceTable};
use super::types::Timestamp;
use crate::ids::{InodeId, NodeId, NodeUuid, ShardId, StripeId};
use crate::integrity::ShardHash;
use crate::layout::{Profile, Stripe, StripeShape};
use crate::security::{AuthorityFingerprint, TlsCredentials, TokenId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Among the nodes to avoid, it marks the allocation of a compaction, which may use the reserve. No node has this number.
pub const FOR_COMPACTION: NodeId = NodeId(0);

/// Likewise for a recode, which gets only nodes with ample space.
pub const FOR_RECODING: NodeId = NodeId(u32::MAX);

/// The upper half of the id of a backup whose client confirms it. A leader of 0.7 looks for it.
const CONFIRMING_TRANSFER: u64 = 0x434f_4e46;

/// The id of a backup that counts only once its client has requested the empty part at its end.
pub fn confirming_transfer(random: u32) -> u64 {
    CONFIRMING_TRANSFER << 32 | u64::from(random)
}

/// Repair can be held for at most this long at a time.
pub const HOLD_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

/// The time between two [reports](PeerUsage) of a client whose usage changes.
pub const USAGE_INTERVAL: Duration = Duration::from_secs(5);

/// The rate of repair on each node, unless it or the cluster has another one.
pub const REPAIR_BYTES_PER_SECOND: u64 = 100 << 20;

/// The lowest rate of repair. With less, assignments would expire before they are done.
pub const REPAIR_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// The space of a storage node that only compaction may use. It must write before it can free anything.
pub fn reserve_bytes(capacity_bytes: u64) -> u64 {
    (capacity_bytes / 16).min(256 << 20)
}

/// Whether a storage node has no space for a shard of the largest size, beside its reserve.
pub fn is_node_full(capacity_bytes: u64, used_bytes: u64) -> bool {
    capacity_bytes.saturating_sub(used_bytes) < crate::settings::SHARD_BYTES_MAX as u64 + reserve_bytes(capacity_bytes)
}

/// What a stripe takes beyond the share of its live bytes in a full one. 0 unless that is worth a move: the stripe is
/// short enough to take a tenth more, or a fifth of its content is deleted.
pub fn wasted_bytes(shape: &StripeShape, live_bytes: u64) -> u64 {
    let stored: u64 = shape.stored_shards().map(|index| shape.shard_len(index) as u64).sum();
    let in_full = |bytes: u64| bytes * shape.profile.shards() as u64 / u64::from(shape.profile.data);
    let data_bytes = u64::from(shape.data_bytes);
    // With more live bytes, files share them, such as an archive and its members.
    let is_wasteful =
        live_bytes <= data_bytes && (stored * 10 > in_full(data_bytes) * 11 || live_bytes * 5 < data_bytes * 4);
    if is_wasteful { stored.saturating_sub(in_full(live_bytes)) } else { 0 }
}

/// Each answers `Done`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceOp {
    /// Keeps the shards of these nodes from being restored elsewhere. Zero seconds end the hold.
    HoldRepair { nodes: Vec<NodeId>, seconds: u64 },
    /// Sets the bytes that each storage node may restore in a second. `None` returns to their own settings.
    SetRepairRate(Option<u64>),
    /// Records that a stripe has the bytes of another one from an offset on. Other users of those then share the copy.
    NoteCopy { of: StripeId, offset: u32, profile: Profile, copy: StripeId },
    /// Only the leader proposes it.
    Backup(BackupStep),
    /// Forgets some forwards of stripes that were emptied long ago. Only the leader proposes it.
    ExpireForwards,
    /// Sets the tolerance of all codes.
    SetTolerance(ToleranceChange),
    /// Replaces the table, if it still has the same revision. Only the leader proposes it.
    StoreTolerances(ToleranceTable),
    /// Records that earlier versions are dropped before their retention ends. Only the leader proposes it.
    NoteEarlyExpiry(SpaceShortage),
    /// A storage node reports the hash that the data of a stripe gives for a parity shard. `None` says that the parity does
    /// not fit, and that the data has no hashes to show why. The same hash from two nodes replaces the stored one.
    ClaimParity { node: NodeId, shard: ShardId, hash: Option<ShardHash> },
    /// Revokes the tokens that a storage node knows as revoked, after a restore. Only the leader proposes it.
    RecoverRevocations { node: NodeUuid, tokens: Vec<TokenId> },
}

/// What earlier versions are reclaimed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceShortage {
    /// The storage nodes together are nearly full, or a write has found no space.
    Cluster,
    /// Stripes would be crowded or degraded without some nodes that are nearly full.
    Nodes,
    /// The disks of the metadata nodes are nearly full.
    Metadata,
}

/// When earlier versions were last dropped before the end of their retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlyExpiry {
    pub age_seconds: u64,
    pub shortage: SpaceShortage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupStep {
    /// The state is about to be copied, so any stripe may be in the backup.
    Begin,
    /// The state is copied, so no stripe with a later id is.
    Seal,
    /// Below format level 12: the attempt that began last is the latest backup.
    Finish,
    /// The file of the attempt that began at this cluster time and wall time is durable.
    Confirm(Timestamp, Timestamp),
}

/// Each is answered with the [`MaintenanceAnswer`] of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceQuery {
    Overview,
    /// The content that fits with the full redundancy of a code. There is no answer with fewer running nodes than shards.
    WritableBytes(Profile),
    /// What stopping a machine, a rack (`rack=NAME`) or the storage node with a number would do.
    Stop(String),
    /// Only for that node, because it gets each moved shard once.
    NodeOrders(NodeUuid),
    /// Tells the leader about the sender. The answer names the present certificate authority.
    Report(PeerUsage),
    /// The clients and storage nodes that are connected to the leader.
    Peers,
    /// For each stripe, the [copies](MaintenanceOp::NoteCopy) that are in use, with their offsets.
    StripeCopies(Vec<StripeId>),
    /// The code that new content of a file or in a directory gets. A snapshot follows its source.
    ContentProfile(InodeId),
    /// The client that deleted or replaced each of these earlier versions. A token with a scope learns only of itself.
    Authors(Vec<InodeId>),
    /// [`Self::ContentProfile`] for many files. Those that are gone, or outside the scope, have none.
    FileProfiles(Vec<InodeId>),
    /// Tells the leader where the stripes are that the sender may still commit, at most [`LAYOUTS_MAX`] at a time.
    Uncommitted(Vec<StripeLayout>),
    /// What has become of stripes whose reads have failed, each with the hash of its first shard. A long answer covers
    /// only the first ones.
    StripeFates(Vec<(StripeId, Option<ShardHash>)>),
    /// Stripes with lower ids may be in the latest backup.
    BackupBoundary,
    Tolerance,
    EarlyExpiry,
    /// What was deleted in a directory, and cannot be restored.
    LostEntries(InodeId),
    /// The directories that a walk must enter to find the [staging names](super::publish::is_staging_name) below one.
    StagedBelow(InodeId),
    /// For each file or directory, the nearest directory at or above it that the scope of a token names, or the root.
    /// Files with the same *border* have the same readers. An inode is its own border if it has no single directory, or if
    /// the sender may not read it.
    ScopeBorders(Vec<InodeId>),
    /// Tells the leader which revoked tokens a storage node has on its disk. The answer has those that it should have.
    Revocations {
        node: NodeUuid,
        stored: Vec<TokenId>,
    },
    /// Whether an origin may have the objects below this URL without its scheme, whatever the endpoint of that origin.
    MayBeAtOrigin(String),
    /// Those of these files that have bytes only at an origin, and that the sender may read.
    LazyFiles(Vec<InodeId>),
    /// For each source and target, whether some token with a scope may read the target and not the source.
    WidensAccess(Vec<(InodeId, InodeId)>),
    /// The earlier versions of these files, and the files without a name that were below these directories.
    UnnamedFiles {
        owners: Vec<InodeId>,
        /// Empty, or the [`UnnamedFiles::next`] of the last answer.
        from: Vec<u8>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaintenanceAnswer {
    Overview(Box<ClusterOverview>),
    WritableBytes(Option<u64>),
    Stop(StopEffects),
    NodeOrders(NodeOrders),
    Report(Option<AuthorityFingerprint>),
    Peers(Vec<PeerLoad>),
    StripeCopies(Vec<Vec<(u32, Stripe)>>),
    ContentProfile(Profile),
    Authors(Vec<Option<ChangeAuthor>>),
    FileProfiles(Vec<Option<Profile>>),
    Uncommitted,
    StripeFates(Vec<StripeFate>),
    BackupBoundary(StripeId),
    /// `None` until an upgraded cluster has stored its tolerance.
    Tolerance(Option<ToleranceReport>),
    EarlyExpiry(Option<EarlyExpiry>),
    LostEntries(Option<LostEntries>),
    /// `None` if the cluster has too many such names.
    StagedBelow(Option<Vec<InodeId>>),
    ScopeBorders(Vec<InodeId>),
    Revocations(Vec<TokenId>),
    MayBeAtOrigin(bool),
    LazyFiles(Vec<InodeId>),
    WidensAccess(Vec<bool>),
    UnnamedFiles(UnnamedFiles),
}

/// One page of [`MaintenanceQuery::UnnamedFiles`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnnamedFiles {
    pub files: Vec<InodeId>,
    /// Where the next page begins, if there is one.
    pub next: Option<Vec<u8>>,
}

/// What a directory remembers of its deleted entries that are no earlier versions. The times are wall times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostEntries {
    /// When the latest of them was deleted.
    pub deleted: Timestamp,
    /// Why that one is not kept.
    pub cause: EntryLoss,
    /// Until when the [reclaimed](EntryLoss::Reclaimed) ones should have been kept.
    pub reclaimed_until: Option<Timestamp>,
}

/// Why a deleted entry cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryLoss {
    /// The retention of its directory was zero.
    NoRetention,
    /// Its file had another name.
    HardLink,
    Expired,
    /// A client has dropped the version.
    Purged,
    /// The leader has dropped the version to free space.
    Reclaimed,
}

pub const LAYOUTS_MAX: usize = 4096;

/// What the readability of a stripe depends on. Many stripes have the same.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StripeLayout {
    /// The node of each shard, sorted.
    pub nodes: Vec<NodeId>,
    pub needed_shards: u8,
}

impl StripeLayout {
    pub fn of(stripe: &Stripe) -> Self {
        let mut nodes: Vec<NodeId> = stripe.nodes.iter().flatten().copied().collect();
        nodes.sort_unstable();
        let stored = stripe.shape.stored_shards().count() as u8;
        StripeLayout { nodes, needed_shards: stored.saturating_sub(stripe.shape.profile.parity) }
    }
}

/// The beginning of the error with which the leader postpones a commit. Clients recognise it, so it never changes.
pub const WRITTEN_DATA_IS_UNAVAILABLE: &str = "the written data is on storage nodes that are down";

/// The beginning of the error with which the leader refuses an allocation for lack of nodes. It never changes either.
pub const NO_WRITABLE_NODE: &str = "no storage node can be written to";

/// The error of a leader that works, but has not applied its log in time. It never changes either.
pub const LEADER_IS_SLOW: &str = "the metadata leader is too busy to respond";

/// What `status` and `df` need beside the health.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterOverview {
    /// Whether the leader still counts stripes, after its start or a change of nodes. Their numbers are partial then.
    pub is_counting: bool,
    /// For the files and for new ones. `None` with one rack.
    pub rack_failures_tolerated: Option<u32>,
    /// The stored bytes of files by erasure code.
    pub codes: Vec<(Profile, u64)>,
    /// The sum of [`wasted_bytes`].
    pub compactable_bytes: u64,
    /// The size of the shards in use on each node.
    pub node_bytes: Vec<(NodeId, u64)>,
    /// Nodes whose repair is held, with the seconds that are left.
    pub holds: Vec<(NodeId, u64)>,
    pub repair_bytes_per_second: Option<u64>,
    pub backup: Option<LatestBackup>,
    /// When the certificate of the leader expires.
    pub certificate_expires: Option<Timestamp>,
}

impl ClusterOverview {
    /// Whether compaction would free a hundredth of the used space.
    pub fn is_worth_compacting(&self, used_bytes: u64) -> bool {
        !self.is_counting && self.compactable_bytes > used_bytes / 100
    }
}

/// The latest complete backup of the metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LatestBackup {
    pub age_seconds: u64,
    /// The deleted and moved data that stays for it.
    pub kept_bytes: u64,
    /// Whether some of that had to be reclaimed, or has lost shards.
    pub has_lost_data: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopEffects {
    /// The storage nodes that would stop.
    pub nodes: Vec<NodeId>,
    /// The stripes of files that would become unreadable. `None` while the leader counts.
    pub unreadable_stripes: Option<u64>,
    /// Whether stripes would become unreadable that clients have yet to commit.
    pub blocks_commits: bool,
    pub keeps_quorum: bool,
    /// The storage nodes that would still take writes.
    pub nodes_left: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeOrders {
    pub repair_bytes_per_second: Option<u64>,
    /// Shards that have moved from the node to another one.
    pub moved: Vec<ShardId>,
}

/// What a client or a storage node reports about itself every few seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerUsage {
    /// From and to storage nodes, since the last report.
    pub read_bytes_per_second: u64,
    pub written_bytes_per_second: u64,
    /// The authority of its certificate, and the expiry.
    pub certificate: Option<(AuthorityFingerprint, Timestamp)>,
}

impl PeerUsage {
    /// Without traffic.
    pub fn of(credentials: Option<&TlsCredentials>) -> Self {
        let certificate = credentials.map(|own| {
            let expires = Timestamp { seconds: own.expiry_seconds() as i64, nanos: 0 };
            (AuthorityFingerprint::of(own.authority().current()), expires)
        });
        PeerUsage { certificate, ..PeerUsage::default() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerLoad {
    pub host: String,
    /// Its mountpoint or program. `None` for a storage node.
    pub program: Option<String>,
    pub user: Option<String>,
    pub token: Option<TokenId>,
    pub age_seconds: u64,
    /// To the leader, which counts them over about ten seconds.
    pub requests_per_second: u64,
    /// `None` before its first report.
    pub usage: Option<PeerUsage>,
}

/// The sender of a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeAuthor {
    /// The token in its certificate.
    pub token: Option<TokenId>,
    /// `USER@HOST` as the client tells them, or else its address.
    pub client: String,
}
