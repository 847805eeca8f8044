//! [`OrderedSamples`]: an epoch for a loader that gives each worker one contiguous part. Each part has an order of its own.

use super::data::SampleSet;
use super::host::Iter;
use crate::data::{Batch, Sample, SampleOrder, Sampler};
use crate::error::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::Range;

/// The samples of an epoch by their positions in it, from [`SampleSet::ordered`]. It has the methods of Burn's `Dataset`.
///
/// When all positions are read, the next pass gets the next epoch. A pass that was left early begins again.
#[derive(Debug)]
pub struct OrderedSamples {
    data: SampleSet,
    batch_size: usize,
    parts: Vec<(Range<usize>, Mutex<Option<WorkerPass>>)>,
    /// The present epoch, and the workers that have read their part of it.
    progress: Mutex<(Sampler, BTreeSet<usize>)>,
}

#[derive(Debug)]
struct WorkerPass {
    batches: Iter<Batch>,
    /// What is left of the last batch.
    samples: std::vec::IntoIter<Sample>,
    /// The epoch and the position of the next sample.
    next: (u64, usize),
}

impl SampleSet {
    /// Prefetches for a loader that divides its dataset among workers as Burn's does: into contiguous parts of whole
    /// batches. Give that loader the same two numbers, and leave its own shuffle off.
    ///
    /// # Errors
    /// `InvalidInput` for a size of 0, or for a sampler that was resumed: the batches of such workers come in no fixed
    /// sequence, so a job continues with [`Sampler::set_epoch`].
    pub fn ordered(&self, sampler: &Sampler, workers: usize, batch_size: usize) -> Result<OrderedSamples> {
        if batch_size == 0 {
            return Err(Error::new(ErrorKind::InvalidInput, "a batch has at least one sample"));
        }
        if sampler.is_resumed() {
            return Err(Error::new(ErrorKind::InvalidInput, "workers cannot resume within an epoch: use set_epoch"));
        }
        let (len, workers) = (sampler.indices().len(), workers.max(1));
        let batches = len.div_ceil(batch_size);
        let start =
            |worker: usize| len.min((worker * (batches / workers) + worker.min(batches % workers)) * batch_size);
        let parts =
            (0..workers.min(batches)).map(|worker| (start(worker)..start(worker + 1), Mutex::default())).collect();
        let progress = Mutex::new((sampler.clone().endless(), BTreeSet::new()));
        Ok(OrderedSamples { data: self.clone(), batch_size, parts, progress })
    }
}

impl OrderedSamples {
    /// The number of samples that this rank has in an epoch.
    pub fn len(&self) -> usize {
        self.parts.last().map_or(0, |(part, _)| part.end)
    }

    /// Whether it has none.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// The sample at a position.
    ///
    /// # Errors
    /// `InvalidInput` unless it is the first or the next position of a worker; the error of its batch.
    pub fn get(&self, position: usize) -> Result<Sample> {
        let out_of_turn = || {
            let remedy = "give the loader the same number of workers and size of batches, and turn its shuffle off";
            Error::new(
                ErrorKind::InvalidInput,
                format!("position {position} of {} is out of turn: {remedy}", self.len()),
            )
        };
        let worker = self.parts.partition_point(|(part, _)| part.end <= position);
        let (part, slot) = self.parts.get(worker).ok_or_else(out_of_turn)?;
        let mut slot = slot.lock();
        if position == part.start {
            let (sampler, finished) = &mut *self.progress.lock();
            finished.remove(&worker);
            let next = (sampler.epoch(), position);
            if slot.as_ref().is_none_or(|pass| pass.next != next) {
                let batches = self.data.batches(SampleOrder::part(sampler, part.clone()), self.batch_size);
                *slot = Some(WorkerPass { batches, samples: Default::default(), next });
            }
        }
        // After an error, the worker has no pass until it begins again.
        let mut pass = slot.take_if(|pass| pass.next.1 == position).ok_or_else(out_of_turn)?;
        if pass.samples.len() == 0 {
            pass.samples = pass.batches.next().ok_or_else(out_of_turn)??.into_iter();
        }
        pass.next.1 += 1;
        if pass.next.1 == part.end {
            pass.next = (pass.next.0 + 1, part.start);
            let (sampler, finished) = &mut *self.progress.lock();
            finished.insert(worker);
            if finished.len() == self.parts.len() {
                finished.clear();
                sampler.set_epoch(pass.next.0);
            }
        }
        slot.insert(pass).samples.next().ok_or_else(out_of_turn)
    }

    /// The samples at several positions.
    ///
    /// # Errors
    /// As [`OrderedSamples::get`].
    pub fn get_many(&self, positions: &[usize]) -> Result<Vec<Sample>> {
        positions.iter().map(|&position| self.get(position)).collect()
    }
}
