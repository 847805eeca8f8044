//! Chooses the prefetcher for a named order, by the sizes and repeats of its entries.
//!
//! Byte ranges, and small files that are read once, are prefetched into memory ([`records`](crate::client::records)).
//! Orders with many large or repeated files go to a *timeline* of the disk cache, which knows the next use of each file
//! and evicts by it. "Where an order waits" in docs/internals/cache.md has all rules.

use super::Orders;
use crate::cache::Cache;
use crate::client::batch::ReadSources;
use crate::client::records::entries::{AnnouncedOrder, OrderPlace, check_epoch};
use crate::client::records::{EntryList, RecordOrders};
use crate::client::tables::catalog::Catalog;
use crate::error::{Error, ErrorKind, Result};
use crate::policy::{OrderName, Schedule};
use futures::future::BoxFuture;
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;

/// An order waits in memory if at most this part of its entries are large or repeated files.
const UNSUITED_PART: u64 = 16;

impl Orders {
    /// Announces a part of an order. `catalog` is that of its only table, if the caller has it.
    pub(super) fn announce_entries(
        &self,
        mut place: OrderPlace,
        entries: EntryList,
        catalog: Option<Arc<Catalog>>,
    ) -> BoxFuture<'_, Result<AnnouncedOrder>> {
        Box::pin(async move {
            check_epoch(place.epoch)?;
            let announced = AnnouncedOrder { epoch: place.epoch, ..entries.announced.clone() };
            if announced.entries == 0 {
                let first = announced.first_unknown.map(|it| format!(", the first entry is {it}")).unwrap_or_default();
                return Err(Error::new(ErrorKind::InvalidInput, format!("epoch {} names no file{first}", place.epoch)));
            }
            let sources = self.sources.guard();
            let cache = self.sources.cache.clone();
            if let Some(cache) = cache.clone().filter(|cache| self.needs_timeline(cache, &place, &entries)) {
                let (table, numbers) = blocking(move || entries.into_one_table()).await?;
                let catalog = match catalog {
                    Some(catalog) => catalog,
                    None => self.catalogs.of_table(self.sources.namespace(), table).await?,
                };
                blocking(move || announce_on_timeline(&sources.records, &cache, &place, &catalog, numbers)).await?;
                return Ok(announced);
            }

            let announce = move || {
                if let Some(cache) = cache.filter(|cache| cache.has_order(&place.name)) {
                    cache.forget_named(&place.name);
                    place.continues = false;
                }
                sources.records.announce(place, entries)
            };
            blocking(announce).await?;
            self.records.prefetch();
            Ok(announced)
        })
    }

    fn needs_timeline(&self, cache: &Cache, place: &OrderPlace, entries: &EntryList) -> bool {
        let records = &self.records;
        let unsuited_max = entries.count() / UNSUITED_PART;
        // A timeline would evict all that lies beyond the short parts in which such a dataset is known.
        let is_known_in_parts = entries.tables().any(|table| table.is_part());
        if entries.has_ranges() {
            return false;
        }
        if cache.has_order(&place.name) {
            return true;
        }
        if records.has(&place.name) {
            return !place.continues && !is_known_in_parts && entries.large_files > unsuited_max;
        }
        let mean_bytes = entries.announced.bytes / entries.count();
        let turn_bytes = mean_bytes * place.turn_entries().min(entries.count());
        // The order of one process does not decide what a shared cache evicts.
        let repeated = if cache.knows_next_uses() { entries.announced.repeated } else { 0 };
        let is_unsuited = entries.large_files + repeated > unsuited_max || turn_bytes > records.next_share_bytes() / 2;
        cache.has_own_policy() || (is_unsuited && !is_known_in_parts)
    }
}

fn announce_on_timeline(
    records: &RecordOrders,
    cache: &Cache,
    place: &OrderPlace,
    catalog: &Catalog,
    numbers: Vec<u32>,
) -> Result<()> {
    let order = numbers.into_iter().filter_map(|number| catalog.index(number)).collect();
    let schedule = Schedule::new(place.epoch, catalog.dataset().clone(), order)?;
    let mut schedule = schedule.with_workers(place.workers.max(1), place.batch_size.max(1));
    schedule.continues = place.continues;

    catalog.adopt_dataset_id(records.dataset_id(&place.name, place.epoch, false, catalog.dataset().id()));
    cache.announce_named(&place.name, schedule)?;
    records.forget_from(&place.name, place.epoch);
    Ok(())
}

/// Removes all epochs of a name, wherever they wait.
pub(in crate::client) fn forget_named(sources: &ReadSources, name: &OrderName) {
    let _entered = sources.namespace().home().enter();
    sources.records.forget_from(name, 0);
    if let Some(cache) = &sources.cache {
        cache.forget_named(name);
    }
}
