//! The methods of [`Client`] that announce orders, warm the cache and pin files.

use crate::AsPath;
use crate::cache::{Cache, CacheCoverage};
use crate::client::orders::pins::PinManager;
use crate::client::orders::routing::forget_named;
use crate::client::tables::found::FoundFile;
use crate::client::{
    AnnouncedOrder, BatchReader, Client, DatasetListing, EpochOrder, IndexOrder, ListedEntry, OrderOwner, OrderPlace,
    PathList, Pin, RecordOrder, WarmOrder, Warming,
};
use crate::credentials::UserCredentials;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::plain;
use crate::policy::{EpochProgress, OrderName};
use futures::future::BoxFuture;
use rustc_hash::FxHashSet;
use std::collections::BTreeSet;
use torchfs_protocol::waits::note_announced;

impl Client {
    /// Announces the order in which this client will read files in an epoch. The cache then fetches the next files
    /// ahead of their reads, and evicts the files that are needed last. An epoch can be announced before the previous
    /// one ends. It replaces announced epochs with the same or a higher number, and the same
    /// [name](EpochOrder::with_name) or none.
    ///
    /// Entries without a file are skipped and counted in the result. Directories are listed once, and again after
    /// changes in them. Files that change after the listing are still read in their current version. From its
    /// first order on, the client [caches metadata](crate::namespace::Namespace::cache_metadata), so that opens need no
    /// requests. In a snapshot, its index takes the place of a listing. After an order of indices, the first [`Client::open`] of
    /// each file needs a request there, unlike [`Client::read_file`] and batches.
    ///
    /// # Errors
    /// - `Unsupported` without a cache, or after the end of the runtime on which the client has connected
    /// - `InvalidInput` for an empty order or an epoch of 2^63 or more
    /// - `NotFound` if no entry leads to a file
    /// - `TooLarge` for more than [`ENTRIES_MAX`](crate::policy::ENTRIES_MAX) entries or files
    /// - other errors of metadata
    pub async fn announce(&self, order: EpochOrder) -> Result<AnnouncedOrder> {
        self.announce_boxed(order).await
    }

