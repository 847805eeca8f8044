//! [`Connection`]: a client's connection to one service at one address. It is opened on first use, shared by all
//! requests, and replaced when it is lost.

use super::admission::Admission;
use super::coalesced_wakes::CoalescedWakes;
use super::peers::Introducing;
use super::secure_stream::SecureStream;
use super::security_settings::Security;
use super::transport::{ConnectionProgress, DEADLINE_MAX, Incoming, Outgoing, Transport};
use super::{Endpoint, WireService};
use crate::backoff::Backoff;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, NodeId, NodeUuid};
use crate::metrics::InstanceCounter;
use crate::serial::serial_task;
use crate::settings::CONNECTION_REQUESTS_MAX;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::{self, Debug};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tarpc::client::{Channel, Config, RpcError};
use tarpc::{ChannelError, ClientMessage, RequestName, Response};
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// Maximum pause after the first failure of a peer. It doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Maximum pause, so that a restarted node is found soon.
const PAUSE_MAX: Duration = Duration::from_millis(800);

/// A peer that sends nothing for this long, during a request with at least this deadline, is considered hung. The next
/// request opens a new connection.
const SILENCE: Duration = Duration::from_secs(1);

/// How much later tarpc's own deadline is than the one that is reported, at least.
const GRACE: Duration = Duration::from_secs(1);

/// Numbers the connections of this process, each of which has one task.
static CONNECTIONS_MADE: AtomicU64 = AtomicU64::new(0);

/// One service at one address.
pub(super) struct Connection<Req, Resp> {
    addr: String,
    service: WireService,
    endpoint: Endpoint,
    node: Option<(NodeId, NodeUuid)>,
    progress: ConnectionProgress,
    state: Mutex<ConnectionState<Req, Resp>>,
}

struct ConnectionState<Req, Resp> {
    live: Arc<OnceCell<Arc<EstablishedConnection<Req, Resp>>>>,
    failure: Option<DialFailure>,
}

struct DialFailure {
    error: Error,
    pauses: Backoff,
    until: Instant,
}

/// An established connection.
struct EstablishedConnection<Req, Resp> {
    channel: Channel<Req, Resp>,
    dispatch: Arc<AbortOnDropHandle<()>>,
    heard: Arc<AtomicU64>,
    /// The cluster of the peer, if the peer knew it.
    cluster: Option<ClusterId>,
    /// The settings with which it was opened.
    security: Arc<Security>,
}

impl<Req, Resp> EstablishedConnection<Req, Resp>
where
    Req: RequestName + Serialize + Introducing + Send + 'static,
    Resp: DeserializeOwned + Send + 'static,
    ClientMessage<Req>: Outgoing,
    Response<Resp>: Incoming,
{
    fn new(
        stream: SecureStream,
        cluster: Option<ClusterId>,
        security: Arc<Security>,
        introduction: Option<Req>,
        progress: ConnectionProgress,
    ) -> Self {
        let transport: Transport<_, Response<Resp>, ClientMessage<Req>> =
            Transport::new(stream, Admission::default()).with_progress(progress);
        let heard = transport.heard();
        let mut config = Config::default();
        config.max_in_flight_requests = CONNECTION_REQUESTS_MAX;
        config.pending_request_buffer = CONNECTION_REQUESTS_MAX;
        let client = tarpc::client::new(config, transport);
        let channel = client.client.clone();
        let introduce = async move {
            if let Some(introduction) = introduction {
                // Without an answer, `torchfs status` does not list this process.
                drop(channel.call(tarpc::context::current(), introduction).await);
            }
        };
        // Waiting requests receive the error that ends the connection.
        let dispatch = async move { drop(tokio::join!(client.dispatch, introduce)) };
        let name = format!("connection {}", CONNECTIONS_MADE.fetch_add(1, Ordering::Relaxed));
        let dispatch = tokio::spawn(serial_task(name, CoalescedWakes::new(dispatch)));
        let dispatch = Arc::new(AbortOnDropHandle::new(dispatch));
        EstablishedConnection { channel: client.client, dispatch, heard, cluster, security }
    }
}

impl<Req, Resp> Debug for Connection<Req, Resp> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("addr", &self.addr).field("service", &self.service).finish_non_exhaustive()
    }
}

