//! A whole node with a scripted metadata cluster.

use crate::background::{BackgroundWork, MoveLock};
use crate::background_rate::BackgroundRate;
use crate::disk::{DiskStore, Registration};
use crate::engine::StorageEngine;
use crate::inventory::{self, Differences};
use crate::{BACKGROUND_BYTES_PER_SECOND, Capacity, StoreConfig, StoreNode};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use torchfs_core::stripe::StripeIo;
use torchfs_core::{ClusterId, Error, ErrorKind, MapVersion, NodeId, NodeUuid, Result, ShardId, StripeId};
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::meta::maintenance::ChangeAuthor;
use torchfs_protocol::meta::{
    Allocate, Allocation, ClusterMap, Command, FORMAT_LEVEL, Heartbeat, HeartbeatReply, MetaOp, MetaQuery, MetaRequest,
    MetaResponse, MetaSession, MetaStore, NodeRecord, NodeShard, NodeState, OpReply, OpenFilesReport, QueryReply,
    Watch, WatchAnswer,
};
use torchfs_protocol::rpc::{Endpoint, MetaFault, MetaService, Server, StorePool};
use torchfs_protocol::security::{Encryption, Keyring};
use torchfs_protocol::shard::memory::MemoryStores;
use torchfs_protocol::shard::{ScrubControl, ShardRead, ShardStore, ShardStores};

const CLUSTER: ClusterId = ClusterId(0xc1);
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
struct FakeMeta {
    cluster: ClusterId,
    state: Mutex<FakeState>,
}

#[derive(Debug, Default)]
struct FakeState {
    nodes: BTreeMap<NodeUuid, NodeRecord>,
    registrations: usize,
    beats: Vec<Heartbeat>,
    delete: Vec<ShardId>,
    abandoned: BTreeSet<StripeId>,
    asked: BTreeSet<StripeId>,
    failure: Option<ErrorKind>,
    /// Number of registrations to refuse.
    refuse: usize,
    /// The shards that files need from every node.
    shards: Vec<NodeShard>,
}

impl FakeState {
    fn mark(&mut self, shards: &[ShardId], is_bad: bool) -> MetaResponse {
        let reported = self.shards.iter_mut().filter(|found| shards.contains(&found.shard));
        reported.for_each(|found| found.is_bad = is_bad);
        OpReply::Done.into()
    }
}

impl FakeMeta {
    fn new(cluster: ClusterId) -> Arc<Self> {
        Arc::new(FakeMeta { cluster, state: Mutex::default() })
    }

