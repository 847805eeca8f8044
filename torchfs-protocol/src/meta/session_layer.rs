//! [`SessionLayer`]: the place of a client's write-back queue, between the methods of a session and its requests.

use super::name::Name;
use super::types::Attr;
use super::{ExtendedResponse, MetaOp, MetaQuery, MetaRequest, OpReply, QueryReply, WatchAnswer};
use crate::error::Result;
use crate::ids::InodeId;
use async_trait::async_trait;
use std::fmt::Debug;

/// Accepts changes before metadata has them. All changes and queries of the session pass it, so none can overtake them.
#[async_trait]
pub trait SessionLayer: Debug + Send + Sync {
    /// Whether metadata has all accepted changes. Queries then skip the layer.
    fn is_empty(&self) -> bool;

    /// Answers a query with the accepted changes.
    async fn query(&self, query: MetaQuery) -> Result<QueryReply>;

    /// The inode of a name with the accepted changes, if that is known without a request.
    fn remembered_entry(&self, parent: InodeId, name: &Name) -> Option<Attr>;

    /// Accepts an operation and returns its answer. Returns `None` if it must be sent.
    async fn accept(&self, op: &MetaOp) -> Option<OpReply>;

    /// Sends a request after the accepted changes.
    async fn send(&self, request: MetaRequest) -> Result<ExtendedResponse>;

    /// Receives each answer to a watch.
    fn watched(&self, changes: &WatchAnswer);

    /// Commits the accepted changes, and accepts no more.
    async fn close(&self);
}
