//! Messages between metadata nodes, and the connections that carry them. [`super::peer`] answers them.

use super::catch_up::CatchUps;
use super::members::{Members, MembershipReader};
use super::peer_levels::PeerLevels;
use super::report::NodeReport;
use super::snapshot::SnapshotFile;
use super::wire::{AppendReply, VoteCall};
use super::{LogId, StateStore, TypeConfig, Vote, decode, encode};
use crate::identity::{Incarnations, Introduction, PeerMatch};
use crate::machine_report::MachineReport;
use futures::future::BoxFuture;
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::BasicNode;
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
    VoteResponse,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::rpc::{Endpoint, Payload, RaftClient};
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};

/// How long a peer may take to store entries. Its disk may be busy. Heartbeats have their own, shorter deadline.
const APPEND_DEADLINE: Duration = Duration::from_secs(2);

/// How long a peer may take to store one chunk of a snapshot, and to answer the last one.
const CHUNK_DEADLINE: Duration = Duration::from_secs(30);
pub(super) const INSTALL_DEADLINE: Duration = Duration::from_secs(300);

/// How long a peer may take to answer over a new TLS connection.
const TLS_CHECK_DEADLINE: Duration = Duration::from_secs(3);

/// Bytes of a snapshot in one message.
const CHUNK_BYTES: usize = 1 << 20;

/// A message to a peer. The node ids reveal a wrong address in `--peers`. The start ids identify the two processes, so
/// that a peer ignores a process that another one has replaced.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) to: MetaId,
    pub(super) to_start: Option<u128>,
    pub(super) from: MetaId,
    pub(super) from_start: u128,
    pub(super) request: PeerRequest,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) enum PeerRequest {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteCall),
    PreVote(VoteCall),
    Transfer(TransferLeaderRequest<TypeConfig>),
    Snapshot(SnapshotChunk),
    /// Introduces the sender: see [`super::joining`].
    Greeting(Introduction),
    /// Asks for the start id of the process at this address.
    Start,
    /// Asks a leader for the index of the last committed entry.
    Committed,
    /// Asks for a report about the node: see [`super::report`].
    Report,
    /// An operator has accepted data loss. Nodes that do not vote elect the node whose log ends with this entry.
    RecoverFrom(Option<LogId>),
    /// Asks for the members of the cluster.
    Members,
}

impl PeerRequest {
    /// Whether the message may be sent before the two processes know each other.
    pub(super) fn is_greeting(&self) -> bool {
        matches!(self, PeerRequest::Greeting(_) | PeerRequest::Start)
    }

    /// Whether the message requires that the sender's release supports the active format level.
    pub(super) fn needs_level(&self) -> bool {
        !self.is_greeting() && !matches!(self, PeerRequest::Report | PeerRequest::Members)
    }
}

/// The reply to a greeting: what a node knows, and the peer may have forgotten.
#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) struct GreetingReply {
    /// Introduces the node that replies.
    pub(super) own: Introduction,
    /// How the peer compares to what the node remembers of it.
    pub(super) met: PeerMatch,
    /// Whether the node has ever voted or stored an entry.
    pub(super) formed: bool,
    /// The vote of the node that replies.
    pub(super) vote: Vote,
    /// The last entry in its log.
    pub(super) last: Option<LogId>,
}

/// Why a greeting is refused.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum GreetingRefusal {
    /// Another process of the greeting node answers at its address.
    Running(String),
    /// The greeting node was started from another directory since.
    Outdated,
    /// The greeting node is not a member, according to the change of members with this log index.
    NotMember(u64),
}

/// Consecutive bytes of a snapshot file.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) struct SnapshotChunk {
    pub(super) vote: Vote,
    /// A random id for each attempt to send a snapshot.
    pub(super) transfer: u64,
    pub(super) offset: u64,
    pub(super) bytes: bytes::Bytes,
    /// Whether this is the last chunk. The receiver then installs the snapshot. While it answers `Stored`, the
    /// sender repeats the chunk.
    pub(super) last: bool,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(bound = "")]
