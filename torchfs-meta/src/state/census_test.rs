//! The census and the search for moves, beside the functions that read every stripe.

use super::state_test::{Machine, create, name, one_stripe};
use super::*;
use crate::repair_targets::RepairTargets;
use crate::topology::Topology;
use crate::topology::tests::{candidates, records};
use std::collections::BTreeSet;
use torchfs_protocol::meta::{NodeState, StripeCondition};
use torchfs_protocol::placement::{LeastLoaded, stable_hash};
use torchfs_protocol::{NodeId, NodeUuid, ShardId, StripeId};

/// 25 nodes. Each stripe from 1 on is a file.
fn with_stripes(stripes: impl IntoIterator<Item = [u32; 6]>) -> Machine {
    let mut state = Machine::founded();
    state.run(MetaOp::Internal(InternalOp::ReserveStripes { count: 10_000 })).expect("reserves");
    for number in 7..=25 {
        let (uuid, addr, domain) = (NodeUuid(number), format!("n{number}:1"), Default::default());
        state.run(MetaOp::Register { uuid, addr, domain, capacity_bytes: 1 << 30 }).expect("registers");
    }
    for (id, nodes) in (1..).zip(stripes) {
        state.run(file(id, nodes)).expect("creates");
    }
    state
}

fn file(id: u64, nodes: [u32; 6]) -> MetaOp {
    let mut content = one_stripe(id, 0, 1 << 20);
    content.stripes[0].nodes = nodes.map(|node| Some(NodeId(node))).into();
    create(InodeId::ROOT, &id.to_string(), Some(content))
}

/// Six of the first nodes.
fn drawn(key: u64, count: u32) -> [u32; 6] {
    let mut nodes: Vec<u32> = (1..=count).collect();
    nodes.sort_by_key(|node| stable_hash(key, NodeId(*node)));
    *nodes.first_chunk().expect("six")
}

fn counted(state: &Machine, topology: &Topology) -> StripeCensus {
    let mut census = StripeCensus::new(topology.clone());
    census.update(&state.kv, Vec::new(), topology, usize::MAX).expect("counts");
    census
}

fn lost(topology: &Topology) -> NodeAvailability {
    let down: BTreeSet<NodeId> = topology.nodes_in(NodeState::Down).into_iter().collect();
    let free_bytes = topology.nodes_in(NodeState::Up).into_iter().map(|node| (node, 1 << 30)).collect();
    NodeAvailability { leaving: down.clone(), down, free_bytes }
}

