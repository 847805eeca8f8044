//! The leader's part of repair: surveys the state regularly, and answers storage nodes from the plan.

use crate::repair_planner::STRIPES_MAX;
use crate::repair_targets::RepairTargets;
use crate::service::{CountedCluster, MetadataServer, SettledNodes};
use crate::state::{self, MoveSearch, NodeAvailability, NodeBalance, RepairSettings, RepairSurvey};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::meta::maintenance::NodeOrders;
use torchfs_protocol::meta::{MetaOp, NodeRecord, NodeState, RepairStatus, ShardMove};
use torchfs_protocol::placement::Candidate;
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::{NodeId, NodeUuid, Result, ShardId};
use tracing::debug;

/// Time between two looks whether a plan is due.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// The shortest time between two steps that free full nodes. The last one has taken effect by then.
const FREEING_INTERVAL: Duration = Duration::from_secs(5);

/// What one plan leaves to the next.
#[derive(Debug, Default)]
struct PlanProgress {
    search: MoveSearch,
    /// The nodes that leave, and those that take shards. The search begins again with others.
    nodes: (BTreeSet<NodeId>, Vec<NodeId>),
    freed: Option<Instant>,
    settled: Option<SettledNodes>,
}

impl MetadataServer {
    /// Plans repairs while this node leads, until dropped. No other task of the leader waits for that.
    pub(crate) async fn keep_planning(self: Arc<Self>) {
        let mut progress = PlanProgress::default();
        loop {
            sleep(LOOK_INTERVAL).await;
            let is_founded = self.state.cluster().borrow().is_some();
            let Some(term) = self.consensus.leading().filter(|_| is_founded) else { continue };
            let round = self.repairs.lock().for_term(term).begin_survey(Instant::now(), &progress.search);
            if let Some(round) = round
                && let Err(fault) = Box::pin(self.plan(term, round, &mut progress)).await
            {
                debug!(?fault, "a plan for repair is postponed");
            }
        }
    }

    async fn plan(&self, term: u64, round: u32, progress: &mut PlanProgress) -> Result<(), MetaFault> {
        self.read_barrier().await?;
        let available = self.availability(term, &state::nodes(&*self.state.view()?)?)?;
        let nodes = (available.leaving.clone(), available.free_bytes.keys().copied().collect());
        let mut search = if progress.nodes == nodes { progress.search.clone() } else { MoveSearch::default() };
        search.carried = self.repairs.lock().for_term(term).queued_stripes();
        search.postpone_moves();
        let surveyed = self.with_census(move |view, cluster| {
            let begin = Instant::now();
            let survey = search.repair(view, &cluster.census, &available, (STRIPES_MAX, round))?;
            Ok((survey, begin.elapsed(), search, Arc::new(cluster)))
        });
        let (survey, took, search, cluster) = surveyed.await?;
        (progress.search, progress.nodes) = (search, nodes);
        let is_done = |(node, shards): &(&NodeId, &u64)| **shards == 0 && is_replaced(**node, &cluster.nodes);
        let replaced: Vec<NodeId> = survey.leaving.iter().filter(is_done).map(|(node, _)| *node).collect();
        let (targets, status) = self.assign(term, round, &cluster, (survey, took))?;
        // Repair comes first, as far as it can do anything.
        let may_move = !cluster.census.is_counting() && !self.repairs.lock().for_term(term).can_repair();
        if may_move {
            progress.search = self.plan_moves(term, &cluster, progress.search.clone(), (targets, &status)).await?;
        }
        for node in replaced {
            if let Err(error) = self.forget_node(node).await {
                debug!(%node, ?error, "a replaced storage node stays until the next survey");
            }
        }
        self.adjust_tolerances(term, &cluster, &mut progress.settled).await?;
        if progress.freed.is_none_or(|at| at.elapsed() + LOOK_INTERVAL >= FREEING_INTERVAL) {
            progress.freed = Some(Instant::now());
            let has_unplaceable = self.repairs.lock().for_term(term).lacks_places();
            self.free_full_nodes(term, &cluster, has_unplaceable).await?;
        }
        Ok(())
    }

    fn assign(
        &self,
        term: u64,
        round: u32,
        cluster: &CountedCluster,
        (survey, took): (RepairSurvey, Duration),
    ) -> Result<(RepairTargets, RepairStatus)> {
        let headroom_bytes = self.headroom_bytes(term, cluster)?;
        let mut repairs = self.repairs.lock();
        let repairs = repairs.for_term(term);
        let bad = repairs.new_bad_shards(&survey);
        let [reliable, all] = {
            let mut tracker = self.node_tracker.lock();
            let tracker = tracker.for_term(term);
            bad.into_iter().for_each(|(node, shards)| tracker.note_bad_shards(node, shards));
            [0, usize::MAX].map(|wanted| tracker.candidates(&cluster.nodes, &[], wanted))
        };
        let mut targets = RepairTargets::new(cluster.machines.topology.clone(), reliable, all, round);
        targets.headroom_bytes = headroom_bytes;
        repairs.assign(survey, &mut targets, &*self.policy, took);
        Ok((targets, repairs.status()))
    }