pub(super) enum PeerResponse {
    Append(AppendReply),
    Vote(VoteResponse<TypeConfig>),
    Transfer(TransferLeaderResponse<TypeConfig>),
    Stored,
    Installed(SnapshotResponse<TypeConfig>),
    Greeting(GreetingReply),
    Refused(GreetingRefusal),
    Start(u128),
    /// `None` if the node does not lead, or cannot confirm that it leads.
    Committed(Option<u64>),
    Report(NodeReport, Option<MachineReport>),
    Members(Members),
}

/// The purpose of a connection. Separate connections keep large messages from delaying urgent ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Channel {
    Log,
    Control,
    Bulk,
}

/// The other metadata nodes and the connections to them.
#[derive(Debug)]
pub struct RaftPeers {
    id: MetaId,
    /// Addresses that the operator has chosen. They replace those in the membership.
    configured: BTreeMap<MetaId, String>,
    /// The members according to this node's log.
    log: OnceLock<MembershipReader>,
    /// The members according to a peer, for a node whose log is not complete.
    reported: Mutex<Members>,
    endpoint: Endpoint,
    clients: Mutex<BTreeMap<(u64, Channel), Arc<RaftClient>>>,
    foreign_peers: Mutex<BTreeSet<u64>>,
    alarm: watch::Sender<Option<Error>>,
    incarnations: Arc<Incarnations>,
    ungreeted: watch::Sender<BTreeSet<MetaId>>,
    pub(super) levels: PeerLevels,
    pub(super) catch_ups: CatchUps,
}

impl RaftPeers {
    /// Creates the connections of node `id`. `configured` has the members of a new cluster. In an existing one, it only
    /// replaces the addresses of members.
    pub fn new(
        id: MetaId,
        configured: BTreeMap<MetaId, String>,
        state: Arc<StateStore>,
        incarnations: Arc<Incarnations>,
        endpoint: Endpoint,
    ) -> Self {
        let ((alarm, _), (ungreeted, _)) = (watch::channel(None), watch::channel(BTreeSet::new()));
        let (clients, foreign_peers, log, reported) = Default::default();
        let levels = PeerLevels::new(state);
        RaftPeers {
            id,
            configured,
            log,
            reported,
            endpoint,
            clients,
            foreign_peers,
            alarm,
            incarnations,
            ungreeted,
            levels,
            catch_ups: CatchUps::default(),
        }
    }

    /// Takes the members from Raft from now on.
    pub(super) fn follow(&self, log: MembershipReader) {
        // Raft is started once.
        self.log.set(log).ok();
    }

    /// Records the members that a peer has reported.
    pub(super) fn note_members(&self, members: Members) {
        let mut reported = self.reported.lock();
        if members.index > reported.index {
            *reported = members;
        }
    }

    /// The latest known members. Before the cluster exists, these are the configured ones.
    pub fn members(&self) -> Members {
        let own = self.log.get().map(MembershipReader::read).unwrap_or_default();
        let reported = self.reported.lock().clone();
        let mut latest = if own.index >= reported.index { own } else { reported };
        if latest.index.is_none() {
            latest.addrs.clone_from(&self.configured);
        }
        for (id, addr) in &mut latest.addrs {
            if let Some(configured) = self.configured.get(id) {
                addr.clone_from(configured);
            }
        }
        latest
    }

    /// Set when most peers report that they belong to another cluster. This node is then in the wrong cluster.
    pub fn alarm(&self) -> watch::Receiver<Option<Error>> {
        self.alarm.subscribe()
    }

    /// Peers that do not know this process, or that were restarted. They must be greeted again.
    pub(super) fn ungreeted(&self) -> watch::Receiver<BTreeSet<MetaId>> {
        self.ungreeted.subscribe()
    }

