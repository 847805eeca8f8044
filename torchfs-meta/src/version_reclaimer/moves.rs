//! Admits the moves of recoding, compaction and draining. Unlike a write, a move displaces nothing but garbage: it stops
//! before it costs a write, an earlier version, redundancy or the latest backup.

use super::full_nodes::tight_nodes;
use super::{DELETION_TIME, FULLNESS_MAX_PERCENT, is_within};
use crate::limited_placement::LimitedPlacement;
use crate::service::{MetadataServer, SHARD_OVERHEAD_BYTES};
use crate::state::{self, BackupHold};
use crate::topology::Topology;
use tokio::time::Instant;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::maintenance::{FOR_COMPACTION, reserve_bytes};
use torchfs_protocol::meta::tolerance::{DomainFailures, FailureCounts};
use torchfs_protocol::meta::{Allocate, Allocation, NodeRecord, NodeState};
use torchfs_protocol::placement::Candidate;
use torchfs_protocol::shard::space_is_being_freed;
use torchfs_protocol::{Error, ErrorKind, NodeId, Result, StripeId};

/// Only a move that frees space fills a node beyond this. It leaves a margin below [`FULLNESS_MAX_PERCENT`].
const MOVE_FULLNESS_MAX_PERCENT: u64 = 85;

const BACKUP_ADVICE: &str =
    "the latest backup still needs the old copies of moved files: make a new one with `torchfs meta backup`";

const SPACE_ADVICE: &str = "free space, add a storage node, or level uneven nodes with `torchfs rebalance`";

/// The nodes that the stripes of a move need.
struct MoveDemand<'a> {
    topology: &'a Topology,
    request: &'a Allocate,
    nodes: usize,
    tolerance: FailureCounts,
}

impl MoveDemand<'_> {
    fn is_met_by(&self, nodes: &[NodeId]) -> bool {
        nodes.len() >= self.nodes && !self.topology.target_on(self.request.profile, nodes).is_below(self.tolerance)
    }

    /// The nodes that a shard would fill beyond a percentage. `None` if the others do not suffice.
    fn too_full(&self, nodes: &[Candidate], percent: u64, used: impl Fn(&Candidate) -> u64) -> Option<Vec<NodeId>> {
        let bytes = u128::from(self.request.shard_bytes + SHARD_OVERHEAD_BYTES);
        let fits = |node: &&Candidate| {
            (u128::from(used(node)) + bytes) * 100 <= u128::from(node.capacity_bytes) * u128::from(percent)
        };
        let with_room: Vec<NodeId> = nodes.iter().filter(fits).map(|node| node.node).collect();
        self.is_met_by(&with_room).then(|| nodes.iter().filter(|node| !fits(node)).map(|node| node.node).collect())
    }
}

impl MetadataServer {
    /// Allocates stripes for a recode or a compaction.
    /// The error is busy while garbage is in the way. `NoSpace` and `Conflict` say how to continue.
    pub(crate) async fn allocate_for_move(
        &self,
        term: u64,
        (records, topology): (&[NodeRecord], &Topology),
        request: &Allocate,
        ids: Vec<StripeId>,
    ) -> Result<Vec<Allocation>> {
        let up = topology.nodes_in(NodeState::Up);
        // The old stripes may be spread over machines that are down now. The state machine compares only nodes.
        let tolerance = topology.target_on(request.profile, &[up.clone(), topology.nodes_in(NodeState::Down)].concat());
        let demand = MoveDemand { topology, request, nodes: up.len().min(request.profile.shards()), tolerance };
        if !demand.is_met_by(&up) {
            let message = "moved files would survive fewer machine failures while storage nodes are down: start them or \
                           remove them, and run the command again";
            return Err(Error::new(ErrorKind::Conflict, message));
        }

        // Small files are plain copies, which survive a machine where a wide stripe does not.
        let copies = topology.reachable(Profile { data: 1, ..request.profile }, DomainFailures::MAX, &up).counts();
        if tolerance.machines == 0 && copies.machines > 0 {
            let message = format!(
                "with the code {}, moved files would survive no machine failure: add machines, or set the code or the \
                 tolerance that `torchfs status` names, and use `compact --recode`",
                request.profile
            );
            return Err(Error::new(ErrorKind::Conflict, message));
        }

        let policy = LimitedPlacement::new(&*self.policy, topology, request.profile);
        let allocate_upto = |percent| {
            let mut tracker = self.node_tracker.lock();
            let nodes = tracker.for_term(term).with_reserve(records);
            let mut avoid = demand.too_full(&nodes, percent, |node| node.used_bytes)?;
            avoid.extend(&request.avoid);
            Some(tracker.allocate(&policy, records, &Allocate { avoid, ..request.clone() }, ids.clone()))
        };
        if let Some(allocated) = allocate_upto(MOVE_FULLNESS_MAX_PERCENT) {
            return allocated;
        }

        self.reclaim.lock().last_tight_move = Some(Instant::now());
        let has_pins = self.has_pinned_stripes()?;
        // What a backup pins is not freed, so it may take only a part of the reserve.
        let reserve: u64 = records.iter().map(|node| reserve_bytes(node.capacity_bytes)).sum();
        let kept_bytes = BackupHold::read(&*self.state.view()?)?.map_or(0, |hold| hold.kept_bytes);
        let uses_reserve = request.avoid.contains(&FOR_COMPACTION) && (!has_pins || kept_bytes < reserve / 2);
        if uses_reserve && let Some(allocated) = allocate_upto(100) {
            return allocated;
        }

        let percent = if request.avoid.contains(&FOR_COMPACTION) { 100 } else { MOVE_FULLNESS_MAX_PERCENT };
        let nodes = self.node_tracker.lock().for_term(term).with_reserve(records);
        let in_use = self.with_census(|_, cluster| Ok(cluster.census.tally.nodes)).await?;
        let without_garbage = |node: &Candidate| in_use.get(&node.node).map_or(0, |shards| shards.all.bytes);
        let could_fit = demand.too_full(&nodes, percent, without_garbage).is_some();
        // Allocations count twice until the next report of their node. While jobs write, there always are some.
        let loads = self.node_tracker.lock().for_term(term).loads();
        let reported = |node: &Candidate| loads.get(&node.node).map_or(node.used_bytes, |load| load.used_bytes);
        let is_unsettled = nodes.iter().any(|node| reported(node) != node.used_bytes);
        let allowed = if uses_reserve { 100 } else { MOVE_FULLNESS_MAX_PERCENT };
        let may_settle = is_unsettled && (!has_pins || demand.too_full(&nodes, allowed, reported).is_some());
        if could_fit && (may_settle || self.may_space_return(term, &nodes)?) {
            return Err(space_is_being_freed());
        }
        let advice = if has_pins && could_fit { BACKUP_ADVICE } else { SPACE_ADVICE };
        let message = format!(
            "no space to move more files without displacing writes or redundancy; {advice}, and run the command again"
        );
        Err(Error::new(ErrorKind::NoSpace, message))
    }