    /// Spreads crowded stripes, and then continues with a rebalancing. If nothing is left to move, that ends.
    async fn plan_moves(
        &self,
        term: u64,
        cluster: &Arc<CountedCluster>,
        mut search: MoveSearch,
        (mut targets, status): (RepairTargets, &RepairStatus),
    ) -> Result<MoveSearch, MetaFault> {
        let (cluster, policy, is_repaired) = (cluster.clone(), self.policy.clone(), status.waiting_shards == 0);
        let planned = self.read(move |view| {
            let CountedCluster { census, machines, .. } = &*cluster;
            let choose = |stripe: &_| targets.spread(&*policy, stripe);
            let spread = search.spread(view, (census, &machines.topology), STRIPES_MAX, choose)?;
            if !state::is_rebalancing(view)? {
                search.end_balance();
            } else if spread.moves.is_empty() && is_repaired && !search.is_seeking() {
                let capacities = targets.all.iter().map(|node| (node.node, node.capacity_bytes)).collect();
                let balance = NodeBalance::of(machines.topology.clone(), &capacities, &census.tally);
                return Ok((search.balance(view, balance, STRIPES_MAX)?, search));
            }
            Ok((Some(spread), search))
        });
        let (plan, search) = planned.await?;
        let is_balanced = plan.is_none() && self.repairs.lock().for_term(term).is_idle();
        self.repairs.lock().for_term(term).add_balance(plan.unwrap_or_default());
        if is_balanced {
            self.proposer.propose_own(MetaOp::SetRebalancing(false)).await?;
        }
        Ok(search)
    }

    fn availability(&self, term: u64, nodes: &[NodeRecord]) -> Result<NodeAvailability> {
        let silences = self.grace_left(term, nodes)?;
        let lost = silences.iter().filter(|(_, left)| left.is_zero()).map(|(node, _)| *node);
        let draining = nodes.iter().filter(|node| node.state == NodeState::Draining).map(|node| node.id);
        let targets = self.node_tracker.lock().for_term(term).candidates(nodes, &[], usize::MAX);
        Ok(NodeAvailability {
            free_bytes: targets.iter().map(|target| (target.node, target.free_bytes())).collect(),
            leaving: lost.chain(draining).collect(),
            down: silences.into_iter().map(|(node, _)| node).collect(),
        })
    }

    /// The nodes that are down, with the time until their shards are restored elsewhere.
    fn grace_left(&self, term: u64, nodes: &[NodeRecord]) -> Result<Vec<(NodeId, Duration)>> {
        let (holds, now) = (RepairSettings::read(&*self.state.view()?)?.holds, self.proposer.cluster_time());
        let silences = self.node_tracker.lock().for_term(term).silences(nodes, Instant::now());
        let held = |node| holds.get(&node).map_or(Duration::ZERO, |until| until.since(now));
        let left = |node, silence| match is_replaced(node, nodes) {
            true => self.settings.node_down_after.saturating_sub(silence),
            false => self.settings.repair_after.saturating_sub(silence).max(held(node)),
        };
        Ok(silences.into_iter().map(|(node, silence)| (node, left(node, silence))).collect())
    }

    /// The nodes that take shards, and those that are down but may only reboot. Their reserve counts as free.
    pub(crate) fn lasting_nodes(&self, term: u64, records: &[NodeRecord]) -> Result<Vec<Candidate>> {
        let grace_left = self.grace_left(term, records)?;
        let mut records = records.to_vec();
        for record in &mut records {
            if grace_left.iter().any(|(node, left)| *node == record.id && !left.is_zero()) {
                record.state = NodeState::Up;
            }
        }
        Ok(self.node_tracker.lock().for_term(term).with_reserve(&records))
    }

    /// What a storage node must know beside its assignments.
    pub(crate) fn node_orders(&self, term: u64, uuid: NodeUuid) -> Result<NodeOrders> {
        let view = self.state.view()?;
        let take = |node: NodeId| {
            let needs_space = self.are_writes_refused() || self.reclaim.lock().nodes.contains_key(&node);
            self.repairs.lock().for_term(term).take_moved(node, needs_space)
        };
        let moved =
            state::nodes(&*view)?.iter().filter(|node| node.uuid == uuid).flat_map(|node| take(node.id)).collect();
        Ok(NodeOrders { repair_bytes_per_second: RepairSettings::read(&*view)?.bytes_per_second, moved })
    }

    /// The progress of repair, with the silent nodes.
    pub(crate) fn repair_status(&self, term: u64) -> Result<RepairStatus> {
        let nodes = state::nodes(&*self.state.view()?)?;
        let silent_nodes =
            self.grace_left(term, &nodes)?.into_iter().map(|(node, left)| (node, left.as_secs())).collect();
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

fn is_replaced(node: NodeId, nodes: &[NodeRecord]) -> bool {
    nodes.iter().any(|old| old.id == node && old.is_replaced(nodes))
}
