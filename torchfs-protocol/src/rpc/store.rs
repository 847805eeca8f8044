//! The shards of a storage node over the network: [`StoreClient`], and `StoreHandler` at the server.

use super::authorization::{self, Authorizer, Peer};
use super::connection::Connection;
use super::parallel_connections::{ParallelConnections, SMALL_REQUEST_BYTES_MAX, StoreConnection};
use super::request_handler::RequestHandler;
use super::shard_writers::ShardWriters;
use super::store_message::{ExtendedStoreRequest, StoreMessage};
use super::{Endpoint, Payload, Service, StoreRpcRequest, StoreRpcResponse};
use crate::backoff::Backoff;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ShardId;
use crate::integrity::pages::PageDigests;
use crate::meta::NodeRecord;
use crate::metrics::InstanceCounter;
use crate::settings::{BLOCK_BYTES, FRAME_BYTES_MAX, GET_MANY_MAX, LIST_ENTRIES_MAX, SHARD_BYTES_MAX, SHARD_DEADLINE};
use crate::shard::{KeyedRead, ScrubControl, ScrubRequest, ScrubStatus, ShardBlocks, ShardRead, ShardStat, ShardStore};
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum data in one `get_many` answer. The rest of the frame is for checksums.
const ANSWER_BYTES_MAX: usize = FRAME_BYTES_MAX / 8 * 7;

/// Maximum pause after a node was busy for the first time.
const BUSY_PAUSE_MIN: Duration = Duration::from_millis(40);

/// Maximum pause while a node is busy.
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(2);

/// A client of the storage node at one address. It connects with its first request.
///
/// It passes checksums on without checking them. The user of the bytes checks them.
#[derive(Debug)]
pub struct StoreClient {
    requests: ParallelConnections,
    /// For large shards that are stored, so that no other request waits behind them. They are opened on demand.
    uploads: ParallelConnections,
}

macro_rules! answer {
    ($client:expr, $request:expr, $variant:ident) => {
        answer!($client, &$client.requests, 0, $request, $variant)
    };
    ($client:expr, $connections:expr, $bytes:expr, $request:expr, $variant:ident) => {
        match $client.call($connections, $bytes, $request).await? {
            StoreRpcResponse::$variant(result) => result,
            _ => Err(super::mismatch($client.addr())),
        }
    };
}

impl StoreClient {
    /// Creates a client for `host:port`.
    pub fn new(addr: impl Into<String>, endpoint: Endpoint) -> Self {
        StoreClient::over(Connection::new(addr.into(), Service::Store, endpoint))
    }

    fn over(connection: StoreConnection) -> Self {
        let uploads = ParallelConnections::new(connection.sibling());
        StoreClient { requests: ParallelConnections::new(connection), uploads }
    }

    /// Refuses another storage node at the address, because nodes may change addresses.
    #[must_use]
    pub fn of_node(self, node: &NodeRecord) -> Self {
        StoreClient::over(self.requests.first().sibling().of_node(node.id, node.uuid))
    }

    /// Adds all bytes from the node to a counter.
    pub(super) fn counting(self, received_bytes: &Arc<InstanceCounter>) -> Self {
        StoreClient::over(self.requests.first().sibling().counting(received_bytes.clone()))
    }

    /// `host:port`.
    pub fn addr(&self) -> &str {
        self.requests.first().addr()
    }

    /// Connects now instead of with the first request.
    /// Fails with `Unavailable` if the node cannot be reached or failed a moment ago, `Protocol` if it is no storage
    /// node, and `WrongCluster` if it belongs to another cluster.
    pub async fn connect(&self) -> Result<()> {
        self.connect_boxed().await
    }

