//! [`SampleSet`]: a dataset. A *row* is one file or range, and a sample has one or more consecutive rows.

use super::files::{ListedRows, ListedScope};
use super::identity::DataSummary;
use super::invalid;
use super::records::RecordRows;
use super::rows::{IndexedRows, SampleRows};
use crate::client::{BatchReader, Client, DatasetListing, FrozenDirectory, OrderOwner, ViewRow};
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
    pub(super) summary: DataSummary,
    /// Its clones share what the cache has learned from their batches.
    pub(super) orders: Arc<OrderOwner>,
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

    pub fn len(&self) -> usize {
        self.ends.as_ref().map_or(self.used.len(), Vec::len)
    }
}

impl SampleSet {
    pub(super) fn new(client: &Client, table: SampleTable) -> Self {
        let summary = DataSummary { samples: table.len(), ..DataSummary::default() };
        SampleSet {
            client: client.clone(),
            table: Arc::new(table),
            subset: None,
            summary,
            orders: client.order_owner().into(),
        }
    }

    /// The number of samples.
    pub fn len(&self) -> usize {
        self.summary.samples
    }

    /// Whether it has no samples.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// With [`Source::classes`](super::Source::classes): the names of the subdirectories, sorted. One without samples counts too.
    pub fn classes(&self) -> &[String] {
        &self.table.classes
    }

    /// The [class](super::Sample::class) of a sample, without any request.
    ///
    /// # Errors
    /// `InvalidInput` for an index beyond the end.
    pub fn class_of(&self, index: usize) -> Result<Option<usize>> {
        if !self.table.sources.is_empty() {
            let (source, index) = self.locate(index)?;
            let (_, data) = &self.table.sources[source];
            return data.class_of(index);
        }
        let row = self.rows_of(index)?.start as usize;
        let class = self.table.class_ends.partition_point(|&end| end <= row);
        Ok((class < self.table.classes.len()).then_some(class))
    }

    /// What is below its directory and cannot be a sample: special files, and links that dangle or loop. A link
    /// without a target is an error instead if it has the name of a sample.
    pub fn skipped(&self) -> &[RemotePath] {
        &self.table.skipped
    }

    /// The [id](crate::meta::SnapshotInfo::id) of the snapshot that it reads. Several are separated by commas.
    pub fn snapshot_id(&self) -> Option<String> {
        self.summary.identity.snapshot.clone()
    }

    /// The dataset of some samples, such as a split for validation. They get new indices in this order.
    ///
    /// # Errors
    /// `InvalidInput` for an index beyond the end.
    pub fn subset(&self, indices: impl IntoIterator<Item = usize>) -> Result<SampleSet> {
        let checked = indices.into_iter().map(|index| Ok((index, self.number_of(index)? as u32)));
        let (indices, numbers): (Vec<_>, Vec<_>) = checked.collect::<Result<_>>()?;
        let orders = self.client.order_owner().into();
        Ok(SampleSet { subset: Some(numbers.into()), summary: self.summary.subset(&indices), orders, ..self.clone() })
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
    pub fn of_listing(client: &Client, listing: DatasetListing) -> SampleSet {
        let rows = ListedRows::new(listing, ListedScope::Current);
        SampleSet::new(client, SampleTable::new(rows.len(), SampleRows::Listed(rows)))
    }

    pub async fn of_index(client: &Client, directory: Arc<FrozenDirectory>, selection: Selection) -> Result<SampleSet> {
        let rows = IndexedRows { directory, selection };
        let count = rows.view().await?.totals().0 as usize;
        Ok(SampleSet::new(client, SampleTable::new(count, SampleRows::Indexed(rows))))
    }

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
