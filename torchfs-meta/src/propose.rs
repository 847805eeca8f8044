//! [`Proposer`]: adds the leader's times to a command, proposes it through Raft, and returns the outcome.

mod large;

use crate::clock::ClusterClock;
use crate::raft::{CommandSender, Consensus, ConsensusError, LogPosition, Proposal, ProposalOutcome, StateStore};
use large::{LARGE_PROPOSAL_BYTES, LargeProposals};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::meta::FORMAT_LEVEL_MIN;
use torchfs_protocol::meta::{
    Command, InternalOp, MetaOp, MetaRequest, MetaResponse, OpReply, Timestamp, check_format_level,
};
use torchfs_protocol::metrics::META_PROPOSAL_SECONDS;
use torchfs_protocol::rpc::{LeaderHint, MetaFault};
use torchfs_protocol::{ClientId, Error, ErrorKind, MetaId, RequestId, Result};

/// Maximum size of a proposal. A batch of the largest extended attributes fits, and a frame can hold it.
const PROPOSAL_BYTES_MAX: usize = 72 << 20;

/// Maximum number of shards or stripes in one request. Each is looked up while other clients wait. Clients and storage
/// nodes send fewer.
const SHARDS_MAX: usize = 4096;

/// After this time without an answer from a quorum, a leader may have been replaced.
const MAJORITY_SILENCE_MAX: Duration = Duration::from_secs(2);

/// Proposes changes on one metadata node.
#[derive(Debug)]
pub struct Proposer {
    consensus: Consensus,
    state: Arc<StateStore>,
    client: ClientId,
    inner: Mutex<ProposerState>,
    large: LargeProposals<Result<(ProposalOutcome, LogPosition), ConsensusError>>,
}

#[derive(Debug, Default)]
struct ProposerState {
    clock: ClusterClock,
    sequence: u64,
    open: BTreeSet<u64>,
}

/// A request of the leader itself. The state keeps its answer until it is dropped.
pub(crate) struct LeaderOwnRequest<'a> {
    proposer: &'a Proposer,
    command: Command,
}

impl LeaderOwnRequest<'_> {
    /// As [`Proposer::propose_own`]. The change is applied once, however often and in whichever term it is proposed.
    pub(crate) async fn propose(&self) -> Result<OpReply, MetaFault> {
        match self.proposer.propose_unchecked((None, None), &self.command).await {
            Ok((response, _)) => Ok(response.into_single()?),
            // A client may get this error as its response, and must not take it for the refusal of its own request.
            Err(MetaFault::Failed(error)) if error.is_refusal() && !error.is_over_quota() => {
                Err(Error::new(error.kind(), error.to_string()).into())
            }
            Err(fault) => Err(fault),
        }
    }
}

impl Drop for LeaderOwnRequest<'_> {
    fn drop(&mut self) {
        self.proposer.inner.lock().open.remove(&self.command.request.sequence);
    }
}

impl Proposer {
    /// Creates the proposer of a node.
    pub fn new(consensus: Consensus, state: Arc<StateStore>) -> Self {
        Proposer { consensus, state, client: ClientId::random(), inner: Mutex::default(), large: LargeProposals::new() }
    }

    /// Proposes a client's command and waits until it is applied. Returns the outcome and the position in the log.
    /// If a token is given, the command is limited to its scope.
    ///
    /// Fails with:
    /// - `NotLeader`: nothing was done.
    /// - `NotPermitted`, `InvalidInput`: clients may not propose this.
    /// - `Timeout`, `Unavailable`: the outcome is unknown.
    /// - Otherwise the error of the operation itself.
    pub(crate) async fn propose(
        &self,
        sender: CommandSender,
        command: Command,
    ) -> Result<(MetaResponse, LogPosition), MetaFault> {
        check(&command.op)?;
        self.consensus.check_space(&command).await.map_err(|refused| self.fault(refused))?;
        self.propose_unchecked(sender, &command).await
    }

    /// Proposes an internal change of the leader, and waits until it is applied.
    pub async fn propose_internal(&self, op: InternalOp) -> Result<OpReply, MetaFault> {
        self.propose_own(MetaOp::Internal(op)).await
    }

    /// Proposes a change of the leader that clients may propose too, and waits until it is applied.
    pub async fn propose_own(&self, op: MetaOp) -> Result<OpReply, MetaFault> {
        self.open(op).propose().await
    }

