//! [`EpochOrder`]: the public API that announces an epoch of whole files, by paths or by indices into a sorted
//! directory.
//!
//! An announcement gets a [`Catalog`] of the directories concerned, and resolves this rank's entries against it.
//! Entries without a file are skipped and counted. An order without a name goes straight to the disk cache, and
//! [`routing`](super::routing) decides for a named one.
//!
//! Orders only affect speed. Files that an order omits, or lists wrongly, are still read correctly.

use super::Orders;
use crate::cache::Cache;
use crate::client::records::EntryList;
use crate::client::records::entries::{
    AnnouncedOrder, OrderPlace, PathList, check_epoch, check_rank, directory_of, rank_share,
};
use crate::client::tables::catalog::source::Scope;
use crate::client::tables::catalog::{Catalog, Named};
use crate::client::tables::file_table::FileTable;
use crate::credentials::UserCredentials;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::{plain, shown};
use crate::policy::{ENTRIES_MAX, OrderName, Schedule};
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;

/// The order in which the files of an epoch will be read.
///
/// ```no_run
/// # use torchfs_core::{Client, EpochOrder};
/// # async fn run(client: &Client) -> torchfs_core::Result<()> {
/// // A sampler's order of the files below /train. This process is the second of four ranks.
/// let order = EpochOrder::indices(0, "/train", vec![3, 1, 2, 0]).with_rank(1, 4)?;
/// let announced = client.announce(order).await?;
/// println!("{} files will be fetched ahead", announced.entries);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct EpochOrder {
    name: Option<OrderName>,
    epoch: u64,
    entries: OrderEntries,
    /// The bytes of each entry, or `None` for its whole file. Empty if all are whole.
    ranges: Vec<Option<Range<u64>>>,
    rank: u32,
    world_size: u32,
    workers: usize,
    batch_size: usize,
    reader: Option<UserCredentials>,
    continues: bool,
}

#[derive(Clone, Debug)]
enum OrderEntries {
    Paths(PathList),
    Indices { directory: Vec<u8>, indices: Vec<u32> },
}

impl EpochOrder {
    /// An order of paths from the root of the file system, with or without a leading `/`. Symbolic links to directories
    /// are followed, but the files themselves must not be links.
    pub fn paths(epoch: u64, paths: impl Into<PathList>) -> EpochOrder {
        EpochOrder::of(epoch, OrderEntries::Paths(paths.into()))
    }

    /// An order of indices into the sorted list of a directory's regular files.
    ///
    /// The list contains all regular files below the directory, at any depth, sorted by the bytes of their relative
    /// paths (like `LC_ALL=C sort`, or Python's `sorted` for byte strings). The first file has index 0. Links to files
    /// and other entries are not counted. A file with several names is counted once per name. Snapshots below a live
    /// directory are left out, unlike in a [walk](crate::Client::walk).
    pub fn indices(epoch: u64, directory: impl Into<Vec<u8>>, indices: Vec<u32>) -> EpochOrder {
        EpochOrder::of(epoch, OrderEntries::Indices { directory: directory.into(), indices })
    }

    fn of(epoch: u64, entries: OrderEntries) -> EpochOrder {
        EpochOrder {
            name: None,
            epoch,
            entries,
            ranges: Vec::new(),
            rank: 0,
            world_size: 1,
            workers: 1,
            batch_size: 1,
            reader: None,
            continues: false,
        }
    }

    /// Makes this an epoch of one of several readers of the client, such as one data loader of one rank. Each name has
    /// its own epoch numbers and advances at its own pace. Its epochs stay until they are read or
    /// [forgotten](crate::Client::forget_named).
    #[must_use]
    pub fn with_name(mut self, name: OrderName) -> EpochOrder {
        self.name = Some(name);
        self
    }

    /// Declares that several clients share the order. This client reads the entries `rank`, `rank + world_size` and so
    /// on. If the number of entries is not divisible, the first entries are read again at the end, like in torch's
    /// `DistributedSampler`.
    ///
    /// # Errors
    /// `InvalidInput` if `rank` is not below `world_size`.
    pub fn with_rank(mut self, rank: u32, world_size: u32) -> Result<EpochOrder> {
        check_rank(rank, world_size)?;
        (self.rank, self.world_size) = (rank, world_size);
        Ok(self)
    }

