//! [`BodyMemory`]: the part of the memory budget for requests.
//!
//! A request waits only for the little that it needs to make progress, and only behind requests of its own kind and size.
//! What makes it fast, a whole stripe or a window for reading ahead, it takes only if that is free.

use crate::error::{S3Error, S3Result};
use bytes::Bytes;
use hyper::StatusCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const UNIT_BYTES: u64 = 1024;

/// So much needs no reservation. A connection has one request at a time, so the limit of connections bounds the sum.
const UNRESERVED_BYTES_MAX: u64 = 16 << 10;

const SMALL_BYTES_MAX: u64 = 256 << 10;
const MEDIUM_BYTES_MAX: u64 = 2 << 20;

/// Shares of the whole. With the smallest budget, each is one MiB.
const SHARES: u64 = 36;

/// The share of short requests grows to this size.
const SHORT_SHARE_BYTES_MAX: u64 = 4 << 20;

/// A request may take this much of the spare memory, or a quarter of it.
const GROWTH_BYTES_MIN: u64 = 36 << 20;

/// What a request needs memory for.
#[derive(Clone, Copy, Debug)]
pub enum MemoryPurpose {
    /// Content of this length.
    Upload(u64),
    Download(u64),
    /// The XML of a request.
    Document,
    /// The entries of an answer. It is never held while a client sends or reads.
    Listing,
    /// The keys, parts or extents that a call works on.
    Change,
}

#[derive(Debug)]
pub struct BodyMemory {
    /// For small, medium and large content.
    uploads: [GatewayPool; 3],
    downloads: [GatewayPool; 3],
    documents: GatewayPool,
    listings: GatewayPool,
    changes: GatewayPool,
    spare: Arc<Semaphore>,
    wait: Duration,
}

#[derive(Debug)]
struct GatewayPool {
    free: Arc<Semaphore>,
    units: u32,
}

/// Memory that one request may use until this is dropped.
#[derive(Debug)]
pub struct BodyReservation {
    bytes: u64,
    permits: Vec<OwnedSemaphorePermit>,
    spare: Arc<Semaphore>,
}

struct AnswerBytes {
    bytes: Bytes,
    _reserved: Arc<BodyReservation>,
}

impl BodyMemory {
    /// A request is refused if it gets no memory within `wait`.
    pub fn new(bytes: u64, wait: Duration) -> Self {
        let (share, mut left) = ((bytes / SHARES).min(SHORT_SHARE_BYTES_MAX), bytes);
        let mut pool = |bytes: u64| {
            left -= bytes;
            GatewayPool { free: Arc::new(Semaphore::new(units(bytes) as usize)), units: units(bytes) }
        };
        let uploads = [share, 2 * share, bytes / 4].map(&mut pool);
        let downloads = [share, share, bytes / 4].map(&mut pool);
        let [documents, listings, changes] = [share, 2 * share, 2 * share].map(pool);
        let spare = Arc::new(Semaphore::new(units(left) as usize));
        BodyMemory { uploads, downloads, documents, listings, changes, spare, wait }
    }

    /// A request that needs more than its pool has gets all of it.
    pub async fn reserve(&self, purpose: MemoryPurpose, bytes: u64) -> S3Result<BodyReservation> {
        let mut reserved = BodyReservation { bytes, permits: Vec::new(), spare: self.spare.clone() };
        if bytes <= UNRESERVED_BYTES_MAX {
            return Ok(reserved);
        }
        let class = |length| usize::from(length > SMALL_BYTES_MAX) + usize::from(length > MEDIUM_BYTES_MAX);
        // A short request first tries what is free elsewhere, so that its own pool is the last to fill.
        let (own, others) = match purpose {
            MemoryPurpose::Upload(length) => (&self.uploads[class(length)], &self.uploads[2].free),
            MemoryPurpose::Download(length) => (&self.downloads[class(length)], &self.downloads[2].free),
            MemoryPurpose::Document => (&self.documents, &self.spare),
            MemoryPurpose::Listing => (&self.listings, &self.spare),
            MemoryPurpose::Change => (&self.changes, &self.spare),
        };
        let acquire = async {
            match others.clone().try_acquire_many_owned(units(bytes)) {
                Ok(permit) => Ok(permit),
                Err(_) => own.free.clone().acquire_many_owned(units(bytes).min(own.units)).await,
            }
        };
        let Ok(Ok(permit)) = tokio::time::timeout(self.wait, acquire).await else {
            let message = "other requests use all memory of the gateway: send fewer at a time, or raise its --memory";
            return Err(S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "SlowDown", message));
        };
        reserved.permits.push(permit);
        Ok(reserved)
    }
}

impl BodyReservation {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Grows to a size, or to the largest of its halves that needs no waiting.
    pub fn grow_towards(&mut self, bytes: u64) {
        // Later requests need a part too.
        let free = self.spare.available_permits() as u64 * UNIT_BYTES;
        let mut bytes = bytes.min(self.bytes + (free / 4).max(GROWTH_BYTES_MIN));
        while !self.try_grow_to(bytes) {
            bytes /= 2;
        }
    }

    /// Grows to a size if that needs no waiting. Returns whether it has that size now.
    pub fn try_grow_to(&mut self, bytes: u64) -> bool {
        if bytes > self.bytes {
            let Ok(more) = self.spare.clone().try_acquire_many_owned(units(bytes - self.bytes)) else { return false };
            self.permits.push(more);
            self.bytes = bytes;
        }
        true
    }

    /// The same bytes, which hold this reservation until they are sent.
    pub fn attach(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        Bytes::from_owner(AnswerBytes { bytes, _reserved: self.clone() })
    }
}

impl AsRef<[u8]> for AnswerBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn units(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
}
