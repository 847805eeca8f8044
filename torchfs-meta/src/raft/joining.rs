//! How a node gets the right to vote, and how it notices that another process has replaced it.
//!
//! Each process greets all peers. The greeting names the incarnation of its data directory and its start id (see
//! [`crate::identity`]). Peers that have answered accept its messages. A node whose directory is not admitted waits for
//! the answers of all peers:
//! - If no peer knows another incarnation, or no cluster was formed yet, the node founds a cluster with its peers, and
//!   votes.
//! - Otherwise the node is added to a cluster, or its directory was wiped, copied or restored, and it may have forgotten
//!   votes and entries that others rely on. It does not vote, accepts no leader older than the latest vote that its
//!   peers know, and receives everything from a leader. It votes when it has applied all that was committed after its
//!   start.
//!
//! All peers must answer, because a single peer may be the only other node that knows of a vote. The peers also report
//! the present members, because `--peers` and an old directory may be out of date.
//!
//! A node with a damaged data directory has lost data too, and recovers in the same way. It never counts as new.
//!
//! If too few nodes are admitted to elect a leader, the others may have to continue from their combined data: see
//! [`super::recovery`].

use super::consensus::Consensus;
use super::gate::{AdmissionGate, RaftAdmission};
use super::network::{GreetingRefusal, GreetingReply, PeerRequest, PeerResponse};
use super::recovery::{self, RecoveryDecision};
use super::{LogId, StateMachine, TypeConfig, Vote, stopped};
use crate::identity::{Incarnations, PeerMatch};
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::{Raft, ReadPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::settings::META_ATTEMPT_DEADLINE;
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};
use tracing::{error, info, warn};

/// The first and the longest pause before peers that have not answered are asked again.
const ASK_AGAIN: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));

/// When a new node first logs which peers it waits for. Nodes that are started together find each other earlier.
const FIRST_WAITING_LOG: Duration = Duration::from_secs(1);

/// How often a waiting node logs which peers it waits for.
const WAITING_LOG_EVERY: Duration = Duration::from_secs(5);

/// How long a peer may take to answer a greeting. It checks whether another process of this node runs.
const GREETING_DEADLINE: Duration = Duration::from_secs(3);

/// The reply of each peer, or why there is none.
type GreetingResults = BTreeMap<MetaId, Result<GreetingReply>>;

/// How a node joins.
#[derive(Clone, Copy, Debug)]
pub struct JoinOptions {
    /// Whether the cluster continues from the combined data of all nodes if too few of them vote to elect a leader.
    pub is_damage_accepted: bool,
    /// How long a new node listens for clients of an older cluster.
    pub founding_delay: Duration,
}

impl Consensus {
    /// Takes part in Raft as far as is safe. Returns the error that makes this impossible. `founders` are all nodes of a
    /// new cluster, including this one.
    pub async fn join(&self, founders: &BTreeMap<MetaId, String>, options: JoinOptions) -> Error {
        tokio::select! {
            error = self.join_and_run(founders, options) => error,
            error = self.greet_again() => error,
        }
    }

    async fn join_and_run(&self, founders: &BTreeMap<MetaId, String>, options: JoinOptions) -> Error {
        match self.join_as_voter(founders, options).await {
            Err(error) => error,
            Ok(()) => std::future::pending().await,
        }
    }

    /// Returns once this node votes and every peer knows its start id.
    async fn join_as_voter(&self, founders: &BTreeMap<MetaId, String>, options: JoinOptions) -> Result<()> {
        if self.incarnations.is_admitted() {
            self.initialize(founders).await?;
            self.greet_all_peers().await?;
            return Ok(());
        }
        let delay = sleep(options.founding_delay);
        // The vote that this directory remembers.
        let promised = self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(stopped)?;
        let peers = self.greet_all_peers().await?;
        let known: Vec<&GreetingReply> = peers.values().flatten().collect();
        let is_formed = known.iter().any(|peer| peer.formed);
        let is_known = known.iter().any(|peer| peer.met == PeerMatch::Replaced);
        // The founders write the first entry of the log. It names all of them.
        let is_founding = self.members().index.is_none_or(|change| change == 0);
        let is_founder = is_founding && (!is_known || !is_formed);
        if is_founder && self.incarnations.damage().is_none() {
            if !is_formed && !self.raft.is_initialized().await.map_err(stopped)? {
                delay.await;
                self.wait_for_clients_of_another_cluster().await;
            }
            self.admit().await?;
            return self.initialize(founders).await;
        }
        if is_known {
            warn!(
                "the data directory of this metadata node is empty, old or damaged, and its peers know the node. Data \
                 that it has stored since is lost on this node. It does not vote until a leader has sent it \
                 everything again"
            );
        } else {
            info!("this metadata node joins the cluster. It does not vote until a leader has sent it everything");
        }
        let later = |floor, vote| if vote > floor { vote } else { floor };
        let floor = known.iter().map(|peer| peer.vote).fold(promised, later);
        self.gate.catch_up(floor);
        self.catch_up(founders, floor, promised, options.is_damage_accepted).await?;
        self.admit().await?;
        info!("this metadata node has caught up and may vote");
        Ok(())
    }

