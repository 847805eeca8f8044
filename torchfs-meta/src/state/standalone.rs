//! [`StandaloneMetaStore`]: a [`MetaStore`] that runs the state machine in this process, without a cluster.
//!
//! It serves tests and embedding. There is one process and one copy of the data. The owner sets the clock.

use super::keys;
use super::record::StripeRecord;
use super::tx::{Tx, decode};
use super::{
    BlockingDelegation, COUNTED_ENTRIES_MAX, SnapshotHost, apply_from, are_entries_counted, are_stripes_counted,
    changes, creates_scope, delegations, drops_versions, fs_stat, garbage_shards, health, low_watermark, map, nodes,
    query, query_feature, run_snapshot_work, totals,
};
use crate::kv::memory::MemoryKv;
use crate::kv::{Durability, Kv, KvRead};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::maintenance::{
    ChangeAuthor, ClusterOverview, MaintenanceAnswer, MaintenanceQuery, wasted_bytes,
};
use torchfs_protocol::meta::{
    Allocate, Allocation, ChangeFeed, Command, DeferredOp, DelegationHolder, FORMAT_LEVEL, FeatureAnswer, FeatureOp,
    FeatureQuery, Health, Heartbeat, HeartbeatReply, InternalOp, Leases, MetaOp, MetaQuery, MetaResponse, MetaStatus,
    MetaStore, NodeLoad, NodeState, OpReply, QueryReply, RecallWaits, RequestChanges, SnapshotQuery, Status, Timestamp,
    Watch, WatchAnswer, taken_over,
};
use torchfs_protocol::placement::FailureDomain;
use torchfs_protocol::settings::{GARBAGE_GRACE, LEASE, WATCH_GATHER};
use torchfs_protocol::{ClientId, ClusterId, Error, ErrorKind, MetaId, NodeId, NodeUuid, RequestId, Result, StripeId};

/// Maximum number of shards that one heartbeat reply names for deletion.
const DELETE_MAX: usize = 256;

/// A metadata store without replication.
#[derive(Debug)]
pub struct StandaloneMetaStore {
    kv: Box<dyn Kv>,
    durability: Durability,
    inner: Mutex<StandaloneState>,
    feed: ChangeFeed,
    leases: Leases,
    /// Off for programs, because they expect clients to see [`StandaloneMetaStore::apply_now`] at once.
    grants_leases: bool,
    recalls: RecallWaits,
    /// The turn to work on snapshots. A request for one does that work itself.
    snapshot_turn: tokio::sync::Semaphore,
}

/// State that is not in the key-value store.
#[derive(Debug)]
struct StandaloneState {
    now: Timestamp,
    /// The client id of the owner's own requests.
    client: ClientId,
    sequence: u64,
    /// Number of commands applied since the store was opened.
    applied: u64,
    loads: BTreeMap<NodeId, NodeLoad>,
}

impl StandaloneMetaStore {
    /// Opens a store. Founds a cluster in it if there is none. Fails if the erasure code is invalid.
    pub fn open(kv: Box<dyn Kv>, durability: Durability, cluster: ClusterId, profile: Profile) -> Result<Self> {
        let now = Timestamp::default();
        let inner =
            StandaloneState { now, client: ClientId::random(), sequence: 0, applied: 0, loads: BTreeMap::new() };
        let (feed, leases, recalls) = (ChangeFeed::new(0), Leases::new(LEASE), RecallWaits::default());
        let store = StandaloneMetaStore {
            kv,
            durability,
            inner: Mutex::new(inner),
            feed,
            leases,
            grants_leases: false,
            recalls,
            snapshot_turn: tokio::sync::Semaphore::new(1),
        };
        let release = env!("CARGO_PKG_VERSION").to_owned();
        store.internal(InternalOp::SetFormatLevel { level: FORMAT_LEVEL, release })?;
        store.internal(InternalOp::Found { cluster, profile })?;
        while !are_stripes_counted(store.view())? {
            store.internal(InternalOp::CountStripes)?;
        }
        while !are_entries_counted(store.view())? {
            store.apply_own(&mut store.inner.lock(), FeatureOp::CountEntries(COUNTED_ENTRIES_MAX).into())?;
        }
        Ok(store)
    }

