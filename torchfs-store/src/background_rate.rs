//! [`BackgroundRate`]: limits the work that a storage node does by itself, so that clients do not notice it.

use crate::engine::StorageEngine;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// With more requests of clients in progress, background work slows down.
const BUSY_REQUESTS: u32 = 4;

/// The factor by which it slows down.
const BUSY_FACTOR: u32 = 8;

/// Throughput of repair and scrub together, in bytes read or written per second.
#[derive(Debug)]
pub(crate) struct BackgroundRate {
    store: Arc<dyn StorageEngine>,
    bytes_per_second: u64,
    next: Mutex<Instant>,
}

impl BackgroundRate {
    pub(crate) fn new(store: Arc<dyn StorageEngine>, bytes_per_second: u64) -> Self {
        BackgroundRate { store, bytes_per_second: bytes_per_second.max(1), next: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` more may be read or written.
    pub(crate) async fn admit(&self, bytes: usize) {
        let time = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let is_busy = self.store.requests() > BUSY_REQUESTS;
        let begin = {
            let mut next = self.next.lock();
            let begin = Instant::now().max(*next);
            *next = begin + if is_busy { time * BUSY_FACTOR } else { time };
            begin
        };
        sleep_until(begin).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Capacity, DiskStore};

    #[tokio::test(start_paused = true)]
    async fn the_rate_holds_over_several_callers() {
        let data = tempfile::tempdir().expect("temp directory");
        let store = Arc::new(DiskStore::open(data.path(), Capacity::Bytes(1 << 30)).expect("opens"));
        let rate = BackgroundRate::new(store, 1000);
        let start = Instant::now();
        futures::future::join_all((0..11).map(|_| rate.admit(500))).await;
        assert_eq!(start.elapsed().as_millis(), 5000);
    }
}
