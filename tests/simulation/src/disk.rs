//! [`SimulatedDisk`]: the disk of a storage node, in memory. A power cut takes shards whose write was not acknowledged.

use async_trait::async_trait;
use futures::FutureExt;
use parking_lot::Mutex;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::{Error, ErrorKind, NodeId, Result, ShardId};
use torchfs_protocol::disk_monitor::DiskMonitor;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::NodeLoad;
use torchfs_protocol::rpc::Payload;
use torchfs_protocol::shard::memory::MemoryStore;
use torchfs_protocol::shard::{ShardBlocks, ShardRead, ShardStat, ShardStore, node_is_full};
use torchfs_store::StorageEngine;
use torchfs_store::disk::{Registration, StoreIdentity};

/// How long a disk takes to synchronise a shard.
const SYNC_MS: std::ops::Range<u64> = 0..30;

/// The size of every disk.
const CAPACITY_BYTES: u64 = 1 << 30;

/// The content of one disk. It outlives the node.
#[derive(Debug)]
pub struct SimulatedDisk {
    shards: MemoryStore,
    monitor: Arc<DiskMonitor>,
    content: Mutex<DiskContent>,
    observer: Option<Arc<dyn DeletionObserver>>,
}

/// Checks what a disk deletes.
pub trait DeletionObserver: Debug + Send + Sync {
    /// The node `own` deletes a shard with this hash; `None` if it is damaged or missing.
    fn before_deletion(&self, own: NodeId, shard: ShardId, hash: Option<ShardHash>);
}

#[derive(Debug)]
struct DiskContent {
    identity: StoreIdentity,
    last_scrub: Option<u64>,
    capacity_bytes: u64,
    /// The space of each shard.
    allocated: BTreeMap<ShardId, u64>,
    unsynced: BTreeSet<ShardId>,
    /// Damaged shards that were read, and whether the leader knows them.
    damaged: BTreeMap<ShardId, bool>,
}

impl SimulatedDisk {
    /// Creates an empty disk. `directory` exists, and only its probes use it.
    pub fn new(directory: &Path) -> Self {
        let content = DiskContent {
            identity: StoreIdentity::new(),
            last_scrub: None,
            capacity_bytes: CAPACITY_BYTES,
            allocated: BTreeMap::new(),
            unsynced: BTreeSet::new(),
            damaged: BTreeMap::new(),
        };
        let monitor = Arc::new(DiskMonitor::new(directory, Duration::from_secs(15)));
        SimulatedDisk { shards: MemoryStore::default(), monitor, content: Mutex::new(content), observer: None }
    }

    /// Shows each deletion to an observer.
    #[must_use]
    pub fn observed_by(self, observer: Arc<dyn DeletionObserver>) -> Self {
        SimulatedDisk { observer: Some(observer), ..self }
    }

    /// Loses some of the shards that were not synchronised, and what the process knew.
    pub fn cut_power(&self, rng: &mut impl RngExt) {
        let mut content = self.content.lock();
        for shard in std::mem::take(&mut content.unsynced) {
            if rng.random() {
                self.shards.lose(shard);
                content.allocated.remove(&shard);
            }
        }
        content.damaged.clear();
    }

    /// Fills the disk, or frees it again.
    pub fn set_full(&self, is_full: bool) {
        self.resize(if is_full { self.used_bytes() } else { CAPACITY_BYTES });
    }

    /// Gives the disk another size.
    pub fn resize(&self, bytes: u64) {
        self.content.lock().capacity_bytes = bytes;
    }

    /// The size of a shard; zero if it is missing.
    pub fn bytes_of(&self, shard: ShardId) -> u64 {
        self.shards.stat(shard).now_or_never().and_then(Result::ok).map_or(0, |stat| u64::from(stat.bytes))
    }

    /// Flips a bit of a shard.
    pub fn damage(&self, shard: ShardId) {
        self.shards.flip_byte(shard, 0);
    }

    /// The hash of a shard; `None` if it is damaged or missing.
    pub fn hash(&self, shard: ShardId) -> Option<ShardHash> {
        // Memory answers at once.
        let whole = self.shards.get(ShardRead { shard, range: 0..u32::MAX }).now_or_never()?;
        Some(ShardHash::of(&whole.ok()?.data))
    }

    /// All shards, in ascending order.
    pub fn held(&self) -> Vec<ShardId> {
        self.shards.held()
    }

    /// The number of the node, once it is registered.
    pub fn node(&self) -> Option<NodeId> {
        Some(self.content.lock().identity.registration?.node)
    }

    fn used_bytes(&self) -> u64 {
        self.content.lock().allocated.values().sum()
    }

    fn note<T>(&self, shard: ShardId, result: Result<T>) -> Result<T> {
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Corrupt) {
            self.content.lock().damaged.entry(shard.proven_shard().unwrap_or(shard)).or_insert(false);
        }
        result
    }
}

