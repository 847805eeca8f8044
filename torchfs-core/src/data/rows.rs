//! [`SampleRows`]: the files or ranges of a dataset by their numbers. It reads them, and locates them for orders.

use super::arrays::ArrayRanges;
use super::files::ListedRows;
use super::ranges::{HashedRange, RangeFiles};
use super::records::RecordRows;
use crate::client::{BatchReader, Client, DatasetListing, DatasetView, FrozenDirectory, RecordRange, ViewRow};
use crate::error::{Error, ErrorKind, Result};
use crate::snapshot_index::Selection;
use futures::future::BoxFuture;
use std::sync::Arc;

#[derive(Debug)]
pub(super) enum SampleRows {
    Listed(ListedRows),
    Indexed(IndexedRows),
    Ranges(RangeFiles, RangeList),
    Records(RecordRows),
}

#[derive(Debug)]
pub(super) enum RangeList {
    Listed(Vec<RecordRange>),
    Arrays(ArrayRanges),
}

impl RangeList {
    fn get(&self, row: u32) -> RecordRange {
        match self {
            RangeList::Listed(ranges) => ranges[row as usize],
            RangeList::Arrays(arrays) => arrays.range(row),
        }
    }
}

/// Rows that stay in the index of a snapshot.
#[derive(Debug)]
pub(super) struct IndexedRows {
    pub directory: Arc<FrozenDirectory>,
    pub selection: Selection,
}

impl IndexedRows {
    /// The directory may have got another index.
    pub async fn view(&self) -> Result<Arc<DatasetView>> {
        let gone = || Error::new(ErrorKind::Stale, "the snapshot has no index any more, so make the dataset again");
        self.directory.view(self.selection.clone()).await?.ok_or_else(gone)
    }
}

impl SampleRows {
    pub fn arrays(&self) -> Option<&ArrayRanges> {
        if let SampleRows::Ranges(_, RangeList::Arrays(arrays)) = self { Some(arrays) } else { None }
    }

    /// `None` for whole files.
    pub fn range_files(&self) -> Option<&RangeFiles> {
        match self {
            SampleRows::Listed(_) | SampleRows::Indexed(_) => None,
            SampleRows::Ranges(files, _) | SampleRows::Records(RecordRows { files, .. }) => Some(files),
        }
    }

    /// Empty for whole files.
    pub async fn ranges(&self, client: &Client, rows: &[u32]) -> Result<Vec<HashedRange>> {
        match self {
            SampleRows::Listed(_) | SampleRows::Indexed(_) => Ok(Vec::new()),
            SampleRows::Ranges(_, ranges) => Ok(chosen(ranges, rows)),
            SampleRows::Records(records) => records.ranges(client, rows).await,
        }
    }

    pub fn describe<'a>(&'a self, client: &'a Client, rows: &'a [u32]) -> BoxFuture<'a, Result<Vec<ViewRow>>> {
        Box::pin(async move {
            match self {
                SampleRows::Listed(listed) => Ok(rows.iter().map(|&row| listed.describe(row)).collect()),
                SampleRows::Indexed(indexed) => indexed.view().await?.rows(client, rows).await,
                SampleRows::Records(records) => records.describe(client, rows).await,
                SampleRows::Ranges(files, ranges) => {
                    let describe = |&row: &u32| {
                        let RecordRange { file, offset, len } = ranges.get(row);
                        ViewRow {
                            name: files.versions[file as usize].0.bytes().to_vec(),
                            offset,
                            size: len.into(),
                            hash: None,
                        }
                    };
                    Ok(rows.iter().map(describe).collect())
                }
            }
        })
    }

    /// `described` spares archives a second read of their index.
    pub fn open<'a>(
        &'a self,
        client: &'a Client,
        rows: &'a [u32],
        described: Option<&'a [ViewRow]>,
    ) -> BoxFuture<'a, Result<BatchReader>> {
        Box::pin(async move {
            Ok(match (self, described) {
                (SampleRows::Listed(listed), _) => listed.open(client, rows).await,
                (SampleRows::Indexed(indexed), _) => indexed.view().await?.open_batch(client, rows).await?,
                (SampleRows::Records(records), Some(described)) => {
                    let range = |(&row, it): (&u32, &ViewRow)| records.range_of(row, it.record());
                    let ranges: Vec<_> = rows.iter().zip(described).map(range).collect();
                    records.files.open(client, &ranges).await
                }
                (SampleRows::Records(records), None) => {
                    records.files.open(client, &records.ranges(client, rows).await?).await
                }
                (SampleRows::Ranges(files, ranges), _) => files.open(client, &chosen(ranges, rows)).await,
            })
        })
    }

    /// The files of rows as an order names them. `begins_epoch` looks for changed files first.
    pub async fn locate(&self, client: &Client, rows: Vec<u32>, begins_epoch: bool) -> Result<LocatedRows> {
        let files = match self {
            SampleRows::Listed(listed) => {
                if begins_epoch {
                    listed.refresh(client).await?;
                }
                let (listing, positions) = listed.order(rows).await?;
                return Ok(LocatedRows { listing, positions, ranges: Vec::new() });
            }
            SampleRows::Indexed(indexed) => {
                let (listing, positions) = indexed.view().await?.part(client, rows).await?;
                return Ok(LocatedRows { listing, positions, ranges: Vec::new() });
            }
            SampleRows::Ranges(files, _) | SampleRows::Records(RecordRows { files, .. }) => files,
        };
        let ranges = self.ranges(client, &rows).await?;
        let positions = ranges.iter().map(|it| it.range.file).collect();
        Ok(LocatedRows { listing: files.listing(client).await?, positions, ranges })
    }
}

/// Rows in a listing.
pub(super) struct LocatedRows {
    pub listing: DatasetListing,
    /// The position of the file of each row.
    pub positions: Vec<u32>,
    /// Empty for whole files.
    pub ranges: Vec<HashedRange>,
}

/// Rows, each with the place of its sample in an order.
pub(super) type PlacedRows = Vec<(usize, u32)>;

fn chosen(ranges: &RangeList, rows: &[u32]) -> Vec<HashedRange> {
    rows.iter().map(|&row| HashedRange { range: ranges.get(row), hash: None }).collect()
}
