//! [`RepairPlanner`]: the leader's plan for shards that should be stored again or elsewhere.
//!
//! The leader surveys the state regularly and assigns the most urgent shards to storage nodes. The nodes ask for their
//! assignments ([`MetaQuery::ShardMoves`](torchfs_protocol::meta::MetaQuery::ShardMoves)), store the shards, and report
//! them ([`MetaOp::MoveShard`](torchfs_protocol::meta::MetaOp::MoveShard)). Only this report changes the state. So nothing
//! is lost if a node or the leader fails: the next survey finds the shard again.
//!
//! When nothing needs repair, shards move in the same way to other machines, and on request to emptier nodes.

use crate::repair_targets::RepairTargets;
use crate::state::{BalancePlan, MoveSearch, RepairSurvey, RepairableStripe};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::meta::{RepairStatus, ShardMove};
use torchfs_protocol::placement::PlacementPolicy;
use torchfs_protocol::{Error, ErrorKind, NodeId, Result, ShardId, StripeId};

/// Maximum number of repairable stripes that one survey returns.
pub const STRIPES_MAX: usize = 4096;

/// Maximum number of shards that a storage node receives at a time.
const MOVES_AT_A_TIME: usize = 16;

/// A shard that a node has neither stored nor given up after this time is assigned again. It is also the longest pause
/// between two attempts that fail.
const ASSIGNMENT_EXPIRY: Duration = Duration::from_secs(120);

/// Minimum time between two surveys.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);

/// A survey takes at most this part of the time, however many stripes it reads.
const SURVEY_SHARE: u32 = 20;

/// The old copy of a moved shard stays this long for its readers, unless its node needs the space.
const OLD_COPY_TIME: Duration = Duration::from_secs(60);

/// A node learns of at most so many old copies at a time. Its garbage collection finds the others.
const OLD_COPIES_MAX: usize = 32 * 1024;

/// The period over which the rate of repair is measured.
const RATE_PERIOD: Duration = Duration::from_secs(60);

/// The plan of one leader. Another leader makes a new one.
#[derive(Debug, Default)]
pub struct RepairPlanner {
    term: u64,
    /// Shards that no node has asked for yet, most urgent first.
    queues: BTreeMap<NodeId, VecDeque<ShardMove>>,
    assigned: BTreeMap<ShardId, Assignment>,
    /// The nodes that did not store a shard in time. They get it again only if no other node can take it.
    failed: BTreeMap<ShardId, Vec<NodeId>>,
    /// How often nodes have given up a shard.
    attempts: BTreeMap<ShardId, u32>,
    /// Stripes of which a node could not restore a shard.
    unrestored: BTreeSet<StripeId>,
    /// The running survey may have outdated records of these stripes.
    stored_since_survey: BTreeSet<StripeId>,
    next_survey: Option<Instant>,
    surveys: u32,
    /// The stripes of the last survey that have too few good shards.
    unreadable: BTreeSet<StripeId>,
    /// The damaged and missing shards of the last survey.
    bad: BTreeSet<ShardId>,
    status: RepairStatus,
    /// Whether the last survey has a shard that can be read and that a node can take.
    can_repair: bool,
    /// The unplaceable shards of the last survey that are good, and only wait to be drained.
    postponed_shards: u64,
    /// When shards were stored, and their size.
    stored: VecDeque<(Instant, u64)>,
    /// The shards that have left each node, and when.
    moved: BTreeMap<NodeId, VecDeque<(Instant, ShardId)>>,
    /// When each node was last told to delete some of them.
    last_deletions: BTreeMap<NodeId, Instant>,
}

/// A shard that a node is storing.
#[derive(Clone, Copy, Debug)]
struct Assignment {
    from: Option<NodeId>,
    node: NodeId,
    bytes: u64,
    expires: Instant,
    /// Whether enough other shards were good to restore it.
    is_readable: bool,
    is_given_up: bool,
}

impl RepairPlanner {
    /// Returns the plan of this term. It is empty if the plan belongs to another term.
    pub fn for_term(&mut self, term: u64) -> &mut Self {
        if self.term != term {
            *self = RepairPlanner { term, ..RepairPlanner::default() };
        }
        self
    }