    /// Whether nodes are deleting garbage.
    fn may_space_return(&self, term: u64, nodes: &[Candidate]) -> Result<bool> {
        let view = self.state.view()?;
        let may_delete = !self.is_deletion_suspended()?;
        for Candidate { node, .. } in nodes {
            for times in self.deletable_garbage(term, *node)? {
                if may_delete && !state::garbage_within(&*view, *node, times, 1)?.is_empty() {
                    return Ok(true);
                }
            }
        }
        Ok(is_within(self.reclaim.lock().last_deletion, DELETION_TIME))
    }

    fn has_pinned_stripes(&self) -> Result<bool> {
        let view = self.state.view()?;
        for node in state::nodes(&*view)? {
            if state::does_backup_need(&*view, node.id, self.proposer.cluster_time(), |_| false)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Fails for a write that has found no space, if a new backup would free some.
    pub(crate) fn blame_backup(&self) -> Result<()> {
        if self.has_pinned_stripes()? {
            return Err(Error::new(ErrorKind::NoSpace, format!("the storage nodes are full; {BACKUP_ADVICE}")));
        }
        Ok(())
    }

    /// Refuses to let a node leave without which the latest backup would lose files that still exist.
    pub(crate) async fn require_backup_without(&self, node: NodeId) -> Result<()> {
        let now = self.proposer.cluster_time();
        let is_needed = self.read(move |view| {
            let nodes = state::nodes(view)?;
            let staying: Vec<NodeId> = nodes.iter().filter(|other| stays(other, node)).map(|other| other.id).collect();
            state::does_backup_need(view, node, now, |other| staying.contains(&other))
        });
        if is_needed.await? {
            return Err(Error::new(
                ErrorKind::Conflict,
                format!("storage node {node} cannot leave yet; {BACKUP_ADVICE}"),
            ));
        }
        Ok(())
    }

    /// Refuses to begin a drain that would cost the backup files, or fill the other nodes until versions are dropped.
    pub(crate) async fn admit_drain(&self, term: u64, node: NodeId) -> Result<()> {
        if state::node_record(&*self.state.view()?, node)?.is_none_or(|record| record.state != NodeState::Up) {
            return Ok(());
        }
        self.require_backup_without(node).await?;

        let cluster = self.with_census(|_, cluster| Ok(cluster)).await?;
        let loads = self.node_tracker.lock().for_term(term).loads();
        // A load includes the headers of shards, but also garbage and old copies.
        let used = |id| {
            let shards = cluster.shards_on(id);
            let most = shards.bytes + shards.count * u64::from(SHARD_OVERHEAD_BYTES);
            u128::from(loads.get(&id).map_or(0, |load| load.used_bytes).clamp(shards.bytes, most))
        };
        let running = cluster.nodes.iter().filter(|other| other.state != NodeState::Down);
        let needed: u128 = running.clone().map(|other| used(other.id)).sum();
        let capacity: u128 =
            running.filter(|other| stays(other, node)).map(|other| u128::from(other.capacity_bytes)).sum();
        // Without other nodes, the drain waits for some.
        if used(node) > 0 && capacity > 0 && needed * 100 > capacity * FULLNESS_MAX_PERCENT {
            let message = format!(
                "without storage node {node}, the others would be {} % full, and deleted files expire early above \
                 {FULLNESS_MAX_PERCENT} %: add a storage node or free space first",
                (needed * 100).div_ceil(capacity)
            );
            return Err(Error::new(ErrorKind::NoSpace, message));
        }

        let mut nodes = self.lasting_nodes(term, &cluster.nodes)?;
        let (_, excess_before) = tight_nodes(&cluster, &nodes);
        nodes.retain(|other| other.node != node);
        let (tight, excess) = tight_nodes(&cluster, &nodes);
        if excess > excess_before && state::retained_bytes(&*self.state.view()?)? > 0 {
            let tight: Vec<String> = tight.iter().map(NodeId::to_string).collect();
            let message = format!(
                "without storage node {node}, files would need nodes that are more than {FULLNESS_MAX_PERCENT} % full \
                 ({}), and deleted files would expire early: {SPACE_ADVICE} first",
                tight.join(", ")
            );
            return Err(Error::new(ErrorKind::NoSpace, message));
        }
        Ok(())
    }
}

fn stays(node: &NodeRecord, leaving: NodeId) -> bool {
    node.id != leaving && node.state == NodeState::Up
}
