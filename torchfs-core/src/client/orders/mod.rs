//! Prefetching: everything that a client fetches before it is read.
//!
//! A data loader *announces* its *order*: the sequence in which it will read its samples in an epoch. An order only
//! affects speed, so a wrong one never gives wrong bytes. An announcement has three steps:
//!
//! 1. The files are listed in bulk into [`tables`](super::tables), which have their versions and locations. For a
//!    snapshot, [`frozen`](super::frozen) reads them from its index instead.
//! 2. The entries are resolved against a table. They are paths ([`epochs`]), positions in a listing ([`indices`]), or
//!    byte ranges ([`ranges`]).
//! 3. [`routing`] chooses a prefetcher. [`records`](super::records) keeps a window of small samples in memory, just
//!    ahead of the reader. Large or repeated files go to the disk cache, as a *catalog*. There, the policies of
//!    [`crate::policy`] decide what to fetch and evict, and [`cluster_source`] supplies the bytes.
//!
//! [`warm`] and [`pins`] fill the disk cache from a catalog too, without a reader. docs/internals/cache.md has the
//! reasons.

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
