//! [`FaultPlan`]: the faults of one seed. One main fault meets a queue, and a few short ones come at any time.

use super::ledger::SharedLedger;
use crate::cluster::{METAS, client_ip, meta_ip};
use crate::faults::{FaultSchedule, LastingFault};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::ops::Range;
use std::time::Duration;
use turmoil::Sim;

/// When faults are due, after the cluster is prepared.
const BEGIN_MS: Range<u64> = 500..3_500;

/// The main fault waits at most this long for a queued change.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(2);

/// How long most faults last. Several of them together are too short for a revocation.
const SHORT_MS: Range<u64> = 100..2_500;

/// How long all disks are full.
const FULL_MS: Range<u64> = 1_500..4_000;

/// How long a client is cut off: mostly longer than the leader waits for it, sometimes until its connections end.
const SILENCE_MS: Range<u64> = 9_500..15_500;

/// Maximum number of short faults.
const SHORT_FAULTS_MAX: usize = 3;

/// A fault that may cost a client its queue.
#[derive(Clone, Copy, Debug)]
enum MainFault {
    Crash,
    Silence,
    FullDisks,
}

/// Injects faults between the steps of the scenario. Its times count from the preparation of the cluster.
#[derive(Debug)]
pub struct FaultPlan {
    schedule: FaultSchedule,
    rng: StdRng,
    holders: usize,
    stores: usize,
    prepared: Option<Duration>,
    main: Option<(Duration, MainFault)>,
    short: Vec<Duration>,
}

impl FaultPlan {
    /// Creates the plan for a cluster with so many clients with write-back, and storage nodes.
    pub fn new(schedule: FaultSchedule, seed: u64, holders: usize, stores: usize) -> Self {
        let mut rng = StdRng::seed_from_u64(!seed);
        let kinds = [Some(MainFault::FullDisks), Some(MainFault::Crash), None, Some(MainFault::Silence)];
        let main = kinds[seed as usize % kinds.len()].map(|fault| (random_time(&mut rng, BEGIN_MS), fault));
        let count = rng.random_range(usize::from(main.is_none())..=SHORT_FAULTS_MAX);
        let short = (0..count).map(|_| random_time(&mut rng, BEGIN_MS)).collect();
        FaultPlan { schedule, rng, holders, stores, prepared: None, main, short }
    }

    /// Begins and ends the faults that are due.
    pub fn step(&mut self, sim: &mut Sim<'_>, ledger: &SharedLedger) {
        if !ledger.lock().is_prepared {
            return;
        }
        let now = sim.elapsed() - *self.prepared.get_or_insert(sim.elapsed());
        self.schedule.step(sim);
        if let Some(at) = self.short.iter().position(|due| *due <= now) {
            self.short.remove(at);
            self.begin_short(sim, ledger);
        }
        if let Some((due, fault)) = self.main.filter(|(due, _)| *due <= now) {
            let holder = ledger.lock().clients.iter().position(|client| client.stats.queued_changes > 0);
            if holder.is_some() || now >= due + QUEUE_WAIT_MAX {
                self.main = None;
                self.begin_main(sim, ledger, fault, holder.unwrap_or(0));
            }
        }
        ledger.lock().are_faults_over = self.main.is_none() && self.short.is_empty() && self.schedule.is_calm();
    }

    fn begin_main(&mut self, sim: &mut Sim<'_>, ledger: &SharedLedger, fault: MainFault, client: usize) {
        match fault {
            MainFault::Crash => {
                ledger.lock().clients[client].has_crashed = true;
                self.schedule.inject(sim, LastingFault::StoppedClient(client), random_time(&mut self.rng, SHORT_MS));
            }
            MainFault::Silence => {
                ledger.lock().clients[client].was_silent = true;
                let fault = LastingFault::Isolated(client_ip(client));
                self.schedule.inject(sim, fault, random_time(&mut self.rng, SILENCE_MS));
            }
            MainFault::FullDisks => {
                ledger.lock().was_full = true;
                let duration = random_time(&mut self.rng, FULL_MS);
                (0..self.stores).for_each(|node| self.schedule.inject(sim, LastingFault::FullDisk(node), duration));
            }
        }
    }

    fn begin_short(&mut self, sim: &mut Sim<'_>, ledger: &SharedLedger) {
        let (meta, store) = (self.rng.random_range(0..METAS), self.rng.random_range(0..self.stores));
        let client = client_ip(self.rng.random_range(0..self.holders));
        let fault = match self.rng.random_range(0..100) {
            0..30 => LastingFault::StoppedMeta(meta),
            30..45 => LastingFault::Isolated(meta_ip(meta)),
            45..55 => LastingFault::StoppedStore(store),
            55..65 => LastingFault::Isolated(client),
            65..75 => LastingFault::Disconnected(client, meta_ip(meta)),
            75..80 => {
                ledger.lock().was_full = true;
                LastingFault::FullDisk(store)
            }
            _ => return (0..METAS).for_each(|meta| self.schedule.lose_messages(sim, client, meta_ip(meta))),
        };
        self.schedule.inject(sim, fault, random_time(&mut self.rng, SHORT_MS));
    }
}

fn random_time(rng: &mut StdRng, range_ms: Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range_ms))
}