    /// Creates a cluster in memory for tests, with the default erasure code and `count` storage nodes, numbered from 1.
    /// Its clients get leases and delegations as from a leader.
    pub fn with_nodes(count: u32) -> Self {
        let kv = Box::new(MemoryKv::new());
        let store = StandaloneMetaStore::open(kv, Durability::Process, ClusterId::random(), Profile::DEFAULT);
        let store = StandaloneMetaStore { grants_leases: true, ..store.expect("a store in memory does not fail") };
        for number in 1..=count {
            let (uuid, addr, domain) = (NodeUuid(number.into()), format!("node{number}:1"), FailureDomain::default());
            let register = MetaOp::Register { uuid, addr, domain, capacity_bytes: 1 << 40 };
            store.apply_own(&mut store.inner.lock(), register).expect("a cluster has room for the nodes of a test");
        }
        store
    }

    /// Sets the time of all later operations.
    pub fn set_time(&self, now: Timestamp) {
        self.inner.lock().now = now;
    }

    /// The underlying key-value store.
    pub fn kv(&self) -> &dyn Kv {
        &*self.kv
    }

    /// Applies an operation that clients may not use: see [`InternalOp`].
    pub fn internal(&self, op: InternalOp) -> Result<OpReply> {
        let mut inner = self.inner.lock();
        self.apply_internal(&mut inner, op)
    }

    /// Applies a client's command. The change is durable when this returns. It waits for no lease and no delegation.
    pub fn apply_now(&self, command: &Command) -> Result<MetaResponse> {
        if !command.op.is_public() {
            return Err(Error::new(ErrorKind::NotPermitted, "only the metadata cluster itself may propose this"));
        }
        let mut inner = self.inner.lock();
        let author = drops_versions(&command.op).then(|| ChangeAuthor { token: None, client: String::new() });
        self.write(&mut inner, author, command)
    }

    fn apply_internal(&self, inner: &mut StandaloneState, op: InternalOp) -> Result<OpReply> {
        self.apply_own(inner, MetaOp::Internal(op))
    }

    fn apply_own(&self, inner: &mut StandaloneState, op: MetaOp) -> Result<OpReply> {
        inner.sequence += 1;
        let request = RequestId { client: inner.client, sequence: inner.sequence };
        let command = Command { request, answered_below: inner.sequence, op: op.into() };
        self.write(inner, None, &command)?.into_single()
    }

    fn write(
        &self,
        inner: &mut StandaloneState,
        author: Option<ChangeAuthor>,
        command: &Command,
    ) -> Result<MetaResponse> {
        let (batch, answer) = apply_from(&*self.kv, inner.now.into(), (None, author), command)?;
        let what = changes(&batch);
        self.kv.write(batch, self.durability)?;
        inner.applied += 1;
        self.feed.push(inner.applied, RequestChanges { by: command.request, what });
        answer
    }

    /// Recalls the delegations of all clients but one.
    fn recall_others(&self, client: Option<ClientId>) -> Result<()> {
        let mut inner = self.inner.lock();
        for (holder, delegation, is_recalled) in delegations(self.view())? {
            if Some(holder) != client && !is_recalled {
                self.apply_own(&mut inner, DeferredOp::RecallDelegation { delegation, revokes: false }.into())?;
            }
        }
        Ok(())
    }

    /// [`MetaStore::query`] without waiting for delegations.
    pub(super) fn query_now(&self, question: &MetaQuery) -> Result<QueryReply> {
        let inner = self.inner.lock();
        match question {
            MetaQuery::Status => self.status(&inner).map(|status| QueryReply::Status(Box::new(status))),
            MetaQuery::Health => {
                let (_, profile, storage) = health(self.view())?;
                let health = Health { status: self.status(&inner)?, profile, storage, metas: Vec::new() };
                Ok(QueryReply::Health(Box::new(health)))
            }
            MetaQuery::FsStat => fs_stat(self.view(), &inner.loads).map(QueryReply::FsStat),
            MetaQuery::Feature(question) => self.answer_feature(&inner, question).map(QueryReply::from),
            _ => query(self.view(), question),
        }
    }