    fn state(&self) -> MutexGuard<'_, FakeState> {
        self.state.lock()
    }

    /// Waits for a heartbeat that matches `wanted`.
    async fn beat(&self, what: &str, wanted: impl Fn(&Heartbeat) -> bool) -> Heartbeat {
        let start = tokio::time::Instant::now();
        loop {
            if let Some(beat) = self.state().beats.iter().find(|beat| wanted(beat)) {
                return beat.clone();
            }
            assert!(start.elapsed() < TIMEOUT, "no heartbeat with {what}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[async_trait]
impl MetaStore for FakeMeta {
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        let mut state = self.state();
        let (uuid, addr, domain, capacity_bytes) = match command.op {
            MetaRequest::Single(MetaOp::Register { uuid, addr, domain, capacity_bytes }) => {
                (uuid, addr, domain, capacity_bytes)
            }
            MetaRequest::Single(MetaOp::ReportShards(shards)) => return Ok(state.mark(&shards, true)),
            MetaRequest::Single(MetaOp::ReportHashes { hashes, .. }) => {
                let shards: Vec<ShardId> = hashes.into_iter().map(|(shard, _)| shard).collect();
                return Ok(state.mark(&shards, false));
            }
            other => panic!("{other:?}"),
        };
        if state.refuse > 0 {
            state.refuse -= 1;
            return Err(Error::new(ErrorKind::Exists, "the node runs somewhere else"));
        }
        state.registrations += 1;
        let next = NodeId(state.nodes.len() as u32 + 1);
        let id = state.nodes.get(&uuid).map_or(next, |record| record.id);
        state.nodes.insert(uuid, NodeRecord { id, uuid, addr, domain, capacity_bytes, state: NodeState::Up });
        Ok(OpReply::Registered { node: id, cluster: self.cluster }.into())
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        let mut state = self.state();
        match query {
            MetaQuery::Map => {
                let nodes = state.nodes.values().cloned().collect();
                Ok(QueryReply::Map(ClusterMap { cluster: self.cluster, version: MapVersion(1), nodes }))
            }
            MetaQuery::Abandoned(stripes) => {
                state.asked.extend(&stripes);
                Ok(QueryReply::Stripes(stripes.into_iter().filter(|id| state.abandoned.contains(id)).collect()))
            }
            MetaQuery::NodeShards { after, .. } => {
                let later = state.shards.iter().filter(|found| Some(found.shard.stripe) > after);
                Ok(QueryReply::NodeShards(later.take(2).copied().collect()))
            }
            MetaQuery::StripeRecords(stripes) => Ok(QueryReply::StripeRecords(vec![None; stripes.len()])),
            MetaQuery::ShardMoves(_) => Ok(QueryReply::ShardMoves(Vec::new())),
            MetaQuery::ShardHashes(shards) => Ok(QueryReply::ShardHashes(vec![None; shards.len()])),
            MetaQuery::Feature(query) => Err(Error::new(ErrorKind::Unsupported, format!("{query:?}"))),
            other => panic!("{other:?}"),
        }
    }

    async fn allocate(&self, _: Allocate) -> Result<Vec<Allocation>> {
        Err(Error::new(ErrorKind::Unsupported, "not in this test"))
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        let mut state = self.state();
        if let Some(kind) = state.failure {
            return Err(Error::new(kind, "as the test wants"));
        }
        if !state.nodes.contains_key(&beat.uuid) {
            return Err(Error::new(ErrorKind::NotFound, "never registered"));
        }
        state.delete.retain(|shard| !beat.deleted.contains(shard));
        state.beats.push(beat);
        Ok(HeartbeatReply { map: MapVersion(1), delete: state.delete.clone(), low_watermark: StripeId(0) })
    }

    async fn watch(&self, _: Watch) -> Result<WatchAnswer> {
        Err(Error::new(ErrorKind::Unsupported, "not in this test"))
    }
}

#[async_trait]
impl MetaService for FakeMeta {
    async fn apply(&self, _: ChangeAuthor, command: Command) -> Result<MetaResponse, MetaFault> {
        Ok(MetaStore::apply(self, command).await?)
    }
    async fn query(&self, query: MetaQuery) -> Result<QueryReply, MetaFault> {
        Ok(MetaStore::query(self, query).await?)
    }
    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>, MetaFault> {
        Ok(MetaStore::allocate(self, request).await?)
    }
    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply, MetaFault> {
        Ok(MetaStore::heartbeat(self, beat).await?)
    }
    async fn watch(&self, watch: Watch) -> Result<WatchAnswer, MetaFault> {
        Ok(MetaStore::watch(self, watch).await?)
    }
    async fn report_open_files(&self, _: OpenFilesReport) -> Result<Vec<String>, MetaFault> {
        Ok(Vec::new())
    }
    fn format_level(&self) -> u32 {
        FORMAT_LEVEL
    }
}

/// Serves metadata over the network until the guard is dropped.
fn serve(meta: Arc<FakeMeta>, listener: TcpListener) -> DropGuard {
    let stop = CancellationToken::new();
    let (_, cluster) = watch::channel(Some(meta.cluster));
    tokio::spawn(Server::new(Endpoint::following(cluster)).meta(meta).run(listener, stop.clone()));
    stop.drop_guard()
}

async fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.expect("binds")
}

fn config(data: &Path, metas: Vec<String>) -> StoreConfig {
    let domain = "host=h1".parse().expect("parses");
    StoreConfig {
        metas,
        data: data.to_owned(),
        capacity: Capacity::Bytes(1 << 30),
        domain,
        advertise: None,
        replaces_node: false,
        token: None,
        keyring: Keyring::at(data.join("no credentials")),
        encryption: Encryption::default(),
        background_bytes_per_second: BACKGROUND_BYTES_PER_SECOND,
    }
}

async fn start(meta: &Arc<FakeMeta>, data: &Path) -> Result<StoreNode> {
    let meta = Arc::clone(meta) as Arc<dyn MetaStore>;
    StoreNode::start_with(meta, config(data, Vec::new()), listener().await).await
}

fn shard(stripe: u64, index: u8) -> ShardId {
    ShardId { stripe: StripeId(stripe), index }
}

async fn put(store: &dyn ShardStore, shard: ShardId) {
    let data = Bytes::from_static(b"some bytes");
    store.put(shard, data.clone().into(), block_checksums(&data)).await.expect("put");
}

async fn get(store: &dyn ShardStore, shard: ShardId) -> Result<Bytes> {
    let blocks = store.get(ShardRead { shard, range: 0..10 }).await?;
    Ok(blocks.data.0)
}

#[tokio::test(flavor = "multi_thread")]
async fn it_joins_serves_and_is_the_same_node_after_a_restart() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    let meta_listener = listener().await;
    let metas = vec![meta_listener.local_addr().expect("address").to_string()];
    let _serving = serve(meta.clone(), meta_listener);

    let node = StoreNode::start(config(data.path(), metas.clone()), listener().await).await.expect("starts");
    assert_eq!(node.id(), NodeId(1));
    let pool = StorePool::new(meta.clone(), Endpoint::of_cluster(CLUSTER));
    put(pool.store(NodeId(1)).await.expect("reached").as_ref(), shard(1, 0)).await;
    let beat = meta.beat("one shard", |beat| beat.load.shards == 1).await;
    assert_eq!((beat.node, beat.addr.as_str(), beat.load.capacity_bytes), (NodeId(1), node.addr(), 1 << 30));
    assert_eq!(beat.load.used_bytes, 4096);
    node.shutdown().await;

    let node = StoreNode::start(config(data.path(), metas), listener().await).await.expect("starts again");
    assert_eq!(node.id(), NodeId(1));
    assert_eq!(meta.state().nodes.len(), 1);
    assert_eq!(meta.state().nodes[&beat.uuid].addr, node.addr(), "the new address is known");
    let pool = StorePool::new(meta.clone(), Endpoint::of_cluster(CLUSTER));
    let bytes = get(pool.store(NodeId(1)).await.expect("reached").as_ref(), shard(1, 0)).await.expect("reads");
    assert_eq!(bytes, Bytes::from_static(b"some bytes"));
    node.shutdown().await;
}

