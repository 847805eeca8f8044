//! [`RepairTargets`]: chooses the nodes for the shards of one plan, so that stripes are spread and all disks take part.

use crate::shard_limits::Excess;
use crate::tolerance::StripeLimits;
use crate::topology::Topology;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use torchfs_protocol::NodeId;
use torchfs_protocol::layout::{Profile, Stripe};
use torchfs_protocol::meta::tolerance::FailureCounts;
use torchfs_protocol::meta::{NodeState, ShardMove};
use torchfs_protocol::placement::{Candidate, PlacementPolicy, Placing, stable_hash};

/// The policy chooses among at most so many nodes.
const OFFERED_MAX: usize = 8;

/// The nodes that can take shards, with the space that a plan has assigned.
#[derive(Debug)]
pub struct RepairTargets {
    pub(crate) topology: Topology,
    pub(crate) reliable: Vec<Candidate>,
    pub(crate) all: Vec<Candidate>,
    /// What each node can take before earlier versions are reclaimed. A node without an entry has no such limit.
    pub(crate) headroom_bytes: BTreeMap<NodeId, u64>,
    /// Varies the choices, so that a shard does not wait for the same slow node in each plan.
    round: u32,
    assigned_bytes: BTreeMap<NodeId, u64>,
    limits: StripeLimits,
    tolerances: HashMap<Profile, FailureCounts>,
    assured: HashMap<Profile, FailureCounts>,
}

impl RepairTargets {
    pub(crate) fn new(topology: Topology, reliable: Vec<Candidate>, all: Vec<Candidate>, round: u32) -> Self {
        RepairTargets {
            topology,
            reliable,
            all,
            headroom_bytes: BTreeMap::new(),
            round,
            assigned_bytes: BTreeMap::new(),
            limits: StripeLimits::default(),
            tolerances: HashMap::new(),
            assured: HashMap::new(),
        }
    }

