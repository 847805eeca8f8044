//! [`ShardLimits`]: how many shards of one stripe each failure domain may hold, and which nodes keep within that.
//!
//! To survive f failures with m parity shards, a domain holds at most m / f. Placement, repair, draining, rebalancing and
//! `df` all use these limits.

use torchfs_protocol::NodeId;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::tolerance::{DomainFailures, ENDPOINT, HOST, RACK};
use torchfs_protocol::placement::LEVELS;

/// The levels by importance: machines, then the wider domains from the widest down, then the addresses of one machine.
pub(crate) const PRIORITY: [usize; LEVELS.len()] = [HOST, 0, 1, 2, 3, RACK, ENDPOINT];

/// The domain of a node at each level. A domain is known by its node with the lowest number.
pub(crate) type DomainPath = [NodeId; LEVELS.len()];

/// By how much a shard exceeds the required limits, and then the preferred ones, each by [`PRIORITY`]. Less is better.
pub(crate) type Excess = [[u8; LEVELS.len()]; 2];

#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardLimits {
    pub shards: usize,
    /// By level.
    pub required: [u8; LEVELS.len()],
    /// The remainder of m / f. A stripe still survives with so many shards beyond the limits of a level, in all.
    pub slack: [u8; LEVELS.len()],
    /// Tighter limits, which the running nodes cannot meet. They decide between otherwise equal nodes.
    preferred: [u8; LEVELS.len()],
}

impl ShardLimits {
    pub(crate) fn new(profile: Profile, failures: DomainFailures) -> Self {
        let limit = |failures| profile.parity.checked_div(failures).map_or(u8::MAX, |shards| shards.max(1));
        let required = failures.0.map(limit);
        let slack = failures.0.map(|failures| profile.parity.checked_rem(failures.min(profile.parity)).unwrap_or(0));
        ShardLimits { shards: profile.shards(), required, slack, preferred: required }
    }

    /// Comes as close to other limits as these permit.
    pub(crate) fn preferring(self, other: ShardLimits) -> Self {
        ShardLimits { preferred: other.required, ..self }
    }

    pub(crate) fn without_slack(self) -> Self {
        ShardLimits { slack: [0; LEVELS.len()], ..self }
    }

    /// A short stripe has fewer data shards. It can survive a machine failure where a full one does not.
    pub(crate) fn for_short_stripe(mut self) -> Self {
        if self.required[HOST] == u8::MAX {
            self.preferred[HOST] = 1;
        }
        self
    }

    /// For one more shard beside the others.
    pub(crate) fn excess(&self, own: &DomainPath, others: &[DomainPath]) -> Excess {
        let shards = PRIORITY.map(|level| 1 + others.iter().filter(|other| other[level] == own[level]).count() as u8);
        [self.required, self.preferred]
            .map(|limits| std::array::from_fn(|rank| shards[rank].saturating_sub(limits[PRIORITY[rank]])))
    }

    /// Moves the nodes for a stripe to the front: each time the first one within the limits, or else with the least excess.
    pub(crate) fn arrange(&self, nodes: &mut [NodeId], path_of: impl Fn(NodeId) -> DomainPath) {
        let mut chosen = Vec::with_capacity(self.shards);
        for position in 0..self.shards.min(nodes.len()) {
            let mut best = position;
            let mut least = [[u8::MAX; LEVELS.len()]; 2];
            for (at, node) in nodes.iter().enumerate().skip(position) {
                let excess = self.excess(&path_of(*node), &chosen);
                if excess < least {
                    least = excess;
                    best = at;
                }
                if least == Excess::default() {
                    break;
                }
            }
            nodes[position..=best].rotate_right(1);
            chosen.push(path_of(nodes[position]));
        }
    }
}

/// Raises each level of `from`, by [`PRIORITY`], to the highest number that `upto` and a condition permit.
pub(crate) fn highest(
    profile: Profile,
    from: DomainFailures,
    upto: DomainFailures,
    permits: impl Fn(DomainFailures) -> bool,
) -> DomainFailures {
    PRIORITY.into_iter().fold(from, |found, level| {
        let higher = (found.0[level].saturating_add(1)..=upto.0[level].min(profile.parity)).rev();
        higher.map(|failures| found.with(level, failures)).find(|raised| permits(*raised)).unwrap_or(found)
    })
}
