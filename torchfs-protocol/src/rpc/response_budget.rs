//! [`ResponseBudget`]: bounds the bytes of unsent responses, per connection and in total.
//!
//! A request waits until there is memory for its response, and only then is the response computed. The memory is
//! released when the socket has taken the response. A peer that reads nothing therefore costs no more than its own
//! share. If other connections wait for memory meanwhile, [`StallDetector`](super::stall_detector::StallDetector)
//! disconnects it. The number of waiting requests is limited too. Each token has a
//! [share](crate::share) of it, and tokens take turns.

use super::admission::busy;
use super::limits::RESPONSES_WAITING_MAX;
use crate::observe::InFlight;
use crate::share::{OwnerTurns, ShareOwner, SharedLimit};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tarpc::ServerError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory is counted in units of this size. Smaller responses are not counted.
pub(super) const UNIT_BYTES: usize = 64 * 1024;

/// Responses of one connection, within the budget of its server.
#[derive(Clone, Debug)]
pub(super) struct ResponseBudget {
    owner: ShareOwner,
    connection: Arc<Semaphore>,
    /// Maximum for one connection. A larger response takes all of it.
    connection_units: usize,
    server: Arc<Semaphore>,
    waiting: Arc<AtomicU64>,
    /// One permit for each request that may wait, for its own connection or for the server.
    queue: SharedLimit,
    turns: OwnerTurns,
}

/// Memory for one response. Dropping it releases the memory.
#[derive(Debug)]
pub(super) struct ResponseRoom {
    connection: OwnedSemaphorePermit,
    server: OwnedSemaphorePermit,
}

/// A response and its memory.
#[derive(Debug)]
pub(super) struct Budgeted<T> {
    pub(super) response: T,
    pub(super) room: Option<ResponseRoom>,
}

impl ResponseBudget {
    /// Creates the budget of a server. It holds at least the share of one connection.
    pub(super) fn new(server_bytes: usize, connection_bytes: usize) -> Self {
        let connection_units = connection_bytes / UNIT_BYTES;
        let connection = Arc::new(Semaphore::new(connection_units));
        let server = Arc::new(Semaphore::new((server_bytes / UNIT_BYTES).max(connection_units)));
        let (queue, turns) = (SharedLimit::new(RESPONSES_WAITING_MAX), OwnerTurns::default());
        ResponseBudget { owner: None, connection, connection_units, server, waiting: Arc::default(), queue, turns }
    }

    /// Returns the budget of another connection to the same server.
    pub(super) fn for_connection(&self, owner: ShareOwner) -> Self {
        ResponseBudget { owner, connection: Arc::new(Semaphore::new(self.connection_units)), ..self.clone() }
    }

    /// Waits until there is memory for a response of at most `bytes`. Small responses need none.
    /// Fails if too many requests wait already.
    pub(super) async fn reserve(&self, bytes: usize) -> Result<Option<ResponseRoom>, ServerError> {
        let units = (bytes / UNIT_BYTES).min(self.connection_units) as u32;
        if units == 0 {
            return Ok(None);
        }
        if let Ok(connection) = self.connection.clone().try_acquire_many_owned(units)
            && let Ok(server) = self.server.clone().try_acquire_many_owned(units)
        {
            return Ok(Some(ResponseRoom { connection, server }));
        }
        let _place = self.queue.try_acquire(self.owner).ok_or_else(|| busy("too many responses wait to be sent"))?;
        Ok(self.wait_for_room(units).await)
    }

    async fn wait_for_room(&self, units: u32) -> Option<ResponseRoom> {
        // In this order, a request that waits for its own connection does not hold memory of the server.
        let connection = self.connection.clone().acquire_many_owned(units).await.ok()?;
        let server = match self.server.clone().try_acquire_many_owned(units) {
            Ok(room) => room,
            Err(_) => {
                let _waiting = InFlight::new(&self.waiting);
                self.turns.in_turn(self.owner, self.server.clone().acquire_many_owned(units)).await.ok()?
            }
        };
        Some(ResponseRoom { connection, server })
    }

    /// Whether a response of any connection waits for memory of the server.
    pub(super) fn is_short(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }
}

impl ResponseRoom {
    /// Releases what a response of this size does not need.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        let excess = self.server.num_permits().saturating_sub(bytes.div_ceil(UNIT_BYTES));
        drop((self.connection.split(excess), self.server.split(excess)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::TokenId;
    use crate::settings::FRAME_BYTES_MAX;
    use futures::FutureExt;

    #[test]
    fn a_connection_cannot_take_the_room_of_others() {
        let server = ResponseBudget::new(2 * FRAME_BYTES_MAX, FRAME_BYTES_MAX);
        let (greedy, other) = (server.for_connection(None), server.for_connection(None));
        let held = greedy.reserve(FRAME_BYTES_MAX).now_or_never().expect("fits");
        assert!(greedy.reserve(UNIT_BYTES).now_or_never().is_none());
        assert!(!server.is_short(), "only its own connection is full");
        let mut second =
            other.reserve(FRAME_BYTES_MAX).now_or_never().expect("fits").expect("may wait").expect("is counted");
        let third = server.for_connection(None);
        let mut waiting = Box::pin(third.reserve(UNIT_BYTES));
        assert!(waiting.as_mut().now_or_never().is_none() && server.is_short());
        second.shrink_to(10);
        assert!(waiting.now_or_never().is_some() && !server.is_short());
        drop(held);
        let _held = greedy.reserve(FRAME_BYTES_MAX).now_or_never().expect("fits");
        let _queue: Vec<_> = std::iter::from_fn(|| server.queue.try_acquire(None)).collect();
        assert!(greedy.reserve(UNIT_BYTES).now_or_never().expect("at once").is_err(), "too many wait");
    }

    #[test]
    fn a_token_with_a_full_queue_does_not_keep_another_from_its_turn() {
        let server = ResponseBudget::new(UNIT_BYTES, UNIT_BYTES);
        let connections = [1, 1, 1, 1, 2].map(|token| server.for_connection(Some(TokenId(token))));
        let mut requests = connections.each_ref().map(|connection| Box::pin(connection.reserve(UNIT_BYTES)));
        let (first, waiting) = requests.split_at_mut(1);
        let held = (&mut first[0]).now_or_never().expect("fits");
        assert!(waiting[..3].iter_mut().all(|request| request.now_or_never().is_none()));
        let _queue: Vec<_> = std::iter::from_fn(|| server.queue.try_acquire(Some(TokenId(1)))).collect();
        assert!((&mut waiting[3]).now_or_never().is_none(), "it may wait");
        drop(held);
        let served = waiting.iter_mut().map(|request| request.now_or_never().is_some());
        assert_eq!(served.collect::<Vec<_>>(), [true, false, false, true]);
    }
}
