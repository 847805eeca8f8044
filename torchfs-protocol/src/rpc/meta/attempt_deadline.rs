//! [`AttemptDeadline`]: how long a client waits for a silent metadata node before it asks again.
//!
//! A client that gives up wastes the work of the leader, and costs it a new connection. If all do so, a slow leader answers
//! nobody. So the deadline doubles when it has passed, and falls again with prompt answers.

use crate::settings::META_ATTEMPT_DEADLINE;
use parking_lot::Mutex;
use std::time::Duration;

const DEADLINE_MAX: Duration = META_ATTEMPT_DEADLINE.saturating_mul(4);

#[derive(Debug)]
pub(super) struct AttemptDeadline(Mutex<Duration>);

impl Default for AttemptDeadline {
    fn default() -> Self {
        AttemptDeadline(Mutex::new(META_ATTEMPT_DEADLINE))
    }
}

impl AttemptDeadline {
    pub(super) fn get(&self) -> Duration {
        *self.0.lock()
    }

    /// An attempt with this deadline had no answer. Attempts that fail together double it once.
    pub(super) fn note_timeout(&self, passed: Duration) {
        let mut deadline = self.0.lock();
        *deadline = (passed * 2).clamp(*deadline, DEADLINE_MAX);
    }

    /// The leader has answered after this time.
    pub(super) fn note_answer(&self, took: Duration) {
        let mut deadline = self.0.lock();
        *deadline = (took * 4).max(*deadline / 2).clamp(META_ATTEMPT_DEADLINE, DEADLINE_MAX);
    }
}
