//! Finds out whether a commit that was sent several times is refused for good, so that its stripes can be freed.
//!
//! The leader's rejection says nothing about earlier attempts. Even a node that has responded `NotLeader` may have
//! replicated the change before it stepped down.

use super::{MetaClient, MetaMessage, RetriableRequest, SendHistory, apply_reply_in};
use crate::error::{Error, ErrorKind};
use crate::meta::{Command, MetaOp, MetaRequest, MetaResponse};
use crate::settings::{CHANGE_REPEATED_MAX, META_DEADLINE};
use futures::future::BoxFuture;
use tokio::time::Instant;

impl MetaClient {
    /// Returns the error of a command that was first sent at `began`, as a refusal if no attempt can take effect.
    ///
    /// It sends an empty batch with the same request id. That gets the stored response of an attempt, or else takes its
    /// place.
    pub(super) fn fence_rejected_commit<'a>(
        &'a self,
        command: &'a Command,
        began: Instant,
        error: Error,
    ) -> BoxFuture<'a, Error> {
        Box::pin(async move {
            let has_stripes =
                command.op.ops().iter().filter_map(MetaOp::content).any(|change| !change.stripes.is_empty());
            let is_unanswered = matches!(
                error.kind(),
                ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Cancelled | ErrorKind::Io
            );
            if !has_stripes || is_unanswered || error.is_refusal() {
                return error;
            }

            let fence = Command { op: MetaRequest::Batch(Vec::new()), ..*command };
            let make = &|| MetaMessage::New(fence.clone().into());
            let history = &SendHistory::default();
            let ask = RetriableRequest { make, take: apply_reply_in, retry_timeout: META_DEADLINE, history };
            let is_fenced = match self.ask(ask).await {
                Ok(MetaResponse::Batch(replies)) => replies.is_empty(),
                _ => false,
            };

            // Later, metadata may have forgotten that an attempt was applied.
            if is_fenced && began.elapsed() < CHANGE_REPEATED_MAX { error.into_refusal() } else { error }
        })
    }
}
