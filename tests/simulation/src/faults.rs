//! [`FaultSchedule`]: stops machines, cuts their power, disconnects them, fills and damages their disks.
//!
//! It never damages more shards of a stripe than its parity restores.

use crate::cluster::{METAS, Machines, STORES, all_ips, client_ip, meta_ip, store_ip};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use turmoil::Sim;

/// Time between two faults.
const INTERVAL_MS: std::ops::Range<u64> = 50..1_500;

/// How long most faults last, and how long some do. After the second, the kernel gives up connections.
const SHORT_MS: std::ops::Range<u64> = 50..3_000;
const LONG_MS: std::ops::Range<u64> = 3_000..20_000;

/// After this time without an answer, the kernel closes a connection.
const CONNECTION_LOST_AFTER: Duration = Duration::from_secs(15);

/// Maximum number of storage nodes that are stopped at the same time.
const STOPPED_STORES_MAX: usize = 2;

/// A fault that lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastingFault {
    StoppedMeta(usize),
    StoppedStore(usize),
    /// Only for a client that is a host of the simulation.
    StoppedClient(usize),
    /// Messages between two machines are delayed until the end of the fault.
    Disconnected(IpAddr, IpAddr),
    /// The same between one machine and all others.
    Isolated(IpAddr),
    FullDisk(usize),
}

/// Injects faults between the steps of a simulation.
#[derive(Debug)]
pub struct FaultSchedule {
    machines: Arc<Machines>,
    /// The machines that run.
    ips: Vec<IpAddr>,
    rng: StdRng,
    next: Duration,
    active: Vec<(LastingFault, Duration, Duration)>,
}

impl FaultSchedule {
    /// Creates the schedule. `seed` decides all faults.
    pub fn new(machines: Arc<Machines>, seed: u64) -> Self {
        let rng = StdRng::seed_from_u64(seed);
        FaultSchedule { machines, ips: all_ips(), rng, next: Duration::from_secs(1), active: Vec::new() }
    }

    /// Creates a schedule for a cluster of these machines. It has only the faults of [`FaultSchedule::inject`].
    pub fn on_request(machines: Arc<Machines>, seed: u64, ips: Vec<IpAddr>) -> Self {
        FaultSchedule { ips, next: Duration::MAX, ..FaultSchedule::new(machines, seed) }
    }

    /// Whether no fault lasts.
    pub fn is_calm(&self) -> bool {
        self.active.is_empty()
    }

