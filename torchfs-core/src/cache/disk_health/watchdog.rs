//! Detects a disk that hangs, and releases the tasks that wait for it.
//!
//! A call to the disk cannot be cancelled, so its thread stays behind. The watchdog is a thread too, because a cache also
//! works in a runtime without timers. It runs only while there are calls.

use super::DiskHealth;
use crate::error::{Error, ErrorKind, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use torchfs_protocol::blocking::blocking;

/// A call hangs after so many ticks. Unlike a clock, they stand still while the process is stopped.
const DEADLINE_TICKS: u64 = 15;
const TICK: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct RunningCalls {
    tick: u64,
    /// The number of calls by the tick of their start.
    started: BTreeMap<u64, usize>,
    has_watchdog: bool,
}

/// Work on the disk, until this is dropped.
pub(crate) struct DiskCall {
    health: Arc<DiskHealth>,
    tick: u64,
}

impl Drop for DiskCall {
    fn drop(&mut self) {
        self.health.calls.lock().started.entry(self.tick).and_modify(|calls| *calls -= 1);
    }
}

impl DiskHealth {
    /// Starts the deadline for work on this thread.
    pub fn begin_call(self: &Arc<Self>) -> DiskCall {
        let mut calls = self.calls.lock();
        let tick = calls.tick;
        *calls.started.entry(tick).or_default() += 1;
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
        DiskCall { health: self.clone(), tick }
    }

    /// Returns whether calls are still running.
    pub(in crate::cache) fn tick(&self) -> bool {
        let mut calls = self.calls.lock();
        calls.tick += 1;
        calls.started.retain(|_, calls| *calls > 0);
        let age = calls.started.first_key_value().map(|(started, _)| calls.tick - started);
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
