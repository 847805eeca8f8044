//! [`SampleSet`]: a dataset whose reads block.

use super::host::{Iter, RuntimeHost};
use crate::data::{self, Batch, BatchOptions, Sample, SampleInfo, SampleOrder};
use crate::error::Result;
use futures::StreamExt;
use std::ops::Deref;
use std::sync::Arc;

/// A [dataset](data::SampleSet) whose reads block, with the same errors. Cheap to clone, and any thread may read it.
#[derive(Clone, Debug)]
pub struct SampleSet {
    pub(super) data: data::SampleSet,
    pub(super) host: Arc<RuntimeHost>,
}

impl SampleSet {
    /// The samples of several datasets of one client, one after the other.
    pub fn concat<'a>(datasets: impl IntoIterator<Item = &'a SampleSet>) -> Result<SampleSet> {
        let all = Vec::from_iter(datasets);
        Ok(SampleSet { data: data::SampleSet::concat(all.iter().map(|it| &it.data))?, host: all[0].host.clone() })
    }

    /// Reads the samples of a [`Sampler`](data::Sampler), or of any iterator of indices, and prefetches the next ones.
    pub fn batches(&self, order: impl Into<SampleOrder>, batch_size: usize) -> Iter<Batch> {
        self.batches_with(order, BatchOptions::new(batch_size))
    }

    /// As [`SampleSet::batches`]. The options can drop a short last batch, and keep a batch with unreadable samples.
    pub fn batches_with(&self, order: impl Into<SampleOrder>, options: BatchOptions) -> Iter<Batch> {
        Iter(self.host.hosted(self.data.batches_with(order, options).boxed()))
    }

    /// The name, class and size of samples. It reads none of their content.
    pub fn describe(&self, indices: impl IntoIterator<Item = usize>) -> Result<Vec<SampleInfo>> {
        self.host.block_on(self.data.describe(indices))
    }

    /// Reads one sample.
    pub fn get(&self, index: usize) -> Result<Sample> {
        self.host.block_on(self.data.get(index))
    }

    /// Reads samples together, without prefetching.
    pub fn get_many(&self, indices: &[usize]) -> Result<Vec<Sample>> {
        self.host.block_on(self.data.get_many(indices))
    }

    /// As [`SampleSet::get_many`], with a result for each sample.
    pub fn get_each(&self, indices: &[usize]) -> Result<Vec<Result<Sample>>> {
        self.host.block_on(self.data.get_each(indices))
    }

    /// The dataset of some samples, which get new indices in this order.
    pub fn subset(&self, indices: impl IntoIterator<Item = usize>) -> Result<SampleSet> {
        Ok(SampleSet { data: self.data.subset(indices)?, host: self.host.clone() })
    }
}

impl Iter<Batch> {
    /// The number of batches that are left, as [`Batches::remaining`](data::Batches::remaining).
    pub fn remaining(&self) -> Option<usize> {
        let (_, at_most) = self.size_hint();
        at_most
    }
}

impl Deref for SampleSet {
    type Target = data::SampleSet;

    fn deref(&self) -> &data::SampleSet {
        &self.data
    }
}

impl AsRef<data::SampleSet> for SampleSet {
    fn as_ref(&self) -> &data::SampleSet {
        &self.data
    }
}
