//! [`ReclaimProgress`]: when writes have found no space, and when the leader has last freed space for them.

use std::collections::BTreeMap;
use tokio::time::Instant;
use torchfs_protocol::NodeId;
use torchfs_protocol::meta::{Allocate, Timestamp};

/// The progress of the leader.
#[derive(Debug, Default)]
pub(crate) struct ReclaimProgress {
    /// The cluster time at which a write has last found no space, if that was after the last step.
    pub(crate) refused_at: Option<Timestamp>,
    /// The first and the last write of the latest series that found no space.
    pub(crate) shortage: Option<(Instant, Instant)>,
    /// When a recode or a compaction was last short of space.
    pub(crate) last_tight_move: Option<Instant>,
    /// When the leader last compared the free space.
    pub(crate) last_step: Option<Instant>,
    /// When it last dropped inodes.
    pub(crate) last_drop: Option<Instant>,
    /// When a step last found no version to drop.
    pub(crate) last_empty_step: Option<Instant>,
    /// When a storage node has last reported deleted shards.
    pub(crate) last_deletion: Option<Instant>,
    /// When there last was space for the data that backups keep.
    pub(crate) backup_fitted: Option<Instant>,
    /// The size of all garbage at the last refused write.
    pub(crate) garbage_bytes: u64,
    /// The sweep of the present step.
    pub(crate) sweep: Option<Sweep>,
    /// The number of steps in a row that have left earlier versions alone, because their sweep might suffice.
    pub(crate) sparing_steps: u32,
    /// What the last write that found no space has asked for.
    pub(crate) refused: Option<Allocate>,
    /// The nodes that are short of space, and that stripes need for their redundancy.
    pub(crate) nodes: BTreeMap<NodeId, SpaceNeed>,
    /// When a step for them last found nothing to drop.
    pub(crate) last_empty_node_step: Option<Instant>,
}

/// When files need the space of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SpaceNeed {
    Soon,
    Now,
}

/// The first part of a step: it drops inodes that nobody can restore.
#[derive(Clone, Debug)]
pub(crate) struct Sweep {
    pub(crate) began: Instant,
    /// The cluster time of its beginning.
    pub(crate) began_at: Timestamp,
    /// The time of the write that it serves. Without one, it drops only the files of removed snapshots.
    pub(crate) refused_at: Option<Timestamp>,
    /// The snapshots that were being removed at its beginning, and still were when the present pass began.
    pub(crate) removals: Vec<u64>,
    /// When the present pass over the inodes without a name began.
    pub(crate) pass_began: Timestamp,
    /// The key that this pass has reached.
    pub(crate) cursor: Option<Vec<u8>>,
    /// When the last pass ended.
    pub(crate) ended: Option<Timestamp>,
    pub(crate) has_dropped: bool,
    pub(crate) has_dropped_snapshots: bool,
}

impl Sweep {
    pub(crate) fn new(now: Timestamp, refused_at: Option<Timestamp>, removals: Vec<u64>) -> Self {
        let (began, (cursor, ended, has_dropped, has_dropped_snapshots)) = (Instant::now(), Default::default());
        let (began_at, pass_began) = (now, now);
        Sweep { began, began_at, refused_at, removals, pass_began, cursor, ended, has_dropped, has_dropped_snapshots }
    }
}
