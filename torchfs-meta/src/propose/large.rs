//! [`LargeProposals`]: lets the retries of a large change wait for its first proposal.
//!
//! Over slow links, replicating a large change takes longer than one attempt of its client. If each retry were proposed
//! too, it would queue behind the earlier copies, and no attempt would ever see its answer.

use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use std::collections::VecDeque;
use torchfs_protocol::RequestId;

/// Smaller changes are simply proposed again.
pub(super) const LARGE_PROPOSAL_BYTES: usize = 64 * 1024;

/// Proposals that are remembered. The retry of an older one is proposed again, which is slower but as correct.
const REMEMBERED_MAX: usize = 64;

/// A request in one term. What this node has proposed as an earlier leader is not reused.
type TermRequest = (u64, RequestId);

/// The outcome of a proposal, for any number of attempts.
type SharedOutcome<T> = Shared<BoxFuture<'static, T>>;

/// The latest large proposals, oldest first.
#[derive(Debug)]
pub(super) struct LargeProposals<T> {
    proposals: Mutex<VecDeque<(TermRequest, SharedOutcome<T>)>>,
}

impl<T: Clone> LargeProposals<T> {
    pub(super) fn new() -> Self {
        LargeProposals { proposals: Mutex::default() }
    }

    /// The outcome of an earlier proposal of this request, or else that of `propose`. One that has failed is not reused.
    pub(super) fn outcome(
        &self,
        request: TermRequest,
        propose: impl Future<Output = T> + Send + 'static,
        is_failure: impl Fn(&T) -> bool,
    ) -> SharedOutcome<T> {
        let mut proposals = self.proposals.lock();
        proposals.retain(|(_, outcome)| !outcome.peek().is_some_and(&is_failure));
        if let Some((_, outcome)) = proposals.iter().find(|(id, _)| *id == request) {
            return outcome.clone();
        }
        if proposals.len() == REMEMBERED_MAX {
            proposals.pop_front();
        }
        let outcome = propose.boxed().shared();
        proposals.push_back((request, outcome.clone()));
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::{sleep, timeout};
    use torchfs_protocol::ClientId;

    #[tokio::test(start_paused = true)]
    async fn retries_wait_for_the_first_proposal_unless_it_has_failed() {
        let (proposals, client) = (LargeProposals::new(), ClientId::random());
        let attempt = |sequence, outcome: Result<u32, u32>| {
            let replicate = sleep(Duration::from_secs(5)).map(move |()| outcome);
            timeout(
                Duration::from_secs(3),
                proposals.outcome((1, RequestId { client, sequence }), replicate, Result::is_err),
            )
        };
        attempt(1, Ok(1)).await.expect_err("takes longer than an attempt");
        assert_eq!(attempt(1, Ok(2)).await, Ok(Ok(1)));
        assert_eq!(attempt(1, Ok(3)).await, Ok(Ok(1)), "the answer may have been lost");

        attempt(2, Err(4)).await.expect_err("another request");
        assert_eq!(attempt(2, Ok(5)).await, Ok(Err(4)));
        attempt(2, Ok(6)).await.expect_err("is proposed again");
        assert_eq!(attempt(2, Ok(7)).await, Ok(Ok(6)));
    }
}
