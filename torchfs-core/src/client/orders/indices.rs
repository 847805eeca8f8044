//! Orders of indices into a [`DatasetListing`]: [`Client::list_files`], [`Client::announce_indices`].

use super::catalog::Scope;
use super::entries::{AnnouncedOrder, OrderPlace};
use super::file_listing::DatasetListing;
use super::records::EntryList;
use crate::blocking::blocking;
use crate::client::batch::found::FoundFile;
use crate::client::{BatchReader, Client};
use crate::credentials::UserCredentials;
use crate::error::Result;
use crate::integrity::FileHash;
use crate::namespace::shown;
use crate::policy::OrderName;
use futures::future::BoxFuture;
use std::collections::BTreeSet;
use std::ops::Range;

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

/// An entry of an order over several listings.
#[derive(Clone, Debug)]
pub(crate) struct ListedEntry {
    /// The index of its listing.
    pub listing: u32,
    /// The position of its file there.
    pub position: u32,
    /// `None` for the whole file.
    pub range: Option<Range<u64>>,
    /// That of the range.
    pub hash: Option<FileHash>,
}

fn resolve(listings: &[DatasetListing], entries: impl Iterator<Item = ListedEntry>) -> EntryList {
    let mut list = EntryList::default();
    let tables: Vec<usize> = listings.iter().map(|listing| list.add_table(&listing.table, false)).collect();
    for ListedEntry { listing, position, range, hash } in entries {
        let table = &listings[listing as usize].table;
        match table.sorted().get(position as usize) {
            Some(&number) => list.push_hashed(tables[listing as usize], number, range, hash),
            None => list.announced.add_unknown(|| {
                format!("index {position} of the {} files below {}", table.sorted().len(), shown(table.root()))
            }),
        }
    }
    list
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
        self.open_whole(positions.iter().map(|&at| Ok(FoundFile::Row(table.clone(), table.sorted()[at as usize]))))
    }

    /// As [`Client::announce`].
    pub async fn announce_indices(&self, order: IndexOrder) -> Result<AnnouncedOrder> {
        let IndexOrder { name, epoch, listing, indices, workers, batch_size, continues } = order;
        let place = OrderPlace { name, epoch, workers, batch_size, continues };
        let entries = indices.into_iter().map(|position| ListedEntry { listing: 0, position, range: None, hash: None });
        self.announce_listed(place, vec![listing], Box::new(entries)).await
    }

    /// Announces files and ranges of any number of listings as one order.
    pub(crate) fn announce_listed(
        &self,
        place: OrderPlace,
        listings: Vec<DatasetListing>,
        entries: Box<dyn Iterator<Item = ListedEntry> + Send>,
    ) -> BoxFuture<'_, Result<AnnouncedOrder>> {
        Box::pin(async move {
            self.begin_announcement()?;
            let entries = blocking(move || Ok(resolve(&listings, entries))).await?;
            self.announce_entries(place, entries, None).await
        })
    }
}