    /// Prepares a change of the leader that may need several attempts.
    pub(crate) fn open(&self, op: MetaOp) -> LeaderOwnRequest<'_> {
        let mut inner = self.inner.lock();
        inner.sequence += 1;
        let sequence = inner.sequence;
        inner.open.insert(sequence);
        let answered_below = inner.open.first().copied().unwrap_or(sequence);
        let request = RequestId { client: self.client, sequence };
        LeaderOwnRequest { proposer: self, command: Command { request, answered_below, op: op.into() } }
    }

    async fn propose_unchecked(
        &self,
        sender: CommandSender,
        command: &Command,
    ) -> Result<(MetaResponse, LogPosition), MetaFault> {
        // A follower refuses before it encodes anything.
        let Some(term) = self.consensus.leading() else { return Err(self.not_leader(self.consensus.leader())) };
        if !matches!(command.op, MetaRequest::Single(MetaOp::Internal(InternalOp::SetFormatLevel { .. }))) {
            check_migrated(&self.state)?;
            check_format_level(command.op.format_level().unwrap_or(FORMAT_LEVEL_MIN), self.state.format_level())?;
        }

        let wall = self.consensus.reports().wall_time();
        let proposal = Proposal::new(self.cluster_time(), Some(wall), command)?.with_sender(sender)?;
        if proposal.len() > PROPOSAL_BYTES_MAX {
            let message =
                format!("a change of {} bytes; at most {PROPOSAL_BYTES_MAX} are possible: split it", proposal.len());
            return Err(Error::new(ErrorKind::TooLarge, message).into());
        }
        let proposed = Instant::now();
        let outcome = if proposal.len() < LARGE_PROPOSAL_BYTES {
            self.consensus.propose(proposal).await
        } else {
            let consensus = self.consensus.clone();
            let replicate = async move { consensus.replicate(proposal).await };
            let outcome = self.large.outcome((term, command.request), replicate, |outcome| {
                !matches!(outcome, Ok((ProposalOutcome(Ok(_)), _)))
            });
            Consensus::within_attempt(outcome).await
        };
        let (applied, position) = outcome.map_err(|refused| self.fault(refused))?;
        META_PROPOSAL_SECONDS.record(proposed.elapsed());
        Ok((applied.0?, position))
    }

    /// The cluster time, which measures ages in the state. It stands still while this node serves no client.
    pub fn cluster_time(&self) -> Timestamp {
        let applied = self.state.cluster_time();
        if applied == Timestamp::default() {
            // The first entry of a cluster starts its clock.
            return self.consensus.reports().wall_time();
        }
        let has_majority = self.consensus.confirmed().is_some_and(|asked| asked < MAJORITY_SILENCE_MAX);
        let is_serving = has_majority && self.state.format_level() >= FORMAT_LEVEL_MIN;
        self.inner.lock().clock.read(Instant::now(), applied, is_serving)
    }

    /// Converts a consensus error to a reply for the client.
    pub fn fault(&self, refused: ConsensusError) -> MetaFault {
        match refused {
            ConsensusError::NotLeader(leader) => self.not_leader(leader),
            ConsensusError::Failed(error) => MetaFault::Failed(error),
        }
    }

    fn not_leader(&self, leader: Option<MetaId>) -> MetaFault {
        if let Some(advice) = self.consensus.advice() {
            return MetaFault::Failed(Error::new(ErrorKind::Unavailable, advice));
        }
        let mut addrs = self.consensus.members().addrs;
        MetaFault::NotLeader(leader.and_then(|id| Some(LeaderHint { id, addr: addrs.remove(&id)? })))
    }
}

/// Fails with `Unavailable`, which clients retry, until the state has [`FORMAT_LEVEL_MIN`].
pub(crate) fn check_migrated(state: &StateStore) -> Result<()> {
    let level = state.format_level();
    if level >= FORMAT_LEVEL_MIN {
        return Ok(());
    }
    let message = if state.cluster().borrow().is_none() {
        "the metadata cluster is not founded yet; try again".to_owned()
    } else {
        format!(
            "the metadata has format level {level}, and is served from level {FORMAT_LEVEL_MIN} on: the leader raises it \
             when most metadata nodes run torchfs 0.7 or later, without a lower --format-level"
        )
    };
    Err(Error::new(ErrorKind::Unavailable, message))
}

fn check(request: &MetaRequest) -> Result<()> {
    if !request.is_public() {
        return Err(Error::new(ErrorKind::NotPermitted, "only the metadata leader itself can make this change"));
    }
    MetaOp::check_count(request.ops())?;
    let reported = |op: &MetaOp| match op {
        MetaOp::ReportShards(shards) | MetaOp::ReportGoodShards(shards) => shards.len(),
        MetaOp::ReportHashes { hashes, .. } => hashes.len(),
        _ => 0,
    };
    check_shards(request.ops().iter().map(reported).sum())
}

/// Checks the number of shards or stripes in a request. Fails with `InvalidInput` if there are too many.
pub(crate) fn check_shards(count: usize) -> Result<()> {
    if count <= SHARDS_MAX {
        return Ok(());
    }
    let message = format!("{count} shards or stripes in one request; at most {SHARDS_MAX} are possible");
    Err(Error::new(ErrorKind::InvalidInput, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::{ShardId, StripeId};

    /// Regression: a report of four million shards blocked all clients for 13 s.
    #[test]
    fn a_report_of_too_many_shards_is_refused_before_it_is_proposed() {
        let report = |count| MetaOp::ReportShards(vec![ShardId { stripe: StripeId(1), index: 0 }; count]);
        check(&report(SHARDS_MAX).into()).expect("is possible");
        let good = MetaOp::ReportGoodShards(vec![ShardId { stripe: StripeId(1), index: 0 }]);
        let refused = [report(SHARDS_MAX + 1).into(), MetaRequest::Batch(vec![report(SHARDS_MAX), good])];
        for request in refused {
            assert_eq!(check(&request).expect_err("too many").kind(), ErrorKind::InvalidInput);
        }
    }
}
