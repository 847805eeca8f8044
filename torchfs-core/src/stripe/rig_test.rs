//! Test support: memory nodes that can fail, and minimal metadata.

use super::StripeIo;
use crate::erasure::conformance::bytes;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, MapVersion, NodeId, NodeUuid, ShardId, StripeId};
use crate::layout::{Profile, Stripe, StripeShape};
use crate::placement::FailureDomain;
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use torchfs_protocol::meta::maintenance::{MaintenanceAnswer, MaintenanceQuery};
use torchfs_protocol::meta::moves::StripeFate;
use torchfs_protocol::meta::{
    Allocate, Allocation, ClusterMap, Command, FeatureAnswer, FeatureOp, FeatureQuery, Heartbeat, HeartbeatReply,
    MetaOp, MetaQuery, MetaRequest, MetaResponse, MetaSession, MetaStore, NodeRecord, NodeState, OpReply, QueryReply,
    StripeCondition, Watch, WatchAnswer,
};
use torchfs_protocol::shard::fault::{Fault, FaultyStore, Requests};
use torchfs_protocol::shard::memory::{MemoryStore, MemoryStores};
use torchfs_protocol::shard::{ShardRead, ShardStore};

/// Allocates stripes on nodes 1, 2, 3, ... and stores reports.
#[derive(Debug, Default)]
pub(super) struct FakeMeta {
    next: AtomicU64,
    nodes: Vec<NodeId>,
    pub(super) avoided: Mutex<Vec<NodeId>>,
    /// Number of allocations.
    pub(super) asked: AtomicU64,
    reported: Mutex<Vec<ShardId>>,
    /// Nodes that are never offered, because they count as down.
    pub(super) down: Mutex<Vec<NodeId>>,
    /// Stripes that no file uses any more.
    pub(super) deleted: Mutex<Vec<StripeId>>,
    /// The present records of committed stripes.
    pub(super) records: Mutex<BTreeMap<StripeId, Stripe>>,
    /// Number of requests for records.
    pub(super) lookups: AtomicU64,
}

impl FakeMeta {
    fn condition(&self, stripe: StripeId) -> StripeCondition {
        if self.deleted.lock().contains(&stripe) { StripeCondition::Deleted } else { StripeCondition::Degraded }
    }
}

#[async_trait]
impl MetaStore for FakeMeta {
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        match command.op {
            MetaRequest::Single(MetaOp::ReportShards(shards)) => {
                self.reported.lock().extend(shards);
                Ok(OpReply::Done.into())
            }
            MetaRequest::Single(op) if matches!(op.feature(), Some(FeatureOp::RecordFileHashes(..))) => {
                Ok(OpReply::Done.into())
            }
            op => Err(Error::new(ErrorKind::Unsupported, format!("{op:?}"))),
        }
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        match query {
            MetaQuery::StripeConditions(stripes) => {
                Ok(QueryReply::StripeConditions(stripes.iter().map(|id| self.condition(*id)).collect()))
            }
            MetaQuery::StripeRecords(stripes) => {
                self.lookups.fetch_add(1, Ordering::Relaxed);
                let records = self.records.lock();
                let record = |id| records.get(id).filter(|_| !self.deleted.lock().contains(id)).cloned();
                Ok(QueryReply::StripeRecords(stripes.iter().map(record).collect()))
            }
            MetaQuery::Map => {
                let record = |id: &NodeId| NodeRecord {
                    id: *id,
                    uuid: NodeUuid(id.0.into()),
                    addr: String::new(),
                    domain: FailureDomain::default(),
                    capacity_bytes: 0,
                    state: if self.down.lock().contains(id) { NodeState::Down } else { NodeState::Up },
                };
                let nodes = self.nodes.iter().map(record).collect();
                Ok(QueryReply::Map(ClusterMap { cluster: ClusterId(1), version: MapVersion(1), nodes }))
            }
            MetaQuery::Feature(ref query)
                if let FeatureQuery::Maintenance(MaintenanceQuery::StripeFates(stripes)) = &**query =>
            {
                let fate = |id| StripeFate { condition: self.condition(id), forwards: Vec::new(), targets: Vec::new() };
                let fates = stripes.iter().map(|(id, _)| fate(*id)).collect();
                Ok(FeatureAnswer::Maintenance(MaintenanceAnswer::StripeFates(fates)).into())
            }
            query => Err(Error::new(ErrorKind::Unsupported, format!("{query:?}"))),
        }
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        *self.avoided.lock() = request.avoid.clone();
        self.asked.fetch_add(1, Ordering::Relaxed);
        let down = self.down.lock().clone();
        let is_offered = |node: &&NodeId| !request.avoid.contains(node) && !down.contains(node);
        let nodes: Vec<NodeId> = self.nodes.iter().filter(is_offered).copied().collect();
        let allocation = |_| {
            let stripe = StripeId(self.next.fetch_add(1, Ordering::Relaxed));
            Allocation { stripe, nodes: nodes.clone() }
        };
        Ok((0..request.stripes).map(allocation).collect())
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        Err(Error::new(ErrorKind::Unsupported, format!("{beat:?}")))
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        Err(Error::new(ErrorKind::Unsupported, format!("{watch:?}")))
    }
}

