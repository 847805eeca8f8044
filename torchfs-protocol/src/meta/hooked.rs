//! [`HookedMeta`]: a store with hooks, for tests that count, delay or fail chosen requests.

use super::{
    Allocate, Allocation, Command, Heartbeat, HeartbeatReply, MembersReply, MembersRequest, MetaQuery, MetaResponse,
    MetaStore, OpenFilesReport, QueryReply, Watch, WatchAnswer,
};
use crate::error::Result;
use async_trait::async_trait;
use std::fmt::Debug;
use std::sync::Arc;

/// What a test does in place of some methods of a [`MetaStore`]. The default passes each request on.
#[async_trait]
pub trait MetaHooks: Debug + Send + Sync + 'static {
    /// The store behind the hooks.
    fn inner(&self) -> &dyn MetaStore;

    /// [`MetaStore::apply`].
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        self.inner().apply(command).await
    }

    /// [`MetaStore::query`].
    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        self.inner().query(query).await
    }

    /// [`MetaStore::watch`].
    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        self.inner().watch(watch).await
    }
}

/// A store that sends its requests through hooks.
#[derive(Debug)]
pub struct HookedMeta(Arc<dyn MetaHooks>);

impl HookedMeta {
    /// Creates the store. The test keeps a clone of `hooks` to control them.
    pub fn new(hooks: Arc<dyn MetaHooks>) -> Arc<Self> {
        Arc::new(HookedMeta(hooks))
    }
}

#[async_trait]
impl MetaStore for HookedMeta {
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        self.0.apply(command).await
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        self.0.query(query).await
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        self.0.inner().allocate(request).await
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        self.0.inner().heartbeat(beat).await
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        self.0.watch(watch).await
    }

    async fn report_open_files(&self, report: OpenFilesReport) -> Result<()> {
        self.0.inner().report_open_files(report).await
    }

    async fn change_members(&self, request: MembersRequest) -> Result<MembersReply> {
        self.0.inner().change_members(request).await
    }
}
