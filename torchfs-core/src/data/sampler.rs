//! [`Sampler`]: the order of one rank. All ranks take their samples in turn from one permutation, so those that are
//! consumed are its beginning, and any number of ranks can share the rest.

use super::invalid;
use super::mix::{MixOrder, MixState};
use super::permutation::KeyedPermutation;
use super::sample_set::SampleSet;
use crate::error::Result;
use crate::policy::prefetch::PREDICTED_EPOCHS;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const UNCHANGED_ADVICE: &str = "if the data is unchanged, use resume_unchanged";

/// The order in which one rank reads a dataset. It is computed, so it takes no memory and begins anywhere at once.
///
/// Reading does not change it: call [`Sampler::set_epoch`] for each epoch, or cover several with [`Sampler::epochs`].
#[derive(Clone, Debug)]
#[must_use]
pub struct Sampler {
    start: SamplerState,
    rank: usize,
    world_size: usize,
    remainder: Remainder,
    /// The epoch behind its last one. `None` ends with the present epoch.
    end_epoch: Option<u64>,
    /// The identity and the length of each concatenated dataset, or of the only one.
    sources: Arc<[(String, usize)]>,
    has_epoch_samples: bool,
    /// If a resume has extended the present epoch after its end: whether this sampler or a clone has begun to read that.
    is_extension_read: Option<Arc<AtomicBool>>,
}

/// What happens to the last samples of an epoch if the ranks cannot share them equally.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Remainder {
    /// The first samples are repeated, so that all ranks get equally many.
    #[default]
    Pad,
    /// They are left out.
    Drop,
    /// Each sample is read exactly once, and some ranks get one less.
    Uneven,
}

/// A position in the order of a job, for its checkpoint. It is equal on all ranks after equally many batches of one size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SamplerState {
    order: OrderKind,
    seed: u64,
    epoch: u64,
    consumed: usize,
    /// Those of an epoch.
    samples: usize,
    fingerprint: String,
    snapshot: Option<String>,
    #[serde(default)]
    mix: Option<MixState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum OrderKind {
    Sequential,
    Shuffled,
    Indices,
}

impl SamplerState {
    fn new(data: &SampleSet, order: OrderKind, seed: u64) -> Self {
        let fingerprint = blake3::Hash::from(data.fingerprint).to_hex()[..16].to_owned();
        SamplerState {
            order,
            seed,
            epoch: 0,
            consumed: 0,
            samples: data.len(),
            fingerprint,
            snapshot: data.snapshot_id(),
            mix: None,
        }
    }

    /// The epoch, counted from 0.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The samples of that epoch that all ranks have got together.
    #[must_use]
    pub fn consumed(&self) -> usize {
        self.consumed
    }
}

impl Sampler {
    /// A full shuffle, which is another one in each epoch. All ranks need the same seed.
    pub fn shuffled(data: &impl AsRef<SampleSet>, seed: u64) -> Sampler {
        Sampler::new(data.as_ref(), OrderKind::Shuffled, seed)
    }

    /// The order of the indices.
    pub fn sequential(data: &impl AsRef<SampleSet>) -> Sampler {
        Sampler::new(data.as_ref(), OrderKind::Sequential, 0)
    }

    fn new(data: &SampleSet, order: OrderKind, seed: u64) -> Sampler {
        let sources = match &data.table.sources[..] {
            all @ [_, ..] if data.subset.is_none() => all.iter().map(|(_, it)| (it.identity(), it.len())).collect(),
            _ => [(data.identity(), data.len())].into(),
        };
        let start = SamplerState::new(data, order, seed);
        Sampler {
            start,
            rank: 0,
            world_size: 1,
            remainder: Remainder::default(),
            end_epoch: None,
            sources,
            has_epoch_samples: false,
            is_extension_read: None,
        }
    }

