//! Work that blocks a thread.
//!
//! All such work of metadata and storage nodes begins here. So a simulation, which has only one thread, runs it in a
//! reproducible order.

use crate::error::{Error, ErrorKind, Result};
use std::any::Any;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::task::JoinHandle;

type BoxedWork<T> = Box<dyn FnOnce() -> T + Send>;

/// Whether blocking work gets no threads.
static USES_TASKS: AtomicBool = AtomicBool::new(false);

/// Runs all blocking work of this process as tasks of the current runtime, so that nothing depends on the scheduler of
/// the operating system. Simulations call it first.
pub fn use_tasks() {
    USES_TASKS.store(true, Ordering::Relaxed);
}

/// Runs work that may block on a disk on a blocking thread.
///
/// # Errors
/// Errors of the work; `Cancelled` if the runtime shuts down.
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
///
/// # Errors
/// If the operating system cannot start a thread.
pub fn spawn_thread(name: &str, worker: impl Future<Output = ()> + Send + 'static) -> io::Result<()> {
    if USES_TASKS.load(Ordering::Relaxed) {
        drop(tokio::spawn(worker));
        return Ok(());
    }
    std::thread::Builder::new().name(name.into()).spawn(|| futures::executor::block_on(worker)).map(drop)
}