/// Regression: such a node counted as up, and other machines could not read its shards.
#[tokio::test]
async fn a_loopback_address_is_refused_if_the_metadata_is_on_other_machines() {
    let data = tempfile::tempdir().expect("temp directory");
    let refused = |config| async { StoreNode::start(config, listener().await).await.expect_err("refused") };
    let config = config(data.path(), vec!["10.0.0.1:7100".to_owned()]);
    let advertised = StoreConfig { advertise: Some("localhost:7200".to_owned()), ..config.clone() };
    for config in [config, advertised] {
        let error = refused(config).await;
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains("--listen"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_started_before_its_metadata_waits_for_it() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta_listener = listener().await;
    let addr = meta_listener.local_addr().expect("address");
    drop(meta_listener);
    let starting = tokio::spawn(StoreNode::start(config(data.path(), vec![addr.to_string()]), listener().await));
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert!(!starting.is_finished(), "it waits");
    let _serving = serve(FakeMeta::new(CLUSTER), TcpListener::bind(addr).await.expect("binds"));
    let node = tokio::time::timeout(TIMEOUT, starting).await.expect("in time").expect("no panic").expect("starts");
    node.shutdown().await;
}

#[tokio::test]
async fn a_directory_of_another_cluster_is_refused_and_not_registered() {
    let data = tempfile::tempdir().expect("temp directory");
    start(&FakeMeta::new(CLUSTER), data.path()).await.expect("starts").shutdown().await;
    let other = FakeMeta::new(ClusterId(0xc2));
    let error = start(&other, data.path()).await.expect_err("refused");
    assert_eq!(error.kind(), ErrorKind::WrongCluster);
    for part in [data.path().display().to_string(), CLUSTER.to_string(), ClusterId(0xc2).to_string()] {
        assert!(error.to_string().contains(&part), "{part} in: {error}");
    }
    assert_eq!(other.state().registrations, 0);
    start(&FakeMeta::new(CLUSTER), data.path()).await.expect("its own cluster takes it").shutdown().await;
}

#[tokio::test]
async fn an_unreachable_address_is_refused() {
    let data = tempfile::tempdir().expect("temp directory");
    let start = async |advertise: Option<&str>| {
        let any = TcpListener::bind("0.0.0.0:0").await.expect("binds");
        let config = StoreConfig { advertise: advertise.map(str::to_owned), ..config(data.path(), Vec::new()) };
        StoreNode::start_with(FakeMeta::new(CLUSTER), config, any).await
    };
    let error = start(None).await.expect_err("0.0.0.0");
    assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains("--advertise"), "{error}");
    for bad in ["", "host", ":7000", "host:", "host:port", "host:0"] {
        assert_eq!(start(Some(bad)).await.expect_err(bad).kind(), ErrorKind::InvalidInput);
    }
    let node = start(Some("storage-1.example:7000")).await.expect("starts");
    assert_eq!(node.addr(), "storage-1.example:7000");
    node.shutdown().await;
}

#[tokio::test]
async fn it_deletes_and_confirms_garbage() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    let node = start(&meta, data.path()).await.expect("starts");
    for index in 0..5 {
        put(&**node.store(), shard(1, index)).await;
    }
    let doomed = [shard(1, 1), shard(1, 3), shard(9, 9)];
    meta.state().delete = doomed.to_vec();
    let beat = meta.beat("deletions", |beat| !beat.deleted.is_empty()).await;
    assert_eq!(beat.deleted.iter().copied().collect::<BTreeSet<_>>(), doomed.into());
    assert!(meta.state().delete.is_empty());
    let left: Vec<u8> = node.store().list(None, 10).await.expect("lists").iter().map(|stat| stat.shard.index).collect();
    assert_eq!(left, [0, 2, 4]);
    meta.state().beats.clear();
    meta.beat("nothing more to confirm", |beat| beat.deleted.is_empty() && beat.load.shards == 3).await;
    node.shutdown().await;
}

