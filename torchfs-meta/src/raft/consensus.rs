//! [`Consensus`]: the interface to Raft for the rest of this crate. It exposes no type of openraft.

use super::gate::{AdmissionGate, RaftAdmission};
use super::log::LogBarrier;
use super::members::MembershipReader;
use super::network::{Network, RaftPeers};
use super::report::NodeReports;
use super::{LogStore, Proposal, ProposalOutcome, StateMachine, StateStore, TypeConfig};
use crate::identity::Incarnations;
use crate::settings::Compaction;
use futures::future::BoxFuture;
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, ForwardToLeader, LinearizableReadError, RaftError};
use openraft::impls::BasicNode;
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::{Config, Instant, Raft, RaftMetrics, SnapshotPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use torchfs_protocol::meta::maintenance::LEADER_IS_SLOW;
use torchfs_protocol::settings::META_ATTEMPT_DEADLINE;
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};

/// Time between two heartbeats of the leader.
const HEARTBEAT_MS: u64 = 150;

/// Election timeouts. A follower waits for the leader's lease (the larger number) plus a random time between the two,
/// which gives 0.9 to 1.2 s of silence. This leaves time for a second round within two seconds. A leader that gets no
/// CPU time for half a second stays leader.
const ELECTION_MS: (u64, u64) = (300, 600);

/// Maximum time between two greetings of a node that does not vote yet.
const JOINING_SILENCE: Duration = Duration::from_secs(6);

/// How long a snapshot may take, and the purge after it.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(60);

/// Maximum number of commits that wait for the state machine. Raft sends no heartbeat while this queue is full, so it
/// holds those of minutes. It takes memory only as it fills.
const APPLY_QUEUE_MAX: u64 = 1 << 20;

/// Time between two purges of the log, and the maximum number of entries in one. Appends wait while they are deleted.
const PURGE_INTERVAL: Duration = Duration::from_millis(250);
const PURGE_ENTRIES_MAX: u64 = 20_000;

/// Why a request to Raft failed.
#[derive(Clone, Debug)]
pub enum ConsensusError {
    /// This node does not lead, or no quorum has answered it lately. Another leader is named if it is known. Nothing
    /// was done.
    NotLeader(Option<MetaId>),
    /// The request failed, or its outcome is unknown.
    Failed(Error),
}

/// The position of a proposal in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPosition {
    /// The term of the leader that proposed it.
    pub term: u64,
    /// Its index.
    pub index: u64,
}

/// The state of a metadata node, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The id of the node.
    pub id: MetaId,
    /// Its address in the membership.
    pub addr: String,
    /// `leader`, `follower`, `outdated`, `joining`, `learner` or `down`.
    pub state: &'static str,
}

/// The Raft instance of one node.
#[derive(Clone)]
pub struct Consensus {
    pub(super) id: MetaId,
    pub(super) raft: Raft<TypeConfig, StateMachine>,
    pub(super) state: Arc<StateStore>,
    pub(super) peers: Arc<RaftPeers>,
    pub(super) gate: Arc<AdmissionGate>,
    pub(super) incarnations: Arc<Incarnations>,
    pub(super) reports: Arc<NodeReports>,
    log: LogBarrier,
}

impl fmt::Debug for Consensus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Consensus").field(&self.id).finish()
    }
}

