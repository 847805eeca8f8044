//! [`Server`]: answers any of the services on one listening socket.
//!
//! - [`ServerLimits`] bound connections, requests and memory. Requests beyond them are refused as busy. Requests that
//!   keep the cluster running have limits of their own, so they pass under any load of clients. Tokens
//!   with a scope have [shares](crate::share).
//! - On a metadata node, clients and handshakes [take turns](super::poll_turns), so that Raft does not wait for them.
//! - A peer that fails the handshake costs one short-lived task. A silent peer occupies no memory for long.
//! - A change that has begun is completed even if its client disconnects.
//! - When the server returns, none of its tasks is left.

use super::admission::{Admission, Admitted, RequestLimiter, busy};
use super::authorization::{Authorizer, Peer};
use super::cache_node::CacheNodeHandler;
use super::coalesced_wakes::CoalescedWakes;
use super::connection_limiter::{ActivityReporter, ConnectionLimiter, ConnectionSlot};
use super::expected_cluster::{ClusterRequest, ExpectedCluster};
use super::group_table::CacheGroups;
use super::limits::{CONNECTIONS_MAX, ServerLimits, URGENT_REQUEST_BYTES_MAX};
use super::peers::ConnectedPeers;
use super::plain_peers::PlainPeers;
use super::poll_turns::PollTurns;
use super::request_handler::RequestHandler;
use super::response_budget::{Budgeted, ResponseBudget};
use super::secure_stream::SecureStream;
use super::shard_writers::ShardWriters;
use super::stall_detector::{ConnectionSample, SAMPLE_INTERVAL, StallDetector};
use super::transport::Transport;
use super::{Endpoint, Listener, MetaService, RaftService, Socket, WireService, meta, raft, store};
use crate::group::CacheNodeService;
use crate::ids::NodeId;
use crate::metrics::SERVER_REFUSED_CONNECTIONS;
use crate::observe::{ANSWERED_REQUESTS, Observed};
use crate::security::Role;
use crate::shard::{ScrubControl, ShardStore};
use crate::share::ShareOwner;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tarpc::server::{BaseChannel, Channel, Config, InFlightRequest};
use tarpc::{ClientMessage, Response, ServerError};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Maximum number of responses that wait for the socket. Further ones keep the room of their requests, which delays
/// further requests.
const ANSWERS_WAITING_MAX: usize = 16;

/// Pause when the process has no file descriptor for another connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves clients of the same cluster.
#[derive(Clone, Debug, Default)]
pub struct Server {
    endpoint: Endpoint,
    node: Option<watch::Receiver<NodeId>>,
    store: Option<Arc<dyn ShardStore>>,
    scrub: ScrubControl,
    meta: Option<Arc<dyn MetaService>>,
    raft: Option<Arc<dyn RaftService>>,
    cache: Option<Arc<dyn CacheNodeService>>,
    expected: ExpectedCluster,
    plain_peers: PlainPeers,
    connected_peers: ConnectedPeers,
    groups: CacheGroups,
    limits: ServerLimits,
    writers: ShardWriters,
}

/// State shared by the tasks of one running server.
#[derive(Clone)]
struct Tasks {
    tracker: TaskTracker,
    stop: CancellationToken,
    requests: RequestLimiter,
    /// Admits the requests of clients that keep the cluster running.
    urgent: RequestLimiter,
    /// Admits such requests of other nodes, so that clients cannot keep them out.
    urgent_of_nodes: RequestLimiter,
    responses: ResponseBudget,
    client_turns: PollTurns,
    /// A handshake has a deadline, so it does not wait behind the requests of clients.
    handshake_turns: PollTurns,
}

impl Server {
    /// Creates a server without services. While its cluster is unknown, metadata clients that know their cluster are
    /// refused, and all others are accepted.
    pub fn new(endpoint: Endpoint) -> Self {
        Server { endpoint, ..Server::default() }
    }

    /// Sets other limits, which tests reach sooner.
    #[cfg(test)]
    pub(super) fn limits(self, limits: ServerLimits) -> Self {
        Server { limits, ..self }
    }

    /// Tells clients the number of this storage node, so that clients of another node disconnect. When the number
    /// changes, connections made under the old one end.
    #[must_use]
    pub fn node(mut self, node: watch::Receiver<NodeId>) -> Self {
        self.node = Some(node);
        self
    }

