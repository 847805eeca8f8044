//! Reads or describes the samples of a dataset by their indices.

use super::rows::SampleRows;
use super::sample::{Sample, SampleInfo};
use super::sample_set::SampleSet;
use crate::client::ViewRow;
use crate::error::Result;
use futures::future::BoxFuture;
use smallvec::SmallVec;

/// Samples that are described between two turns of other tasks.
const DESCRIBED_AT_A_TIME: usize = 4096;

impl SampleSet {
    /// The name, class and size of samples, from the listing or the index. It reads none of their content.
    ///
    /// # Errors
    /// `InvalidInput` for an index beyond the end; errors of the snapshot's index.
    pub fn describe(&self, indices: impl IntoIterator<Item = usize>) -> BoxFuture<'_, Result<Vec<SampleInfo>>> {
        let indices = Vec::from_iter(indices);
        self.client.home().boxed(async move {
            let mut described = Vec::with_capacity(indices.len());
            for some in indices.chunks(DESCRIBED_AT_A_TIME) {
                described.extend(self.describe_some(some).await?);
                torchfs_protocol::blocking::yield_now().await;
            }
            Ok(described)
        })
    }

    fn describe_some<'a>(&'a self, indices: &'a [usize]) -> BoxFuture<'a, Result<Vec<SampleInfo>>> {
        Box::pin(async move {
            if !self.table.sources.is_empty() {
                let found = self.ask_sources(indices, SampleSet::describe_some).await?;
                return Ok(found
                    .into_iter()
                    .map(|(index, source, info)| SampleInfo { index, source, ..info })
                    .collect());
            }
            let rows = self.confirmed_rows(indices).await?;
            let mut described = self.table.rows.describe(&self.client, &rows).await?.into_iter();
            indices.iter().map(|&index| self.info(index, &mut described)).collect()
        })
    }

    /// Reads one sample.
    ///
    /// # Errors
    /// As [`SampleSet::get_many`].
    pub fn get(&self, index: usize) -> BoxFuture<'_, Result<Sample>> {
        Box::pin(async move { Ok(self.get_many(&[index]).await?.remove(0)) })
    }

    /// Reads samples together. Nothing is prefetched for it: an epoch should use [`SampleSet::batches`].
    ///
    /// # Errors
    /// `InvalidInput` for an index beyond the end; the first error of a file, with its path.
    pub fn get_many<'a>(&'a self, indices: &'a [usize]) -> BoxFuture<'a, Result<Vec<Sample>>> {
        Box::pin(async move { self.get_each(indices).await?.into_iter().collect() })
    }

    /// As [`SampleSet::get_many`], with a result for each sample.
    ///
    /// # Errors
    /// The whole call fails for an index beyond the end, and if the dataset has lost its snapshot or its index.
    pub fn get_each<'a>(&'a self, indices: &'a [usize]) -> BoxFuture<'a, Result<Vec<Result<Sample>>>> {
        self.client.home().boxed(async move {
            let SampleSet { client, table, .. } = self;
            if !table.sources.is_empty() {
                let renumber = |(index, source, read): (usize, usize, Result<Sample>)| {
                    read.map(|sample| Sample { info: SampleInfo { index, source, ..sample.info }, ..sample })
                };
                return Ok(self.ask_sources(indices, SampleSet::get_each).await?.into_iter().map(renumber).collect());
            }
            let rows = self.confirmed_rows(indices).await?;
            let described = table.rows.describe(client, &rows).await?;
            let mut contents = table.rows.open(client, &rows, Some(&described)).await?.read_to_end().await.into_iter();
            let mut described = described.into_iter();

            let has_fields = matches!(&table.rows, SampleRows::Records(records) if records.has_fields());
            let sample = |&index: &usize| {
                let rows = self.rows_of(index)?;
                let info = self.info(index, &mut described)?;
                // An error must not leave the further parts to the next sample.
                let parts: SmallVec<_, 1> = contents.by_ref().take(rows.len()).collect();
                let parts = parts.into_iter().collect::<Result<_>>()?;
                let array = table.rows.arrays().map(|arrays| arrays.array(rows.start));
                // Equal content is equal, whichever size the file had in a listing.
                let mut sample = Sample { info: SampleInfo { size: 0, ..info }, parts, fields: Vec::new(), array };
                if has_fields {
                    sample.split_fields()?;
                }
                Ok(sample)
            };
            Ok(indices.iter().map(sample).collect())
        })
    }

    async fn confirmed_rows(&self, indices: &[usize]) -> Result<Vec<u32>> {
        let mut rows = Vec::with_capacity(indices.len());
        for &index in indices {
            rows.extend(self.rows_of(index)?);
        }
        if let Some(directory) = &self.table.frozen {
            directory.confirm(&self.client).await?;
        }
        Ok(rows)
    }

    /// Takes the rows of one sample from `described`.
    fn info(&self, index: usize, described: &mut std::vec::IntoIter<ViewRow>) -> Result<SampleInfo> {
        let mut info = SampleInfo { index, source: 0, class: self.class_of(index)?, name: Vec::new(), size: 0 };
        for (part, row) in described.take(self.rows_of(index)?.len()).enumerate() {
            info.size += row.size;
            if part == 0 {
                info.name = row.name;
            }
        }
        Ok(info)
    }
}
