//! Announces samples of a dataset as one order, however many sources it has, and whether they are files or ranges.

use super::rows::LocatedRows;
use super::sample_set::SampleSet;
use crate::client::{AnnouncedOrder, ListedEntry, OrderPlace};
use crate::error::Result;
use futures::future::BoxFuture;
use torchfs_protocol::blocking::blocking;

#[doc(hidden)]
impl SampleSet {
    /// Announces a part of an epoch. The batch size counts samples. Wrong indices are left out.
    pub fn announce_samples(
        &self,
        mut place: OrderPlace,
        indices: Vec<usize>,
    ) -> BoxFuture<'_, Result<AnnouncedOrder>> {
        Box::pin(async move {
            let samples = indices.len().max(1);
            let data = self.clone();
            let tables = blocking(move || Ok(data.rows_by_table(indices.into_iter().enumerate().collect()))).await?;

            // The place of each row's sample, and its source.
            let mut turns: Vec<(u32, u32)> = Vec::new();
            let mut sources = Vec::with_capacity(tables.len());
            for (source, (table, rows)) in (0..).zip(tables) {
                turns.extend(rows.iter().map(|&(place, _)| (place as u32, source)));
                let rows = rows.into_iter().map(|(_, row)| row).collect();
                sources.push(table.rows.locate(&self.client, rows, !place.continues).await?);
            }
            place.batch_size = place.batch_size.saturating_mul(turns.len()).div_ceil(samples);
            let in_order = move || {
                turns.sort();
                Ok(turns.into_iter().map(|(_, source)| source))
            };
            self.announce_located(place, sources, blocking(in_order).await?).await
        })
    }

    /// The same for rows of a dataset with one source.
    pub fn announce_rows(&self, place: OrderPlace, rows: Vec<u32>) -> BoxFuture<'_, Result<AnnouncedOrder>> {
        Box::pin(async move {
            let turns = std::iter::repeat_n(0, rows.len());
            let source = self.table.rows.locate(&self.client, rows, !place.continues).await?;
            self.announce_located(place, vec![source], turns).await
        })
    }

    /// Each of `turns` names the source whose next row follows.
    fn announce_located(
        &self,
        place: OrderPlace,
        sources: Vec<LocatedRows>,
        turns: impl Iterator<Item = u32> + Send + 'static,
    ) -> BoxFuture<'_, Result<AnnouncedOrder>> {
        let listings = sources.iter().map(|source| source.listing.clone()).collect();
        let mut taken = vec![0; sources.len()];
        let entry = move |listing: u32| {
            let source = &sources[listing as usize];
            let row = taken[listing as usize];
            taken[listing as usize] += 1;
            ListedEntry {
                listing,
                position: source.positions[row],
                range: source.ranges.get(row).map(|it| it.range.offsets()),
                hash: source.ranges.get(row).and_then(|it| it.hash),
            }
        };
        self.client.announce_listed(place, listings, Box::new(turns.map(entry)))
    }
}
