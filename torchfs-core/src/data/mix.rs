//! [`MixState`]: an endless order that takes from several sources by weight. It equals that of the Python package.
//!
//! The sources are the leaves of a binary tree. Each fork divides its places by stratified sampling: the lighter branch gets
//! one random place of each stratum. So any place and the counts before it are computed, and no rank keeps meeting one source.
//! Saved states refer to this order, so its constants and its arithmetic must not change.

use super::invalid;
use super::permutation::hashed;
use super::windows::{PASS_BITS, ShuffledPass, WindowState};
use crate::error::Result;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

/// Weights become whole numbers with about this sum.
const SHARES: u32 = 1 << 30;

/// The order repeats after so many places.
const PLACE_BITS: u32 = PASS_BITS;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SavedMix", into = "SavedMix")]
pub(super) struct MixState {
    /// The epoch and the consumed samples since which these weights apply.
    since: (u64, usize),
    sources: Vec<MixSource>,
    /// The sources that a resume has left out. They keep their positions, in case they return.
    absent: Vec<MixSource>,
}

/// It has the fields of release 0.5, because formats such as bincode cannot load a state that lacks one.
#[derive(Serialize, Deserialize)]
#[serde(rename = "MixState")]
struct SavedMix {
    since: (u64, usize),
    sources: Vec<MixSource>,
}

/// Marks an absent source.
const ABSENT_SHARE: u32 = u32::MAX;

impl From<MixState> for SavedMix {
    fn from(MixState { since, sources, absent }: MixState) -> Self {
        SavedMix { since, sources: [sources, absent].concat() }
    }
}