    pub(super) fn greet_again(&self, peer: MetaId) {
        self.ungreeted.send_if_modified(|peers| peers.insert(peer));
    }

    pub(super) fn greet_all_again(&self) {
        self.others().for_each(|id| self.greet_again(id));
    }

    pub(super) fn greeted(&self, peer: MetaId) {
        self.ungreeted.send_if_modified(|peers| peers.remove(&peer));
    }

    /// All metadata nodes except this one.
    pub(super) fn others(&self) -> impl Iterator<Item = MetaId> {
        self.members().addrs.into_keys().filter(|id| *id != self.id)
    }

    /// The address of a peer.
    pub(super) fn addr(&self, peer: MetaId) -> Result<String> {
        let missing = || Error::new(ErrorKind::NotFound, format!("metadata node {peer} is not one of the peers"));
        self.members().addrs.remove(&peer).ok_or_else(missing)
    }

    /// Sends a request to a peer outside of openraft.
    pub(super) async fn ask(&self, peer: MetaId, request: PeerRequest, deadline: Duration) -> Result<PeerResponse> {
        self.exchange(&self.client(peer.0, &self.addr(peer)?, Channel::Control), peer, request, deadline).await
    }

    /// Checks that a peer has a certificate, by connecting with TLS only.
    pub(super) async fn require_tls(&self, peer: MetaId) -> Result<()> {
        let client = RaftClient::new(self.addr(peer)?, self.endpoint.clone().tls_only());
        self.exchange(&client, peer, PeerRequest::Start, TLS_CHECK_DEADLINE).await.map(drop)
    }

    fn exchange<'a>(
        &'a self,
        client: &'a RaftClient,
        target: MetaId,
        request: PeerRequest,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<PeerResponse>> {
        Box::pin(async move {
            let (is_greeting, to_start) = (request.is_greeting(), self.incarnations.start_of(target));
            match to_start {
                None if !is_greeting => {
                    return Err(Error::new(
                        ErrorKind::Unavailable,
                        format!("metadata node {target} has not been greeted yet"),
                    ));
                }
                Some(start) if request.needs_level() => self.levels.check(target, start)?,
                _ => {}
            }
            let from_start = self.incarnations.start();
            let envelope = encode(&Envelope { to: target, to_start, from: self.id, from_start, request })?;
            let answer = client.call(Payload::from(envelope), deadline).await;
            self.note_outcome(target, answer.as_ref().err());
            if !is_greeting && self.incarnations.start_of(target) != to_start {
                return Err(Error::new(
                    ErrorKind::Unavailable,
                    format!("metadata node {target} was restarted in the meantime"),
                ));
            }
            decode(&answer?, "a peer's response").map_err(|error: Error| error.with_kind(ErrorKind::Protocol))
        })
    }

    fn client(&self, target: u64, addr: &str, channel: Channel) -> Arc<RaftClient> {
        let addr = self.configured.get(&MetaId(target)).map_or(addr, String::as_str).to_owned();
        let mut clients = self.clients.lock();
        let client = || Arc::new(RaftClient::new(addr, self.endpoint.clone()));
        clients.entry((target, channel)).or_insert_with(client).clone()
    }

    fn note_outcome(&self, peer: MetaId, outcome: Option<&Error>) {
        let mut foreign_peers = self.foreign_peers.lock();
        match outcome {
            None => {
                foreign_peers.remove(&peer.0);
            }
            Some(error) if error.kind() == ErrorKind::Conflict => self.greet_again(peer),
            Some(error) if error.kind() == ErrorKind::WrongCluster => {
                foreign_peers.insert(peer.0);
                let others = self.others().count();
                if foreign_peers.len() * 2 > others {
                    self.alarm.send_replace(Some(error.clone()));
                }
            }
            Some(_) => {}
        }
    }
}

/// Creates connections for openraft.
#[derive(Debug)]
pub(super) struct Network(pub(super) Arc<RaftPeers>);

