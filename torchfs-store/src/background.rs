//! [`BackgroundWork`]: what a node needs for the work that no request waits for.

use crate::background_rate::BackgroundRate;
use crate::engine::StorageEngine;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{RwLock, watch};
use tokio::time::Instant;
use torchfs_core::stripe::StripeIo;
use torchfs_core::{NodeId, StripeId};
use torchfs_protocol::meta::MetaSession;
use torchfs_protocol::shard::ScrubControl;

/// Each hourly task asks metadata about so many shards, and continues there in the next hour.
pub(crate) const HOURLY_SHARDS: usize = 32 * 1024;

/// Held for reading while a shard is stored and reported, and for writing while copies of moved shards are deleted.
/// Otherwise, a shard that has just come back to this node could be deleted as an old copy. It contains the
/// time until which a failed report may still take effect.
pub(crate) type MoveLock = Arc<RwLock<Mutex<Option<Instant>>>>;

/// Repairs, scrubs, claims and deletes the shards of a node. Each of these tasks has a module. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct BackgroundWork {
    pub(crate) store: Arc<dyn StorageEngine>,
    pub(crate) meta: MetaSession,
    pub(crate) stripes: StripeIo,
    pub(crate) number: watch::Receiver<NodeId>,
    /// Stripes below it can no longer be committed. `None` until the leader has told it.
    pub(crate) low_watermark: watch::Receiver<Option<StripeId>>,
    pub(crate) rate: Arc<BackgroundRate>,
    pub(crate) lock: MoveLock,
    pub(crate) control: ScrubControl,
}