    /// Ends the faults that are due, and begins the next one.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        let now = sim.elapsed();
        while let Some(at) = self.active.iter().position(|(_, _, end)| *end <= now) {
            let (fault, begin, _) = self.active.remove(at);
            self.end(sim, fault, now - begin);
        }
        if now >= self.next {
            self.next = now + Duration::from_millis(self.rng.random_range(INTERVAL_MS));
            self.begin(sim);
        }
    }

    /// Ends all faults.
    pub fn stop(&mut self, sim: &mut Sim<'_>) {
        for (fault, begin, _) in std::mem::take(&mut self.active) {
            self.end(sim, fault, sim.elapsed() - begin);
        }
    }

    fn begin(&mut self, sim: &mut Sim<'_>) {
        let fault = match self.rng.random_range(0..100) {
            0..15 => LastingFault::StoppedMeta(self.rng.random_range(0..METAS)),
            15..40 => LastingFault::StoppedStore(self.rng.random_range(0..STORES)),
            40..55 => {
                let [one, other] = self.two_machines();
                LastingFault::Disconnected(one, other)
            }
            55..65 => LastingFault::Isolated(self.two_machines()[0]),
            65..75 => LastingFault::FullDisk(self.rng.random_range(0..STORES)),
            75..85 => {
                let [one, other] = self.two_machines();
                return self.lose_messages(sim, one, other);
            }
            _ => return self.damage_shard(sim.elapsed()),
        };
        if self.allows(fault) {
            let range = if self.rng.random_ratio(1, 5) { LONG_MS } else { SHORT_MS };
            let duration = Duration::from_millis(self.rng.random_range(range));
            self.inject(sim, fault, duration);
        }
    }

    fn allows(&self, fault: LastingFault) -> bool {
        let stopped = |of: fn(&LastingFault) -> bool| self.active.iter().filter(|(fault, ..)| of(fault)).count();
        let is_allowed = match fault {
            LastingFault::StoppedMeta(_) => stopped(|fault| matches!(fault, LastingFault::StoppedMeta(_))) == 0,
            LastingFault::StoppedStore(_) => {
                stopped(|fault| matches!(fault, LastingFault::StoppedStore(_))) < STOPPED_STORES_MAX
            }
            _ => true,
        };
        is_allowed && self.active.iter().all(|(other, ..)| *other != fault)
    }

    /// Begins a fault, unless it lasts already or would stop too many nodes.
    pub fn inject(&mut self, sim: &mut Sim<'_>, fault: LastingFault, duration: Duration) {
        if !self.allows(fault) {
            return;
        }
        let end = sim.elapsed() + duration;
        self.machines.log(sim.elapsed(), &format!("{fault:?} until {end:?}"));
        self.active.push((fault, sim.elapsed(), end));
        match fault {
            LastingFault::StoppedMeta(node) => {
                self.machines.committed.save();
                sim.crash(meta_ip(node));
                self.machines.kvs[node].cut_power(&mut self.rng);
            }
            LastingFault::StoppedStore(node) => {
                sim.crash(store_ip(node));
                self.machines.disks[node].cut_power(&mut self.rng);
            }
            LastingFault::StoppedClient(client) => sim.crash(client_ip(client)),
            LastingFault::Disconnected(one, other) => sim.hold(one, other),
            LastingFault::Isolated(one) => self.others(one).for_each(|other| sim.hold(one, other)),
            LastingFault::FullDisk(node) => self.machines.disks[node].set_full(true),
        }
    }

    fn end(&mut self, sim: &mut Sim<'_>, fault: LastingFault, lasted: Duration) {
        self.machines.log(sim.elapsed(), &format!("end of {fault:?}"));
        match fault {
            LastingFault::StoppedMeta(node) => sim.bounce(meta_ip(node)),
            LastingFault::StoppedStore(node) => sim.bounce(store_ip(node)),
            LastingFault::StoppedClient(client) => sim.bounce(client_ip(client)),
            LastingFault::Disconnected(one, other) => self.reconnect(sim, one, other, lasted),
            LastingFault::Isolated(one) => self.others(one).for_each(|other| self.reconnect(sim, one, other, lasted)),
            LastingFault::FullDisk(node) => self.machines.disks[node].set_full(false),
        }
    }

    /// Delivers the delayed messages, unless the connections have ended.
    fn reconnect(&self, sim: &Sim<'_>, one: IpAddr, other: IpAddr, lasted: Duration) {
        if lasted >= CONNECTION_LOST_AFTER {
            self.lose_messages(sim, one, other);
        }
        sim.release(one, other);
    }

    /// Drops all messages between two machines and ends their connections.
    pub fn lose_messages(&self, sim: &Sim<'_>, one: IpAddr, other: IpAddr) {
        self.machines.log(sim.elapsed(), &format!("lost messages between {one} and {other}"));
        sim.partition(one, other);
        sim.repair(one, other);
        self.machines.connections.reset(one, other);
    }

    fn two_machines(&mut self) -> [IpAddr; 2] {
        let ips = &self.ips;
        let [one, step] = [self.rng.random_range(0..ips.len()), self.rng.random_range(1..ips.len())];
        [ips[one], ips[(one + step) % ips.len()]]
    }

    /// Damages a shard whose stripe can be restored without it.
    fn damage_shard(&mut self, now: Duration) {
        let stripes = self.machines.committed.stripes();
        let Some(stripe) = stripes.choose(&mut self.rng) else { return };
        let good = self.machines.good_shards(stripe);
        if good.len() <= self.machines.shards_needed(stripe) {
            return;
        }
        let Some((shard, disk)) = good.choose(&mut self.rng) else { return };
        self.machines.log(now, &format!("damaged shard {shard}"));
        self.machines.disks[*disk].damage(*shard);
    }

    fn others(&self, one: IpAddr) -> impl Iterator<Item = IpAddr> {
        self.ips.iter().copied().filter(move |other| *other != one)
    }
}
