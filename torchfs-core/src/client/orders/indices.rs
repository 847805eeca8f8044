//! Orders of indices into a [`DatasetListing`]: [`Client::list_files`], [`Client::announce_indices`].
//!
//! Small files that are read once wait in memory, like records. All other orders go to the timelines of the cache, which
//! know the next use of each file (docs/decisions/0090-passing-files.md).

use super::catalog::Scope;
use super::entries::AnnouncedOrder;
use super::epochs::EpochOrder;
use super::file_listing::DatasetListing;
use super::records::{ListedOrder, OrderPart, PartEntries};
use crate::blocking::blocking;
use crate::client::{BatchReader, Client};
use crate::credentials::UserCredentials;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::shown;
use crate::policy::OrderName;
use std::collections::BTreeSet;
use std::sync::Arc;

/// An order waits in memory if at most this part of its entries does not suit that.
const UNSUITED_PART: u64 = 16;

/// Larger files do not suit it.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// The order in which one reader will pass the files of a listing to [`Client::read_batch`].
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct IndexOrder {
    pub name: OrderName,
    pub epoch: u64,
    pub listing: DatasetListing,
    /// Positions in the listing.
    pub indices: Vec<u32>,
    pub workers: usize,
    pub batch_size: usize,
    /// Whether it is a further part of the name's last epoch.
    pub continues: bool,
}

impl IndexOrder {
    /// Resolves the entries. Also returns how many are large, repeated, or not in one stripe.
    fn resolve(&self) -> Result<(AnnouncedOrder, ListedOrder, u64)> {
        let table = &self.listing.table;
        let mut announced = AnnouncedOrder { epoch: self.epoch, ..AnnouncedOrder::default() };
        let (mut order, mut unsuited) = (ListedOrder::new(table.clone(), self.indices.len()), 0);
        for &index in &self.indices {
            let Some(&number) = table.sorted().get(index as usize) else {
                let entry =
                    || format!("index {index} of the {} files below {}", table.sorted().len(), shown(table.root()));
                announced.unknown += 1;
                announced.first_unknown.get_or_insert_with(entry);
                continue;
            };
            let (bytes, is_repeated) = (table.file(number).bytes, order.push(number));
            if is_repeated {
                announced.repeated += 1;
                let [prefix, name] = table.path(number);
                announced.first_repeated.get_or_insert_with(|| shown(&[table.root(), prefix, name].concat()));
            }
            (announced.entries, announced.bytes) = (announced.entries + 1, announced.bytes.saturating_add(bytes));
            let is_elsewhere = bytes > 0 && table.place(number).is_none();
            unsuited += u64::from(is_repeated || bytes > SMALL_BYTES_MAX || is_elsewhere);
        }
        if announced.entries == 0 {
            let first =
                announced.first_unknown.map(|first| format!(", the first entry is {first}")).unwrap_or_default();
            return Err(Error::new(ErrorKind::InvalidInput, format!("epoch {} names no file{first}", self.epoch)));
        }
        Ok((announced, order, unsuited))
    }
}

#[doc(hidden)]
impl Client {
    /// Lists the regular files below a directory, or returns their last listing if nothing has changed. It then resolves the
    /// paths of batches.
    pub async fn list_files(&self, path: &[u8]) -> Result<DatasetListing> {
        if let Some(frozen) = self.open_frozen(path, None).await? {
            return frozen.listing(self).await;
        }
        if self.inner.orders.caches_metadata {
            self.namespace().cache_metadata().await;
        }
        self.inner.orders.listings.get(self.namespace(), path).await
    }

    /// The files in these directories, by their paths from the root. Links to files count as files.
    pub(crate) async fn list_directories(&self, paths: BTreeSet<Vec<u8>>) -> Result<DatasetListing> {
        if self.inner.orders.caches_metadata {
            self.namespace().cache_metadata().await;
        }
        let catalogs = &self.inner.orders.catalogs;
        let catalog = catalogs.get(self, Scope::Folders(paths), &UserCredentials::ROOT).await?;
        Ok(DatasetListing::of_frozen(catalog.table.clone()))
    }

    /// Opens the files at these positions, in the versions that were listed.
    pub(crate) fn open_listed(&self, DatasetListing { table, .. }: &DatasetListing, positions: &[u32]) -> BatchReader {
        self.open_whole(positions.iter().map(|&at| Ok(table.batch_file(table.sorted()[at as usize]))))
    }

    /// As [`Client::announce`].
    pub async fn announce_indices(&self, order: IndexOrder) -> Result<AnnouncedOrder> {
        self.begin_announcement()?;
        let (order, (announced, listed, unsuited)) = blocking(move || order.resolve().map(|it| (order, it))).await?;
        let IndexOrder { name, epoch, listing, indices, workers, batch_size, continues } = order;
        // The epochs of a name stay together.
        let is_in_memory = self.inner.orders.records.has(&name)
            || self.inner.cache.as_ref().is_none_or(|cache| {
                let is_planned = cache.named_progress().iter().any(|(other, _)| *other == name);
                let is_suited = !is_planned && unsuited <= announced.entries / UNSUITED_PART;
                !cache.has_own_policy() && (is_suited || listing.table.is_part())
            });
        if !is_in_memory {
            let order = EpochOrder::indices(epoch, listing.table.root(), indices).with_name(name);
            let order = order.with_workers(workers, batch_size).continuing(continues);
            return self.announce_in(order, Some(listing.table)).await;
        }
        let turn_records = (workers.max(1) as u64).saturating_mul(batch_size.max(1) as u64);
        let part = OrderPart { epoch, continues, turn_records, entries: PartEntries::Files(Arc::new(listed)) };
        let client = self.clone();
        blocking(move || client.inner.orders.records.announce(name, part, Vec::new())).await?;
        self.inner.orders.records.prefetch();
        Ok(announced)
    }
}
