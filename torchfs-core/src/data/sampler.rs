//! [`Sampler`]: the order of one rank. All ranks take their samples in turn from one permutation, so those that are
//! consumed are its beginning, and any number of ranks can share the rest.

use super::custom_order::{CustomOrder, EpochUnits};
use super::identity::DataSummary;
use super::invalid;
use super::mix::{MixOrder, MixState};
use super::sample_set::SampleSet;
use super::state::{OrderKind, SamplerState};
use super::windows::{ShuffledPass, WindowState};
use crate::error::Result;
use crate::policy::prefetch::PREDICTED_EPOCHS;
use std::ops::Range;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The order in which one rank reads a dataset. A shuffle is computed, so it takes no memory and begins anywhere at once.
///
/// Reading does not change it: call [`Sampler::set_epoch`] for each epoch, or cover several with [`Sampler::epochs`]. Without
/// either, the batches of a shuffled mix or of a resumed epoch can be read once, because they are only a part of the samples.
#[derive(Clone, Debug)]
#[must_use]
pub struct Sampler {
    pub(super) start: SamplerState,
    rank: usize,
    pub(super) world_size: usize,
    remainder: Remainder,
    /// The epoch behind its last one. `None` ends with the present epoch.
    end_epoch: Option<u64>,
    pub(super) data: DataSummary,
    /// Each concatenated dataset, or the only one.
    pub(super) sources: Arc<[DataSummary]>,
    pub(super) custom: Option<CustomOrder>,
    pub(super) has_epoch_samples: bool,
    /// Set by a resume, until another epoch is selected.
    pub(super) resumed: Option<ResumedPosition>,
    pub(super) pass_end: PassEnd,
}

/// Whether the batches of a sampler were read to their end since its position was set. A clone has not been read.
#[derive(Debug, Default)]
pub(super) struct PassEnd(pub Arc<AtomicBool>);

impl Clone for PassEnd {
    fn clone(&self) -> PassEnd {
        PassEnd::default()
    }
}

/// The position that a sampler has got from a state.
#[derive(Clone, Debug, Default)]
pub(super) struct ResumedPosition {
    /// Whether the resume has extended the epoch after its end.
    pub is_extension: bool,
    /// Whether the sampler or a clone has begun to read from there.
    pub is_read: Arc<AtomicBool>,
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

impl Sampler {
    /// A full shuffle, which is another one in each epoch. All ranks need the same seed.
    pub fn shuffled(data: &impl AsRef<SampleSet>, seed: u64) -> Sampler {
        Sampler::new(data.as_ref(), OrderKind::Shuffled, seed)
    }

    /// The order of the indices.
    pub fn sequential(data: &impl AsRef<SampleSet>) -> Sampler {
        Sampler::new(data.as_ref(), OrderKind::Sequential, 0)
    }

    /// An order of your own, with the epochs, ranks and states of any sampler.
    ///
    /// `order` gets the seed and an epoch, and returns the indices that all ranks read together. They may repeat or leave out
    /// samples. It must depend only on its arguments: it runs on each rank, again at a resume, and ahead of the batches.
    ///
    /// ```
    /// use torchfs_core::data::{Sampler, Source};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = torchfs_core::Client::in_memory().await?;
    /// # client.write_file("/text.jsonl", "333\n1\n22\n").await?;
    /// let data = client.dataset(Source::lines("/text.jsonl")).await?;
    /// let mut samples = data.describe(0..data.len()).await?;
    /// samples.sort_by_key(|sample| sample.size());
    /// // A curriculum: each epoch adds a longer sample.
    /// let mut sampler = Sampler::custom(&data, 0, move |_seed, epoch| {
    ///     samples.iter().take(epoch as usize + 1).map(|sample| sample.index()).collect()
    /// });
    /// sampler.set_epoch(1);
    /// assert!(sampler.indices().eq([1, 2]));
    /// # Ok(())
    /// # }
    /// ```
    pub fn custom(
        data: &impl AsRef<SampleSet>,
        seed: u64,
        order: impl Fn(u64, u64) -> Vec<usize> + Send + Sync + 'static,
    ) -> Sampler {
        let mut sampler = Sampler::shuffled(data, seed);
        sampler.use_custom(CustomOrder::new(move |seed, epoch| EpochUnits::Samples(order(seed, epoch)), seed));
        sampler
    }

    /// As [`Sampler::custom`], for batches of varying size. The ranks take whole batches in turn, and the [`Remainder`] applies
    /// to batches. The size that [`SampleSet::batches`] gets is then the largest that is allowed.
    pub fn custom_batches(
        data: &impl AsRef<SampleSet>,
        seed: u64,
        order: impl Fn(u64, u64) -> Vec<Vec<usize>> + Send + Sync + 'static,
    ) -> Sampler {
        let mut sampler = Sampler::shuffled(data, seed);
        sampler.use_custom(CustomOrder::new(move |seed, epoch| EpochUnits::Batches(order(seed, epoch)), seed));
        sampler
    }

