//! [`BodyMemory`]: the part of the memory budget for bodies.
//!
//! A request waits only for the little that it needs to make progress, and uploads and downloads wait in separate pools.
//! What makes it fast, a whole stripe or a window for reading ahead, it takes only if that is free.

use crate::error::{S3Error, S3Result};
use hyper::StatusCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const UNIT_BYTES: u64 = 1024;

#[derive(Debug)]
pub struct BodyMemory {
    uploads: Arc<Semaphore>,
    downloads: Arc<Semaphore>,
    spare: Arc<Semaphore>,
    wait: Duration,
}

/// Memory that one request may use until this is dropped.
#[derive(Debug)]
pub struct BodyReservation {
    permits: Vec<OwnedSemaphorePermit>,
    spare: Arc<Semaphore>,
}

impl BodyMemory {
    /// A request is refused if it gets no memory within `wait`.
    pub fn new(bytes: u64, wait: Duration) -> Self {
        let pool = |bytes: u64| Arc::new(Semaphore::new((bytes / UNIT_BYTES) as usize));
        BodyMemory { uploads: pool(bytes / 4), downloads: pool(bytes / 4), spare: pool(bytes / 2), wait }
    }

    pub async fn for_upload(&self, bytes: u64) -> S3Result<BodyReservation> {
        self.reserve(&self.uploads, bytes).await
    }

    pub async fn for_download(&self, bytes: u64) -> S3Result<BodyReservation> {
        self.reserve(&self.downloads, bytes).await
    }

    async fn reserve(&self, pool: &Arc<Semaphore>, bytes: u64) -> S3Result<BodyReservation> {
        let Ok(Ok(permit)) = tokio::time::timeout(self.wait, pool.clone().acquire_many_owned(units(bytes))).await
        else {
            let message = "other requests use all memory of the gateway: send fewer at a time, or raise its --memory";
            return Err(S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "SlowDown", message));
        };
        Ok(BodyReservation { permits: vec![permit], spare: self.spare.clone() })
    }
}

impl BodyReservation {
    pub fn bytes(&self) -> u64 {
        self.permits.iter().map(|permit| permit.num_permits() as u64 * UNIT_BYTES).sum()
    }

    /// Grows to a size if that needs no waiting. Returns whether it has that size now.
    pub fn try_grow_to(&mut self, bytes: u64) -> bool {
        let missing = units(bytes.saturating_sub(self.bytes()));
        missing == 0 || self.spare.clone().try_acquire_many_owned(missing).map(|more| self.permits.push(more)).is_ok()
    }
}

fn units(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX)
}