    fn connect_boxed(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.requests.first().connect().await.map(drop) })
    }

    /// When bytes last moved to or from the node.
    pub(super) fn last_progress(&self) -> Option<Instant> {
        self.requests.last_progress().max(self.uploads.last_progress())
    }

    fn connections_to_put(&self, data: &[u8]) -> &ParallelConnections {
        if data.len() > SMALL_REQUEST_BYTES_MAX { &self.uploads } else { &self.requests }
    }

    /// Sends a request that moves about `bytes`. While the node is busy, the request is repeated.
    async fn call<R: Into<StoreMessage>>(
        &self,
        connections: &ParallelConnections,
        bytes: usize,
        make: impl Fn() -> R,
    ) -> Result<StoreRpcResponse> {
        let (end, mut pauses) = (Instant::now() + SHARD_DEADLINE, Backoff::new(BUSY_PAUSE_MIN, BUSY_PAUSE_MAX));
        loop {
            let pause = pauses.next_pause();
            match connections.call(bytes, || make().into()).await {
                Err(error) if error.is_busy() && Instant::now() + pause < end => sleep(pause).await,
                answer => return answer,
            }
        }
    }

    /// Sends reads in as few requests as their answers fit into.
    async fn get_in_parts<T: Clone + Sync>(
        &self,
        reads: &[T],
        read_of: fn(&T) -> &ShardRead,
        request: fn(Vec<T>) -> StoreMessage,
    ) -> Result<Vec<Result<ShardBlocks>>> {
        let mut answers = Vec::with_capacity(reads.len());
        let mut rest = reads;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(fitting(rest.iter().map(read_of).map(read_bytes)));
            let bytes: usize = now.iter().map(|each| read_of(each).range.len()).sum();
            let part: Vec<_> = answer!(self, &self.requests, bytes, || request(now.to_vec()), GetMany)?;
            if part.len() != now.len() {
                let message = format!("{} sent {} responses to {} reads", self.addr(), part.len(), now.len());
                return Err(Error::new(ErrorKind::Protocol, message));
            }
            answers.extend(part);
            rest = later;
        }
        Ok(answers)
    }

    /// Returns the progress of the node's scrub, or starts a full pass.
    /// Fails with `PermissionDenied` if only administrators may do that.
    pub async fn scrub(&self, request: ScrubRequest) -> Result<ScrubStatus> {
        self.scrub_boxed(request).await
    }

    fn scrub_boxed(&self, request: ScrubRequest) -> BoxFuture<'_, Result<ScrubStatus>> {
        Box::pin(async move { answer!(self, || StoreRpcRequest::Scrub { request }, Scrub) })
    }
}

#[async_trait]
impl ShardStore for StoreClient {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        let request = || StoreRpcRequest::Put { shard, data: data.clone(), checksums: checksums.clone() };
        answer!(self, self.connections_to_put(&data), data.len(), request, Put)
    }

    async fn put_hashed(&self, shard: ShardId, data: Payload, pages: PageDigests) -> Result<()> {
        let request =
            || StoreMessage::New(ExtendedStoreRequest::PutHashed { shard, data: data.clone(), pages: pages.clone() });
        answer!(self, self.connections_to_put(&data), data.len(), request, Put)
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        answer!(self, &self.requests, read.range.len(), || StoreRpcRequest::Get { read: read.clone() }, Get)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        self.get_in_parts(&reads[..], |read| read, |reads| StoreMessage::Base(StoreRpcRequest::GetMany { reads })).await
    }

    async fn get_with_keys(&self, reads: Vec<KeyedRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let request: fn(_) -> _ = |reads| StoreMessage::New(ExtendedStoreRequest::GetWithKeys(reads));
        self.get_in_parts(&reads[..], |keyed| &keyed.read, request).await
    }

    async fn get_fold(&self, shard: ShardId, shard_bytes: u32) -> Result<Bytes> {
        let request = || StoreMessage::New(ExtendedStoreRequest::GetFold { shard, shard_bytes });
        Ok(answer!(self, request, Get)?.data.0)
    }

    async fn delete(&self, shards: Vec<ShardId>) -> Result<()> {
        answer!(self, || StoreRpcRequest::Delete { shards: shards.clone() }, Delete)
    }

    async fn stat(&self, shard: ShardId) -> Result<ShardStat> {
        answer!(self, || StoreRpcRequest::Stat { shard }, Stat)
    }

    async fn list(&self, after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>> {
        answer!(self, || StoreRpcRequest::List { after, limit }, List)
    }
}

/// Returns how many answers of these sizes fit into one frame: at least one.
fn fitting(sizes: impl Iterator<Item = usize>) -> usize {
    let mut bytes = 0;
    let fits = |size: &usize| {
        bytes += size;
        bytes <= ANSWER_BYTES_MAX
    };
    sizes.take(GET_MANY_MAX).take_while(fits).count().max(1)
}