    /// Mixes [concatenated](SampleSet::concat) datasets. Each stretch of the order has the proportions of these weights,
    /// and a source repeats no sample before it has given all. The next epoch goes on where one ends.
    ///
    /// ```
    /// use torchfs_core::data::{SampleSet, Sampler, Source};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = torchfs_core::Client::in_memory().await?;
    /// # client.write_file("/web.jsonl", "1\n2\n3\n").await?;
    /// # client.write_file("/code.jsonl", "4\n5\n6\n").await?;
    /// let web = client.dataset(Source::lines("/web.jsonl")).await?;
    /// let code = client.dataset(Source::lines("/code.jsonl")).await?;
    /// let data = SampleSet::concat([&web, &code])?;
    /// let sampler = Sampler::shuffled(&data, 42).weights([3, 1])?.epoch_samples(1000)?;
    /// let batch = data.batches(&sampler, 8).try_next().await?.expect("there are samples");
    /// assert_eq!(batch.iter().filter(|sample| sample.source() == 0).count(), 6);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `InvalidInput` unless each source has a finite weight of 0 or more, and one has more. Also after a resume.
    pub fn weights(mut self, weights: impl IntoIterator<Item: Into<f64>>) -> Result<Sampler> {
        if self.start.mix.is_some() || self.is_resumed() {
            return Err(invalid("set the weights once, before `resume`"));
        }
        self.start.mix = Some(MixState::new(&self.sources, &Vec::from_iter(weights.into_iter().map(Into::into)))?);
        Ok(self)
    }

    /// The samples that all ranks take of a mix in an epoch. Default: as many as its sources have.
    ///
    /// # Errors
    /// `InvalidInput` for 0 or more than 2^48, without [weights](Sampler::weights), and after a resume.
    pub fn epoch_samples(mut self, samples: usize) -> Result<Sampler> {
        if self.start.mix.is_none() || self.is_resumed() || !(1..=1 << 48).contains(&(samples as u64)) {
            return Err(invalid("an epoch has 1 to 2^48 samples, which are set after `weights` and before `resume`"));
        }
        self.start.samples = samples;
        self.has_epoch_samples = true;
        Ok(self)
    }

    /// Keeps the share of one of several ranks.
    ///
    /// # Errors
    /// `InvalidInput` if `rank` is not below `world_size`.
    pub fn rank(self, rank: usize, world_size: usize) -> Result<Sampler> {
        if rank >= world_size || u32::try_from(world_size).is_err() {
            return Err(invalid(format!(
                "rank {rank} of {world_size}: ranks are counted from 0, and are fewer than 2^32"
            )));
        }
        Ok(Sampler { rank, world_size, ..self })
    }

    /// Default: [`Remainder::Pad`].
    pub fn remainder(self, remainder: Remainder) -> Sampler {
        Sampler { remainder, ..self }
    }

    /// Goes on until the job has had so many epochs, counted from 0 also after a resume. The beginning of each is then
    /// prefetched during the end of the one before. Default: only the present epoch.
    pub fn epochs(self, count: u64) -> Sampler {
        Sampler { end_epoch: Some(count), ..self }
    }

    /// As [`Sampler::epochs`], without an end.
    pub fn endless(self) -> Sampler {
        self.epochs(u64::MAX)
    }