impl Consensus {
    /// Starts node `id` on its log and state. A node that is not admitted takes part in Raft only after
    /// [`Consensus::join`].
    // An `async fn` would be compiled in the program that awaits it, and all of Raft with it. Tests optimise only this crate.
    pub fn start(
        id: MetaId,
        peers: Arc<RaftPeers>,
        log: LogStore,
        state: Arc<StateStore>,
        incarnations: Arc<Incarnations>,
        reports: NodeReports,
        compaction: Compaction,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let machine = StateMachine::new(state.clone())?;
            let is_admitted = incarnations.is_admitted();
            let config = Config { enable_elect: is_admitted, ..config(compaction)? };
            let gate = Arc::new(AdmissionGate::new(if is_admitted {
                RaftAdmission::Admitted
            } else {
                RaftAdmission::Unknown
            }));
            let barrier = log.barrier();
            let raft = Raft::new(id.0, Arc::new(config), Network(peers.clone()), log, machine).await;
            let raft = raft.map_err(|fatal| Error::new(ErrorKind::Io, format!("start Raft: {fatal}")))?;
            // The first answer comes after the first metrics, which name the members.
            raft.is_initialized().await.map_err(super::stopped)?;
            peers.follow(MembershipReader(raft.metrics()));
            Ok(Consensus { id, raft, state, peers, gate, incarnations, reports: Arc::new(reports), log: barrier })
        })
    }

    /// Sets the first members on a node that has never run. Every node of a new cluster does this with the same
    /// members. One of them is then elected.
    pub(super) async fn initialize(&self, members: &BTreeMap<MetaId, String>) -> Result<()> {
        let failed = |error: String| Error::new(ErrorKind::Io, format!("initialize Raft: {error}"));
        if self.raft.is_initialized().await.map_err(|fatal| failed(fatal.to_string()))? {
            return Ok(());
        }
        let members: BTreeMap<u64, BasicNode> = members.iter().map(|(id, addr)| (id.0, BasicNode::new(addr))).collect();
        match self.raft.initialize(members).await {
            // Another node became leader first.
            Ok(()) | Err(RaftError::APIError(openraft::errors::InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// As [`Incarnations::is_restored`].
    pub fn is_restored(&self) -> bool {
        self.incarnations.is_restored()
    }

    /// Whether a peer has ever taken part, according to this node.
    pub fn has_met(&self, peer: MetaId) -> bool {
        self.incarnations.has_met(peer)
    }

    /// The peers that do not answer over TLS, each with the reason.
    pub async fn peers_without_tls(&self) -> Vec<(MetaId, Error)> {
        let checks = self.peers.others().map(|peer| async move { (peer, self.peers.require_tls(peer).await) });
        let checked = join_all(checks).await.into_iter();
        checked.filter_map(|(peer, checked)| Some((peer, checked.err()?))).collect()
    }

    /// The id of this node.
    pub fn id(&self) -> MetaId {
        self.id
    }

    /// Proposes a command. Returns after a quorum has stored it and this node has applied it.
    /// Fails with [`ConsensusError::NotLeader`] if nothing was done, and `Timeout` or `Unavailable` if the outcome is
    /// unknown. The outcome of the command itself is in [`ProposalOutcome`].
    pub async fn propose(&self, proposal: Proposal) -> Result<(ProposalOutcome, LogPosition), ConsensusError> {
        Consensus::within_attempt(self.replicate(proposal)).await
    }

    /// Waits for the outcome of a proposal as long as its client waits for an attempt.
    pub(crate) async fn within_attempt<T>(
        outcome: impl Future<Output = Result<T, ConsensusError>>,
    ) -> Result<T, ConsensusError> {
        timeout(META_ATTEMPT_DEADLINE, outcome).await.unwrap_or_else(|_| {
            let message = format!(
                "no quorum of metadata nodes stored the change within {} s; retry it under the same request id",
                META_ATTEMPT_DEADLINE.as_secs()
            );
            Err(ConsensusError::Failed(Error::new(ErrorKind::Timeout, message)))
        })
    }

    /// [`Consensus::propose`] without a deadline.
    pub(crate) async fn replicate(&self, proposal: Proposal) -> Result<(ProposalOutcome, LogPosition), ConsensusError> {
        match self.raft.client_write(proposal).await {
            Ok(response) => {
                let position = LogPosition { term: response.log_id.leader_id.term, index: response.log_id.index };
                Ok((response.data, position))
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => Err(not_leader(&forward)),
            Err(error) => Err(unavailable(&error)),
        }
    }

    /// Returns the leader's term when this node's state reflects every change acknowledged before the call. This costs
    /// no message while the lease of the leader is valid, otherwise a round of heartbeats.
    /// Fails with [`ConsensusError::NotLeader`], or `Unavailable` if no quorum answers.
    pub async fn read_barrier(&self) -> Result<u64, ConsensusError> {
        let option = LinearizerOption::new(None, true).with_wait_timeout(META_ATTEMPT_DEADLINE / 2);
        let Ok(ready) = timeout(META_ATTEMPT_DEADLINE, self.raft.ensure_linearizable(option)).await else {
            return Err(ConsensusError::Failed(Error::new(ErrorKind::Timeout, LEADER_IS_SLOW)));
        };
        match ready {
            Ok(read) => Ok(read.committed_leader_id().term),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => Err(not_leader(&forward)),
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(lack))) => {
                let answering: Vec<String> = lack.got.iter().map(u64::to_string).collect();
                let message = format!(
                    "only metadata node {} responds, which is not a quorum: start the other nodes",
                    answering.join(" and ")
                );
                Err(ConsensusError::Failed(Error::new(ErrorKind::Unavailable, message)))
            }
            Err(error) => Err(unavailable(&error)),
        }
    }

    /// The age of the last request by which a quorum confirmed this leader. No other node led before that request.
    /// `None` if there was none.
    pub fn confirmed(&self) -> Option<Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.membership_config.voter_ids().eq([self.id.0]) {
            return Some(Duration::ZERO);
        }
        metrics.last_quorum_acked.map(|asked| asked.elapsed())
    }

    /// The current term, if this node believes that it leads.
    pub fn leading(&self) -> Option<u64> {
        self.raft.as_leader().ok().map(|leader| leader.leader_id().term)
    }

    /// The latest term that this node knows.
    pub fn term(&self) -> u64 {
        self.raft.metrics().borrow_watched().current_term
    }

    /// The current leader, as far as this node knows.
    pub fn leader(&self) -> Option<MetaId> {
        self.raft.metrics().borrow_watched().current_leader.map(MetaId)
    }

    /// The state of all metadata nodes. A node is `outdated` if its release is too old to take part, `joining` if it
    /// does not vote yet, and `down` if it does not answer the leader.
    pub fn member_statuses(&self) -> Vec<MemberStatus> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let silence = Duration::from_millis(2 * ELECTION_MS.1);
        let answers = |id: &u64| {
            let heard = metrics.heartbeat.as_ref().and_then(|heard| heard.get(id)).copied().flatten();
            heard.is_some_and(|at| at.elapsed() < silence)
        };
        // A node that waits for its peers only sends greetings, which are less frequent than heartbeats.
        let joins = |id: &u64| match self.incarnations.joining(MetaId(*id)) {
            Some(greeted) => answers(id) || greeted < JOINING_SILENCE,
            None => false,
        };
        let state = |id: &u64| match () {
            () if *id == self.id.0 => "leader",
            () if self.reports.is_outdated(MetaId(*id), self.state.format_level()) => "outdated",
            () if joins(id) => "joining",
            () if !answers(id) => "down",
            () if voters.contains(id) => "follower",
            () => "learner",
        };
        let nodes = metrics.membership_config.nodes();
        nodes.map(|(id, node)| MemberStatus { id: MetaId(*id), addr: node.addr.clone(), state: state(id) }).collect()
    }

    /// Triggers a snapshot, after which the log can be purged.
    pub async fn compact(&self) -> Result<()> {
        self.raft.trigger().snapshot().await.map_err(|fatal| Error::new(ErrorKind::Unavailable, fatal.to_string()))
    }

    /// Makes a snapshot of the state and purges all log entries that it reflects.
    pub async fn purge_log(&self) -> Result<()> {
        let Some(applied) = self.applied() else { return Ok(()) };
        self.compact().await?;
        self.wait_for("a snapshot is made", |metrics| metrics.snapshot.is_some_and(|id| id.index >= applied)).await?;
        self.raft.trigger().purge_log(applied).await.map_err(super::stopped)?;
        self.wait_for("the log is purged", |metrics| metrics.purged.is_some_and(|id| id.index >= applied)).await?;
        let late = format!("the purge is not on disk after {} s", SNAPSHOT_DEADLINE.as_secs());
        timeout(SNAPSHOT_DEADLINE, self.log.wait()).await.map_err(|_| Error::new(ErrorKind::Timeout, late))?
    }

    /// Purges the log up to `keep` entries before the last snapshot, until dropped. Followers that catch up after a
    /// snapshot keep the entries that they need.
    pub(crate) async fn trim_log(&self, keep: u64) {
        loop {
            sleep(PURGE_INTERVAL).await;
            if let Some(upto) = self.next_purge(keep)
                && self.raft.trigger().purge_log(upto).await.is_err()
            {
                // The node ends, and reports why Raft has stopped.
                return;
            }
        }
    }

    fn next_purge(&self, keep: u64) -> Option<u64> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let stored = |follower| Some(metrics.replication.as_ref()?.get(&follower)?.as_ref()?.index);
        let needless = self.peers.catch_ups.purge_limit(stored).min(metrics.snapshot?.index.checked_sub(keep)?);
        let first = metrics.purged.map_or(0, |id| id.index + 1);
        (needless >= first).then(|| needless.min(first + PURGE_ENTRIES_MAX - 1))
    }

    pub(super) async fn wait_for(
        &self,
        what: &str,
        is_reached: impl Fn(&RaftMetrics<TypeConfig>) -> bool,
    ) -> Result<()> {
        let mut metrics = self.raft.metrics();
        let reached = async {
            while !is_reached(&metrics.borrow_watched()) {
                metrics.changed().await.map_err(super::stopped)?;
            }
            Ok(())
        };
        let late = || Error::new(ErrorKind::Timeout, format!("{what} only after {} s", SNAPSHOT_DEADLINE.as_secs()));
        timeout(SNAPSHOT_DEADLINE, reached).await.map_err(|_| late())?
    }

    /// The index of the last entry that was purged, if any.
    pub fn purged(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().purged.map(|id| id.index)
    }

    /// The index of the last entry that this node applied, if any.
    pub fn applied(&self) -> Option<u64> {
        self.raft.metrics().borrow_watched().last_applied.map(|id| id.index)
    }

    /// Waits until Raft has stopped by itself, and returns the reason.
    pub async fn stopped(&self) -> Error {
        let mut metrics = self.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return Error::new(ErrorKind::Io, fatal.to_string());
            }
            if metrics.changed().await.is_err() {
                return Error::new(ErrorKind::Cancelled, "raft stopped");
            }
        }
    }

    /// Stops Raft. Acknowledged changes are already on disk.
    pub async fn shutdown(&self) {
        // A panic of the task was reported when it happened.
        self.raft.shutdown().await.ok();
    }
}

