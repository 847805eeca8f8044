//! [`RepairSurvey`]: the shards that should be stored again or elsewhere.

use super::record::StripeRecord;
use super::stripe;
use super::totals::degraded;
use super::tx::Tx;
use crate::kv::KvRead;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::meta::{Redundancy, StripeCondition};
use torchfs_protocol::placement::stable_hash;
use torchfs_protocol::{NodeId, Result, StripeId};

/// Number of repairable stripes between two unreadable ones, whose repair may fail for ever.
const REPAIRS_PER_CHECK: usize = 8;

/// Which storage nodes can be read, can take shards, and must give up theirs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeAvailability {
    /// Nodes that do not answer now.
    pub down: BTreeSet<NodeId>,
    /// Nodes whose shards are to be stored elsewhere: they were silent for too long, or are being drained.
    pub leaving: BTreeSet<NodeId>,
    /// Nodes that take new shards, with their free space.
    pub free_bytes: BTreeMap<NodeId, u64>,
}

/// A stripe with shards that should be stored again or elsewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairableStripe {
    /// The stripe.
    pub stripe: Stripe,
    /// The indices of these shards.
    pub shards: Vec<u8>,
    /// Which of them are damaged or missing on their node.
    pub bad: Vec<u8>,
    /// Whether enough other shards can be read to restore them.
    pub is_readable: bool,
}

/// All shards that should be stored again or elsewhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RepairSurvey {
    /// The stripes that tolerate the fewest further failures, most urgent first. Some unreadable ones are among them.
    pub urgent: Vec<RepairableStripe>,
    /// Number of shards in all stripes.
    pub shards: u64,
    /// Their size.
    pub bytes: u64,
    /// Shards of the stripes for which no node can do anything.
    pub unplaceable_shards: u64,
    /// Stripes of which too few shards can be read now.
    pub unreadable_stripes: u64,
    /// The nodes that leave, with the number of their shards that files need.
    pub leaving: BTreeMap<NodeId, u64>,
}

/// Finds the shards to repair. Reads the records of all degraded stripes, and returns the `limit` most urgent ones.
///
/// Stripes that cannot be repaired displace no others. Those without a spare node are only counted. Up to `limit`
/// unreadable ones are returned in addition, and each `round` chooses different ones.
pub fn repair_survey(view: &dyn KvRead, nodes: &NodeAvailability, limit: usize, round: u32) -> Result<RepairSurvey> {
    let tx = Tx::new(view);
    let (mut survey, mut urgent) = (RepairSurvey::default(), UrgentStripes::new(nodes, limit, round));
    survey.leaving = nodes.leaving.iter().map(|&node| (node, 0)).collect();
    for id in degraded(&tx, &nodes.leaving)? {
        let record = stripe::get_named(&tx, StripeId(id))?;
        survey.count(&examine(record.clone(), nodes).0);
        survey.unplaceable_shards += urgent.add(record, u32::MAX);
    }
    Ok(RepairSurvey { urgent: urgent.into_list(), ..survey })
}

/// Keeps the most urgent stripes of a survey.
pub(super) struct UrgentStripes<'a> {
    nodes: &'a NodeAvailability,
    limit: usize,
    round: u32,
    /// By rank and id.
    readable: BTreeMap<(u64, StripeId), RepairableStripe>,
    unreadable: BTreeMap<(u64, StripeId), RepairableStripe>,
}

impl<'a> UrgentStripes<'a> {
    pub(super) fn new(nodes: &'a NodeAvailability, limit: usize, round: u32) -> Self {
        UrgentStripes { nodes, limit, round, readable: BTreeMap::new(), unreadable: BTreeMap::new() }
    }

    /// Whether a further stripe that tolerates so many failures would be kept.
    pub(super) fn has_room(&self, tolerated: u32) -> bool {
        self.readable.len() < self.limit
            || self.readable.keys().next_back().is_some_and(|last| last.0 > tolerated.into())
    }

    /// Adds a stripe unless it tolerates more failures. Returns the number of its shards if no node can do anything.
    pub(super) fn add(&mut self, record: StripeRecord, tolerated_max: u32) -> u64 {
        let (found, tolerated) = examine(record, self.nodes);
        if tolerated > tolerated_max {
            return 0;
        }
        if found.shards.is_empty() || found.is_readable && !has_target(&found, self.nodes) {
            return found.shards.len() as u64;
        }
        let (list, rank) = match found.is_readable {
            true => (&mut self.readable, tolerated.into()),
            false => (&mut self.unreadable, stable_hash(found.stripe.id.0, NodeId(self.round))),
        };
        list.insert((rank, found.stripe.id), found);
        if list.len() > self.limit {
            list.pop_last();
        }
        0
    }

    pub(super) fn into_list(self) -> Vec<RepairableStripe> {
        let (mut list, mut readable) = (Vec::new(), self.readable.into_values());
        for found in self.unreadable.into_values() {
            list.push(found);
            list.extend(readable.by_ref().take(REPAIRS_PER_CHECK));
        }
        list.into_iter().chain(readable).collect()
    }
}