    /// Records in `expected` which cluster clients expect while this server has none.
    #[must_use]
    pub fn expected(mut self, expected: ExpectedCluster) -> Self {
        self.expected = expected;
        self
    }

    /// Records in `peers` which machines connect without TLS.
    #[must_use]
    pub fn plain_peers(mut self, peers: PlainPeers) -> Self {
        self.plain_peers = peers;
        self
    }

    /// Serves the shards of a storage node.
    #[must_use]
    pub fn store(mut self, store: Arc<dyn ShardStore>) -> Self {
        self.store = Some(Arc::new(Observed { requests: ANSWERED_REQUESTS.clone(), inner: store }));
        self
    }

    /// Lets clients follow and start the scrub of a storage node.
    #[must_use]
    pub fn scrub(mut self, scrub: ScrubControl) -> Self {
        self.scrub = scrub;
        self
    }

    /// Serves metadata to clients and storage nodes.
    #[must_use]
    pub fn meta(mut self, meta: Arc<dyn MetaService>) -> Self {
        self.meta = Some(meta);
        self
    }

    /// Serves Raft to the other metadata nodes.
    #[must_use]
    pub fn raft(mut self, raft: Arc<dyn RaftService>) -> Self {
        self.raft = Some(raft);
        self
    }

    /// Serves the shards of a cache node, within limits that suit the machine of a client.
    pub(super) fn cache_node(self, cache: Arc<dyn CacheNodeService>) -> Self {
        Server { cache: Some(cache), limits: ServerLimits::of_cache_node(), ..self }
    }

    /// Serves until `stop` fires. Then none of its tasks is left and the port is free. Requests in progress are aborted
    /// as in a crash.
    pub async fn run(self, listener: impl Listener, stop: CancellationToken) {
        self.run_on(Box::new(listener), stop).await;
    }

