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
    /// The rate of repair that the cluster has set.
    of_repair: Mutex<Option<u64>>,
    next: Mutex<Instant>,
}

impl BackgroundRate {
    pub(crate) fn new(store: Arc<dyn StorageEngine>, bytes_per_second: u64) -> Self {
        BackgroundRate {
            store,
            bytes_per_second: bytes_per_second.max(1),
            of_repair: Mutex::default(),
            next: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn set_for_repair(&self, bytes_per_second: Option<u64>) {
        *self.of_repair.lock() = bytes_per_second;
    }

    /// As [`BackgroundRate::admit`], but a rate of the cluster holds whether the node is busy or not.
    pub(crate) async fn admit_repair(&self, bytes: usize) {
        let rate = *self.of_repair.lock();
        let Some(rate) = rate else { return self.admit(bytes).await };
        self.take_turn(Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64)).await;
    }

    /// Waits until `bytes` more may be read or written.
    pub(crate) async fn admit(&self, bytes: usize) {
        let time = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        let is_busy = self.store.requests() > BUSY_REQUESTS;
        self.take_turn(if is_busy { time * BUSY_FACTOR } else { time }).await;
    }

    async fn take_turn(&self, time: Duration) {
        let begin = {
            let mut next = self.next.lock();
            let begin = Instant::now().max(*next);
            *next = begin + time;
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
