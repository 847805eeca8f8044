//! Orders whose entries are positions in one or more [`DatasetListing`]s, each with an optional byte range.
//!
//! A sampler already produces such indices. So a dataset is listed once, and no epoch sends or resolves a path.

use super::Orders;
use crate::client::records::EntryList;
use crate::client::records::entries::{AnnouncedOrder, OrderPlace};
use crate::client::tables::catalog::source::Scope;
use crate::client::tables::file_listing::DatasetListing;
use crate::credentials::UserCredentials;
use crate::error::Result;
use crate::namespace::shown;
use crate::policy::OrderName;
use std::collections::BTreeSet;
use std::ops::Range;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::integrity::FileHash;

/// The order in which one reader will pass the files of a listing to [`read_batch`](crate::Client::read_batch).
#[derive(Clone, Debug)]
pub struct IndexOrder {
    /// The name that the reader's epochs share.
    pub name: OrderName,
    /// The number of the epoch.
    pub epoch: u64,
    /// The files that the indices refer to.
    pub listing: DatasetListing,
    /// Positions in the listing.
    pub indices: Vec<u32>,
    /// How many workers take batches in turn.
    pub workers: usize,
    /// The samples in one batch.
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

impl Orders {
    /// See [`Client::list_files`](crate::Client::list_files).
    pub(in crate::client) async fn list_files(&self, path: &[u8]) -> Result<DatasetListing> {
        if let Some(frozen) = self.frozen.open(path, None).await? {
            return frozen.list(&self.frozen).await;
        }
        if self.sources.caches_metadata {
            self.sources.namespace().cache_metadata().await;
        }
        self.listings.get(self.sources.namespace(), path).await
    }

    /// See [`Client::list_directories`](crate::Client::list_directories).
    pub(in crate::client) async fn list_directories(&self, paths: BTreeSet<Vec<u8>>) -> Result<DatasetListing> {
        if self.sources.caches_metadata {
            self.sources.namespace().cache_metadata().await;
        }
        let catalog = self.catalog(Scope::Folders(paths), &UserCredentials::ROOT).await?;
        Ok(DatasetListing::of_frozen(catalog.table.clone()))
    }

    /// See [`Client::announce_listed`](crate::Client::announce_listed).
    pub(in crate::client) async fn announce_listed(
        &self,
        place: OrderPlace,
        listings: Vec<DatasetListing>,
        entries: Box<dyn Iterator<Item = ListedEntry> + Send>,
    ) -> Result<AnnouncedOrder> {
        let entries = blocking(move || Ok(resolve(&listings, entries))).await?;
        self.announce_entries(place, entries, None).await
    }
}
