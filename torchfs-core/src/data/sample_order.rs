//! [`SampleOrder`]: a sampler or an iterator, cut into epochs and batches.

use super::invalid;
use super::sample_set::SampleSet;
use super::sampler::Sampler;
use super::state::{OrderKind, SamplerState};
use crate::error::Result;
use crate::policy::prefetch::PREDICTED_EPOCHS;
use std::fmt;
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// An order ends after so many consecutive epochs without a batch for its rank.
const EMPTY_EPOCHS_MAX: usize = 64;

/// What [`SampleSet::batches`] takes: a `&Sampler`, or any iterator of indices, also one without an end.
///
/// An iterator counts as epoch 0. It runs on another thread, up to about 100,000 indices ahead of the batches, so it must
/// not wait for them. The first batch waits for 8,192 of them. For epochs, ranks and resuming, use [`Sampler::custom`].
pub struct SampleOrder {
    source: OrderSource,
    /// Its reader sets this at the end, for the sampler.
    pub(super) has_ended: Arc<AtomicBool>,
}

enum OrderSource {
    /// With `Some`, only these positions of each epoch.
    Sampler(Box<Sampler>, Option<Range<usize>>),
    /// A sampler that needs `set_epoch` before another pass, with its epoch.
    Exhausted(u64),
    Indices(Box<dyn Iterator<Item = usize> + Send>),
}

/// How [`SampleSet::batches_with`] forms batches.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct BatchOptions {
    size: usize,
    drops_last: bool,
    pub(super) keeps_failures: bool,
}

impl BatchOptions {
    /// Batches of so many samples. With [`Sampler::custom_batches`], it is the largest size that is allowed.
    pub fn new(size: usize) -> BatchOptions {
        BatchOptions { size, drops_last: false, keeps_failures: false }
    }

    /// Leaves out the last batch of an epoch if it is shorter.
    pub fn drop_last(self) -> BatchOptions {
        BatchOptions { drops_last: true, ..self }
    }

    /// An unreadable sample does not fail its batch: the batch has the other samples, and names this one in
    /// [`Batch::failures`](super::Batch::failures). An outage or a `Stale` file still fails it, because later batches would lack
    /// their samples too.
    pub fn keep_failures(self) -> BatchOptions {
        BatchOptions { keeps_failures: true, ..self }
    }

    fn count(self, samples: usize) -> usize {
        if self.drops_last { samples / self.size } else { samples.div_ceil(self.size) }
    }

    fn cut(self, mut indices: impl Iterator<Item = usize> + Send + 'static) -> IndexBatches {
        let next = move || {
            let batch: Vec<usize> = indices.by_ref().take(self.size).collect();
            (self.count(batch.len()) > 0).then_some(batch)
        };
        Box::new(std::iter::from_fn(next))
    }
}

type IndexBatches = Box<dyn Iterator<Item = Vec<usize>> + Send>;

/// The beginning of what a reader has of one epoch.
#[derive(Debug)]
pub(super) struct EpochStart {
    pub state: SamplerState,
    /// What all ranks consume with one batch each. `None` for an iterator.
    pub step: Option<usize>,
}

/// Whole batches of one epoch, and at least one.
#[derive(Debug)]
pub(super) struct PlannedBatches {
    pub start: Arc<EpochStart>,
    /// The batches and the samples of the epoch before these.
    pub earlier_batches: usize,
    earlier_samples: usize,
    pub indices: Vec<usize>,
    /// The position in `indices` behind each batch.
    pub ends: Vec<usize>,
    pub ends_epoch: bool,
}

impl PlannedBatches {
    pub fn batch(&self, number: usize) -> &[usize] {
        &self.indices[number.checked_sub(1).map_or(0, |before| self.ends[before])..self.ends[number]]
    }

    /// The last batch of an epoch may be longer on another rank.
    pub fn state_after(&self, number: usize) -> SamplerState {
        let EpochStart { state, step } = &*self.start;
        let batches = self.earlier_batches + number + 1;
        let consumed = match step {
            Some(step) => step.saturating_mul(batches).saturating_add(state.consumed).min(state.samples),
            None => self.earlier_samples + self.ends[number],
        };
        SamplerState { consumed, ..state.clone() }
    }
}

/// Cuts an order into parts. That runs code of the program, which may block.
pub(super) struct BatchPlanner {
    options: BatchOptions,
    epochs: Box<dyn Iterator<Item = Result<(EpochStart, IndexBatches)>> + Send>,
    present: Option<OpenEpoch>,
}

struct OpenEpoch {
    start: Arc<EpochStart>,
    unplanned: Peekable<IndexBatches>,
    batches: usize,
    samples: usize,
}

impl BatchPlanner {
    /// The next batches of an epoch, until they have so many samples.
    pub fn next_part(&mut self, samples: usize) -> Result<Option<PlannedBatches>> {
        let Some(mut epoch) = self.open_epoch()? else { return Ok(None) };
        let mut indices = Vec::new();
        let mut ends = Vec::new();
        while indices.len() < samples
            && let Some(batch) = epoch.unplanned.next()
        {
            let size = self.options.size;
            if !(1..=size).contains(&batch.len()) {
                return Err(invalid(format!("a custom batch has {} samples, and must have 1 to {size}", batch.len())));
            }
            indices.extend(batch);
            ends.push(indices.len());
        }

        let part = PlannedBatches {
            start: epoch.start.clone(),
            earlier_batches: epoch.batches,
            earlier_samples: epoch.samples,
            indices,
            ends,
            ends_epoch: epoch.unplanned.peek().is_none(),
        };
        epoch.batches += part.ends.len();
        epoch.samples += part.indices.len();
        self.present = (!part.ends_epoch).then_some(epoch);
        Ok(Some(part))
    }

