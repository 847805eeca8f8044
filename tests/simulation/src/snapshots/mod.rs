//! [`SnapshotScenario`]: snapshots are made and removed while clients write, compaction runs and leaders crash.
//!
//! Other clients race for a quota meanwhile. `rounds.rs` lists the invariants. All clients share one machine.

mod model;
mod quota;
mod rounds;
mod writers;

use crate::cluster::{METAS, Machines, client_ip, connect_with_retry_timeout, meta_ip, store_ip};
use crate::faults::{FaultSchedule, LastingFault};
use crate::lost_disks;
use model::SourceModel;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::{Client, InodeId};
use torchfs_protocol::meta::SnapshotState;
use turmoil::Sim;

/// Number of storage nodes: one for each shard, and one that is lost.
pub const STORES: usize = 5;

/// By then everything must have ended.
const DEADLINE: Duration = Duration::from_secs(600);

/// Longer than the scenario, so that no call fails for an election.
const TIMEOUT: Duration = Duration::from_secs(900);

/// How long a leader is stopped or cut off. It may return before an election, or after the next build.
const FAULT_MS: Range<u64> = 200..2_500;

/// When the leader fails.
#[derive(Clone, Copy, Debug)]
enum CrashPoint {
    /// A build has copied at least so many files.
    Build { files: u64 },
    /// A removal has lasted for so many steps of the simulation.
    Removal { steps: u32 },
}

/// What a seed counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum CountedEvent {
    /// The leader has crashed, and left a partial tree.
    CrashInCopy,
    CrashBeforeCopy,
    CrashInRemoval,
    IsolatedLeader,
    /// A snapshot has begun while changes were queued for write-back.
    SnapshotOfQueue,
    /// A snapshot lacks changes that began before its command ended.
    SnapshotAmidChanges,
    Compaction,
    QuotaRefusal,
}

/// Each seed continues until it has seen all of these.
const REQUIRED_EVENTS: [CountedEvent; 6] = [
    CountedEvent::CrashInCopy,
    CountedEvent::CrashInRemoval,
    CountedEvent::SnapshotOfQueue,
    CountedEvent::SnapshotAmidChanges,
    CountedEvent::Compaction,
    CountedEvent::QuotaRefusal,
];

/// What the clients and the faults share.
#[derive(Debug)]
struct ScenarioState {
    machines: Arc<Machines>,
    seed: u64,
    model: RefCell<SourceModel>,
    crash_point: Cell<Option<CrashPoint>>,
    /// The directory with a quota, while clients race for it.
    limited: Cell<Option<InodeId>>,
    are_rounds_over: Cell<bool>,
    counts: RefCell<BTreeMap<CountedEvent, u64>>,
    /// What the client that makes the snapshots does.
    activity: RefCell<String>,
}

impl ScenarioState {
    fn count(&self, event: CountedEvent) {
        *self.counts.borrow_mut().entry(event).or_default() += 1;
    }

    fn missing_events(&self) -> Vec<CountedEvent> {
        REQUIRED_EVENTS.into_iter().filter(|event| !self.counts.borrow().contains_key(event)).collect()
    }

    fn log(&self, event: &str) {
        self.machines.log(turmoil::sim_elapsed().unwrap_or_default(), event);
    }

    fn begin(&self, activity: String) {
        self.log(&activity);
        *self.activity.borrow_mut() = activity;
    }

    /// The random numbers of one task.
    fn rng(&self, task: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed.wrapping_mul(1000) + task)
    }

    fn check_metadata(&self) {
        for rule in self.machines.committed.inconsistencies() {
            self.machines.violation(format!("the metadata is inconsistent: {rule}"));
        }
    }
}

async fn connect_client() -> Client {
    Box::pin(connect_with_retry_timeout(TIMEOUT)).await
}

/// The part of the scenario that runs between the steps of the simulation.
#[derive(Debug)]
pub struct SnapshotScenario {
    state: Rc<ScenarioState>,
    schedule: FaultSchedule,
    rng: StdRng,
}

impl SnapshotScenario {
    /// Starts the clients.
    pub fn start(sim: &mut Sim<'_>, machines: &Arc<Machines>, seed: u64) -> Self {
        let state = Rc::new(ScenarioState {
            machines: machines.clone(),
            seed,
            model: RefCell::new(SourceModel::initial()),
            crash_point: Cell::default(),
            limited: Cell::default(),
            are_rounds_over: Cell::default(),
            counts: RefCell::default(),
            activity: RefCell::default(),
        });
        let shared = state.clone();
        sim.client(client_ip(0), async move {
            let failure = match timeout(DEADLINE, Box::pin(rounds::run(&shared))).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) => format!("{:?}: {error}", error.kind()),
                Err(_) => "the deadline has passed".to_owned(),
            };
            shared.machines.violation(format!("while the client {}: {failure}", shared.activity.borrow()));
            Ok(())
        });
        let ips = (0..METAS).map(meta_ip).chain((0..STORES).map(store_ip)).chain([client_ip(0)]);
        let schedule = FaultSchedule::on_request(machines.clone(), seed, ips.collect());
        SnapshotScenario { state, schedule, rng: StdRng::seed_from_u64(!seed) }
    }

    /// Checks the quota, and begins and ends the faults that are due.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        self.schedule.step(sim);
        lost_disks::step(&self.state.machines, sim);
        quota::check(&self.state);
        if self.schedule.is_calm()
            && let Some(crash) = self.reached_crash_point()
            && let Some(leader) = self.state.machines.leader()
        {
            // A leader that is cut off continues with its build, while the next one starts again.
            let (fault, event) = match self.rng.random_ratio(1, 4) {
                true => (LastingFault::Isolated(meta_ip(leader)), CountedEvent::IsolatedLeader),
                false => (LastingFault::StoppedMeta(leader), crash),
            };
            self.state.crash_point.set(None);
            self.state.count(event);
            self.state.check_metadata();
            self.schedule.inject(sim, fault, Duration::from_millis(self.rng.random_range(FAULT_MS)));
        }
    }

    /// What a crash counts as, if the committed state has reached the crash point.
    fn reached_crash_point(&self) -> Option<CountedEvent> {
        let point = self.state.crash_point.get()?;
        let snapshots = self.state.machines.committed.snapshots();
        let find = |state: SnapshotState| snapshots.iter().find(|snapshot| snapshot.state == state);
        match point {
            CrashPoint::Build { files } => {
                let copied = find(SnapshotState::Building)?.files;
                let event = if copied > 0 { CountedEvent::CrashInCopy } else { CountedEvent::CrashBeforeCopy };
                (copied >= files).then_some(event)
            }
            CrashPoint::Removal { steps } => {
                find(SnapshotState::Removing)?;
                self.state.crash_point.set(Some(CrashPoint::Removal { steps: steps.saturating_sub(1) }));
                (steps == 0).then_some(CountedEvent::CrashInRemoval)
            }
        }
    }

    /// What the seed has exercised, as words of the form `name=count`.
    pub fn totals(&self) -> String {
        let counts = self.state.counts.borrow();
        counts.iter().map(|(event, count)| format!("{event:?}={count}")).collect::<Vec<_>>().join(" ")
    }
}
