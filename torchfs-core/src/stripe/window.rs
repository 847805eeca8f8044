//! [`NodeWindow`]: how many bytes may be in flight to or from one node.
//!
//! The window is the node's measured bandwidth times the sum of twice its delay and [`QUEUE_TIME`]. That keeps the link
//! busy, and all further requests wait in the client, where they can still be reordered or given to another node.

use std::time::Duration;

/// How long requests may wait at the node and on the link. It bridges pauses of disks and schedulers.
const QUEUE_TIME: Duration = Duration::from_millis(100);

/// The largest window: 10 Gbit/s at a delay of 25 ms.
const WINDOW_BYTES_MAX: u64 = 32 << 20;

/// At least this many requests fit into a window, unless the node is known to answer longer ones quickly.
const REQUESTS_PER_WINDOW: u64 = 4;

/// The window of one node in one direction.
#[derive(Debug)]
pub(super) struct NodeWindow {
    bytes: u64,
    bytes_min: u64,
    /// Bytes of all answered requests.
    delivered_bytes: u64,
    /// The shortest time to an answer.
    delay: Option<Duration>,
    /// Bytes and seconds of the last few answers, whose ratio is the bandwidth. Older ones fade.
    recent: (f64, f64),
}

/// The state of a window when a request was sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct WindowMark {
    delivered_bytes: u64,
    /// A window that is hardly used says nothing about the link.
    is_used: bool,
}

impl NodeWindow {
    /// A window that begins at twice its minimum.
    pub(super) fn new(bytes_min: u64) -> Self {
        NodeWindow { bytes: 2 * bytes_min, bytes_min, delivered_bytes: 0, delay: None, recent: (0.0, 0.0) }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The longest request that delays others little. A burst does not show that a link stays fast, so a node is trusted
    /// with no more than it has delivered.
    pub(super) fn request_bytes(&self) -> u64 {
        let in_queue_time = (self.recent.0 / self.recent.1 * QUEUE_TIME.as_secs_f64()) as u64;
        in_queue_time.min(self.delivered_bytes).max(self.bytes / REQUESTS_PER_WINDOW)
    }

    /// The part of the window that covers the delay.
    pub(super) fn delay_bytes(&self) -> u64 {
        let delay = 2 * self.delay.unwrap_or_default();
        (self.bytes as f64 * delay.div_duration_f64(delay + QUEUE_TIME)) as u64
    }

    pub(super) fn mark(&self, bytes_in_flight: u64) -> WindowMark {
        WindowMark { delivered_bytes: self.delivered_bytes, is_used: 2 * bytes_in_flight >= self.bytes }
    }

    /// Records an answer. The window at most doubles or halves in one round trip, so a burst does not mislead it.
    pub(super) fn answered(&mut self, mark: WindowMark, bytes: u64, took: Duration) {
        self.delivered_bytes += bytes;
        let delay = *self.delay.insert(self.delay.map_or(took, |delay| delay.min(took)));
        let delivered = (self.delivered_bytes - mark.delivered_bytes) as f64;
        self.recent = (0.875 * self.recent.0 + delivered, 0.875 * self.recent.1 + took.as_secs_f64());
        if mark.is_used {
            let target = (delivered * (2 * delay + QUEUE_TIME).div_duration_f64(took)) as u64;
            let reachable = target.clamp(self.bytes.saturating_sub(bytes / 2), self.bytes + bytes);
            self.bytes = reachable.clamp(self.bytes_min, WINDOW_BYTES_MAX);
        }
    }
}