    fn open_epoch(&mut self) -> Result<Option<OpenEpoch>> {
        if self.present.is_some() {
            return Ok(self.present.take());
        }
        let mut needs_batches = self.options.drops_last;
        for epoch in self.epochs.by_ref().take(EMPTY_EPOCHS_MAX) {
            let (start, batches) = epoch?;
            needs_batches |= matches!(start.state.order, OrderKind::Custom { .. });
            let mut unplanned = batches.peekable();
            if unplanned.peek().is_some() {
                return Ok(Some(OpenEpoch { start: Arc::new(start), unplanned, batches: 0, samples: 0 }));
            }
        }
        if needs_batches && self.epochs.next().is_some() {
            return Err(invalid(format!("{EMPTY_EPOCHS_MAX} consecutive epochs have no whole batch for this rank")));
        }
        Ok(None)
    }
}

impl SampleOrder {
    fn new(source: OrderSource) -> SampleOrder {
        SampleOrder { source, has_ended: Arc::default() }
    }

    /// These positions of each epoch of a sampler.
    pub(crate) fn part(sampler: &Sampler, positions: Range<usize>) -> SampleOrder {
        SampleOrder::new(OrderSource::Sampler(Box::new(sampler.clone()), Some(positions)))
    }

    pub(super) fn is_sampler(&self) -> bool {
        matches!(self.source, OrderSource::Sampler(..))
    }

    /// `None` if it is unknown or endless.
    pub(super) fn batch_count(&self, options: BatchOptions) -> Option<usize> {
        match &self.source {
            _ if options.size == 0 => None,
            OrderSource::Sampler(sampler, None) => sampler.batch_count(|samples| options.count(samples)),
            OrderSource::Sampler(_, Some(_)) | OrderSource::Exhausted(_) => None,
            OrderSource::Indices(indices) => {
                let (at_least, at_most) = indices.size_hint();
                (at_most == Some(at_least)).then(|| options.count(at_least))
            }
        }
    }

    pub(super) fn into_planner(self, data: &SampleSet, options: BatchOptions) -> Result<BatchPlanner> {
        if options.size == 0 {
            return Err(invalid("a batch has at least one sample"));
        }
        let (mut sampler, part) = match self.source {
            OrderSource::Sampler(sampler, part) => (sampler, part),
            OrderSource::Exhausted(epoch) => {
                return Err(invalid(format!(
                    "epoch {epoch} was read, and another pass would repeat the same part of the samples: \
                     call `set_epoch` before each pass, or use `epochs`"
                )));
            }
            OrderSource::Indices(indices) => {
                let start = EpochStart { state: SamplerState::new(&data.summary, OrderKind::Indices, 0), step: None };
                let epochs = Box::new(std::iter::once(Ok((start, options.cut(indices)))));
                return Ok(BatchPlanner { options, epochs, present: None });
            }
        };
        let samples = sampler.data.samples;
        if samples != data.len() {
            return Err(invalid(format!("the sampler is for {samples} samples, and the dataset has {}", data.len())));
        }
        if sampler.epoch() >= PREDICTED_EPOCHS {
            return Err(invalid(format!("epoch {}: the highest number is {}", sampler.epoch(), PREDICTED_EPOCHS - 1)));
        }
        if sampler.own_batches().is_some() && (options.drops_last || part.is_some()) {
            return Err(invalid("custom batches have their own sizes, so `drop_last` and `ordered` do not apply"));
        }

        let first_len = sampler.start.samples;
        let epochs = sampler.epoch_range().map(move |epoch| {
            sampler.set_epoch(epoch);
            let state = sampler.start.clone();
            if part.is_some() && state.samples != first_len {
                return Err(invalid(format!(
                    "`ordered` needs epochs of one length, not {first_len} and {}",
                    state.samples
                )));
            }
            let (batches, size): (IndexBatches, _) = match sampler.own_batches() {
                Some(batches) => (Box::new(batches), 1),
                None => (options.cut(sampler.indices_in(part.clone().unwrap_or(0..usize::MAX))), options.size),
            };
            Ok((EpochStart { state, step: Some(sampler.world_size.saturating_mul(size)) }, batches))
        });
        Ok(BatchPlanner { options, epochs: Box::new(epochs), present: None })
    }
}

impl From<&Sampler> for SampleOrder {
    fn from(sampler: &Sampler) -> Self {
        if sampler.would_repeat_a_part() {
            return SampleOrder::new(OrderSource::Exhausted(sampler.epoch()));
        }
        let source = OrderSource::Sampler(Box::new(sampler.clone()), None);
        SampleOrder { source, has_ended: sampler.pass_end.0.clone() }
    }
}

impl<I: IntoIterator<Item = usize, IntoIter: Send + 'static>> From<I> for SampleOrder {
    fn from(indices: I) -> Self {
        SampleOrder::new(OrderSource::Indices(Box::new(indices.into_iter().fuse())))
    }
}

impl fmt::Debug for SampleOrder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("SampleOrder").finish_non_exhaustive()
    }
}
