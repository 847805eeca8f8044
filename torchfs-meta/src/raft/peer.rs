//! [`PeerService`]: answers requests of other metadata nodes.

use super::consensus::Consensus;
use super::gate::AdmissionGate;
use super::installation::Installation;
use super::joining::{committed, recover_from};
use super::network::{Envelope, GreetingRefusal, GreetingReply, PeerRequest, PeerResponse, RaftPeers, SnapshotChunk};
use super::report::NodeReports;
use super::snapshot::{SnapshotFile, SnapshotMeta};
use super::wire::AppendReply;
use super::{LogEntry, StateMachine, StateStore, TypeConfig, Vote, decode, encode, stopped};
use crate::identity::{Incarnations, Introduction, PeerMatch};
use async_trait::async_trait;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, SnapshotResponse};
use openraft::storage::Snapshot;
use openraft::{EntryPayload, Raft};
use parking_lot::Mutex;
use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::rpc::{Payload, RaftService};
use torchfs_protocol::{Error, ErrorKind, IoContext, MetaId, Result};

/// How long another process of the same node may take to answer, or to end.
const PRESENCE_DEADLINE: Duration = Duration::from_millis(1500);

/// Entries with more bytes are checked on a blocking thread.
const CHECKED_INLINE_BYTES_MAX: usize = 256 * 1024;

/// The pause between two such requests.
const PRESENCE_PAUSE: Duration = Duration::from_millis(100);

/// The Raft service of one node.
struct PeerService {
    id: MetaId,
    raft: Raft<TypeConfig, StateMachine>,
    snapshots: Arc<SnapshotReceiver>,
    /// The latest transfer that is complete, and the vote after its installation.
    installation: Mutex<Option<(u64, Installation<Vote>)>>,
    peers: Arc<RaftPeers>,
    gate: Arc<AdmissionGate>,
    incarnations: Arc<Incarnations>,
    reports: Arc<NodeReports>,
    /// The index of the last refused entry, so that it is logged only once.
    refused: AtomicU64,
}

impl fmt::Debug for PeerService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Peer").field(&self.id).finish()
    }
}

impl Consensus {
    /// The service that answers the other nodes.
    pub fn service(&self) -> Arc<dyn RaftService> {
        Arc::new(PeerService::new(self))
    }
}

impl PeerService {
    /// Creates the service of a node.
    fn new(of: &Consensus) -> Self {
        let snapshots = Arc::new(SnapshotReceiver { state: of.state.clone(), partial: Mutex::default() });
        let (peers, gate, incarnations) = (of.peers.clone(), of.gate.clone(), of.incarnations.clone());
        let (raft, reports) = (of.raft.clone(), of.reports.clone());
        PeerService {
            id: of.id,
            raft,
            snapshots,
            installation: Mutex::default(),
            peers,
            gate,
            incarnations,
            reports,
            refused: AtomicU64::default(),
        }
    }

    async fn answer(&self, request: PeerRequest) -> Result<PeerResponse> {
        match &request {
            PeerRequest::Append(request) => self.gate.check_leader(&request.vote).await?,
            PeerRequest::Snapshot(chunk) => self.gate.check_leader(&chunk.vote).await?,
            PeerRequest::Vote(request) | PeerRequest::PreVote(request) => {
                self.gate.check_vote(request.last_log_id.as_ref()).await?
            }
            PeerRequest::Transfer(request) => self.gate.check_vote(request.last_log_id()).await?,
            PeerRequest::Greeting(_)
            | PeerRequest::Start
            | PeerRequest::Committed
            | PeerRequest::Report
            | PeerRequest::Members
            | PeerRequest::RecoverFrom(_) => {}
        }
        match request {
            PeerRequest::Append(request) => self.append(request).await,
            PeerRequest::Vote(request) => self.raft.vote(request.into()).await.map(PeerResponse::Vote).map_err(stopped),
            PeerRequest::PreVote(request) => {
                self.raft.pre_vote(request.into()).await.map(PeerResponse::Vote).map_err(stopped)
            }
            PeerRequest::Transfer(request) => {
                let answer = self.raft.handle_transfer_leader(request).await;
                answer.map(PeerResponse::Transfer).map_err(|fatal| stopped(RaftError::<_>::Fatal(fatal)))
            }
            PeerRequest::Snapshot(chunk) => self.receive_chunk(chunk).await,
            PeerRequest::Greeting(peer) => self.answer_greeting(peer).await,
            PeerRequest::Start => Ok(PeerResponse::Start(self.incarnations.start())),
            PeerRequest::RecoverFrom(longest) => {
                recover_from(longest, &self.raft, &self.gate, &self.incarnations).await.map(|()| PeerResponse::Stored)
            }
            PeerRequest::Members => Ok(PeerResponse::Members(self.peers.members())),
            PeerRequest::Committed => committed(&self.raft).await.map(PeerResponse::Committed),
            PeerRequest::Report => {
                let reports = self.reports.clone();
                let own = blocking(move || reports.own()).await;
                own.map(|own| PeerResponse::Report(own, self.reports.machines().remove(&self.id)))
            }
        }
    }

