//! [`AllocationPool`]: allocates small stripes in advance, so that a writer of many small files sends one request per
//! batch.
//!
//! An allocation is advice that ages. Its stripe id stays unique for ever. A node that has failed or filled up
//! meanwhile is replaced by a spare, as in any write. Allocations expire when they are about as old as the leader's own
//! knowledge of the nodes. Unused ones are released when they are dropped.

use super::release::{ReleaseQueue, UnusedStripe};
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{Profile, StripeShape};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use torchfs_protocol::meta::Allocate;

/// Lifetime of an allocation: two heartbeats of a storage node.
const GRANT_EXPIRY: Duration = Duration::from_secs(1);

/// Maximum number of allocations in one request.
const BATCH_MAX: u32 = 64;

/// Maximum size of shards that are allocated in advance, because the leader reserves their space.
const SHARD_BYTES_AHEAD_MAX: u32 = 64 * 1024;

/// Sizes are rounded up to a power of two, and to at least this. Files of all sizes then share a few pools.
const SHARD_BYTES_STEP: u32 = 16 * 1024;

/// Maximum number of pools. Further erasure codes and sizes are allocated one by one.
const POOLS_MAX: usize = 48;

/// The allocations that are ready for use.
#[derive(Debug, Default)]
pub(super) struct AllocationPool {
    pools: Mutex<HashMap<(Profile, u32), Arc<ShapePool>>>,
}

/// The allocations for one erasure code and size.
#[derive(Debug)]
struct ShapePool {
    /// One caller sends the request. The callers that wait for it use its answer.
    allocating: Semaphore,
    cached: Mutex<CachedAllocations>,
}

#[derive(Debug)]
struct CachedAllocations {
    places: VecDeque<UnusedStripe>,
    granted: Instant,
    /// Size of the last request.
    batch: u32,
}

impl CachedAllocations {
    fn take(&mut self, now: Instant) -> Option<UnusedStripe> {
        if now.duration_since(self.granted) < GRANT_EXPIRY { self.places.pop_front() } else { None }
    }

    /// Size of the next request: doubled if the last allocations were used up in time, else half of those that were
    /// used.
    fn wanted(&self, now: Instant) -> u32 {
        let used = self.batch.saturating_sub(self.places.len() as u32);
        let wanted = if now.duration_since(self.granted) < GRANT_EXPIRY { 2 * self.batch } else { used / 2 };
        wanted.clamp(1, BATCH_MAX)
    }

    fn fill(&mut self, places: Vec<UnusedStripe>, now: Instant) {
        self.batch = places.len() as u32;
        self.granted = now;
        self.places = places.into();
    }
}

impl AllocationPool {
    /// Returns an allocation for one stripe.
    pub async fn place(&self, releases: &Arc<ReleaseQueue>, shape: StripeShape) -> Result<UnusedStripe> {
        let size = shape.shard_bytes.next_power_of_two().max(SHARD_BYTES_STEP);
        let pool = if size <= SHARD_BYTES_AHEAD_MAX { self.pool(shape.profile, size) } else { None };
        match pool {
            Some(pool) => pool.place(releases, shape.profile, size).await,
            None => allocate_one(releases, shape.profile, shape.shard_bytes).await,
        }
    }

    /// Drops all allocations, because a node has failed and new ones can avoid it.
    pub fn forget(&self) {
        self.pools.lock().clear();
    }

    fn pool(&self, profile: Profile, size: u32) -> Option<Arc<ShapePool>> {
        let mut pools = self.pools.lock();
        if pools.len() >= POOLS_MAX && !pools.contains_key(&(profile, size)) {
            return None;
        }
        Some(pools.entry((profile, size)).or_insert_with(|| Arc::new(ShapePool::new())).clone())
    }
}

impl ShapePool {
    fn new() -> Self {
        let cached = CachedAllocations { places: VecDeque::new(), granted: Instant::now(), batch: 0 };
        ShapePool { allocating: Semaphore::new(1), cached: Mutex::new(cached) }
    }

    async fn place(&self, releases: &Arc<ReleaseQueue>, profile: Profile, size: u32) -> Result<UnusedStripe> {
        if let Some(place) = self.cached.lock().take(Instant::now()) {
            return Ok(place);
        }
        let _turn = self.allocating.acquire().await;
        let wanted = {
            let (mut cached, now) = (self.cached.lock(), Instant::now());
            if let Some(place) = cached.take(now) {
                return Ok(place);
            }
            cached.wanted(now)
        };
        let requested = Instant::now();
        match releases.allocate(Allocate { profile, stripes: wanted, shard_bytes: size, avoid: Vec::new() }).await {
            Ok(places) => {
                let mut cached = self.cached.lock();
                cached.fill(places, requested);
                cached.places.pop_front().ok_or_else(none_allocated)
            }
            // There may be space for one stripe but not for many.
            Err(error) if error.kind() == ErrorKind::NoSpace && wanted > 1 => {
                self.cached.lock().fill(Vec::new(), requested);
                allocate_one(releases, profile, size).await
            }
            Err(error) => Err(error),
        }
    }
}

async fn allocate_one(releases: &Arc<ReleaseQueue>, profile: Profile, shard_bytes: u32) -> Result<UnusedStripe> {
    let request = Allocate { profile, stripes: 1, shard_bytes, avoid: Vec::new() };
    releases.allocate(request).await?.pop().ok_or_else(none_allocated)
}

fn none_allocated() -> Error {
    Error::new(ErrorKind::Protocol, "metadata allocated no stripe")
}
