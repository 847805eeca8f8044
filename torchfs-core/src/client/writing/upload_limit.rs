//! [`UploadLimit`]: bounds the uploads in flight. It grows with the window of writes, until all nodes are busy.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A semaphore whose size can grow.
#[derive(Debug)]
pub(in crate::client) struct UploadLimit {
    permits: Arc<Semaphore>,
    units: AtomicUsize,
}

impl UploadLimit {
    pub fn new(units: usize) -> Self {
        UploadLimit { permits: Arc::new(Semaphore::new(units)), units: AtomicUsize::new(units) }
    }

    /// Raises the limit to `units`, if it is lower.
    pub fn grow_to(&self, units: usize) {
        self.permits.add_permits(units.saturating_sub(self.units.fetch_max(units, Ordering::Relaxed)));
    }

    pub async fn acquire(&self, units: u32) -> Option<OwnedSemaphorePermit> {
        self.permits.clone().acquire_many_owned(units).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_largest_window_so_far() {
        let limit = UploadLimit::new(2);
        [1, 5, 5, 3].into_iter().for_each(|units| limit.grow_to(units));
        assert_eq!(limit.permits.available_permits(), 5);
    }
}
