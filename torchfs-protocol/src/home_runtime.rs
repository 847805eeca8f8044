//! [`HomeRuntime`]: the runtime on which a client has connected. It has the tasks, timers and sockets of all callers.
//!
//! A call stays on the thread of its caller, and enters this runtime for each poll. A forked process lacks the threads of the
//! runtime, so its calls fail.

use crate::error::{Error, ErrorKind, Result};
use futures::future::{BoxFuture, Either};
use futures::stream::{BoxStream, poll_fn};
use futures::{FutureExt, Stream, StreamExt};
use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use tokio::runtime::{Builder, EnterGuard, Handle, Runtime, RuntimeFlavor};
use tokio_util::task::AbortOnDropHandle;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct HomeRuntime(Option<Arc<WatchedRuntime>>);

#[derive(Debug)]
struct WatchedRuntime {
    handle: Handle,
    process: u32,
    /// It ends only with the runtime.
    sentinel: AbortOnDropHandle<()>,
}

/// A future or stream that is polled within a [`HomeRuntime`].
#[derive(Debug)]
#[must_use]
pub struct RuntimeBound<T> {
    inner: T,
    home: HomeRuntime,
}

/// A call that is polled within a [`HomeRuntime`], or the error of a forked process.
pub type RuntimeCall<F> = Either<RuntimeBound<F>, Ready<<F as Future>::Output>>;

impl HomeRuntime {
    /// The runtime of this thread. If it has none, each call uses the runtime of its caller.
    pub fn current() -> HomeRuntime {
        HomeRuntime(Handle::try_current().ok().map(|handle| {
            let sentinel = AbortOnDropHandle::new(handle.spawn(std::future::pending()));
            Arc::new(WatchedRuntime { handle, process: std::process::id(), sentinel })
        }))
    }

    /// Makes it the runtime of this thread until the guard is dropped.
    ///
    /// A caller keeps its own runtime if this one has ended. If it has no worker threads, other runtimes get a spare one:
    /// either of the two may be idle, and no deadline would ever pass there.
    #[must_use]
    pub fn enter(&self) -> Option<EnterGuard<'_>> {
        let home = &self.0.as_ref().filter(|home| !home.sentinel.is_finished())?.handle;
        match Handle::try_current() {
            Ok(own) if own.id() == home.id() => None,
            Ok(_) if home.runtime_flavor() == RuntimeFlavor::CurrentThread => spare_runtime().map(Runtime::enter),
            Err(error) if !error.is_missing_context() => None,
            _ => Some(home.enter()),
        }
    }

    /// Fails in a process that has inherited the runtime.
    pub fn check_process(&self) -> Result<()> {
        match self.0.as_ref().map(|home| home.process) {
            Some(process) if process != std::process::id() => Err(Error::new(
                ErrorKind::InvalidInput,
                format!(
                    "this client belongs to process {process}, and does not survive a fork: connect again in this process"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Binds a pinned future or stream that has no single result. It must [check the process](HomeRuntime::check_process)
    /// before it waits.
    pub fn within<T: Unpin>(&self, inner: T) -> RuntimeBound<T> {
        RuntimeBound { inner, home: self.clone() }
    }

    /// Binds work that cannot fail. A forked process leaves it to its parent.
    pub fn finish<'a, T: Default + Send + 'a>(&self, work: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
        if self.check_process().is_ok() { Box::pin(self.within(work.boxed())) } else { Box::pin(ready(T::default())) }
    }

    /// Binds a call with `count` results.
    pub fn each<'a, T: Send + 'a>(
        &self,
        count: usize,
        call: impl Future<Output = Vec<Result<T>>> + Send + 'a,
    ) -> BoxFuture<'a, Vec<Result<T>>> {
        match self.check_process() {
            Ok(()) => Box::pin(self.within(call.boxed())),
            Err(error) => Box::pin(ready((0..count).map(|_| Err(error.clone())).collect())),
        }
    }

    /// Binds a stream. In a forked process, it ends with an error.
    pub fn stream<'a, T: 'a>(&self, items: BoxStream<'a, Result<T>>) -> BoxStream<'a, Result<T>> {
        let mut items = Some(self.within(items));
        Box::pin(poll_fn(move |context| {
            let Some(bound) = &mut items else { return Poll::Ready(None) };
            let Err(error) = bound.home.check_process() else { return bound.poll_next_unpin(context) };
            // Its drop would end work of the parent.
            std::mem::forget(items.take());
            Poll::Ready(Some(Err(error)))
        }))
    }

    /// Binds a pinned call.
    pub fn bind<T, F: Future<Output = Result<T>> + Unpin>(&self, call: F) -> RuntimeCall<F> {
        match self.check_process() {
            Ok(()) => Either::Left(self.within(call)),
            Err(error) => Either::Right(ready(Err(error))),
        }
    }

    /// Binds any call.
    pub fn run<T, F: Future<Output = Result<T>>>(&self, call: F) -> RuntimeCall<Pin<Box<F>>> {
        self.bind(Box::pin(call))
    }

    /// [`HomeRuntime::run`] for functions that return a `BoxFuture`.
    pub fn boxed<'a, T: Send + 'a>(
        &self,
        call: impl Future<Output = Result<T>> + Send + 'a,
    ) -> BoxFuture<'a, Result<T>> {
        Box::pin(self.bind(call.boxed()))
    }
}

/// It starts at its first use, and lasts as long as the process. Simulations have none.
fn spare_runtime() -> Option<&'static Runtime> {
    static SPARE: LazyLock<Option<Runtime>> = LazyLock::new(|| {
        let built = Builder::new_multi_thread().thread_name("torchfs").enable_all().build();
        built.inspect_err(|error| tracing::warn!("calls use the runtimes of their callers: {error}")).ok()
    });
    if crate::blocking::uses_tasks() { None } else { SPARE.as_ref() }
}

impl<F: Future + Unpin> Future for RuntimeBound<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let RuntimeBound { inner, home } = self.get_mut();
        let _entered = home.enter();
        inner.poll_unpin(context)
    }
}

impl<S: Stream + Unpin> Stream for RuntimeBound<S> {
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let RuntimeBound { inner, home } = self.get_mut();
        let _entered = home.enter();
        inner.poll_next_unpin(context)
    }
}
