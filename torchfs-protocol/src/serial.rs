//! Measures the serial share of a process: the CPU time under each shared lock, and in each single task.
//!
//! It is off unless `TORCHFS_MEASURE_SERIAL` is 1, because each reading of a thread's clock is a system call.

use parking_lot::{Mutex, MutexGuard};
use rustix::time::{ClockId, clock_gettime};
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::pin::pin;
use std::sync::LazyLock;
use std::time::Duration;

static IS_MEASURED: LazyLock<bool> =
    LazyLock::new(|| std::env::var_os("TORCHFS_MEASURE_SERIAL").is_some_and(|value| value == "1"));

static TIMES: Mutex<BTreeMap<String, SerialTime>> = Mutex::new(BTreeMap::new());

/// The total of one lock or task.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct SerialTime {
    /// Processor time.
    pub nanoseconds: u64,
    /// How often the lock was taken, or the task has run.
    pub count: u64,
    /// The CPU time of the longest of these.
    pub longest_nanoseconds: u64,
}

/// The totals by name. `None` unless they are measured.
pub fn serial_times() -> Option<BTreeMap<String, SerialTime>> {
    IS_MEASURED.then(|| TIMES.lock().clone())
}

fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

fn record(name: &str, began: Duration) {
    // The interval includes one reading of the clock, which takes longer than most locks are held.
    let (ended, again) = (thread_time(), thread_time());
    let took = ended.saturating_sub(began).saturating_sub(again.saturating_sub(ended));
    let mut times = TIMES.lock();
    let total = times.entry(name.to_owned()).or_default();
    total.nanoseconds += took.as_nanos() as u64;
    total.count += 1;
    total.longest_nanoseconds = total.longest_nanoseconds.max(took.as_nanos() as u64);
}

/// Runs the work of a single task.
pub async fn serial_task<F: Future>(name: String, work: F) -> F::Output {
    let mut work = pin!(work);
    let poll = |cx: &mut std::task::Context<'_>| {
        let began = IS_MEASURED.then(thread_time);
        let polled = work.as_mut().poll(cx);
        began.inspect(|began| record(&name, *began));
        polled
    };
    std::future::poll_fn(poll).await
}

/// A lock that all readers of a process share. Its time counts under the name of the type that it guards.
#[derive(Debug, Default)]
pub struct SerialMutex<T>(Mutex<T>);

/// Holds a [`SerialMutex`].
#[derive(Debug)]
pub struct SerialGuard<'a, T> {
    guard: MutexGuard<'a, T>,
    began: Option<Duration>,
}

impl<T> SerialMutex<T> {
    /// Guards a value.
    pub fn new(value: T) -> Self {
        SerialMutex(Mutex::new(value))
    }

    /// Waits for the lock.
    pub fn lock(&self) -> SerialGuard<'_, T> {
        SerialGuard { guard: self.0.lock(), began: IS_MEASURED.then(thread_time) }
    }
}

impl<T> SerialGuard<'_, T> {
    /// Hands the lock to a waiting thread, if there is one, and takes it back. Long work calls this between its steps:
    /// a thread that unlocks and locks again gets ahead of all that wait.
    pub fn yield_to_waiter(&mut self) {
        MutexGuard::bump(&mut self.guard);
    }
}

impl<T> Deref for SerialGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

impl<T> DerefMut for SerialGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.guard
    }
}

impl<T> Drop for SerialGuard<'_, T> {
    fn drop(&mut self) {
        if let Some(began) = self.began {
            record(std::any::type_name::<T>(), began);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Instant;

    #[test]
    fn long_work_yields_to_a_waiting_thread() {
        let was_served = SerialMutex::new(false);
        let deadline = Instant::now() + Duration::from_secs(20);
        std::thread::scope(|scope| {
            let mut guard = was_served.lock();
            scope.spawn(|| *was_served.lock() = true);
            while !*guard {
                assert!(Instant::now() < deadline, "the other thread did not get the lock");
                guard.yield_to_waiter();
            }
        });
    }
}
