//! [`SampleSet::concat`]: several datasets as one. Each source reads its own samples.

use super::identity::DataSummary;
use super::invalid;
use super::ranges::RangeFiles;
use super::rows::{PlacedRows, RangeList, SampleRows};
use super::sample_set::{SampleSet, SampleTable};
use crate::error::{Error, ErrorKind, Result};
use futures::future::{BoxFuture, try_join_all};
use std::sync::Arc;

type SourceRequest<T> = for<'a> fn(&'a SampleSet, &'a [usize]) -> BoxFuture<'a, Result<Vec<T>>>;

impl SampleSet {
    /// The samples of several datasets of one client, one after the other. [`Sampler::weights`](super::Sampler::weights)
    /// mixes them. A sample keeps the class that it has in its [source](super::Sample::source).
    ///
    /// # Errors
    /// `InvalidInput` without a source, or for those of several clients. `TooLarge` for 2^32 samples or more.
    pub fn concat<'a>(datasets: impl IntoIterator<Item = &'a SampleSet>) -> Result<SampleSet> {
        let mut sources = Vec::new();
        let mut count = 0;
        for data in datasets {
            sources.push((count, data.clone()));
            count += data.len();
        }
        let client = sources.first().ok_or_else(|| invalid("there is no dataset to concatenate"))?.1.client.clone();
        if !sources.iter().all(|(_, data)| std::ptr::eq(data.client.namespace(), client.namespace())) {
            return Err(invalid("the datasets are of several clients: make them with one, or with its clones"));
        }
        if u32::try_from(count).is_err() {
            return Err(Error::new(ErrorKind::TooLarge, format!("a dataset has at most {} samples", u32::MAX)));
        }
        let summary = DataSummary::concat(&Vec::from_iter(sources.iter().map(|(_, data)| &data.summary)));
        let table = SampleTable {
            sources,
            ..SampleTable::new(count, SampleRows::Ranges(RangeFiles::new(Vec::new()), RangeList::Listed(Vec::new())))
        };
        Ok(SampleSet { summary, ..SampleSet::new(&client, table) })
    }

    /// The source of a sample, and its index there.
    pub(super) fn locate(&self, index: usize) -> Result<(usize, usize)> {
        let (number, sources) = (self.number_of(index)?, &self.table.sources);
        let source = sources.partition_point(|(first, _)| *first <= number) - 1;
        Ok((source, number - sources[source].0))
    }

    /// Gives each source its share of the indices. Returns each index with its source and its result.
    pub(super) async fn ask_sources<T>(
        &self,
        indices: &[usize],
        request: SourceRequest<T>,
    ) -> Result<Vec<(usize, usize, T)>> {
        let places: Vec<_> = indices.iter().map(|&index| self.locate(index)).collect::<Result<_>>()?;
        let mut shares = vec![Vec::new(); self.table.sources.len()];
        places.iter().for_each(|&(source, index)| shares[source].push(index));
        let used: Vec<usize> = (0..shares.len()).filter(|&source| !shares[source].is_empty()).collect();
        let reads: Vec<_> =
            used.iter().map(|&source| request(&self.table.sources[source].1, &shares[source])).collect();
        let mut read: Vec<_> = try_join_all(reads).await?.into_iter().map(Vec::into_iter).collect();
        let next = |((source, _), &index): ((usize, usize), &usize)| {
            Some((index, source, read[used.binary_search(&source).ok()?].next()?))
        };
        Ok(places.into_iter().zip(indices).filter_map(next).collect())
    }

    /// The rows of samples that have places in an order, for each table below it. Wrong indices are left out.
    pub(super) fn rows_by_table(&self, samples: Vec<(usize, usize)>) -> Vec<(Arc<SampleTable>, PlacedRows)> {
        if self.table.sources.is_empty() {
            let rows = |(place, index)| self.rows_of(index).into_iter().flatten().map(move |row| (place, row));
            return vec![(self.table.clone(), samples.into_iter().flat_map(rows).collect())];
        }
        let mut shares = vec![Vec::new(); self.table.sources.len()];
        for (place, index) in samples {
            self.locate(index).into_iter().for_each(|(source, index)| shares[source].push((place, index)));
        }
        self.table.sources.iter().zip(shares).flat_map(|((_, source), share)| source.rows_by_table(share)).collect()
    }
}