    pub(super) fn use_custom(&mut self, custom: CustomOrder) {
        self.start.order = OrderKind::Custom { digest: custom.units.digest(), dataset_samples: self.data.samples };
        self.start.samples = custom.units.len();
        self.custom = Some(custom);
    }

    fn new(data: &SampleSet, order: OrderKind, seed: u64) -> Sampler {
        let sources = match &data.table.sources[..] {
            all @ [_, ..] if data.subset.is_none() => all.iter().map(|(_, it)| it.summary.clone()).collect(),
            _ => [data.summary.clone()].into(),
        };
        let start = SamplerState::new(&data.summary, order, seed);
        Sampler {
            start,
            rank: 0,
            world_size: 1,
            remainder: Remainder::default(),
            end_epoch: None,
            data: data.summary.clone(),
            sources,
            custom: None,
            has_epoch_samples: false,
            resumed: None,
            pass_end: PassEnd::default(),
        }
    }

    /// Mixes [concatenated](SampleSet::concat) datasets. Each stretch of the order has the proportions of these weights,
    /// and a source repeats no sample before it has given all. The next epoch continues where one ends.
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
        if self.custom.is_some() {
            return Err(invalid("a custom order takes no weights"));
        }
        let sources =
            Vec::from_iter(self.sources.iter().map(|it| (it.saved_identity().source_id(it.samples), it.samples)));
        self.start.mix = Some(MixState::new(&sources, &Vec::from_iter(weights.into_iter().map(Into::into)))?);
        self.start.note_live_sources(&self.sources);
        match self.start.windows().map(|windows| windows.bytes) {
            Some(bytes) => self.window(bytes),
            None => Ok(self),
        }
    }

    /// Another shuffle, which is cheaper to read and mixes less. It shuffles runs of neighbouring samples, and then the samples
    /// within windows of so many bytes. Each rank reads its own runs, and has a window for each source of a mix.
    ///
    /// # Errors
    /// `InvalidInput` without [`Sampler::shuffled`], after a resume, for a window of fewer than 64 samples, for a subset whose
    /// indices are not sorted, and for sequences of tokens that overlap by more than half.
    pub fn window(mut self, bytes: u64) -> Result<Sampler> {
        if !matches!(self.start.order, OrderKind::Shuffled | OrderKind::Windowed(_)) || self.is_resumed() {
            return Err(invalid("a window is a way to shuffle: set it after `Sampler::shuffled`, and before `resume`"));
        }
        self.start.order = OrderKind::Windowed(WindowState::new(bytes));
        self.with_divided_windows()
    }

