//! [`RefusedRenames`]: the processes whose rename has just failed. They cannot open a file whose save has failed.
//!
//! After any error of rename(2), Python's `shutil.move` copies the file. A partial one would replace a good one.

use crate::fs::caller::Caller;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

const PROCESSES_MAX: usize = 256;

/// How long after its rename a process may still copy instead.
const COPY_TIME: Duration = Duration::from_secs(10);

/// Oldest first. All processes that /proc does not show count as one.
#[derive(Debug, Default)]
pub(super) struct RefusedRenames(Mutex<VecDeque<(Option<u32>, Instant)>>);

impl RefusedRenames {
    pub(super) fn add(&self, caller: Caller) {
        let (process, mut refused) = (caller.process(), self.0.lock());
        refused.retain(|(other, _)| *other != process);
        if refused.len() == PROCESSES_MAX {
            refused.pop_front();
        }
        refused.push_back((process, Instant::now()));
    }

    pub(super) fn has(&self, caller: Caller) -> bool {
        let is_recent = |(_, at): &(Option<u32>, Instant)| at.elapsed() < COPY_TIME;
        if !self.0.lock().back().is_some_and(is_recent) {
            return false;
        }
        let process = caller.process();
        self.0.lock().iter().any(|refused| refused.0 == process && is_recent(refused))
    }
}
