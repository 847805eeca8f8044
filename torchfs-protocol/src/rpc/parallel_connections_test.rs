//! Extra connections, as a relay in front of the node counts them. The clock stands still, so each test sets its bandwidth.

use super::connection::Connection;
use super::limits::ServerLimits;
use super::parallel_connections::{IDLE_INTERVAL, ParallelConnections};
use super::store_message::{ExtendedStoreRequest, StoreMessage};
use super::store_test::{Gated, Running, content, shard, whole};
use super::{Endpoint, Service, StoreClient, StoreRpcRequest, StoreRpcResponse};
use crate::checksum::block_checksums;
use crate::error::Result;
use crate::ids::{ClusterId, NodeUuid};
use crate::integrity::{ReadKey, ShardHash};
use crate::security::{
    CertificateAuthority, ClientAccess, Encryption, PendingKey, Role, Subject, TlsConfig, TlsCredentials, TokenId,
};
use crate::shard::memory::MemoryStore;
use crate::shard::{KeyedRead, ScrubRequest, ShardRead, ShardStore};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, yield_now};
use tokio::time::advance;
use tokio_util::task::AbortOnDropHandle;

const REQUEST_BYTES: usize = 512 << 10;
/// The size that a small request declares in order to earn all extra connections at once.
const DECLARED_BYTES: usize = 32 << 20;
const SMALL_SHARD_BYTES: usize = 100;
const CLUSTER: ClusterId = ClusterId(7);
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
struct RelayState {
    /// In the order of their arrival.
    connections: Mutex<Vec<AbortOnDropHandle<()>>>,
    attempts: AtomicUsize,
}

struct RelayedNode {
    addr: String,
    content: Bytes,
    relay: Arc<RelayState>,
    _accepting: AbortOnDropHandle<()>,
    /// A paused clock does not jump to the next timer while a blocking task runs.
    _clock_holder: mpsc::Sender<()>,
}

impl RelayedNode {
    /// Refuses all connections after the first `accepted_max`.
    async fn start(accepted_max: usize) -> RelayedNode {
        let mut content = vec![0; 2 * REQUEST_BYTES];
        StdRng::seed_from_u64(1).fill_bytes(&mut content);
        let store = Arc::new(MemoryStore::default());
        store.put(shard(0), content.clone().into(), block_checksums(&content)).await.expect("stored");
        let node = Running::start(|server| server.store(store)).await;
        RelayedNode::in_front_of(node, content, accepted_max).await
    }

    async fn in_front_of(node: Running, content: Vec<u8>, accepted_max: usize) -> RelayedNode {
        let (_clock_holder, held) = mpsc::channel();
        tokio::task::spawn_blocking(move || held.recv_timeout(TIMEOUT));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let addr = listener.local_addr().expect("bound").to_string();
        let relay = Arc::<RelayState>::default();
        let _accepting = AbortOnDropHandle::new(tokio::spawn(relay.clone().accept(listener, node, accepted_max)));
        RelayedNode { addr, content: content.into(), relay, _accepting, _clock_holder }
    }

    fn client(&self) -> StoreClient {
        StoreClient::new(&self.addr, Endpoint::of_cluster(CLUSTER))
    }

    /// Reads up to eight different ranges at the same time.
    async fn read(&self, client: &StoreClient, count: usize) {
        let read = async |number: usize| {
            let range = number << 16..(number << 16) + REQUEST_BYTES;
            let read = ShardRead { shard: shard(0), range: range.start as u32..range.end as u32 };
            assert!(client.get(read).await.expect("read").data[..] == self.content[range]);
        };
        join_all((0..count).map(read)).await;
    }

    async fn read_at_full_speed(&self, client: &StoreClient) {
        for _ in 0..16 {
            self.read(client, 8).await;
        }
    }

    fn opened(&self) -> usize {
        self.relay.connections.lock().len()
    }

    fn open(&self) -> usize {
        self.relay.connections.lock().iter().filter(|task| !task.is_finished()).count()
    }
}

