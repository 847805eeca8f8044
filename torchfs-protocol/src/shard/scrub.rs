//! [`ScrubControl`]: through which a client follows the scrub of a storage node, and starts a full pass.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::Notify;

/// A request about the scrub of a storage node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScrubRequest {
    /// Returns the status.
    Status,
    /// Starts a full pass, unless one is running.
    Start,
}

/// The progress of the latest full pass, in which a storage node reads all its shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScrubStatus {
    /// Whether the pass is running.
    pub is_running: bool,
    /// When it began, in seconds of Unix time. `None` if the node has begun none since its start.
    pub began: Option<u64>,
    /// Shards that were read.
    pub read_shards: u64,
    /// Shards to read.
    pub total_shards: u64,
    /// Shards that are damaged or missing, or were written with wrong parity.
    pub bad_shards: u64,
}

/// Connects the scrub of a storage node with its server.
#[derive(Clone, Debug, Default)]
pub struct ScrubControl {
    status: Arc<Mutex<ScrubStatus>>,
    start: Arc<Notify>,
}

impl ScrubControl {
    /// Executes a request, and returns the status after it.
    pub fn answer(&self, request: ScrubRequest) -> ScrubStatus {
        let mut status = self.status.lock();
        if request == ScrubRequest::Start && !status.is_running {
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_secs());
            *status = ScrubStatus { is_running: true, began: Some(now), ..ScrubStatus::default() };
            self.start.notify_one();
        }
        *status
    }

    /// Waits until a client starts a full pass.
    pub async fn started(&self) {
        self.start.notified().await;
    }

    /// Updates the status of the pass.
    pub fn update(&self, change: impl FnOnce(&mut ScrubStatus)) {
        change(&mut self.status.lock());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pass_starts_once_until_it_has_ended() {
        let control = ScrubControl::default();
        assert_eq!(control.answer(ScrubRequest::Status), ScrubStatus::default());
        assert!(control.answer(ScrubRequest::Start).is_running);
        control.started().await;
        control.update(|status| status.read_shards = 5);
        assert_eq!(control.answer(ScrubRequest::Start).read_shards, 5, "it goes on");
        control.update(|status| status.is_running = false);
        assert_eq!(control.answer(ScrubRequest::Start).read_shards, 0, "a new one");
        control.started().await;
    }
}
