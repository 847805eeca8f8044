//! Runs a whole cluster in one process on simulated networks, disks and clocks. One seed decides everything.
//!
//! Metadata nodes, storage nodes and clients are those of production. Each has a runtime of its own, and its clock
//! advances only when nothing is left to do. Random numbers and times come from the seed, also for libraries.
//!
//! ```text
//! torchfs-simulation --seed N [--operations N] [--bug]
//! torchfs-simulation --seed N --bandwidth [--stores N] [--rate MB/S]
//! torchfs-simulation --seed N --write-back [--operations N] [--bug]
//! torchfs-simulation --seed N --snapshots
//! torchfs-simulation --seed N --teams [--alone] [--bug]
//! ```
//!
//! It prints violated invariants and a hash of all events. `--bug` plants a bug that a simulation must find. With
//! `RUST_LOG=torchfs_simulation=info`, it prints all faults. `--bandwidth` transfers a large file over limited links
//! instead, without faults; `--rate` replaces its usual cases. `--write-back` runs clients with write-back on a
//! smaller cluster. `--snapshots` makes and removes snapshots there, while leaders crash. `--teams` prints the results
//! of one team's calls beside a team that misbehaves, or with `--alone` without that one.

mod bandwidth;
mod cluster;
mod committed;
mod faults;
mod invariants;
mod links;
mod lost_disks;
mod model;
mod network;
mod snapshots;
mod teams;
mod workload;
mod write_back;

use cluster::{CLIENTS, METAS, Machines, STORES, client_ip, connect, meta_ip, run_meta, run_store, store_ip};
use faults::FaultSchedule;
use network::SimulatedDialer;
use rand::SeedableRng;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};
use torchfs_test_features as _;
use turmoil::Sim;

/// The simulated time after which a simulation counts as hanging.
const TIME_MAX: Duration = Duration::from_secs(7200);

/// The time of one step. Messages arrive at its end.
const STEP: Duration = Duration::from_millis(5);

/// Maximum time that a message travels without a fault.
const LATENCY_MAX: Duration = Duration::from_millis(20);

/// With seeds that are multiples of this, disks are lost after the other faults.
const LOST_DISKS_EVERY: u64 = 2;

/// The value of an option of the command line.
fn option(name: &str) -> Option<u64> {
    let mut arguments = std::env::args().skip_while(|argument| argument != name);
    arguments.nth(1).map(|value| value.parse().unwrap_or_else(|_| panic!("{name} needs a number")))
}

/// Whether the command line has a flag.
fn flag(name: &str) -> bool {
    std::env::args().any(|argument| argument == name)
}

