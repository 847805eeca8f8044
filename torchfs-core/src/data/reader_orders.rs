//! [`ReaderOrders`]: the announced orders of one reader. All its ranges share one. Each listing of files needs its own.

use super::rows::{OrderPlace, PlacedRows, announce_ranges};
use super::sample_set::SampleTable;
use crate::client::Client;
use crate::error::{ErrorKind, Result};
use crate::policy::OrderName;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Makes the names of orders distinct.
static NAMES: AtomicU64 = AtomicU64::new(0);

/// The name and the last announced epoch of each order, by the number of its table. That of the ranges has none.
#[derive(Default)]
pub(super) struct ReaderOrders(BTreeMap<Option<usize>, (OrderName, Option<u64>)>);

impl ReaderOrders {
    pub fn names(&self) -> Vec<OrderName> {
        self.0.values().map(|(name, _)| name.clone()).collect()
    }

    /// Announces the next part of an epoch, which has so many batches.
    pub async fn announce(
        &mut self,
        client: &Client,
        epoch: u64,
        batches: usize,
        mut tables: Vec<(Arc<SampleTable>, PlacedRows)>,
    ) -> Result<()> {
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        for (number, (table, rows)) in tables.iter_mut().enumerate().filter(|(_, (_, rows))| !rows.is_empty()) {
            parts
                .entry(table.rows.are_files().then_some(number))
                .or_default()
                .push((&table.rows, std::mem::take(rows)));
        }
        for (key, sources) in parts {
            let new_name = || OrderName::new(&format!("batches {}", NAMES.fetch_add(1, Relaxed))).expect("is short");
            let (name, last) = self.0.entry(key).or_insert_with(|| (new_name(), None));
            let count: usize = sources.iter().map(|(_, rows)| rows.len()).sum();
            let (batch_size, continues) = (count.div_ceil(batches), *last == Some(epoch));
            let place = OrderPlace { name: name.clone(), epoch, workers: 1, batch_size, continues };
            let announced = match key {
                Some(_) => {
                    let rows = sources[0].1.iter().map(|(_, row)| *row).collect();
                    Box::pin(sources[0].0.announce(client, place, rows)).await
                }
                None => Box::pin(announce_ranges(client, place, sources)).await,
            };
            match announced {
                Ok(_) => *last = Some(epoch),
                Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::TooLarge) => {
                    return Err(error);
                }
                // Either the cause is over by their turn, or their batches report it.
                Err(error) => tracing::warn!("{count} files or ranges are not prefetched: {error}"),
            }
        }
        Ok(())
    }
}