    fn run_on(self, listener: Box<dyn Listener>, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if self.limits.connections < CONNECTIONS_MAX {
                tracing::info!(
                    "the limit on open files permits {} connections instead of {CONNECTIONS_MAX}: `ulimit -Hn` shows it",
                    self.limits.connections
                );
            }
            let tasks = Tasks {
                tracker: TaskTracker::new(),
                stop: stop.child_token(),
                requests: RequestLimiter::new(self.limits.requests, self.limits.request_bytes),
                urgent: RequestLimiter::new(self.limits.urgent_requests, URGENT_REQUEST_BYTES_MAX),
                urgent_of_nodes: RequestLimiter::new(self.limits.urgent_requests, URGENT_REQUEST_BYTES_MAX),
                responses: ResponseBudget::new(self.limits.response_bytes, self.limits.connection_response_bytes),
                client_turns: PollTurns::new(),
                handshake_turns: PollTurns::new(),
            };
            // Also stops all tasks if this future is dropped.
            let _stop_on_drop = tasks.stop.clone().drop_guard();
            let limiter = ConnectionLimiter::new(self.limits);
            let served =
                async { tokio::join!(self.accept(&*listener, &limiter, &tasks), limiter.disconnect_stalled()) };
            stop.run_until_cancelled(served).await;
            drop(listener);
            tasks.tracker.close();
            tasks.tracker.wait().await;
        })
    }

    async fn accept(&self, listener: &dyn Listener, limiter: &Arc<ConnectionLimiter>, tasks: &Tasks) {
        loop {
            let Ok(stream) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let Some(slot) = limiter.acquire(&tasks.stop) else {
                SERVER_REFUSED_CONNECTIONS.increment(1);
                continue;
            };
            let (server, own, leave) = (self.clone(), tasks.clone(), slot.disconnect_token());
            tasks.tracker.spawn(async move {
                leave.run_until_cancelled(CoalescedWakes::new(server.serve(stream, slot, &own))).await;
            });
        }
    }

    async fn serve(mut self, stream: Box<dyn Socket>, slot: ConnectionSlot, tasks: &Tasks) {
        if stream.configure().is_err() {
            return;
        }
        let Some(mut number) = self.node.take() else { return self.serve_as(None, stream, slot, tasks).await };
        let node = *number.borrow_and_update();
        let is_renumbered = async {
            if number.changed().await.is_err() {
                std::future::pending().await
            }
        };
        tokio::select! {
            () = self.serve_as(Some(node), stream, slot, tasks) => {}
            () = is_renumbered => {}
        }
    }

    async fn serve_as(self, node: Option<NodeId>, stream: Box<dyn Socket>, slot: ConnectionSlot, tasks: &Tasks) {
        let client = stream.peer_addr().ok();
        let trusted = self.endpoint.security().borrow().trusted().to_vec();
        let offered = self.offered();
        let accepted = {
            let accepting = pin!(self.endpoint.accept(stream, &offered, node));
            if self.meta.is_some() { tasks.handshake_turns.run(accepting).await } else { accepting.await }
        };
        let Some(accepted) = accepted else { return };
        let is_of_node = is_node(accepted.peer, accepted.welcomed.service);
        let turns = (self.meta.is_some() && !is_of_node).then(|| tasks.client_turns.clone());
        if let (Some(cluster), Some(client)) = (accepted.welcomed.missed, client) {
            self.expected.note(ClusterRequest { cluster, client });
        }
        let (stream, peer) = (accepted.stream, accepted.peer);
        // Clients with certificates ask for the authority without TLS. They get no service.
        let is_plain = peer == Peer::Plain && accepted.welcomed.service.is_some();
        let _listed = client.filter(|_| is_plain).map(|client| self.plain_peers.connected(client.ip().to_canonical()));
        let mut tasks = tasks.for_connection(peer.scoped_token());
        let may_stay = if is_of_node {
            tasks.urgent = tasks.urgent_of_nodes.clone();
            slot.belongs_to_node()
        } else {
            accepted.welcomed.service.is_none() || slot.belongs_to_client(peer.scoped_token())
        };
        if !may_stay {
            SERVER_REFUSED_CONNECTIONS.increment(1);
            return;
        }
        let authorizer = Authorizer::new(peer, self.endpoint.security().clone());
        let locked_out = authorizer.clone().locked_out(trusted);
        let connection = ServedConnection { stream, slot, authorizer, tasks };
        let served = async {
            match accepted.welcomed.service {
                Some(WireService::Store) => {
                    let (writers, scrub) = (self.writers, self.scrub);
                    let handler = |store| store::StoreHandler { store, peer, writers, scrub };
                    connection.serve(self.store.map(handler)).await;
                }
                Some(WireService::Meta) => {
                    let addr = client.map(|client| client.ip().to_canonical());
                    let entry = Arc::new(self.connected_peers.entry(addr, peer.token()));
                    let groups = Arc::new(self.groups.of_connection(addr, peer));
                    let service = match peer.scoped_token() {
                        Some(token) => self.meta.and_then(|whole| whole.scoped(token, accepted.scope)),
                        None => self.meta,
                    };
                    connection.serve(service.map(|meta| meta::MetaHandler { meta, peer, entry, groups })).await;
                }
                Some(WireService::Raft) => connection.serve(self.raft.map(raft::RaftHandler)).await,
                // It issues no certificates, so it reads nothing from machines without one.
                Some(WireService::Cache) if peer == Peer::Unknown => {}
                Some(WireService::Cache) => connection.serve(self.cache.map(CacheNodeHandler)).await,
                None => {}
            }
        };
        let served = pin!(served);
        let served = async {
            match turns {
                Some(turns) => turns.run(served).await,
                None => served.await,
            }
        };
        tokio::select! {
            () = served => {}
            () = locked_out => {}
        }
    }

    fn offered(&self) -> Vec<WireService> {
        let services = [
            (self.store.is_some(), WireService::Store),
            (self.meta.is_some(), WireService::Meta),
            (self.raft.is_some(), WireService::Raft),
            (self.cache.is_some(), WireService::Cache),
        ];
        services.into_iter().filter_map(|(is_offered, service)| is_offered.then_some(service)).collect()
    }
}

/// Whether the peer is another node of the cluster. Without certificates, only metadata nodes use Raft.
fn is_node(peer: Peer, service: Option<WireService>) -> bool {
    match peer {
        Peer::Certified(subject, _) => matches!(subject.role, Role::Meta(_) | Role::Store(_)),
        Peer::Plain => service == Some(WireService::Raft),
        Peer::Unknown => false,
    }
}

/// A connection after its handshake.
struct ServedConnection {
    stream: SecureStream,
    slot: ConnectionSlot,
    authorizer: Authorizer,
    tasks: Tasks,
}

