//! [`ReadSlots`]: bounds the queries that read the state at the same time. Listings get at most half of the slots, so
//! short reads and heartbeats never wait behind the pages of a job that starts.

use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use torchfs_protocol::{Error, ErrorKind, Result};

/// Maximum number of reads, those of clients that no longer wait included.
const READS_MAX: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadKind {
    Listing,
    Other,
}

#[derive(Debug)]
pub(super) struct ReadSlots {
    all: Arc<Semaphore>,
    listings: Arc<Semaphore>,
}

/// Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct ReadSlot {
    _read: OwnedSemaphorePermit,
    _listing: Option<OwnedSemaphorePermit>,
}

impl ReadSlots {
    pub fn new() -> Self {
        ReadSlots { all: Arc::new(Semaphore::new(READS_MAX)), listings: Arc::new(Semaphore::new(READS_MAX / 2)) }
    }

    pub async fn acquire(&self, kind: ReadKind) -> Result<ReadSlot> {
        let is_stopping = |_| Error::new(ErrorKind::Cancelled, "the node is shutting down");
        let listing = match kind {
            ReadKind::Listing => Some(self.listings.clone().acquire_owned().await.map_err(is_stopping)?),
            ReadKind::Other => None,
        };
        Ok(ReadSlot { _listing: listing, _read: self.all.clone().acquire_owned().await.map_err(is_stopping)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn listings_leave_half_of_the_slots_to_other_reads() {
        let slots = ReadSlots::new();
        let take_all = |kind| std::iter::from_fn(|| slots.acquire(kind).now_or_never()).collect::<Vec<_>>();
        let listings = take_all(ReadKind::Listing);
        let mut waiting = Box::pin(slots.acquire(ReadKind::Listing));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!((listings.len(), take_all(ReadKind::Other).len()), (READS_MAX / 2, READS_MAX / 2));
        drop(listings);
        assert!(waiting.now_or_never().is_some());
    }
}