fn main() -> ExitCode {
    let seed = option("--seed").expect("--seed N is missing");
    let usual_operations = if flag("--write-back") { write_back::OPERATIONS } else { 500 };
    let has_own_work = flag("--bandwidth") || flag("--snapshots") || flag("--teams");
    let operations = if has_own_work { 0 } else { option("--operations").unwrap_or(usual_operations) };
    // Before anything uses a random number, such as the hash function of a map.
    mad_turmoil::rand::set_rng(rand::rngs::StdRng::seed_from_u64(seed));
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    tracing_subscriber::fmt().with_env_filter(filter).without_time().with_writer(std::io::stderr).init();

    let memory = PathBuf::from("/dev/shm");
    let base = if memory.is_dir() { memory } else { std::env::temp_dir() };
    let directory = base.join(format!("torchfs-simulation-{:010}", std::process::id()));
    // A simulation that was killed may have had the same process id.
    std::fs::remove_dir_all(&directory).ok();
    std::fs::create_dir_all(&directory).expect("a directory for small files");
    let stores = option("--stores").filter(|_| flag("--bandwidth")).map_or(STORES, |stores| stores as usize);
    let has_stale_views = flag("--bug") && !flag("--teams");
    let machines = Machines::new(directory.clone(), stores, operations, has_stale_views, flag("--teams"));
    torchfs_protocol::blocking::use_tasks();
    torchfs_protocol::rpc::set_dialer(SimulatedDialer(machines.connections.clone()));
    let clocks = mad_turmoil::time::SimClocksGuard::init();
    let time = simulate(&machines, seed, stores, operations);
    drop(clocks);
    std::fs::remove_dir_all(&directory).ok();

    let violations = machines.trace.violations();
    violations.iter().for_each(|violation| println!("seed {seed} {violation}"));
    let (hash, events) = machines.trace.summary();
    let failed = machines.failed_operations.load(Ordering::Relaxed);
    println!(
        "seed {seed}: {} violations, {failed} of {operations} operations failed, {events} events in {:.0} s, trace \
         {hash:08x}",
        violations.len(),
        time.as_secs_f64()
    );
    if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the work with faults, then checks the cluster without faults. Returns the simulated time.
fn simulate(machines: &Arc<Machines>, seed: u64, stores: usize, operations: u64) -> Duration {
    let (step, stores) = if flag("--write-back") || flag("--teams") {
        (write_back::STEP, write_back::STORES)
    } else if flag("--snapshots") {
        (write_back::STEP, snapshots::STORES)
    } else {
        (STEP, stores)
    };
    let mut builder = turmoil::Builder::new();
    if flag("--teams") {
        // The origin of its lazy files is a server on loopback.
        builder.enable_tokio_io();
    }
    let mut sim = builder
        .rng_seed(seed)
        .tick_duration(step)
        .simulation_duration(TIME_MAX)
        .epoch(SystemTime::UNIX_EPOCH)
        .max_message_latency(LATENCY_MAX)
        .tcp_capacity(1 << 16)
        .build();
    start_nodes(&mut sim, machines, stores);
    if flag("--write-back") {
        let mut scenario = write_back::WriteBackScenario::start(&mut sim, machines, seed, operations);
        run(&mut sim, machines, |sim| scenario.step(sim));
        println!("seed {seed} totals: {}", scenario.totals());
        return sim.elapsed();
    }
    if flag("--snapshots") {
        let mut scenario = snapshots::SnapshotScenario::start(&mut sim, machines, seed);
        run(&mut sim, machines, |sim| scenario.step(sim));
        println!("seed {seed} totals: {}", scenario.totals());
        return sim.elapsed();
    }
    if flag("--teams") {
        let neighbour = (!flag("--alone")).then_some(teams::Neighbour { has_quotas: !flag("--bug") });
        let mut scenario = teams::TeamScenario::start(&mut sim, machines, seed, neighbour);
        run(&mut sim, machines, |sim| scenario.step(sim));
        scenario.print();
        return sim.elapsed();
    }
    if flag("--bandwidth") {
        bandwidth::check(&mut sim, machines, seed, option("--rate"), |sim| run(sim, machines, |_| {}));
        return sim.elapsed();
    }
    for client in 0..CLIENTS {
        let (machines, seed) = (machines.clone(), seed.wrapping_mul(1000) + client as u64);
        sim.client(client_ip(client), async move {
            workload::run(machines, client, seed).await;
            Ok(())
        });
    }
    let mut faults = FaultSchedule::new(machines.clone(), seed);
    run(&mut sim, machines, |sim| faults.step(sim));
    faults.stop(&mut sim);
    let checked = machines.clone();
    sim.client(client_ip(CLIENTS), async move {
        let client = connect().await;
        if seed.is_multiple_of(LOST_DISKS_EVERY) {
            invariants::repair_ends::check(&checked, &client).await;
            lost_disks::run(&checked, &client).await;
        }
        invariants::check_at_end(&checked, &client).await;
        Ok(())
    });
    run(&mut sim, machines, |sim| lost_disks::step(machines, sim));
    sim.elapsed()
}

fn start_nodes(sim: &mut Sim<'_>, machines: &Arc<Machines>, stores: usize) {
    for node in 0..METAS {
        let machines = machines.clone();
        sim.host(meta_ip(node), move || {
            let machines = machines.clone();
            async move { Ok(run_meta(machines, node).await?) }
        });
    }
    for node in 0..stores {
        let machines = machines.clone();
        sim.host(store_ip(node), move || {
            let machines = machines.clone();
            async move { Ok(run_store(machines, node).await?) }
        });
    }
}

/// Runs until all clients have finished.
fn run(sim: &mut Sim<'_>, machines: &Machines, mut before_step: impl FnMut(&mut Sim<'_>)) {
    // A team without quotas would go on to fill the cluster.
    let ends_early = flag("--teams") && flag("--bug");
    while !(ends_early && machines.trace.violations().iter().any(|text| text.contains("its bound is"))) {
        before_step(sim);
        match sim.step() {
            Ok(false) => {}
            Ok(true) => return,
            Err(error) => return machines.violation(format!("a node or the simulation ended: {error}")),
        }
    }
}
