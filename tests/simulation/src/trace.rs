//! [`Trace`]: a hash of everything that happens, in order. Two runs of a seed must have the same.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// The hash of all events so far.
#[derive(Debug, Default)]
pub struct Trace {
    hash: AtomicU32,
    events: AtomicU64,
    violations: Mutex<Vec<String>>,
}

impl Trace {
    /// Adds an event. Within turmoil, it has the current time.
    pub fn add(&self, event: &[u8]) {
        let time = turmoil::sim_elapsed().unwrap_or_default().as_nanos() as u64;
        let hash = crc32c::crc32c_append(self.hash.load(Ordering::Relaxed), &time.to_le_bytes());
        self.hash.store(crc32c::crc32c_append(hash, event), Ordering::Relaxed);
        self.events.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that an invariant does not hold.
    pub fn violation(&self, description: &str) {
        self.add(description.as_bytes());
        let time = turmoil::sim_elapsed().unwrap_or_default().as_secs_f64();
        tracing::info!("{time:.3} s: violation: {description}");
        self.violations.lock().push(format!("after {time:.3} s: {description}"));
    }

    /// The violations so far.
    pub fn violations(&self) -> Vec<String> {
        self.violations.lock().clone()
    }

    /// The hash, and the number of events.
    pub fn summary(&self) -> (u32, u64) {
        (self.hash.load(Ordering::Relaxed), self.events.load(Ordering::Relaxed))
    }
}