#[async_trait]
impl ShardStore for SimulatedDisk {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        let bytes = allocated_bytes(data.len() as u64);
        let used = self.used_bytes();
        let capacity = self.content.lock().capacity_bytes;
        if used + bytes > capacity && !self.shards.held().contains(&shard) {
            return Err(node_is_full(used, capacity));
        }
        let is_new = self.shards.stat(shard).await.is_err();
        self.shards.put(shard, data, checksums).await?;
        self.content.lock().allocated.insert(shard, bytes);
        if is_new {
            self.content.lock().unsynced.insert(shard);
        }
        sleep(Duration::from_millis(rand::random_range(SYNC_MS))).await;
        self.content.lock().unsynced.remove(&shard);
        match self.shards.stat(shard).await {
            Ok(_) => Ok(()),
            Err(_) => Err(Error::new(ErrorKind::Unavailable, "the shard was deleted while it was written")),
        }
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        self.note(read.shard, self.shards.get(read.clone()).await)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let shards: Vec<ShardId> = reads.iter().map(|read| read.shard).collect();
        let answers = self.shards.get_many(reads).await?;
        Ok(shards.into_iter().zip(answers).map(|(shard, answer)| self.note(shard, answer)).collect())
    }

    async fn delete(&self, shards: Vec<ShardId>) -> Result<()> {
        if let Some(observer) = &self.observer
            && let Some(own) = self.node()
        {
            shards.iter().for_each(|&shard| observer.before_deletion(own, shard, self.hash(shard)));
        }
        self.content.lock().damaged.retain(|shard, _| !shards.contains(shard));
        self.content.lock().allocated.retain(|shard, _| !shards.contains(shard));
        self.shards.delete(shards).await
    }

    async fn stat(&self, shard: ShardId) -> Result<ShardStat> {
        self.shards.stat(shard).await
    }

    async fn list(&self, after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>> {
        self.shards.list(after, limit).await
    }
}

#[async_trait]
impl StorageEngine for SimulatedDisk {
    fn root(&self) -> &Path {
        Path::new("simulated")
    }

    fn identity(&self) -> StoreIdentity {
        self.content.lock().identity
    }

    fn register(&self, registration: Registration) -> Result<()> {
        self.content.lock().identity.registration = Some(registration);
        Ok(())
    }

    fn load(&self) -> Result<NodeLoad> {
        let used_bytes = self.used_bytes();
        let shards = self.content.lock().allocated.len() as u64;
        let capacity_bytes = self.content.lock().capacity_bytes;
        Ok(NodeLoad { capacity_bytes, used_bytes, shards, requests: 0, write_us: 0 })
    }

    fn requests(&self) -> u32 {
        0
    }

    fn write_us(&self) -> u32 {
        0
    }

    fn poisoned(&self) -> Option<&str> {
        None
    }

    fn disk(&self) -> &Arc<DiskMonitor> {
        &self.monitor
    }

    fn damaged(&self, limit: usize) -> Vec<ShardId> {
        let content = self.content.lock();
        let due = content.damaged.iter().filter(|(_, is_reported)| !**is_reported);
        due.map(|(shard, _)| *shard).take(limit).collect()
    }

    fn damage_reported(&self, shards: &[ShardId]) {
        let mut content = self.content.lock();
        content
            .damaged
            .iter_mut()
            .filter(|(shard, _)| shards.contains(shard))
            .for_each(|(_, reported)| *reported = true);
    }

    fn report_damage_again(&self) {
        self.content.lock().damaged.values_mut().for_each(|reported| *reported = false);
    }

    async fn check_headers(&self) -> Result<()> {
        Ok(())
    }

    async fn missing(&self, shards: Vec<ShardId>) -> Result<Vec<ShardId>> {
        let held = self.shards.held();
        Ok(shards.into_iter().filter(|shard| held.binary_search(shard).is_err()).collect())
    }

    async fn read_hash(&self, shard: ShardId) -> Result<Option<ShardHash>> {
        match self.get(ShardRead { shard, range: 0..u32::MAX }).await {
            Ok(whole) => {
                self.content.lock().damaged.remove(&shard);
                Ok(Some(ShardHash::of(&whole.data)))
            }
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn last_scrub(&self) -> Result<Option<u64>> {
        Ok(self.content.lock().last_scrub)
    }

    fn save_scrub(&self, unix_seconds: u64) -> Result<()> {
        self.content.lock().last_scrub = Some(unix_seconds);
        Ok(())
    }

    async fn remove_empty_groups(&self) -> Result<()> {
        Ok(())
    }

    async fn close(&self) {}
}

/// What a shard takes on a real disk: whole blocks for its header and its bytes, and about a hundredth for a page table.
fn allocated_bytes(shard_bytes: u64) -> u64 {
    let table_bytes = if shard_bytes < 256 << 10 { 0 } else { shard_bytes / 110 };
    (512 + shard_bytes).next_multiple_of(4096) + table_bytes.next_multiple_of(4096)
}