    /// Returns when no client looks for an older cluster at the addresses of these new nodes. While one does, the disks
    /// of the nodes are probably not mounted, and a new cluster would be wrong.
    async fn wait_for_clients_of_another_cluster(&self) {
        let mut log_at = Instant::now();
        loop {
            let reports = self.ask_reports().await;
            let is_founded = reports.values().flatten().any(|report| report.directory.is_voter);
            let expected = reports.values().flatten().find_map(|report| report.expected_cluster.as_ref());
            let Some(expected) = expected.filter(|_| !is_founded) else { return };
            if Instant::now() >= log_at {
                error!(
                    "the data directories of all metadata nodes are empty, but {expected}. If the disks of the \
                     metadata nodes are not mounted, stop these nodes, mount the disks and start them again. To \
                     create a new cluster here, stop the mounts and storage nodes of the old one"
                );
                log_at = Instant::now() + WAITING_LOG_EVERY;
            }
            sleep(ASK_AGAIN.1).await;
        }
    }

    /// Lets the nodes that do not vote elect a leader when there is none. This happens only if nothing can be lost, or
    /// if an operator accepts the loss.
    async fn recover(&self, is_damage_accepted: bool, founders: &BTreeMap<MetaId, String>) -> Result<()> {
        let reports = self.ask_reports().await.into_iter();
        // Any node may have the longest log, so all must report.
        let Some(directories) = reports.map(|(id, report)| Some((id, report.ok()?.directory))).collect() else {
            return Ok(());
        };
        let RecoveryDecision::RecoverFrom(longest) = recovery::decide(&directories, is_damage_accepted) else {
            return Ok(());
        };
        recover_from(longest, &self.raft, &self.gate, &self.incarnations).await?;
        if is_damage_accepted {
            if longest.is_none() {
                self.initialize(founders).await?;
            }
            let peers: Vec<MetaId> = self.peers.others().collect();
            // Peers that do not answer are asked again until there is a leader.
            join_all(
                peers
                    .iter()
                    .map(|peer| self.peers.ask(*peer, PeerRequest::RecoverFrom(longest), META_ATTEMPT_DEADLINE)),
            )
            .await;
        }
        Ok(())
    }

    /// Greets peers again that do not know this process. Returns the error if one of them refuses it for good.
    async fn greet_again(&self) -> Error {
        let mut ungreeted = self.peers.ungreeted();
        loop {
            let peers = match ungreeted.wait_for(|peers| !peers.is_empty()).await {
                Ok(peers) => peers.clone(),
                Err(error) => return stopped(error),
            };
            let was_admitted = self.incarnations.is_admitted();
            for (peer, answer) in join_all(peers.iter().map(|id| async { (*id, self.greet(*id).await) })).await {
                match answer {
                    Err(error) if error.kind() == ErrorKind::Exists => return error,
                    // The greeting may have said that this node does not vote.
                    _ if was_admitted != self.incarnations.is_admitted() => {}
                    // A silent peer sends a greeting itself when it is back.
                    _ => self.peers.greeted(peer),
                }
            }
            sleep(ASK_AGAIN.0).await;
        }
    }

    async fn admit(&self) -> Result<()> {
        let incarnations = self.incarnations.clone();
        blocking(move || incarnations.admit()).await?;
        self.gate.set(RaftAdmission::Admitted);
        self.raft.runtime_config().elect(true);
        // The peers learn from the greeting that this node votes.
        self.peers.greet_all_again();
        Ok(())
    }