impl Network {
    fn connection(&self, target: u64, node: &BasicNode, channel: Channel) -> PeerConnection {
        PeerConnection { peers: self.0.clone(), target, client: self.0.client(target, &node.addr, channel), channel }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerConnection;

    async fn new_client(&mut self, target: u64, node: &BasicNode) -> PeerConnection {
        self.connection(target, node, Channel::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &BasicNode) -> PeerConnection {
        self.connection(target, node, Channel::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &BasicNode) -> PeerConnection {
        self.connection(target, node, Channel::Bulk)
    }
}

/// One connection to one peer.
#[derive(Debug)]
pub(super) struct PeerConnection {
    peers: Arc<RaftPeers>,
    target: u64,
    client: Arc<RaftClient>,
    channel: Channel,
}

impl PeerConnection {
    async fn ask(&self, request: PeerRequest, deadline: Duration) -> Result<PeerResponse> {
        self.peers.exchange(&self.client, MetaId(self.target), request, deadline).await
    }

    async fn send_chunks(&self, vote: Vote, snapshot: SnapshotFile) -> Result<SnapshotResponse<TypeConfig>> {
        let mut encoder = snapshot.encoder()?;
        // The encoder releases the view of the state with its last block.
        drop(snapshot);
        let (transfer, mut offset) = (rand::random(), 0);
        loop {
            let bytes: bytes::Bytes;
            (bytes, encoder) = blocking(move || Ok((encoder.next_part(CHUNK_BYTES)?.into(), encoder))).await?;
            let chunk = SnapshotChunk { vote, transfer, offset, bytes, last: encoder.is_done() };
            offset += chunk.bytes.len() as u64;
            let deadline = if chunk.last { INSTALL_DEADLINE } else { CHUNK_DEADLINE };
            loop {
                match self.ask(PeerRequest::Snapshot(chunk.clone()), deadline).await? {
                    PeerResponse::Installed(response) => return Ok(response),
                    PeerResponse::Stored if chunk.last => {}
                    PeerResponse::Stored => break,
                    _ => return Err(unexpected()),
                }
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerConnection {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let deadline = if self.channel == Channel::Control { option.hard_ttl() } else { APPEND_DEADLINE };
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        match self.ask(PeerRequest::Append(request), deadline).await {
            Ok(PeerResponse::Append(reply)) => reply.into_result(previous, last).map_err(|error| failed(Err(error))),
            other => Err(failed(other)),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.ask(PeerRequest::Vote(request.into()), option.hard_ttl()).await {
            Ok(PeerResponse::Vote(response)) => Ok(response),
            other => Err(failed(other)),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.ask(PeerRequest::PreVote(request.into()), option.hard_ttl()).await {
            Ok(PeerResponse::Vote(response)) => Ok(response),
            other => Err(failed(other)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let _transfer = self.peers.catch_ups.begin(self.target, snapshot.meta.last_log_id.map_or(0, |id| id.index));
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = self.send_chunks(vote, snapshot.snapshot) => sent.map_err(|error| match error.kind() {
                ErrorKind::Timeout | ErrorKind::Protocol => StreamingError::Network(NetworkError::new(&error)),
                _ => StreamingError::Unreachable(Unreachable::new(&error)),
            }),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        match self.ask(PeerRequest::Transfer(request), option.hard_ttl()).await {
            Ok(PeerResponse::Transfer(response)) => Ok(response),
            other => Err(failed(other)),
        }
    }
}

fn failed(answer: Result<PeerResponse>) -> RPCError<TypeConfig> {
    match answer {
        Ok(_) => RPCError::Network(NetworkError::new(&unexpected())),
        Err(error) if error.kind() == ErrorKind::Timeout => RPCError::Network(NetworkError::new(&error)),
        Err(error) => RPCError::Unreachable(Unreachable::new(&error)),
    }
}

fn unexpected() -> Error {
    Error::new(ErrorKind::Protocol, "a metadata node sent a response of the wrong kind")
}
