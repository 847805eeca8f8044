//! Statistics of a client, its cache and its cluster.

use super::Client;
use crate::cache::{Cache, CacheDiskStats, CacheStats, EpochReads, EpochRow, EpochStats, LoopTime};
use crate::cache_group::{CacheGroup, CacheGroupStats};
use crate::content::OriginStats;
use crate::error::Result;
use crate::memory::MemoryBudget;
use crate::policy::OrderName;
use crate::policy::prefetch::Prefetch;
use crate::traffic::TrafficStats;
use tokio::time::Instant;
use torchfs_protocol::meta::{FsStat, Health, Status};
use torchfs_protocol::observe::RequestStats;

impl Client {
    /// Counters of the cache; `None` without a cache.
    pub fn cache_stats(&self) -> Option<CacheStats> {
        self.inner.cache.as_ref().map(Cache::stats)
    }

    /// The failures of the cache's disk; `None` without a cache.
    pub fn cache_disk_stats(&self) -> Option<CacheDiskStats> {
        self.inner.cache.as_ref().map(Cache::disk_stats)
    }

    /// Counters of the [cache group](super::ClientBuilder::cache_group); `None` without one.
    pub fn cache_group_stats(&self) -> Option<CacheGroupStats> {
        self.inner.group.as_ref().map(CacheGroup::stats)
    }

    /// When another client of its cache group last asked this one for a shard.
    #[doc(hidden)]
    pub fn last_served(&self) -> Option<Instant> {
        self.inner.group.as_ref()?.last_served()
    }

    /// The [memory budget](super::ClientBuilder::memory).
    pub fn memory(&self) -> MemoryBudget {
        self.inner.memory
    }

    /// The name of the eviction policy and the prefetch policy of the cache; `None` without a cache.
    pub fn policies(&self) -> Option<(&'static str, Prefetch)> {
        self.inner.cache.as_ref().map(Cache::policies)
    }

    /// Cache statistics of the latest epochs, the latest last; `None` without a cache.
    pub fn epochs(&self) -> Option<Vec<EpochStats>> {
        self.inner.cache.as_ref().map(Cache::epochs)
    }

    /// As [`Client::epochs`], with the names of their orders and their traffic.
    pub fn epoch_rows(&self) -> Option<Vec<EpochRow>> {
        let cache = self.inner.cache.as_ref()?;
        cache.note_traffic(self.traffic());
        Some(cache.epoch_rows())
    }

    pub(crate) fn note_loop_time(&self, matches: &dyn Fn(&OrderName) -> bool, epoch: u64, time: LoopTime) {
        if let Some(cache) = &self.inner.cache {
            cache.note_loop_time(matches, epoch, time);
        }
    }

    pub(crate) fn epoch_reads(&self, name: Option<&OrderName>, epoch: u64) -> EpochReads {
        self.inner.cache.as_ref().map(|cache| cache.epoch_reads(name, epoch)).unwrap_or_default()
    }

    /// What this client has received from storage nodes, and what its readers have got.
    pub fn traffic(&self) -> TrafficStats {
        self.content().traffic()
    }

    /// What this client has fetched from the origins of lazy imports, and stored of it.
    pub fn origin_stats(&self) -> OriginStats {
        self.content().origins().stats()
    }

    /// Counts and latencies of requests to the cluster.
    pub fn request_stats(&self) -> RequestStats {
        self.inner.requests.stats()
    }

    /// Capacity and usage of the file system.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn fs_stat(&self) -> Result<FsStat> {
        self.meta().fs_stat().await
    }

    /// The content that can still be written with the full redundancy of an erasure code. Deleted data is reclaimed beyond
    /// that. `None` while fewer storage nodes run than the code has shards.
    /// With machines of unequal size, it is an estimate.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn writable_bytes(&self, profile: crate::layout::Profile) -> Result<Option<u64>> {
        self.meta().writable_bytes(profile).await
    }

    /// A summary of the cluster.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn status(&self) -> Result<Status> {
        self.meta().status().await
    }

    /// The state of the cluster and the redundancy of its files.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn health(&self) -> Result<Health> {
        self.meta().health().await
    }
}
