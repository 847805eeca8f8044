//! How the stripes are spread over machines, and the moves that spread crowded ones. Both read all stripe records.
//!
//! A stripe is crowded if it is whole, and survives fewer machine failures than a new one of its shape would.

use super::balance::{BalancePlan, each_stripe};
use super::record::StripeRecord;
use super::totals::of_orphans;
use super::tx::Tx;
use crate::kv::KvRead;
use crate::machines::MachineMap;
use std::collections::BTreeMap;
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::meta::{ShardMove, StripeSpread};
use torchfs_protocol::placement::{Candidate, FailureDomain, crowding};
use torchfs_protocol::{NodeId, Result};

/// Finds the weakest stripe, and counts the crowded ones. Those of deleted files do not count.
pub(crate) fn stripe_spread(view: &dyn KvRead, machines: &MachineMap) -> Result<StripeSpread> {
    let (tx, mut judge) = (Tx::new(view), CrowdingCheck::new(machines));
    let deleted = of_orphans(&tx)?;
    let mut spread = StripeSpread { failures_tolerated: None, crowded_stripes: 0 };
    each_stripe(&tx, |record| {
        if deleted.get(&record.stripe.id) != Some(&record.live_bytes)
            && let Some(tolerated) = machines.failures_tolerated(&record.stripe, record.bad)
        {
            spread.failures_tolerated = Some(spread.failures_tolerated.map_or(tolerated, |least| least.min(tolerated)));
            spread.crowded_stripes += u64::from(judge.is_crowded(record, tolerated));
        }
        true
    })?;
    Ok(spread)
}

/// Plans one move for each of at most `limit` crowded stripes. `targets` are the nodes that take shards.
pub(crate) fn spread_plan(
    view: &dyn KvRead,
    machines: &MachineMap,
    mut targets: Vec<Candidate>,
    limit: usize,
) -> Result<BalancePlan> {
    let (mut judge, mut plan) = (CrowdingCheck::new(machines), BalancePlan::default());
    each_stripe(&Tx::new(view), |record| {
        let tolerated = machines.failures_tolerated(&record.stripe, record.bad);
        if tolerated.is_some_and(|tolerated| judge.is_crowded(record, tolerated)) {
            plan.bytes += u64::from(record.stripe.shape.shard_bytes);
            if plan.moves.len() < limit {
                plan.moves.extend(take_move(&record.stripe, machines, &mut targets));
            }
        }
        true
    })?;
    Ok(plan)
}

/// Moves the shard that shares most failure domains with the others to a node that shares fewer. So each move is a gain,
/// and the moves of a stripe end.
fn take_move(stripe: &Stripe, machines: &MachineMap, targets: &mut [Candidate]) -> Option<(NodeId, ShardMove)> {
    let domain = |index: usize| machines.domain(stripe.nodes[index]?);
    let others = |index: usize| -> Vec<FailureDomain> {
        stripe.shape.stored_shards().filter(|other| *other != index).filter_map(domain).cloned().collect()
    };
    let crowding_of = |index: usize| Some((crowding(domain(index)?, &others(index)), index));
    let mut shards: Vec<(Vec<usize>, usize)> = stripe.shape.stored_shards().filter_map(crowding_of).collect();
    shards.sort_unstable();
    shards.into_iter().rev().find_map(|(before, index)| {
        let (others, bytes) = (others(index), stripe.shape.shard_len(index) as u64);
        let free = targets.iter_mut().filter(|to| to.free_bytes() >= bytes && !stripe.nodes.contains(&Some(to.node)));
        let better = free.map(|to| (crowding(&to.domain, &others), to)).filter(|(after, _)| *after < before);
        let (_, to) = better.min_by(|(a, to), (b, other)| a.cmp(b).then(other.free_bytes().cmp(&to.free_bytes())))?;
        to.used_bytes += bytes;
        Some((to.node, ShardMove { stripe: stripe.clone(), index: index as u8 }))
    })
}

/// Compares stripes with new ones.
struct CrowdingCheck<'a> {
    machines: &'a MachineMap,
    /// The machine failures that a new stripe survives, by its stored and its parity shards.
    possible: BTreeMap<(usize, u8), u32>,
}

