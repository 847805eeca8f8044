//! The tolerance that is in force for a code, the limits that follow from it, and the space that it leaves.

use crate::shard_limits::{ShardLimits, highest};
use crate::topology::Topology;
use std::collections::HashMap;
use torchfs_protocol::NodeId;
use torchfs_protocol::layout::{Profile, StripeShape};
use torchfs_protocol::meta::NodeState;
use torchfs_protocol::meta::tolerance::{CodeTolerance, DomainFailures, FailureCounts};
use torchfs_protocol::placement::Candidate;

/// A higher tolerance is affordable if it leaves so much of the space.
pub(crate) const AFFORDABLE_PERCENT: u128 = 90;

pub(crate) const ONE_MACHINE: FailureCounts = FailureCounts { machines: 1, racks: 0 };

impl Topology {
    /// The stored tolerance of a code, or the one that it would begin with.
    pub(crate) fn code_tolerance(&self, profile: Profile) -> CodeTolerance {
        let Some(table) = &self.table else {
            // Until an upgraded cluster has its table, it spreads stripes as far as possible. Full nodes excuse only the loss of a
            // second machine or rack.
            let possible = self.reachable(profile, DomainFailures::MAX, &self.with_room).counts();
            let assured = possible.at_least(FailureCounts { machines: 1, racks: 1 });
            return CodeTolerance { target: DomainFailures::MAX, assured };
        };
        let Some(stored) = table.of(profile) else {
            let least = DomainFailures::default().at_least(table.requested).at_least(ONE_MACHINE);
            let target = self.affordable(profile, self.reachable(profile, least, &self.members()), |_| true);
            return CodeTolerance { target, assured: target.counts() };
        };
        if self.last_node() <= table.last_node {
            return stored;
        }

        // After a removal, any small machine would otherwise bring back the tolerance whatever it costs.
        let mut earlier = self.node_ids();
        earlier.retain(|node| Some(*node) <= table.last_node);
        if earlier.len() < profile.shards() {
            return stored;
        }
        let kept = stored.target.counts().at_most(table.requested.at_least(ONE_MACHINE));
        let target = self.reachable(profile, stored.target, &earlier).at_least(kept);
        CodeTolerance { target, assured: stored.assured.at_most(target.counts()) }
    }

    /// What new stripes on some of these nodes survive.
    pub(crate) fn target_on(&self, profile: Profile, nodes: &[NodeId]) -> FailureCounts {
        self.reachable(profile, self.code_tolerance(profile).target, nodes).counts()
    }

    /// What new stripes survive if all running nodes have space.
    pub(crate) fn target(&self, profile: Profile) -> FailureCounts {
        self.target_on(profile, &self.nodes_in(NodeState::Up))
    }

    /// A whole stripe that survives less is crowded.
    pub(crate) fn assured(&self, profile: Profile) -> FailureCounts {
        self.code_tolerance(profile).assured.at_most(self.target(profile))
    }

    /// The limits for new shards on the running nodes.
    pub(crate) fn limits(&self, profile: Profile) -> ShardLimits {
        let target = self.code_tolerance(profile).target;
        let limits = ShardLimits::new(profile, self.reachable(profile, target, &self.nodes_in(NodeState::Up)));
        limits.preferring(ShardLimits::new(profile, target))
    }

    /// The content that fits within the limits of a code. `None` with fewer nodes than shards.
    pub(crate) fn writable_bytes(&self, nodes: &[Candidate], profile: Profile) -> Option<u64> {
        let bytes = self.free_content_bytes(profile, self.code_tolerance(profile).target, nodes);
        (nodes.len() >= profile.shards()).then_some(bytes)
    }

    /// Limits that too few nodes run for do not apply.
    pub(crate) fn free_content_bytes(&self, profile: Profile, target: DomainFailures, nodes: &[Candidate]) -> u64 {
        let space = |failures, bytes: fn(&Candidate) -> u64| {
            self.space(ShardLimits::new(profile, failures), nodes.iter().map(|node| (node.node, bytes(node))))
        };
        let is_possible = |failures| space(failures, |_| 1).bytes_per_shard() > 0;
        let failures = highest(profile, DomainFailures::default(), target, is_possible);
        let bytes = space(failures, Candidate::free_bytes).bytes_per_shard() * u128::from(profile.data);
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// The content that an empty cluster could store.
    pub(crate) fn content_capacity(&self, profile: Profile, limits: ShardLimits) -> u128 {
        let capacities = self.members().into_iter().map(|node| (node, self.capacity_bytes(node)));
        self.space(limits, capacities).bytes_per_shard() * u128::from(profile.data)
    }

    /// Raises a tolerance as far as it is affordable, and a condition permits.
    pub(crate) fn affordable(
        &self,
        profile: Profile,
        from: DomainFailures,
        permits: impl Fn(DomainFailures) -> bool,
    ) -> DomainFailures {
        let least_bytes =
            (self.content_capacity(profile, ShardLimits::new(profile, from)) * AFFORDABLE_PERCENT / 100).max(1);
        let members = self.members();
        let is_affordable = |raised| {
            // Placement uses the slack of a limit only if it must.
            let limits = ShardLimits::new(profile, raised);
            let bytes = match self.content_capacity(profile, limits.without_slack()) {
                0 => self.content_capacity(profile, limits),
                bytes => bytes,
            };
            bytes >= least_bytes && self.reachable(profile, raised, &members) == raised
        };
        highest(profile, from, DomainFailures::MAX, |raised| is_affordable(raised) && permits(raised))
    }
}

/// The limits for stored stripes under one topology. Those of a code are computed once.
#[derive(Debug, Default)]
pub(crate) struct StripeLimits(HashMap<Profile, ShardLimits>);

impl StripeLimits {
    pub(crate) fn of(&mut self, topology: &Topology, shape: &StripeShape) -> ShardLimits {
        let limits = *self.0.entry(shape.profile).or_insert_with(|| topology.limits(shape.profile));
        if shape.stored_shards().count() < limits.shards { limits.for_short_stripe() } else { limits }
    }
}
