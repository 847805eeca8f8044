//! Detects a disk that hangs, and releases the tasks that wait for it.
//!
//! A call to the disk cannot be cancelled, so its thread stays behind. The watchdog is a thread too, because a cache also
//! works in a runtime without timers. It runs only while there are calls. A call does not age while its thread waits for
//! the index of the cache.

use super::DiskHealth;
use crate::error::{Error, ErrorKind, Result};
use rustc_hash::FxHashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use torchfs_protocol::blocking::blocking;

/// A call hangs after so many ticks. Unlike a clock, they stand still while the process is stopped.
const DEADLINE_TICKS: u64 = 15;
const TICK: Duration = Duration::from_secs(1);

thread_local! {
    static WAITS_FOR_LOCK: Arc<AtomicBool> = Arc::default();
}

#[derive(Debug, Default)]
pub(super) struct RunningCalls {
    by_number: FxHashMap<u64, RunningCall>,
    next_number: u64,
    has_watchdog: bool,
}

#[derive(Debug)]
struct RunningCall {
    ticks: u64,
    waits_for_lock: Arc<AtomicBool>,
}

/// Work on the disk, until this is dropped.
pub(crate) struct DiskCall {
    health: Arc<DiskHealth>,
    number: u64,
}

impl Drop for DiskCall {
    fn drop(&mut self) {
        self.health.calls.lock().by_number.remove(&self.number);
    }
}

/// Takes a lock whose holders never wait for the disk. That time does not count for the calls of this thread.
pub(in crate::cache) fn excusing_wait<G>(lock: impl FnOnce() -> G) -> G {
    // A thread that is ending may have dropped its flag.
    let set = |is_waiting| WAITS_FOR_LOCK.try_with(|flag| flag.store(is_waiting, Relaxed)).ok();
    set(true);
    let guard = lock();
    set(false);
    guard
}

impl DiskHealth {
    /// Starts the deadline for work on this thread.
    pub fn begin_call(self: &Arc<Self>) -> DiskCall {
        let waits_for_lock = WAITS_FOR_LOCK.try_with(Arc::clone).unwrap_or_default();
        let mut calls = self.calls.lock();
        let number = calls.next_number;
        calls.next_number += 1;
        calls.by_number.insert(number, RunningCall { ticks: 0, waits_for_lock });
        if !calls.has_watchdog {
            let health = Arc::downgrade(self);
            let watch = move || {
                loop {
                    std::thread::park_timeout(TICK);
                    if !health.upgrade().is_some_and(|health| health.tick()) {
                        return;
                    }
                }
            };
            // After a failure, the next call tries again.
            calls.has_watchdog = std::thread::Builder::new().name("disk-watchdog".to_owned()).spawn(watch).is_ok();
        }
        DiskCall { health: self.clone(), number }
    }

    /// Returns whether calls are still running.
    pub(in crate::cache) fn tick(&self) -> bool {
        let mut calls = self.calls.lock();
        for call in calls.by_number.values_mut().filter(|call| !call.waits_for_lock.load(Relaxed)) {
            call.ticks += 1;
        }
        let age = calls.by_number.values().map(|call| call.ticks).max();
        calls.has_watchdog = age.is_some();
        drop(calls);

        let hangs = age.is_some_and(|age| age > DEADLINE_TICKS);
        // Waiters go first: the log may be on the same disk.
        if self.hanging.send_if_modified(|hung| std::mem::replace(hung, hangs) != hangs) && hangs {
            self.note_severe(&self.hang_error());
        }
        age.is_some()
    }

    /// Whether a call is past its deadline, and has not returned yet.
    pub fn hangs(&self) -> bool {
        *self.hanging.borrow()
    }

    pub(super) fn hang_error(&self) -> Error {
        Error::new(ErrorKind::Io, format!("{} has not responded for {DEADLINE_TICKS} s", self.dir.display()))
    }

    /// Waits for something that depends on the disk. Fails with `Io` as soon as that hangs.
    pub async fn unless_hanging<T>(&self, wait: impl Future<Output = T>) -> Result<T> {
        let mut hanging = self.hanging.subscribe();
        if *hanging.borrow() {
            return Err(self.hang_error());
        }
        tokio::select! {
            biased;
            done = wait => Ok(done),
            _ = hanging.wait_for(|hangs| *hangs) => Err(self.hang_error()),
        }
    }

    /// Runs work on a blocking thread. While the disk hangs, it fails with `Io` and takes no further thread.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let health = self.clone();
        let watched = move || {
            let _call = health.begin_call();
            work()
        };
        Box::pin(self.unless_hanging(blocking(watched))).await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_for_the_index_does_not_count_against_the_disk() {
        let health = DiskHealth::new("cache".into());
        // The test is the only watchdog.
        health.calls.lock().has_watchdog = true;
        let pass_deadline = || (0..=DEADLINE_TICKS).for_each(|_| assert!(health.tick()));
        let _call = health.begin_call();

        excusing_wait(pass_deadline);
        assert!(!health.hangs() && health.stats().failures == 0);

        pass_deadline();
        assert!(health.hangs() && health.stats().failures == 1);
    }
}
