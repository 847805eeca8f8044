//! What a client fetches before it is read: announced `epochs`, `warm`ed files, and `pins`.
//!
//! Each lists its files into a `file_table`. An order names them by paths, by `indices` into a `file_listing`, or with
//! `ranges`, and `routing` chooses where they wait. Most wait in memory, as `records`. For the others, a `catalog` makes the
//! table the dataset of the cache: the policies in [`crate::policy`] decide what to fetch and evict, and the cache's
//! prefetcher gets the bytes from `cluster_source`.
//! A dataset in a snapshot is `frozen`, and may have an index in place of a listing.

pub(super) mod catalog;
mod cluster_source;
pub(super) mod entries;
pub(super) mod epochs;
pub(super) mod file_listing;
pub(super) mod file_table;
pub(super) mod finished;
pub(super) mod frozen;
pub(super) mod indices;
mod kept;
pub(super) mod pins;
mod ranges;
pub(super) mod records;
mod routing;
pub(super) mod warm;

use crate::cache::{Cache, Prefetcher, ReadBuffers};
use crate::content::RangeReader;
use crate::memory::MemoryBudget;
use catalog::Catalogs;
use cluster_source::ClusterSource;
use file_listing::DatasetListings;
use finished::FinishedOrders;
use frozen::FrozenDirectories;
use pins::PinManager;
use records::RecordOrders;
use std::sync::Arc;

/// The orders of one client, and the tasks that follow them.
#[derive(Debug)]
pub(super) struct Orders {
    pub catalogs: Arc<Catalogs>,
    pub listings: DatasetListings,
    pub frozen: FrozenDirectories,
    pub records: RecordOrders,
    pub finished: FinishedOrders,
    _prefetcher: Option<Prefetcher>,
    /// Keeps pinned files in the cache.
    pin_manager: Option<PinManager>,
    /// Whether an announced order makes the client cache metadata.
    pub caches_metadata: bool,
}

impl Orders {
    pub fn start(
        content: &RangeReader,
        cache: Option<&Cache>,
        read_buffers: Arc<ReadBuffers>,
        memory: MemoryBudget,
        catalogs: Arc<Catalogs>,
        pin_manager: Option<PinManager>,
        caches_metadata: bool,
    ) -> Self {
        let source = Arc::new(ClusterSource::new(content.clone(), catalogs.clone()));
        let further_bytes = memory.sample_bytes();
        Orders {
            catalogs,
            listings: DatasetListings::default(),
            frozen: FrozenDirectories::default(),
            records: RecordOrders::new(content.clone(), cache.cloned(), read_buffers, further_bytes),
            finished: FinishedOrders::default(),
            _prefetcher: cache.map(|cache| Prefetcher::start(cache.clone(), source)),
            pin_manager,
            caches_metadata,
        }
    }
}
