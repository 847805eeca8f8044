//! Compares shard reads over RPC with raw TCP in the same pattern: a request of a few bytes and an answer of 1 MiB,
//! over one loopback connection.
//!
//! Client and server have separate runtimes, like two processes in a cluster. Another row has both on one runtime, like
//! an embedded cluster. There, with one request at a time, raw TCP has one of two rates during a whole run: both ends
//! share one worker, or each has its own.
//!
//! The last table has the cost of TLS: a connection that is plain after the handshake (`authenticated`), and one that
//! stays encrypted.
//!
//! Only the ratios matter. Both sides alternate, so that disturbances affect both.
//!
//! ```text
//! cargo bench -p torchfs-benches --bench rpc
//! ```

use async_trait::async_trait;
use bytes::Bytes;
use criterion::{BatchSize, BenchmarkId, Criterion, Throughput};
use futures::{StreamExt, stream};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use torchfs_core::{ClusterId, Error, ErrorKind, NodeUuid, Result, ShardId, StripeId};
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::rpc::{Endpoint, Payload, Server, StoreClient};
use torchfs_protocol::security::{CertificateAuthority, Encryption, Role, Subject, TlsConfig, TlsCredentials, TokenId};
use torchfs_protocol::shard::{ShardBlocks, ShardRead, ShardStat, ShardStore};

const CLUSTER: ClusterId = ClusterId(1);
const ANSWER_BYTES: usize = 1024 * 1024;
const REQUEST_BYTES: usize = 16;
const IN_FLIGHT: [usize; 2] = [8, 1];
const ROUNDS: usize = 21;
const ROUND_REQUESTS: usize = 256;

/// Returns the same bytes for every shard, so that only the network layer is measured.
#[derive(Debug)]
struct ConstantStore {
    data: Bytes,
    checksums: Vec<u32>,
}

fn refused<T>() -> Result<T> {
    Err(Error::new(ErrorKind::Unsupported, "this store is only read from"))
}

#[async_trait]
impl ShardStore for ConstantStore {
    async fn put(&self, _: ShardId, _: Payload, _: Vec<u32>) -> Result<()> {
        Ok(())
    }

    async fn get(&self, _: ShardRead) -> Result<ShardBlocks> {
        Ok(ShardBlocks { offset: 0, data: self.data.clone().into(), checksums: self.checksums.clone() })
    }

    async fn get_many(&self, _: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        refused()
    }

    async fn delete(&self, _: Vec<ShardId>) -> Result<()> {
        Ok(())
    }

    async fn stat(&self, _: ShardId) -> Result<ShardStat> {
        refused()
    }

    async fn list(&self, _: Option<ShardId>, _: u32) -> Result<Vec<ShardStat>> {
        refused()
    }
}

/// Both ends of the two connections.
struct RpcBench {
    runtime: Runtime,
    _server: Option<Runtime>,
    raw: Arc<Mutex<TcpStream>>,
    client: Arc<StoreClient>,
    /// Clients of a server with TLS.
    authenticated: Arc<StoreClient>,
    encrypted: Arc<StoreClient>,
    data: Bytes,
}

/// The runtime of the server.
#[derive(Clone, Copy, Debug)]
enum ServerRuntime {
    Separate,
    Shared,
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime")
}

impl RpcBench {
    fn new(server: ServerRuntime) -> Self {
        let client = runtime();
        let server = match server {
            ServerRuntime::Separate => Some(runtime()),
            ServerRuntime::Shared => None,
        };
        let data = Bytes::from((0..ANSWER_BYTES).map(|n| (n * 31) as u8).collect::<Vec<u8>>());
        let authority = CertificateAuthority::create(CLUSTER).expect("an authority");
        let served = serve(data.clone(), tls(&authority, Role::Store(NodeUuid(1)), Encryption::Remote));
        let (raw_addr, addr, tls_addr) = server.as_ref().unwrap_or(&client).block_on(served);
        let raw = client.block_on(TcpStream::connect(raw_addr)).expect("connects");
        raw.set_nodelay(true).expect("sets");
        let store = |addr: SocketAddr, endpoint| Arc::new(StoreClient::new(addr.to_string(), endpoint));
        let secured =
            |encryption| store(tls_addr, Endpoint::default().secured(tls(&authority, Role::Admin, encryption)));
        RpcBench {
            runtime: client,
            _server: server,
            raw: Arc::new(Mutex::new(raw)),
            client: store(addr, Endpoint::default()),
            authenticated: secured(Encryption::Remote),
            encrypted: secured(Encryption::Always),
            data,
        }
    }