    /// Greets all peers and waits until each has answered.
    async fn greet_all_peers(&self) -> Result<GreetingResults> {
        let mut answers = GreetingResults::new();
        let (mut pause, mut log_at) = (ASK_AGAIN.0, Instant::now() + FIRST_WAITING_LOG);
        loop {
            // A node that does not vote yet greets all peers again, which shows that it is alive.
            let has_answered = |id: &MetaId| self.incarnations.is_admitted() && matches!(answers.get(id), Some(Ok(_)));
            let asked = self.peers.others().filter(|id| !has_answered(id));
            let answered = join_all(asked.map(|id| async move { (id, self.greet(id).await) })).await;
            answers.extend(answered);
            self.learn_members(&answers).await;
            let members: BTreeSet<MetaId> = self.peers.others().collect();
            answers.retain(|id, _| members.contains(id));
            if !members.iter().all(|id| answers.contains_key(id)) {
                continue;
            }
            let silent: Vec<_> = answers.iter().filter_map(|(id, answer)| Some((id, answer.as_ref().err()?))).collect();
            if silent.is_empty() {
                return Ok(answers);
            }
            if let Some((_, error)) = silent.iter().find(|(_, error)| error.kind() == ErrorKind::Exists) {
                return Err((*error).clone());
            }
            if Instant::now() >= log_at && !self.incarnations.is_admitted() {
                let each: Vec<String> = silent.iter().map(|(id, error)| format!("node {id} ({error})")).collect();
                let each = each.join(", ");
                info!(
                    "this metadata node waits for all others: start {each}. Its data directory is new or a copy, and \
                     they know which"
                );
                log_at = Instant::now() + WAITING_LOG_EVERY;
            }
            sleep(pause).await;
            pause = (pause * 2).min(ASK_AGAIN.1);
        }
    }

    /// Asks the peers for the present members, unless this node's own log is complete.
    async fn learn_members(&self, answers: &GreetingResults) {
        if self.incarnations.is_admitted() {
            return;
        }
        let peers = answers.iter().filter(|(_, answer)| answer.is_ok()).map(|(id, _)| *id);
        let asked = peers.map(|peer| self.peers.ask(peer, PeerRequest::Members, META_ATTEMPT_DEADLINE));
        for answer in join_all(asked).await {
            if let Ok(PeerResponse::Members(members)) = answer {
                self.peers.note_members(members);
            }
        }
    }

    /// Introduces this process to a peer, and records the peer's introduction.
    /// Fails with `Exists` if this process must not take part, because another process has replaced it.
    async fn greet(&self, peer: MetaId) -> Result<GreetingReply> {
        let own = self.incarnations.introduction(peer);
        let (incarnations, others) = (self.incarnations.clone(), self.peers.others().collect());
        match self.peers.ask(peer, PeerRequest::Greeting(own), GREETING_DEADLINE).await {
            Ok(PeerResponse::Greeting(known)) => {
                let their = known.own.clone();
                let met =
                    blocking(move || incarnations.note_greeted(peer, &others).and_then(|()| incarnations.meet(&their)))
                        .await?;
                if met == PeerMatch::Outdated {
                    // The peer learns it when it greets this node.
                    return Err(Error::new(ErrorKind::Unavailable, "a later start of the peer is known"));
                }
                Ok(known)
            }
            Ok(PeerResponse::Refused(GreetingRefusal::Outdated)) => {
                blocking(move || incarnations.renew()).await?;
                Err(self.outdated(peer))
            }
            Ok(PeerResponse::Refused(GreetingRefusal::Running(addr))) => Err(self.runs_already(&addr)),
            Ok(PeerResponse::Refused(GreetingRefusal::NotMember(index))) => Err(self.no_member(index)),
            Err(error) if error.kind() == ErrorKind::Exists => Err(error.with_kind(ErrorKind::Unavailable)),
            Err(error) => Err(error),
            Ok(_) => Err(Error::new(
                ErrorKind::Protocol,
                format!(
                    "metadata node {peer} responded to a greeting with another kind of \
                     message"
                ),
            )),
        }
    }

    /// The error of a node that is not a member according to a change with this log index.
    fn no_member(&self, index: u64) -> Error {
        let (id, own) = (self.id, self.members());
        let is_removed = own.index < Some(index) || !own.addrs.contains_key(&id);
        if self.incarnations.is_admitted() && is_removed {
            let message = format!(
                "metadata node {id} was removed from its cluster: delete its data directory. `torchfs meta add` adds a \
                 new node"
            );
            return Error::new(ErrorKind::Exists, message);
        }
        // The peer may not know the latest change yet.
        let message = format!("metadata node {id} is not a member of the cluster: `torchfs meta add` adds a node");
        Error::new(ErrorKind::Unavailable, message)
    }

