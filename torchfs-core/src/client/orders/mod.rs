//! What a client fetches before it is read: announced `epochs`, `warm`ed files, and `pins`.
//!
//! Each lists its files into a `file_table`. An order names them by paths, by `indices` into a `file_listing`, or with
//! `ranges`, and `routing` chooses where they wait. Most wait in memory, as `records`. For the others, a `catalog` makes the
//! table the dataset of the cache: the policies in [`crate::policy`] decide what to fetch and evict, and the cache's
//! prefetcher gets the bytes from `cluster_source`.
//! A dataset in a snapshot is `frozen`, and may have an index in place of a listing.

mod catalog_listing;
mod cluster_source;
pub(super) mod epochs;
pub(super) mod finished;
pub(super) mod indices;
pub(super) mod pins;
mod ranges;
pub(super) mod routing;
pub(super) mod warm;

use super::batch::ReadSources;
use super::frozen::FrozenDirectories;
use super::records::RecordOrders;
use super::tables::catalog::Catalogs;
use super::tables::file_listing::DatasetListings;
use crate::cache::Prefetcher;
use cluster_source::ClusterSource;
use finished::FinishedOrders;
use pins::PinManager;
use std::sync::Arc;

/// The orders of one client, and the tasks that follow them.
#[derive(Debug)]
pub(super) struct Orders {
    pub sources: Arc<ReadSources>,
    pub catalogs: Arc<Catalogs>,
    pub listings: DatasetListings,
    pub frozen: FrozenDirectories,
    pub records: Arc<RecordOrders>,
    pub finished: Arc<FinishedOrders>,
    _prefetcher: Option<Prefetcher>,
    /// Keeps pinned files in the cache.
    pub pin_manager: Option<PinManager>,
}

impl Orders {
    pub fn start(sources: Arc<ReadSources>, pin_manager: Option<PinManager>) -> Self {
        let cluster = Arc::new(ClusterSource::new(sources.content.clone(), sources.catalogs.clone()));
        Orders {
            catalogs: sources.catalogs.clone(),
            listings: DatasetListings::default(),
            frozen: FrozenDirectories::new(sources.clone()),
            records: sources.records.clone(),
            finished: Arc::default(),
            _prefetcher: sources.cache.clone().map(|cache| Prefetcher::start(cache, cluster)),
            pin_manager,
            sources,
        }
    }
}
