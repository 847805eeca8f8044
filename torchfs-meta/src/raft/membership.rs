//! Changes of the membership.
//!
//! Raft's membership is the only record of the members, with their addresses. A change concerns one node at a time. A
//! new node is a learner until it has caught up: it receives all entries, and no quorum needs it.

use super::consensus::{Consensus, ConsensusError, changed};
use super::members::Members;
use super::network::PeerRequest;
use futures::future::join_all;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::BasicNode;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_protocol::meta::{MetaMember, MetaStatus};
use torchfs_protocol::settings::META_ATTEMPT_DEADLINE;
use torchfs_protocol::{Error, ErrorKind, MetaId};

/// A learner that lacks at most this many entries has caught up. It receives the rest while it becomes a voter.
const ENTRIES_BEHIND_MAX: u64 = 1000;

/// How long another node may take to become the leader.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(2);

const TRANSFER_POLL: Duration = Duration::from_millis(5);

/// When a whole cluster is stopped, all nodes get the signal within this time.
const STOP_INTERVAL: Duration = Duration::from_millis(500);

const STOP_POLL: Duration = Duration::from_millis(50);

/// How long a running node may take to answer.
const ANSWER_DEADLINE: Duration = Duration::from_millis(200);

/// What stands in the way of a quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct VoterCount {
    voters: usize,
    /// The voters that do not answer the leader.
    silent: Vec<MetaId>,
}

impl VoterCount {
    fn has_majority(&self) -> bool {
        (self.voters - self.silent.len()) * 2 > self.voters
    }
}

impl Consensus {
    /// The metadata nodes that this node knows, with their present addresses.
    pub fn members(&self) -> Members {
        self.peers.members()
    }

    /// The members as this leader sees them.
    pub fn member_list(&self) -> Vec<MetaMember> {
        // Two borrows at a time would block each other when Raft writes.
        let metrics = self.raft.metrics().borrow_watched().clone();
        let addrs = self.members().addrs;
        // Until a change is complete, a quorum before it and one after it are needed.
        let voters = metrics.membership_config.get_joint_config();
        let last = metrics.last_log_index.unwrap_or(0);
        let behind = |id: MetaId| {
            if id == self.id {
                return Some(0);
            }
            let matching = metrics.replication.as_ref()?.get(&id.0)?.as_ref().map_or(0, |entry| entry.index + 1);
            Some((last + 1).saturating_sub(matching))
        };
        let member = |status: super::consensus::MemberStatus| MetaMember {
            is_voter: voters.iter().all(|config| config.contains(&status.id.0)),
            entries_behind: behind(status.id),
            status: MetaStatus {
                id: status.id,
                addr: addrs.get(&status.id).cloned().unwrap_or(status.addr),
                state: status.state.into(),
            },
        };
        self.member_statuses().into_iter().map(member).collect()
    }

    /// Adds a node as a learner. It need not run yet.
    pub async fn add_learner(&self, id: MetaId, addr: &str) -> Result<(), ConsensusError> {
        changed(self.raft.add_learner(id.0, BasicNode::new(addr), false).await)
    }

    /// Makes a learner that has caught up a voter, if there is one, and completes an interrupted change.
    pub async fn promote_learner(&self) -> Result<Option<MetaId>, ConsensusError> {
        let is_joint = self.raft.metrics().borrow_watched().membership_config.get_joint_config().len() > 1;
        if is_joint {
            self.change(ChangeMembers::AddVoterIds(BTreeSet::new())).await?;
        }
        let members = self.member_list();
        let has_caught_up = |member: &&MetaMember| {
            !member.is_voter
                && member.status.state == "learner"
                && member.entries_behind.is_some_and(|entries| entries <= ENTRIES_BEHIND_MAX)
                && self.reports.has_whole_directory(member.status.id)
        };
        let Some(learner) = members.iter().find(has_caught_up).map(|member| member.status.id) else { return Ok(None) };
        let mut count = count(members.iter().filter(|member| member.is_voter));
        count.voters += 1;
        if !count.has_majority() {
            return Ok(None);
        }
        self.change(ChangeMembers::AddVoterIds([learner.0].into())).await?;
        Ok(Some(learner))
    }

    /// Removes a node. If it is this one, another node first becomes the leader, and has to be asked.
    /// Fails with `Conflict` if the other nodes would have no quorum.
    pub async fn remove_member(&self, id: MetaId) -> Result<(), ConsensusError> {
        let members = self.member_list();
        let Some(member) = members.iter().find(|member| member.status.id == id) else { return Ok(()) };
        if !member.is_voter {
            return self.change(ChangeMembers::RemoveNodes([id.0].into())).await;
        }
        let others = count(members.iter().filter(|member| member.is_voter && member.status.id != id));
        if !others.has_majority() {
            return Err(ConsensusError::Failed(Error::new(ErrorKind::Conflict, no_majority(id, &others))));
        }
        if id == self.id {
            self.transfer_leadership().await;
            return Err(ConsensusError::NotLeader(self.leader().filter(|leader| *leader != id)));
        }
        self.change(ChangeMembers::RemoveVoters([id.0].into())).await
    }

