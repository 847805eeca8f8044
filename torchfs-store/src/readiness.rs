//! [`ReadinessCheck`]: whether a node does its part in the cluster, so that another one may be restarted.

use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use torchfs_core::{NodeId, Result, StripeId};
use torchfs_protocol::meta::{MetaSession, NodeState, StripeCondition, StripeSpread};

/// Stripes that were written without the node hold it while repair rebuilds their shards. Repair looks every five seconds.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(20);

/// A node is ready when it is up, and has once since its start seen its own stripes fully redundant, and the others able to
/// lose a node. A later loss of redundancy is the failure of another node, and would make all nodes unready together.
#[derive(Debug, Default)]
pub(crate) struct ReadinessCheck(Mutex<RedundancySearch>);

#[derive(Debug, Default)]
struct RedundancySearch {
    is_done: bool,
    /// The fewest degraded stripes so far, and when they were first seen.
    fewest_degraded: Option<(u64, Instant)>,
    /// The node's own stripes up to this one were seen whole, or beyond repair.
    checked: Option<StripeId>,
}

impl ReadinessCheck {
    /// What the node waits for; `None` if it is ready.
    pub(crate) async fn waiting_for(&self, meta: &MetaSession, node: NodeId) -> Option<String> {
        self.ask(meta, node).await.unwrap_or_else(|error| Some(format!("cannot query the metadata leader: {error}")))
    }

    async fn ask(&self, meta: &MetaSession, node: NodeId) -> Result<Option<String>> {
        if meta.map().await?.node(node).is_none_or(|record| record.state == NodeState::Down) {
            return Ok(Some(format!("the metadata leader does not list storage node {node} as up")));
        }
        let mut search = self.0.lock().await;
        if search.is_done {
            return Ok(None);
        }
        let health = meta.health().await?;
        let (degraded, all) = (health.status.degraded_stripes, health.status.stripes);
        let survives_a_restart = health.storage.failures_tolerated > 0;
        if let Some(reason) = crowding(meta).await? {
            return Ok(Some(reason));
        }
        search.is_done = degraded == 0
            || (search.has_repair_stalled(degraded) && survives_a_restart && search.are_own_whole(meta, node).await?);
        Ok((!search.is_done).then(|| format!("{degraded} of {all} stripes lack redundancy: `torchfs status` says why")))
    }
}

/// Why the next machine must wait for stripes that are being spread.
async fn crowding(meta: &MetaSession) -> Result<Option<String>> {
    Ok(match meta.machine_health().await?.stripes {
        None => Some("the metadata leader is still counting the stripes".to_owned()),
        Some(StripeSpread { failures_tolerated: Some(0), crowded_stripes: stripes @ 1.. }) => {
            Some(format!("{stripes} stripes have too many shards on one machine: `torchfs status` shows their repair"))
        }
        Some(_) => None,
    })
}

impl RedundancySearch {
    fn has_repair_stalled(&mut self, degraded: u64) -> bool {
        let earlier = self.fewest_degraded.filter(|(fewest, _)| *fewest <= degraded);
        let (_, since) = self.fewest_degraded.insert(earlier.unwrap_or((degraded, Instant::now())));
        since.elapsed() >= REPAIR_TIMEOUT
    }

    /// Continues at the stripe that has stopped the last call.
    async fn are_own_whole(&mut self, meta: &MetaSession, node: NodeId) -> Result<bool> {
        loop {
            let shards = meta.node_shards(node, self.checked).await?;
            let stripes: Vec<StripeId> = shards.iter().map(|own| own.shard.stripe).collect();
            if stripes.is_empty() {
                return Ok(true);
            }
            for (stripe, condition) in stripes.iter().zip(meta.stripe_conditions(&stripes).await?) {
                if matches!(condition, StripeCondition::Degraded | StripeCondition::Unavailable) {
                    return Ok(false);
                }
                self.checked = Some(*stripe);
            }
        }
    }
}