impl RepairSurvey {
    fn count(&mut self, found: &RepairableStripe) {
        for node in found.stripe.nodes.iter().flatten() {
            self.leaving.entry(*node).and_modify(|shards| *shards += 1);
        }
        if found.is_readable {
            self.shards += found.shards.len() as u64;
            self.bytes +=
                found.shards.iter().map(|&index| found.stripe.shape.shard_len(index.into()) as u64).sum::<u64>();
        } else {
            self.unreadable_stripes += 1;
        }
    }
}

/// Returns what a stripe needs, and how many further failures it tolerates.
fn examine(record: StripeRecord, nodes: &NodeAvailability) -> (RepairableStripe, u32) {
    let is_good = |index: usize| record.bad & 1 << index == 0;
    let is_up = |node| !nodes.down.contains(&node);
    let redundancy = Redundancy::of(&record.stripe, is_good, is_up);
    let is_readable = !matches!(redundancy.condition, StripeCondition::Lost | StripeCondition::Unavailable);
    let is_bad_and_up = |index: &usize| !is_good(*index) && record.stripe.nodes[*index].is_some_and(is_up);
    let shards: Vec<u8> = match is_readable {
        true => shards_to_move(&record, &nodes.leaving),
        // The reports of damage may be wrong. The nodes of these shards check that.
        false => record.stripe.shape.stored_shards().filter(is_bad_and_up).map(|index| index as u8).collect(),
    };
    let bad = shards.iter().copied().filter(|&index| !is_good(index.into())).collect();
    (RepairableStripe { stripe: record.stripe, shards, bad, is_readable }, redundancy.failures_tolerated)
}

/// Whether a node can restore its own shard of the stripe, or has none and space for one.
fn has_target(found: &RepairableStripe, nodes: &NodeAvailability) -> bool {
    let RepairableStripe { stripe, shards, bad, .. } = found;
    nodes.free_bytes.iter().any(|(&node, &free_bytes)| match stripe.nodes.contains(&Some(node)) {
        true => bad.iter().any(|&index| stripe.nodes[usize::from(index)] == Some(node)),
        false => shards.iter().any(|&index| stripe.shape.shard_len(index.into()) as u64 <= free_bytes),
    })
}

/// The shards of a stripe that are missing, damaged, on a node that leaves, or on the same node as another one.
fn shards_to_move(record: &StripeRecord, leaving: &BTreeSet<NodeId>) -> Vec<u8> {
    let leaves = |index: usize| record.stripe.nodes[index].is_some_and(|node| leaving.contains(&node));
    let shards = record.stripe.shape.stored_shards().filter(|&index| record.is_shard_flawed(index) || leaves(index));
    shards.map(|index| index as u8).collect()
}

#[cfg(test)]
mod tests {
    use super::super::state_test::{Machine, create, one_stripe};
    use super::*;
    use torchfs_protocol::meta::MetaOp;
    use torchfs_protocol::{InodeId, ShardId};

    /// Stripes from 1 on, on nodes 1 to 6, with these damaged shards.
    fn damaged(stripes: &[&[u8]]) -> Machine {
        let mut machine = Machine::founded();
        for (id, bad) in (1..).zip(stripes) {
            machine.run(create(InodeId::ROOT, &format!("{id}"), Some(one_stripe(id, 0, 1 << 20)))).expect("creates");
            let bad = bad.iter().map(|&index| ShardId { stripe: StripeId(id), index }).collect();
            machine.run(MetaOp::ReportShards(bad)).expect("reports");
        }
        machine
    }

    /// The nodes after `up` are down.
    fn survey(machine: &Machine, up: u32, limit: usize, round: u32) -> RepairSurvey {
        let free_bytes = (1..=up).map(|node| (NodeId(node), 1 << 30)).collect();
        let nodes = NodeAvailability { down: (up + 1..=6).map(NodeId).collect(), leaving: BTreeSet::new(), free_bytes };
        repair_survey(&machine.kv, &nodes, limit, round).expect("reads")
    }

    fn ids(survey: &RepairSurvey) -> Vec<u64> {
        survey.urgent.iter().map(|found| found.stripe.id.0).collect()
    }

    #[test]
    fn stripes_with_the_fewest_remaining_shards_come_first() {
        let survey = survey(&damaged(&[&[0], &[], &[1], &[2, 3]]), 6, 2, 0);
        assert_eq!((ids(&survey), survey.shards), (vec![4, 1], 4));
    }

    /// Regression: lost stripes filled every survey, and nothing else was repaired.
    #[test]
    fn lost_stripes_take_turns_and_displace_no_repairable_one() {
        let machine = damaged(&[&[0, 1, 2], &[0, 1, 2], &[0, 1, 2], &[0]]);
        let rounds: Vec<Vec<u64>> = (0..30).map(|round| ids(&survey(&machine, 6, 1, round))).collect();
        assert!(rounds.iter().all(|ids| ids.len() == 2 && ids[1] == 4), "{rounds:?}");
        assert_eq!(rounds.iter().map(|ids| ids[0]).collect::<BTreeSet<_>>(), [1, 2, 3].into());
    }

    #[test]
    fn stripes_without_a_spare_node_are_only_counted() {
        let survey = survey(&damaged(&[&[5], &[5], &[0]]), 5, 9, 0);
        assert_eq!((ids(&survey), survey.unplaceable_shards), (vec![3], 2));
    }
}