impl ServedConnection {
    async fn serve<H: RequestHandler>(self, handler: Option<H>) {
        let Some(handler) = handler else { return };
        let ServedConnection { stream, slot, authorizer, tasks } = self;
        let activity: ActivityReporter = slot.reporter();
        let transport: Transport<_, ClientMessage<Admitted<H::Request>>, ServerResponse<H>> =
            Transport::new(stream, Admission::limited(tasks.limiter(H::IS_URGENT).clone())).with_slot(slot);
        let config = Config { pending_response_buffer: ANSWERS_WAITING_MAX };
        let mut requests = pin!(BaseChannel::new(config, transport).requests());
        // Requests do not get tasks of their own, so that a ready answer is sent without waking another thread. A
        // handler that panics ends the connection, so that its client does not wait for an answer.
        let (mut running, tasks) = (FuturesUnordered::new(), Arc::new(tasks));
        let mut detector = StallDetector::default();
        let mut samples = interval(SAMPLE_INTERVAL);
        samples.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Some(()) = running.next() => activity.requests(running.len()),
                request = requests.next() => {
                    // The peer disconnected or violated the protocol.
                    let Some(Ok(request)) = request else { return };
                    running.push(answer(handler.clone(), request, &authorizer, tasks.clone()));
                    activity.requests(running.len());
                }
                _ = samples.tick() => {
                    let others_wait = tasks.responses.is_short();
                    let transport = requests.channel().transport().sample();
                    let sample = ConnectionSample { requests: running.len(), others_wait, ..transport };
                    if detector.should_disconnect(sample) {
                        return;
                    }
                }
            }
        }
    }
}

type ServerResponse<H> = Response<Budgeted<<H as RequestHandler>::Response>>;
type ServerRequest<H> =
    InFlightRequest<Admitted<<H as RequestHandler>::Request>, Budgeted<<H as RequestHandler>::Response>>;

impl Tasks {
    fn for_connection(&self, owner: ShareOwner) -> Tasks {
        let (requests, urgent) = (self.requests.for_owner(owner), self.urgent.for_owner(owner));
        Tasks { requests, urgent, responses: self.responses.for_connection(owner), ..self.clone() }
    }

    fn limiter(&self, is_urgent: bool) -> &RequestLimiter {
        if is_urgent { &self.urgent } else { &self.requests }
    }
}

async fn answer<H: RequestHandler>(handler: H, request: ServerRequest<H>, authorizer: &Authorizer, tasks: Arc<Tasks>) {
    // Held until the response is sent, so that unread responses delay further requests.
    let _room = request.get().message.room.clone();
    let refusal = handler.authorize(&request.get().message.message, authorizer).err();
    let serve = tarpc::server::serve(move |_, admitted| async move {
        match refusal {
            // The peer may get access soon, so it should try again.
            Some(error) if error.kind().is_transient() => {
                Err(ServerError::new(io::ErrorKind::ResourceBusy, error.to_string()))
            }
            Some(error) => Err(ServerError::new(io::ErrorKind::PermissionDenied, error.to_string())),
            None => handle(handler, admitted, tasks).await,
        }
    });
    request.execute(serve).await;
}

async fn handle<H: RequestHandler>(
    handler: H,
    admitted: Admitted<H::Request>,
    tasks: Arc<Tasks>,
) -> Result<Budgeted<H::Response>, ServerError> {
    let Admitted { message, room, is_refused } = admitted;
    if is_refused {
        return Err(busy("it has no memory for the request"));
    }
    let reserving = tasks.responses.reserve(H::response_bytes(&message));
    let response_room = match H::RESPONSE_WAIT_MAX {
        Some(wait) => timeout(wait, reserving).await.map_err(|_| busy("it has no memory for the response"))??,
        None => reserving.await?,
    };
    let in_progress = tasks.limiter(H::is_urgent(&message)).begin()?;
    if !H::is_change(&message) {
        return Ok(Budgeted { response: handler.handle(message).await, room: response_room });
    }
    let stop = tasks.stop.clone();
    let change = tasks.tracker.spawn(async move {
        let _until_done = (room, in_progress);
        stop.run_until_cancelled(handler.handle(message)).await
    });
    match change.await {
        Ok(Some(response)) => Ok(Budgeted { response, room: response_room }),
        // The outcome is unknown. The connection ends now, which tells the client so.
        Ok(None) => std::future::pending().await,
        Err(error) => match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // The runtime is shutting down and has dropped the task.
            Err(_) => std::future::pending().await,
        },
    }
}
