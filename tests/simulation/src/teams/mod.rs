//! [`TeamScenario`]: team B works on a small cluster, alone or beside a team A that misbehaves.
//!
//! The seed alone decides B's calls, so the test compares their results between the two runs. Each run checks that:
//!
//! - no call of B takes longer than [`CALL_TIME_MAX`], except during a pause of its own machine;
//! - A's uncommitted data stays within the bound of docs/reference/limits.md;
//! - A has been refused by each of its limits;
//! - the disks are empty after the administrator has removed all files and snapshots.

mod administrator;
mod neighbour;
mod space;
mod work;

use crate::cluster::{METAS, Machines, client_ip, connect_as, meta_ip, store_ip};
use crate::faults::{FaultSchedule, LastingFault};
use crate::write_back::STORES;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use space::SpaceCheck;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_core::{Client, Result};
use turmoil::Sim;
use work::TeamWork;

const MIB: u64 = 1 << 20;

/// The size of each disk. Without its bounds, A fills them within seconds.
const DISK_BYTES: u64 = 32 * MIB;

/// The limits on the files in a directory, and on those in its snapshots. Only a wide one permits write-back. So A has
/// two directories, each with a token: it misbehaves in the tight one, and has a queue in the other.
const TIGHT_QUOTA_BYTES: u64 = MIB;
const WIDE_QUOTA_BYTES: u64 = 300 * MIB;

/// The number of B's calls, and the pause before each.
const CALLS: usize = 160;
const CALL_PAUSE: Duration = Duration::from_millis(100);

/// The longest time for a call of B. A paused holder of a delegation would delay it for 10 s.
const CALL_TIME_MAX: Duration = Duration::from_secs(6);

/// How long a machine pauses: longer than a recall waits for it.
const PAUSE: Duration = Duration::from_secs(13);

/// The time between two faults of A's machine, and how long it stays down.
const FAULT_INTERVAL_MS: Range<u64> = 3_000..6_000;
const DOWN: Duration = Duration::from_millis(300);

/// By then everything must have ended.
const DEADLINE: Duration = Duration::from_secs(400);
const TIMEOUT: Duration = Duration::from_secs(600);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Team A.
#[derive(Clone, Copy, Debug)]
pub struct Neighbour {
    /// Without them, the checks must fail.
    pub has_quotas: bool,
}

/// The phases of a run, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Preparing,
    Working,
    /// B has made three quarters of its calls, and A is to be revoked.
    Revoking,
    Done,
}

/// What team A must have met in each seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NeighbourEvent {
    QuotaRefusal,
    UncommittedRefusal,
    SnapshotRefusal,
    QueuedChanges,
    Pause,
    Kill,
    Revocation,
}

const REQUIRED_EVENTS: [NeighbourEvent; 7] = [
    NeighbourEvent::QuotaRefusal,
    NeighbourEvent::UncommittedRefusal,
    NeighbourEvent::SnapshotRefusal,
    NeighbourEvent::QueuedChanges,
    NeighbourEvent::Pause,
    NeighbourEvent::Kill,
    NeighbourEvent::Revocation,
];

/// What the clients and the faults share.
#[derive(Debug)]
struct ScenarioState {
    machines: Arc<Machines>,
    seed: u64,
    phase: Cell<Phase>,
    /// B has queued changes, and its machine is to pause.
    is_pause_due: Cell<bool>,
    results: RefCell<Vec<String>>,
    slowest_call: Cell<Duration>,
    space: RefCell<SpaceCheck>,
    counts: RefCell<BTreeMap<NeighbourEvent, u64>>,
}

impl ScenarioState {
    fn count(&self, event: NeighbourEvent) {
        *self.counts.borrow_mut().entry(event).or_default() += 1;
    }

    fn log(&self, event: &str) {
        self.machines.log(turmoil::sim_elapsed().unwrap_or_default(), event);
    }