    /// The epoch in which it begins.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.start.epoch
    }

    /// Selects the epoch. A resumed position stays if it is in this epoch.
    pub fn set_epoch(&mut self, epoch: u64) {
        if epoch != self.start.epoch {
            // If the program does not read an extension, the next epoch gets its samples.
            if let Some(is_read) = self.is_extension_read.take()
                && !is_read.load(Ordering::Relaxed)
                && let Some(mix) = &mut self.start.mix
            {
                mix.postpone(self.start.samples);
            }
            self.start.epoch = epoch;
            self.start.consumed = 0;
        }
    }

    /// Continues behind the [batch](super::Batch::state) of a state, with its seed. The number of ranks and the size of
    /// batches may have changed. Behind the last batch of an epoch, it is still in that epoch, with no samples left.
    ///
    /// A mix may have other weights, and further or fewer sources. Each source resumes at its saved position.
    /// More [`epoch_samples`](Sampler::epoch_samples) extend the saved epoch, even a finished one.
    ///
    /// # Errors
    /// `InvalidInput` for the state of other samples, of another snapshot, or of another kind of order.
    pub fn resume(&mut self, state: SamplerState) -> Result<()> {
        let own = &self.start;
        let source =
            |it: &SamplerState| it.snapshot.as_ref().map_or("live data".into(), |id| format!("the snapshot {id}"));
        let reason = if state.order != own.order {
            format!("its order is {:?}, and that of the sampler is {:?}", state.order, own.order).to_lowercase()
        } else if state.mix.is_some() != own.mix.is_some() {
            format!("it was saved {} weights", if state.mix.is_some() { "with" } else { "without" })
        } else if let (Some(saved), Some(mix), true) = (&state.mix, &own.mix, state.consumed <= state.samples) {
            let SamplerState { seed, epoch, .. } = &state;
            let has_ended = state.consumed == state.samples;
            // A further source makes the default epoch longer, which is no reason to return to a finished one.
            let consumed =
                if has_ended && !self.has_epoch_samples { own.samples } else { state.consumed.min(own.samples) };
            let continued = match mix.has_weights_of(saved) && state.samples == own.samples {
                true => Ok(saved.clone()),
                false => {
                    mix.continuing(saved, *seed, saved.place(*epoch, state.consumed, state.samples), (*epoch, consumed))
                }
            };
            match continued {
                Ok(mix) => {
                    self.is_extension_read = (has_ended && consumed < own.samples).then(Arc::default);
                    self.start = SamplerState { seed: *seed, epoch: *epoch, consumed, mix: Some(mix), ..own.clone() };
                    return Ok(());
                }
                Err(reason) => reason,
            }
        } else if state.snapshot != own.snapshot {
            format!("it is of {}, and the dataset is of {}; {UNCHANGED_ADVICE}", source(&state), source(own))
        } else if state.samples != own.samples {
            format!("it is of {} samples, and the dataset has {}", state.samples, own.samples)
        } else if state.fingerprint != own.fingerprint {
            format!("the dataset has other samples now, or has them in another order or place; {UNCHANGED_ADVICE}")
        } else if state.consumed > own.samples {
            format!("it has consumed {} of {} samples", state.consumed, own.samples)
        } else {
            self.start = state;
            return Ok(());
        };
        Err(invalid(format!("the state does not fit this sampler: {reason}; set_epoch begins a new epoch without it")))
    }

    /// As [`Sampler::resume`], for the same samples in a later snapshot or a copy. The caller vouches for that: only their
    /// number is compared. The sources of a mix must keep their positions.
    ///
    /// # Errors
    /// `InvalidInput` for another number of samples, or another kind of order.
    pub fn resume_unchanged(&mut self, mut state: SamplerState) -> Result<()> {
        state.snapshot.clone_from(&self.start.snapshot);
        state.fingerprint.clone_from(&self.start.fingerprint);
        if let (Some(saved), Some(present)) = (&mut state.mix, &self.start.mix) {
            saved.rename_sources(present);
        }
        self.resume(state)
    }

    /// The indices that this rank has left of the present epoch.
    #[must_use]
    pub fn indices(&self) -> impl ExactSizeIterator<Item = usize> + Send + use<> {
        self.indices_in(0..usize::MAX)
    }

    fn indices_in(&self, part: Range<usize>) -> impl ExactSizeIterator<Item = usize> + Send + use<> {
        let Sampler { start: SamplerState { order, seed, epoch, consumed, samples, .. }, rank, world_size, .. } = *self;
        let count = match self.remainder {
            Remainder::Pad => (samples - consumed).div_ceil(world_size),
            Remainder::Drop => (samples - consumed) / world_size,
            Remainder::Uneven => (samples - consumed).saturating_sub(rank).div_ceil(world_size),
        };
        let shuffle = (order == OrderKind::Shuffled).then(|| KeyedPermutation::new(samples as u64, seed, epoch));
        let mut mix = self.start.mix.clone().map(|mix| MixOrder::new(mix, seed));
        let is_extension_read = self.is_extension_read.clone();
        let mark_read = move || {
            if let Some(is_read) = &is_extension_read {
                is_read.store(true, Ordering::Relaxed);
            }
        };
        // A rank without a share must agree with the others.
        if count == 0 {
            mark_read();
        }
        (part.start..part.end.min(count)).map(move |turn| {
            mark_read();
            let place = (consumed + turn * world_size + rank) % samples;
            match (&mut mix, &shuffle) {
                (Some(mix), Some(_)) => mix.shuffled(mix.state.place(epoch, place, samples)),
                (Some(mix), None) => mix.sequential(mix.state.place(epoch, place, samples)),
                (None, Some(shuffle)) => shuffle.at(place as u64) as usize,
                (None, None) => place,
            }
        })
    }

    pub(crate) fn is_resumed(&self) -> bool {
        self.start.consumed > 0
    }

    /// These positions of each of its epochs.
    pub(crate) fn part(&self, part: Range<usize>) -> SampleOrder {
        SampleOrder(OrderSource::Sampler(Box::new(self.clone()), part))
    }
}