impl From<SavedMix> for MixState {
    fn from(SavedMix { since, sources }: SavedMix) -> Self {
        let (absent, sources) = sources.into_iter().partition(|source| source.share == ABSENT_SHARE);
        MixState { since, sources, absent }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MixSource {
    id: String,
    samples: usize,
    /// It gives sources of one length different shuffles, and stays when others are added.
    key: u16,
    share: u32,
    /// What it had given before.
    taken: u64,
}

impl MixState {
    /// `sources` has the identity and the length of each.
    pub fn new(sources: &[(String, usize)], weights: &[f64]) -> Result<MixState> {
        if weights.len() != sources.len() || sources.len() > 1 << 15 {
            let (weights, sources) = (weights.len(), sources.len());
            return Err(invalid(format!(
                "{weights} weights for {sources} sources: each of up to 32768 in `concat` needs one"
            )));
        }
        for (number, (weight, (_, samples))) in weights.iter().zip(sources).enumerate() {
            if !(0.0..f64::INFINITY).contains(weight) {
                return Err(invalid(format!("weight {number} is {weight}, and must be a number of 0 or more")));
            } else if *weight > 0.0 && *samples == 0 {
                return Err(invalid(format!("source {number} has no samples, so its weight must be 0")));
            }
        }
        let largest = weights.iter().copied().fold(0.0, f64::max);
        if largest == 0.0 {
            return Err(invalid("all weights are 0"));
        }
        let sum: f64 = weights.iter().map(|weight| weight / largest).sum();
        let source = |(key, ((id, samples), &weight)): (u16, (&(String, usize), &f64))| {
            let share = ((weight / largest / sum * f64::from(SHARES) + 0.5) as u32).max((weight > 0.0).into());
            MixSource { id: id.clone(), samples: *samples, key, share, taken: 0 }
        };
        let sources = (0..).zip(sources.iter().zip(weights)).map(source).collect();
        Ok(MixState { since: (0, 0), sources, absent: Vec::new() })
    }

    /// The place of a sample of an epoch.
    pub fn place(&self, epoch: u64, consumed: usize, epoch_samples: usize) -> u64 {
        let of_epochs = epoch.wrapping_sub(self.since.0).wrapping_mul(epoch_samples as u64);
        of_epochs.wrapping_add(consumed as u64).wrapping_sub(self.since.1 as u64) % (1 << PLACE_BITS)
    }

    /// Moves the first sample with these weights to the beginning of the next epoch.
    pub fn postpone(&mut self, epoch_samples: usize) {
        self.since.1 = epoch_samples;
    }

    /// Takes each source that `present` lacks for the first new one there that has its length, and that `is_same`. That
    /// gets the position and the id of the source, and the position of the new one.
    pub fn rename_sources(&mut self, present: &MixState, is_same: impl Fn(usize, &str, usize) -> bool) {
        let ids = |mix: &MixState| BTreeSet::from_iter(mix.sources.iter().map(|source| source.id.clone()));
        let (saved_ids, present_ids) = (ids(self), ids(present));
        let mut added =
            Vec::from_iter(present.sources.iter().enumerate().filter(|(_, new)| !saved_ids.contains(&new.id)));
        for (position, old) in self.sources.iter_mut().enumerate().filter(|(_, old)| !present_ids.contains(&old.id)) {
            let fits = |&(at, new): &(usize, &MixSource)| old.samples == new.samples && is_same(position, &old.id, at);
            if let Some(found) = added.iter().position(fits) {
                old.id.clone_from(&added.remove(found).1.id);
            }
        }
    }

    pub fn replace_id(&mut self, old: &str, new: &str) {
        for source in self.sources.iter_mut().chain(&mut self.absent).filter(|source| source.id == old) {
            source.id = new.to_owned();
        }
    }

    /// The key of each source, and what it had given before these weights.
    pub fn positions(&self) -> Vec<(u16, u64)> {
        self.sources.iter().map(|source| (source.key, source.taken)).collect()
    }

    pub fn has_weights_of(&self, other: &MixState) -> bool {
        let facts = |it: &MixSource| (it.id.clone(), it.samples, it.share);
        self.sources.iter().map(facts).eq(other.sources.iter().map(facts))
    }

    /// These weights, where each source continues behind what it has given in `order` before a place.
    pub fn continuing(&self, order: &MixOrder, place: u64, since: (u64, usize)) -> Result<MixState, String> {
        let saved = &order.state;
        if !(1..2 * u64::from(SHARES)).contains(&order.shares[saved.sources.len()]) {
            return Err("its weights are damaged".to_owned());
        }
        let mut earlier = saved.sources.clone();
        for (source, count) in earlier.iter_mut().zip(order.given(place)) {
            source.taken = source.taken.wrapping_add(count);
        }

        let mut absent = saved.absent.clone();
        let mut keys = (0..=u16::MAX).filter(|key| saved.sources.iter().chain(&saved.absent).all(|it| it.key != *key));
        let mut sources = self.sources.clone();
        let mut added = None;
        for (number, source) in sources.iter_mut().enumerate() {
            if let Some(found) = take_source(&mut earlier, &source.id).or_else(|| take_source(&mut absent, &source.id))
            {
                source.key = found.key;
                source.taken = found.taken;
            } else {
                source.key = keys.next().unwrap_or(0);
                source.taken = 0;
                added = Some(number);
            }
        }
        match (earlier.first(), added) {
            (Some(lost), Some(number)) => Err(format!(
                "source {number} is new and a saved source with {} samples is absent, so data or a snapshot may have \
                 changed; to replace a source, keep the old one with the weight 0",
                lost.samples
            )),
            _ => {
                absent.extend(earlier.into_iter().map(|source| MixSource { share: ABSENT_SHARE, ..source }));
                Ok(MixState { since, sources, absent })
            }
        }
    }
}

fn take_source(sources: &mut Vec<MixSource>, id: &str) -> Option<MixSource> {
    let position = sources.iter().position(|source| source.id == id)?;
    Some(sources.remove(position))
}

/// Computes the samples of a mix.
pub(super) struct MixOrder {
    pub state: MixState,
    seed: u64,
    windows: Option<WindowState>,
    /// The sums of the shares, and of the samples, before each source and behind the last one.
    shares: Vec<u64>,
    starts: Vec<usize>,
    /// The latest pass of each source.
    shuffles: Vec<Option<(u64, ShuffledPass)>>,
}

impl MixOrder {
    pub fn new(state: MixState, seed: u64, windows: Option<WindowState>) -> MixOrder {
        let (mut shares, mut starts) = (vec![0], vec![0usize]);
        for (number, source) in state.sources.iter().enumerate() {
            shares.push(shares[number] + u64::from(source.share));
            starts.push(starts[number].saturating_add(source.samples));
        }
        MixOrder { shuffles: vec![None; state.sources.len()], state, seed, windows, shares, starts }
    }

    /// The consecutive places that go to one source. The forks divide such rounds.
    fn round(&self) -> u64 {
        self.windows.as_ref().map_or(1, |windows| windows.ranks.into())
    }

    /// What each source gets of the first places.
    fn given(&self, places: u64) -> Vec<u64> {
        let round = self.round();
        let [done, begun] = [0, 1].map(|further| self.counts(0..self.state.sources.len(), places / round + further));
        done.into_iter().zip(begun).map(|(done, begun)| done * round + (begun - done) * (places % round)).collect()
    }

    /// How many places before this one the first half of some sources gets, and whether it gets this one.
    fn fork(&self, Range { start, end }: Range<usize>, place: u64) -> (u64, bool) {
        let middle = start.midpoint(end);
        let (first, all) = (self.shares[middle] - self.shares[start], self.shares[end] - self.shares[start]);
        let light = first.min(all - first);
        let (count, is_light) = if light == 0 {
            (0, false)
        } else {
            let stratum = (u128::from(place) * u128::from(light) / u128::from(all)) as u64;
            let [from, to] =
                [stratum, stratum + 1].map(|it| (u128::from(it) * u128::from(all)).div_ceil(light.into()) as u64);
            let key = hashed((self.seed ^ hashed(middle as u64)) & 0xFFFF_FFFF);
            let chosen = from + hashed((stratum ^ key) & 0xFFFF_FFFF) % (to - from);
            (stratum + u64::from(chosen < place), chosen == place)
        };
        if light == first { (count, is_light) } else { (place - count, !is_light) }
    }

    /// What each of some sources gets of their first places.
    fn counts(&self, sources: Range<usize>, places: u64) -> Vec<u64> {
        if sources.len() == 1 {
            return vec![places];
        }
        let (middle, (first, _)) = (sources.start.midpoint(sources.end), self.fork(sources.clone(), places));
        [self.counts(sources.start..middle, first), self.counts(middle..sources.end, places - first)].concat()
    }

    /// The source of a place, its pass over that source, and its place in that pass.
    fn locate(&self, mut place: u64) -> (usize, u64, u64) {
        let in_round = place % self.round();
        place /= self.round();
        let mut sources = 0..self.state.sources.len();
        while sources.len() > 1 {
            let middle = sources.start.midpoint(sources.end);
            match self.fork(sources.clone(), place) {
                (first, true) => (sources.end, place) = (middle, first),
                (first, false) => (sources.start, place) = (middle, place - first),
            }
        }
        let MixSource { samples, taken, .. } = self.state.sources[sources.start];
        let given = taken.wrapping_add(place * self.round() + in_round) % (1 << PLACE_BITS);
        (sources.start, given / samples as u64, given % samples as u64)
    }

    /// The index at a place, if each source keeps its order.
    pub fn sequential(&self, place: u64) -> usize {
        let (source, _, at) = self.locate(place);
        self.starts[source] + at as usize
    }

    /// The index at a place, if each pass over a source is another shuffle.
    pub fn shuffled(&mut self, place: u64) -> usize {
        let (source, pass, at) = self.locate(place);
        let MixSource { samples, key, .. } = self.state.sources[source];
        self.shuffles[source].take_if(|(known, _)| *known != pass);
        let new = || (pass, ShuffledPass::new(samples as u64, self.seed, key, pass, self.windows.as_ref()));
        self.starts[source] + self.shuffles[source].get_or_insert_with(new).1.at(at) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Deserialize)]
    struct Vector {
        lengths: Vec<usize>,
        weights: Vec<f64>,
        seed: u64,
        place: u64,
        counts: Vec<u64>,
        indices: Vec<usize>,
    }

    #[test]
    fn it_gives_the_vectors_that_python_checks_too() {
        let vectors: Vec<Vector> = serde_json::from_str(include_str!("mix_vectors.json")).unwrap();
        assert!(vectors.len() > 5);
        for Vector { lengths, weights, seed, place, counts, indices } in vectors {
            let sources: Vec<_> = lengths.iter().map(|&length| (String::new(), length)).collect();
            let mut order = MixOrder::new(MixState::new(&sources, &weights).unwrap(), seed, None);
            assert_eq!(order.counts(0..lengths.len(), place), counts);
            assert_eq!((place..).take(indices.len()).map(|place| order.shuffled(place)).collect::<Vec<_>>(), indices);
        }
    }
}