    /// Stores entries if this release can apply them. An entry that it cannot apply would end the node at every start.
    async fn append(&self, request: AppendEntriesRequest<TypeConfig>) -> Result<PeerResponse> {
        let bytes: usize = request.entries.iter().map(proposal_bytes).sum();
        let (request, checked) = if bytes <= CHECKED_INLINE_BYTES_MAX {
            let checked = check_entries(&request.entries);
            (request, checked)
        } else {
            let check = move || {
                let checked = check_entries(&request.entries);
                (request, checked)
            };
            blocking(move || Ok(check())).await?
        };
        if let Err((index, error)) = checked {
            if self.refused.swap(index, Ordering::Relaxed) != index {
                tracing::warn!("{error}");
            }
            return Err(error);
        }
        let last = request.last_log_id();
        let result = self.raft.append_entries(request).await.map_err(stopped)?;
        Ok(PeerResponse::Append(AppendReply::new(result, last)))
    }

    async fn answer_greeting(&self, peer: Introduction) -> Result<PeerResponse> {
        let from = peer.from;
        if let Some(refusal) = self.refuse_stranger(from)? {
            return Ok(PeerResponse::Refused(refusal));
        }
        let (met, is_takeover) = self.incarnations.compare_only(&peer)?;
        if met != PeerMatch::Outdated && is_takeover && self.runs_already(&peer).await {
            return Ok(PeerResponse::Refused(GreetingRefusal::Running(self.peers.addr(from)?)));
        }
        let incarnations = self.incarnations.clone();
        let meet = move || incarnations.meet(&peer);
        let met = blocking(meet).await?;
        if met == PeerMatch::Outdated {
            return Ok(PeerResponse::Refused(GreetingRefusal::Outdated));
        }
        if met == PeerMatch::Replaced {
            // The peer's log is shorter than this node remembers, if it leads. If this node does not lead, the error is
            // ignored.
            self.raft.trigger().allow_next_revert(&from.0, true).await.map_err(stopped)?.ok();
        }
        let formed = self.raft.is_initialized().await.map_err(stopped)?;
        let (vote, last) = self
            .raft
            .with_raft_state(|state| (*state.vote_ref(), state.log_ids.last().cloned()))
            .await
            .map_err(stopped)?;
        Ok(PeerResponse::Greeting(GreetingReply { own: self.incarnations.introduction(from), met, formed, vote, last }))
    }

    /// Refuses a node that is not a member. A node that has not caught up does not know all members.
    fn refuse_stranger(&self, from: MetaId) -> Result<Option<GreetingRefusal>> {
        let members = self.peers.members();
        match members.index {
            _ if members.addrs.contains_key(&from) => Ok(None),
            Some(index) => Ok(self.incarnations.is_admitted().then_some(GreetingRefusal::NotMember(index))),
            None => {
                let peers: Vec<String> = members.addrs.keys().map(MetaId::to_string).collect();
                let message = format!(
                    "metadata node {} has the peers {}, and node {from} is not one of them: give every node the same \
                     --peers, each with its own --id",
                    self.id,
                    peers.join(" ")
                );
                Err(Error::new(ErrorKind::InvalidInput, message))
            }
        }
    }

    /// Whether another process of the same node answers at its address. A new process may replace it only after it has
    /// ended.
    async fn runs_already(&self, peer: &Introduction) -> bool {
        let end = Instant::now() + PRESENCE_DEADLINE;
        loop {
            let who =
                self.peers.ask(peer.from, PeerRequest::Start, end.saturating_duration_since(Instant::now())).await;
            let other = match who {
                Ok(PeerResponse::Start(start)) if start == peer.start => return false,
                who => matches!(who, Ok(PeerResponse::Start(_))),
            };
            if Instant::now() + PRESENCE_PAUSE >= end {
                return other;
            }
            // A process that answers may be ending. For one that does not, the connection may have been lost a moment
            // ago.
            sleep(PRESENCE_PAUSE).await;
        }
    }

    /// Checks that the two processes know each other. If not, a new greeting follows.
    fn check(&self, envelope: &Envelope) -> Result<()> {
        let (from, to, is_greeting) = (envelope.from, envelope.to, envelope.request.is_greeting());
        let start = self.incarnations.start();
        if envelope.to_start.is_some_and(|known| known != start) {
            self.peers.greet_again(from);
        }
        if is_greeting
            || (envelope.to_start == Some(start) && Some(envelope.from_start) == self.incarnations.start_of(from))
        {
            return if envelope.request.needs_level() {
                self.peers.levels.check(from, envelope.from_start)
            } else {
                Ok(())
            };
        }
        let message = format!("metadata node {from} and this start of metadata node {to} have not greeted each other");
        Err(Error::new(ErrorKind::Conflict, message))
    }

