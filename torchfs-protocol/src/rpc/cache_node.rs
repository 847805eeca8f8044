//! The shards of a cache node over the network: [`CacheNodeClient`], and [`CacheNodeHandler`] at the server.
//!
//! Readers avoid a silent node. So a node without room for an answer soon says that it is busy, and its client reports
//! that as [`GroupAnswer::Fetching`]: the reader asks again.

use super::authorization::Authorizer;
use super::connection::Connection;
use super::peers::Introducing;
use super::request_handler::RequestHandler;
use super::{Endpoint, WireService};
use crate::error::{Error, ErrorKind, Result};
use crate::group::{CacheNodeService, GroupAnswer, GroupRequest};
use crate::metrics::InstanceCounter;
use crate::security::Permission;
use crate::settings::{BLOCK_BYTES, FRAME_BYTES_MAX, HASH_CHUNK_BYTES, SHARD_BYTES_MAX, SHARD_DEADLINE};
use crate::shard::ShardRead;
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tarpc::RequestName;
use tokio::time::{Instant, sleep_until};

/// Minimum duration of a request to a busy node, because its reader repeats it at once.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// Upper bound of the size of a Merkle proof.
const HASHES_BYTES_MAX: usize = SHARD_BYTES_MAX / BLOCK_BYTES * blake3::OUT_LEN;

/// Maximum data in one answer. The rest of the frame is for checksums.
const ANSWER_BYTES_MAX: usize = FRAME_BYTES_MAX / 8 * 7;

/// The encoding depends on the order of the variants.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum CacheRpcRequest {
    Read(GroupRequest),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum CacheRpcResponse {
    Read(Result<Vec<GroupAnswer>>),
}

impl RequestName for CacheRpcRequest {
    fn name(&self) -> &str {
        match self {
            CacheRpcRequest::Read(_) => "CacheRpc.read",
        }
    }
}

impl Introducing for CacheRpcRequest {}

/// A client of the cache node at one address. It connects with its first request, and verifies no bytes.
#[derive(Debug)]
pub(super) struct CacheNodeClient(Connection<CacheRpcRequest, CacheRpcResponse>);

impl CacheNodeClient {
    /// Creates a client that adds all bytes from the node to a counter.
    pub(super) fn new(addr: String, endpoint: Endpoint, received_bytes: Arc<InstanceCounter>) -> Self {
        CacheNodeClient(Connection::new(addr, WireService::Cache, endpoint).counting(received_bytes))
    }

    /// `host:port`.
    pub(super) fn addr(&self) -> &str {
        self.0.addr()
    }

    /// When bytes last moved.
    pub(super) fn last_progress(&self) -> Option<Instant> {
        self.0.progress().last()
    }
}

#[async_trait]
impl CacheNodeService for CacheNodeClient {
    async fn read(&self, request: GroupRequest) -> Result<Vec<GroupAnswer>> {
        let (began, reads) = (Instant::now(), request.reads.len());
        let answers = match self.0.call(|| CacheRpcRequest::Read(request.clone()), SHARD_DEADLINE).await {
            Ok(CacheRpcResponse::Read(answers)) => answers.map_err(|error| error.context(self.addr()))?,
            Err(error) if error.is_busy() => {
                sleep_until(began + BUSY_PAUSE).await;
                vec![GroupAnswer::Fetching; reads]
            }
            Err(error) => return Err(error),
        };
        if answers.len() != reads {
            let message = format!("{} sent {} responses to {reads} reads", self.addr(), answers.len());
            return Err(Error::new(ErrorKind::Protocol, message));
        }
        Ok(answers)
    }
}

/// Serves requests with a cache node in this process.
#[derive(Clone, Debug)]
pub(super) struct CacheNodeHandler(pub(super) Arc<dyn CacheNodeService>);

#[async_trait]
impl RequestHandler for CacheNodeHandler {
    type Request = CacheRpcRequest;
    type Response = CacheRpcResponse;

    /// With the second for which a node waits for storage, it is less than readers wait for a silent node.
    const RESPONSE_WAIT_MAX: Option<Duration> = Some(Duration::from_millis(400));

    fn authorize(&self, _request: &CacheRpcRequest, authorizer: &Authorizer) -> Result<()> {
        authorizer.require(Permission::ReadFiles)?;
        authorizer.require_same_scope()
    }

    fn is_change(_request: &CacheRpcRequest) -> bool {
        false
    }

    fn response_bytes(request: &CacheRpcRequest) -> usize {
        let CacheRpcRequest::Read(request) = request;
        answer_bytes(request)
    }

    async fn handle(self, request: CacheRpcRequest) -> CacheRpcResponse {
        let CacheRpcRequest::Read(request) = request;
        CacheRpcResponse::Read(self.read(request).await)
    }
}

impl CacheNodeHandler {
    async fn read(&self, request: GroupRequest) -> Result<Vec<GroupAnswer>> {
        request.check()?;
        if answer_bytes(&request) > ANSWER_BYTES_MAX {
            let message = format!("the response would be larger than {ANSWER_BYTES_MAX} bytes: split the request");
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        self.0.read(request).await
    }
}

/// Maximum size of the answer to a request.
fn answer_bytes(request: &GroupRequest) -> usize {
    request.reads.iter().map(|each| read_bytes(&each.read)).sum()
}

fn read_bytes(read: &ShardRead) -> usize {
    let widened = |unit: usize| {
        let (start, end) = (read.range.start as usize, read.range.end as usize);
        (end.div_ceil(unit).saturating_sub(start / unit) * unit).min(SHARD_BYTES_MAX)
    };
    match read.shard.proven_shard() {
        Some(_) => widened(HASH_CHUNK_BYTES) + HASHES_BYTES_MAX,
        None => widened(BLOCK_BYTES),
    }
}
