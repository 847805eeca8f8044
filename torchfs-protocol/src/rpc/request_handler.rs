//! [`RequestHandler`]: the interface between the server and its services.

use super::authorization::Authorizer;
use crate::error::Result;
use async_trait::async_trait;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tarpc::RequestName;

/// Answers the requests of one service.
#[async_trait]
pub(super) trait RequestHandler: Clone + Send + Sync + 'static {
    type Request: DeserializeOwned + RequestName + Send + Sync + 'static;
    type Response: Serialize + Send + 'static;

    /// Checks that the peer may send the request.
    fn authorize(&self, request: &Self::Request, authorizer: &Authorizer) -> Result<()>;

    /// Whether all requests of the service are urgent.
    const IS_URGENT: bool = false;

    /// After this time without memory for its response, a request is refused as busy. `None` lets it wait.
    const RESPONSE_WAIT_MAX: Option<Duration> = None;

    /// Whether the cluster needs the request to keep running: heartbeats, watches, Raft, repair, and released locks. Such
    /// requests are not refused because clients send too many others.
    fn is_urgent(_request: &Self::Request) -> bool {
        Self::IS_URGENT
    }

    /// Whether the request is a change, which runs to its end even if the client disconnects.
    fn is_change(request: &Self::Request) -> bool;

    /// Approximate maximum size of the response. The request waits for this much memory. Responses to changes are
    /// small.
    fn response_bytes(request: &Self::Request) -> usize;

    async fn handle(self, request: Self::Request) -> Self::Response;
}