    /// Returns the number of the next survey if it is due. It then counts as begun.
    pub(crate) fn begin_survey(&mut self, now: Instant, search: &MoveSearch) -> Option<u32> {
        let is_moving = self.stored.back().is_some_and(|(at, _)| now.duration_since(*at) < SURVEY_INTERVAL);
        let runs_dry = is_moving && self.queues.values().map(VecDeque::len).sum::<usize>() < STRIPES_MAX / 2;
        let is_early = search.is_seeking() || search.has_more() && runs_dry;
        if !is_early && self.next_survey.is_some_and(|next| next > now) {
            return None;
        }
        self.next_survey = Some(now + SURVEY_INTERVAL);
        self.stored_since_survey.clear();
        self.surveys = self.surveys.wrapping_add(1);
        Some(self.surveys)
    }

    /// Counts the shards of each node that are damaged or missing since the last survey.
    pub fn new_bad_shards(&mut self, survey: &RepairSurvey) -> BTreeMap<NodeId, u32> {
        let mut nodes = BTreeMap::new();
        let bad = survey.urgent.iter().flat_map(|repairable| {
            let stripe = &repairable.stripe;
            repairable.bad.iter().map(|&index| (stripe.shard(index.into()), stripe.nodes[usize::from(index)]))
        });
        let bad: BTreeMap<ShardId, Option<NodeId>> = bad.collect();
        for node in bad.iter().filter(|(shard, _)| !self.bad.contains(shard)).filter_map(|(_, node)| *node) {
            *nodes.entry(node).or_default() += 1;
        }
        self.bad = bad.into_keys().collect();
        nodes
    }

    /// Replaces the plan by one for the result of a survey that took `elapsed`.
    pub fn assign(
        &mut self,
        survey: RepairSurvey,
        targets: &mut RepairTargets,
        policy: &dyn PlacementPolicy,
        elapsed: Duration,
    ) {
        let now = Instant::now();
        self.next_survey = Some(now + SURVEY_INTERVAL.max(elapsed * SURVEY_SHARE));
        self.expire_assignments(&survey, targets, now);
        self.unreadable =
            survey.urgent.iter().filter(|found| !found.is_readable).map(|found| found.stripe.id).collect();
        if survey.unreadable_stripes == 0 {
            self.unrestored.clear();
        }
        self.queues.clear();
        self.moved.retain(|node, _| targets.is_up(*node) || survey.leaving.contains_key(node));
        self.last_deletions.retain(|node, _| self.moved.contains_key(node));
        for assignment in self.assigned.values() {
            targets.take_headroom(assignment.node, assignment.bytes);
        }

        let mut unassigned = 0;
        self.can_repair = false;
        self.postponed_shards = 0;
        for repairable in survey.urgent {
            let readable_shards = if repairable.is_readable { repairable.shards.len() as u64 } else { 0 };
            let unplaceable = self.assign_stripe(repairable, targets, policy);
            self.can_repair |= unplaceable < readable_shards;
            unassigned += unplaceable;
        }
        self.status = RepairStatus {
            waiting_shards: survey.shards,
            waiting_bytes: survey.bytes,
            homeless_shards: survey.unplaceable_shards + unassigned,
            unreadable_stripes: survey.unreadable_stripes,
            leaving_nodes: survey.leaving.into_iter().collect(),
            unbalanced_bytes: self.status.unbalanced_bytes,
            ..RepairStatus::default()
        };
    }

    /// Ends the assignments that took too long or whose node is not up, and remembers their nodes while the stripes need
    /// repair.
    fn expire_assignments(&mut self, survey: &RepairSurvey, targets: &RepairTargets, now: Instant) {
        self.assigned.retain(|_, assignment| targets.is_up(assignment.node));
        for (shard, assignment) in self.assigned.iter().filter(|(_, assignment)| assignment.expires <= now) {
            self.failed.entry(*shard).or_default().push(assignment.node);
        }
        self.assigned.retain(|_, assignment| assignment.expires > now);
        let stripes: BTreeSet<StripeId> = survey.urgent.iter().map(|repairable| repairable.stripe.id).collect();
        self.failed.retain(|shard, _| stripes.contains(&shard.stripe));
        self.attempts.retain(|shard, _| stripes.contains(&shard.stripe));
    }

