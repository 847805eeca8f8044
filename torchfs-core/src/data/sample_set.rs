//! [`SampleSet`]: a dataset. A *row* is one file or range, and a sample has one or more consecutive rows.

use super::files::{ListedRows, ListedScope};
use super::invalid;
use super::records::RecordRows;
use super::rows::{IndexedRows, SampleRows};
use super::sample::Sample;
use crate::client::{BatchReader, Client, DatasetListing, FrozenDirectory, ViewRow};
use crate::error::Result;
use crate::remote_path::RemotePath;
use crate::snapshot_index::Selection;
use futures::future::BoxFuture;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// A dataset: samples with the indices from 0 on. [`Client::dataset`] makes it. Cheap to clone.
///
/// It keeps the samples that it began with. Of a live file, it reads the present content. It never reads another
/// snapshot: within ten seconds after its own is removed or replaced, reads fail with `Stale`.
#[derive(Clone)]
pub struct SampleSet {
    pub(super) client: Client,
    pub(super) table: Arc<SampleTable>,
    /// For a subset: the sample of the table for each index.
    pub(super) subset: Option<Arc<[u32]>>,
    /// A hash of the names of its samples, for saved states.
    pub(super) fingerprint: [u8; 32],
}

#[derive(Debug)]
pub(super) struct SampleTable {
    pub rows: SampleRows,
    /// The rows that belong to samples.
    pub used: Range<usize>,
    /// The row behind the last one of each sample. `None` if each has one.
    pub ends: Option<Vec<usize>>,
    pub classes: Vec<String>,
    /// The row behind the last one of each class.
    pub class_ends: Vec<usize>,
    pub skipped: Vec<RemotePath>,
    pub frozen: Option<Arc<FrozenDirectory>>,
    /// A concatenation has no rows, but datasets, each with the number of its first sample.
    pub sources: Vec<(usize, SampleSet)>,
}

impl SampleTable {
    pub fn new(count: usize, rows: SampleRows) -> Self {
        let (ends, classes, class_ends, skipped, frozen, sources) = Default::default();
        SampleTable { rows, used: 0..count, ends, classes, class_ends, skipped, frozen, sources }
    }
}

impl SampleSet {
    pub(super) fn new(client: &Client, table: SampleTable) -> Self {
        SampleSet { client: client.clone(), table: Arc::new(table), subset: None, fingerprint: [0; 32] }
    }

    /// The number of samples.
    #[must_use]
    pub fn len(&self) -> usize {
        let all = self.table.ends.as_ref().map_or(self.table.used.len(), Vec::len);
        self.subset.as_ref().map_or(all, |subset| subset.len())
    }

    /// Whether it has no samples.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// With [`Source::classes`](super::Source::classes): the names of the subdirectories, sorted. One without samples counts too.
    #[must_use]
    pub fn classes(&self) -> &[String] {
        &self.table.classes
    }

    /// What is below its directory and cannot be a sample: special files, and links that dangle or loop. For lines and
    /// archives, it also has one example if other files look like a part of the data, such as large `.json` files.
    #[must_use]
    pub fn skipped(&self) -> &[RemotePath] {
        &self.table.skipped
    }

    /// The [id](crate::meta::SnapshotInfo::id) of the snapshot that its directory is in.
    #[must_use]
    pub fn snapshot_id(&self) -> Option<String> {
        self.table.frozen.as_ref().map(|directory| directory.snapshot_id())
    }