impl RelayState {
    async fn accept(self: Arc<Self>, listener: TcpListener, node: Running, accepted_max: usize) {
        while let Ok((mut near, _)) = listener.accept().await {
            if self.attempts.fetch_add(1, Relaxed) < accepted_max {
                let mut far = TcpStream::connect(&node.addr).await.expect("connects");
                near.set_nodelay(true).and(far.set_nodelay(true)).expect("is set");
                let copy =
                    async move { drop(copy_bidirectional_with_sizes(&mut near, &mut far, 1 << 16, 1 << 17).await) };
                self.connections.lock().push(AbortOnDropHandle::new(tokio::spawn(copy)));
            }
        }
    }
}

/// Waits without moving the clock. It gives up silently, so that the caller's assertion shows the values.
async fn yield_until(condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() && began.elapsed() < TIMEOUT / 10 {
        yield_now().await;
    }
}

fn node_endpoint(authority: &CertificateAuthority) -> Endpoint {
    let subject = Subject { cluster: CLUSTER, role: Role::Store(NodeUuid(1)), token: TokenId(9) };
    let credentials = TlsCredentials::issued_by(authority, &subject).expect("issued");
    Endpoint::of_cluster(CLUSTER).secured(TlsConfig::new(credentials, Encryption::Remote).expect("valid"))
}

fn scoped_endpoint(authority: &CertificateAuthority, token: TokenId) -> Endpoint {
    let subject = Subject { cluster: CLUSTER, role: Role::Client(ClientAccess::ReadOnly), token };
    let key = PendingKey::generate().expect("a key");
    let certificate = authority.issue_scoped(&subject, &[], &key.public_key()).expect("issued");
    let credentials = key.certified(certificate.to_vec(), authority.certificate()).expect("ours");
    Endpoint::of_cluster(CLUSTER).secured(TlsConfig::new(credentials, Encryption::Remote).expect("valid"))
}

/// A request that does not wait for the store.
async fn request_status(client: &ParallelConnections) -> Result<StoreRpcResponse> {
    client.call(DECLARED_BYTES, || StoreRpcRequest::Scrub { request: ScrubRequest::Status }.into()).await
}

/// Reads the small shard. Unlike [`StoreClient`], it does not repeat the request if the node is busy.
fn spawn_read(client: &Arc<ParallelConnections>) -> JoinHandle<Result<()>> {
    let client = client.clone();
    let key = ReadKey::of(shard(0), &ShardHash::of(&content(SMALL_SHARD_BYTES)));
    let reads = vec![KeyedRead { read: whole(0, SMALL_SHARD_BYTES), key }];
    let request = move || StoreMessage::New(ExtendedStoreRequest::GetWithKeys(reads.clone()));
    tokio::spawn(async move {
        let StoreRpcResponse::GetMany(answers) = client.call(DECLARED_BYTES, request).await? else {
            panic!("an answer of another type");
        };
        assert_eq!(answers?.remove(0)?.data.0, content(SMALL_SHARD_BYTES));
        Ok(())
    })
}

#[tokio::test(start_paused = true)]
async fn a_fast_link_gets_four_connections_in_each_direction_and_an_idle_one_keeps_one() {
    let node = RelayedNode::start(usize::MAX).await;
    let client = node.client();
    node.read_at_full_speed(&client).await;
    assert_eq!(node.open(), 4);
    let checksums = block_checksums(&node.content);
    for round in 1..=8u64 {
        let put = |number: u64| client.put(shard(8 * round + number), node.content.clone().into(), checksums.clone());
        assert!(join_all((0..8).map(put)).await.iter().all(Result::is_ok));
    }
    assert_eq!(node.open(), 8);

    for _ in 0..3 {
        advance(IDLE_INTERVAL * 11 / 10).await;
        node.read(&client, 1).await;
    }
    yield_until(|| node.open() <= 2).await;
    assert_eq!((node.open(), node.relay.attempts.load(Relaxed)), (2, 8));
}

