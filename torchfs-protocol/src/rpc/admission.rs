//! Admission of requests: [`Admission`] bounds the requests of one connection, and [`RequestLimiter`] those that all
//! connections of a server have in progress.
//!
//! - A request is read from the socket only when its connection has room for it. A peer that sends too much waits in its
//!   own send buffer and costs the server nothing.
//! - A large request then waits until the server has memory for it, for [`MEMORY_WAIT`] at most.
//! - Requests beyond the limits of the server are refused as [busy](Error::is_busy). They are not begun, and their
//!   clients repeat them after a pause.
//! - Each token has a [share](crate::share) of the requests, and tokens take turns for the memory.

use crate::error::{Error, ErrorKind, Result};
use crate::metrics::SERVER_BUSY_REFUSALS;
use crate::settings::CONNECTION_REQUESTS_MAX;
use crate::share::{OwnerTurns, ShareOwner, SharePermit, SharedLimit};
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tarpc::{RequestName, ServerError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use tokio_util::sync::{PollSemaphore, ReusableBoxFuture};

/// A request takes one unit of its connection, and one more for each of these bytes.
const UNIT_BYTES: usize = 1024 * 1024;

/// The memory of a server is counted in units of this size. Smaller requests are not counted.
const MEMORY_UNIT_BYTES: usize = 64 * 1024;

/// How long a large request waits for memory before it is refused. It has arrived by then, so a refusal wastes more
/// than a short wait.
const MEMORY_WAIT: Duration = Duration::from_secs(1);

/// Bounds the requests in progress on all connections of a server. Clones share the limits.
#[derive(Clone, Debug)]
pub(super) struct RequestLimiter {
    owner: ShareOwner,
    requests: SharedLimit,
    memory: Arc<Semaphore>,
    memory_units: usize,
    memory_turns: OwnerTurns,
}

impl RequestLimiter {
    /// Admits this many requests at a time, with this many bytes in all.
    pub(super) fn new(requests: usize, bytes: usize) -> Self {
        let memory_units = (bytes / MEMORY_UNIT_BYTES).max(1);
        let (requests, memory) = (SharedLimit::new(requests), Arc::new(Semaphore::new(memory_units)));
        RequestLimiter { owner: None, requests, memory, memory_units, memory_turns: OwnerTurns::default() }
    }

    /// The same limits, for the requests of an owner.
    pub(super) fn for_owner(&self, owner: ShareOwner) -> Self {
        RequestLimiter { owner, ..self.clone() }
    }

    /// Begins a request. It is in progress until the result is dropped. Fails if too many requests are in progress.
    pub(super) fn begin(&self) -> Result<SharePermit, ServerError> {
        self.requests.try_acquire(self.owner).ok_or_else(|| busy("too many requests are in progress"))
    }

    /// Waits for memory for a request. A request that is larger than the limit takes all of it.
    async fn reserve(self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let units = (bytes / MEMORY_UNIT_BYTES).min(self.memory_units) as u32;
        let reserving = self.memory_turns.in_turn(self.owner, self.memory.acquire_many_owned(units));
        timeout(MEMORY_WAIT, reserving).await.ok()?.ok()
    }
}

/// The error for a request that the server does not begin.
pub(super) fn busy(reason: &str) -> ServerError {
    SERVER_BUSY_REFUSALS.increment(1);
    ServerError::new(io::ErrorKind::ResourceBusy, format!("the node is busy ({reason}); repeat the request later"))
}

/// Admits the messages of one connection. Unlimited on the client's side.
#[derive(Debug, Default)]
pub(super) struct Admission {
    room: Option<PollSemaphore>,
    held: Option<OwnedSemaphorePermit>,
    limiter: Option<RequestLimiter>,
    waiting: Option<ReusableBoxFuture<'static, Option<OwnedSemaphorePermit>>>,
    memory: MemoryGrant,
}

/// The memory of the server for the last message.
#[derive(Debug, Default)]
enum MemoryGrant {
    #[default]
    NotNeeded,
    Granted(OwnedSemaphorePermit),
    Refused,
}

/// What a request occupies until its last owner is dropped.
#[derive(Debug)]
pub(super) struct RequestRoom {
    _connection: OwnedSemaphorePermit,
    _memory: Option<OwnedSemaphorePermit>,
}

/// A request with its room.
#[derive(Debug)]
pub(super) struct Admitted<T> {
    pub(super) message: T,
    pub(super) room: Option<Arc<RequestRoom>>,
    /// The server had no memory for it.
    pub(super) is_refused: bool,
}

impl<T: RequestName> RequestName for Admitted<T> {
    fn name(&self) -> &str {
        self.message.name()
    }
}

impl Admission {
    /// Admits at most [`CONNECTION_REQUESTS_MAX`] requests, or fewer when they have many bytes.
    pub(super) fn limited(limiter: RequestLimiter) -> Self {
        let room = PollSemaphore::new(Arc::new(Semaphore::new(CONNECTION_REQUESTS_MAX)));
        Admission { room: Some(room), limiter: Some(limiter), ..Admission::default() }
    }

    /// Waits for room for a message of this size. Room that the last message did not use is used first. So this may be
    /// called again while the same message is arriving.
    pub(super) fn poll_room(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let Some(room) = &mut self.room else { return Poll::Ready(Ok(())) };
        let units = (1 + bytes / UNIT_BYTES).min(CONNECTION_REQUESTS_MAX);
        if self.held.as_ref().is_some_and(|permit| permit.num_permits() >= units) {
            return Poll::Ready(Ok(()));
        }
        self.held = None;
        let permit = ready!(room.poll_acquire_many(cx, units as u32));
        let permit = permit.ok_or_else(|| Error::new(ErrorKind::Cancelled, "the connection is being closed"))?;
        self.held = Some(permit);
        Poll::Ready(Ok(()))
    }

    /// Waits until the server has memory for a message that has arrived. After [`MEMORY_WAIT`] the message is refused.
    pub(super) fn poll_memory(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<()> {
        let Some(limiter) = self.limiter.as_ref().filter(|_| bytes >= MEMORY_UNIT_BYTES) else {
            return Poll::Ready(());
        };
        let waiting = self.waiting.get_or_insert_with(|| ReusableBoxFuture::new(limiter.clone().reserve(bytes)));
        self.memory = ready!(waiting.poll(cx)).map_or(MemoryGrant::Refused, MemoryGrant::Granted);
        self.waiting = None;
        Poll::Ready(())
    }

    /// Whether a message whose header has arrived waits for the server.
    pub(super) fn is_waiting(&self) -> bool {
        self.room.is_some() && (self.held.is_none() || self.waiting.is_some())
    }

    /// Assigns the reserved room to a request.
    pub(super) fn admit<T>(&mut self, message: T) -> Admitted<T> {
        let (memory, is_refused) = match std::mem::take(&mut self.memory) {
            MemoryGrant::NotNeeded => (None, false),
            MemoryGrant::Granted(memory) => (Some(memory), false),
            MemoryGrant::Refused => (None, true),
        };
        let room = self.held.take().map(|held| Arc::new(RequestRoom { _connection: held, _memory: memory }));
        Admitted { message, room, is_refused }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::TokenId;
    use futures::FutureExt;

    #[tokio::test(start_paused = true)]
    async fn the_requests_of_one_token_do_not_keep_those_of_another_from_memory() {
        let server = RequestLimiter::new(1, MEMORY_UNIT_BYTES);
        let reserve = |token| Box::pin(server.for_owner(Some(TokenId(token))).reserve(MEMORY_UNIT_BYTES));
        let held = reserve(1).await;
        let mut waiting = [1, 1, 1, 2].map(reserve);
        assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));
        drop(held);
        let served = waiting.iter_mut().map(|request| request.now_or_never().flatten().is_some());
        assert_eq!(served.collect::<Vec<_>>(), [true, false, false, true]);
    }
}