    /// Makes another node the leader before this one stops, so that clients need not wait for an election.
    ///
    /// Does nothing if the other nodes stop too: the new leader would write entries that this node lacks, and directories
    /// whose logs end differently may not start again after a move (see `recovery.rs`). So the leader first watches the
    /// others for a moment, in which it continues to work.
    pub async fn hand_over(&self) {
        if self.leading().is_none() {
            return;
        }
        let end = Instant::now() + STOP_INTERVAL;
        while Instant::now() < end {
            if !self.has_running_majority().await {
                return;
            }
            sleep(STOP_POLL).await;
        }
        self.transfer_leadership().await;
    }

    /// Whether the other voters that answer now are a quorum without this node.
    async fn has_running_majority(&self) -> bool {
        let voters = self.member_list().into_iter().filter(|member| member.is_voter).map(|member| member.status.id);
        let (own, others): (Vec<MetaId>, Vec<MetaId>) = voters.partition(|id| *id == self.id);
        let asked = others.iter().map(|peer| self.peers.ask(*peer, PeerRequest::Start, ANSWER_DEADLINE));
        let answers = join_all(asked).await.into_iter().filter(Result::is_ok).count();
        answers * 2 > own.len() + others.len()
    }

    /// Makes the voter with the longest log the leader, if this node leads and another voter answers. Waits until it
    /// leads.
    async fn transfer_leadership(&self) {
        let members = self.member_list().into_iter();
        let voters = members.filter(|member| member.is_voter && member.status.state == "follower");
        let next = voters.min_by_key(|member| member.entries_behind.unwrap_or(u64::MAX)).map(|member| member.status.id);
        let Some(next) = next.filter(|_| self.leading().is_some()) else { return };
        if self.raft.trigger().transfer_leader(next.0).await.is_err() {
            return;
        }
        let end = Instant::now() + TRANSFER_DEADLINE;
        while self.leader().is_none_or(|leader| leader == self.id) && Instant::now() < end {
            sleep(TRANSFER_POLL).await;
        }
    }

    async fn change(&self, change: ChangeMembers<u64, BasicNode>) -> Result<(), ConsensusError> {
        match timeout(META_ATTEMPT_DEADLINE, self.raft.change_membership(change, false)).await {
            Ok(outcome) => changed(outcome),
            Err(_) => {
                let message = "no quorum of metadata nodes has stored the change of members yet";
                Err(ConsensusError::Failed(Error::new(ErrorKind::Timeout, message)))
            }
        }
    }
}

fn count<'a>(voters: impl Iterator<Item = &'a MetaMember>) -> VoterCount {
    let mut count = VoterCount::default();
    for voter in voters {
        count.voters += 1;
        if !matches!(voter.status.state.as_str(), "leader" | "follower") {
            count.silent.push(voter.status.id);
        }
    }
    count
}

fn no_majority(id: MetaId, others: &VoterCount) -> String {
    if others.voters == 0 {
        return format!("metadata node {id} is the only one that votes: add another one first");
    }
    let silent: Vec<String> = others.silent.iter().map(MetaId::to_string).collect();
    format!(
        "without metadata node {id}, only {} of {} voting nodes would respond, which is not a quorum: first start \
         metadata node {}",
        others.voters - others.silent.len(),
        others.voters,
        silent.join(" and ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(states: &[&str]) -> Vec<MetaMember> {
        let member = |(id, state): (u64, &&str)| MetaMember {
            status: MetaStatus { id: MetaId(id), addr: format!("m{id}:1"), state: (*state).to_owned() },
            is_voter: true,
            entries_behind: None,
        };
        (1..).zip(states).map(member).collect()
    }

    #[test]
    fn nodes_that_do_not_answer_or_vote_count_against_a_majority() {
        let count = |states: &[&str]| count(voters(states).iter());
        assert!(count(&["leader"]).has_majority() && count(&["leader", "follower", "down"]).has_majority());
        assert!(!count(&[]).has_majority() && !count(&["leader", "joining"]).has_majority());
        let refused = no_majority(MetaId(3), &count(&["leader", "down"]));
        assert!(refused.contains("only 1 of 2") && refused.ends_with("start metadata node 2"), "{refused}");
    }
}