/// What [`SampleSet::batches`] takes: a `&Sampler`, or any iterator of indices, also one without an end.
///
/// An iterator counts as epoch 0. It runs on another thread, up to about 100,000 indices ahead of the batches, so it must
/// not wait for them. The first batch waits for 8,192 of them.
/// To resume it, skip the [consumed](SamplerState::consumed) indices yourself.
pub struct SampleOrder(OrderSource);

pub(super) type IndexIterator = Box<dyn Iterator<Item = usize> + Send>;

enum OrderSource {
    Sampler(Box<Sampler>, Range<usize>),
    Indices(IndexIterator),
}

/// The beginning of what a reader has of one epoch.
#[derive(Debug)]
pub(super) struct EpochStart {
    pub state: SamplerState,
    /// `None` for an iterator.
    pub world_size: Option<usize>,
}

impl EpochStart {
    /// The state after so many samples, in batches of a size. The last batch may be longer on another rank.
    pub fn state_after(&self, samples: usize, batch_size: usize) -> SamplerState {
        let of_all =
            |ranks| samples.next_multiple_of(batch_size).saturating_mul(ranks).saturating_add(self.state.consumed);
        let consumed = self.world_size.map_or(samples, |ranks| of_all(ranks).min(self.state.samples));
        SamplerState { consumed, ..self.state.clone() }
    }
}

impl SampleOrder {
    pub(super) fn into_epochs(
        self,
        data: &SampleSet,
    ) -> Result<Box<dyn Iterator<Item = (EpochStart, IndexIterator)> + Send>> {
        let (mut sampler, part) = match self.0 {
            OrderSource::Sampler(sampler, part) => (sampler, part),
            OrderSource::Indices(indices) => {
                let start = EpochStart { state: SamplerState::new(data, OrderKind::Indices, 0), world_size: None };
                return Ok(Box::new(std::iter::once((start, indices))));
            }
        };
        let (samples, first) = (sampler.sources.iter().map(|(_, samples)| samples).sum::<usize>(), sampler.start.epoch);
        if samples != data.len() {
            return Err(invalid(format!("the sampler is for {samples} samples, and the dataset has {}", data.len())));
        }
        if first >= PREDICTED_EPOCHS {
            return Err(invalid(format!("epoch {first}: the highest number is {}", PREDICTED_EPOCHS - 1)));
        }
        Ok(Box::new((first..sampler.end_epoch.unwrap_or(first + 1)).map_while(move |epoch| {
            sampler.set_epoch(epoch);
            let start = EpochStart { state: sampler.start.clone(), world_size: Some(sampler.world_size) };
            let indices = sampler.indices_in(part.clone());
            // If this rank has nothing of a whole epoch, it has nothing of any.
            (indices.len() > 0 || sampler.is_resumed()).then(|| (start, Box::new(indices) as IndexIterator))
        })))
    }
}

impl From<&Sampler> for SampleOrder {
    fn from(sampler: &Sampler) -> Self {
        sampler.part(0..usize::MAX)
    }
}

impl<I: IntoIterator<Item = usize, IntoIter: Send + 'static>> From<I> for SampleOrder {
    fn from(indices: I) -> Self {
        SampleOrder(OrderSource::Indices(Box::new(indices.into_iter().fuse())))
    }
}

impl fmt::Debug for SampleOrder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("SampleOrder").finish_non_exhaustive()
    }
}