    /// The dataset of some samples, such as a split for validation. They get new indices in this order.
    ///
    /// # Errors
    /// `InvalidInput` for an index beyond the end.
    pub fn subset(&self, indices: impl IntoIterator<Item = usize>) -> Result<SampleSet> {
        let (mut hasher, mut subset) = (blake3::Hasher::new_keyed(&self.fingerprint), Vec::new());
        for index in indices {
            subset.push(self.number_of(index)? as u32);
            hasher.update(&(index as u64).to_le_bytes());
        }
        Ok(SampleSet { subset: Some(subset.into()), fingerprint: hasher.finalize().into(), ..self.clone() })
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
        Box::pin(async move {
            if !self.table.sources.is_empty() {
                return self.get_of_sources(indices).await;
            }
            let (SampleSet { client, table, .. }, mut rows) = (self, Vec::with_capacity(indices.len()));
            for &index in indices {
                rows.extend(self.rows_of(index)?);
            }
            if let Some(directory) = &table.frozen {
                directory.confirm(client).await?;
            }
            let described = table.rows.describe(client, &rows).await?;
            let contents = table.rows.open(client, &rows, Some(&described)).await?.read_to_end().await;
            let has_fields = matches!(&table.rows, SampleRows::Records(records) if records.has_fields());
            let (mut read, mut samples) = (described.into_iter().zip(contents), Vec::with_capacity(indices.len()));
            for &index in indices {
                let rows = self.rows_of(index)?;
                let class = table.class_ends.partition_point(|&end| end <= rows.start as usize);
                let (class, parts) = ((class < table.classes.len()).then_some(class), Vec::with_capacity(rows.len()));
                let mut sample = Sample { index, source: 0, class, name: Vec::new(), parts, fields: Vec::new() };
                for (row, content) in read.by_ref().take(rows.len()) {
                    if sample.parts.is_empty() {
                        sample.name = row.name;
                    }
                    sample.parts.push(content?);
                }
                if has_fields {
                    sample.split_fields()?;
                }
                samples.push(sample);
            }
            Ok(samples)
        })
    }

    pub(super) fn number_of(&self, index: usize) -> Result<usize> {
        if index >= self.len() {
            return Err(invalid(format!("there is no sample {index}: the dataset has {}", self.len())));
        }
        Ok(self.subset.as_ref().map_or(index, |subset| subset[index] as usize))
    }

    pub(super) fn rows_of(&self, index: usize) -> Result<Range<u32>> {
        let number = self.number_of(index)?;
        let (start, end) = match &self.table.ends {
            Some(ends) => (number.checked_sub(1).map_or(0, |before| ends[before]), ends[number]),
            None => (self.table.used.start + number, self.table.used.start + number + 1),
        };
        Ok(start as u32..end as u32)
    }
}

/// For the agent. Its peers make samples of the rows.
#[doc(hidden)]
impl SampleSet {
    #[must_use]
    pub fn of_listing(client: &Client, listing: DatasetListing) -> SampleSet {
        let rows = ListedRows::new(listing, ListedScope::Current);
        SampleSet::new(client, SampleTable::new(rows.len(), SampleRows::Listed(rows)))
    }

    pub async fn of_index(client: &Client, directory: Arc<FrozenDirectory>, selection: Selection) -> Result<SampleSet> {
        let rows = IndexedRows { directory, selection };
        let count = rows.view().await?.totals().0 as usize;
        Ok(SampleSet::new(client, SampleTable::new(count, SampleRows::Indexed(rows))))
    }

    #[must_use]
    pub fn record_rows(&self) -> Option<&RecordRows> {
        if let SampleRows::Records(records) = &self.table.rows { Some(records) } else { None }
    }

    pub fn describe_rows<'a>(&'a self, rows: &'a [u32]) -> BoxFuture<'a, Result<Vec<ViewRow>>> {
        self.table.rows.describe(&self.client, rows)
    }

    pub fn open_rows<'a>(&'a self, rows: &'a [u32]) -> BoxFuture<'a, Result<BatchReader>> {
        self.table.rows.open(&self.client, rows, None)
    }
}

impl AsRef<SampleSet> for SampleSet {
    fn as_ref(&self) -> &SampleSet {
        self
    }
}

impl fmt::Debug for SampleSet {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("SampleSet")
            .field("len", &self.len())
            .field("snapshot", &self.snapshot_id())
            .finish_non_exhaustive()
    }
}
