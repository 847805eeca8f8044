//! Test support: nodes behind simulated links, which delay and count bytes.

use super::rig_test::StripeRig;
use crate::error::Result;
use crate::ids::{NodeId, ShardId};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use torchfs_protocol::rpc::Payload;
use torchfs_protocol::shard::{ShardBlocks, ShardRead, ShardStat, ShardStore, ShardStores};

/// A link that carries one message after the other. A cancelled one is carried too.
#[derive(Debug)]
struct SimulatedLink {
    bytes_per_second: f64,
    delay: Duration,
    free_at: Instant,
    carried_bytes: u64,
}

/// A node behind its link.
#[derive(Debug)]
struct LinkedStore {
    inner: Arc<dyn ShardStore>,
    link: Arc<Mutex<SimulatedLink>>,
}

impl LinkedStore {
    async fn carry(&self, bytes: usize) {
        let arrival = {
            let mut link = self.link.lock();
            let took = Duration::from_secs_f64(bytes as f64 / link.bytes_per_second);
            link.free_at = link.free_at.max(Instant::now()) + took;
            link.carried_bytes += bytes as u64;
            link.free_at + link.delay
        };
        sleep_until(arrival).await;
    }
}

#[async_trait]
impl ShardStore for LinkedStore {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        self.carry(data.len()).await;
        self.inner.put(shard, data, checksums).await
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        let answer = self.inner.get(read).await?;
        self.carry(answer.data.len()).await;
        Ok(answer)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let answers = self.inner.get_many(reads).await?;
        self.carry(answers.iter().flatten().map(|answer| answer.data.len()).sum()).await;
        Ok(answers)
    }

    async fn delete(&self, shards: Vec<ShardId>) -> Result<()> {
        self.inner.delete(shards).await
    }

    async fn stat(&self, shard: ShardId) -> Result<ShardStat> {
        self.inner.stat(shard).await
    }

    async fn list(&self, after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>> {
        self.inner.list(after, limit).await
    }
}

/// The nodes of a rig behind links.
#[derive(Debug)]
pub(super) struct LinkedStores {
    inner: Arc<dyn ShardStores>,
    links: Vec<Arc<Mutex<SimulatedLink>>>,
}

impl LinkedStores {
    /// Equal links to the six nodes of a rig.
    pub(super) fn new(rig: &StripeRig, bytes_per_second: f64, delay: Duration) -> Arc<Self> {
        let link = |_| SimulatedLink { bytes_per_second, delay, free_at: Instant::now(), carried_bytes: 0 };
        let links = (0..6).map(link).map(Mutex::new).map(Arc::new).collect();
        Arc::new(LinkedStores { inner: rig.stores.clone(), links })
    }

    pub(super) fn set_rate(&self, node: NodeId, bytes_per_second: f64) {
        self.links[node.0 as usize - 1].lock().bytes_per_second = bytes_per_second;
    }

    /// The bytes of shards that all links have carried, in both directions.
    pub(super) fn carried_bytes(&self) -> u64 {
        self.links.iter().map(|link| link.lock().carried_bytes).sum()
    }
}

#[async_trait]
impl ShardStores for LinkedStores {
    async fn store(&self, node: NodeId) -> Result<Arc<dyn ShardStore>> {
        let link = self.links[node.0 as usize - 1].clone();
        Ok(Arc::new(LinkedStore { inner: self.inner.store(node).await?, link }))
    }

    fn last_progress(&self, node: NodeId) -> Option<Instant> {
        Some(self.links[node.0 as usize - 1].lock().free_at.min(Instant::now()))
    }
}