/// A failure of a node while a stripe is read.
#[derive(Clone, Copy, Debug)]
pub(super) enum Trouble {
    Down,
    Fails,
    Hangs,
    Slow,
    CorruptsReplies,
    AltersReplies,
    MisplacesReplies,
    ShortensReplies,
    /// A bit of the stored shard is flipped.
    Flipped,
    /// The stored shard is cut short.
    Cut,
    /// The shard is missing.
    Lost,
}

impl Trouble {
    pub(super) const ALL: [Trouble; 11] = [
        Trouble::Down,
        Trouble::Fails,
        Trouble::Hangs,
        Trouble::Slow,
        Trouble::CorruptsReplies,
        Trouble::AltersReplies,
        Trouble::MisplacesReplies,
        Trouble::ShortensReplies,
        Trouble::Flipped,
        Trouble::Cut,
        Trouble::Lost,
    ];
}

/// Nodes 1, 2, 3, ... and a [`StripeIo`] over them.
pub(super) struct StripeRig {
    pub(super) io: StripeIo,
    pub(super) meta: Arc<FakeMeta>,
    pub(super) stores: Arc<MemoryStores>,
    memory: Vec<Arc<MemoryStore>>,
    faulty: Vec<Arc<FaultyStore>>,
}

impl StripeRig {
    pub(super) fn new(nodes: u32) -> Self {
        StripeRig::with_capacities(&vec![u64::MAX; nodes as usize])
    }

    pub(super) fn with_capacities(capacities: &[u64]) -> Self {
        let stores = Arc::new(MemoryStores::default());
        let (mut memory, mut faulty, mut nodes) = (Vec::new(), Vec::new(), Vec::new());
        for (number, &capacity) in (1..).zip(capacities) {
            let inner = Arc::new(MemoryStore::with_capacity(capacity));
            let outer = Arc::new(FaultyStore::new(inner.clone()));
            stores.insert(NodeId(number), outer.clone());
            memory.push(inner);
            faulty.push(outer);
            nodes.push(NodeId(number));
        }
        let meta = Arc::new(FakeMeta { next: AtomicU64::new(1), nodes, ..FakeMeta::default() });
        let io = StripeIo::new(MetaSession::new(meta.clone()), stores.clone());
        StripeRig { io, meta, stores, memory, faulty }
    }

    pub(super) fn memory(&self, node: NodeId) -> &MemoryStore {
        &self.memory[node.0 as usize - 1]
    }

    pub(super) fn faulty(&self, node: NodeId) -> &FaultyStore {
        &self.faulty[node.0 as usize - 1]
    }

