//! [`WindowState`]: shuffles runs of neighbouring samples fully, and then the samples within windows of some runs. Each rank
//! reads a contiguous part of that, although the ranks take their places in turn. It equals the order of Python's mixes.
//!
//! Saved states refer to this order, so its constants and its arithmetic must not change.

use super::identity::DataSummary;
use super::invalid;
use super::permutation::KeyedPermutation;
use crate::error::Result;
use serde::{Deserialize, Serialize};

/// Longer runs save few requests, and fewer of them fit into a window.
const RUN_SIZE_MAX: u64 = 1 << 20;
const RUNS_MIN: u64 = 64;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WindowState {
    pub bytes: u64,
    /// So many consecutive places of a mix belong to one source, so that each rank has every n-th sample of it.
    pub ranks: u32,
    /// By the keys of the sources.
    sources: Vec<SourceWindows>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SourceWindows {
    run_samples: u32,
    window_runs: u32,
    /// What the source had given when each number of ranks began.
    ranks: Vec<(u64, u32)>,
}

impl WindowState {
    pub fn new(bytes: u64) -> WindowState {
        WindowState { bytes, ranks: 1, sources: Vec::new() }
    }

    /// Divides the samples after the first `taken` ones among the present ranks. A new source has the next key.
    pub fn divide(&mut self, key: u16, data: &DataSummary, taken: u64) -> Result<()> {
        if usize::from(key) >= self.sources.len() {
            self.sources.resize(usize::from(key) + 1, SourceWindows::new(self.bytes, data)?);
        }
        let history = &mut self.sources[usize::from(key)].ranks;
        history.retain(|&(since, _)| since < taken);
        if history.last().is_none_or(|&(_, ranks)| ranks != self.ranks) {
            history.push((taken, self.ranks));
        }
        Ok(())
    }

    pub fn is_damaged(&self) -> bool {
        let is_damaged = |source: &SourceWindows| {
            source.run_samples == 0
                || source.window_runs == 0
                || !source.ranks.is_sorted()
                || source.ranks.iter().any(|&(_, ranks)| ranks == 0)
        };
        self.ranks == 0 || self.sources.iter().any(is_damaged)
    }
}

impl SourceWindows {
    fn new(bytes: u64, data: &DataSummary) -> Result<SourceWindows> {
        let mean = data.mean_bytes.max(1);
        if let Some(obstacle) = data.window_obstacle {
            return Err(invalid(obstacle));
        }
        if bytes / RUNS_MIN < mean {
            return Err(invalid(format!(
                "a window of {bytes} bytes must hold at least {RUNS_MIN} samples of {mean} bytes"
            )));
        }
        let run_samples = (RUN_SIZE_MAX.min(bytes / RUNS_MIN) / mean).max(1);
        let window_runs = u32::try_from(bytes / (run_samples * mean)).unwrap_or(u32::MAX);
        Ok(SourceWindows { run_samples: run_samples as u32, window_runs, ranks: Vec::new() })
    }
}

/// The order of one pass over a source.
#[derive(Clone, Debug)]
pub(super) enum ShuffledPass {
    Full(KeyedPermutation),
    Windowed(Box<WindowedPass>),
}

/// The key of a source stands above these bits of its pass.
pub(super) const PASS_BITS: u32 = 48;

impl ShuffledPass {
    pub fn new(samples: u64, seed: u64, key: u16, pass: u64, windows: Option<&WindowState>) -> ShuffledPass {
        let number = u128::from(u64::from(key) << PASS_BITS | pass);
        let Some(windows) = windows.filter(|_| samples > 0) else {
            return ShuffledPass::Full(KeyedPermutation::new(samples, seed, number));
        };
        let source = &windows.sources[usize::from(key)];
        let run_samples = u64::from(source.run_samples);
        let run_count = samples.div_ceil(run_samples);
        let runs = KeyedPermutation::new(run_count, seed, number);
        let gap = run_count * run_samples - samples;
        ShuffledPass::Windowed(Box::new(WindowedPass {
            partition: RankPartition::new(samples, pass.saturating_mul(samples), &source.ranks),
            seed,
            number,
            runs,
            run_samples,
            window_slots: u64::from(source.window_runs).min(run_count) * run_samples,
            gap_start: (runs.place_of(run_count - 1) + 1) * run_samples - gap,
            gap,
            latest: None,
        }))
    }

    /// The sample at a place.
    pub fn at(&mut self, place: u64) -> u64 {
        match self {
            ShuffledPass::Full(permutation) => permutation.at(place),
            ShuffledPass::Windowed(windowed) => windowed.at(place),
        }
    }
}

/// The shuffled runs have equally many *slots*. The last run of the dataset may leave a gap in its slots.
#[derive(Clone, Debug)]
pub(super) struct WindowedPass {
    partition: RankPartition,
    seed: u64,
    number: u128,
    runs: KeyedPermutation,
    run_samples: u64,
    window_slots: u64,
    gap_start: u64,
    gap: u64,
    /// A window, and its shuffle.
    latest: Option<(u64, KeyedPermutation)>,
}

impl WindowedPass {
    fn at(&mut self, place: u64) -> u64 {
        let position = self.partition.position(place);
        let window = self.slot_of(position) / self.window_slots;
        let start = self.window_start(window);
        let len = self.window_start(window + 1) - start;

        self.latest.take_if(|(known, _)| *known != window);
        let new = || (window, KeyedPermutation::new(len, self.seed, self.number + (u128::from(window + 1) << 96)));
        let (_, shuffle) = *self.latest.get_or_insert_with(new);
        let slot = self.slot_of(start + shuffle.at(position - start));
        self.runs.at(slot / self.run_samples) * self.run_samples + slot % self.run_samples
    }

    fn slot_of(&self, position: u64) -> u64 {
        if position < self.gap_start { position } else { position + self.gap }
    }

    fn window_start(&self, window: u64) -> u64 {
        let slot = window * self.window_slots;
        let position = if slot < self.gap_start { slot } else { slot - self.gap };
        position.min(self.partition.len)
    }
}

/// Gives each rank a contiguous part of a pass. When the number of ranks changes, the unread ends of all parts are joined and
/// partitioned again.
#[derive(Clone, Debug)]
struct RankPartition {
    len: u64,
    /// The place from which each number of ranks applies. The first is 0.
    stages: Vec<(u64, u64)>,
}

impl RankPartition {
    /// The source had given `earlier` samples before this pass.
    fn new(len: u64, earlier: u64, history: &[(u64, u32)]) -> RankPartition {
        let mut stages = Vec::new();
        for &(taken, ranks) in history {
            let start = if stages.is_empty() { 0 } else { taken.saturating_sub(earlier) };
            stages.retain(|&(other, _)| other < start);
            stages.push((start, ranks.into()));
        }
        RankPartition { len, stages }
    }

    fn position(&self, place: u64) -> u64 {
        let stage = self.stages.partition_point(|&(start, _)| start <= place) - 1;
        let (mut end, ranks) = self.stages[stage];
        let mut position = before(self.len - end, ranks, (place - end) % ranks) + (place - end) / ranks;
        for &(start, ranks) in self.stages[..stage].iter().rev() {
            let read = |parts| before(end - start, ranks, parts);
            // A binary search for the first part whose unread end lies behind the position.
            let mut parts = 0..ranks;
            while !parts.is_empty() {
                let part = parts.start.midpoint(parts.end);
                if before(self.len - start, ranks, part) - read(part) <= position {
                    parts.start = part + 1;
                } else {
                    parts.end = part;
                }
            }
            position += read(parts.start);
            end = start;
        }
        position
    }
}

/// How many of the first places belong to the parts before this one.
fn before(places: u64, ranks: u64, part: u64) -> u64 {
    part * (places / ranks) + part.min(places % ranks)
}