#[tokio::test]
async fn unread_damage_is_reported_to_the_leader() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    let node = start(&meta, data.path()).await.expect("starts");
    put(&**node.store(), shard(1, 0)).await;
    put(&**node.store(), shard(1, 1)).await;
    node.shutdown().await;
    let path = data.path().join("data/0000000000000/0000000000000001-01");
    let mut bytes = std::fs::read(&path).expect("reads");
    bytes[45] ^= 1;
    std::fs::write(&path, bytes).expect("writes");
    let node = start(&meta, data.path()).await.expect("starts again");
    let beat = meta.beat("damage", |beat| !beat.damaged.is_empty()).await;
    assert_eq!(beat.damaged, [shard(1, 1)]);
    node.shutdown().await;
}

#[tokio::test]
async fn a_node_that_metadata_has_forgotten_registers_again() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    let node = start(&meta, data.path()).await.expect("starts");
    meta.beat("anything", |_| true).await;
    {
        let mut state = meta.state();
        state.nodes.clear();
        state.beats.clear();
    }
    meta.beat("anything, again", |_| true).await;
    assert_eq!(meta.state().registrations, 2);
    node.shutdown().await;
}

/// Regression: the node answered with its old number until it was restarted, and no client could use it.
#[tokio::test]
async fn a_node_that_gets_another_number_can_be_used_at_once() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    let node = start(&meta, data.path()).await.expect("starts");
    let old = StorePool::new(meta.clone(), Endpoint::of_cluster(CLUSTER)).store(NodeId(1)).await.expect("reached");
    put(old.as_ref(), shard(1, 0)).await;
    {
        let mut state = meta.state();
        let mut other = state.nodes.pop_first().expect("is registered").1;
        (other.uuid, other.addr) = (NodeUuid(1), "127.0.0.1:1".to_owned());
        state.nodes.insert(other.uuid, other);
    }
    meta.beat("another number", |beat| beat.node == NodeId(2)).await;
    put(
        StorePool::new(meta.clone(), Endpoint::of_cluster(CLUSTER)).store(NodeId(2)).await.expect("reached").as_ref(),
        shard(2, 0),
    )
    .await;
    assert!(get(old.as_ref(), shard(1, 0)).await.is_err(), "it is not node 1 any more");
    node.shutdown().await;
}