    fn outdated(&self, peer: MetaId) -> Error {
        let id = self.id;
        let message = format!(
            "metadata node {id} was later started from another data directory, according to node {peer}: this one is \
             out of date (was it copied, or restored from a backup?). Only one may run. If this one is started again, \
             it does not vote until it has caught up"
        );
        Error::new(ErrorKind::Exists, message)
    }

    fn runs_already(&self, addr: &str) -> Error {
        let id = self.id;
        let message = format!(
            "metadata node {id} runs at {addr} and cannot run twice: stop it first; if this data directory is a copy, \
             remove it"
        );
        Error::new(ErrorKind::Exists, message)
    }

    /// Waits until the disk of this node has everything that was committed before some time after its start.
    async fn catch_up(
        &self,
        founders: &BTreeMap<MetaId, String>,
        floor: Vote,
        promised: Vote,
        is_damage_accepted: bool,
    ) -> Result<()> {
        let index = self.committed(founders, is_damage_accepted).await?;
        let mut metrics = self.raft.metrics();
        loop {
            let (applied, vote) = {
                let now = metrics.borrow_watched();
                (now.last_applied.map(|id| id.index), now.vote)
            };
            if applied >= Some(index) && (vote >= floor || promised >= floor || self.gate.is_reviving()) {
                break;
            }
            metrics.changed().await.map_err(stopped)?;
        }
        let state = self.state.clone();
        blocking(move || state.sync()).await
    }

    /// The index of the last committed entry, according to a leader that a quorum has just confirmed.
    async fn committed(&self, founders: &BTreeMap<MetaId, String>, is_damage_accepted: bool) -> Result<u64> {
        let mut log_at = Instant::now() + WAITING_LOG_EVERY;
        loop {
            if let Some(index) = committed(&self.raft).await? {
                self.reports.note_leader();
                return Ok(index);
            }
            let others = self.peers.others();
            let asked = others.map(|id| self.peers.ask(id, PeerRequest::Committed, META_ATTEMPT_DEADLINE));
            let answers = join_all(asked).await;
            let committed = answers.into_iter().find_map(|answer| match answer {
                Ok(PeerResponse::Committed(index)) => index,
                _ => None,
            });
            if let Some(index) = committed {
                self.reports.note_leader();
                return Ok(index);
            }
            self.recover(is_damage_accepted, founders).await?;
            if Instant::now() >= log_at && self.advice().is_none() {
                info!(
                    "this metadata node waits for a leader: more than half of all metadata nodes must run besides it, \
                     to form a quorum"
                );
                log_at = Instant::now() + WAITING_LOG_EVERY;
            }
            sleep(ASK_AGAIN.1).await;
        }
    }
}

/// The index of the last committed entry, if this node leads and a quorum confirms it.
pub(super) async fn committed(raft: &Raft<TypeConfig, StateMachine>) -> Result<Option<u64>> {
    // This asks a quorum now. An earlier confirmation may be older than the start of the process that asks.
    let confirmed = raft.get_read_linearizer(ReadPolicy::ReadIndex);
    match timeout(META_ATTEMPT_DEADLINE / 2, confirmed).await {
        Ok(Ok(read)) => Ok(Some(read.read_log_id().index())),
        Ok(Err(RaftError::APIError(_))) | Err(_) => Ok(None),
        Ok(Err(fatal)) => Err(stopped(fatal)),
    }
}

/// Lets a node that does not vote take part in the election of the node whose log ends with `longest`.
pub(super) async fn recover_from(
    longest: Option<LogId>,
    raft: &Raft<TypeConfig, StateMachine>,
    gate: &AdmissionGate,
    incarnations: &Arc<Incarnations>,
) -> Result<()> {
    let last = raft.with_raft_state(|state| state.log_ids.last().cloned()).await.map_err(stopped)?;
    if gate.revive(longest) {
        warn!(
            "too few metadata nodes have an intact data directory, so the cluster continues from their combined data: \
             the log up to entry {}. Changes that were acknowledged after it are lost",
            longest.map_or(0, |longest| longest.index)
        );
        let incarnations = incarnations.clone();
        blocking(move || incarnations.keep_damaged()).await?;
    }
    if gate.is_reviving() {
        raft.runtime_config().elect(last >= longest);
    }
    Ok(())
}
