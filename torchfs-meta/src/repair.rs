//! The leader's part of repair: surveys the state regularly, and answers storage nodes from the plan.

use crate::machines::MachineMap;
use crate::repair_planner::{RepairTargets, STRIPES_MAX};
use crate::service::MetadataServer;
use crate::state::{self, BalancePlan, NodeAvailability};
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::meta::{FORMAT_LEVEL_REPAIR, MetaOp, NodeRecord, NodeState, RepairStatus, ShardMove};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::{NodeId, Result, ShardId};
use tracing::debug;

impl MetadataServer {
    /// Surveys the state and plans repairs, if that is due.
    pub(crate) async fn plan_repairs(&self, term: u64) -> Result<(), MetaFault> {
        let begin = Instant::now();
        if self.state.format_level() < FORMAT_LEVEL_REPAIR {
            return Ok(());
        }
        let Some(round) = self.repairs.lock().for_term(term).begin_survey(begin) else { return Ok(()) };
        let (nodes, machines) = self.located_nodes(term)?;
        let available = self.availability(term, &nodes);
        let survey = self.read(move |view| state::repair_survey(view, &available, STRIPES_MAX, round)).await?;
        for (&node, _) in survey.leaving.iter().filter(|(node, shards)| **shards == 0 && is_replaced(**node, &nodes)) {
            if let Err(error) = self.forget_node(node).await {
                debug!(%node, ?error, "a replaced storage node stays until the next survey");
            }
        }
        // Repair comes first.
        let balance = if survey.shards == 0 { self.plan_balance(term, &nodes, machines).await? } else { None };
        let mut repairs = self.repairs.lock();
        let repairs = repairs.for_term(term);
        let bad = repairs.new_bad_shards(&survey);
        let mut targets = {
            let mut tracker = self.node_tracker.lock();
            let tracker = tracker.for_term(term);
            bad.into_iter().for_each(|(node, shards)| tracker.note_bad_shards(node, shards));
            RepairTargets::new(&nodes, tracker)
        };
        repairs.assign(survey, &mut targets, &*self.policy, begin.elapsed());
        if let Some(plan) = balance {
            repairs.add_balance(plan);
        }
        Ok(())
    }

    /// Plans the moves of a rebalancing. Crowded stripes come before full nodes. If nothing is left to move, it ends.
    async fn plan_balance(
        &self,
        term: u64,
        nodes: &[NodeRecord],
        machines: MachineMap,
    ) -> Result<Option<BalancePlan>, MetaFault> {
        if !state::is_rebalancing(&*self.state.view()?)? {
            return Ok(None);
        }
        if machines.does_placement_matter() {
            let targets = self.node_tracker.lock().for_term(term).candidates(nodes, &[], usize::MAX);
            let plan = self.read(move |view| state::spread_plan(view, &machines, targets, STRIPES_MAX)).await?;
            if !plan.moves.is_empty() {
                return Ok(Some(plan));
            }
        }
        let loads = self.node_tracker.lock().for_term(term).loads();
        let capacity = |node: &NodeRecord| loads.get(&node.id).map_or(node.capacity_bytes, |load| load.capacity_bytes);
        let capacities = nodes.iter().map(|node| (node.id, capacity(node))).collect();
        let nodes = nodes.to_vec();
        let plan = self.read(move |view| state::balance_plan(view, &nodes, &capacities, STRIPES_MAX)).await?;
        if plan.moves.is_empty() && self.repairs.lock().for_term(term).is_idle() {
            self.forget_stripe_spread();
            self.proposer.propose_own(MetaOp::SetRebalancing(false)).await?;
            return Ok(None);
        }
        Ok(Some(plan))
    }

    fn availability(&self, term: u64, nodes: &[NodeRecord]) -> NodeAvailability {
        let silences = self.grace_left(term, nodes);
        let lost = silences.iter().filter(|(_, left)| left.is_zero()).map(|(node, _)| *node);
        let draining = nodes.iter().filter(|node| node.state == NodeState::Draining).map(|node| node.id);
        let targets = self.node_tracker.lock().for_term(term).candidates(nodes, &[], usize::MAX);
        NodeAvailability {
            free_bytes: targets.iter().map(|target| (target.node, target.free_bytes())).collect(),
            leaving: lost.chain(draining).collect(),
            down: silences.into_iter().map(|(node, _)| node).collect(),
        }
    }

    /// The nodes that are down, with the time until their shards are restored elsewhere.
    fn grace_left(&self, term: u64, nodes: &[NodeRecord]) -> Vec<(NodeId, Duration)> {
        let silences = self.node_tracker.lock().for_term(term).silences(nodes, Instant::now());
        let grace =
            |node| if is_replaced(node, nodes) { self.settings.node_down_after } else { self.settings.repair_after };
        silences.into_iter().map(|(node, silence)| (node, grace(node).saturating_sub(silence))).collect()
    }

    /// The progress of repair, with the silent nodes.
    pub(crate) fn repair_status(&self, term: u64) -> Result<RepairStatus> {
        let nodes = state::nodes(&*self.state.view()?)?;
        let silent_nodes =
            self.grace_left(term, &nodes).into_iter().map(|(node, left)| (node, left.as_secs())).collect();
        let is_rebalancing = state::is_rebalancing(&*self.state.view()?)?;
        Ok(RepairStatus { silent_nodes, is_rebalancing, ..self.repairs.lock().for_term(term).status() })
    }

    /// The next shards for a storage node that has finished its earlier ones.
    pub(crate) fn next_moves(&self, term: u64, node: NodeId) -> Vec<ShardMove> {
        let mut repairs = self.repairs.lock();
        let repairs = repairs.for_term(term);
        repairs.note_idle(node);
        repairs.take(node)
    }

    /// Updates the plan after a request.
    pub(crate) fn note_stored_shards(&self, shards: &[ShardId]) {
        shards.iter().for_each(|shard| self.repairs.lock().note_stored(*shard));
    }
}

/// Whether a node is down and a newer one runs at its address, as after `torchfs store --new` on an empty disk.
fn is_replaced(node: NodeId, nodes: &[NodeRecord]) -> bool {
    let old = nodes.iter().find(|old| old.id == node && old.state == NodeState::Down);
    old.is_some_and(|old| nodes.iter().any(|new| new.id > old.id && new.addr == old.addr && new.state == NodeState::Up))
}