    async fn reach(&self, phase: Phase) {
        while self.phase.get() < phase {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A client of a team that uses write-back and caches metadata, as a mount does.
    async fn connect(&self, team: &str) -> Result<Client> {
        let client = connect_as(self.machines.keyring(team), TIMEOUT).await?;
        client.namespace().cache_metadata().await;
        client.allow_write_back().await;
        Ok(client)
    }

    /// Runs a part of the scenario that must succeed.
    async fn require(&self, who: &str, part: impl Future<Output = Result<()>>) {
        match timeout(DEADLINE, Box::pin(part)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => self.machines.violation(format!("{who} has failed: {:?}: {error}", error.kind())),
            Err(_) => self.machines.violation(format!("{who} has not ended")),
        }
    }
}

/// The part of the scenario that runs between the steps of the simulation.
#[derive(Debug)]
pub struct TeamScenario {
    state: Rc<ScenarioState>,
    neighbour: Option<Neighbour>,
    schedule: FaultSchedule,
    rng: StdRng,
    next_fault: Option<Duration>,
    faults: u64,
}

/// The machines of the clients.
const MACHINE_A: usize = 0;
const MACHINE_B: usize = 1;
const MACHINE_OF_ADMINISTRATOR: usize = 2;

impl TeamScenario {
    /// Starts the clients.
    pub fn start(sim: &mut Sim<'_>, machines: &Arc<Machines>, seed: u64, neighbour: Option<Neighbour>) -> Self {
        machines.disks.iter().for_each(|disk| disk.resize(DISK_BYTES));
        let state = Rc::new(ScenarioState {
            machines: machines.clone(),
            seed,
            phase: Cell::default(),
            is_pause_due: Cell::default(),
            results: RefCell::default(),
            slowest_call: Cell::default(),
            space: RefCell::default(),
            counts: RefCell::default(),
        });
        let shared = state.clone();
        sim.client(client_ip(MACHINE_OF_ADMINISTRATOR), async move {
            shared.require("the administrator", administrator::run(&shared, neighbour)).await;
            Ok(())
        });
        let shared = state.clone();
        sim.client(client_ip(MACHINE_B), async move {
            shared.require("team B", run_team_b(&shared)).await;
            shared.phase.set(Phase::Done);
            Ok(())
        });
        let shared = state.clone();
        sim.host(client_ip(MACHINE_A), move || {
            let shared = shared.clone();
            async move {
                if neighbour.is_some() {
                    Box::pin(neighbour::run(&shared)).await;
                }
                Ok(())
            }
        });
        let clients = (0..=MACHINE_OF_ADMINISTRATOR).map(client_ip);
        let ips = (0..METAS).map(meta_ip).chain((0..STORES).map(store_ip)).chain(clients);
        let schedule = FaultSchedule::on_request(machines.clone(), seed, ips.collect());
        let rng = StdRng::seed_from_u64(!seed);
        TeamScenario { state, neighbour, schedule, rng, next_fault: None, faults: 0 }
    }

    /// Checks the space, and begins and ends the faults that are due.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        self.schedule.step(sim);
        self.state.space.borrow_mut().step(&self.state.machines, sim.elapsed());
        if self.state.is_pause_due.take() {
            self.schedule.inject(sim, LastingFault::Isolated(client_ip(MACHINE_B)), PAUSE);
        }
        if self.neighbour.is_none() || self.state.phase.get() != Phase::Working {
            return;
        }
        if self.next_fault.is_some_and(|due| sim.elapsed() < due) {
            return;
        }
        // A's machine pauses after B's has come back, so that each is silent while the other works.
        let is_pause = self.faults >= 2 && self.schedule.is_calm() && self.state.results.borrow().len() > CALLS / 4;
        let is_pause = is_pause && !self.state.counts.borrow().contains_key(&NeighbourEvent::Pause);
        let (event, fault, lasts) = match is_pause {
            true => (NeighbourEvent::Pause, LastingFault::Isolated(client_ip(MACHINE_A)), PAUSE),
            false => (NeighbourEvent::Kill, LastingFault::StoppedClient(MACHINE_A), DOWN),
        };
        if self.next_fault.is_some() {
            self.faults += 1;
            self.state.count(event);
            self.schedule.inject(sim, fault, lasts);
        }
        self.next_fault = Some(sim.elapsed() + lasts + Duration::from_millis(self.rng.random_range(FAULT_INTERVAL_MS)));
    }

    /// Prints B's results, and what the seed has exercised.
    pub fn print(&self) {
        let ScenarioState { machines, seed, results, slowest_call, counts, .. } = &*self.state;
        results.borrow().iter().for_each(|result| println!("result {result}"));
        let counts = counts.borrow();
        for event in REQUIRED_EVENTS.iter().filter(|event| self.neighbour.is_some() && !counts.contains_key(event)) {
            machines.violation(format!("team A has not met {event:?}"));
        }
        let (slowest, uncommitted) = (slowest_call.get(), self.state.space.borrow().uncommitted_bytes_max);
        println!("seed {seed} totals: {counts:?}, slowest call {slowest:.1?}, at most {uncommitted} uncommitted bytes");
    }
}

async fn run_team_b(state: &ScenarioState) -> Result<()> {
    state.reach(Phase::Working).await;
    let client = state.connect("b").await?;
    let mut work = TeamWork::new(client.clone(), "b", WIDE_QUOTA_BYTES, state.seed);
    for number in 0..CALLS {
        sleep(CALL_PAUSE).await;
        if number == CALLS / 4 {
            work.fill_queue().await?;
            state.is_pause_due.set(true);
            sleep(PAUSE + Duration::from_secs(1)).await;
            client.sync().await?;
        } else if number == CALLS / 4 * 3 {
            state.phase.set(Phase::Revoking);
        }
        let began = Instant::now();
        let (call, outcome) = Box::pin(work.next_call()).await;
        state.log(&format!("B: {call}: {outcome:?} in {:?}", began.elapsed()));
        if began.elapsed() > CALL_TIME_MAX {
            state.machines.violation(format!("B's call '{call}' has taken {:?}", began.elapsed()));
        }
        state.slowest_call.set(state.slowest_call.get().max(began.elapsed()));
        state.results.borrow_mut().push(format!("{call}: {:?}", outcome.map_err(|error| error.kind())));
    }
    client.sync().await?;
    let stored = work::describe_tree(&connect_as(state.machines.keyring("b"), TIMEOUT).await?, "/teams/b").await?;
    state.results.borrow_mut().extend(stored);
    Ok(())
}
