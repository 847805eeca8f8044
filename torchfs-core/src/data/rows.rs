//! [`SampleRows`]: the files or ranges of a dataset by their numbers. It reads them, and announces their orders.

use super::files::ListedRows;
use super::lines::LineRows;
use super::ranges::RangeFiles;
use crate::client::{
    AnnouncedOrder, BatchReader, Client, DatasetView, FrozenDirectory, IndexOrder, PathList, RecordOrder, RecordRange,
    ViewRow,
};
use crate::error::{Error, ErrorKind, Result};
use crate::policy::OrderName;
use crate::snapshot_index::Selection;
use futures::future::BoxFuture;
use std::sync::Arc;

#[derive(Debug)]
pub(super) enum SampleRows {
    Listed(ListedRows),
    Indexed(IndexedRows),
    /// With all archives of the view, and the row behind the last one of each.
    Archived(IndexedRows, RangeFiles, Vec<usize>),
    Ranges(RangeFiles, Vec<RecordRange>),
    Lines(LineRows),
}

/// Rows that stay in the index of a snapshot.
#[derive(Debug)]
pub(super) struct IndexedRows {
    pub directory: Arc<FrozenDirectory>,
    pub selection: Selection,
}

/// The reader and the epoch that a part of an order belongs to. See [`IndexOrder`].
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct OrderPlace {
    pub name: OrderName,
    pub epoch: u64,
    pub workers: usize,
    pub batch_size: usize,
    pub continues: bool,
}

impl IndexedRows {
    /// The directory may have got another index.
    pub async fn view(&self) -> Result<Arc<DatasetView>> {
        let gone = || Error::new(ErrorKind::Stale, "the snapshot has no index any more, so make the dataset again");
        self.directory.view(self.selection.clone()).await?.ok_or_else(gone)
    }
}

impl SampleRows {
    pub fn describe<'a>(&'a self, client: &'a Client, rows: &'a [u32]) -> BoxFuture<'a, Result<Vec<ViewRow>>> {
        Box::pin(async move {
            match self {
                SampleRows::Listed(listed) => Ok(rows.iter().map(|&row| listed.describe(row)).collect()),
                SampleRows::Indexed(indexed) | SampleRows::Archived(indexed, ..) => {
                    indexed.view().await?.rows(client, rows).await
                }
                SampleRows::Lines(lines) => lines.describe(client, rows).await,
                SampleRows::Ranges(files, ranges) => {
                    let describe = |&row: &u32| {
                        let RecordRange { file, offset, len } = ranges[row as usize];
                        ViewRow { name: files.0[file as usize].0.bytes().to_vec(), offset, size: len.into() }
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
                (
                    SampleRows::Archived(_, files, ends) | SampleRows::Lines(LineRows { files, ends, .. }),
                    Some(described),
                ) => files.open(client, &in_archives(ends, rows, described)).await,
                (SampleRows::Archived(..) | SampleRows::Lines(_), None) => {
                    self.open(client, rows, Some(&self.describe(client, rows).await?)).await?
                }
                (SampleRows::Ranges(files, ranges), _) => files.open(client, &chosen(ranges, rows)).await,
            })
        })
    }

    pub fn are_files(&self) -> bool {
        matches!(self, SampleRows::Listed(_) | SampleRows::Indexed(_))
    }

    pub async fn announce(&self, client: &Client, place: OrderPlace, rows: Vec<u32>) -> Result<AnnouncedOrder> {
        let (listing, indices) = match self {
            SampleRows::Listed(listed) => {
                if !place.continues {
                    listed.refresh(client).await?;
                }
                listed.order(rows).await?
            }
            SampleRows::Indexed(indexed) => indexed.view().await?.part(client, rows).await?,
            SampleRows::Archived(..) | SampleRows::Ranges(..) | SampleRows::Lines(_) => {
                return announce_ranges(client, place, vec![(self, rows.into_iter().enumerate().collect())]).await;
            }
        };
        let OrderPlace { name, epoch, workers, batch_size, continues } = place;
        client.announce_indices(IndexOrder { name, epoch, listing, indices, workers, batch_size, continues }).await
    }
}

/// Rows, each with the place of its sample in an order.
pub(super) type PlacedRows = Vec<(usize, u32)>;

/// Announces the ranges of any number of datasets as one order.
pub(super) async fn announce_ranges(
    client: &Client,
    OrderPlace { name, epoch, workers, batch_size, continues }: OrderPlace,
    sources: Vec<(&SampleRows, PlacedRows)>,
) -> Result<AnnouncedOrder> {
    let (mut paths, mut placed) = (PathList::default(), Vec::new());
    for (source, rows) in sources {
        let (places, rows): (Vec<usize>, Vec<u32>) = rows.into_iter().unzip();
        let (files, mut ranges) = match source {
            SampleRows::Listed(_) | SampleRows::Indexed(_) => continue,
            SampleRows::Ranges(files, ranges) => (files, chosen(ranges, &rows)),
            SampleRows::Archived(_, files, ends) | SampleRows::Lines(LineRows { files, ends, .. }) => {
                (files, in_archives(ends, &rows, &source.describe(client, &rows).await?))
            }
        };
        files.renumber(&mut ranges, &mut paths);
        placed.extend(places.into_iter().zip(ranges));
    }
    placed.sort_by_key(|(place, _)| *place);
    let order = RecordOrder::new(name, epoch, paths, placed.into_iter().map(|(_, range)| range).collect());
    client.announce_records(order.with_workers(workers, batch_size).continuing(continues)).await
}

fn chosen(ranges: &[RecordRange], rows: &[u32]) -> Vec<RecordRange> {
    rows.iter().map(|&row| ranges[row as usize]).collect()
}

fn in_archives(ends: &[usize], rows: &[u32], described: &[ViewRow]) -> Vec<RecordRange> {
    let archive = |row: u32| ends.partition_point(|&end| end <= row as usize) as u32;
    rows.iter().zip(described).map(|(&row, it)| RecordRange::new(archive(row), it.offset, it.size as u32)).collect()
}