    fn answer_feature(&self, inner: &StandaloneState, question: &FeatureQuery) -> Result<FeatureAnswer> {
        match *question {
            FeatureQuery::Holders => self.holders().map(FeatureAnswer::Holders),
            FeatureQuery::Changes { client, seen } => {
                let last = self.feed.last_change();
                Ok(FeatureAnswer::Changes { answer: self.feed.since(seen).for_client(client), last })
            }
            FeatureQuery::Maintenance(MaintenanceQuery::Overview) => {
                let overview =
                    ClusterOverview { compactable_bytes: self.compactable_bytes()?, ..ClusterOverview::default() };
                Ok(FeatureAnswer::Maintenance(MaintenanceAnswer::Overview(Box::new(overview))))
            }
            FeatureQuery::Maintenance(MaintenanceQuery::WritableBytes(profile)) => {
                let bytes = self.writable_bytes(inner, profile.checked()?)?;
                Ok(FeatureAnswer::Maintenance(MaintenanceAnswer::WritableBytes(bytes)))
            }
            _ => query_feature(self.view(), None, question),
        }
    }

    /// Holders have no names here, and recalls are not timed.
    fn holders(&self) -> Result<Vec<DelegationHolder>> {
        let holder = |(_, _, is_recalled): (_, _, bool)| {
            let mut holder = DelegationHolder::default();
            holder.recalled_ms = is_recalled.then_some(0);
            holder
        };
        Ok(delegations(self.view())?.into_iter().map(holder).collect())
    }

    fn compactable_bytes(&self) -> Result<u64> {
        let mut bytes = 0;
        for (key, value) in Tx::new(self.view()).scan(&[keys::STRIPES], &[keys::STRIPES + 1], usize::MAX)? {
            let record: StripeRecord = decode(&key, &value)?;
            if record.garbage_since.is_none() {
                bytes += wasted_bytes(&record.stripe.shape, record.live_bytes);
            }
        }
        Ok(bytes)
    }

    /// It assumes that all nodes have the same free space.
    fn writable_bytes(&self, inner: &StandaloneState, profile: Profile) -> Result<Option<u64>> {
        let running_nodes = nodes(self.view())?.iter().filter(|node| node.state == NodeState::Up).count();
        let stat = fs_stat(self.view(), &inner.loads)?;
        let bytes_per_shard = stat.capacity_bytes.saturating_sub(stat.used_bytes) / profile.shards() as u64;
        Ok((running_nodes >= profile.shards()).then_some(bytes_per_shard * u64::from(profile.data)))
    }

    /// Read access to the state.
    fn view(&self) -> &dyn KvRead {
        &*self.kv
    }

    fn status(&self, inner: &StandaloneState) -> Result<Status> {
        let map = map(self.view())?;
        let down = map.nodes.iter().filter(|node| node.state == NodeState::Down).map(|node| node.id);
        let totals = totals(self.view(), &down.collect::<BTreeSet<_>>())?;
        let leader = MetaId(1);
        let metas = vec![MetaStatus { id: leader, addr: String::new(), state: "leader".to_owned() }];
        Ok(totals.status(map, leader, metas, |node| inner.loads.get(&node).copied()))
    }

    /// Allocates stripes on the nodes that are up, in rotation. Those in `avoid` come last.
    fn place(&self, first: StripeId, count: u32, avoid: &[NodeId]) -> Result<Vec<Allocation>> {
        let up: Vec<NodeId> =
            nodes(self.view())?.iter().filter(|node| node.state == NodeState::Up).map(|node| node.id).collect();
        if up.is_empty() {
            return Err(Error::new(ErrorKind::Unavailable, "no storage node is up"));
        }
        let (avoided, good): (Vec<_>, Vec<_>) = up.into_iter().partition(|node| avoid.contains(node));
        let allocation = |id| Allocation { stripe: StripeId(id), nodes: [&rotated(&good, id)[..], &avoided].concat() };
        Ok((first.0..first.0 + u64::from(count)).map(allocation).collect())
    }
}

