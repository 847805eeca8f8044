//! [`InternalOp`]: the changes of metadata that the leader makes by itself. New ones belong to
//! [`FeatureOp`](super::FeatureOp).

use super::types::{NodeState, Timestamp};
use crate::ids::{ClientId, ClusterId, InodeId, MetaId, NodeId, ShardId, StripeId};
use crate::layout::Profile;
use crate::security::{AuthorityPem, PublicKey, TokenId};
use serde::{Deserialize, Serialize};

/// Mutations that only the leader proposes. They are refused from clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum InternalOp {
    /// Founds the cluster: sets its id and creates the root directory. It is the first entry; later ones change
    /// nothing.
    Found {
        /// The new cluster's id.
        cluster: ClusterId,
        /// The root directory's erasure code.
        profile: Profile,
    },
    /// Sets the state of a storage node.
    SetNodeState {
        /// The node.
        node: NodeId,
        /// The new state.
        state: NodeState,
    },
    /// Reserves consecutive stripe ids, which the leader hands out. Answers `Stripes` with the first.
    ReserveStripes {
        /// Number of stripe ids.
        count: u32,
    },
    /// Gives up the uncommitted stripes below this id. A later commit that names one of them is `Stale`.
    AdvanceLowWatermark {
        /// The first stripe that is not given up.
        stripe: StripeId,
    },
    /// Reports deleted shards of garbage stripes. A stripe is forgotten with its last shard.
    Deleted(Vec<ShardId>),
    /// Deletes some inodes without a name, and forgets some silent clients with their stored answers. The amount of
    /// work is bounded, so repeat it regularly.
    Collect {
        /// Deletes inodes that lost their last name before this time.
        before: Timestamp,
        /// Forgets clients that have been silent since before this time.
        clients_before: Timestamp,
    },
    /// Reports shards that a storage node found damaged.
    Damaged(Vec<ShardId>),
    /// Sets the format level by which the following entries are applied. Every metadata node has reported that it
    /// supports the level.
    SetFormatLevel {
        /// The new level. A level below the active one changes nothing.
        level: u32,
        /// The release that proposes it. Releases that do not know the level name it in their error.
        release: String,
    },
    /// Deletes these inodes and their content if they have no name. Work that would take too long is left for later.
    CollectInodes(Vec<InodeId>),
    /// Removes the shards of a node that is being removed from their stripes. Shards that a stripe needs to be readable
    /// stay.
    DropShards(Vec<ShardId>),
    /// Counts some stripes from before format level 2 by their parity. Repeat it until all are counted.
    CountStripes,
    /// Begins or cancels the removal of a node that is down. Once it has begun, the node cannot come back.
    SetRemoval {
        /// The node.
        node: NodeId,
        /// Whether it is being removed.
        has_begun: bool,
    },
    /// Removes a node that is down and has no shards from the cluster map. It may register again.
    ForgetNode(NodeId),
    /// Raises the lower bound of new inode numbers and stripe ids, and of new versions of files with lower inode
    /// numbers.
    SkipNumbers {
        /// A number above all that were ever used, also before the state was restored from a backup.
        first: u64,
    },
    /// Removes some locks of a client that was silent for too long. Repeat it until the client has none.
    ExpireLocks(ClientId),
    /// Records that a certificate is issued for a token. Fails with `PermissionDenied` if the token does not permit it.
    UseToken {
        /// The token.
        token: TokenId,
        /// The key to certify; `None` for a renewal.
        key: Option<PublicKey>,
    },
    /// Gives the metadata nodes of an earlier release a certificate authority. Connections without TLS stay possible.
    /// Changes nothing if the cluster has access rules.
    ShareAuthority(AuthorityPem),
    /// Records that metadata nodes with ids up to this one have existed. New nodes get higher ids.
    UseMetaId(MetaId),
    /// Lets storage nodes delete shards again after the metadata was restored from a backup.
    ConfirmRestore,
    /// Records that a backup begins. Stripes that compaction empties then stay until [`BACKUP_HOLD`](super::BACKUP_HOLD)
    /// has passed, because unchanged files of the backup refer to them.
    BeginBackup,
}
