//! Raft messages between metadata nodes, as opaque bytes. Only the caller of the Raft library interprets them.

use super::authorization::{self, Authorizer};
use super::connection::Connection;
use super::request_handler::RequestHandler;
use super::{Endpoint, Payload, RaftRpcRequest, RaftRpcResponse, Service};
use crate::error::Result;
use async_trait::async_trait;
use futures::future::BoxFuture;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

/// Handles the Raft messages of another metadata node.
#[async_trait]
pub trait RaftService: Debug + Send + Sync + 'static {
    /// Answers one message. Runs to its end even if the sender stops waiting.
    async fn call(&self, request: Payload) -> Result<Payload>;
}

/// A connection to another metadata node. It is opened on first use, and again after it was lost.
#[derive(Debug)]
pub struct RaftClient {
    connection: Connection<RaftRpcRequest, RaftRpcResponse>,
}

impl RaftClient {
    /// Creates a client for `host:port`.
    pub fn new(addr: impl Into<String>, endpoint: Endpoint) -> Self {
        RaftClient { connection: Connection::new(addr.into(), Service::Raft, endpoint) }
    }

    /// Sends one message and waits for the answer. The message may arrive twice if the connection is lost meanwhile,
    /// which Raft allows.
    /// Fails with `Timeout` at the deadline, and at once with `Unavailable` if the node cannot be reached or failed a
    /// moment ago.
    pub async fn call(&self, request: Payload, deadline: Duration) -> Result<Payload> {
        self.call_boxed(request, deadline).await
    }

    fn call_boxed(&self, request: Payload, deadline: Duration) -> BoxFuture<'_, Result<Payload>> {
        Box::pin(async move {
            match self.connection.call(|| RaftRpcRequest::Exchange { request: request.clone() }, deadline).await? {
                RaftRpcResponse::Exchange(answer) => answer,
            }
        })
    }
}

/// Serves messages with a Raft node in this process.
#[derive(Clone, Debug)]
pub(super) struct RaftHandler(pub(super) Arc<dyn RaftService>);

#[async_trait]
impl RequestHandler for RaftHandler {
    type Request = RaftRpcRequest;
    type Response = RaftRpcResponse;

    const IS_URGENT: bool = true;

    fn authorize(&self, request: &RaftRpcRequest, authorizer: &Authorizer) -> Result<()> {
        authorizer.require(authorization::of_raft_request(request))
    }

    fn is_change(_: &RaftRpcRequest) -> bool {
        true
    }

    fn response_bytes(_: &RaftRpcRequest) -> usize {
        0
    }

    async fn handle(self, request: RaftRpcRequest) -> RaftRpcResponse {
        match request {
            RaftRpcRequest::Exchange { request } => RaftRpcResponse::Exchange(self.0.call(request).await),
        }
    }
}
