//! Whether a node does its part in the cluster, so that another one may be restarted.

use super::consensus::Consensus;
use super::joining::committed;
use super::network::{PeerRequest, PeerResponse};
use std::time::Duration;
use torchfs_protocol::settings::META_ATTEMPT_DEADLINE;

/// How long a node that has caught up may take to apply what is committed. A busy follower always lags a little.
const APPLY_DEADLINE: Duration = Duration::from_secs(2);

impl Consensus {
    /// What this node waits for; `None` if it votes, has a leader and has caught up.
    pub(crate) async fn waiting_for(&self) -> Option<String> {
        if !self.incarnations.is_admitted() {
            let reason = "this node does not vote yet: its data directory is new or a copy, so it waits until all other \
                          metadata nodes have responded, and then catches up";
            return Some(reason.to_owned());
        }
        let Some(index) = self.committed_at_leader().await else {
            return Some(
                "no leader responds: more than half of the metadata nodes must run to form a quorum".to_owned(),
            );
        };
        let applying = self.wait_for("entries are applied", |now| now.last_applied.is_some_and(|id| id.index >= index));
        match tokio::time::timeout(APPLY_DEADLINE, applying).await {
            Ok(Ok(())) => None,
            _ => Some(format!("this node catches up: it has applied entry {} of {index}", self.applied().unwrap_or(0))),
        }
    }

    /// Asks the leader, because a follower remembers its last leader also after that has ended.
    async fn committed_at_leader(&self) -> Option<u64> {
        let leader = self.leader()?;
        if leader == self.id {
            return committed(&self.raft).await.ok().flatten();
        }
        match self.peers.ask(leader, PeerRequest::Committed, META_ATTEMPT_DEADLINE).await {
            Ok(PeerResponse::Committed(index)) => index,
            _ => None,
        }
    }
}
