//! Finding the metadata leader, surviving its change, and following the cluster map, with simulated metadata nodes.

use super::connection::Connection;
use super::limits::ServerLimits;
use super::store_test::{Running, until};
use super::*;
use crate::checksum::block_checksums;
use crate::ids::{ClientId, ClusterId, InodeId, MapVersion, NodeId, NodeUuid, RequestId, ShardId, StripeId};
use crate::integrity::ShardHash;
use crate::layout::{Profile, Stripe, StripeShape};
use crate::meta::maintenance::ChangeAuthor;
use crate::meta::{
    Allocate, Allocation, ClusterMap, Command, ContentChange, FORMAT_LEVEL, FsStat, Heartbeat, HeartbeatReply,
    LeaseRequest, Listing, MetaOp, MetaQuery, MetaResponse, MetaSession, MetaStore, NodeRecord, NodeState, OpReply,
    OpenFilesReport, QueryReply, Watch, WatchAnswer,
};
use crate::placement::FailureDomain;
use crate::shard::memory::MemoryStore;
use crate::shard::{ShardStore, ShardStores};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::net::TcpListener;

const CLUSTER: ClusterId = ClusterId(7);

/// State shared by the nodes of a simulated cluster.
#[derive(Debug, Default)]
struct Cluster {
    leader: Mutex<Option<LeaderHint>>,
    applied: Mutex<BTreeMap<RequestId, usize>>,
    map: Mutex<Option<ClusterMap>>,
    maps_asked: AtomicUsize,
    addrs: Mutex<Vec<String>>,
    reports: Mutex<Vec<(MetaId, OpenFilesReport)>>,
    /// The stripes of the last commit, which listings return.
    stripes: Mutex<Vec<Stripe>>,
    /// The responses to the next changes and allocations, in reverse order.
    faults: Mutex<Vec<MetaFault>>,
    /// Whether an empty batch finds a stored response.
    has_applied_earlier_attempt: AtomicBool,
}

/// One node of it.
#[derive(Debug)]
struct Node {
    id: MetaId,
    cluster: Arc<Cluster>,
    behaviour: Mutex<Behaviour>,
    /// The leader that the node still believes in, before it hears of the election.
    misled: Mutex<Option<LeaderHint>>,
    attempts: AtomicUsize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behaviour {
    Well,
    /// Executes requests but never answers.
    Mute,
    /// Has no quorum.
    Busy,
}

impl Node {
    async fn lead(&self) -> Result<(), MetaFault> {
        self.attempts.fetch_add(1, Ordering::SeqCst);
        let misled = self.misled.lock().clone();
        match misled.or_else(|| self.cluster.leader.lock().clone()) {
            Some(hint) if hint.id == self.id => Ok(()),
            hint => Err(MetaFault::NotLeader(hint)),
        }
    }

