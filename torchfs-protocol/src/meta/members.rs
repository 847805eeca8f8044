//! Administration of the metadata nodes themselves: members, and backups of the metadata.
//!
//! Their encoding depends on the order of the variants, so append new ones.

use super::types::{MetaStatus, Timestamp};
use crate::ids::MetaId;
use crate::security::AuthorityPem;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long after a backup no stripe that compaction empties counts as garbage. It covers daily backups. Applying
/// changes depends on it, so another value needs a new format level.
pub const BACKUP_HOLD: Duration = Duration::from_secs(25 * 3600);

/// A request about the metadata nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembersRequest {
    /// Lists the metadata nodes. Answers `Members`.
    List,
    /// Adds a metadata node that will run at this address (`host:port`). Answers `Added` with its id; repeating the
    /// request gives the same id. The node votes when it has caught up.
    Add(String),
    /// Removes a metadata node. Answers `Done`, also if it was removed before. Fails with `Conflict` if too few nodes
    /// would be left that answer.
    Remove(MetaId),
    /// Reads a part of a backup. Answers `Backup`.
    Backup {
        /// A random id. The first request with it makes a snapshot.
        transfer: u64,
        /// The first byte.
        offset: u64,
    },
    /// Lets storage nodes delete shards again after the metadata was restored from a backup. Answers `Done`.
    ConfirmRestore,
}

/// The answer to a [`MembersRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembersReply {
    /// The request succeeded.
    Done,
    /// The metadata nodes.
    Members {
        /// All of them, by id.
        members: Vec<MetaMember>,
        /// The backup from which the metadata was restored, until an administrator has confirmed it. Until then,
        /// storage nodes delete nothing.
        restored: Option<RestoredBackup>,
    },
    /// The id of a new metadata node.
    Added(MetaId),
    /// A part of a backup.
    Backup(BackupPart),
}

/// A metadata node as a member of its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaMember {
    /// Its id, address and state.
    pub status: MetaStatus,
    /// Whether it votes. If not, it is a learner: it receives all changes and does not count for a quorum.
    pub is_voter: bool,
    /// Number of log entries that the leader has and this node does not confirm yet; `None` if that is unknown.
    pub entries_behind: Option<u64>,
}

/// The backup from which metadata was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredBackup {
    /// When the backup was made.
    pub created: Timestamp,
    /// The last log entry that it contains.
    pub entry: u64,
}

/// Consecutive bytes of a snapshot of the metadata, and what belongs to the whole snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPart {
    /// The time and the last entry of the snapshot.
    pub backup: RestoredBackup,
    /// The certificate authority of the cluster, if it has one.
    pub authority: Option<AuthorityPem>,
    /// The size of the snapshot.
    pub total_bytes: u64,
    /// Its bytes from the requested offset on. Empty at the end.
    pub bytes: Vec<u8>,
}
