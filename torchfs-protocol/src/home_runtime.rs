//! [`HomeRuntime`]: the runtime on which a client has connected. It has the tasks, timers and sockets of all callers.
//!
//! A call stays on the thread of its caller, and enters this runtime for each poll.

use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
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

impl HomeRuntime {
    /// The runtime of this thread. If it has none, each call uses the runtime of its caller.
    #[must_use]
    pub fn current() -> HomeRuntime {
        HomeRuntime(Handle::try_current().ok().map(|handle| {
            let sentinel = AbortOnDropHandle::new(handle.spawn(std::future::pending()));
            Arc::new(WatchedRuntime { handle, sentinel })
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

    /// Binds a pinned future or stream.
    pub fn bind<T: Unpin>(&self, inner: T) -> RuntimeBound<T> {
        RuntimeBound { inner, home: self.clone() }
    }

    /// Binds any future.
    pub fn run<F: Future>(&self, future: F) -> RuntimeBound<Pin<Box<F>>> {
        self.bind(Box::pin(future))
    }

    /// [`HomeRuntime::run`] for functions that return a `BoxFuture`.
    pub fn boxed<'a, T: 'a>(&self, future: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
        Box::pin(self.bind(future.boxed()))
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
