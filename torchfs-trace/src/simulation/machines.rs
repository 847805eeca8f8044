//! [`simulate_machines`]: where many machines get their bytes from, without and with a cache group.
//!
//! Each machine has a simulated cache. What it fetches goes to the real policies of owners. All machines are in the group
//! from the start, none fails, and they read at the same pace.

use super::shard_layout::ShardLayout;
use super::{AnnouncementPolicy, Simulation, SimulationSettings, Workload};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use std::time::Duration;
use torchfs_core::messages::size_text;
use torchfs_core::policy::group::{OwnedShards, OwnerCandidate, Purpose, ranked_owners};
use torchfs_core::policy::prefetch::AHEAD_PART;
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// Most machines of a simulation.
pub const MACHINES_MAX: usize = 1000;

/// The machines of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct MachineSettings {
    /// Their number.
    pub machines: usize,
    /// Whether each reads all of each epoch. Otherwise they divide it, like the ranks of one job.
    pub reads_same_data: bool,
    /// The part of each cache that belongs to the group, if there is one.
    pub group_bytes: u64,
}

/// One epoch of all machines together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct MachinesEpochReport {
    /// Bytes of the files that were opened.
    pub read_bytes: u64,
    /// With all of each cache for its own machine.
    pub without_group: BytesBySource,
    /// With a part of each cache for the group.
    pub with_group: BytesBySource,
}

/// Where bytes came from. What an owner fetches for a reader counts for the group and for storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct BytesBySource {
    /// Bytes that were read without a fetch.
    pub local_bytes: u64,
    /// Bytes of files that owners answered with.
    pub group_bytes: u64,
    /// Bytes that storage nodes sent, to readers and to owners.
    pub storage_bytes: u64,
}

/// One epoch of one machine. Files are indices into the dataset, in the order of their fetches.
#[derive(Debug)]
struct EpochFetches {
    read_bytes: u64,
    without_group: Vec<u32>,
    with_group: Vec<u32>,
}

/// Simulates the epochs of one reader on many machines, each with a cache of `settings`. Calls `machines_are_done` with
/// the number of further machines whose caches are simulated. It uses all CPUs.
/// Fails with `InvalidInput` for no machines or more than [`MACHINES_MAX`], a machine without files, more than 64 TiB
/// of files, or if the group gets none or all of a cache.
pub fn simulate_machines(
    workload: &Workload,
    settings: &SimulationSettings,
    machines: &MachineSettings,
    machines_are_done: impl Fn(u64) + Sync,
) -> Result<Vec<MachinesEpochReport>> {
    // Machines that read the same files fetch the same ones, so one stands for all.
    let (ranks, copies) = if machines.reads_same_data { (1, machines.machines as u64) } else { (machines.machines, 1) };
    check(workload, settings, machines, ranks)?;
    let layout = ShardLayout::of(workload.dataset())?;
    let fetches = in_parallel(ranks, |rank| {
        let fetches = fetches_of_rank(workload, settings, machines.group_bytes, rank, ranks);
        machines_are_done(copies);
        fetches
    })?;
    let files = workload.dataset().files();
    let mut owners = SimulatedOwners::new(&layout, machines);
    let mut reports = Vec::new();
    for epoch in 0..workload.epochs().len() {
        let of_ranks: Vec<&EpochFetches> = fetches.iter().map(|epochs| &epochs[epoch]).collect();
        let read_bytes = copies * of_ranks.iter().map(|rank| rank.read_bytes).sum::<u64>();
        let mut without_group = BytesBySource { local_bytes: read_bytes, ..BytesBySource::default() };
        let mut with_group = without_group;
        for &file in of_ranks.iter().flat_map(|rank| &rank.without_group) {
            let sent_bytes: u64 = layout.pieces(file).iter().map(|piece| u64::from(piece.sent_bytes)).sum();
            let fetched_bytes = copies * files[file as usize].bytes;
            without_group.local_bytes = without_group.local_bytes.saturating_sub(fetched_bytes);
            without_group.storage_bytes += copies * sent_bytes;
        }
        for turn in 0..of_ranks.iter().map(|rank| rank.with_group.len()).max().unwrap_or(0) {
            for &file in of_ranks.iter().filter_map(|rank| rank.with_group.get(turn)) {
                let file_bytes = files[file as usize].bytes;
                with_group.local_bytes = with_group.local_bytes.saturating_sub(copies * file_bytes);
                owners.read(file, copies, purpose(settings, file_bytes), &mut with_group);
            }
        }
        reports.push(MachinesEpochReport { read_bytes, without_group, with_group });
    }
    Ok(reports)
}

fn check(workload: &Workload, settings: &SimulationSettings, machines: &MachineSettings, ranks: usize) -> Result<()> {
    let files = workload.epochs().iter().map(|epoch| epoch.opened.len()).min().unwrap_or(0);
    let message = if !(1..=MACHINES_MAX).contains(&machines.machines) {
        format!("{} machines cannot be simulated, only 1 to {MACHINES_MAX}", machines.machines)
    } else if files < ranks {
        format!("{ranks} machines cannot divide {files} files: each needs at least one")
    } else if !(1..settings.cache_bytes).contains(&machines.group_bytes) {
        let (group, cache) = (size_text(machines.group_bytes), size_text(settings.cache_bytes));
        format!("the group's size is {group}, but is taken from a cache of {cache}: it must be above 0 and below that")
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::InvalidInput, message))
}

