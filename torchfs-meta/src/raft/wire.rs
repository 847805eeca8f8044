//! The messages whose types differ between versions of openraft. Their bytes are those that 0.7 exchanges.

use super::{LogId, TypeConfig, Vote};
use openraft::raft::{AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};
use torchfs_protocol::{Error, ErrorKind, Result};

/// A request for a vote or a pre-vote.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct VoteCall {
    vote: Vote,
    pub(super) last_log_id: Option<LogId>,
    /// The leader that hands over to this candidate.
    transfer_from: Option<Vote>,
}

impl From<VoteRequest<TypeConfig>> for VoteCall {
    fn from(VoteRequest { vote, last_log_id, leadership_transfer_from }: VoteRequest<TypeConfig>) -> Self {
        VoteCall { vote, last_log_id, transfer_from: leadership_transfer_from }
    }
}

impl From<VoteCall> for VoteRequest<TypeConfig> {
    fn from(VoteCall { vote, last_log_id, transfer_from }: VoteCall) -> Self {
        VoteRequest { vote, last_log_id, leadership_transfer_from: transfer_from }
    }
}

/// A follower's answer to entries or to a heartbeat.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum AppendReply {
    /// It has all entries of the request.
    Success,
    /// It has the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// It lacks the entry that precedes them.
    Conflict,
    /// It follows a later leader, or has voted for a later candidate.
    HigherVote(Vote),
}

impl AppendReply {
    /// The answer to a request that ends with the entry `last`.
    pub(super) fn new(result: AppendResult<TypeConfig>, last: Option<LogId>) -> Self {
        match result {
            Ok(accepted) if accepted == last => AppendReply::Success,
            Ok(accepted) => AppendReply::PartialSuccess(accepted),
            Err(AppendError::Conflict { log_id: _, hint: _ }) => AppendReply::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendReply::HigherVote(vote),
        }
    }

    /// The outcome of a request whose entries follow `previous`, and end with `last`.
    pub(super) fn into_result(self, previous: Option<LogId>, last: Option<LogId>) -> Result<AppendResult<TypeConfig>> {
        Ok(match (self, previous) {
            (AppendReply::Success, _) => Ok(last),
            (AppendReply::PartialSuccess(accepted), _) => Ok(accepted),
            (AppendReply::Conflict, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
            (AppendReply::Conflict, None) => {
                return Err(Error::new(
                    ErrorKind::Protocol,
                    "a metadata node reports a conflict before the first entry",
                ));
            }
            (AppendReply::HigherVote(vote), _) => Err(AppendError::HigherVote(vote)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{decode, encode};

    fn entry(index: u64) -> Option<LogId> {
        Some(LogId::new(*Vote::new_committed(3, 1).leader_id(), index))
    }

    #[test]
    fn answers_to_entries_have_the_bytes_of_0_7() {
        let (previous, last) = (entry(5), entry(9));
        let conflict = AppendError::Conflict { log_id: previous.expect("an entry"), hint: None };
        let cases: [(AppendResult<TypeConfig>, &[u8]); 4] = [
            (Ok(last), &[0]),
            (Ok(entry(7)), &[1, 1, 3, 1, 7]),
            (Err(conflict), &[2]),
            (Err(AppendError::HigherVote(Vote::new(4, 2))), &[3, 4, 2, 0]),
        ];
        for (result, bytes) in cases {
            assert_eq!(encode(&AppendReply::new(result.clone(), last)).expect("encodes"), bytes);
            let reply: AppendReply = decode(bytes, "an answer").expect("decodes");
            assert_eq!(reply.into_result(previous, last).expect("fits the request"), result);
        }
        assert_eq!(AppendReply::Conflict.into_result(None, last).expect_err("impossible").kind(), ErrorKind::Protocol);
    }
}