    /// Declares that the workers of a data loader read the order, each a whole batch in turn; see
    /// [`Schedule::with_workers`]. With 0 workers, the loader itself reads.
    #[must_use]
    pub fn with_workers(mut self, workers: usize, batch_size: usize) -> EpochOrder {
        (self.workers, self.batch_size) = (workers.max(1), batch_size.max(1));
        self
    }

    /// Makes this a further part of the epoch that was announced last under its name, which must have the same number.
    /// Parts that are read take no memory, so an epoch can have any length.
    #[must_use]
    pub fn continuing(self, continues: bool) -> EpochOrder {
        EpochOrder { continues, ..self }
    }

    /// Limits entries to parts of their files. Only an order with a name makes use of that.
    pub(crate) fn with_ranges(self, ranges: Vec<Option<Range<u64>>>) -> EpochOrder {
        EpochOrder { ranges, ..self }
    }

    /// Sets the user who announces the order. Entries that this user may not read count as missing.
    #[must_use]
    pub fn readable_by(mut self, reader: UserCredentials) -> EpochOrder {
        self.reader = Some(reader);
        self
    }

    /// Number of the epoch.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Number of entries in the whole order.
    fn all(&self) -> usize {
        match &self.entries {
            OrderEntries::Paths(paths) => paths.len(),
            OrderEntries::Indices { indices, .. } => indices.len(),
        }
    }

    /// Rejects orders with too many entries, and epoch numbers that are reserved for predicted epochs.
    pub(in crate::client) fn check(&self) -> Result<()> {
        check_epoch(self.epoch)?;
        let entries = self.share().len();
        if entries <= ENTRIES_MAX {
            return Ok(());
        }
        let message = format!(
            "epoch {} has {entries} entries for this client, and at most {ENTRIES_MAX} are kept: announce a part at a time",
            self.epoch,
        );
        Err(Error::new(ErrorKind::TooLarge, message))
    }

    /// The indices of the entries that this client reads.
    fn share(&self) -> impl ExactSizeIterator<Item = usize> + use<> {
        rank_share(self.all(), self.rank, self.world_size)
    }

    /// The directories that must be listed to resolve the order.
    pub(super) fn scope(&self) -> Scope {
        match &self.entries {
            OrderEntries::Indices { directory, .. } => Scope::Tree(plain(directory).into_owned()),
            OrderEntries::Paths(paths) => Scope::Folders(paths.directories(self.share())),
        }
    }

    fn named(&self, catalog: &Catalog, at: usize) -> Named {
        match &self.entries {
            OrderEntries::Indices { indices, .. } => catalog.at(indices[at]),
            OrderEntries::Paths(paths) => catalog.named(&plain(paths.get(at).unwrap_or_default())),
        }
    }

    fn shown(&self, catalog: &Catalog, at: usize) -> String {
        match &self.entries {
            OrderEntries::Paths(paths) => shown(paths.get(at).unwrap_or_default()),
            OrderEntries::Indices { directory, indices } => {
                format!("index {} of the {} files below {}", indices[at], catalog.len(), shown(directory))
            }
        }
    }

    /// Resolves the entries to files. Returns the result and the order.
    pub(super) fn resolve(&self, catalog: &Catalog) -> Result<(AnnouncedOrder, Schedule)> {
        let (announced, schedule) = self.resolve_in_sequence(catalog)?;
        Ok((announced, schedule.with_workers(self.workers, self.batch_size)))
    }

