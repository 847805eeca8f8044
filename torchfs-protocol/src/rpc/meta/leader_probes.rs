//! While a node is silent, a client asks the others who leads. It sends a small query, one at a time for all its requests.

use super::attempt_failures::AttemptFailures;
use super::{
    AttemptOutcome, MetaClient, NodeConnection, PROBE_DEADLINE, RetriableRequest, SendHistory, attempt, query_reply_in,
};
use crate::meta::MetaQuery;
use crate::rpc::MetaRpcRequest;
use crate::rpc::extended::MetaMessage;
use crate::settings::META_DEADLINE;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep_until};

/// Rounds of probes within the deadline of an attempt. They get rarer while the leader is slow.
const ROUNDS_PER_DEADLINE: u32 = 8;

/// The last round of probes.
#[derive(Debug)]
pub(super) struct ProbeRound {
    ended: Instant,
    /// The address of the leader, if that was not the silent node.
    leader: Option<String>,
}

impl MetaClient {
    /// Ends only when another node leads or names another leader. Returns the address of that leader.
    pub(super) fn ask_others<'a>(
        &'a self,
        silent: &'a NodeConnection,
        failures: &'a AttemptFailures,
    ) -> BoxFuture<'a, String> {
        Box::pin(async move {
            let began = Instant::now();
            let mut last = self.last_probes.lock().await;
            loop {
                match &*last {
                    Some(ProbeRound { ended, leader: Some(leader) }) if *ended >= began && leader != silent.addr() => {
                        return leader.clone();
                    }
                    Some(round) => sleep_until(round.ended + self.attempt_deadline.get() / ROUNDS_PER_DEADLINE).await,
                    None => {}
                }
                let leader = self.probe_others(silent, failures).await;
                *last = Some(ProbeRound { ended: Instant::now(), leader });
            }
        })
    }

    async fn probe_others(&self, silent: &NodeConnection, failures: &AttemptFailures) -> Option<String> {
        // All roles may send this query, and only the leader answers it.
        let make = &|| MetaMessage::Base(MetaRpcRequest::Query { query: MetaQuery::FsStat });
        let history = &SendHistory::default();
        let probe = RetriableRequest { make, take: query_reply_in, retry_timeout: META_DEADLINE, history };
        let others = self.nodes.lock().all.clone();
        for other in others.iter().filter(|other| other.addr() != silent.addr()) {
            match attempt(other, &probe, PROBE_DEADLINE).await {
                AttemptOutcome::Answer(Ok(_)) => {
                    self.prefer(other);
                    return Some(other.addr().to_owned());
                }
                AttemptOutcome::Leader(leader) if leader != silent.addr() => return Some(leader),
                AttemptOutcome::Leader(_) => {}
                AttemptOutcome::Answer(Err(error)) | AttemptOutcome::Busy(error) | AttemptOutcome::Failed(error) => {
                    failures.note(other.addr(), error);
                }
            }
        }
        None
    }
}