#[test]
fn the_census_follows_changes_in_the_middle_of_its_counts() {
    use crate::kv::{Durability, Kv, memory::MemoryKv};
    let (mut state, seen) = (with_stripes((0..30).map(|key| drawn(key, 9))), MemoryKv::new());
    state.run(MetaOp::Internal(InternalOp::CountStripes)).expect("counts");
    let (mut layout, mut census) = (records("aab bcc def"), StripeCensus::new(Topology::default()));
    let mut exact = 0;
    for step in 100..500 {
        let draw = |what: u32, below: u64| stable_hash(step, NodeId(what)) % below;
        let (node, id) = (NodeId(draw(1, 9) as u32 + 1), draw(2, 30) + 1);
        let shard = ShardId { stripe: StripeId(id), index: draw(3, 6) as u8 };
        let op = match draw(0, 16) {
            0 => file(step, drawn(step, 9)),
            1 => MetaOp::Unlink { parent: InodeId::ROOT, name: name(&(id * 3).to_string()) },
            2 => MetaOp::ReportShards(vec![shard]),
            3..=5 => {
                let new = if draw(4, 4) == 0 { NodeState::Down } else { NodeState::Up };
                layout[node.0 as usize - 1].state = new;
                MetaOp::Internal(InternalOp::SetNodeState { node, state: new })
            }
            _ => MetaOp::MoveShard { shard, from: Some(NodeId(draw(5, 9) as u32 + 1)), to: node },
        };
        drop(state.run(op));
        let mut changes = state.kv.scan(&[keys::STRIPES], &[keys::STRIPES + 1], usize::MAX).expect("reads");
        changes.retain(|(key, value)| seen.get(key).expect("reads").as_ref() != Some(value));
        let batch = WriteBatch { changes: changes.into_iter().map(|(key, value)| (key, Some(value))).collect() };
        let (topology, changes) = (Topology::new(&layout), stripe_changes(&seen, &batch).expect("reads"));
        seen.write(batch, Durability::Process).expect("writes");
        census.update(&state.kv, changes, &topology, 5).expect("follows");

        let (mut files, (totals, _, storage)) = (census.clone(), health(&state.kv).expect("reads"));
        files.leave_out_deleted(&state.kv).expect("reads");
        let found = files.health(&state.kv, &topology, 2).expect("reads");
        assert!(found.1.failures_tolerated <= storage.failures_tolerated, "step {step} claims too much");
        if !census.is_counting() {
            assert_eq!(found, (totals.degraded_stripes, storage), "step {step}");
            let survey = MoveSearch::default().repair(&state.kv, &census, &lost(&topology), (99, 0));
            assert_eq!(survey, repair_survey(&state.kv, &lost(&topology), 99, 0), "step {step}");
            let [followed, fresh] = [census.clone(), counted(&state, &topology)].map(|mut census| {
                census.tally.dependent.retain(|_, stripes| stripes.count > 0);
                census.tally.nodes.retain(|_, shards| shards.all.count > 0);
                let classes = census.tally.classes.into_iter().map(|(class, (amount, _))| (class, amount));
                (census.tally.dependent, classes.collect::<Vec<_>>(), census.tally.nodes, census.tally.flawed)
            });
            assert_eq!(followed, fresh, "step {step}");
            exact += 1;
        }
    }
    assert!((100..380).contains(&exact), "{exact} steps were outside of a count");
}

/// Each update may read one stripe, so a census that is not counting has needed no more.
#[test]
fn a_machine_that_returns_needs_no_recount_and_one_that_stays_down_does() {
    use crate::kv::memory::MemoryKv;
    // The disk of machine `f` is dead all the time.
    let topology = |layout: &str| Topology::new(&records(&format!("{layout}eF")));
    for steps_while_down in [1, 20, 500] {
        let mut state = with_stripes((0..100).map(|key| drawn(key, 9)));
        let mut census = counted(&state, &topology("aaabbcd"));
        let reboots = [["Aaabbcd", "AAAbbcd", "aAAbbcd"], ["aaaBBcd", "aaaBBcd", "aaaBbcd"], ["aaabbCd"; 3]];
        for (id, layouts) in (101..).zip(reboots) {
            for layout in layouts {
                for _ in 0..steps_while_down {
                    census.update(&state.kv, Vec::new(), &topology(layout), 1).expect("counts");
                }
            }
            state.run(file(id, drawn(id, 9))).expect("creates");
            let key = keys::stripe(StripeId(id)).to_vec();
            let batch = WriteBatch { changes: vec![(key.clone(), state.kv.get(&key).expect("reads"))] };
            let changes = stripe_changes(&MemoryKv::new(), &batch).expect("reads");

            census.update(&state.kv, changes, &topology("aaabbcd"), 1).expect("follows");
            assert!(!census.is_counting(), "after {layouts:?}, {steps_while_down} steps each");
            let [followed, fresh] = [census.clone(), counted(&state, &topology("aaabbcd"))].map(|mut census| {
                census.tally.dependent.retain(|_, stripes| stripes.count > 0);
                (census.tally.stripes(|class| class.condition == StripeCondition::Degraded), census.tally.dependent)
            });
            assert_eq!(followed, fresh);
        }
        census.update(&state.kv, Vec::new(), &topology("aAabbcd"), 1).expect("counts");
        assert!(census.is_counting(), "a disk has not returned");
    }
}

