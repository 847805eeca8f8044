//! Extra connections, as a relay in front of the node counts them. The clock stands still, so each test sets its bandwidth.

use super::parallel_connections::IDLE_INTERVAL;
use super::store_test::{Running, shard};
use super::{Endpoint, StoreClient};
use crate::checksum::block_checksums;
use crate::ids::ClusterId;
use crate::shard::memory::MemoryStore;
use crate::shard::{ShardRead, ShardStore};
use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::yield_now;
use tokio::time::advance;
use tokio_util::task::AbortOnDropHandle;

const REQUEST_BYTES: usize = 512 << 10;
const PATIENCE: Duration = Duration::from_secs(120);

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
        let (_clock_holder, held) = mpsc::channel();
        tokio::task::spawn_blocking(move || held.recv_timeout(PATIENCE));
        let mut content = vec![0; 2 * REQUEST_BYTES];
        StdRng::seed_from_u64(1).fill_bytes(&mut content);
        let store = Arc::new(MemoryStore::default());
        store.put(shard(0), content.clone().into(), block_checksums(&content)).await.expect("stored");
        let node = Running::start(|server| server.store(store)).await;

        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let addr = listener.local_addr().expect("bound").to_string();
        let relay = Arc::<RelayState>::default();
        let _accepting = AbortOnDropHandle::new(tokio::spawn(relay.clone().accept(listener, node, accepted_max)));
        RelayedNode { addr, content: content.into(), relay, _accepting, _clock_holder }
    }

    fn client(&self) -> StoreClient {
        StoreClient::new(&self.addr, Endpoint::of_cluster(ClusterId(7)))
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
    let began = Instant::now();
    while node.open() > 2 && began.elapsed() < PATIENCE / 10 {
        yield_now().await;
    }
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
