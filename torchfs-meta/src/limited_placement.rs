//! [`LimitedPlacement`]: applies the limits of the cluster's tolerance to the order of a placement policy, for one request.

use crate::shard_limits::ShardLimits;
use crate::topology::Topology;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use torchfs_protocol::NodeId;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::tolerance::DomainFailures;
use torchfs_protocol::placement::{Candidate, PlacementPolicy, Placing};
use torchfs_protocol::settings::BLOCK_BYTES;

#[derive(Debug)]
pub(crate) struct LimitedPlacement<'a> {
    policy: &'a dyn PlacementPolicy,
    topology: &'a Topology,
    profile: Profile,
    limits: ShardLimits,
    /// For the nodes of the first stripe. One request changes it little.
    urgency: OnceLock<BTreeMap<NodeId, u32>>,
}

impl<'a> LimitedPlacement<'a> {
    pub(crate) fn new(policy: &'a dyn PlacementPolicy, topology: &'a Topology, profile: Profile) -> Self {
        LimitedPlacement { policy, topology, profile, limits: topology.limits(profile), urgency: OnceLock::new() }
    }

    fn limited(&self, nodes: &[Candidate], placing: &Placing, place: impl Fn(&Placing) -> Vec<NodeId>) -> Vec<NodeId> {
        let may_be_short = placing.shard_bytes <= BLOCK_BYTES as u64;
        let limits = if may_be_short { self.limits.for_short_stripe() } else { self.limits };
        let path_of = |node| self.topology.path(node);
        if !self.policy.leaves_spreading_to_leader() {
            let mut order = place(placing);
            limits.arrange(&mut order, path_of);
            return order;
        }

        let drawn = place(&Placing { shards: 0, ..placing.clone() });
        let mut order = drawn.clone();
        let urgency = self.urgency.get_or_init(|| self.urgency(nodes));
        order.sort_by_key(|node| Reverse(urgency.get(node)));
        limits.arrange(&mut order, path_of);

        let chosen = &order[..limits.shards.min(order.len())];
        let (mut first, spares): (Vec<NodeId>, Vec<NodeId>) = drawn.iter().partition(|node| chosen.contains(node));
        // A short stripe uses only the first nodes.
        ShardLimits::new(self.profile, DomainFailures::MAX).arrange(&mut first, path_of);
        first.extend(spares);
        first
    }

    /// For each node, the number of its domains that can only be filled if they get their limit of every further stripe.
    /// That counts only for domains large enough for half of that, so that one empty disk does not limit all writes.
    fn urgency(&self, nodes: &[Candidate]) -> BTreeMap<NodeId, u32> {
        let space = |bytes: fn(&Candidate) -> u64| {
            self.topology.space(self.limits, nodes.iter().map(|node| (node.node, bytes(node))))
        };
        let free = space(Candidate::free_bytes);
        let whole = space(|node| node.capacity_bytes);
        let behind = free.saturated(free.bytes_per_shard());
        let large = whole.saturated(whole.bytes_per_shard() / 2);

        let mut urgency = BTreeMap::new();
        for (node, _) in behind.intersection(&large) {
            *urgency.entry(*node).or_default() += 1;
        }
        for slow in nodes.iter().filter(|node| node.requests == u32::MAX) {
            urgency.remove(&slow.node);
        }
        urgency
    }
}

impl PlacementPolicy for LimitedPlacement<'_> {
    fn place(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        self.limited(nodes, placing, |placing| self.policy.place(nodes, placing))
    }

    fn place_in_turn(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        self.limited(nodes, placing, |placing| self.policy.place_in_turn(nodes, placing))
    }
}