    fn announce_boxed(&self, order: EpochOrder) -> BoxFuture<'_, Result<AnnouncedOrder>> {
        self.home().boxed(async move {
            let without =
                || Error::new(ErrorKind::Unsupported, "announcing an order requires a cache: set a cache directory");
            let cache = self.inner.cache.clone().ok_or_else(without)?;
            self.begin_announcement()?;
            self.inner.orders.announce(cache, order).await
        })
    }

    fn begin_announcement(&self) -> Result<()> {
        if self.inner.retries.is_finished() {
            let message = "nothing can be prefetched, because the runtime on which this client has connected has ended; \
                           keep that runtime as long as the client";
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        note_announced();
        Ok(())
    }

    /// Announces the byte ranges that a reader will read in an epoch. [`Client::read_batch`] then finds them in memory.
    /// Only these bytes are fetched, shortly before their turn and within the [read
    /// buffers](crate::client::ClientBuilder::read_buffer_bytes) and the surplus of a large [budget](crate::client::ClientBuilder::memory).
    /// It needs no cache. One that is there keeps as many of them as fit, for later epochs.
    ///
    /// Names and epochs follow the rules of [`Client::announce`]. Records that are empty or in no regular file are skipped
    /// and counted in the result.
    ///
    /// ```
    /// use torchfs_core::policy::OrderName;
    /// use torchfs_core::{BatchEntry, Client, RecordOrder, RecordRange};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = Client::in_memory().await?;
    /// client.write_file("/tokens", "aaaabbbbcccc").await?;
    /// let shuffled = [8, 0, 4].map(|offset| RecordRange::new(0, offset, 4)).to_vec();
    /// let order = RecordOrder::new(OrderName::new("train")?, 0, vec!["/tokens".to_owned()], shuffled);
    /// client.announce_records(order).await?;
    /// assert_eq!(client.read_batch(&[BatchEntry::range("/tokens", 8, 4)]).await.remove(0)?, "cccc");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - `InvalidInput` for an empty order, or a record whose file is not in the order
    /// - `NotFound` if no record lies in a file
    /// - `TooLarge` if the client would have more than 67,108,864 records, 1,048,576 files or 4,096 epochs
    /// - other errors of metadata
    pub async fn announce_records(&self, order: RecordOrder) -> Result<AnnouncedOrder> {
        let call = async {
            self.begin_announcement()?;
            self.inner.orders.announce_records(order).await
        };
        self.home().run(call).await
    }

    /// Progress of each epoch that was announced without a name, by number. A finished epoch is removed when the next
    /// one begins.
    pub fn announced(&self) -> Vec<EpochProgress> {
        self.inner.cache.as_ref().map(Cache::progress).unwrap_or_default()
    }

    /// Progress of each epoch of each [name](EpochOrder::with_name).
    pub fn announced_named(&self) -> Vec<(OrderName, EpochProgress)> {
        let mut progress = self.named_progress();
        progress.retain(|(name, _)| !self.inner.orders.finished.has(name));
        progress
    }

    fn named_progress(&self) -> Vec<(OrderName, EpochProgress)> {
        let files = self.inner.cache.as_ref().map(Cache::named_progress).unwrap_or_default();
        files.into_iter().chain(self.inner.orders.records.progress()).collect()
    }

    /// Tells the cache that the reader of a name begins an epoch. What it has left of earlier epochs is not prefetched
    /// any more.
    pub fn begin_epoch(&self, name: &OrderName, epoch: u64) {
        let _entered = self.home().enter();
        self.inner.orders.records.begin_epoch(name, epoch);
        if let Some(cache) = &self.inner.cache {
            cache.begin_epoch(name, epoch);
        }
    }

    /// Removes all epochs of a name. Cached files stay in the cache.
    pub fn forget_named(&self, name: &OrderName) {
        forget_named(&self.inner.orders.sources, name);
    }

    /// Removes all announced orders. Cached files stay in the cache.
    pub fn forget_announced(&self) {
        self.forget_epochs(|_| true);
        let names: FxHashSet<OrderName> = self.named_progress().into_iter().map(|(name, _)| name).collect();
        names.iter().for_each(|name| self.forget_named(name));
    }

    /// Like [`Client::forget_announced`], for epochs without a name whose numbers match.
    pub fn forget_epochs(&self, is_forgotten: impl Fn(u64) -> bool) {
        let _entered = self.home().enter();
        if let Some(cache) = &self.inner.cache {
            cache.forget_epochs(is_forgotten);
        }
    }

    /// An owner for the orders of one dataset.
    pub(crate) fn order_owner(&self) -> OrderOwner {
        self.inner.orders.finished.owner(self.inner.orders.sources.guard())
    }

    /// Fetches missing files into the cache. Each batch needs one request per storage node, and announced orders go
    /// first. Warming does not evict files that an announced order still needs. Files are listed in their current
    /// version.
    ///
    /// In a [cache group](crate::ClientBuilder::cache_group), it also brings all files into the group, as far as that has
    /// space. [`Client::cache_group_stats`] then has the result.
    ///
    /// # Errors
    /// - `Unsupported` without a cache, `Io` if its disk is disabled
    /// - `NotFound` if the path does not exist or the order contains no files
    /// - `InvalidInput` if it is neither a file nor a directory
    /// - `TooLarge` for more than [`ENTRIES_MAX`](crate::policy::ENTRIES_MAX) files
    /// - other errors of metadata
    pub async fn warm(&self, order: WarmOrder) -> Result<Warming> {
        self.home().run(self.inner.orders.warm(order)).await
    }

    /// Reports how much of some files is cached. Fetches nothing.
    ///
    /// # Errors
    /// See [`Client::warm`].
    pub async fn warmth(&self, order: WarmOrder) -> Result<CacheCoverage> {
        self.inner.orders.warmth(order).await
    }
}

