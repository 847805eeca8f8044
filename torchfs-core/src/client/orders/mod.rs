//! What a client fetches before it is read: announced `epochs` of files and of `records`, `warm`ed files, and `pins`.
//!
//! A `catalog` lists the files that an order names. The policies in [`crate::policy`] decide what to fetch and evict, and
//! the cache's prefetcher gets the bytes from `cluster_source`.

pub(super) mod catalog;
mod cluster_source;
pub(super) mod epochs;
pub(super) mod pins;
pub(super) mod records;
pub(super) mod warm;

use crate::cache::{Cache, Prefetcher, ReadBuffers};
use crate::content::RangeReader;
use catalog::Catalogs;
use cluster_source::ClusterSource;
use pins::PinManager;
use records::RecordOrders;
use std::sync::Arc;

/// The orders of one client, and the tasks that follow them.
#[derive(Debug)]
pub(super) struct Orders {
    pub catalogs: Arc<Catalogs>,
    pub records: RecordOrders,
    _prefetcher: Option<Prefetcher>,
    /// Keeps pinned files in the cache.
    pin_manager: Option<PinManager>,
    /// Whether an announced order makes the client cache metadata.
    caches_metadata: bool,
}

impl Orders {
    pub fn start(
        content: &RangeReader,
        cache: Option<&Cache>,
        read_buffers: Arc<ReadBuffers>,
        catalogs: Arc<Catalogs>,
        pin_manager: Option<PinManager>,
        caches_metadata: bool,
    ) -> Self {
        let source = Arc::new(ClusterSource::new(content.clone(), catalogs.clone()));
        Orders {
            catalogs,
            records: RecordOrders::new(content.clone(), read_buffers, cache.cloned()),
            _prefetcher: cache.map(|cache| Prefetcher::start(cache.clone(), source)),
            pin_manager,
            caches_metadata,
        }
    }
}