    async fn receive_chunk(&self, chunk: SnapshotChunk) -> Result<PeerResponse> {
        let (snapshots, raft) = (self.snapshots.clone(), self.raft.clone());
        if !chunk.last {
            // An abandoned installation would keep its file open.
            drop(self.installation.lock().take());
            return blocking(move || snapshots.add_chunk(&chunk)).await.map(|()| PeerResponse::Stored);
        }
        let (transfer, vote) = (chunk.transfer, chunk.vote);
        let install = async move {
            let (meta, snapshot) = blocking(move || snapshots.finish(&chunk)).await?;
            let installed = raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
            installed.map(|response| response.vote).map_err(|fatal| stopped(RaftError::<TypeConfig>::Fatal(fatal)))
        };
        let installation = {
            let mut latest = self.installation.lock();
            latest.take_if(|(known, _)| *known != transfer);
            latest.get_or_insert_with(|| (transfer, Installation::new(install))).1.clone()
        };
        let vote = installation.wait(|| self.snapshots.state.snapshot_progress.load(Ordering::Relaxed)).await?;
        Ok(vote.map_or(PeerResponse::Stored, |vote| PeerResponse::Installed(SnapshotResponse::new(vote))))
    }
}

#[async_trait]
impl RaftService for PeerService {
    async fn call(&self, request: Payload) -> Result<Payload> {
        let envelope: Envelope =
            decode(&request, "a peer's message").map_err(|error| error.with_kind(ErrorKind::Protocol))?;
        if envelope.to != self.id {
            let message = format!(
                "this is metadata node {}, not {}: give every node the same --peers, each with its own --id",
                self.id, envelope.to
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        self.check(&envelope)?;
        // A removed node does not know it, and tries to become the leader.
        if matches!(envelope.request, PeerRequest::Vote(_) | PeerRequest::PreVote(_))
            && self.refuse_stranger(envelope.from)?.is_some()
        {
            let message = format!("metadata node {} is not a member of the cluster", envelope.from);
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        Ok(encode(&self.answer(envelope.request).await?)?.into())
    }
}

fn proposal_bytes(entry: &LogEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

/// Checks that this release can read the entries. Otherwise returns the index of the first unreadable entry.
pub(super) fn check_entries(entries: &[LogEntry]) -> Result<(), (u64, Error)> {
    for entry in entries {
        if let EntryPayload::Normal(proposal) = &entry.payload
            && let Err(error) = proposal.decode()
        {
            let index = entry.log_id.index;
            let message = format!(
                "torchfs {} cannot read entry {index} of the metadata log: install the release of the metadata leader \
                 on this node",
                env!("CARGO_PKG_VERSION")
            );
            return Err((index, Error::caused(ErrorKind::Protocol, message, error)));
        }
    }
    Ok(())
}

/// Assembles the chunks of a snapshot. A new transfer replaces an unfinished one.
#[derive(Debug)]
struct SnapshotReceiver {
    state: Arc<StateStore>,
    partial: Mutex<Option<PartialSnapshot>>,
}

#[derive(Debug)]
struct PartialSnapshot {
    transfer: u64,
    file: File,
    path: PathBuf,
    bytes: u64,
}

impl Drop for PartialSnapshot {
    fn drop(&mut self) {
        // A complete snapshot is open by now, and needs no name. The next start removes a leftover.
        std::fs::remove_file(&self.path).ok();
    }
}

impl SnapshotReceiver {
    fn add_chunk(&self, chunk: &SnapshotChunk) -> Result<()> {
        let mut slot = self.partial.lock();
        if chunk.offset == 0 {
            *slot = None;
            *slot = Some(self.begin(chunk.transfer)?);
        }
        let end = chunk.offset.saturating_add(chunk.bytes.len() as u64);
        let partial = match slot.as_mut() {
            // The chunk was sent again because its answer was lost.
            Some(partial) if partial.transfer == chunk.transfer && partial.bytes == end && !chunk.last => {
                return Ok(());
            }
            Some(partial) if partial.transfer == chunk.transfer && partial.bytes == chunk.offset => partial,
            _ => return Err(not_continued()),
        };
        partial.file.write_all_at(&chunk.bytes, chunk.offset).io(|| format!("write {}", partial.path.display()))?;
        partial.bytes = end;
        Ok(())
    }

    /// Adds the last chunk, and verifies the whole snapshot before any of it is used.
    fn finish(&self, chunk: &SnapshotChunk) -> Result<(SnapshotMeta, SnapshotFile)> {
        self.add_chunk(chunk)?;
        let whole = self.partial.lock().take_if(|partial| partial.transfer == chunk.transfer);
        let (meta, snapshot) = whole.ok_or_else(not_continued).and_then(|whole| SnapshotFile::open(&whole.path))?;
        snapshot.for_each(|_| {
            self.state.snapshot_progress.fetch_add(1, Ordering::Relaxed);
            Ok(())
        })?;
        Ok((meta, snapshot))
    }

    fn begin(&self, transfer: u64) -> Result<PartialSnapshot> {
        let path = self.state.snapshot_directory().join(format!("{transfer:016x}.tmp"));
        let file = File::create(&path).io(|| format!("make {}", path.display()))?;
        Ok(PartialSnapshot { transfer, file, path, bytes: 0 })
    }
}

fn not_continued() -> Error {
    Error::new(ErrorKind::Conflict, "this chunk does not continue the current snapshot transfer")
}