    /// As [`EpochOrder::resolve`], before the batches of its workers are interleaved.
    fn resolve_in_sequence(&self, catalog: &Catalog) -> Result<(AnnouncedOrder, Schedule)> {
        let mut announced = AnnouncedOrder { epoch: self.epoch, ..AnnouncedOrder::default() };
        let mut seen = vec![false; catalog.dataset().files().len()];
        let mut order = Vec::new();
        for at in self.share() {
            match self.named(catalog, at) {
                Named::File(file) => {
                    if std::mem::replace(&mut seen[file as usize], true) {
                        announced.repeated += 1;
                        announced.first_repeated.get_or_insert_with(|| self.shown(catalog, at));
                    }
                    order.push(file);
                }
                Named::NotAFile => {
                    announced.not_files += 1;
                    announced.first_not_file.get_or_insert_with(|| self.shown(catalog, at));
                }
                Named::Unknown => {
                    announced.unknown += 1;
                    announced.first_unknown.get_or_insert_with(|| self.shown(catalog, at));
                }
            }
        }
        let first = announced.first_unknown.as_ref().or(announced.first_not_file.as_ref());
        if let (true, Some(first)) = (order.is_empty(), first) {
            let message = format!(
                "epoch {}: none of its {} entries is a file here, the first is {first}: name files from the root of the file \
                 system, or by indices into the sorted list of a directory's files",
                self.epoch,
                announced.unknown + announced.not_files,
            );
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        let mut schedule = Schedule::new(self.epoch, catalog.dataset().clone(), order)?;
        schedule.continues = self.continues;
        (announced.entries, announced.bytes) = (schedule.order().len() as u64, schedule.bytes());
        Ok((announced, schedule))
    }

    /// As [`EpochOrder::resolve_in_sequence`], with its ranges.
    fn resolve_entries(&self, catalog: &Catalog) -> Result<EntryList> {
        let (announced, schedule) = self.resolve_in_sequence(catalog)?;
        let mut list = EntryList::default();
        let table = list.add_table(&catalog.table, matches!(self.entries, OrderEntries::Paths(_)));
        let ranges = self.share().map_while(|at| Some((at, self.ranges.get(at)?)));
        let mut ranges = ranges.filter(|&(at, _)| matches!(self.named(catalog, at), Named::File(_))).fuse();
        for &index in schedule.order() {
            list.push(table, catalog.number(index), ranges.next().and_then(|(_, range)| range.clone()));
        }
        if self.ranges.is_empty() {
            list.announced = announced;
        } else {
            list.announced.add(AnnouncedOrder { entries: 0, bytes: 0, repeated: 0, first_repeated: None, ..announced });
        }
        Ok(list)
    }
}

impl Orders {
    /// The table that an order of indices shares with the datasets of its snapshot. It has no permissions, so it serves no named
    /// user.
    async fn table_from_index(&self, order: &EpochOrder) -> Result<Option<Arc<FileTable>>> {
        if let (OrderEntries::Indices { directory, .. }, None) = (&order.entries, &order.reader)
            && let Some(frozen) = self.frozen.open(directory, None).await?
            && matches!(frozen.summary(), Some(Ok(_)))
        {
            return Ok(Some(frozen.list(&self.frozen).await?.table));
        }
        Ok(None)
    }

    /// Lets the index answer the lookups of these files, if the first is in a snapshot that has one.
    pub(super) async fn use_index_for(&self, paths: &PathList) -> Result<()> {
        let first = paths.get(0).and_then(directory_of).unwrap_or_default();
        let read = async {
            if self.frozen.open(&first, None).await?.is_some_and(|directory| directory.has_attributes()) {
                self.list_directories(paths.directories(0..paths.len())).await?;
            }
            Ok(())
        };
        // After other errors, metadata answers for each path.
        read.await.or_else(|error: Error| if error.kind().is_transient() { Err(error) } else { Ok(()) })
    }

    /// See [`Client::announce`](crate::Client::announce).
    pub(in crate::client) async fn announce(&self, cache: Cache, order: EpochOrder) -> Result<AnnouncedOrder> {
        order.check()?;
        let namespace = self.sources.namespace();
        if self.sources.caches_metadata {
            namespace.cache_metadata().await;
        }
        let (order, catalog) = if let Some(table) = self.table_from_index(&order).await? {
            (order, self.catalogs.of_table(namespace, table).await?)
        } else {
            let (scope, order) = blocking(move || Ok((order.scope(), order))).await?;
            let catalog = self.catalog(scope, &order.reader.clone().unwrap_or(UserCredentials::ROOT)).await?;
            (order, catalog)
        };
        let Some(name) = order.name.clone() else {
            let announce = move || {
                let (announced, schedule) = order.resolve(&catalog)?;
                cache.announce(schedule).map(|()| announced)
            };
            return blocking(announce).await;
        };
        let EpochOrder { epoch, workers, batch_size, continues, .. } = order;
        let place = OrderPlace { name, epoch, workers, batch_size, continues };
        let (entries, catalog) = blocking(move || Ok((order.resolve_entries(&catalog)?, catalog))).await?;
        self.announce_entries(place, entries, Some(catalog)).await
    }
}

#[cfg(test)]
#[path = "epochs_test.rs"]
mod tests;
