//! [`SessionLayer`]: keeps the requests of a session behind the changes that its client has queued.

use super::name::Name;
use super::types::Attr;
use super::{MetaOp, MetaQuery, MetaRequest, MetaResponse, QueryReply, WatchAnswer};
use crate::error::Result;
use crate::ids::InodeId;
use async_trait::async_trait;
use std::fmt::Debug;

/// Has accepted changes that metadata lacks. All changes and queries of the session pass it, so none can overtake them.
#[async_trait]
pub trait SessionLayer: Debug + Send + Sync {
    /// Whether metadata has all changes that were ever accepted. Queries then skip the layer.
    fn is_empty(&self) -> bool;

    /// Answers a query with the accepted changes.
    async fn query(&self, query: MetaQuery) -> Result<QueryReply>;

    /// The inode of a name with the accepted changes, if that is known without a request.
    fn remembered_entry(&self, parent: InodeId, name: &Name) -> Option<Attr>;

    /// Fails if operations could depend on accepted changes that are not stored. It runs in the task of their caller,
    /// before they share a request with those of others.
    async fn admit(&self, ops: &[MetaOp]) -> Result<()>;

    /// Sends a request after the accepted changes.
    async fn send(&self, request: MetaRequest) -> Result<MetaResponse>;

    /// Whether the client may hold a delegation, whose recall it must notice.
    fn has_delegation(&self) -> bool;

    /// Receives each answer to a watch, and to a catch-up.
    fn watched(&self, changes: &WatchAnswer);
}