/// Regression: shards that were missing for a while counted as lost for ever, and their files as unreadable.
#[tokio::test]
async fn shards_that_are_back_count_as_good_and_missing_ones_are_noticed_unread() {
    let data = tempfile::tempdir().expect("temp directory");
    let store = DiskStore::open(data.path(), None).expect("opens");
    store.register(Registration { cluster: CLUSTER, node: NodeId(1) }).expect("registers");
    for stripe in 1..=4 {
        put(&store, shard(stripe, 0)).await;
    }
    let path = data.path().join("data/0000000000000/0000000000000003-00");
    let mut bytes = std::fs::read(&path).expect("reads");
    *bytes.last_mut().expect("has content") ^= 1;
    std::fs::write(&path, bytes).expect("writes");
    let meta = FakeMeta::new(CLUSTER);
    let found = |stripe, is_bad| NodeShard { shard: shard(stripe, 0), is_bad };
    meta.state().shards = vec![found(1, false), found(2, true), found(3, true), found(5, false), found(6, true)];
    let session = MetaSession::new(meta.clone());
    let differences = inventory::compare(&store, &session).await.expect("compares");
    assert_eq!(differences, Differences { missing: 1, good: 1 });
    let expected = [found(1, false), found(2, false), found(3, true), found(5, true), found(6, true)];
    assert_eq!(meta.state().shards, expected);
    let again = inventory::compare(&store, &session).await.expect("compares");
    assert_eq!(again, Differences::default());
}

/// Regression: the node started without a message, and the cluster reported itself healthy while no file could be read.
#[tokio::test]
async fn a_node_that_has_lost_all_its_shards_refuses_to_start() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    start(&meta, data.path()).await.expect("starts").shutdown().await;
    start(&meta, data.path()).await.expect("no file has shards there").shutdown().await;
    meta.state().shards = vec![NodeShard { shard: shard(1, 0), is_bad: false }];
    let error = start(&meta, data.path()).await.expect_err("refused");
    for part in ["node 1", "mount its disk", "--new"] {
        assert!(error.to_string().contains(part), "{part} in: {error}");
    }
    let config = StoreConfig { replaces_node: true, ..config(data.path(), Vec::new()) };
    let node = StoreNode::start_with(meta.clone(), config, listener().await).await.expect("starts without them");
    let begin = tokio::time::Instant::now();
    while !meta.state().shards[0].is_bad {
        assert!(begin.elapsed() < TIMEOUT, "the missing shard is not reported");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    node.shutdown().await;
    start(&meta, data.path()).await.expect("the cluster knows what is lost").shutdown().await;
}

#[tokio::test]
async fn beats_continue_after_failures_and_end_with_another_cluster() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    let node = start(&meta, data.path()).await.expect("starts");
    meta.state().failure = Some(ErrorKind::Unavailable);
    tokio::time::sleep(Duration::from_millis(700)).await;
    {
        let mut state = meta.state();
        state.failure = None;
        state.beats.clear();
    }
    meta.beat("anything", |_| true).await;
    assert!(tokio::time::timeout(Duration::from_millis(50), node.wait()).await.is_err(), "it goes on");
    meta.state().failure = Some(ErrorKind::WrongCluster);
    let end = tokio::time::timeout(TIMEOUT, node.wait()).await.expect("it ends");
    assert_eq!(end.expect_err("with the reason").kind(), ErrorKind::WrongCluster);
    node.shutdown().await;
}

#[tokio::test]
async fn registration_waits_for_the_previous_process_and_fails_if_it_keeps_running() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    meta.state().refuse = 3;
    start(&meta, data.path()).await.expect("the one before has ended").shutdown().await;
    meta.state().refuse = usize::MAX;
    let starting = tokio::time::timeout(TIMEOUT, start(&meta, data.path())).await.expect("it gives up");
    let error = starting.expect_err("refused");
    assert!(error.kind() == ErrorKind::Exists && error.to_string().contains("somewhere else"), "{error}");
    assert_eq!(meta.state().registrations, 1);
}

