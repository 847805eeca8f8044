//! A client with a scope reads with keys, and sends nothing that would be refused.

use super::rig_test::{StripeRig, Trouble};
use super::{StripeIo, StripeRead};
use crate::error::{ErrorKind, Result};
use crate::ids::{NodeId, ShardId};
use crate::layout::{Profile, Stripe};
use async_trait::async_trait;
use std::sync::Arc;
use std::time::Duration;
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::MetaSession;
use torchfs_protocol::observe::{Observed, RequestCounters};
use torchfs_protocol::rpc::Payload;
use torchfs_protocol::shard::memory::MemoryStores;
use torchfs_protocol::shard::{KeyedRead, ShardBlocks, ShardRead, ShardStat, ShardStore, ShardStores};

const BYTES: u32 = 500_000;

#[derive(Debug)]
struct ScopedStores(Arc<MemoryStores>);

/// Panics at the requests that a node refuses.
#[derive(Debug)]
struct ScopedStore(Arc<dyn ShardStore>);

#[async_trait]
impl ShardStores for ScopedStores {
    async fn store(&self, node: NodeId) -> Result<Arc<dyn ShardStore>> {
        Ok(Arc::new(ScopedStore(self.0.store(node).await?)))
    }

    fn is_scoped(&self) -> bool {
        true
    }
}

#[async_trait]
impl ShardStore for ScopedStore {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        self.0.put_without_replacing(shard, data, checksums).await
    }

    async fn get_with_keys(&self, reads: Vec<KeyedRead>) -> Result<Vec<Result<ShardBlocks>>> {
        self.0.get_with_keys(reads).await
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        panic!("without a key: {read:?}")
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        panic!("without keys: {reads:?}")
    }

    async fn delete(&self, shards: Vec<ShardId>) -> Result<()> {
        panic!("delete {shards:?}")
    }

    async fn stat(&self, shard: ShardId) -> Result<ShardStat> {
        panic!("stat {shard}")
    }

    async fn list(&self, after: Option<ShardId>, _: u32) -> Result<Vec<ShardStat>> {
        panic!("list after {after:?}")
    }
}

/// With the wrapper that a `Client` has around its stores.
fn scoped_rig(nodes: u32) -> StripeRig {
    let mut rig = StripeRig::new(nodes);
    let inner: Arc<dyn ShardStores> = Arc::new(ScopedStores(rig.stores.clone()));
    let stores = Observed { requests: Arc::new(RequestCounters::of_client()), inner };
    rig.io = StripeIo::new(MetaSession::new(rig.meta.clone()), Arc::new(stores));
    rig
}

#[tokio::test(start_paused = true)]
async fn whole_shards_parts_and_batches_are_read_with_keys() {
    let rig = scoped_rig(6);
    let (stripe, content) = rig.write(Profile::DEFAULT, BYTES as usize, 1).await;
    rig.assert_reads(&stripe, 0..BYTES, &content).await;
    rig.assert_reads(&stripe, 70_000..70_001, &content).await;
    let reads = [10..20, 400_000..400_100].map(|range| StripeRead { stripe: stripe.clone(), range });
    let answers: Vec<_> = rig.io.read_many(reads.to_vec()).await.into_iter().flatten().collect();
    assert_eq!(answers, [content.slice(10..20), content.slice(400_000..400_100)]);
}

#[tokio::test(start_paused = true)]
async fn parity_replaces_damaged_lost_and_altered_shards_without_a_report() {
    for trouble in [Trouble::Flipped, Trouble::Lost] {
        let rig = scoped_rig(6);
        let (stripe, content) = rig.write(Profile::DEFAULT, BYTES as usize, 2).await;
        rig.make(trouble, &stripe, 0);
        rig.make(Trouble::Lost, &stripe, 1);
        let (node, other) = (rig.memory(stripe.nodes[1].expect("stored")), vec![7u8; 1000]);
        node.put(stripe.shard(1), other.clone().into(), block_checksums(&other)).await.expect("stored");
        rig.assert_reads(&stripe, 0..BYTES, &content).await;
        rig.assert_reads(&stripe, 5..6, &content).await;
        assert_eq!(rig.reported().await, []);
    }
}

#[tokio::test(start_paused = true)]
async fn moved_shards_are_found_in_records_without_hashes() {
    let rig = scoped_rig(9);
    let (stripe, content) = rig.write(Profile::DEFAULT, BYTES as usize, 3).await;
    for index in 0..3 {
        rig.move_shard(&stripe, index).await;
    }
    rig.meta.records.lock().values_mut().for_each(|record| record.hashes.clear());
    rig.assert_reads(&stripe, 0..BYTES, &content).await;
}

#[tokio::test(start_paused = true)]
async fn a_stripe_with_wrong_hashes_or_none_is_refused_and_not_lost() {
    let rig = scoped_rig(6);
    let (stripe, _) = rig.write(Profile::DEFAULT, BYTES as usize, 4).await;
    for (hashes, cause) in [(vec![Some(ShardHash::of(b"a guess")); 6], "key does not fit"), (Vec::new(), "scrub")] {
        let stripe = Arc::new(Stripe { hashes, ..Stripe::clone(&stripe) });
        let error = rig.io.read_many(vec![StripeRead { stripe, range: 0..10 }]).await.remove(0).expect_err("refused");
        assert!(error.kind() == ErrorKind::PermissionDenied && error.to_string().contains(cause), "{error}");
    }
    assert_eq!(rig.reported().await, []);
}

#[tokio::test(start_paused = true)]
async fn abandoned_shards_are_left_to_metadata() {
    let rig = scoped_rig(6);
    rig.write(Profile::DEFAULT, BYTES as usize, 5).await;
    rig.io.release_uncommitted(Duration::from_secs(10)).await;
    assert_eq!(rig.shards_held(), 6);
}