/// What a fetch tells its owner.
fn purpose(settings: &SimulationSettings, file_bytes: u64) -> Purpose {
    match settings.announce {
        AnnouncementPolicy::AtStart | AnnouncementPolicy::OneAhead => Purpose::Order(1),
        AnnouncementPolicy::Never if file_bytes > PACK_BYTES_MAX => Purpose::Stream,
        AnnouncementPolicy::Never => Purpose::Other,
    }
}

/// The results for the numbers below `count`, in their order.
fn in_parallel<T: Send>(count: usize, work: impl Fn(usize) -> Result<T> + Sync) -> Result<Vec<T>> {
    let per_thread = count.div_ceil(std::thread::available_parallelism().map_or(1, usize::from));
    let run = &|first: usize| (first..count.min(first + per_thread)).map(&work).collect::<Result<Vec<T>>>();
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..count).step_by(per_thread).map(|first| scope.spawn(move || run(first))).collect();
        let mut results = Vec::new();
        for thread in threads {
            results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(results)
    })
}

/// Simulates the cache of one machine: all of it, and what the group leaves of it.
fn fetches_of_rank(
    workload: &Workload,
    settings: &SimulationSettings,
    group_bytes: u64,
    rank: usize,
    ranks: usize,
) -> Result<Vec<EpochFetches>> {
    // An announcement takes time for each file of its dataset. So the machine knows only its own, unless it lists them.
    let files = if settings.prefetch.follows_listings() {
        (0..workload.dataset().files().len() as u32).collect()
    } else {
        workload.files_of_rank(rank, ranks)
    };
    let share = workload.of_rank_among(&files, rank, ranks)?;
    let fetched = |cache_bytes: u64| -> Result<Vec<Vec<u32>>> {
        let settings = SimulationSettings { cache_bytes, ..*settings };
        let mut simulation = Simulation::new(&share, &settings);
        let mut epochs = Vec::new();
        for epoch in 0..share.epochs().len() {
            simulation.fetched = Some(Vec::new());
            simulation.run_epoch(epoch)?;
            let keys = simulation.fetched.take().unwrap_or_default();
            let indices = keys.into_iter().filter_map(|key| share.dataset().index_of(key));
            epochs.push(indices.map(|index| files[index as usize]).collect());
        }
        Ok(epochs)
    };
    let (without_group, local_bytes) = (fetched(settings.cache_bytes)?, settings.cache_bytes - group_bytes);
    // The size of a cache does not matter once it can prefetch all files.
    let is_ample = local_bytes / AHEAD_PART >= share.dataset().bytes();
    let with_group = if is_ample { without_group.clone() } else { fetched(local_bytes)? };
    let epochs =
        share.epochs().iter().zip(without_group).zip(with_group).map(|((epoch, without_group), with_group)| {
            let read_bytes = epoch.opened.iter().map(|&file| share.dataset().files()[file as usize].bytes).sum();
            EpochFetches { read_bytes, without_group, with_group }
        });
    Ok(epochs.collect())
}

/// The cache nodes of a group, without disks.
struct SimulatedOwners<'a> {
    layout: &'a ShardLayout,
    /// For each shard the index of its owner.
    owners: Vec<usize>,
    rooms: Vec<OwnedShards<u32>>,
    /// It only orders the reads: no shard stays unread for so long that it expires.
    clock: Duration,
}

impl<'a> SimulatedOwners<'a> {
    fn new(layout: &'a ShardLayout, machines: &MachineSettings) -> Self {
        // Random numbers stand for the ids of nodes and the hashes of shards.
        let mut random = StdRng::seed_from_u64(0);
        let size_bytes = machines.group_bytes;
        let node = |joined: u64| OwnerCandidate { id: random.random(), size_bytes, joined };
        let nodes: Vec<OwnerCandidate> = (0..machines.machines as u64).map(node).collect();
        let owners = layout.shard_bytes().iter().map(|_| ranked_owners(random.random(), &nodes, 1)[0]).collect();
        let rooms = nodes.iter().map(|_| OwnedShards::new(size_bytes)).collect();
        SimulatedOwners { layout, owners, rooms, clock: Duration::ZERO }
    }

    /// Counts a file that so many readers fetch at the same time.
    fn read(&mut self, file: u32, readers: u64, purpose: Purpose, counts: &mut BytesBySource) {
        for piece in self.layout.pieces(file) {
            self.clock += Duration::from_nanos(1);
            let room = &mut self.rooms[self.owners[piece.shard as usize]];
            let shard_bytes = u64::from(self.layout.shard_bytes()[piece.shard as usize]);
            if room.touch(piece.shard, purpose, self.clock) {
                counts.group_bytes += readers * u64::from(piece.bytes);
            } else if room.admit(piece.shard, shard_bytes, purpose, self.clock).is_some() {
                counts.storage_bytes += shard_bytes;
                counts.group_bytes += readers * u64::from(piece.bytes);
            } else {
                counts.storage_bytes += readers * u64::from(piece.sent_bytes);
            }
        }
    }
}

#[cfg(test)]
#[path = "machines_test.rs"]
mod tests;
