//! The methods with which datasets and the agent read snapshots through a [`Client`].

use crate::client::{BatchReader, Client, DatasetListing, DatasetView, FrozenDirectory, ViewRow};
use crate::error::Result;
use crate::ids::InodeId;
use crate::snapshot_index::HashedRecord;
use futures::future::BoxFuture;
use std::sync::Arc;

impl Client {
    /// The directory at a path, if it is in a snapshot. With `bound`, it fails with `Stale` unless it has that inode.
    #[doc(hidden)]
    pub fn open_frozen<'a>(
        &'a self,
        path: &'a [u8],
        bound: Option<InodeId>,
    ) -> BoxFuture<'a, Result<Option<Arc<FrozenDirectory>>>> {
        self.inner.orders.frozen.open(path, bound)
    }
}

impl FrozenDirectory {
    /// What [`Client::open_frozen`] does for a bound reader, for one that keeps the directory.
    pub(crate) async fn confirm(&self, client: &Client) -> Result<()> {
        self.check_bound(&client.inner.orders.frozen).await
    }

    /// All its regular files, from its index if it has one.
    pub fn listing<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<DatasetListing>> {
        self.list(&client.inner.orders.frozen)
    }

    /// Opens whole files of its listing by their relative paths.
    pub fn open_batch<'a>(&'a self, client: &'a Client, paths: Vec<&'a [u8]>) -> BoxFuture<'a, Result<BatchReader>> {
        self.open_files(&client.inner.orders.frozen, paths)
    }
}

impl DatasetView {
    /// The ranges of lines or members. The batches of an order find them again without a decode.
    pub(crate) async fn ranges(self: &Arc<Self>, client: &Client, positions: &[u32]) -> Result<Vec<HashedRecord>> {
        self.read_ranges(&client.inner.orders.frozen, positions).await
    }

    /// The rows at these positions.
    pub fn rows<'a>(
        self: &'a Arc<Self>,
        client: &'a Client,
        positions: &'a [u32],
    ) -> BoxFuture<'a, Result<Vec<ViewRow>>> {
        self.describe_rows(&client.inner.orders.frozen, positions)
    }

    /// Opens the whole files at these positions.
    pub fn open_batch<'a>(
        self: &'a Arc<Self>,
        client: &'a Client,
        positions: &'a [u32],
    ) -> BoxFuture<'a, Result<BatchReader>> {
        self.open_files(&client.inner.orders.frozen, positions)
    }

    /// A listing of the files at these positions, and the position of each in that, for [`Client::announce_indices`].
    pub fn part<'a>(
        self: &'a Arc<Self>,
        client: &'a Client,
        order: Vec<u32>,
    ) -> BoxFuture<'a, Result<(DatasetListing, Vec<u32>)>> {
        self.list_part(&client.inner.orders.frozen, order)
    }
}