impl Client {
    /// Keeps the file at a path, or all regular files below a directory, in the cache until they are unpinned. Missing
    /// and new files are fetched in the background. Pins are stored in the cache directory and survive a restart.
    ///
    /// # Errors
    /// - `Unsupported` without a cache
    /// - `NotFound` if the path does not exist
    /// - `InvalidInput` if it is neither a file nor a directory
    /// - `NoSpace` if the cache has no space for it beside the existing pins
    /// - `TooLarge` for more than 1,024 pins
    /// - other errors of metadata
    pub async fn pin<F>(&self, path: impl AsPath<F>) -> Result<()> {
        self.pin_for(&UserCredentials::ROOT, path).await
    }

    /// Like [`Client::pin`], on behalf of a user. Only files that the user may read are pinned.
    ///
    /// # Errors
    /// See [`Client::pin`]. Also `PermissionDenied` if the user may not read the path.
    pub async fn pin_for<F>(&self, user: &UserCredentials, path: impl AsPath<F>) -> Result<()> {
        self.home().run(self.pin_manager()?.pin(plain(path.path_bytes()).into_owned(), user)).await
    }

    /// Removes a pin. Its files can be evicted again.
    ///
    /// # Errors
    /// `NotFound` if the path is not pinned.
    pub async fn unpin<F>(&self, path: impl AsPath<F>) -> Result<()> {
        self.unpin_for(&UserCredentials::ROOT, path).await
    }

    /// Like [`Client::unpin`], on behalf of a user. Only root can remove pins of other users.
    ///
    /// # Errors
    /// See [`Client::unpin`].
    pub async fn unpin_for<F>(&self, user: &UserCredentials, path: impl AsPath<F>) -> Result<()> {
        self.home().run(self.pin_manager()?.unpin(&plain(path.path_bytes()), user)).await
    }

    /// Lists all pins, with the cached share of each.
    ///
    /// # Errors
    /// `Unsupported` without a cache.
    pub async fn pins(&self) -> Result<Vec<Pin>> {
        self.pins_of(&UserCredentials::ROOT).await
    }

    /// Like [`Client::pins`], but only the pins of this user. Root gets all pins.
    ///
    /// # Errors
    /// See [`Client::pins`].
    pub async fn pins_of(&self, user: &UserCredentials) -> Result<Vec<Pin>> {
        self.home().run(self.pin_manager()?.pins(user)).await
    }

    fn pin_manager(&self) -> Result<&PinManager> {
        let without = || Error::new(ErrorKind::Unsupported, "pinning requires a cache: set a cache directory");
        self.inner.orders.pin_manager.as_ref().ok_or_else(without)
    }
}

#[doc(hidden)]
impl Client {
    /// Lists the regular files below a directory, or returns their last listing if nothing has changed. It then resolves the
    /// paths of batches.
    pub async fn list_files(&self, path: &[u8]) -> Result<DatasetListing> {
        self.inner.orders.list_files(path).await
    }

    /// The files in these directories, by their paths from the root. Links to files count as files.
    pub(crate) async fn list_directories(&self, paths: BTreeSet<Vec<u8>>) -> Result<DatasetListing> {
        self.inner.orders.list_directories(paths).await
    }

    /// The present versions of files, at the positions of their paths. A path without one gets an empty file.
    pub(crate) fn find_files<'a>(&'a self, list: &'a PathList) -> BoxFuture<'a, Result<DatasetListing>> {
        self.inner.orders.find_files(list)
    }

    /// Opens the files at these positions, in the versions that were listed.
    pub(crate) fn open_listed(&self, DatasetListing { table, .. }: &DatasetListing, positions: &[u32]) -> BatchReader {
        let files = positions.iter().map(|&at| Ok(FoundFile::Row(table.clone(), table.sorted()[at as usize])));
        self.inner.orders.sources.open_whole(files)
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
            self.inner.orders.announce_listed(place, listings, entries).await
        })
    }
}
