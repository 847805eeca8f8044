//! [`ReadinessCheck`]: whether a node does its part in the cluster, so that another one may be restarted.

use std::sync::atomic::{AtomicBool, Ordering};
use torchfs_core::meta::{MetaSession, NodeState};
use torchfs_core::{NodeId, Result};

/// A node is ready when it is up, and has once since its start seen all files fully redundant. A later loss of redundancy
/// is the failure of another node, and would make all nodes unready together.
#[derive(Debug, Default)]
pub(crate) struct ReadinessCheck {
    has_seen_redundancy: AtomicBool,
}

impl ReadinessCheck {
    /// What the node waits for; `None` if it is ready.
    pub(crate) async fn waiting_for(&self, meta: &MetaSession, node: NodeId) -> Option<String> {
        self.ask(meta, node).await.unwrap_or_else(|error| Some(format!("cannot ask the metadata leader: {error}")))
    }

    async fn ask(&self, meta: &MetaSession, node: NodeId) -> Result<Option<String>> {
        if meta.map().await?.node(node).is_none_or(|record| record.state == NodeState::Down) {
            return Ok(Some(format!("the metadata leader does not list storage node {node} as up")));
        }
        // The leader reads all degraded stripes for a status, so it is asked no longer than needed.
        if self.has_seen_redundancy.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let status = meta.status().await?;
        if status.degraded_stripes > 0 {
            let (degraded, all) = (status.degraded_stripes, status.stripes);
            return Ok(Some(format!("{degraded} of {all} stripes lack redundancy: `torchfs status` says why")));
        }
        self.has_seen_redundancy.store(true, Ordering::Relaxed);
        Ok(None)
    }
}