impl<Req, Resp> Connection<Req, Resp>
where
    Req: RequestName + Serialize + Introducing + Send + 'static,
    Resp: DeserializeOwned + Send + 'static,
    ClientMessage<Req>: Outgoing,
    Response<Resp>: Incoming,
{
    /// Creates the connection without opening it.
    pub(super) fn new(addr: String, service: impl Into<WireService>, endpoint: Endpoint) -> Self {
        let service = service.into();
        let state = Mutex::new(ConnectionState { live: Arc::default(), failure: None });
        Connection { addr, service, endpoint, node: None, progress: ConnectionProgress::default(), state }
    }

    /// Refuses the peer if it is another storage node.
    pub(super) fn of_node(self, number: NodeId, uuid: NodeUuid) -> Self {
        Connection { node: Some((number, uuid)), ..self }
    }

    /// Adds all bytes from the peer to a counter.
    pub(super) fn counting(self, received_bytes: Arc<InstanceCounter>) -> Self {
        Connection { progress: ConnectionProgress::counting(received_bytes), ..self }
    }

    /// Creates another connection to the same peer, without opening it.
    pub(super) fn sibling(&self) -> Self {
        let new = Connection::new(self.addr.clone(), self.service, self.endpoint.clone());
        Connection { node: self.node, progress: self.progress.sibling(), ..new }
    }

    /// Whether it was established, and has not been lost since.
    pub(super) fn is_open(&self) -> bool {
        self.state.lock().live.get().is_some_and(|live| !live.dispatch.is_finished())
    }

    /// `host:port`.
    pub(super) fn addr(&self) -> &str {
        &self.addr
    }

    /// When bytes last moved.
    pub(super) fn progress(&self) -> &ConnectionProgress {
        &self.progress
    }

    /// Whether the peer failed recently and is not contacted for now.
    pub(super) fn is_paused(&self) -> bool {
        self.state.lock().failure.as_ref().is_some_and(|failure| Instant::now() < failure.until)
    }

    /// Connects if there is no connection. Returns the cluster of the peer, if the peer knows it.
    /// Fails with `Unavailable` if the peer cannot be reached or failed a moment ago.
    pub(super) async fn connect(&self) -> Result<Option<ClusterId>> {
        self.connect_within(self.service.connect_deadline()).await
    }

    /// [`Connection::connect`] with another deadline for each step of the handshake.
    pub(super) async fn connect_within(&self, deadline: Duration) -> Result<Option<ClusterId>> {
        let (live, _) = self.ready(deadline).await?;
        if live.cluster.is_none() {
            // The peer may learn its cluster later, and reports it only in a handshake.
            self.forget(&live);
        }
        Ok(live.cluster)
    }

    /// Sends a request and waits for the answer. The request must be safe to repeat. If an older connection turns out
    /// to be lost, or if the peer refuses an old certificate, the request is sent again over a new one.
    ///
    /// The deadline counts from the last progress of the connection, so a slow link does not fail a large request. No
    /// request takes longer than [`DEADLINE_MAX`]. Dropping the call cancels the request at the peer.
    /// Fails with `Timeout` at the deadline, `Unavailable` if the connection fails or the peer is
    /// [busy](Error::is_busy), `Protocol` if the peer violates the protocol, and `TooLarge` if request or answer do not
    /// fit into a frame.
    pub(super) async fn call(&self, make: impl Fn() -> Req, deadline: Duration) -> Result<Resp> {
        let began = Instant::now();
        // The deadline of requests grows while a metadata node is slow, and its handshakes are as slow.
        let connect_deadline = match self.service {
            WireService::Meta => deadline.max(self.service.connect_deadline()),
            service => service.connect_deadline(),
        };
        let mut may_repeat = true;
        loop {
            let (live, is_new) = tokio::select! {
                biased;
                ready = self.ready(connect_deadline) => ready?,
                () = self.progress.silent_for(deadline, began) => return Err(self.late(deadline)),
            };
            let heard = live.heard.load(Ordering::Relaxed);
            let mut context = tarpc::context::current();
            context.deadline = (began + DEADLINE_MAX.max(deadline + GRACE)).into_std();
            let request = make();
            let answer = tokio::select! {
                biased;
                answer = live.channel.call(context, request) => answer,
                () = self.progress.silent_for(deadline, began) => {
                    if deadline >= SILENCE && live.heard.load(Ordering::Relaxed) == heard {
                        self.forget(&live);
                    }
                    return Err(self.late(deadline));
                }
            };
            match answer {
                Ok(answer) => return Ok(answer),
                Err(RpcError::Shutdown | RpcError::Channel(_)) if may_repeat && !is_new => {
                    self.forget(&live);
                    may_repeat = false;
                }
                Err(RpcError::Server(error))
                    if may_repeat
                        && error.kind == io::ErrorKind::PermissionDenied
                        && !Arc::ptr_eq(&live.security, &self.endpoint.security().borrow()) =>
                {
                    self.forget(&live);
                    may_repeat = false;
                }
                Err(error) => return Err(self.broken(error)),
            }
        }
    }

    async fn ready(&self, deadline: Duration) -> Result<(Arc<EstablishedConnection<Req, Resp>>, bool)> {
        let cell = {
            let mut state = self.state.lock();
            if state.live.get().is_some_and(|live| live.dispatch.is_finished() || self.is_outdated(live)) {
                state.live = Arc::default();
            }
            Arc::clone(&state.live)
        };
        let is_new = !cell.initialized();
        let live = cell.get_or_try_init(|| async { self.dial(deadline).await.map(Arc::new) }).await?;
        Ok((live.clone(), is_new))
    }

    /// Whether the peer knows this process by another token than its present one. A cache node is checked again after any
    /// change of the credentials.
    fn is_outdated(&self, live: &EstablishedConnection<Req, Resp>) -> bool {
        let present = self.endpoint.security().borrow();
        !Arc::ptr_eq(&live.security, &present)
            && (self.service == WireService::Cache || live.security.token() != present.token())
    }

    async fn dial(&self, deadline: Duration) -> Result<EstablishedConnection<Req, Resp>> {
        if let Some(failure) = &self.state.lock().failure
            && Instant::now() < failure.until
        {
            return Err(failure.error.clone());
        }
        let security = Arc::clone(&self.endpoint.security().borrow());
        let connected = self.endpoint.connect(&self.addr, self.service, self.node, deadline, &self.progress).await;
        let mut state = self.state.lock();
        match connected {
            Ok((stream, cluster)) => {
                state.failure = None;
                self.progress.note();
                let introduction = self.endpoint.introduction().and_then(Req::introduction);
                Ok(EstablishedConnection::new(stream, cluster, security, introduction, self.progress.clone()))
            }
            Err(error) => {
                let mut pauses = state.failure.as_ref().map_or(Backoff::new(PAUSE_MIN, PAUSE_MAX), |last| last.pauses);
                let until = Instant::now() + pauses.next_pause();
                state.failure = Some(DialFailure { error: error.clone(), pauses, until });
                Err(error)
            }
        }
    }

    fn forget(&self, lost: &EstablishedConnection<Req, Resp>) {
        let mut state = self.state.lock();
        if state.live.get().is_some_and(|live| Arc::ptr_eq(&live.dispatch, &lost.dispatch)) {
            state.live = Arc::default();
        }
    }

    fn late(&self, deadline: Duration) -> Error {
        Error::new(ErrorKind::Timeout, format!("{} did not respond within {:.1} s", self.addr, deadline.as_secs_f64()))
    }

    fn broken(&self, error: RpcError) -> Error {
        let error = match error {
            RpcError::Shutdown => Error::new(ErrorKind::Unavailable, "the connection was closed"),
            RpcError::DeadlineExceeded => Error::new(ErrorKind::Timeout, "no response within the deadline"),
            RpcError::Server(error) if error.kind == io::ErrorKind::FileTooLarge => {
                Error::new(ErrorKind::TooLarge, error.detail)
            }
            RpcError::Server(error) if error.kind == io::ErrorKind::PermissionDenied => {
                Error::new(ErrorKind::PermissionDenied, error.detail).into_refusal()
            }
            RpcError::Server(error) if error.kind == io::ErrorKind::ResourceBusy => Error::busy(error.detail),
            RpcError::Server(error) => Error::new(ErrorKind::Unavailable, error.detail),
            RpcError::Send(source) => match source.downcast::<Error>() {
                // The request was not encoded. In contrast, a server reports this kind for its response.
                Ok(error) if error.kind() == ErrorKind::TooLarge => error.into_refusal(),
                Ok(error) => *error,
                Err(source) => Error::new(ErrorKind::Unavailable, source.to_string()),
            },
            RpcError::Channel(
                ChannelError::Read(source)
                | ChannelError::Ready(source)
                | ChannelError::Write(source)
                | ChannelError::Flush(source)
                | ChannelError::Close(source),
            ) => match source.downcast_ref::<Error>() {
                Some(error) => error.clone(),
                None => Error::new(ErrorKind::Unavailable, source.to_string()),
            },
        };
        error.context(&self.addr)
    }
}
