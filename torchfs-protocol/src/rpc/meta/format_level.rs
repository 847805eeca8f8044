//! What a client knows about the format level of its cluster.
//!
//! The level never falls, so any node can tell that it is high enough. Only the leader can tell that it is too low, because
//! other nodes may lag. A request that depends on the level waits for one of these answers, and fails without one.

use super::{
    AttemptOutcome, MetaClient, NodeConnection, PAUSE_MIN, PROBE_DEADLINE, RetriableRequest, SendHistory, attempt,
    query_reply_in,
};
use crate::error::{Error, ErrorKind, Result};
use crate::meta::{FORMAT_LEVEL_MIN, MetaQuery, check_format_level};
use crate::rpc::extended::{ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use crate::rpc::releases::{is_unsupported, unsupported_release};
use crate::rpc::{MetaRpcRequest, MetaRpcResponse, mismatch};
use crate::settings::{META_ATTEMPT_DEADLINE, META_DEADLINE};
use crate::waits::WaitCause;
use futures::future::BoxFuture;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The answers of the metadata nodes.
#[derive(Debug, Default)]
pub(super) struct KnownFormatLevel {
    /// The highest level that a node has reported.
    highest: AtomicU32,
}

impl MetaClient {
    /// Learns the level from one node, and refuses a node of an unsupported release, whose level is always too low. If the
    /// node does not respond, the first request that depends on the level asks again.
    pub(super) async fn check_release(&self) -> Result<()> {
        let node = self.target();
        if !self.probe_format_level(&node, PROBE_DEADLINE).await.is_ok_and(|level| level < FORMAT_LEVEL_MIN) {
            return Ok(());
        }
        match node.call(|| MetaMessage::New(ExtendedRpcRequest::Peers), PROBE_DEADLINE).await {
            Ok(MetaReply::New(ExtendedRpcResponse::Peers(report))) if is_unsupported(&report.list.version) => {
                Err(unsupported_release(node.addr()))
            }
            _ => Ok(()),
        }
    }

    /// Refuses an operation or query below its format level. A node of 0.7 cannot decode it, and would close the connection
    /// without a reason.
    pub(super) async fn require_format_level(&self, needed: u32) -> Result<()> {
        if self.format_level.highest.load(Ordering::Relaxed) >= needed {
            return Ok(());
        }
        check_format_level(needed, self.wait_for_format_level(needed).await?)
    }

    /// Asks one node once.
    fn probe_format_level<'a>(&'a self, node: &'a NodeConnection, deadline: Duration) -> BoxFuture<'a, Result<u32>> {
        Box::pin(async move {
            let answer = node.call(|| MetaMessage::Base(MetaRpcRequest::FormatLevel {}), deadline).await?;
            let MetaReply::Base(MetaRpcResponse::FormatLevel(level)) = answer else {
                return Err(mismatch(node.addr()));
            };
            self.format_level.highest.fetch_max(level, Ordering::Relaxed);
            Ok(level)
        })
    }

    /// A level that is at least `needed`, or the level of the leader.
    fn wait_for_format_level(&self, needed: u32) -> BoxFuture<'_, Result<u32>> {
        Box::pin(self.retry_timeout.repeat(WaitCause::Metadata, move || self.ask_format_level(needed)))
    }

    async fn ask_format_level(&self, needed: u32) -> Result<u32> {
        // Every node reports its level. Only the leader answers a query, and its state is current then.
        let make = &|| MetaMessage::Base(MetaRpcRequest::Query { query: MetaQuery::FsStat });
        let start = Instant::now();
        let history = &SendHistory::default();
        let query = || RetriableRequest { make, take: query_reply_in, retry_timeout: META_DEADLINE, history };
        while start.elapsed() < META_DEADLINE {
            let node = self.target();
            let outcome = attempt(&node, &query(), META_ATTEMPT_DEADLINE).await;
            if !matches!(outcome, AttemptOutcome::Failed(_))
                && let Ok(level) = self.probe_format_level(&node, META_ATTEMPT_DEADLINE).await
                && (level >= needed || matches!(outcome, AttemptOutcome::Answer(Ok(_))))
            {
                return Ok(level);
            }
            self.ask(query()).await?;
            sleep(PAUSE_MIN).await;
        }
        Err(Error::new(ErrorKind::Unavailable, "the metadata leader does not report the format level of the cluster"))
    }
}