fn config(compaction: Compaction) -> Result<Config> {
    let config = Config {
        cluster_name: "torchfs".into(),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: ELECTION_MS.0,
        election_timeout_max: ELECTION_MS.1,
        install_snapshot_timeout: super::network::INSTALL_DEADLINE.as_millis() as u64,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(compaction.entries),
        // `Consensus::trim_log` purges, because it knows what followers need after a snapshot.
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: compaction.entries.saturating_mul(2),
        max_payload_entries: 1024,
        state_machine_channel_size: Some(APPLY_QUEUE_MAX),
        // Followers write to their disks while the leader writes to its own.
        broadcast_submitted_on_append: Some(true),
        enable_pre_vote: Some(true),
        // A restored leader would not know which of its last entries are committed, and would answer reads without
        // them.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map_err(|error| Error::caused(ErrorKind::InvalidInput, "check the Raft settings", error))
}

fn not_leader(forward: &ForwardToLeader<TypeConfig>) -> ConsensusError {
    ConsensusError::NotLeader(forward.leader_id.map(MetaId))
}

fn unavailable(error: &impl fmt::Display) -> ConsensusError {
    ConsensusError::Failed(Error::new(ErrorKind::Unavailable, error.to_string()))
}

pub(super) fn changed<T>(
    result: Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>,
) -> Result<(), ConsensusError> {
    match result {
        Ok(_) => Ok(()),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => Err(not_leader(&forward)),
        Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
            Err(ConsensusError::Failed(Error::new(ErrorKind::Conflict, error.to_string())))
        }
        Err(error) => Err(unavailable(&error)),
    }
}
