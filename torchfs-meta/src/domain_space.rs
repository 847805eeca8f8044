//! [`DomainSpace`]: how much the best placement within [`ShardLimits`] can store on nodes of unequal size.
//!
//! If each shard position of all stripes together has b bytes, a node can take b of them, and a domain b times its limit.
//! The optimum is the largest b for which that adds up to all positions.

use crate::shard_limits::{DomainPath, ShardLimits};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::NodeId;
use torchfs_protocol::placement::LEVELS;

/// The widths of stripes are in parts of a shard.
const WIDTH_SCALE: u128 = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NodeSpace {
    pub path: DomainPath,
    pub node: NodeId,
    pub bytes: u64,
}

#[derive(Debug)]
pub(crate) struct DomainSpace {
    /// The nodes of a domain are adjacent.
    nodes: Vec<NodeSpace>,
    limits: ShardLimits,
    /// Those whose limit is lower than the limits of all wider ones, from the widest down.
    levels: Vec<usize>,
}

impl DomainSpace {
    pub(crate) fn new(mut nodes: Vec<NodeSpace>, limits: ShardLimits) -> Self {
        nodes.sort_unstable();
        let is_lowest = |level: &usize| {
            let limit = limits.required[*level];
            usize::from(limit) < limits.shards && limits.required[..*level].iter().all(|wider| limit < *wider)
        };
        DomainSpace { nodes, limits, levels: (0..LEVELS.len()).filter(is_lowest).collect() }
    }

    /// The optimum, in bytes of each shard position.
    pub(crate) fn bytes_per_shard(&self) -> u128 {
        self.optimum(self.limits.shards as u128 * WIDTH_SCALE)
    }

    fn optimum(&self, width: u128) -> u128 {
        let total: u128 = self.nodes.iter().map(|node| u128::from(node.bytes)).sum();
        let fits = |bytes: u128| self.usable(&self.nodes, 0, bytes) * WIDTH_SCALE >= bytes * width;
        let bits = (0..u128::BITS - total.leading_zeros()).rev();
        bits.fold(0, |found, bit| if fits(found | 1 << bit) { found | 1 << bit } else { found })
    }

    /// What these nodes can take under the limits from a level down.
    fn usable(&self, nodes: &[NodeSpace], from_level: usize, bytes: u128) -> u128 {
        let Some(&level) = self.levels.iter().find(|level| **level >= from_level) else {
            return nodes.iter().map(|node| bytes.min(node.bytes.into())).sum();
        };
        let most = bytes * u128::from(self.limits.required[level]);
        let mut within = 0;
        let mut beyond = 0;
        for usable in domains(nodes, level).map(|domain| self.usable(domain, level + 1, bytes)) {
            within += usable.min(most);
            beyond += usable.saturating_sub(most);
        }
        // All domains share the slack, so it counts only where they are all in view.
        let slack = if from_level == 0 { self.limits.slack[level] } else { 0 };
        within + beyond.min(bytes * u128::from(slack))
    }

    /// The nodes of each domain that could take its limit of so many bytes, with its level. A node is the last level.
    pub(crate) fn saturated(&self, bytes: u128) -> BTreeSet<(NodeId, usize)> {
        let large = self.nodes.iter().filter(|node| u128::from(node.bytes) >= bytes);
        let mut found: BTreeSet<_> = large.map(|node| (node.node, LEVELS.len())).collect();
        for &level in &self.levels {
            let most = bytes * u128::from(self.limits.required[level]);
            for domain in domains(&self.nodes, level).filter(|domain| self.usable(domain, level + 1, bytes) >= most) {
                found.extend(domain.iter().map(|node| (node.node, level)));
            }
        }
        found
    }

    /// The bytes of each node that stripes can fill, if they store `stored_bytes` for `shard_bytes` in their first position.
    /// All are 0 if the limits cannot be met.
    pub(crate) fn fillable(&self, stored_bytes: u64, shard_bytes: u64) -> BTreeMap<NodeId, u64> {
        let width = u128::from(stored_bytes) * WIDTH_SCALE / u128::from(shard_bytes.max(1));
        let bytes = self.optimum(width.clamp(WIDTH_SCALE, self.limits.shards as u128 * WIDTH_SCALE));
        let mut nodes = self.nodes.clone();
        for node in &mut nodes {
            node.bytes = bytes.min(node.bytes.into()) as u64;
        }
        for &level in self.levels.iter().rev() {
            let most = (bytes * u128::from(self.limits.required[level])) as f64;
            for domain in nodes.chunk_by_mut(|one, next| one.path[level] == next.path[level]) {
                let part = most / domain.iter().map(|node| node.bytes as f64).sum::<f64>().max(most).max(1.0);
                domain.iter_mut().for_each(|node| node.bytes = (node.bytes as f64 * part) as u64);
            }
        }
        nodes.into_iter().map(|node| (node.node, node.bytes)).collect()
    }
}

fn domains(nodes: &[NodeSpace], level: usize) -> impl Iterator<Item = &[NodeSpace]> {
    nodes.chunk_by(move |one, next| one.path[level] == next.path[level])
}
