//! Frees single storage nodes that stripes need for their redundancy, also while the cluster as a whole has space.
//!
//! Only data with shards on these nodes is reclaimed. That happens early above the limit of fullness, and without a grace
//! period once `status` reports that files lack redundancy.

use super::{FULLNESS_MAX_PERCENT, STEP_BYTES_MIN, STEP_PAUSE_MAX, is_within};
use crate::reclaim_progress::SpaceNeed;
use crate::service::{CountedCluster, MetadataServer};
use crate::state;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::maintenance::{SpaceShortage, is_node_full};
use torchfs_protocol::meta::{DROPPED_AGE, MetaOp, StripeCondition};
use torchfs_protocol::placement::Candidate;
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::{NodeId, Result};
use tracing::info;

fn limit_bytes(node: &Candidate) -> u64 {
    (u128::from(node.capacity_bytes) * FULLNESS_MAX_PERCENT / 100) as u64
}

/// The nodes above their limit, if stripes need them, and the bytes of files and versions that exceed it.
pub(super) fn tight_nodes(cluster: &CountedCluster, nodes: &[Candidate]) -> (BTreeSet<NodeId>, u64) {
    let tight = needed(cluster, nodes, |node| node.used_bytes > limit_bytes(node));
    let excess = |node: &Candidate| cluster.shards_on(node.node).bytes.saturating_sub(limit_bytes(node));
    let excess_bytes = nodes.iter().filter(|node| tight.contains(&node.node)).map(excess).sum();
    (tight, excess_bytes)
}

/// The nodes that are short of space, if new stripes would be degraded or crowded without them.
fn needed(cluster: &CountedCluster, nodes: &[Candidate], is_short: impl Fn(&Candidate) -> bool) -> BTreeSet<NodeId> {
    let writable = || nodes.iter().filter(|node| node.capacity_bytes > 0);
    let short: BTreeSet<NodeId> = writable().filter(|node| is_short(node)).map(|node| node.node).collect();
    let all: Vec<NodeId> = writable().map(|node| node.node).collect();
    let others: Vec<NodeId> = all.iter().copied().filter(|node| !short.contains(node)).collect();
    let topology = &cluster.machines.topology;
    let loses = |profile: Profile| {
        others.len() < all.len().min(profile.shards())
            || topology
                .target_on(profile, &others)
                .is_below(topology.target_on(profile, &all).at_most(topology.assured(profile)))
    };
    let is_needed = !short.is_empty() && cluster.census.tally.profiles().into_iter().any(loses);
    if is_needed { short } else { BTreeSet::new() }
}

impl MetadataServer {
    /// Takes one step. `has_unplaceable` tells whether repair has found no place for a shard.
    pub(crate) async fn free_full_nodes(
        &self,
        term: u64,
        cluster: &CountedCluster,
        has_unplaceable: bool,
    ) -> Result<(), MetaFault> {
        let with_reserve = self.node_tracker.lock().for_term(term).with_reserve(&cluster.nodes);
        let (tight, excess) = tight_nodes(cluster, &self.lasting_nodes(term, &cluster.nodes)?);
        let mut full = needed(cluster, &with_reserve, |node| is_node_full(node.capacity_bytes, node.used_bytes));
        if !full.is_empty() && !self.do_files_lack_places(cluster, has_unplaceable).await? {
            full.clear();
        }
        let needs = tight.iter().map(|node| (*node, SpaceNeed::Soon));
        let needs: BTreeMap<_, _> = needs.chain(full.iter().map(|node| (*node, SpaceNeed::Now))).collect();
        let (before, is_resting) = {
            let mut progress = self.reclaim.lock();
            (std::mem::replace(&mut progress.nodes, needs), is_within(progress.last_empty_node_step, STEP_PAUSE_MAX))
        };
        // The garbage of a node goes first, and may suffice.
        full.retain(|node| before.get(node) == Some(&SpaceNeed::Now));
        let is_due =
            !full.is_empty() || excess > 0 && !is_resting && !self.are_moves_tight() && self.excess_bytes(term)? == 0;
        if !is_due || self.are_writes_refused() || self.is_deletion_suspended()? {
            return Ok(());
        }
        let now = self.proposer.cluster_time();
        let (times, bytes, nodes, unrestorable) = match full.is_empty() {
            true => (vec![self.grace_start()], excess, tight, Vec::new()),
            false => {
                let unrestorable = self.closed_orphans(now.minus(DROPPED_AGE / 2)..now).await?;
                (vec![self.grace_start(), now], excess.max(STEP_BYTES_MIN), full, unrestorable)
            }
        };
        let offered = unrestorable.clone();
        let inodes = self.read(move |view| state::deleted_on(view, &nodes, offered, &times, bytes)).await?;
        if inodes.is_empty() {
            self.reclaim.lock().last_empty_node_step = Some(Instant::now());
            return Ok(());
        }
        info!("storage nodes that files need are full: {} deleted or replaced files are reclaimed", inodes.len());
        if inodes.first().is_some_and(|ino| !unrestorable.contains(ino)) {
            self.note_early_expiry(SpaceShortage::Nodes).await?;
        }
        self.proposer.propose_own(MetaOp::DropVersions(inodes)).await.map(drop)
    }

    /// What each node can take until it reaches its limit. Empty if no version could be reclaimed.
    pub(crate) fn headroom_bytes(&self, term: u64, cluster: &CountedCluster) -> Result<BTreeMap<NodeId, u64>> {
        if state::retained_bytes(&*self.state.view()?)? == 0 {
            return Ok(BTreeMap::new());
        }

        let nodes = self.node_tracker.lock().for_term(term).with_reserve(&cluster.nodes);
        // The census already has the shards that a node has stored since its last report.
        let used = |node: &Candidate| node.used_bytes.max(cluster.shards_on(node.node).bytes);
        Ok(nodes.iter().map(|node| (node.node, limit_bytes(node).saturating_sub(used(node)))).collect())
    }

    /// Whether a file has a crowded stripe, or a degraded one while repair finds no place.
    async fn do_files_lack_places(&self, cluster: &CountedCluster, has_unplaceable: bool) -> Result<bool> {
        let lacks = |cluster: &CountedCluster| {
            cluster.census.tally.classes.keys().any(|class| match class.condition {
                StripeCondition::Whole => class.is_crowded(&cluster.machines.topology),
                condition => condition == StripeCondition::Degraded && has_unplaceable,
            })
        };
        Ok(lacks(cluster) && lacks(&self.survey().await?.files))
    }
}
