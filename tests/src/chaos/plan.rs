//! [`plan_faults`]: which faults a chaos run has, and when. One seed decides everything.

use crate::network::{ClusterNode, PacketLoss};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::fmt;
use std::time::Duration;

/// Number of metadata nodes.
pub const METAS: usize = 3;

/// Number of storage nodes. With [`STORES_AFFECTED_MAX`] fewer, a stripe of 2+2 still gets all its shards.
pub const STORES: usize = 7;

/// Maximum number of metadata nodes that are affected at once: a minority.
const METAS_AFFECTED_MAX: usize = 1;

/// Maximum number of storage nodes that are affected at once: as many as a file tolerates.
const STORES_AFFECTED_MAX: usize = 2;

/// A node counts as affected until this long after the end of its fault: it starts, registers and catches up.
const RECOVERY: Duration = Duration::from_secs(5);

/// The shortest fault.
const FAULT_MS_MIN: u64 = 500;

/// What happens to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// SIGKILL. The process starts again at the end.
    Kill,
    /// SIGSTOP, and SIGCONT at the end.
    Pause,
    /// Packets are dropped.
    Disconnect(PacketLoss),
    /// Another program takes all space on the disk.
    FullDisk,
    /// The node ends and vanishes from the network. What it had not synced to its disk is lost.
    PowerCut,
    /// `torchfs node drain`, cancelled at the end.
    Drain,
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FaultKind::Kill => "kill",
            FaultKind::Pause => "pause",
            FaultKind::Disconnect(PacketLoss::Both) => "disconnect",
            FaultKind::Disconnect(PacketLoss::Incoming) => "lose incoming packets",
            FaultKind::Disconnect(PacketLoss::Outgoing) => "lose outgoing packets",
            FaultKind::Disconnect(PacketLoss::Between(_)) => "disconnect from one peer",
            FaultKind::FullDisk => "full disk",
            FaultKind::PowerCut => "power cut",
            FaultKind::Drain => "drain",
        })
    }
}

/// A fault of one node. Times count from the start of the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedFault {
    /// When it begins.
    pub start: Duration,
    /// When it ends.
    pub end: Duration,
    /// The affected node.
    pub node: ClusterNode,
    /// Whether the metadata node that leads at the start is affected instead of `node`.
    pub is_on_leader: bool,
    /// What happens to it.
    pub kind: FaultKind,
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}, {:.1} to {:.1} s", self.kind, self.node, self.start.as_secs_f64(), self.end.as_secs_f64())
    }
}

/// Returns one fault for each interval, in order. All end within `duration`.
pub fn plan_faults(seed: u64, duration: Duration, interval: Duration) -> Vec<PlannedFault> {
    let mut rng = StdRng::seed_from_u64(seed);
    // At most two earlier faults have an effect when the next one begins, so there is always a node for it.
    let longest = (3 * interval).saturating_sub(RECOVERY).as_millis() as u64;
    let mut faults: Vec<PlannedFault> = Vec::new();
    let mut start = interval / 2;
    while start + Duration::from_millis(longest) <= duration {
        let is_affected =
            |node: &ClusterNode| faults.iter().any(|fault| fault.node == *node && start < fault.end + RECOVERY);
        let free = |nodes: Vec<ClusterNode>, affected_max: usize| {
            let affected = nodes.iter().filter(|node| is_affected(node)).count();
            let free: Vec<ClusterNode> = nodes.into_iter().filter(|node| !is_affected(node)).collect();
            if affected < affected_max { free } else { Vec::new() }
        };
        let metas = free((0..METAS).map(ClusterNode::Meta).collect(), METAS_AFFECTED_MAX);
        let stores = free((0..STORES).map(ClusterNode::Store).collect(), STORES_AFFECTED_MAX);
        // Without a preference, the few metadata nodes would rarely be chosen.
        let nodes = if stores.is_empty() || !metas.is_empty() && rng.random_bool(0.4) { metas } else { stores };
        let node = *nodes.choose(&mut rng).expect("the faults are short enough");
        let end = start + Duration::from_millis(rng.random_range(FAULT_MS_MIN..=longest));
        let is_on_leader = matches!(node, ClusterNode::Meta(_)) && rng.random();
        faults.push(PlannedFault { start, end, node, is_on_leader, kind: choose_kind(&mut rng, node) });
        start += interval;
    }
    faults
}

fn choose_kind(rng: &mut StdRng, node: ClusterNode) -> FaultKind {
    let mut kinds = vec![
        FaultKind::Kill,
        FaultKind::Pause,
        FaultKind::Disconnect(PacketLoss::Both),
        FaultKind::Disconnect(PacketLoss::Incoming),
        FaultKind::Disconnect(PacketLoss::Outgoing),
        FaultKind::FullDisk,
        FaultKind::PowerCut,
    ];
    kinds.push(match node {
        ClusterNode::Meta(number) => {
            let other = (number + rng.random_range(1..METAS)) % METAS;
            FaultKind::Disconnect(PacketLoss::Between(ClusterNode::Meta(other)))
        }
        ClusterNode::Store(_) => FaultKind::Drain,
    });
    *kinds.choose(rng).expect("there are some")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn files_and_metadata_tolerate_every_plan() {
        for (seed, interval) in (0..50).flat_map(|seed| [(seed, 2_500), (seed, 5_000)]) {
            let (duration, interval) = (Duration::from_secs(120), Duration::from_millis(interval));
            let faults = plan_faults(seed, duration, interval);
            assert!(faults.len() as u128 >= duration.as_millis() / interval.as_millis() - 3);
            assert!(faults.iter().all(|fault| fault.end <= duration));
            assert_eq!(faults, plan_faults(seed, duration, interval), "the seed decides");
            for fault in &faults {
                let affected = faults.iter().filter(|one| one.start <= fault.start && fault.start < one.end + RECOVERY);
                let affected: Vec<ClusterNode> = affected.map(|one| one.node).collect();
                assert_eq!(affected.iter().collect::<BTreeSet<_>>().len(), affected.len(), "one fault for each node");
                let (metas, stores): (Vec<_>, Vec<_>) =
                    affected.into_iter().partition(|node| matches!(node, ClusterNode::Meta(_)));
                assert!(metas.len() <= METAS_AFFECTED_MAX && stores.len() <= STORES_AFFECTED_MAX, "{fault}");
            }
        }
    }
}
