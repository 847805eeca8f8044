//! [`ServerState`]: what requests have shown about one server. Each server of a list of URLs has its own, so a dead
//! one delays no other, and its further URLs fail without a wait.

use super::limit::RequestLimit;
use super::origin;
use http::Uri;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use torchfs_protocol::{Error, Result};

/// A server that has answered before counts as failing after so many operations in a row have used up their attempts.
const LOST_OPERATIONS_MAX: u32 = 8;
/// A failing server that does not answer gets one request in this time.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// With more servers, idle connections to all of them would use up the file descriptors.
const POOLED_SERVERS_MAX: usize = 64;
/// A server keeps its connections anyway after so many successes.
const POOLED_SUCCESSES_MIN: u64 = 256;

pub(super) struct ServerState {
    pub(super) limit: Arc<RequestLimit>,
    pub(super) has_answered: AtomicBool,
    pub(super) successes: AtomicU64,
    pub(super) failures: AtomicU64,
    outage: Mutex<ServerOutage>,
}

#[derive(Default)]
struct ServerOutage {
    /// Counted only for lists.
    lost_operations: u32,
    /// The latest attempt, if the server did not answer it or asked for a pause.
    silence: Option<(Instant, Error)>,
}

impl ServerState {
    pub(super) fn new(requests_max: usize) -> Self {
        let (has_answered, successes, failures, outage) = Default::default();
        ServerState { limit: RequestLimit::new(requests_max), has_answered, successes, failures, outage }
    }

    pub(super) fn has_succeeded(&self) -> bool {
        self.successes.load(Ordering::Relaxed) > 0
    }

    pub(super) fn record_answer(&self) {
        self.has_answered.store(true, Ordering::Relaxed);
        self.outage.lock().silence = None;
    }

    pub(super) fn record_silence(&self, error: &Error) {
        self.outage.lock().silence = Some((Instant::now(), error.clone()));
    }

    /// Records the end of an operation with all its attempts.
    pub(super) fn record_end(&self, error: Option<&Error>) {
        let mut outage = self.outage.lock();
        let is_lost = error.is_some_and(|error| error.kind().is_transient());
        outage.lost_operations = if is_lost { outage.lost_operations.saturating_add(1) } else { 0 };
    }

    /// Whether requests are not repeated any more.
    pub(super) fn is_failing(&self) -> bool {
        let lost_max = if self.has_answered.load(Ordering::Relaxed) { LOST_OPERATIONS_MAX } else { 1 };
        self.outage.lock().lost_operations >= lost_max
    }

    /// Refuses an attempt whose failure is foreseeable.
    pub(super) fn admit(&self) -> Result<()> {
        let is_failing = self.is_failing();
        match self.outage.lock().silence.as_mut().filter(|_| is_failing) {
            Some((time, error)) if time.elapsed() < PROBE_INTERVAL => {
                return Err(error.clone().context("other URLs of this server have failed"));
            }
            Some((time, _)) => *time = Instant::now(),
            None => (),
        }
        Ok(())
    }
}

/// The servers of a list of URLs.
pub(super) struct ServerTable {
    servers: Mutex<HashMap<String, Arc<ServerState>>>,
    server_requests_max: usize,
    /// Limits the requests in flight to all servers.
    pub(super) requests: Arc<Semaphore>,
}

impl ServerTable {
    pub(super) fn new(requests_max: usize, server_requests_max: usize) -> Self {
        let requests = Arc::new(Semaphore::new(requests_max.clamp(1, Semaphore::MAX_PERMITS)));
        ServerTable { servers: Mutex::default(), server_requests_max, requests }
    }

    pub(super) fn server(&self, uri: &Uri) -> Arc<ServerState> {
        let new = || Arc::new(ServerState::new(self.server_requests_max));
        self.servers.lock().entry(origin(uri)).or_insert_with(new).clone()
    }

    pub(super) fn keeps_connections(&self, server: &ServerState) -> bool {
        server.successes.load(Ordering::Relaxed) >= POOLED_SUCCESSES_MIN
            || self.servers.lock().len() <= POOLED_SERVERS_MAX
    }

    pub(super) fn forget_outages(&self) {
        self.servers.lock().values().for_each(|server| *server.outage.lock() = ServerOutage::default());
    }
}