    /// Assigns the shards of one stripe, each to a node of its own. Returns the number of shards that no node can take.
    fn assign_stripe(
        &mut self,
        repairable: RepairableStripe,
        targets: &mut RepairTargets,
        policy: &dyn PlacementPolicy,
    ) -> u64 {
        let RepairableStripe { stripe, shards, bad, is_readable } = repairable;
        if self.stored_since_survey.contains(&stripe.id) {
            return 0;
        }
        // A node that is storing another shard of the stripe counts as its holder.
        let holder = |index: usize| match self.assigned.get(&stripe.shard(index)) {
            Some(assignment) => Some(assignment.node),
            None => stripe.nodes[index].filter(|_| !shards.contains(&(index as u8))),
        };
        let mut holders: Vec<NodeId> = (0..stripe.nodes.len()).filter_map(holder).collect();
        let mut unplaceable = 0;
        for &index in &shards {
            let shard = stripe.shard(index.into());
            if self.assigned.contains_key(&shard) {
                continue;
            }
            let shard_bytes = stripe.shape.shard_len(index.into()) as u64;
            let own = stripe.nodes[usize::from(index)].filter(|node| bad.contains(&index) && !holders.contains(node));
            // A good shard of a node that is being drained can wait for space.
            let is_running = stripe.nodes[usize::from(index)].is_some_and(|from| !targets.topology.is_down(from));
            let can_wait = is_running && !bad.contains(&index) && !stripe.is_under_spread();
            let too_full = if can_wait { targets.without_headroom(shard_bytes) } else { BTreeSet::new() };
            let mut choose = |failed: &[NodeId]| {
                let own = own.filter(|node| !failed.contains(node));
                // A node first checks its own shard, because a report of damage may be wrong.
                if !is_readable || own.is_some_and(|node| targets.is_reliable(node, shard_bytes)) {
                    return own;
                }
                // The state refuses a second shard on a node, even if the first one is damaged.
                let is_excluded = |node, _| {
                    failed.contains(&node)
                        || too_full.contains(&node)
                        || stripe.nodes.contains(&Some(node)) && own != Some(node)
                };
                targets
                    .choose(policy, (&stripe, index.into()), &holders, is_excluded)
                    .or(own.filter(|node| targets.is_up(*node)))
            };
            let untried = choose(self.failed.get(&shard).map_or(&[], Vec::as_slice));
            let Some(node) = untried.or_else(|| self.failed.remove(&shard).and_then(|_| choose(&[]))) else {
                self.postponed_shards += u64::from(can_wait);
                unplaceable += 1;
                continue;
            };
            if can_wait && targets.would_crowd(&stripe, &holders, node) {
                targets.release(node, shard_bytes);
                self.postponed_shards += 1;
                unplaceable += 1;
                continue;
            }
            holders.push(node);
            self.queues.entry(node).or_default().push_back(ShardMove { stripe: stripe.clone(), index });
        }
        unplaceable
    }

    /// Adds the moves of a rebalancing. A stripe has one at a time, because each assumes that the other shards stay.
    pub fn add_balance(&mut self, plan: BalancePlan) {
        self.status.unbalanced_bytes = plan.bytes;
        for (node, next) in plan.moves {
            let is_busy =
                (0..next.stripe.nodes.len()).any(|index| self.assigned.contains_key(&next.stripe.shard(index)));
            if !is_busy && !self.stored_since_survey.contains(&next.stripe.id) {
                self.queues.entry(node).or_default().push_back(next);
            }
        }
    }

    /// Whether the plan restores or drains a shard. A drain that waits for space does not.
    pub(crate) fn can_repair(&self) -> bool {
        self.can_repair
    }

    /// Whether a shard has no place, and does not merely wait to be drained.
    pub(crate) fn lacks_places(&self) -> bool {
        self.status.homeless_shards > self.postponed_shards
    }

    /// Whether no node is storing an assigned shard.
    pub fn is_idle(&self) -> bool {
        self.assigned.is_empty()
    }