    async fn behave(&self) -> Result<(), MetaFault> {
        let behaviour = *self.behaviour.lock();
        match behaviour {
            Behaviour::Well => Ok(()),
            Behaviour::Mute => std::future::pending().await,
            Behaviour::Busy => Err(Error::new(ErrorKind::Unavailable, "no quorum").into()),
        }
    }
}

#[async_trait]
impl MetaService for Node {
    async fn apply(&self, _: ChangeAuthor, command: Command) -> Result<MetaResponse, MetaFault> {
        self.lead().await?;
        self.cluster.faults.lock().pop().map_or(Ok(()), Err)?;
        if command.op.ops().is_empty() && !self.cluster.has_applied_earlier_attempt.load(Ordering::SeqCst) {
            return Ok(MetaResponse::Batch(Vec::new()));
        }
        self.cluster.applied.lock().entry(command.request).or_default();
        if let Some(change) = command.op.ops().first().and_then(MetaOp::content) {
            *self.cluster.stripes.lock() = change.stripes.clone();
        }
        self.behave().await?;
        // Like the state machine: a repeated command changes nothing.
        *self.cluster.applied.lock().entry(command.request).or_default() = 1;
        Ok(OpReply::Done.into())
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply, MetaFault> {
        self.lead().await?;
        self.behave().await?;
        match query {
            MetaQuery::Map => {
                self.cluster.maps_asked.fetch_add(1, Ordering::SeqCst);
                Ok(QueryReply::Map(self.cluster.map.lock().clone().expect("a map")))
            }
            MetaQuery::FsStat => Ok(QueryReply::FsStat(FsStat::default())),
            MetaQuery::List { extents: true, .. } => {
                let stripes = self.cluster.stripes.lock().clone();
                Ok(QueryReply::Listing(Listing { entries: Vec::new(), stripes, more: false }))
            }
            _ => Err(Error::new(ErrorKind::NotFound, "no such file").into()),
        }
    }

    async fn allocate(&self, _: Allocate) -> Result<Vec<Allocation>, MetaFault> {
        self.lead().await?;
        self.cluster.faults.lock().pop().map_or(Ok(Vec::new()), Err)
    }

    async fn heartbeat(&self, _: Heartbeat) -> Result<HeartbeatReply, MetaFault> {
        self.lead().await?;
        Err(Error::new(ErrorKind::NotFound, "never registered").into())
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer, MetaFault> {
        self.lead().await?;
        Ok(WatchAnswer { upto: watch.seen.unwrap_or(0), changed: None, lease: Duration::ZERO })
    }

    async fn report_open_files(&self, report: OpenFilesReport) -> Result<Vec<String>, MetaFault> {
        self.behave().await?;
        self.cluster.reports.lock().push((self.id, report));
        Ok(self.cluster.addrs.lock().clone())
    }

    fn format_level(&self) -> u32 {
        FORMAT_LEVEL
    }
}

struct Fixture {
    cluster: Arc<Cluster>,
    nodes: Vec<(Arc<Node>, Running)>,
}

impl Fixture {
    async fn start(count: u64) -> Fixture {
        let cluster = Arc::new(Cluster::default());
        let mut nodes = Vec::new();
        for id in 1..=count {
            let behaviour = Mutex::new(Behaviour::Well);
            let attempts = AtomicUsize::new(0);
            let (cluster, misled) = (Arc::clone(&cluster), Mutex::default());
            let node = Arc::new(Node { id: MetaId(id), cluster, behaviour, misled, attempts });
            let offered = Arc::clone(&node);
            nodes.push((node, Running::start(|server| server.meta(offered)).await));
        }
        let fixture = Fixture { cluster, nodes };
        fixture.elect(0);
        fixture
    }

    fn elect(&self, at: usize) {
        let (node, running) = &self.nodes[at];
        let hint = LeaderHint { id: node.id, addr: running.addr.clone() };
        *self.cluster.leader.lock() = Some(hint);
    }

    fn addrs(&self) -> Vec<String> {
        self.nodes.iter().map(|(_, running)| running.addr.clone()).collect()
    }

    fn set(&self, at: usize, behaviour: Behaviour) {
        *self.nodes[at].0.behaviour.lock() = behaviour;
    }
}

fn command(sequence: u64) -> Command {
    let request = RequestId { client: ClientId(1), sequence };
    Command { request, answered_below: sequence, op: MetaOp::SetProfile { ino: InodeId::ROOT, profile: None }.into() }
}

async fn nobody() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    listener.local_addr().expect("bound").to_string()
}

#[tokio::test]
async fn the_leader_is_found_behind_any_address() {
    let fixture = Fixture::start(3).await;
    fixture.elect(2);
    // The client knows only a follower and an address without a server.
    let client = MetaClient::connect(vec![nobody().await, fixture.addrs()[0].clone()], Endpoint::default())
        .await
        .expect("connects");
    assert_eq!(client.cluster(), CLUSTER);
    assert_eq!(client.apply(command(1)).await.expect("applied"), OpReply::Done.into());
    assert!(
        client
            .allocate(Allocate { profile: Profile::DEFAULT, stripes: 1, shard_bytes: 1, avoid: vec![] })
            .await
            .is_ok()
    );
    let before = fixture.nodes[0].0.attempts.load(Ordering::SeqCst);
    client.query(MetaQuery::FsStat).await.expect("answered");
    assert_eq!(fixture.nodes[0].0.attempts.load(Ordering::SeqCst), before, "the leader is remembered");
}

/// Regression: a slow leader ended an upload after five seconds.
#[tokio::test]
#[ignore = "long tier"]
async fn an_allocation_gives_up_early_only_for_lack_of_storage_nodes() {
    let allocate_after = async |kind, message: &str| {
        let fixture = Fixture::start(1).await;
        let client = MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects");
        fixture.cluster.faults.lock().extend((0..1000).map(|_| Error::new(kind, message).into()));
        let recover = async {
            tokio::time::sleep(Duration::from_secs(8)).await;
            fixture.cluster.faults.lock().clear();
        };
        let request = Allocate { profile: Profile::DEFAULT, stripes: 1, shard_bytes: 1, avoid: vec![] };
        tokio::join!(client.allocate(request), recover).0
    };

    let (slow, without_nodes) = tokio::join!(
        allocate_after(ErrorKind::Timeout, crate::meta::maintenance::LEADER_IS_SLOW),
        allocate_after(ErrorKind::Unavailable, crate::meta::maintenance::NO_WRITABLE_NODE),
    );
    assert_eq!(slow, Ok(Vec::new()));
    assert_eq!(without_nodes.expect_err("gives up").kind(), ErrorKind::Unavailable);
}

/// What the state machine knows about the attempts of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AttemptFate {
    Refused,
    NotApplied,
    Applied,
    /// The leader rejects the empty batch too.
    Unknown,
}

#[tokio::test]
async fn a_stripe_is_released_after_any_error_unless_an_earlier_attempt_may_have_committed_it() {
    use ErrorKind::{Conflict, NoSpace, NotFound, PermissionDenied, ReadOnly, Stale, Timeout, TooLarge};
    let fixture = Fixture::start(1).await;
    let client = MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects");
    let session = MetaSession::new(Arc::new(client));
    let shape = StripeShape::for_content(Profile::DEFAULT, 100);
    let mut ids = (1..).map(StripeId);
    for kind in [Conflict, NoSpace, NotFound, PermissionDenied, ReadOnly, Stale, TooLarge] {
        // A leader that steps down may have replicated the change.
        let earlier = [None, Some(MetaFault::NotLeader(None)), Some(Error::new(Timeout, "no quorum").into())];
        let fates = [AttemptFate::Refused, AttemptFate::NotApplied, AttemptFate::Applied, AttemptFate::Unknown];
        for (earlier, fate) in earlier.iter().flat_map(|fault| fates.map(|fate| (fault, fate))) {
            let error = Error::new(kind, "no");
            let of_fence = (fate == AttemptFate::Unknown).then(|| error.clone().into());
            let last = if fate == AttemptFate::Refused { error.into_refusal() } else { error };
            *fixture.cluster.faults.lock() = of_fence.into_iter().chain([last.into()]).chain(earlier.clone()).collect();
            fixture.cluster.has_applied_earlier_attempt.store(fate == AttemptFate::Applied, Ordering::SeqCst);

            let id = ids.next().expect("a number");
            let stripe = Stripe { id, shape, nodes: vec![Some(NodeId(1)); 6], hashes: Vec::new() };
            session.uncommitted().add(&stripe);
            let change = ContentChange { stripes: vec![stripe], ..ContentChange::nothing() };
            assert_eq!(session.commit(InodeId(2), change).await.expect_err("fails").kind(), kind);
            let is_released = !session.uncommitted().release().is_empty();
            let is_certain = earlier.is_none() || matches!(fate, AttemptFate::Refused | AttemptFate::NotApplied);
            assert_eq!(is_released, is_certain, "{kind:?} after {earlier:?}: {fate:?}");
        }
    }
}

#[tokio::test]
async fn commits_and_listings_have_the_hashes_of_shards() {
    let shape = StripeShape::for_content(Profile::DEFAULT, 100);
    let hashes = vec![Some(ShardHash::of(b"label=cat")); 6];
    let stripe = Stripe { id: StripeId(1), shape, nodes: vec![Some(NodeId(1)); 6], hashes };
    let fixture = Fixture::start(1).await;
    let client = MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects");
    let change = ContentChange { stripes: vec![stripe.clone()], ..ContentChange::nothing() };
    let commit = Command { op: MetaOp::Commit { ino: InodeId(2), change }.into(), ..command(1) };
    let list = MetaQuery::List { ino: InodeId::ROOT, after: None, limit: 1, extents: true };
    client.apply(commit).await.expect("applied");
    let QueryReply::Listing(listing) = client.query(list).await.expect("answered") else { panic!("no listing") };
    assert_eq!(listing.stripes, [stripe]);
}

/// Heartbeats, leases and reports do not queue behind the requests of clients.
#[tokio::test]
async fn a_busy_leader_refuses_clients_and_hears_nodes() {
    let fixture = Fixture::start(1).await;
    let node = fixture.nodes[0].0.clone();
    let limits = ServerLimits { requests: 2, ..ServerLimits::default() };
    let server = Running::start(|server| server.meta(node.clone()).limits(limits)).await;
    *fixture.cluster.leader.lock() = Some(LeaderHint { id: node.id, addr: server.addr.clone() });
    let client = Arc::new(MetaClient::connect(vec![server.addr.clone()], Endpoint::default()).await.expect("connects"));
    fixture.set(0, Behaviour::Mute);
    let query = || MetaRpcRequest::Query { query: MetaQuery::FsStat };
    let connection = Arc::new(Connection::new(server.addr.clone(), Service::Meta, Endpoint::default()));
    let waiting = [(); 2].map(|()| {
        let connection = connection.clone();
        tokio::spawn(async move { connection.call(query, Duration::from_secs(60)).await })
    });
    while node.attempts.load(Ordering::SeqCst) < 2 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let refused: Result<MetaRpcResponse> = connection.call(query, Duration::from_secs(60)).await;
    assert!(refused.expect_err("refused").is_busy());
    let beat = Heartbeat {
        node: NodeId(1),
        uuid: NodeUuid(1),
        addr: "store:1".into(),
        load: Default::default(),
        deleted: Vec::new(),
        damaged: Vec::new(),
    };
    assert_eq!(client.heartbeat(beat).await.expect_err("is answered").kind(), ErrorKind::NotFound);
    let watch = Watch { client: ClientId(1), seen: None, wish: LeaseRequest::Nothing };
    client.watch(watch).await.expect("is answered");
    // A client repeats its request until the leader has time.
    let applying = tokio::spawn(async move { client.apply(command(1)).await });
    fixture.set(0, Behaviour::Well);
    waiting.iter().for_each(tokio::task::JoinHandle::abort);
    assert_eq!(applying.await.expect("no panic").expect("applied"), OpReply::Done.into());
}

#[tokio::test]
async fn an_outcome_is_not_tried_again() {
    let fixture = Fixture::start(1).await;
    let client = MetaClient::connect(fixture.addrs(), Endpoint::of_cluster(CLUSTER)).await.expect("connects");
    assert_eq!(client.query(MetaQuery::Attr(InodeId(5))).await.expect_err("not there").kind(), ErrorKind::NotFound);
    assert_eq!(fixture.nodes[0].0.attempts.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn the_death_of_the_leader_is_bridged() {
    let mut fixture = Fixture::start(3).await;
    let client = Arc::new(MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects"));
    client.apply(command(1)).await.expect("applied");
    let (_, dead) = fixture.nodes.remove(0);
    dead.stop().await;
    let waiting = {
        let client = Arc::clone(&client);
        tokio::spawn(async move { client.apply(command(2)).await })
    };
    // During an election, the other nodes first name the dead leader, and then none.
    tokio::time::sleep(Duration::from_millis(200)).await;
    *fixture.cluster.leader.lock() = None;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!waiting.is_finished());
    fixture.elect(1);
    waiting.await.expect("no panic").expect("applied by the new leader");
    let applied = fixture.cluster.applied.lock().clone();
    assert_eq!(applied.into_values().collect::<Vec<_>>(), [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_names_a_dead_leader_does_not_keep_a_client_from_the_others() {
    let fixture = Fixture::start(2).await;
    let dead = nobody().await;
    let addrs = [vec![dead.clone()], fixture.addrs()].concat();
    let client = MetaClient::connect(addrs, Endpoint::default()).await.expect("connects");
    client.apply(command(1)).await.expect("applied");
    *fixture.nodes[0].0.misled.lock() = Some(LeaderHint { id: MetaId(9), addr: dead });
    fixture.elect(1);
    client.apply(command(2)).await.expect("applied by the new leader");
}

#[tokio::test]
async fn a_leader_that_falls_silent_is_left_when_another_leads() {
    let fixture = Fixture::start(3).await;
    let client = MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects");
    client.apply(command(1)).await.expect("applied");
    fixture.set(0, Behaviour::Mute);
    let elect = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        fixture.elect(1);
    };
    let start = tokio::time::Instant::now();
    let (reply, ()) = tokio::join!(client.apply(command(2)), elect);
    reply.expect("applied by the new leader");
    // An order of magnitude below the operation's deadline. The attempt's own deadline is 2 s.
    assert!(start.elapsed() < Duration::from_secs(10));
    let applied = fixture.cluster.applied.lock().clone();
    assert_eq!(applied.len(), 2, "the retry carried the same id");
    assert!(fixture.nodes[1].0.attempts.load(Ordering::SeqCst) > 0);
    let before = fixture.nodes[0].0.attempts.load(Ordering::SeqCst);
    client.apply(command(3)).await.expect("applied by the new leader");
    assert_eq!(fixture.nodes[0].0.attempts.load(Ordering::SeqCst), before, "the new leader is remembered");
}

#[tokio::test]
async fn a_leader_without_a_quorum_is_asked_again() {
    let fixture = Fixture::start(1).await;
    let client = MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects");
    fixture.set(0, Behaviour::Busy);
    let recover = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        fixture.set(0, Behaviour::Well);
    };
    let (reply, ()) = tokio::join!(client.apply(command(1)), recover);
    reply.expect("applied in the end");
    assert!(fixture.nodes[0].0.attempts.load(Ordering::SeqCst) > 1);
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_every_node_is_named_with_what_it_said() {
    let fixture = Fixture::start(2).await;
    let dead = nobody().await;
    let addrs = [fixture.addrs(), vec![dead.clone()]].concat();
    let client = MetaClient::connect(addrs, Endpoint::default()).await.expect("connects");
    *fixture.cluster.leader.lock() = None;
    let text = client.apply(command(1)).await.expect_err("nobody leads").to_string();
    for addr in fixture.addrs() {
        assert!(text.contains(&format!("{addr} knows of no leader")), "{text}");
    }
    assert!(text.contains(&format!("{dead} refused the connection")), "{text}");
    assert!(text.contains("more than half of the metadata nodes must run"), "{text}");

    fixture.elect(0);
    fixture.set(0, Behaviour::Busy);
    let text = client.apply(command(2)).await.expect_err("no quorum").to_string();
    assert!(text.contains(&format!("{}: no quorum", fixture.addrs()[0])), "{text}");
}

#[tokio::test]
async fn an_unreachable_cluster_is_described_soon() {
    let stranger = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let strange = stranger.local_addr().expect("bound").to_string();
    let answering = tokio::spawn(async move {
        loop {
            let (mut stream, _) = stranger.accept().await.expect("accepts");
            let _ = tokio::io::AsyncWriteExt::write_all(&mut stream, b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        }
    });
    let refused = nobody().await;
    let connecting = MetaClient::connect(vec![refused.clone(), strange.clone()], Endpoint::default());
    let error = tokio::time::timeout(Duration::from_secs(5), connecting).await.expect("soon").expect_err("nobody");
    answering.abort();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    let text = error.to_string();
    assert!(text.contains(&format!("{refused} refused the connection")), "{text}");
    assert!(text.contains(&format!("{strange} does not speak the TorchFS protocol")), "{text}");

    for nonsense in [vec![], vec!["nonsense".to_owned()]] {
        assert_eq!(
            MetaClient::connect(nonsense, Endpoint::default()).await.expect_err("nonsense").kind(),
            ErrorKind::InvalidInput
        );
    }
    let fixture = Fixture::start(1).await;
    let error =
        MetaClient::connect(fixture.addrs(), Endpoint::of_cluster(ClusterId(8))).await.expect_err("another cluster");
    assert_eq!(error.kind(), ErrorKind::WrongCluster);
}

fn map_of(nodes: &[(u32, &str, NodeState)]) -> ClusterMap {
    let record = |&(id, addr, state): &(u32, &str, NodeState)| NodeRecord {
        id: NodeId(id),
        uuid: NodeUuid(id.into()),
        addr: addr.to_owned(),
        domain: FailureDomain::default(),
        capacity_bytes: 1,
        state,
    };
    ClusterMap { cluster: CLUSTER, version: MapVersion(1), nodes: nodes.iter().map(record).collect() }
}

async fn storage_node() -> Running {
    Running::start(|server| server.store(Arc::new(MemoryStore::default()))).await
}

#[tokio::test]
async fn the_pool_follows_the_cluster_map() {
    let fixture = Fixture::start(1).await;
    let meta: Arc<dyn MetaStore> =
        Arc::new(MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects"));
    let set = |nodes: &[_]| *fixture.cluster.map.lock() = Some(map_of(nodes));
    let (one, two, late, gone) =
        (storage_node().await, storage_node().await, storage_node().await, storage_node().await);
    let (old, gone_addr) = (one.addr.clone(), gone.addr.clone());
    gone.stop().await;
    set(&[(1, &old, NodeState::Up), (2, &gone_addr, NodeState::Down), (4, &late.addr, NodeState::Down)]);
    let pool = StorePool::new(meta, Endpoint::of_cluster(CLUSTER));
    // The heartbeats of node 4 are late, but it answers.
    for node in [NodeId(1), NodeId(4)] {
        let stat = pool.store(node).await.expect("answers").list(None, 1).await;
        assert!(stat.expect("answers").is_empty());
    }
    for _ in 0..20 {
        let error = pool.store(NodeId(2)).await.expect_err("down");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.to_string().contains("storage node 2"), "{error}");
        assert_eq!(pool.store(NodeId(3)).await.expect_err("unknown").kind(), ErrorKind::Unavailable);
    }
    assert!(fixture.cluster.maps_asked.load(Ordering::SeqCst) < 10, "the map is not asked for at every failure");

    // Node 1 comes back at another address, and node 2 is up again.
    one.stop().await;
    let moved = storage_node().await;
    set(&[(1, &moved.addr, NodeState::Up), (2, &two.addr, NodeState::Up)]);
    for node in [NodeId(1), NodeId(2)] {
        let found = async {
            while reach(&pool, node).await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), found).await.expect("found again");
    }
}

#[tokio::test]
async fn the_pool_waits_for_a_handshake_behind_a_full_link_unless_the_node_is_down() {
    let (fixture, node) = (Fixture::start(1).await, storage_node().await);
    let meta = Arc::new(MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects"));
    let (relay, hung) = (TcpListener::bind("127.0.0.1:0").await, TcpListener::bind("127.0.0.1:0").await);
    let (relay, hung) = (relay.expect("binds"), hung.expect("binds"));
    let [slow_addr, hung_addr] = [&relay, &hung].map(|listener| listener.local_addr().expect("bound").to_string());
    *fixture.cluster.map.lock() = Some(map_of(&[(1, &slow_addr, NodeState::Up), (2, &hung_addr, NodeState::Down)]));
    let pool = StorePool::new(meta, Endpoint::of_cluster(CLUSTER));
    let link = async {
        let mut client = relay.accept().await.expect("accepts").0;
        let mut server = tokio::net::TcpStream::connect(&node.addr).await.expect("connects");
        tokio::time::sleep(2 * CONNECT_DEADLINE).await;
        tokio::io::copy_bidirectional(&mut client, &mut server).await
    };
    let (slow, down) = tokio::select! {
        reached = async { tokio::join!(reach(&pool, NodeId(1)), reach(&pool, NodeId(2))) } => reached,
        ended = link => panic!("the connection was given up: {ended:?}"),
    };
    slow.expect("slow is not dead");
    let error = down.expect_err("hangs");
    assert!(error.to_string().starts_with("storage node 2 cannot be reached within"), "{error}");
}

#[tokio::test]
async fn the_pool_blames_no_storage_node_for_a_late_map() {
    let fixture = Fixture::start(1).await;
    let meta = Arc::new(MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects"));
    fixture.set(0, Behaviour::Mute);
    let pool = StorePool::new(meta, Endpoint::of_cluster(CLUSTER));
    let error = reach(&pool, NodeId(1)).await.expect_err("has no address");
    assert!(error.is_busy(), "{error}");
}

/// A client with an outdated map must not write one node's shards to another.
#[tokio::test]
async fn the_pool_is_not_fooled_by_nodes_that_change_addresses() {
    let fixture = Fixture::start(1).await;
    let meta: Arc<dyn MetaStore> =
        Arc::new(MetaClient::connect(fixture.addrs(), Endpoint::default()).await.expect("connects"));
    let set = |nodes: &[_]| *fixture.cluster.map.lock() = Some(map_of(nodes));
    let stores = [1, 2].map(|number| (NodeId(number), Arc::new(MemoryStore::default())));
    let serve = async |at: &str, (node, store): &(NodeId, Arc<MemoryStore>)| {
        Running::start_at(at, |server| server.node(tokio::sync::watch::channel(*node).1).store(store.clone())).await
    };
    let (one, two) = (serve("127.0.0.1:0", &stores[0]).await, serve("127.0.0.1:0", &stores[1]).await);
    let (a, b) = (one.addr.clone(), two.addr.clone());
    set(&[(1, &a, NodeState::Up), (2, &b, NodeState::Up)]);
    let pool = StorePool::new(meta, Endpoint::of_cluster(CLUSTER));
    for (node, _) in &stores {
        reach(&pool, *node).await.expect("reached");
    }
    one.stop().await;
    two.stop().await;
    let _two = serve(&a, &stores[1]).await;
    let _one = serve(&b, &stores[0]).await;
    set(&[(1, &b, NodeState::Up), (2, &a, NodeState::Up)]);
    for (node, store) in &stores {
        let shard = ShardId { stripe: StripeId(node.0.into()), index: 0 };
        let put = async || pool.store(*node).await?.put(shard, vec![1; 10].into(), block_checksums(&[1; 10])).await;
        let stored = async {
            while put().await.is_err() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), stored).await.expect("stored");
        store.stat(shard).await.expect("on the node it was meant for");
    }
}

async fn reach(pool: &StorePool, node: NodeId) -> Result<()> {
    pool.store(node).await?.list(None, 1).await.map(drop)
}

#[tokio::test]
async fn open_files_are_reported_to_every_metadata_node() {
    let fixture = Fixture::start(3).await;
    *fixture.cluster.addrs.lock() = fixture.addrs();
    // The client gets one address and learns the others.
    let client = MetaClient::connect(vec![fixture.addrs().remove(0)], Endpoint::default()).await.expect("connects");
    let report = OpenFilesReport { files: vec![InodeId(5)], oldest_uncommitted: None };
    client.report_open_files(report.clone()).await.expect("is taken");
    let told = std::mem::take(&mut *fixture.cluster.reports.lock());
    assert!(told.iter().all(|(_, other)| *other == report));
    assert_eq!(told.iter().map(|(id, _)| id.0).collect::<std::collections::BTreeSet<_>>(), [1, 2, 3].into());
    fixture.set(0, Behaviour::Busy);
    client.report_open_files(report).await.expect("the others take it");
    assert_eq!(fixture.cluster.reports.lock().len(), 2);
}

#[tokio::test]
async fn urgent_requests_of_clients_do_not_keep_out_other_nodes() {
    #[derive(Debug)]
    struct Echo;

    #[async_trait]
    impl RaftService for Echo {
        async fn call(&self, message: Payload) -> Result<Payload> {
            Ok(message)
        }
    }
    let fixture = Fixture::start(1).await;
    let (offered, limits) =
        (fixture.nodes[0].0.clone(), ServerLimits { urgent_requests: 2, ..ServerLimits::default() });
    let running = Running::start(|server| server.meta(offered).raft(Arc::new(Echo)).limits(limits)).await;
    fixture.set(0, Behaviour::Mute);
    let endpoint = || Endpoint::of_cluster(CLUSTER);
    let connection = Arc::new(Connection::new(running.addr.clone(), Service::Meta, endpoint()));
    let call = |deadline| {
        let connection: Arc<Connection<MetaRpcRequest, MetaRpcResponse>> = connection.clone();
        async move { connection.call(|| MetaRpcRequest::Query { query: MetaQuery::Status }, deadline).await }
    };
    let hanging = [(); 2].map(|()| tokio::spawn(call(Duration::from_secs(60))));
    until(|| fixture.nodes[0].0.attempts.load(Ordering::SeqCst) == 2).await;
    assert!(call(Duration::from_secs(60)).await.expect_err("two are in progress").is_busy());
    let peer = RaftClient::new(&running.addr, endpoint());
    assert!(peer.call(Payload::default(), Duration::from_secs(60)).await.is_ok());
    hanging.iter().for_each(tokio::task::JoinHandle::abort);
}
