//! [`StorageEngine`]: the disk of a storage node, with its identity and its shards.

use async_trait::async_trait;
use std::path::Path;
use std::sync::Arc;
use torchfs_core::{ClusterId, NodeId, NodeUuid, Result, ShardId};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::disk_monitor::DiskMonitor;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::NodeLoad;
use torchfs_protocol::shard::ShardStore;

/// Stores the shards of one node, and what the node must remember.
#[async_trait]
pub trait StorageEngine: ShardStore {
    /// The path of the data directory.
    fn root(&self) -> &Path;

    /// The identity of the node.
    fn identity(&self) -> StoreIdentity;

    /// Saves the node's registration durably. Blocking.
    /// Fails with `WrongCluster` if the directory already belongs to another cluster.
    fn register(&self, registration: Registration) -> Result<()>;

    /// Returns space and load. A store that accepts no writes reports no free space.
    fn load(&self) -> Result<NodeLoad>;

    /// Number of running requests.
    fn requests(&self) -> u32;

    /// How long writes take at present, in microseconds. It grows while the disk finishes none.
    fn write_us(&self) -> u32;

    /// The reason why the store accepts no writes, if an fsync has failed.
    fn poisoned(&self) -> Option<&str>;

    /// The monitor that knows whether the disk works. The caller must [run](DiskMonitor::run) it.
    fn disk(&self) -> &Arc<DiskMonitor>;

    /// Returns at most `limit` damaged shards that are not yet [confirmed](StorageEngine::damage_reported) as reported.
    fn damaged(&self, limit: usize) -> Vec<ShardId>;

    /// Marks these damaged shards as known to the leader.
    fn damage_reported(&self, shards: &[ShardId]);

    /// Marks all known damage as not yet reported.
    fn report_damage_again(&self);

    /// Counts the shards, unless that is done. Until then, [`StorageEngine::load`] is an estimate.
    /// Fails with `Unavailable` once the store is closed. After a failure, the next call continues the count.
    async fn count_shards(&self) -> Result<()> {
        Ok(())
    }

    /// Reads the header of every shard and records damaged shards. Fails with `Unavailable` once the store is closed.
    async fn check_headers(&self) -> Result<()>;

    /// Returns those of the given shards that have no file here. Fails with `Unavailable` once the store is closed.
    async fn missing(&self, shards: Vec<ShardId>) -> Result<Vec<ShardId>>;

    /// Reads a whole shard, verifies all its checksums and returns its hash. `None` if it is damaged or missing. A good
    /// shard is removed from the damaged ones. Fails with `Unavailable` once the store is closed.
    async fn read_hash(&self, shard: ShardId) -> Result<Option<ShardHash>>;

    /// When the shards were last verified, in seconds of Unix time. Blocking.
    fn last_scrub(&self) -> Result<Option<u64>>;

    /// Saves when the shards were last verified. Blocking.
    fn save_scrub(&self, unix_seconds: u64) -> Result<()>;

    /// Removes the directories of groups without shards. Fails with `Unavailable` once the store is closed.
    async fn remove_empty_groups(&self) -> Result<()>;

    /// Waits for running requests, refuses new ones and unlocks the data directory. If the disk hangs, the directory
    /// stays locked until the running requests end, because a write may still reach the disk.
    async fn close(&self);
}

/// The identity of a storage node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreIdentity {
    /// Random id, drawn when the data directory is created.
    pub uuid: NodeUuid,
    /// Set by the first registration.
    pub registration: Option<Registration>,
}

/// The node's number in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registration {
    /// The cluster.
    pub cluster: ClusterId,
    /// The node's number.
    pub node: NodeId,
}

impl StoreIdentity {
    /// Creates the identity of a new data directory.
    pub fn new() -> Self {
        StoreIdentity { uuid: NodeUuid::random(), registration: None }
    }
}

impl Default for StoreIdentity {
    fn default() -> Self {
        Self::new()
    }
}

/// Like [`StorageEngine::read_hash`], and also `None` if the disk works but does not return this shard. So one such file
/// stops no pass over all shards.
pub(crate) async fn usable_hash(store: &dyn StorageEngine, shard: ShardId) -> Result<Option<ShardHash>> {
    match store.read_hash(shard).await {
        Err(error) if !error.kind().is_transient() && !error.is_out_of_descriptors() => {
            let disk = store.disk().clone();
            blocking(move || disk.probe()).await?;
            tracing::warn!(%shard, %error, "cannot read a shard");
            Ok(None)
        }
        hash => hash,
    }
}