/// Checks that answers of these sizes fit into one frame.
fn check_sizes(sizes: impl ExactSizeIterator<Item = usize>) -> Result<()> {
    let count = sizes.len();
    if count > GET_MANY_MAX {
        let message = format!("{count} reads in one request; at most {GET_MANY_MAX} are possible");
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    if fitting(sizes) < count {
        let message = format!("the response would be larger than {ANSWER_BYTES_MAX} bytes: split the request");
        return Err(Error::new(ErrorKind::TooLarge, message));
    }
    Ok(())
}

fn keyed_read_bytes(keyed: &KeyedRead) -> usize {
    read_bytes(&keyed.read)
}

/// Maximum size of the answer to a read, whose range is widened to whole blocks. A bare range holds whole pages.
fn read_bytes(read: &ShardRead) -> usize {
    let unit = if read.shard.bare_shard().is_some() { crate::direct_io::ALIGN_BYTES } else { BLOCK_BYTES };
    read.range.len().saturating_add(2 * unit).min(SHARD_BYTES_MAX)
}

/// Serves requests with a store in this process.
#[derive(Clone, Debug)]
pub(super) struct StoreHandler {
    pub(super) store: Arc<dyn ShardStore>,
    pub(super) peer: Peer,
    pub(super) writers: ShardWriters,
    pub(super) scrub: ScrubControl,
}

#[async_trait]
impl RequestHandler for StoreHandler {
    type Request = StoreMessage;
    type Response = StoreRpcResponse;

    fn authorize(&self, message: &StoreMessage, authorizer: &Authorizer) -> Result<()> {
        authorizer.require(authorization::of_store_message(message))?;
        if self.peer.scoped_token().is_some() {
            authorization::check_scoped_store_message(message)?;
        }
        match message {
            StoreMessage::Base(StoreRpcRequest::Delete { shards }) => self.writers.check_deletion(shards, self.peer),
            _ => Ok(()),
        }
    }

    fn is_change(message: &StoreMessage) -> bool {
        matches!(
            message,
            StoreMessage::Base(StoreRpcRequest::Put { .. } | StoreRpcRequest::Delete { .. })
                | StoreMessage::New(ExtendedStoreRequest::PutHashed { .. })
        )
    }

    fn response_bytes(message: &StoreMessage) -> usize {
        let request = match message {
            StoreMessage::Base(request) => request,
            StoreMessage::New(ExtendedStoreRequest::GetWithKeys(reads)) => {
                return reads.iter().map(keyed_read_bytes).sum();
            }
            // The node holds the whole shard while it folds it.
            StoreMessage::New(ExtendedStoreRequest::GetFold { .. }) => return SHARD_BYTES_MAX,
            StoreMessage::New(ExtendedStoreRequest::PutHashed { .. }) => return 0,
        };
        match request {
            StoreRpcRequest::Get { read } => read_bytes(read),
            StoreRpcRequest::GetMany { reads } => reads.iter().map(read_bytes).sum(),
            StoreRpcRequest::List { limit, .. } => LIST_ENTRIES_MAX.min(*limit as usize) * size_of::<ShardStat>(),
            StoreRpcRequest::Put { .. } | StoreRpcRequest::Delete { .. } => 0,
            StoreRpcRequest::Stat { .. } | StoreRpcRequest::Scrub { .. } => 0,
        }
    }

    async fn handle(self, message: StoreMessage) -> StoreRpcResponse {
        match message {
            StoreMessage::Base(request) => self.handle_base(request).await,
            StoreMessage::New(ExtendedStoreRequest::GetWithKeys(reads)) => {
                if let Err(error) = check_sizes(reads.iter().map(keyed_read_bytes)) {
                    return StoreRpcResponse::GetMany(Err(error));
                }
                StoreRpcResponse::GetMany(self.store.get_with_keys(reads).await)
            }
            StoreMessage::New(ExtendedStoreRequest::GetFold { shard, shard_bytes }) => {
                let blocks = |fold: Bytes| ShardBlocks { offset: 0, data: fold.into(), checksums: Vec::new() };
                StoreRpcResponse::Get(self.store.get_fold(shard, shard_bytes).await.map(blocks))
            }
            StoreMessage::New(ExtendedStoreRequest::PutHashed { shard, data, pages }) => {
                // The hashes of a shard are its key, so a client with a scope must not choose them.
                if self.peer.scoped_token().is_some() {
                    let checksums = pages.block_checksums(data.len());
                    return self.handle_base(StoreRpcRequest::Put { shard, data, checksums }).await;
                }
                self.answer_put(shard, self.store.put_hashed(shard, data, pages).await)
            }
        }
    }
}

impl StoreHandler {
    fn answer_put(&self, shard: ShardId, stored: Result<()>) -> StoreRpcResponse {
        if stored.is_ok() {
            self.writers.record(shard, self.peer);
        }
        StoreRpcResponse::Put(stored)
    }

    async fn handle_base(self, request: StoreRpcRequest) -> StoreRpcResponse {
        let store = &self.store;
        match request {
            StoreRpcRequest::Put { shard, data, checksums } => {
                let stored = match self.peer.scoped_token() {
                    Some(_) => store.put_without_replacing(shard, data, checksums).await,
                    None => store.put(shard, data, checksums).await,
                };
                self.answer_put(shard, stored)
            }
            StoreRpcRequest::Get { read } => StoreRpcResponse::Get(store.get(read).await),
            StoreRpcRequest::GetMany { reads } => {
                if let Err(error) = check_sizes(reads.iter().map(read_bytes)) {
                    return StoreRpcResponse::GetMany(Err(error));
                }
                StoreRpcResponse::GetMany(store.get_many(reads).await)
            }
            StoreRpcRequest::Delete { shards } => StoreRpcResponse::Delete(store.delete(shards).await),
            StoreRpcRequest::Stat { shard } => StoreRpcResponse::Stat(store.stat(shard).await),
            StoreRpcRequest::List { after, limit } => StoreRpcResponse::List(store.list(after, limit).await),
            StoreRpcRequest::Scrub { request } => StoreRpcResponse::Scrub(Ok(self.scrub.answer(request))),
        }
    }
}