    /// Notes that a node asks for more shards. It has then given up those that it has not stored: their sources failed,
    /// the state refused them, or the node never got them. The next survey assigns them again. After each further
    /// failure, the pause doubles.
    pub fn note_idle(&mut self, node: NodeId) {
        let now = Instant::now();
        let is_open = |assignment: &Assignment| assignment.node == node && !assignment.is_given_up;
        for (shard, assignment) in self.assigned.iter_mut().filter(|(_, assignment)| is_open(assignment)) {
            let attempts = self.attempts.entry(*shard).or_default();
            let pause = SURVEY_INTERVAL.saturating_mul(2u32.saturating_pow(*attempts) - 1).min(ASSIGNMENT_EXPIRY);
            *attempts = attempts.saturating_add(1);
            (assignment.expires, assignment.is_given_up) = (now + pause, true);
            if !assignment.is_readable {
                self.unrestored.insert(shard.stripe);
            }
        }
    }

    /// The stripes with too few good shards that a node has failed to restore block by block.
    pub fn unrestored_stripes(&self) -> BTreeSet<StripeId> {
        self.unrestored.clone()
    }

    /// Returns the next shards for a node. They are assigned to it from now on.
    pub fn take(&mut self, node: NodeId) -> Vec<ShardMove> {
        let Some(queue) = self.queues.get_mut(&node) else { return Vec::new() };
        let moves: Vec<ShardMove> = queue.drain(..queue.len().min(MOVES_AT_A_TIME)).collect();
        let expires = Instant::now() + ASSIGNMENT_EXPIRY;
        for next in &moves {
            let bytes = next.stripe.shape.shard_len(next.index.into()) as u64;
            let (from, is_readable) = (next.from(), !self.unreadable.contains(&next.stripe.id));
            self.assigned
                .insert(next.shard(), Assignment { from, node, bytes, expires, is_readable, is_given_up: false });
        }
        moves
    }

    /// Fails unless the shard was assigned to the node. Otherwise, one node with bad intentions could take all shards of
    /// a stripe. Fails with `Conflict`, also if another leader has assigned the shard. It is then assigned again.
    pub fn check_assigned(&self, shard: ShardId, node: NodeId) -> Result<()> {
        if self.assigned.get(&shard).is_some_and(|assignment| assignment.node == node) {
            return Ok(());
        }
        let message = format!("shard {shard} is not assigned to storage node {node}");
        Err(Error::new(ErrorKind::Conflict, message))
    }

    /// Records that a node has stored a shard, or that no file needs it any more.
    pub fn note_stored(&mut self, shard: ShardId) {
        let Some(assignment) = self.assigned.remove(&shard) else { return };
        self.stored.push_back((Instant::now(), assignment.bytes));
        let moved =
            assignment.from.filter(|from| *from != assignment.node).map(|from| self.moved.entry(from).or_default());
        moved
            .filter(|moved| moved.len() < OLD_COPIES_MAX)
            .into_iter()
            .for_each(|moved| moved.push_back((Instant::now(), shard)));
        self.stored_since_survey.insert(shard.stripe);
        self.status.waiting_shards = self.status.waiting_shards.saturating_sub(1);
        self.status.waiting_bytes = self.status.waiting_bytes.saturating_sub(assignment.bytes);
        let leaving = self.status.leaving_nodes.iter_mut().filter(|(node, _)| Some(*node) == assignment.from);
        leaving.for_each(|(_, shards)| *shards = shards.saturating_sub(1));
        if self.assigned.is_empty() && self.queues.values().all(VecDeque::is_empty) {
            // More stripes may wait than one survey returns.
            self.next_survey = None;
        }
    }

    /// The stripes for which no node has asked yet.
    pub(crate) fn queued_stripes(&self) -> Vec<StripeId> {
        self.queues.values().flatten().map(|next| next.stripe.id).collect()
    }

    /// The old copies that a node may delete now.
    pub(crate) fn take_moved(&mut self, node: NodeId, needs_space: bool) -> Vec<ShardId> {
        let Some(moved) = self.moved.get_mut(&node) else { return Vec::new() };
        let count = moved.partition_point(|(at, _)| needs_space || at.elapsed() >= OLD_COPY_TIME);
        if count > 0 {
            self.last_deletions.insert(node, Instant::now());
        }
        moved.drain(..count).map(|(_, shard)| shard).collect()
    }

    /// Whether a node has old copies, if it takes `deletion_time` to delete them and to report that.
    pub(crate) fn has_old_copies(&self, node: NodeId, deletion_time: Duration) -> bool {
        self.moved.get(&node).is_some_and(|moved| !moved.is_empty())
            || self.last_deletions.get(&node).is_some_and(|at| at.elapsed() < deletion_time)
    }

