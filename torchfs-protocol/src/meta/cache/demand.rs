//! [`CacheDemand`]: whether a client asks enough to be worth a watch, which costs five requests a second and one for
//! each change in the cluster.

use crate::settings::LEASE_IDLE;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Fewer queries within [`LEASE_IDLE`] leave a client idle.
const QUERIES_MIN: u32 = 16;

#[derive(Debug, Default)]
pub(super) struct CacheDemand {
    idle_from: Option<Instant>,
    /// The time of the first query that is counted, and the count.
    queries: Option<(Instant, u32)>,
    /// Notified when the client stops being idle.
    pub resumed: Arc<Notify>,
}

impl CacheDemand {
    /// Records a use that needs the changes of other clients.
    pub fn note_use(&mut self, now: Instant) {
        if self.idle_from.replace(now + LEASE_IDLE).is_some_and(|from| from <= now) {
            self.resumed.notify_one();
        }
    }

    /// Records a query, which metadata could answer as well.
    pub fn note_query(&mut self, now: Instant) {
        let (since, count) = self.queries.take().filter(|(since, _)| now < *since + LEASE_IDLE).unwrap_or((now, 0));
        if count + 1 < QUERIES_MIN {
            self.queries = Some((since, count + 1));
        } else {
            self.note_use(now);
        }
    }

    /// Zero while the client is not idle, and before its first use.
    pub fn idle_time(&self, now: Instant) -> Duration {
        self.idle_from.map_or(Duration::ZERO, |from| now.saturating_duration_since(from))
    }
}