    /// The time for `count` answers with `in_flight` concurrent requests, received into `buffers` alternating buffers.
    fn raw(&self, count: usize, in_flight: usize, buffers: usize) -> Duration {
        let raw = Arc::clone(&self.raw);
        self.run(async move { read_raw(&mut *raw.lock().await, count, in_flight, buffers).await })
    }

    fn rpc(&self, count: usize, in_flight: usize) -> Duration {
        self.rpc_with(&self.client, count, in_flight)
    }

    fn rpc_with(&self, client: &Arc<StoreClient>, count: usize, in_flight: usize) -> Duration {
        let client = Arc::clone(client);
        self.run(async move {
            let reads = stream::iter(0..count).map(|number| get(&client, number));
            reads.buffer_unordered(in_flight).for_each(|()| async {}).await;
        })
    }

    /// Runs on a worker of the runtime, like the tasks of a real client.
    fn run(&self, work: impl Future<Output = ()> + Send + 'static) -> Duration {
        self.runtime.block_on(async {
            let start = Instant::now();
            tokio::spawn(work).await.expect("no panic");
            start.elapsed()
        })
    }
}

fn tls(authority: &CertificateAuthority, role: Role, encryption: Encryption) -> TlsConfig {
    let subject = Subject { cluster: CLUSTER, role, token: TokenId::NONE };
    TlsConfig::new(TlsCredentials::issued_by(authority, &subject).expect("credentials"), encryption).expect("valid")
}

/// Serves the raw pattern at the first address, the RPC at the second, and the RPC with TLS at the third.
async fn serve(data: Bytes, tls: TlsConfig) -> (SocketAddr, SocketAddr, SocketAddr) {
    let raw = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let raw_addr = raw.local_addr().expect("bound");
    tokio::spawn(serve_raw(raw, data.clone()));
    let store = Arc::new(ConstantStore { checksums: block_checksums(&data), data });
    let plain = serve_rpc(store.clone(), Endpoint::of_cluster(CLUSTER)).await;
    (raw_addr, plain, serve_rpc(store, Endpoint::of_cluster(CLUSTER).secured(tls)).await)
}

async fn serve_rpc(store: Arc<ConstantStore>, endpoint: Endpoint) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let addr = listener.local_addr().expect("bound");
    tokio::spawn(Server::new(endpoint).store(store).run(listener, CancellationToken::new()));
    addr
}

async fn serve_raw(listener: TcpListener, data: Bytes) {
    let (mut stream, _) = listener.accept().await.expect("accepts");
    stream.set_nodelay(true).expect("sets");
    let mut request = [0; REQUEST_BYTES];
    while stream.read_exact(&mut request).await.is_ok() {
        stream.write_all(&data).await.expect("writes");
    }
}

/// A reader that passes answers on needs a buffer per request in flight, like the RPC layer. With a single buffer, the
/// receiving core overwrites its own cache again and again, which no real reader can do.
async fn read_raw(stream: &mut TcpStream, count: usize, in_flight: usize, buffers: usize) {
    let mut answers = vec![vec![0; ANSWER_BYTES]; buffers];
    for asked in 0..count + in_flight {
        if asked >= in_flight {
            stream.read_exact(&mut answers[asked % buffers]).await.expect("reads");
        }
        if asked < count {
            stream.write_all(&[1; REQUEST_BYTES]).await.expect("writes");
        }
    }
}

async fn get(client: &StoreClient, number: usize) {
    let shard = ShardId { stripe: StripeId(number as u64), index: 0 };
    let blocks = client.get(ShardRead { shard, range: 0..ANSWER_BYTES as u32 }).await.expect("reads");
    assert_eq!(blocks.data.len(), ANSWER_BYTES);
}

/// The quartiles of the values.
fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values[values.len() * quarter / 4])
}