    /// Whether a node has few bad shards, and space for another shard.
    pub(crate) fn is_reliable(&self, node: NodeId, shard_bytes: u64) -> bool {
        self.reliable.iter().any(|candidate| candidate.node == node && candidate.free_bytes() >= shard_bytes)
    }

    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.all.iter().any(|candidate| candidate.node == node)
    }

    /// The nodes on which a shard would displace earlier versions. Only a stripe that is at risk may use them.
    pub(crate) fn without_headroom(&self, shard_bytes: u64) -> BTreeSet<NodeId> {
        let added = |node| self.assigned_bytes.get(node).unwrap_or(&0) + shard_bytes;
        self.headroom_bytes.iter().filter(|(node, bytes)| **bytes < added(*node)).map(|(node, _)| *node).collect()
    }

    /// Counts a shard of an earlier plan that the node is still storing.
    pub(crate) fn take_headroom(&mut self, node: NodeId, shard_bytes: u64) {
        self.headroom_bytes.entry(node).and_modify(|bytes| *bytes = bytes.saturating_sub(shard_bytes));
    }

    /// Whether a whole stripe is at risk, and does not merely await a rebalancing.
    fn is_crowded(&mut self, stripe: &Stripe) -> bool {
        let profile = stripe.shape.profile;
        let assured = *self.assured.entry(profile).or_insert_with(|| self.topology.assured(profile));
        let holders: Vec<NodeId> = stripe.nodes.iter().flatten().copied().collect();
        self.topology.tolerance(&holders, profile.parity.into()).counts().is_below(assured)
    }

    /// Whether a shard on `to`, beside those on `holders`, lets a stripe survive fewer machine or rack failures than it
    /// does now, and than the tolerance of the cluster. Nodes that are down count, because they may only reboot.
    pub(crate) fn would_crowd(&mut self, stripe: &Stripe, holders: &[NodeId], to: NodeId) -> bool {
        let profile = stripe.shape.profile;
        let target = *self.tolerances.entry(profile).or_insert_with(|| {
            let nodes = [NodeState::Up, NodeState::Down].map(|state| self.topology.nodes_in(state));
            self.topology.target_on(profile, &nodes.concat())
        });
        let spare = profile.parity.into();
        let before = self.topology.tolerance(&stripe.nodes.iter().flatten().copied().collect::<Vec<_>>(), spare);
        // Shards that have no new node yet count as well spread.
        let unplaced = (holders.len() + 1..stripe.shape.stored_shards().count()).map(|at| NodeId(u32::MAX - at as u32));
        let after =
            self.topology.tolerance(&holders.iter().copied().chain([to]).chain(unplaced).collect::<Vec<_>>(), spare);
        after.counts().is_below(before.counts().at_most(target))
    }

    /// Chooses a node for a shard that exceeds the limits least, beside the holders of the others. The policy picks
    /// from the half of those with the least work, so an empty disk does not get everything.
    pub(crate) fn choose(
        &mut self,
        policy: &dyn PlacementPolicy,
        (stripe, index): (&Stripe, usize),
        holders: &[NodeId],
        is_excluded: impl Fn(NodeId, Excess) -> bool,
    ) -> Option<NodeId> {
        let (shard_bytes, key) = (stripe.shape.shard_len(index) as u64, stable_hash(stripe.id.0, NodeId(self.round)));
        let excess = self.topology.excess(self.limits.of(&self.topology, &stripe.shape), holders);
        let choose = |candidates: &[Candidate]| {
            let free = candidates.iter().filter(|one| one.free_bytes() >= shard_bytes && !holders.contains(&one.node));
            let mut free: Vec<_> = free.map(|one| (excess(one.node), one)).collect();
            free.retain(|(excess, one)| !is_excluded(one.node, *excess));
            let best = free.iter().map(|(excess, _)| *excess).min()?;
            free.retain(|(excess, _)| *excess == best);
            free.sort_by_cached_key(|(_, one)| (self.assigned_bytes.get(&one.node), stable_hash(!key, one.node)));
            let offered = free.iter().take((free.len() / 2 + 1).min(OFFERED_MAX)).map(|(_, one)| (*one).clone());
            policy.place(&offered.collect::<Vec<_>>(), &Placing { shards: 1, shard_bytes, key }).first().copied()
        };
        let node = choose(&self.reliable).or_else(|| choose(&self.all))?;
        for candidate in self.reliable.iter_mut().chain(&mut self.all).filter(|candidate| candidate.node == node) {
            candidate.used_bytes += shard_bytes;
        }
        *self.assigned_bytes.entry(node).or_default() += shard_bytes;
        Some(node)
    }

    /// Returns the space that [`RepairTargets::choose`] has assigned to a shard that stays where it is.
    pub(crate) fn release(&mut self, node: NodeId, shard_bytes: u64) {
        for candidate in self.reliable.iter_mut().chain(&mut self.all).filter(|candidate| candidate.node == node) {
            candidate.used_bytes -= shard_bytes;
        }
        self.assigned_bytes.entry(node).and_modify(|bytes| *bytes -= shard_bytes);
    }

    /// Moves the shard that exceeds the limits most to a node where it exceeds them less. So each move is a
    /// gain, and the moves of a stripe end.
    pub(crate) fn spread(&mut self, policy: &dyn PlacementPolicy, stripe: &Stripe) -> Option<(NodeId, ShardMove)> {
        let mut too_full = self.without_headroom(stripe.shape.shard_bytes.into());
        if !too_full.is_empty() && self.is_crowded(stripe) {
            too_full.clear();
        }

        let limits = self.limits.of(&self.topology, &stripe.shape);
        let judge = |(index, node): (usize, &Option<NodeId>)| {
            let others: Vec<NodeId> = stripe.nodes.iter().filter(|other| *other != node).flatten().copied().collect();
            Some((self.topology.excess(limits, &others)((*node)?), index, others))
        };
        let mut shards: Vec<_> = stripe.nodes.iter().enumerate().filter_map(judge).collect();
        shards.sort_unstable();
        shards.into_iter().rev().find_map(|(before, index, others)| {
            let to = self
                .choose(policy, (stripe, index), &others, |node, after| after >= before || too_full.contains(&node))?;
            Some((to, ShardMove { stripe: stripe.clone(), index: index as u8 }))
        })
    }
}
