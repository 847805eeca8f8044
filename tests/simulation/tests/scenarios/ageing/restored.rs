//! [`RestoredCopy`]: a backup that is restored beside the running cluster, and reads from its disks.

use crate::cluster::TestCluster;
use crate::fleet::Fleet;
use async_trait::async_trait;
use std::path::Path;
use std::sync::Arc;
use torchfs_core::Client;
use torchfs_meta::kv::memory::MemoryKv;
use torchfs_meta::kv::{Durability, Kv, WriteBatch};
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_meta::{MetaSettings, backup};
use torchfs_protocol::rpc::Payload;
use torchfs_protocol::shard::{ShardBlocks, ShardRead, ShardStat, ShardStore, ShardStores};
use torchfs_protocol::{ClusterId, Error, ErrorKind, MetaId, NodeId, Result, ShardId};

pub struct RestoredCopy(Arc<StandaloneMetaStore>);

impl RestoredCopy {
    pub async fn of(file: &Path) -> Self {
        let mut cluster = TestCluster { is_insecure: true, ..TestCluster::new(1, MetaSettings::default()) };
        backup::restore_on(&*cluster.engine, file, &cluster.data(MetaId(1))).expect("restores");
        cluster.restart(MetaId(1)).await;
        let records = cluster.nodes[&MetaId(1)].state().view().and_then(|view| view.scan(&[0], &[0xff], 1 << 20));
        cluster.stop_all().await;

        let changes = records.expect("reads").into_iter().map(|(key, value)| (key, Some(value))).collect();
        let kv = Box::new(MemoryKv::new());
        kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
        let store = StandaloneMetaStore::open(kv, Durability::Process, ClusterId(1), cluster.profile);
        RestoredCopy(Arc::new(store.expect("opens")))
    }

    pub async fn client(&self, fleet: &Fleet) -> Client {
        let nodes = fleet.disks.iter().filter_map(|disk| disk.node.as_ref());
        let disks = AllDisks(nodes.map(|node| node.store().clone() as Arc<dyn ShardStore>).collect());
        Client::builder().build_with(self.0.clone(), Arc::new(disks)).await.expect("builds")
    }
}

/// Finds a shard on whichever disk has it. After a real restore, the storage nodes report the shards that have moved.
#[derive(Clone, Debug)]
struct AllDisks(Vec<Arc<dyn ShardStore>>);

#[async_trait]
impl ShardStores for AllDisks {
    async fn store(&self, _: NodeId) -> Result<Arc<dyn ShardStore>> {
        Ok(Arc::new(self.clone()))
    }
}

#[async_trait]
impl ShardStore for AllDisks {
    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        for disk in &self.0 {
            if let Ok(blocks) = disk.get(read.clone()).await {
                return Ok(blocks);
            }
        }
        Err(Error::new(ErrorKind::NotFound, "is on no disk"))
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        Ok(futures::future::join_all(reads.into_iter().map(|read| self.get(read))).await)
    }

    async fn put(&self, _: ShardId, _: Payload, _: Vec<u32>) -> Result<()> {
        unreachable!("files are only read")
    }

    async fn delete(&self, _: Vec<ShardId>) -> Result<()> {
        unreachable!("files are only read")
    }

    async fn stat(&self, _: ShardId) -> Result<ShardStat> {
        unreachable!("files are only read")
    }

    async fn list(&self, _: Option<ShardId>, _: u32) -> Result<Vec<ShardStat>> {
        unreachable!("files are only read")
    }
}
