//! [`ReclaimProgress`]: when writes have found no space, and when the leader has last made room for them.

use tokio::time::Instant;
use torchfs_protocol::meta::Timestamp;

/// The progress of the leader.
#[derive(Debug, Default)]
pub(crate) struct ReclaimProgress {
    /// The cluster time at which a write has last found no space, if that was after the last step.
    pub(crate) refused_at: Option<Timestamp>,
    /// The first and the last write of the latest series that found no space.
    pub(crate) shortage: Option<(Instant, Instant)>,
    /// When the leader last compared the free space.
    pub(crate) last_step: Option<Instant>,
    /// When it last dropped inodes.
    pub(crate) last_drop: Option<Instant>,
    /// When a storage node has last reported deleted shards.
    pub(crate) last_deletion: Option<Instant>,
}
