//! [`LeaseFilter`]: lets the watcher use the session without asking for a lease, and tells its requests from those of a
//! program that calls [`MetaSession::watch`](crate::meta::MetaSession::watch) itself.

use crate::error::Result;
use crate::meta::{
    Allocate, Allocation, Command, Heartbeat, HeartbeatReply, LeaseRequest, MembersReply, MembersRequest, MetaQuery,
    MetaResponse, MetaStore, OpenFilesReport, QueryReply, Watch, WatchAnswer,
};
use crate::settings::LEADER_SILENCE_MAX;
use async_trait::async_trait;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

tokio::task_local! {
    /// Set during the requests of the watcher.
    pub(super) static WANTS_LEASE: bool;
}

/// The store below a client's session.
#[derive(Debug)]
pub(super) struct LeaseFilter {
    inner: Arc<dyn MetaStore>,
    program_watched: Mutex<Option<Instant>>,
}

impl LeaseFilter {
    pub fn new(inner: Arc<dyn MetaStore>) -> Self {
        LeaseFilter { inner, program_watched: Mutex::default() }
    }

    /// Whether the program watches by itself. It may have to pass changes on before they are confirmed.
    pub fn program_watches(&self) -> bool {
        self.program_watched.lock().is_some_and(|watched| watched.elapsed() < LEADER_SILENCE_MAX)
    }
}

#[async_trait]
impl MetaStore for LeaseFilter {
    async fn watch(&self, mut watch: Watch) -> Result<WatchAnswer> {
        match WANTS_LEASE.try_with(|wants_lease| *wants_lease) {
            Ok(false) => watch.wish = LeaseRequest::Nothing,
            Err(_) if watch.wish != LeaseRequest::Leave => *self.program_watched.lock() = Some(Instant::now()),
            _ => {}
        }
        self.inner.watch(watch).await
    }

    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        self.inner.apply(command).await
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        self.inner.query(query).await
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        self.inner.allocate(request).await
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        self.inner.heartbeat(beat).await
    }

    async fn report_open_files(&self, report: OpenFilesReport) -> Result<()> {
        self.inner.report_open_files(report).await
    }

    async fn change_members(&self, request: MembersRequest) -> Result<MembersReply> {
        self.inner.change_members(request).await
    }
}