impl<'a> CrowdingCheck<'a> {
    fn new(machines: &'a MachineMap) -> Self {
        CrowdingCheck { machines, possible: BTreeMap::new() }
    }

    fn is_crowded(&mut self, record: &StripeRecord, tolerated: u32) -> bool {
        let (stripe, machines) = (&record.stripe, self.machines);
        let (shards, parity) = (stripe.shape.stored_shards().count(), stripe.shape.profile.parity);
        let possible =
            self.possible.entry((shards, parity)).or_insert_with(|| machines.failures_tolerated_by_new(shards, parity));
        // Repair takes care of the stripes that are not whole.
        tolerated < *possible && !record.is_flawed() && stripe.nodes.iter().flatten().all(|node| machines.is_up(*node))
    }
}

#[cfg(test)]
mod tests {
    use super::super::state_test::{Machine, create, name, one_stripe};
    use super::*;
    use crate::machines::tests::at_addresses;
    use torchfs_protocol::meta::MetaOp;
    use torchfs_protocol::{InodeId, NodeUuid, ShardId, StripeId};

    /// Twelve nodes, and a file with a stripe on nodes 1 to 6.
    fn with_file() -> Machine {
        let mut state = Machine::founded();
        for number in 7..=12 {
            let (uuid, addr, domain) = (NodeUuid(number), format!("n{number}:1"), FailureDomain::default());
            state.run(MetaOp::Register { uuid, addr, domain, capacity_bytes: 1 << 30 }).expect("registers");
        }
        state.run(create(InodeId::ROOT, "file", Some(one_stripe(1, 0, 1 << 20)))).expect("creates");
        state
    }

    fn count(state: &Machine, machines: &MachineMap) -> (Option<u32>, u64) {
        let spread = stripe_spread(&state.kv, machines).expect("reads");
        (spread.failures_tolerated, spread.crowded_stripes)
    }

    /// Makes all planned moves, and returns their number.
    fn spread(state: &mut Machine, machines: &MachineMap, capacity_bytes: u64) -> usize {
        let target = |node: NodeId| {
            let domain = machines.domain(node)?.clone();
            Some(Candidate { node, domain, capacity_bytes, used_bytes: 0, requests: 0 })
        };
        let targets: Vec<Candidate> = (1..=12).map(NodeId).filter_map(target).collect();
        let step = |_: &usize| {
            let Some((to, next)) = spread_plan(&state.kv, machines, targets.clone(), 9).expect("reads").moves.pop()
            else {
                return false;
            };
            state.run(MetaOp::MoveShard { shard: next.shard(), from: next.from(), to }).expect("moves");
            true
        };
        (0..20).take_while(step).count()
    }

    #[test]
    fn a_crowded_stripe_is_counted_and_spread_with_the_fewest_moves() {
        for (addresses, before, moves, after) in [
            ("aaabbbccc", (Some(0), 1), 2, 1),
            ("aaaaaabcdefg", (Some(0), 1), 5, 2),
            ("aabbccdef", (Some(1), 1), 3, 2),
            ("aabbccabc", (Some(1), 0), 0, 1),
            ("aaaabcaaa", (Some(0), 0), 0, 0),
        ] {
            let (mut state, machines) = (with_file(), at_addresses(addresses));
            assert_eq!(count(&state, &machines), before, "{addresses}");
            assert_eq!(spread(&mut state, &machines, 1000), 0, "{addresses}: no node has room");
            assert_eq!(spread(&mut state, &machines, 1 << 30), moves, "{addresses}");
            assert_eq!(count(&state, &machines), (Some(after), 0), "{addresses}");
            state.sound();
        }
    }

    #[test]
    fn a_damaged_shard_lowers_the_tolerance_and_a_deleted_file_does_not() {
        let (mut state, machines) = (with_file(), at_addresses("aabbccabc"));
        state.run(MetaOp::ReportShards(vec![ShardId { stripe: StripeId(1), index: 0 }])).expect("reports");
        assert_eq!(count(&state, &machines), (Some(0), 0));
        state.run(MetaOp::Unlink { parent: InodeId::ROOT, name: name("file") }).expect("unlinks");
        assert_eq!(count(&state, &machines), (None, 0));
    }
}