fn rotated(nodes: &[NodeId], by: u64) -> Vec<NodeId> {
    let mut nodes = nodes.to_vec();
    let by = (by % nodes.len().max(1) as u64) as usize;
    nodes.rotate_left(by);
    nodes
}

#[async_trait]
impl SnapshotHost for StandaloneMetaStore {
    fn present_view(&self) -> Result<Box<dyn KvRead>> {
        self.kv.view()
    }

    async fn propose(&self, op: MetaOp) -> Result<()> {
        self.apply_own(&mut self.inner.lock(), op).map(drop)
    }

    async fn ask_to_return(&self, _blocking: BlockingDelegation) -> Result<()> {
        self.recall_others(None)
    }
}

#[async_trait]
impl MetaStore for StandaloneMetaStore {
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        let client = command.request.client;
        let (attempt, recall) = (|| self.apply_now(&command), || self.recall_others(Some(client)));
        let response = self.recalls.apply(&command.op, attempt, recall).await?;
        if command.op.ops().iter().any(|op| matches!(op.feature(), Some(FeatureOp::Snapshot(_)))) {
            let _turn = self.snapshot_turn.acquire().await;
            run_snapshot_work(self).await?;
        }
        let number = self.inner.lock().applied;
        if !command.op.touches().is_empty() {
            self.leases.seen_by_others(client, self.feed.last_change_by(client, number)).await;
        }
        if RecallWaits::delegates(&command.op) {
            self.leases.seen_by_all(self.feed.last_change_by_others(client, number)).await;
        }
        if creates_scope(&command.op) {
            self.leases.seen_by_all(self.feed.last_change()).await;
        }
        Ok(response)
    }

    async fn query(&self, question: MetaQuery) -> Result<QueryReply> {
        let recall = || self.recall_others(question.sender());
        let answer = self.recalls.repeat(|| self.query_now(&question), recall).await?;
        if matches!(question.feature(), Some(FeatureQuery::Snapshots(SnapshotQuery::Progress(_)))) {
            self.leases.seen_by_all(self.feed.last_change()).await;
        }
        Ok(answer)
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        request.profile.checked()?;
        let mut inner = self.inner.lock();
        self.place(StripeId(0), 0, &[])?;
        match self.apply_internal(&mut inner, InternalOp::ReserveStripes { count: request.stripes })? {
            OpReply::Stripes(first) => self.place(first, request.stripes, &request.avoid),
            other => Err(Error::new(ErrorKind::Protocol, format!("a stripe reservation got the response {other:?}"))),
        }
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        let mut inner = self.inner.lock();
        let map_now = map(self.view())?;
        let Some(record) = map_now.node(beat.node).filter(|record| record.uuid == beat.uuid) else {
            return Err(Error::new(ErrorKind::NotFound, format!("storage node {} is not registered", beat.node)));
        };
        if record.addr != beat.addr {
            return Err(taken_over(record, &beat.addr));
        }
        if record.state == NodeState::Down {
            self.apply_internal(&mut inner, InternalOp::SetNodeState { node: beat.node, state: NodeState::Up })?;
        }
        inner.loads.insert(beat.node, beat.load);
        if !beat.deleted.is_empty() {
            self.apply_internal(&mut inner, InternalOp::Deleted(beat.deleted))?;
        }
        if !beat.damaged.is_empty() {
            self.apply_internal(&mut inner, InternalOp::Damaged(beat.damaged))?;
        }
        let before = inner.now.minus(GARBAGE_GRACE);
        Ok(HeartbeatReply {
            map: map(self.view())?.version,
            delete: garbage_shards(self.view(), beat.node, before, DELETE_MAX)?,
            low_watermark: low_watermark(self.view())?,
        })
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        if !self.grants_leases {
            return Ok(self.feed.changes(watch, WATCH_GATHER).await);
        }
        Ok(self.leases.watch(&self.feed, watch, Some(Duration::ZERO)).await)
    }
}