    /// The progress of repair.
    pub fn status(&mut self) -> RepairStatus {
        let now = Instant::now();
        while self.stored.front().is_some_and(|(at, _)| now.duration_since(*at) > RATE_PERIOD) {
            self.stored.pop_front();
        }
        let bytes: u64 = self.stored.iter().map(|(_, bytes)| bytes).sum();
        let period = self.stored.front().map_or(RATE_PERIOD, |(at, _)| now.duration_since(*at));
        let bytes_per_second = (bytes as f64 / period.as_secs_f64().max(1.0)) as u64;
        RepairStatus { bytes_per_second, ..self.status.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Topology;
    use crate::topology::tests::{candidates, records};
    use torchfs_protocol::layout::{Profile, Stripe, StripeShape};
    use torchfs_protocol::meta::NodeState;
    use torchfs_protocol::placement::LeastLoaded;

    fn targets(count: usize) -> RepairTargets {
        targets_in(&"abcdefghi"[..count])
    }

    fn targets_in(layout: &str) -> RepairTargets {
        let nodes = records(layout);
        RepairTargets::new(Topology::new(&nodes), candidates(&nodes), candidates(&nodes), 0)
    }

    /// A stripe on nodes 1 to 6, of which these shards are missing.
    fn survey(missing: &[u8]) -> RepairSurvey {
        let shape = StripeShape::for_content(Profile::DEFAULT, 1 << 20);
        let node = |index: u8| (!missing.contains(&index)).then_some(NodeId(u32::from(index) + 1));
        let stripe = Stripe { id: StripeId(9), shape, nodes: (0..6).map(node).collect(), hashes: Vec::new() };
        let urgent = vec![RepairableStripe { stripe, shards: missing.to_vec(), bad: Vec::new(), is_readable: true }];
        RepairSurvey { urgent, ..RepairSurvey::default() }
    }

    /// A node that could collect k shards could make the stripe unreadable.
    #[test]
    fn no_node_gets_two_shards_of_a_stripe_in_several_plans() {
        let mut planner = RepairPlanner::default();
        let mut taken = BTreeSet::new();
        for missing in [&[4][..], &[3, 4, 5], &[3, 4, 5]] {
            planner.assign(survey(missing), &mut targets(9), &LeastLoaded, Duration::ZERO);
            for node in (1..=9).map(NodeId) {
                let moves = planner.take(node);
                assert!(moves.len() <= 1 && (moves.is_empty() || taken.insert(node)), "{node} gets {moves:?}");
                for next in &moves {
                    planner.check_assigned(next.shard(), node).expect("is assigned");
                    assert!(planner.check_assigned(next.shard(), NodeId(node.0 + 1)).is_err());
                }
            }
        }
        assert!(taken.len() == 3 && taken.iter().all(|node| node.0 > 3), "{taken:?}");
    }

    #[test]
    fn without_a_spare_node_a_shard_is_unplaceable() {
        let mut planner = RepairPlanner::default();
        planner.assign(survey(&[]), &mut targets(6), &LeastLoaded, Duration::ZERO);
        assert_eq!(planner.status().homeless_shards, 0);
        planner.assign(survey(&[2, 3]), &mut targets(5), &LeastLoaded, Duration::ZERO);
        // Nodes 3 and 4 have no shard of the stripe any more.
        assert_eq!(planner.status().homeless_shards, 0);
        let mut one = targets(9);
        one.reliable.retain(|candidate| [1, 2, 3, 5, 6].contains(&candidate.node.0));
        one.all.clone_from(&one.reliable);
        planner.assign(survey(&[2, 3]), &mut one, &LeastLoaded, Duration::ZERO);
        assert_eq!(planner.status().homeless_shards, 1);
    }

    /// A stripe on nodes 1 to 6, whose shard 3 on node 4 is damaged, and of which these shards need repair.
    fn damaged(shards: &[u8]) -> RepairSurvey {
        let mut survey = survey(&[]);
        (survey.urgent[0].shards, survey.urgent[0].bad) = (shards.to_vec(), vec![3]);
        survey
    }

    /// Plans, and returns the nodes with the indices of the shards that they get.
    fn plan(planner: &mut RepairPlanner, survey: RepairSurvey, mut targets: RepairTargets) -> Vec<(u32, u8)> {
        planner.assign(survey, &mut targets, &LeastLoaded, Duration::ZERO);
        (1..=9).flat_map(|node| planner.take(NodeId(node)).into_iter().map(move |next| (node, next.index))).collect()
    }

    /// Regression: node 4 got the shard of the lost node, which the state refused in every plan.
    #[test]
    fn a_damaged_shard_is_restored_while_another_one_has_no_home() {
        let mut targets = targets(6);
        targets.reliable.retain(|candidate| candidate.node != NodeId(2));
        targets.all.clone_from(&targets.reliable);
        assert_eq!(plan(&mut RepairPlanner::default(), damaged(&[1, 3]), targets), [(4, 3)]);
    }

    #[test]
    fn a_drain_waits_for_space_instead_of_crowding_a_machine_and_a_repair_does_not() {
        for (state, is_full, expected) in [
            (NodeState::Draining, false, vec![(8, 5)]),
            (NodeState::Draining, true, vec![]),
            (NodeState::Down, true, vec![(7, 5)]),
        ] {
            let mut nodes = records("aabbccac");
            nodes[5].state = state;
            let mut free = candidates(&nodes);
            free.retain(|one| one.node == NodeId(7) || one.node == NodeId(8) && !is_full);
            let targets = RepairTargets::new(Topology::new(&nodes), free.clone(), free, 0);
            let mut leaving = survey(&[]);
            leaving.urgent[0].shards = vec![5];
            assert_eq!(plan(&mut RepairPlanner::default(), leaving, targets), expected, "{state:?}");
        }
    }

    #[test]
    fn a_damaged_shard_leaves_a_full_node() {
        let mut targets = targets(7);
        targets.reliable[3].used_bytes = 1 << 30;
        targets.all.clone_from(&targets.reliable);
        assert_eq!(plan(&mut RepairPlanner::default(), damaged(&[3]), targets), [(7, 3)]);
    }

    /// Regression: a node whose disk took no writes got the same shard for ever.
    #[tokio::test(start_paused = true)]
    async fn after_a_failure_each_other_node_gets_its_turn() {
        let mut planner = RepairPlanner::default();
        for node in [4, 7, 4] {
            assert_eq!(plan(&mut planner, damaged(&[3]), targets(7)), [(node, 3)]);
            tokio::time::advance(ASSIGNMENT_EXPIRY).await;
        }
    }

    #[test]
    fn a_restored_shard_goes_to_the_rack_with_the_fewest_others_unless_a_machine_has_one() {
        for (layout, spare) in [("ab cdefgh i", 9), ("ab cd eef", 7), ("abcd eeeef", 9)] {
            assert_eq!(plan(&mut RepairPlanner::default(), survey(&[5]), targets_in(layout)), [(spare, 5)], "{layout}");
        }
    }

    /// Regression: `torchfs node rm` changed a stripe after its shard was assigned. The state refused the move, and the
    /// shard waited for two minutes.
    #[tokio::test(start_paused = true)]
    async fn a_shard_that_its_node_has_given_up_is_assigned_again_after_growing_pauses() {
        let mut planner = RepairPlanner::default();
        let mut seconds = Vec::new();
        for second in (0..300).step_by(5) {
            for (node, _) in plan(&mut planner, survey(&[5]), targets(6)) {
                seconds.push(second);
                // An idle node asks every two seconds.
                (0..2).for_each(|_| planner.note_idle(NodeId(node)));
            }
            tokio::time::advance(SURVEY_INTERVAL).await;
        }
        assert_eq!(seconds, [0, 5, 10, 25, 60, 135, 255]);
        assert!(planner.unrestored_stripes().is_empty(), "the stripe can be read");
    }

    #[test]
    fn the_shards_of_a_node_that_fails_during_repair_are_assigned_again_at_once() {
        let mut planner = RepairPlanner::default();
        let without = |lost: u32| {
            let mut targets = targets(7);
            targets.reliable.retain(|candidate| candidate.node != NodeId(lost));
            targets.all.clone_from(&targets.reliable);
            targets
        };
        assert_eq!(plan(&mut planner, survey(&[5]), without(7)), [(6, 5)]);
        assert_eq!(plan(&mut planner, survey(&[5]), targets(7)), [], "node 6 is still working");
        assert_eq!(plan(&mut planner, survey(&[5]), without(6)), [(7, 5)]);
    }
}