#[tokio::test]
async fn an_empty_mount_point_does_not_become_a_new_node_by_itself() {
    let (disk, mount_point) = (tempfile::tempdir().expect("disk"), tempfile::tempdir().expect("mount point"));
    let meta = FakeMeta::new(CLUSTER);
    let node = start(&meta, disk.path()).await.expect("starts");
    let addr = node.addr().to_owned();
    node.shutdown().await;
    let start_there = async |data: &Path, replaces_node| {
        let config = StoreConfig { replaces_node, advertise: Some(addr.clone()), ..config(data, Vec::new()) };
        StoreNode::start_with(meta.clone(), config, listener().await).await
    };
    let error = start_there(mount_point.path(), false).await.expect_err("refused");
    assert_eq!(error.kind(), ErrorKind::Exists);
    for part in ["storage node 1", &addr, "mount its disk", "--new"] {
        assert!(error.to_string().contains(part), "{part} in: {error}");
    }
    assert_eq!(meta.state().registrations, 1);
    start_there(disk.path(), false).await.expect("the node itself is welcome").shutdown().await;
    let node = start_there(mount_point.path(), true).await.expect("a new node");
    assert_eq!(node.id(), NodeId(2));
    node.shutdown().await;
}

/// Regression: at every start the node refused with the advice to mount its disk.
#[tokio::test]
async fn a_new_node_that_was_killed_while_it_registered_starts_again() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    let store = DiskStore::open(data.path(), None).expect("opens");
    let listener = listener().await;
    let registered = MetaOp::Register {
        uuid: store.identity().uuid,
        addr: listener.local_addr().expect("is bound").to_string(),
        domain: "host=h1".parse().expect("parses"),
        capacity_bytes: 1 << 30,
    };
    MetaSession::new(meta.clone()).apply(registered).await.expect("registers");
    store.close().await;
    drop(store);
    let node = StoreNode::start_with(meta.clone(), config(data.path(), Vec::new()), listener).await.expect("starts");
    assert_eq!(node.id(), NodeId(1));
    node.shutdown().await;
}

#[tokio::test]
async fn a_node_that_another_process_has_replaced_ends() {
    let data = tempfile::tempdir().expect("temp directory");
    let meta = FakeMeta::new(CLUSTER);
    let node = start(&meta, data.path()).await.expect("starts");
    meta.state().failure = Some(ErrorKind::Exists);
    let end = tokio::time::timeout(TIMEOUT, node.wait()).await.expect("it ends");
    assert_eq!(end.expect_err("with the reason").kind(), ErrorKind::Exists);
    let begin = tokio::time::Instant::now();
    while tokio::net::TcpStream::connect(node.addr()).await.is_ok() {
        assert!(begin.elapsed() < TIMEOUT, "it still listens");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    node.shutdown().await;
}

#[tokio::test]
async fn only_abandoned_stripes_below_the_low_watermark_are_collected() {
    let data = tempfile::tempdir().expect("temp directory");
    let store = DiskStore::open(data.path(), None).expect("opens");
    store.register(Registration { cluster: CLUSTER, node: NodeId(1) }).expect("registers");
    for stripe in [1, 2, 0x3000, 0x5000, 0x5001] {
        put(&store, shard(stripe, 0)).await;
    }
    let meta = FakeMeta::new(CLUSTER);
    meta.state().abandoned = [1, 0x3000, 0x5001].map(StripeId).into();
    let session = MetaSession::new(meta.clone());
    let stripes = StripeIo::new(session.clone(), Arc::new(MemoryStores::with_nodes(0)));
    let (lock, number) = (MoveLock::default(), watch::Sender::new(NodeId(1)).subscribe());
    let low_watermark = watch::Sender::new(Some(StripeId(0x5001))).subscribe();
    let (rate, control) = (Arc::new(BackgroundRate::new(Arc::new(store.clone()), u64::MAX)), ScrubControl::default());
    let collector = BackgroundWork {
        low_watermark,
        store: Arc::new(store.clone()),
        meta: session,
        stripes,
        lock,
        number,
        rate,
        control,
    };
    assert_eq!(collector.collect().await.expect("collects"), 2);
    let left: Vec<u64> = store.list(None, 10).await.expect("lists").iter().map(|stat| stat.shard.stripe.0).collect();
    assert_eq!(left, [2, 0x5000, 0x5001]);
    assert_eq!(meta.state().asked, [1, 2, 0x3000, 0x5000].map(StripeId).into());
    assert_eq!(std::fs::read_dir(data.path().join("data")).expect("lists").count(), 2, "empty groups are gone");
}
