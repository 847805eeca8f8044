//! Chaos runs: clients share files while processes, networks and disks of a real cluster fail. Afterwards the history of
//! each file must be linearizable, because each open sees everything that was closed before (docs/mount/posix.md).
//! Before the last reads, three disks are lost for good. Mounts with write-back have faults of their own
//! (`write_back.rs`).
//!
//! A new kind of fault belongs in `plan.rs` and `faults.rs`.

mod client;
mod faults;
mod history;
mod linearizability;
mod plan;
mod register_content;
mod report;
mod write_back;

pub use report::{ChaosReport, ClientOutage};

use crate::cluster::binary;
use crate::mount::fuse_or_skip;
use crate::network::{ClusterNode, NodeNetwork};
use client::RegisterClient;
use faults::{FaultInjector, nodes};
use history::RegisterOperation;
use plan::{PlannedFault, STORES, plan_faults};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use torchfs_core::{Client, ClientBuilder};
use write_back::{ChaosMount, mount_machines};

/// Number of clients during the faults.
const CLIENTS: u32 = 4;

/// Time between the starts of two faults.
const FAULT_INTERVAL: Duration = Duration::from_secs(5);

/// The same in runs of less than a minute, so that they have several faults.
const FAULT_INTERVAL_SHORT: Duration = Duration::from_millis(2_500);

/// Runs a cluster with faults for this time. The seed decides the faults, and what the clients do. Prints the reason and
/// returns `None` if this machine does not permit it.
///
/// # Panics
/// If a node ends by itself, or the cluster does not recover.
pub fn run(seed: u64, duration: Duration) -> Option<ChaosReport> {
    // If it must be built first, cargo needs the network of the machine.
    binary();
    let machines = if fuse_or_skip() { mount_machines(STORES, duration) } else { Vec::new() };
    let network = Arc::new(NodeNetwork::create(&[nodes(), machines.clone()].concat())?);
    // RUST_LOG also applies to the nodes, whose logs are files. A second run keeps the first subscriber.
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    tracing_subscriber::fmt().with_env_filter(filter).with_test_writer().try_init().ok();
    // A thread of its own, because it stays in the network of the clients.
    let ran = std::thread::scope(|scope| {
        let run = || {
            network.enter();
            run_in_network(&network, &machines, seed, duration)
        };
        scope.spawn(run).join()
    });
    ran.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn run_in_network(
    network: &Arc<NodeNetwork>,
    machines: &[ClusterNode],
    seed: u64,
    duration: Duration,
) -> Option<ChaosReport> {
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut injector = FaultInjector::start(root.path(), network)?;
    let entered = network.clone();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .on_thread_start(move || entered.enter())
        .enable_all()
        .build()
        .expect("a runtime");
    let mut mounts = ChaosMount::start_all(injector.cluster(), network, machines, seed);
    let builder = || injector.cluster().client_builder();
    let began = Instant::now();
    let creator = runtime.block_on(connect(builder(), 0, seed, began));
    let before = runtime.block_on(creator.create_files());
    let stop = Arc::new(AtomicBool::new(false));
    let mut clients = Vec::new();
    for number in 1..=CLIENTS {
        let client = runtime.block_on(connect(builder(), number, seed, began));
        let stop = stop.clone();
        clients.push(runtime.spawn(async move { client.run(&stop).await }));
    }
    let setup = began.elapsed();
    let interval = if duration < Duration::from_secs(60) { FAULT_INTERVAL_SHORT } else { FAULT_INTERVAL };
    let mut plan = plan_faults(seed, duration, interval);
    plan.iter_mut().for_each(|fault| shift(fault, setup));
    let (faults, writers) = std::thread::scope(|scope| {
        let runs: Vec<_> = mounts.iter_mut().map(|mount| scope.spawn(move || mount.run(network, duration))).collect();
        let faults = injector.run(&plan, began);
        stop.store(true, Ordering::Relaxed);
        (faults, runs.into_iter().map(|run| run.join().expect("a mount's run does not panic")).collect::<Vec<_>>())
    });
    let mut operations: Vec<RegisterOperation> = Vec::new();
    for client in clients {
        operations.extend(runtime.block_on(client).expect("a client does not panic"));
    }
    let checks = mounts.into_iter().zip(&writers).map(|(mount, writer)| mount.check(injector.cluster(), writer));
    let of_mounts: Vec<String> = checks.filter_map(Result::err).collect();
    let observer = runtime.block_on(injector.cluster().client_builder().connect()).expect("all nodes run");
    injector.lose_disks(seed, |deadline| runtime.block_on(wait_until_redundant(&observer, deadline)));
    // A new client, which knows only what the cluster tells it.
    let reader = runtime.block_on(connect(injector.cluster().client_builder(), CLIENTS + 1, seed, began));
    let after = runtime.block_on(reader.read_files());
    Some(ChaosReport::new(seed, faults, &before, operations, &after).with_violations(of_mounts))
}

fn shift(fault: &mut PlannedFault, by: Duration) {
    fault.start += by;
    fault.end += by;
}

async fn connect(builder: ClientBuilder, number: u32, seed: u64, began: Instant) -> RegisterClient {
    RegisterClient::new(builder.connect().await.expect("the cluster works"), number, seed, began)
}

async fn wait_until_redundant(client: &Client, deadline: Duration) {
    let began = Instant::now();
    loop {
        let status = client.status().await.expect("all nodes run");
        if status.degraded_stripes == 0 && status.bad_shards == 0 {
            return;
        }
        let repair = client.meta().repair_status().await;
        assert!(began.elapsed() < deadline, "{} stripes stay degraded: {repair:?}", status.degraded_stripes);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
