//! What a client knows about the format level of its cluster.
//!
//! The level never falls, so any node can tell that it is high enough. Only the leader can tell that it is too low, because
//! other nodes may lag. A request that depends on the level waits for one of these answers, and fails without one.

use super::{
    AttemptOutcome, MetaClient, NodeConnection, PAUSE_MIN, RetriableRequest, SendHistory, attempt, query_reply_in,
};
use crate::error::{Error, ErrorKind, Result};
use crate::meta::{FORMAT_LEVEL_HASHES, MetaQuery, check_format_level};
use crate::rpc::extended::{MetaMessage, MetaReply};
use crate::rpc::{MetaRpcRequest, MetaRpcResponse, mismatch};
use crate::settings::{META_ATTEMPT_DEADLINE, META_DEADLINE};
use crate::waits::WaitCause;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the leader's answer counts that the cluster stores no hashes. Each read and commit would ask otherwise.
const NO_HASHES_TIME: Duration = Duration::from_secs(1);

/// The answers of the metadata nodes.
#[derive(Debug, Default)]
pub(super) struct KnownFormatLevel {
    /// The highest level that a node has reported.
    highest: AtomicU32,
    no_hashes_until: Mutex<Option<Instant>>,
}

impl MetaClient {
    /// Whether a node has reported this level, or a higher one.
    pub(super) fn knows_format_level(&self, level: u32) -> bool {
        self.format_level.highest.load(Ordering::Relaxed) >= level
    }

    /// Whether the cluster stores the hashes of shards.
    pub(super) async fn supports_hashes(&self) -> Result<bool> {
        // Scopes came after hashes.
        if self.knows_format_level(FORMAT_LEVEL_HASHES) || self.endpoint.is_scoped() {
            return Ok(true);
        }
        if self.format_level.no_hashes_until.lock().is_some_and(|until| Instant::now() < until) {
            return Ok(false);
        }
        let level = self.wait_for_format_level(FORMAT_LEVEL_HASHES).await?;
        *self.format_level.no_hashes_until.lock() = Some(Instant::now() + NO_HASHES_TIME);
        Ok(level >= FORMAT_LEVEL_HASHES)
    }

    /// Refuses an extended operation or query below its format level. A node of an earlier release cannot decode it, and
    /// would close the connection without a reason.
    pub(super) async fn require_format_level(&self, needed: u32) -> Result<()> {
        if self.knows_format_level(needed) {
            return Ok(());
        }
        check_format_level(needed, self.wait_for_format_level(needed).await?)
    }

    /// Asks one node once.
    pub(super) fn probe_format_level<'a>(
        &'a self,
        node: &'a NodeConnection,
        deadline: Duration,
    ) -> BoxFuture<'a, Result<u32>> {
        Box::pin(async move {
            // Nodes from before release 0.1 would close the connection.
            if !node.knows_peers().await? {
                return Ok(1);
            }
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
        Box::pin(self.patience.repeat(WaitCause::Metadata, move || self.ask_format_level(needed)))
    }

    async fn ask_format_level(&self, needed: u32) -> Result<u32> {
        // Every node reports its level. Only the leader answers a query, and its state is current then.
        let make = &|_| Ok(MetaMessage::Base(MetaRpcRequest::Query { query: MetaQuery::FsStat }));
        let start = Instant::now();
        let history = &SendHistory::default();
        let query = || RetriableRequest { make, take: query_reply_in, patience: META_DEADLINE, history };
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
