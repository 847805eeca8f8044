//! [`ParallelConnections`]: the connections to one storage node in one direction.
//!
//! One task receives and decrypts all bytes of a connection, so a fast link needs several. Only bytes above
//! [`SINGLE_RATE_MAX`] earn extra ones. So the bandwidth of a node bounds how many of them are busy, for any number of
//! clients. A request takes only an extra connection that is open, and moves to the first one if the node closes it.

use super::StoreRpcResponse;
use super::connection::Connection;
use super::store_message::StoreMessage;
use crate::error::{ErrorKind, Result};
use crate::settings::SHARD_DEADLINE;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// Requests up to this size always take the first connection.
pub(super) const SMALL_REQUEST_BYTES_MAX: usize = 256 << 10;

const EXTRA_CONNECTIONS_MAX: usize = 3;

/// Bytes per second for which one connection is enough: a little more than 1 Gbit/s.
const SINGLE_RATE_MAX: f64 = (128 << 20) as f64;

/// Each this many bytes above that rate earn an extra connection.
const BYTES_PER_EXTRA: usize = 8 << 20;

/// Bounds these bytes, so that they are forgotten half a second after the last request.
const EXCESS_BYTES_MAX: usize = 64 << 20;

/// An extra connection is closed after such an interval without a request. A refused one is not tried again for as long.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(5);

pub(super) type StoreConnection = Connection<StoreMessage, StoreRpcResponse>;

/// One connection, and extra ones while it is busy on a fast link.
#[derive(Debug)]
pub(super) struct ParallelConnections {
    first: Arc<LoadedConnection>,
    state: Arc<Mutex<ExtraConnections>>,
}

#[derive(Debug)]
struct ExtraConnections {
    /// Each with the task that opens and closes it.
    connections: Vec<(Arc<LoadedConnection>, AbortOnDropHandle<()>)>,
    /// A leaky bucket: finished requests fill it, and it drains at [`SINGLE_RATE_MAX`].
    excess_bytes: usize,
    drained_at: Instant,
}

#[derive(Debug)]
struct LoadedConnection {
    connection: StoreConnection,
    bytes_in_flight: AtomicUsize,
    /// Whether it got a request in this [`IDLE_INTERVAL`].
    was_used: AtomicBool,
}

/// Counts a request on its connection, until it ends or is cancelled.
struct RequestLoad {
    on: Arc<LoadedConnection>,
    bytes: usize,
}

impl ParallelConnections {
    pub(super) fn new(first: StoreConnection) -> Self {
        let state = ExtraConnections { connections: Vec::new(), excess_bytes: 0, drained_at: Instant::now() };
        ParallelConnections { first: LoadedConnection::new(first), state: Arc::new(Mutex::new(state)) }
    }

    pub(super) fn first(&self) -> &StoreConnection {
        &self.first.connection
    }

    /// When bytes last moved on any of them.
    pub(super) fn last_progress(&self) -> Option<Instant> {
        let state = self.state.lock();
        let extras = state.connections.iter().map(|(extra, _)| extra);
        extras.chain([&self.first]).filter_map(|each| each.connection.progress().last()).max()
    }

    /// [`Connection::call`] of a request that moves about `bytes`.
    pub(super) async fn call(&self, bytes: usize, make: impl Fn() -> StoreMessage) -> Result<StoreRpcResponse> {
        let load = (bytes > SMALL_REQUEST_BYTES_MAX).then(|| self.choose(bytes));
        let mut on = load.as_ref().map_or(&self.first, |load| &load.on);
        loop {
            match on.connection.call(&make, SHARD_DEADLINE).await {
                // A full node closes connections, also in the middle of a request.
                Err(error)
                    if !Arc::ptr_eq(on, &self.first) && error.kind() == ErrorKind::Unavailable && !error.is_busy() =>
                {
                    on = &self.first;
                }
                Ok(response) if load.is_some() => {
                    self.state.lock().add_finished(bytes);
                    return Ok(response);
                }
                result => return result,
            }
        }
    }

    /// Takes the connection with the fewest bytes in flight. If that one is busy too, opens another for later requests.
    fn choose(&self, bytes: usize) -> RequestLoad {
        let mut state = self.state.lock();
        state.drain();
        let earned = (state.excess_bytes / BYTES_PER_EXTRA).min(EXTRA_CONNECTIONS_MAX);
        let open = state.connections.iter().map(|(extra, _)| extra).filter(|extra| extra.connection.is_open());
        let usable = [&self.first].into_iter().chain(open.take(earned));
        let on = usable.min_by_key(|each| each.bytes_in_flight.load(Relaxed)).unwrap_or(&self.first).clone();

        on.was_used.store(true, Relaxed);
        let was_busy = on.bytes_in_flight.fetch_add(bytes, Relaxed) > 0;
        if was_busy && state.connections.len() < earned {
            state.connections.push(self.open_extra());
        }
        RequestLoad { on, bytes }
    }

    fn open_extra(&self) -> (Arc<LoadedConnection>, AbortOnDropHandle<()>) {
        let extra = LoadedConnection::new(self.first().sibling());
        let own = extra.clone();
        let state = Arc::downgrade(&self.state);
        let task = tokio::spawn(async move {
            own.stay_open_while_used().await;
            if let Some(state) = state.upgrade() {
                state.lock().connections.retain(|(other, _)| !Arc::ptr_eq(other, &own));
            }
        });
        (extra, AbortOnDropHandle::new(task))
    }
}

impl ExtraConnections {
    fn drain(&mut self) {
        let now = Instant::now();
        let drained = (now - self.drained_at).as_secs_f64() * SINGLE_RATE_MAX;
        self.excess_bytes = self.excess_bytes.saturating_sub(drained as usize);
        self.drained_at = now;
    }

    fn add_finished(&mut self, bytes: usize) {
        self.drain();
        self.excess_bytes = (self.excess_bytes + bytes).min(EXCESS_BYTES_MAX);
    }
}

impl LoadedConnection {
    fn new(connection: StoreConnection) -> Arc<Self> {
        Arc::new(LoadedConnection { connection, bytes_in_flight: 0.into(), was_used: false.into() })
    }

    async fn stay_open_while_used(&self) {
        if let Err(error) = self.connection.connect().await {
            tracing::debug!(%error, "the storage node takes no extra connection");
        }
        loop {
            sleep(IDLE_INTERVAL).await;
            if !self.was_used.swap(false, Relaxed) && self.bytes_in_flight.load(Relaxed) == 0 {
                return;
            }
        }
    }
}

impl Drop for RequestLoad {
    fn drop(&mut self) {
        self.on.bytes_in_flight.fetch_sub(self.bytes, Relaxed);
    }
}