    /// Divides what its windows have not given yet among the present ranks.
    pub(super) fn with_divided_windows(mut self) -> Result<Sampler> {
        let SamplerState { seed, epoch, consumed, samples, .. } = self.start;
        let OrderKind::Windowed(windows) = &mut self.start.order else { return Ok(self) };
        let earlier = windows.clone();
        windows.ranks = self.world_size as u32;
        let Some(mix) = &mut self.start.mix else {
            windows.divide(0, &self.data, epoch.saturating_mul(samples as u64).saturating_add(consumed as u64))?;
            return Ok(self);
        };
        if earlier.ranks != windows.ranks {
            let order = MixOrder::new(mix.clone(), seed, Some(earlier));
            *mix = mix.continuing(&order, mix.place(epoch, consumed, samples), (epoch, consumed)).map_err(invalid)?;
        }
        for ((key, taken), source) in mix.positions().into_iter().zip(self.sources.iter()) {
            windows.divide(key, source, taken)?;
        }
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
        Sampler { rank, world_size, pass_end: PassEnd::default(), ..self }.with_divided_windows()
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
    pub fn epoch(&self) -> u64 {
        self.start.epoch
    }

    /// Selects the epoch. A resumed position stays if it is in this epoch.
    ///
    /// # Panics
    /// If the epoch is before a resumed position that was not read yet. Begin the loop at [`Sampler::epoch`].
    #[track_caller]
    pub fn set_epoch(&mut self, epoch: u64) {
        self.pass_end = PassEnd::default();
        if epoch != self.start.epoch {
            if let Some(unread) = self.resumed.take().filter(|resumed| !resumed.is_read.load(Ordering::Relaxed)) {
                assert!(
                    epoch > self.start.epoch,
                    "set_epoch({epoch}) would discard the resumed position in epoch {}: begin the loop at `sampler.epoch()`",
                    self.start.epoch
                );
                // If the program does not read an extension, the next epoch gets its samples.
                if let Some(mix) = self.start.mix.as_mut().filter(|_| unread.is_extension) {
                    mix.postpone(self.start.samples);
                }
            }
            self.start.epoch = epoch;
            self.start.consumed = 0;
            if let Some(custom) = &self.custom {
                self.use_custom(custom.of_epoch(self.start.seed, epoch));
            }
        }
    }

    /// The indices that this rank has left of the present epoch.
    pub fn indices(&self) -> impl ExactSizeIterator<Item = usize> + Send + use<> {
        self.indices_in(0..usize::MAX)
    }

    pub(super) fn indices_in(
        &self,
        part: Range<usize>,
    ) -> Box<dyn ExactSizeIterator<Item = usize> + Send + Sync + UnwindSafe + RefUnwindSafe> {
        match &self.custom {
            Some(custom) => {
                Box::new(Vec::from_iter(self.units(part).flat_map(|unit| custom.units.get(unit)).copied()).into_iter())
            }
            None => Box::new(self.units(part)),
        }
    }

    /// With custom batches: those that this rank has left of the present epoch.
    pub(super) fn own_batches(&self) -> Option<impl ExactSizeIterator<Item = Vec<usize>> + Send + use<>> {
        let all = self.custom.as_ref()?.units.clone();
        matches!(*all, EpochUnits::Batches(_))
            .then(|| self.units(0..usize::MAX).map(move |unit| all.get(unit).to_vec()))
    }

    pub(super) fn epoch_range(&self) -> Range<u64> {
        self.start.epoch..self.end_epoch.unwrap_or(self.start.epoch.saturating_add(1))
    }

    /// The batches of all its epochs. `None` if it is endless, or if a function decides about later epochs.
    pub(super) fn batch_count(&self, batches_of: impl Fn(usize) -> usize) -> Option<usize> {
        let epochs = self.epoch_range();
        if epochs.is_empty() {
            return Some(0);
        }
        let later = usize::try_from(epochs.end - epochs.start - 1).ok()?;
        if epochs.end >= PREDICTED_EPOCHS || (self.custom.is_some() && later > 0) {
            return None;
        }
        let first = self.own_batches().map_or(batches_of(self.share(self.start.consumed)), |batches| batches.len());
        batches_of(self.share(0)).checked_mul(later)?.checked_add(first)
    }

    /// What this rank gets of the rest of an epoch.
    fn share(&self, consumed: usize) -> usize {
        let left = self.start.samples - consumed;
        match self.remainder {
            Remainder::Pad => left.div_ceil(self.world_size),
            Remainder::Drop => left / self.world_size,
            Remainder::Uneven => left.saturating_sub(self.rank).div_ceil(self.world_size),
        }
    }

    /// Samples, or the numbers of the units of a custom order.
    fn units(&self, part: Range<usize>) -> impl ExactSizeIterator<Item = usize> + Send + use<> {
        let Sampler { start: SamplerState { seed, epoch, consumed, samples, .. }, rank, world_size, .. } = *self;
        let count = self.share(consumed);
        let windows = self.start.windows();
        let shuffles = self.start.order == OrderKind::Shuffled || windows.is_some();
        let mut mix = self.start.mix.clone().map(|mix| MixOrder::new(mix, seed, windows.cloned()));
        let mut shuffle =
            (shuffles && mix.is_none()).then(|| ShuffledPass::new(samples as u64, seed, 0, epoch, windows));
        let resumed = self.resumed.clone();
        let mark_read = move || {
            if let Some(resumed) = &resumed {
                resumed.is_read.store(true, Ordering::Relaxed);
            }
        };
        // A rank without a share must agree with the others.
        if count == 0 {
            mark_read();
        }
        (part.start..part.end.min(count)).map(move |turn| {
            mark_read();
            let place = (consumed + turn * world_size + rank) % samples;
            match (&mut mix, &mut shuffle) {
                (Some(mix), _) if shuffles => mix.shuffled(mix.state.place(epoch, place, samples)),
                (Some(mix), _) => mix.sequential(mix.state.place(epoch, place, samples)),
                (None, Some(shuffle)) => shuffle.at(place as u64) as usize,
                (None, None) => place,
            }
        })
    }

    /// Whether another pass would repeat a part of the samples, and not only their order.
    pub(super) fn would_repeat_a_part(&self) -> bool {
        let is_shuffled_mix = self.start.mix.is_some() && self.start.order != OrderKind::Sequential;
        let is_part = is_shuffled_mix && (self.sources.len() > 1 || self.start.samples != self.data.samples);
        self.end_epoch.is_none() && (is_part || self.is_resumed()) && self.pass_end.0.load(Ordering::Relaxed)
    }

    pub(crate) fn is_resumed(&self) -> bool {
        self.start.consumed > 0
    }
}
