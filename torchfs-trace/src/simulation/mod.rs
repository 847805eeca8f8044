//! What a cache would do, without a cluster: [`simulate`] replays opens against the
//! [`ResidencyEngine`] that a real cache uses.
//!
//! Time is counted in *ticks*. The reader works for one tick after each open, and a fetch takes a fixed number of
//! ticks.
//!
//! ```
//! use torchfs_trace::simulation::{SimulationSettings, Workload, simulate};
//!
//! # fn main() -> torchfs_core::Result<()> {
//! // Three epochs over 2,000 files, shuffled anew each time and announced; a quarter of them fits the cache.
//! let workload = Workload::shuffled(&[65_536; 2000], 3, 7)?;
//! let report = simulate(&workload, &SimulationSettings { cache_bytes: 500 * 65_536, ..SimulationSettings::default() })?;
//! assert!(report.epochs[2].hit_rate() > 0.99);
//! assert_eq!(report.epochs[2].optimum_bytes, 1500 * 65_536);
//! assert!(report.epochs[2].storage_bytes < report.epochs[2].optimum_bytes * 101 / 100);
//! # Ok(())
//! # }
//! ```

pub mod machines;
mod optimum;
mod shard_layout;
mod workload;

pub use workload::{Workload, WorkloadEpoch};

use serde::Serialize;
use std::collections::VecDeque;
use torchfs_core::policy::eviction::EvictionKind;
use torchfs_core::policy::prefetch::{AHEAD_PART, Prefetch};
use torchfs_core::policy::{DataFile, InsertCause, OrderName, PinSet, ResidencyEngine, Resident, Schedule};
use torchfs_core::{FileKey, Result};

/// When orders are announced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AnnouncementPolicy {
    /// Never.
    Never,
    /// At the start of each epoch.
    #[default]
    AtStart,
    /// At the start of the previous epoch.
    OneAhead,
}

/// The parameters of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct SimulationSettings {
    /// Size of the cache.
    pub cache_bytes: u64,
    /// The eviction policy.
    pub eviction: EvictionKind,
    /// The prefetch policy.
    pub prefetch: Prefetch,
    /// When orders are announced.
    pub announce: AnnouncementPolicy,
    /// Ticks that a fetch takes.
    pub fetch_ticks: u64,
    /// Maximum number of simultaneous prefetches. A fetch that a reader waits for comes on top.
    pub fetches_max: usize,
}

impl Default for SimulationSettings {
    fn default() -> Self {
        SimulationSettings {
            cache_bytes: u64::MAX,
            eviction: EvictionKind::Schedule,
            prefetch: Prefetch::Schedule,
            announce: AnnouncementPolicy::AtStart,
            fetch_ticks: 0,
            fetches_max: 16,
        }
    }
}

/// The results of one epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct EpochReport {
    /// Files opened: the sum of hits, misses and late ones.
    pub opens: u64,
    /// Files that were in the cache when they were opened.
    pub hits: u64,
    /// Files that had to be fetched.
    pub misses: u64,
    /// Files that were still being fetched when they were opened.
    pub late: u64,
    /// Files that were prefetched, but evicted before being opened.
    pub wasted: u64,
    /// Bytes fetched, for readers and ahead of them.
    pub storage_bytes: u64,
    /// Bytes that Belady's rule fetches with all opens known. For files of one size, nothing fetches less over all
    /// epochs.
    pub optimum_bytes: u64,
    /// Ticks that the reader waited.
    pub stall_ticks: u64,
}

impl EpochReport {
    /// The fraction of opens that were hits.
    pub fn hit_rate(&self) -> f64 {
        self.hits as f64 / self.opens.max(1) as f64
    }

    fn add(&mut self, other: &EpochReport) {
        self.opens += other.opens;
        self.hits += other.hits;
        self.misses += other.misses;
        self.late += other.late;
        self.wasted += other.wasted;
        self.storage_bytes = self.storage_bytes.saturating_add(other.storage_bytes);
        self.optimum_bytes = self.optimum_bytes.saturating_add(other.optimum_bytes);
        self.stall_ticks += other.stall_ticks;
    }
}

/// The results of all epochs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SimulationReport {
    /// The results of each epoch.
    pub epochs: Vec<EpochReport>,
}

impl SimulationReport {
    /// Sums the epochs from `first` on. From 1 on, these are the epochs that began with a filled cache.
    pub fn total_from(&self, first: usize) -> EpochReport {
        let mut total = EpochReport::default();
        self.epochs.iter().skip(first).for_each(|epoch| total.add(epoch));
        total
    }
}

/// Simulates a workload.
pub fn simulate(workload: &Workload, settings: &SimulationSettings) -> Result<SimulationReport> {
    simulate_watched(workload, settings, |_| {})
}

/// Simulates a workload, and calls `epoch_is_over` with the index of each finished epoch. With millions of files, an
/// epoch takes seconds.
pub fn simulate_watched(
    workload: &Workload,
    settings: &SimulationSettings,
    mut epoch_is_over: impl FnMut(usize),
) -> Result<SimulationReport> {
    let mut simulation = Simulation::new(workload, settings);
    for epoch in 0..workload.epochs().len() {
        simulation.run_epoch(epoch)?;
        epoch_is_over(epoch);
    }
    let mut epochs = simulation.reports;
    let optimum = optimum::optimum(workload, settings.cache_bytes);
    epochs.iter_mut().zip(optimum).for_each(|(epoch, bytes)| epoch.optimum_bytes = bytes);
    Ok(SimulationReport { epochs })
}