#[tokio::test(start_paused = true)]
async fn no_request_fails_if_a_node_refuses_or_cuts_extra_connections() {
    for accepted_max in 1..=4 {
        let node = RelayedNode::start(accepted_max).await;
        let client = node.client();
        node.read_at_full_speed(&client).await;
        assert_eq!((node.open(), node.relay.attempts.load(Relaxed)), (accepted_max, 4));
        // The client learns of this only after it has sent its next requests.
        node.relay.connections.lock().truncate(1);
        node.read_at_full_speed(&client).await;
        assert!(node.relay.attempts.load(Relaxed) <= 7);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn each_of_300_clients_of_a_node_with_100_gbit_has_one_connection() {
    crate::descriptors::raise_limit().expect("is raised");
    let node = RelayedNode::start(usize::MAX).await;
    let clients: Vec<StoreClient> = (0..300).map(|_| node.client()).collect();
    for _ in 0..10 {
        for client in &clients {
            node.read(client, 2).await;
        }
        advance(Duration::from_secs_f64((clients.len() * 2 * REQUEST_BYTES) as f64 / 12.5e9)).await;
    }
    assert_eq!(node.relay.attempts.load(Relaxed), clients.len());
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn extra_connections_of_300_clients_stay_within_the_share_of_their_token() {
    crate::descriptors::raise_limit().expect("is raised");
    let limits = ServerLimits { connections: 400, requests: 1024, ..ServerLimits::default() };
    let data = content(SMALL_SHARD_BYTES);
    let store = Gated::new(Arc::default());
    store.inner.put(shard(0), data.clone().into(), block_checksums(&data)).await.expect("stored");
    let authority = CertificateAuthority::create(CLUSTER).expect("an authority");
    let node = Running::start_with(node_endpoint(&authority), |server| server.store(store.clone()).limits(limits));
    let node = RelayedNode::in_front_of(node.await, data, usize::MAX).await;
    let client_of = |token| {
        let endpoint = scoped_endpoint(&authority, TokenId(token));
        Arc::new(ParallelConnections::new(Connection::new(node.addr.clone(), Service::Store, endpoint)))
    };
    let in_progress = || store.now.load(Relaxed);

    // Each client earns its extra connections, and keeps its first one busy.
    let crowd: Vec<_> = (0..300).map(|_| client_of(1)).collect();
    let mut reads = Vec::new();
    for client in &crowd {
        request_status(client).await.expect("answered");
        reads.push(spawn_read(client));
    }
    yield_until(|| in_progress() == crowd.len()).await;

    // Each opens three more. At the limit, they replace idle ones.
    let mut opened = crowd.len();
    for client in &crowd {
        assert!(join_all((0..3).map(|_| request_status(client))).await.iter().all(Result::is_ok));
        opened += 3;
        let counts = || (node.opened(), node.open());
        let expected = (opened, opened.min(limits.connections));
        yield_until(|| counts() == expected).await;
        assert_eq!(counts(), expected, "connections that were opened, and that are open");
    }

    // All connections of the token have one share of the requests. The last clients still have their extra ones.
    reads.extend(crowd.iter().rev().flat_map(|client| [client; 3]).map(spawn_read));
    let refused = || reads.iter().filter(|read| read.is_finished()).count();
    yield_until(|| in_progress() + refused() == reads.len()).await;
    assert_eq!(in_progress(), limits.requests);
    for read in reads.extract_if(.., |read| read.is_finished()) {
        assert!(read.await.expect("no panic").expect_err("refused").is_busy());
    }

    let other = client_of(2);
    request_status(&other).await.expect("another token is served");
    let other_reads = [&other; 8].map(spawn_read);
    yield_until(|| in_progress() >= limits.requests + other_reads.len()).await;
    yield_until(|| node.open() == limits.connections).await;
    assert_eq!(node.open(), limits.connections);
    store.gate.add_permits(1 << 20);
    for read in other_reads {
        read.await.expect("no panic").expect("another token has its own share");
    }
}