    pub(super) fn set(&self, node: u32, fault: Option<Fault>) {
        self.faulty(NodeId(node)).set(fault);
    }

    /// Returns the requests that each node received since the last call.
    pub(super) fn take_requests(&self) -> Vec<Requests> {
        self.faulty.iter().map(|store| store.take_requests()).collect()
    }

    /// The number of reads in [`StripeRig::take_requests`].
    pub(super) fn take_reads(&self) -> usize {
        self.take_requests().iter().map(|node| node.get + node.get_many).sum()
    }

    pub(super) fn shards_held(&self) -> usize {
        self.memory.iter().map(|store| store.held().len()).sum()
    }

    pub(super) async fn write(&self, profile: Profile, len: usize, seed: u64) -> (Arc<Stripe>, Bytes) {
        let content = Bytes::from(bytes(len, seed));
        let shape = StripeShape::for_content(profile, len as u64);
        let stripe = self.io.write(shape, content.clone()).await.expect("write");
        self.meta.records.lock().insert(stripe.id, stripe.clone());
        (Arc::new(stripe), content)
    }

    /// Moves a shard to a node that has none of the stripe. The former node deletes it.
    pub(super) async fn move_shard(&self, stripe: &Stripe, index: usize) {
        let (shard, len) = (stripe.shard(index), stripe.shape.shard_len(index) as u32);
        let present = self.meta.records.lock()[&stripe.id].clone();
        let from = present.nodes[index].expect("stored");
        let is_free = |node: &&NodeId| !present.nodes.contains(&Some(**node)) && !stripe.nodes.contains(&Some(**node));
        let to = *self.meta.nodes.iter().find(is_free).expect("a free node");
        let copy = self.memory(from).get(ShardRead { shard, range: 0..len }).await.expect("read");
        self.memory(to).put(shard, copy.data, copy.checksums).await.expect("stored");
        assert!(self.memory(from).lose(shard));
        self.meta.records.lock().get_mut(&stripe.id).expect("committed").nodes[index] = Some(to);
    }

    pub(super) async fn assert_reads(&self, stripe: &Arc<Stripe>, range: Range<u32>, content: &Bytes) {
        let bytes = self.io.read(stripe, range.clone()).await.expect("read");
        let expected = content.slice(range.start as usize..range.end as usize);
        assert!(bytes == expected, "bytes {range:?} differ");
    }

    /// Makes shard `index` of a stripe fail.
    pub(super) fn make(&self, trouble: Trouble, stripe: &Stripe, index: usize) {
        let (node, shard) = (stripe.nodes[index].expect("stored"), stripe.shard(index));
        let fault = |fault| self.faulty(node).set(Some(fault));
        match trouble {
            Trouble::Down => self.stores.set_down(node),
            Trouble::Fails => fault(Fault::Fail(ErrorKind::Io)),
            Trouble::Hangs => fault(Fault::Hang),
            Trouble::Slow => fault(Fault::Delay(Duration::from_secs(5))),
            Trouble::CorruptsReplies => fault(Fault::CorruptReply),
            Trouble::AltersReplies => fault(Fault::AlterReply),
            Trouble::MisplacesReplies => fault(Fault::MisplaceReply),
            Trouble::ShortensReplies => fault(Fault::ShortenReply),
            Trouble::Flipped => assert!(self.memory(node).flip_byte(shard, 0)),
            Trouble::Cut => assert!(self.memory(node).truncate(shard, 10)),
            Trouble::Lost => assert!(self.memory(node).lose(shard)),
        }
    }

    /// Returns the reported shards, sorted, after the queue had time to empty.
    pub(super) async fn reported(&self) -> Vec<ShardId> {
        tokio::time::sleep(Duration::from_millis(150)).await;
        let mut reported = self.meta.reported.lock().clone();
        reported.sort_unstable();
        reported
    }
}