fn print_ratios(name: &str, bench: &RpcBench) {
    println!("{name}. raw: a buffer for each answer in flight; raw 1: one buffer for all");
    println!("{:>9} {:>9} {:>9} {:>9} {:>20} {:>20}", "in flight", "raw GB/s", "raw 1", "rpc", "rpc/raw", "rpc/raw 1");
    for in_flight in IN_FLIGHT {
        let rounds: Vec<[f64; 3]> = (0..=ROUNDS).map(|_| round(bench, in_flight)).collect();
        // The first round is a warm-up.
        let rounds = &rounds[1..];
        let column = |at: usize| quartiles(rounds.iter().map(|rates| rates[at]));
        let ratio = |at: usize| quartiles(rounds.iter().map(|rates| rates[2] / rates[at]));
        let [[_, raw, _], [_, single, _], [_, rpc, _]] = [column(0), column(1), column(2)];
        let words = |[low, middle, high]: [f64; 3]| format!("{middle:.2} ({low:.2}..{high:.2})");
        let (to_raw, to_single) = (words(ratio(0)), words(ratio(1)));
        println!("{in_flight:>9} {raw:>9.2} {single:>9.2} {rpc:>9.2} {to_raw:>20} {to_single:>20}");
    }
}

/// GB/s of raw TCP with a buffer per answer, of raw TCP with one buffer, and of the RPC layer.
fn round(bench: &RpcBench, in_flight: usize) -> [f64; 3] {
    let gigabytes = (ROUND_REQUESTS * ANSWER_BYTES) as f64 / 1e9;
    let times = [
        bench.raw(ROUND_REQUESTS, in_flight, in_flight),
        bench.raw(ROUND_REQUESTS, in_flight, 1),
        bench.rpc(ROUND_REQUESTS, in_flight),
    ];
    times.map(|time| gigabytes / time.as_secs_f64())
}

fn print_tls_ratios(bench: &RpcBench) {
    println!("TLS");
    println!("{:>9} {:>10} {:>20} {:>20}", "in flight", "plain GB/s", "authenticated/plain", "encrypted/plain");
    let gigabytes = (ROUND_REQUESTS * ANSWER_BYTES) as f64 / 1e9;
    for in_flight in IN_FLIGHT {
        let round = |_| {
            let clients = [&bench.client, &bench.authenticated, &bench.encrypted];
            clients.map(|client| gigabytes / bench.rpc_with(client, ROUND_REQUESTS, in_flight).as_secs_f64())
        };
        let rounds: Vec<[f64; 3]> = (0..=ROUNDS).map(round).collect();
        let rounds = &rounds[1..];
        let ratio = |at: usize| {
            let [low, middle, high] = quartiles(rounds.iter().map(|rates| rates[at] / rates[0]));
            format!("{middle:.2} ({low:.2}..{high:.2})")
        };
        let [_, plain, _] = quartiles(rounds.iter().map(|rates| rates[0]));
        println!("{in_flight:>9} {plain:>10.2} {:>20} {:>20}", ratio(1), ratio(2));
    }
}

fn measure(criterion: &mut Criterion, bench: &RpcBench) {
    let mut group = criterion.benchmark_group("rpc get 1 MiB");
    group.throughput(Throughput::Bytes(ANSWER_BYTES as u64));
    for in_flight in IN_FLIGHT {
        let custom = |work: &dyn Fn(usize) -> Duration, iterations: u64| work(iterations as usize);
        group.bench_function(BenchmarkId::new("raw TCP, in flight", in_flight), |bencher| {
            bencher.iter_custom(|iterations| custom(&|count| bench.raw(count, in_flight, in_flight), iterations));
        });
        group.bench_function(BenchmarkId::new("RPC, in flight", in_flight), |bencher| {
            bencher.iter_custom(|iterations| custom(&|count| bench.rpc(count, in_flight), iterations));
        });
    }
    // The cost of copying an answer once, for comparison.
    group.bench_function("memcpy", |bencher| {
        bencher.iter_batched(
            || vec![0u8; ANSWER_BYTES],
            |mut to| to.copy_from_slice(&bench.data),
            BatchSize::LargeInput,
        );
    });
    group.finish();
}

fn main() {
    print_ratios("both ends on one runtime", &RpcBench::new(ServerRuntime::Shared));
    let bench = RpcBench::new(ServerRuntime::Separate);
    print_ratios("each end on its own runtime", &bench);
    print_tls_ratios(&bench);
    let mut criterion = Criterion::default().configure_from_args();
    measure(&mut criterion, &bench);
    criterion.final_summary();
}