#[test]
fn a_search_begins_with_the_weakest_stripes_and_then_finds_each_other_one_once() {
    let state = with_stripes((1..=600).map(|id| if id == 590 { [1, 2, 3, 4, 5, 6] } else { [1, 3, 4, 5, 6, 7] }));
    let topology = Topology::new(&records("ABcdefgh"));
    let (census, mut search, mut found) = (counted(&state, &topology), MoveSearch::default(), Vec::new());
    while found.is_empty() || search.has_more() {
        let survey = search.repair(&state.kv, &census, &lost(&topology), (50, 0)).expect("reads");
        assert_eq!((survey.urgent[0].stripe.id.0, survey.shards), (590, 601));
        found.extend(survey.urgent[1..].iter().map(|found| found.stripe.id.0));
    }
    assert_eq!(found, (1..=600).filter(|id| *id != 590).collect::<Vec<_>>());
}

#[test]
fn a_search_without_places_rests_after_one_lap() {
    let (state, topology) = (with_stripes([[1, 2, 3, 4, 5, 6]; 200]), Topology::new(&records("Abcdef")));
    let (census, mut search) = (counted(&state, &topology), MoveSearch::default());
    let steps = [(); 6].map(|()| {
        let survey = search.repair(&state.kv, &census, &lost(&topology), (50, 0)).expect("reads");
        (survey.unplaceable_shards, search.is_seeking())
    });
    assert_eq!(steps, [(64, true), (128, true), (192, true), (200, false), (200, false), (200, false)]);
}

#[test]
fn a_crowded_stripe_is_spread_with_the_fewest_moves() {
    for (layout, moves, tolerated) in [
        ("aaabbbccc", 2, (1, 0)),
        ("aaaaaabcdefg", 5, (2, 0)),
        ("aabbccdef", 3, (2, 0)),
        ("aabbccabc", 0, (1, 0)),
        ("aaaabcaaa", 0, (0, 0)),
        ("aaa bcdefg", 2, (2, 0)),
        ("abc def gh", 2, (2, 1)),
    ] {
        let (mut state, nodes) = (with_stripes([[1, 2, 3, 4, 5, 6]]), records(layout));
        state.run(MetaOp::SetRebalancing(true)).expect("begins");
        let topology = Topology::new(&nodes);
        let mut targets = RepairTargets::new(topology.clone(), candidates(&nodes), Vec::new(), 0);
        let step = |_: &usize| {
            let cluster = (&counted(&state, &topology), &topology);
            let plan =
                MoveSearch::default().spread(&state.kv, cluster, 9, |stripe| targets.spread(&LeastLoaded, stripe));
            let Some((to, next)) = plan.expect("reads").moves.pop() else { return false };
            state.run(MetaOp::MoveShard { shard: next.shard(), from: next.from(), to }).is_ok()
        };
        assert_eq!((0..20).take_while(step).count(), moves, "{layout}");
        let tally = counted(&state, &topology).tally;
        assert_eq!(tally.weakest(|all| all.machines).zip(tally.weakest(|all| all.racks)), Some(tolerated), "{layout}");
    }
}

/// Regression: the replacement restored nearly everything.
#[test]
fn an_empty_disk_among_full_ones_gets_little_more_than_its_share_of_a_repair() {
    let nodes = records("Abcdefghijklmnopqrstuvwxa");
    let mut full = candidates(&nodes);
    full[..23].iter_mut().for_each(|node| node.used_bytes = 900 << 20);
    let (mut targets, mut counts) = (RepairTargets::new(Topology::new(&nodes), full, Vec::new(), 0), [0; 26]);
    for id in 0..2400 {
        let (stripe, holders) = (&one_stripe(id, 0, 1 << 20).stripes[0], drawn(id, 23).map(|node| NodeId(node + 1)));
        counts[targets.choose(&LeastLoaded, (stripe, 0), &holders[1..], |_, _| false).expect("a node").0 as usize] += 1;
    }
    assert!(counts[2..].iter().all(|count| (70..150).contains(count)), "{counts:?}");
}
