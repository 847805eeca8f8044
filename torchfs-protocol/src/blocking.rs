//! Work that blocks a thread.
//!
//! All such work of metadata and storage nodes begins here. So a simulation, which has only one thread, runs it in a
//! reproducible order.

use crate::error::{Error, ErrorKind, Result};
use std::any::Any;
use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;
use tokio::task::JoinHandle;

type BoxedWork<T> = Box<dyn FnOnce() -> T + Send>;

/// Whether blocking work gets no threads.
static USES_TASKS: AtomicBool = AtomicBool::new(false);

/// tokio leaves the wake-up of its own `yield_now` to the scheduler that [`poll_to_end`] blocks.
const REPOLL_INTERVAL: Duration = Duration::from_millis(20);

thread_local! {
    /// Whether this thread is in [`poll_to_end`].
    static IS_BLOCKED: Cell<bool> = const { Cell::new(false) };
}

#[cfg(feature = "network")]
pub(crate) fn uses_tasks() -> bool {
    USES_TASKS.load(Ordering::Relaxed)
}

/// Runs all blocking work of this process as tasks of the current runtime, so that nothing depends on the scheduler of
/// the operating system. Simulations call it first.
pub fn use_tasks() {
    USES_TASKS.store(true, Ordering::Relaxed);
}

/// Runs work that may block on a disk on a blocking thread. Fails with `Cancelled` if the runtime shuts down.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    // Each type of task costs kilobytes of code, so all callers share one.
    match spawn_erased(Box::new(move || Box::new(work()))).await {
        Ok(result) => *result.downcast().expect("the work has returned this type"),
        Err(error) => Err(Error::caused(ErrorKind::Cancelled, "work on a local file was cancelled", error)),
    }
}

/// As [`tokio::task::spawn_blocking`].
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    spawn_boxed(Box::new(work))
}

fn spawn_erased(work: BoxedWork<Box<dyn Any + Send>>) -> JoinHandle<Box<dyn Any + Send>> {
    spawn_boxed(work)
}

fn spawn_boxed<T: Send + 'static>(work: BoxedWork<T>) -> JoinHandle<T> {
    match USES_TASKS.load(Ordering::Relaxed) {
        true => tokio::spawn(async move { work() }),
        false => tokio::task::spawn_blocking(work),
    }
}

/// Runs a future that blocks on a thread of its own until it ends.
pub fn spawn_thread(name: &str, worker: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    if USES_TASKS.load(Ordering::Relaxed) {
        drop(tokio::spawn(worker));
        return Ok(());
    }
    std::thread::Builder::new().name(name.into()).spawn(|| futures::executor::block_on(worker)).map(drop)
}

/// Waits for a future on a thread of a runtime, where tokio refuses `block_on`. Another runtime must drive its I/O.
pub fn poll_to_end<F: Future>(future: F) -> F::Output {
    let _blocked = BlockedScope { was_blocked: IS_BLOCKED.replace(true) };
    let waker = Waker::from(Arc::new(ThreadWaker(std::thread::current())));
    // The blocked task cannot renew its budget.
    let mut future = pin!(tokio::task::unconstrained(future));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park_timeout(REPOLL_INTERVAL),
        }
    }
}

/// [`tokio::task::yield_now`] for calls that may run in [`poll_to_end`].
pub async fn yield_now() {
    if !IS_BLOCKED.get() {
        tokio::task::yield_now().await;
    }
}

struct BlockedScope {
    was_blocked: bool,
}

impl Drop for BlockedScope {
    fn drop(&mut self) {
        IS_BLOCKED.set(self.was_blocked);
    }
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
