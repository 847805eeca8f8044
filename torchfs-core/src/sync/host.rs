//! [`RuntimeHost`]: the runtime of a synchronous client. It lasts as long as anything that the client has returned.

use crate::client::Client;
use crate::error::{IoContext, Result};
use futures::StreamExt;
use futures::stream::BoxStream;
use std::cell::Cell;
use std::fmt;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};
use torchfs_protocol::blocking::poll_to_end;

/// Each rank on a machine has a client, and the training needs the cores.
const THREADS_MAX: usize = 8;

/// The wait for work on the local disk at the end.
const END_DEADLINE: Duration = Duration::from_secs(2);

thread_local! {
    /// Whether this thread belongs to the runtime of a synchronous client.
    static IS_HOSTED: Cell<bool> = const { Cell::new(false) };
}

pub(super) struct RuntimeHost {
    handle: Handle,
    /// `None` while it is dropped.
    parts: Option<(Client, Runtime)>,
}

/// tokio does not let a thread of one runtime wait for another, nor one that is dropping its thread-local values.
fn outside_runtimes<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    if Handle::try_current().is_err_and(|error| error.is_missing_context()) {
        return work();
    }
    std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

impl RuntimeHost {
    pub fn start(connect: impl Future<Output = Result<Client>> + Send) -> Result<Arc<RuntimeHost>> {
        outside_runtimes(|| {
            let threads = std::thread::available_parallelism().map_or(0, usize::from).clamp(2, THREADS_MAX);
            let runtime = Builder::new_multi_thread()
                .worker_threads(threads)
                .thread_name("torchfs")
                .on_thread_start(|| IS_HOSTED.set(true))
                .enable_all()
                .build();
            let runtime = runtime.io(|| "start the threads of the client")?;
            let client = runtime.block_on(connect)?;
            Ok(Arc::new(RuntimeHost { handle: runtime.handle().clone(), parts: Some((client, runtime)) }))
        })
    }

    pub fn client(&self) -> &Client {
        &self.parts.as_ref().expect("is not dropped").0
    }

    pub fn block_on<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        // The tasks that a worker of this very runtime spawns would wait for that worker.
        if Handle::try_current().is_err() || IS_HOSTED.get() {
            return outside_runtimes(|| self.handle.block_on(future));
        }
        let _entered = self.handle.enter();
        poll_to_end(future)
    }

    pub fn hosted<T>(self: &Arc<Self>, value: T) -> HostedValue<T> {
        HostedValue { value: Some(value), host: self.clone() }
    }
}

impl Drop for RuntimeHost {
    fn drop(&mut self) {
        let Some((client, runtime)) = self.parts.take() else { return };
        // The lease, the cache and the queued changes are the parent's.
        if client.home().check_process().is_err() {
            return std::mem::forget((client, runtime));
        }
        outside_runtimes(move || {
            if let Err(error) = runtime.block_on(client.shutdown()) {
                report_without_result(&format!("a dropped client has not stored its changes: {error}"));
            }
            runtime.shutdown_timeout(END_DEADLINE);
        });
    }
}

/// A small program has no subscriber for its log.
fn report_without_result(message: &str) {
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!("{message}");
    } else {
        writeln!(std::io::stderr(), "torchfs: {message}").ok();
    }
}

impl fmt::Debug for RuntimeHost {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("RuntimeHost").finish_non_exhaustive()
    }
}

/// A value that is dropped within its runtime, because that may start tasks.
pub(super) struct HostedValue<T> {
    value: Option<T>,
    host: Arc<RuntimeHost>,
}

impl<T> HostedValue<T> {
    pub fn get(&mut self) -> &mut T {
        self.value.as_mut().expect("is not dropped")
    }

    /// Ends a writer, and waits until other clients know what it has discarded. One of them may publish next.
    pub fn end_writer(&mut self, end: impl FnOnce(T)) {
        if self.host.client().home().check_process().is_ok()
            && let Some(value) = self.value.take()
        {
            end(value);
            self.host.block_on(self.host.client().mark_discarded());
        }
    }

    pub fn run<'a, F: Future<Output: Send> + Send>(&'a mut self, call: impl FnOnce(&'a mut T) -> F) -> F::Output {
        self.host.block_on(call(self.value.as_mut().expect("is not dropped")))
    }
}

impl<T> Drop for HostedValue<T> {
    fn drop(&mut self) {
        let home = self.host.client().home();
        if home.check_process().is_err() {
            return std::mem::forget(self.value.take());
        }
        let _entered = home.enter();
        self.value = None;
    }
}

impl<T> fmt::Debug for HostedValue<T> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("..")
    }
}

/// A stream as an iterator: batches, or the entries of directories.
#[derive(Debug)]
#[must_use]
pub struct Iter<T>(pub(super) HostedValue<BoxStream<'static, Result<T>>>);

impl<T: Send> Iterator for Iter<T> {
    type Item = Result<T>;

    fn next(&mut self) -> Option<Result<T>> {
        self.0.run(StreamExt::next)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.value.as_ref().map_or((0, None), futures::Stream::size_hint)
    }
}