/// A cache without a disk.
struct Simulation<'a> {
    workload: &'a Workload,
    settings: &'a SimulationSettings,
    /// For each file the time at which it arrives.
    cache: ResidencyEngine<u64>,
    clock: u64,
    /// Prefetched files that have not arrived, by their time of arrival.
    fetches: VecDeque<(u64, FileKey)>,
    reports: Vec<EpochReport>,
    /// The files that were fetched, if they are recorded.
    fetched: Option<Vec<FileKey>>,
}

impl<'a> Simulation<'a> {
    fn new(workload: &'a Workload, settings: &'a SimulationSettings) -> Self {
        let eviction = settings.eviction.policy();
        let mut cache = ResidencyEngine::new(settings.cache_bytes, eviction, settings.prefetch, PinSet::default());
        cache.listed(0, workload.dataset().files());
        Simulation { workload, settings, cache, clock: 0, fetches: VecDeque::new(), reports: Vec::new(), fetched: None }
    }

    fn run_epoch(&mut self, epoch: usize) -> Result<()> {
        self.reports.push(EpochReport::default());
        match self.settings.announce {
            AnnouncementPolicy::Never => {}
            AnnouncementPolicy::AtStart => self.announce(epoch)?,
            AnnouncementPolicy::OneAhead if epoch == 0 => (0..=1).try_for_each(|epoch| self.announce(epoch))?,
            AnnouncementPolicy::OneAhead => self.announce(epoch + 1)?,
        }
        self.fetch_ahead();
        let workload = self.workload;
        for &file in &workload.epochs()[epoch].opened {
            self.open(workload.dataset().files()[file as usize]);
            self.fetch_ahead();
            self.wait_until(self.clock + 1);
        }
        Ok(())
    }

    fn announce(&mut self, epoch: usize) -> Result<()> {
        let workload = self.workload;
        if let Some(order) = workload.epochs().get(epoch) {
            let schedule = |order: &[u32]| Schedule::new(epoch as u64, workload.dataset().clone(), order.to_vec());
            if workload.readers().is_empty() {
                self.cache.announce(schedule(&order.announced)?)?;
            }
            for (reader, orders) in workload.readers().iter().enumerate() {
                self.cache.announce_named(&OrderName::new(&reader.to_string())?, schedule(&orders[epoch])?)?;
            }
            let keys: Vec<FileKey> = self.cache.keys().collect();
            self.cache.replan(keys);
        }
        Ok(())
    }

    fn open(&mut self, file: DataFile) {
        self.report().opens += 1;
        let arrives = self.cache.get(file.key).map(|resident| resident.content);
        if arrives.is_some() {
            self.cache.used(file.key);
        }
        match arrives {
            Some(arrives) if arrives <= self.clock => self.report().hits += 1,
            Some(arrives) => {
                self.report().late += 1;
                self.stall_until(arrives);
            }
            None => self.miss(file),
        }
        let keys = self.cache.opened(file).keys(self.cache.keys());
        self.cache.replan(keys);
    }

    /// Fetches a file while its reader waits, and keeps it if it fits.
    fn miss(&mut self, file: DataFile) {
        self.report().misses += 1;
        self.count_fetched(file);
        let arrives = self.clock + self.settings.fetch_ticks;
        if (1..=self.settings.cache_bytes).contains(&file.bytes) {
            self.cache.insert(file, InsertCause::Read, arrives);
            self.cache.hold(file.key);
            let evicted = self.cache.reserve(file.key, file.bytes);
            self.count_wasted(evicted.unwrap_or_default());
        }
        self.stall_until(arrives);
        self.cache.release(file.key);
        self.cache.remove_empty(file.key);
    }

    fn count_wasted(&mut self, evicted: Vec<Resident<u64>>) {
        self.report().wasted += evicted.iter().filter(|resident| resident.is_unread()).count() as u64;
    }

    fn count_fetched(&mut self, file: DataFile) {
        let report = self.report();
        report.storage_bytes = report.storage_bytes.saturating_add(file.bytes);
        if let Some(fetched) = &mut self.fetched {
            fetched.push(file.key);
        }
    }

    fn stall_until(&mut self, time: u64) {
        self.report().stall_ticks += time - self.clock;
        self.wait_until(time);
    }

    /// Advances the time: fetches arrive, and others begin.
    fn wait_until(&mut self, time: u64) {
        while let Some(&(arrives, key)) = self.fetches.front()
            && arrives <= time
        {
            self.clock = self.clock.max(arrives);
            self.fetches.pop_front();
            self.cache.release(key);
            self.fetch_ahead();
        }
        self.clock = time;
    }

    fn fetch_ahead(&mut self) {
        while self.fetches.len() < self.settings.fetches_max {
            let arrives = self.clock + self.settings.fetch_ticks;
            let fetch = self.cache.next_fetch(self.settings.cache_bytes / AHEAD_PART, |_| arrives);
            let Some(fetch) = fetch else { return };
            self.count_wasted(fetch.evicted);
            self.count_fetched(fetch.file);
            if arrives > self.clock {
                self.cache.hold(fetch.file.key);
                self.fetches.push_back((arrives, fetch.file.key));
            }
        }
    }

    fn report(&mut self) -> &mut EpochReport {
        if self.reports.is_empty() {
            self.reports.push(EpochReport::default());
        }
        let last = self.reports.len() - 1;
        &mut self.reports[last]
    }
}

#[cfg(test)]
#[path = "simulation_test.rs"]
mod tests;
