//! [`WriteBackScenario`]: clients with write-back change and read directories while machines fail.
//!
//! The cluster is small and the time short, so that thousands of seeds are cheap. `ledger.rs` lists the invariants.

mod faults;
mod history;
mod ledger;
mod workload;

use crate::cluster::{METAS, Machines, client_ip, connect_with_retry_timeout, meta_ip, store_ip};
use crate::faults::FaultSchedule;
use faults::FaultPlan;
use futures::future::join_all;
use ledger::{Ledger, MARKED, SharedLedger, UNMARKED};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use torchfs_core::{Client, Error, ErrorKind, Result};
use torchfs_protocol::meta::NodeState;
use turmoil::Sim;
use workload::{SHARED_DIRECTORIES, WriteBackWorkload, shared_directory, wait_until};

/// The time of one step. Most of the CPU time goes into steps without events.
pub const STEP: Duration = Duration::from_millis(10);

/// Number of storage nodes: one for each shard.
pub const STORES: usize = 4;

/// Default number of operations of all clients together.
pub const OPERATIONS: u64 = 150;

/// By then everything must have ended. The faults end within half a minute.
const DEADLINE: Duration = Duration::from_secs(100);

/// Longer than the scenario, so that no queue is refused at the retry timeout.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Time between two comparisons of the cluster with the histories, besides those after a `sync` or a waiting call.
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(250);

/// Pause between attempts to prepare the cluster.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The part of the scenario that runs between the steps of the simulation.
#[derive(Debug)]
pub struct WriteBackScenario {
    ledger: SharedLedger,
    faults: FaultPlan,
}

impl WriteBackScenario {
    /// Starts two or three clients with write-back, and one without. That one prepares and checks the cluster.
    pub fn start(sim: &mut Sim<'_>, machines: &Arc<Machines>, seed: u64, operations: u64) -> Self {
        let holders = 2 + usize::from(seed.is_multiple_of(3));
        let each = operations / (holders as u64 + 1);
        let ledger = Arc::new(Mutex::new(Ledger::new(machines.clone(), holders + 1, each)));
        for own in 0..holders {
            let ledger = ledger.clone();
            sim.host(client_ip(own), move || {
                let ledger = ledger.clone();
                async move {
                    wait_until(&ledger, |ledger| ledger.is_prepared).await;
                    let client = connect_with_retry_timeout(TIMEOUT).await;
                    client.allow_write_back().await;
                    let mut workload = WriteBackWorkload::new(ledger.clone(), client.clone(), own, seed);
                    tokio::select! {
                        biased;
                        () = client.vfs().on_refusals(|_| ledger.lock().note_refusal(own)) => {}
                        () = Box::pin(workload.run()) => {}
                    }
                    Ok(())
                }
            });
        }
        let (shared, checked) = (ledger.clone(), machines.clone());
        sim.client(client_ip(holders), async move {
            let work = timeout(DEADLINE, Box::pin(work_and_check(&shared, &checked, holders, seed)));
            tokio::select! {
                biased;
                ended = work => if ended.is_err() {
                    shared.lock().report_hang();
                },
                never = observe_continually(&shared, &checked) => match never {},
            }
            Ok(())
        });
        let ips = (0..METAS).map(meta_ip).chain((0..STORES).map(store_ip)).chain((0..=holders).map(client_ip));
        let schedule = FaultSchedule::on_request(machines.clone(), seed, ips.collect());
        WriteBackScenario { ledger, faults: FaultPlan::new(schedule, seed, holders, STORES) }
    }

    /// Begins and ends the faults that are due.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        self.faults.step(sim, &self.ledger);
    }

    /// What the seed has exercised, as words of the form `name=count`.
    pub fn totals(&self) -> String {
        self.ledger.lock().totals()
    }
}

async fn observe_continually(ledger: &SharedLedger, machines: &Machines) -> ! {
    let mut observed = None;
    loop {
        sleep(OBSERVATION_INTERVAL).await;
        let applied = machines.committed.newest().map(|(applied, _)| applied);
        if std::mem::replace(&mut observed, applied) != applied {
            ledger.lock().observe_all();
        }
    }
}

/// The life of the client without write-back.
async fn work_and_check(ledger: &SharedLedger, machines: &Machines, own: usize, seed: u64) {
    let client = connect_with_retry_timeout(TIMEOUT).await;
    while let Err(error) = Box::pin(prepare(&client)).await {
        ledger.lock().clients[own].activity = format!("prepares the cluster: {error}");
        sleep(RETRY_PAUSE).await;
    }
    ledger.lock().is_prepared = true;
    let mut workload = WriteBackWorkload::new(ledger.clone(), client.clone(), own, seed);
    Box::pin(workload.run()).await;
    wait_until(ledger, |ledger| ledger.clients.iter().all(|client| client.has_left)).await;

    // This recalls the delegations of crashed clients too.
    ledger.lock().clients[own].activity = "reads all files".to_owned();
    let files = ledger.lock().stored_files();
    let contents = join_all(files.iter().map(|(_, path)| client.read_file(path))).await;
    for ((history, path), content) in files.iter().zip(contents) {
        ledger.lock().check_stored_content(*history, path, &content);
    }
    ledger.lock().check_at_end();
    if !machines.committed.are_replicas_equal() {
        machines.violation("metadata nodes have applied the same entries, and their states differ".to_owned());
    }
    for rule in machines.committed.inconsistencies() {
        machines.violation(format!("the metadata is inconsistent: {rule}"));
    }
}

async fn prepare(client: &Client) -> Result<()> {
    if client.meta().map().await?.nodes.iter().filter(|node| node.state == NodeState::Up).count() < STORES {
        return Err(Error::new(ErrorKind::Unavailable, "not all storage nodes are up"));
    }
    let directories = (0..SHARED_DIRECTORIES).map(shared_directory).chain([UNMARKED.to_owned()]);
    for made in join_all(directories.map(|path| client.mkdir_all(path))).await {
        made?;
    }
    client.set_write_back(MARKED, Some(true)).await
}
