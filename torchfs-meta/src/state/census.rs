//! [`StripeCensus`]: how many stripes have which redundancy. Each metadata node keeps it in memory.
//!
//! It reads all stripes once after the start, and those of a storage node when that fails. Otherwise it follows the records
//! that change, also in the tally from before a failure. So neither the node's return nor a question reads stripes.

use super::keys;
use super::record::StripeRecord;
use super::stripe_walk::{ALL_IDS, StripeSet};
use super::totals::{self, Totals};
use super::tx::{Tx, TxResult, decode};
use crate::kv::{KvRead, WriteBatch};
use crate::topology::{FailureUnit, Tolerance, Topology};
use std::collections::BTreeMap;
use std::ops::Range;
use torchfs_protocol::layout::{Profile, Stripe};
use torchfs_protocol::meta::maintenance::wasted_bytes;
use torchfs_protocol::meta::tolerance::FailureCounts;
use torchfs_protocol::meta::{NodeState, Redundancy, StorageHealth, StripeCondition};
use torchfs_protocol::{NodeId, Result};

/// The number of tallies from before failures that are kept. Each costs as much for a changed stripe as the present one.
const EARLIER_MAX: usize = 4;

/// The encoded record of a stripe before and after a change.
#[derive(Debug)]
pub(crate) struct StripeChange([Option<Vec<u8>>; 2]);

/// What a batch is about to do to the stripes of a state.
pub(crate) fn stripe_changes(state: &dyn KvRead, batch: &WriteBatch) -> Result<Vec<StripeChange>> {
    let changes = batch.changes.iter().filter(|(key, _)| key.first() == Some(&keys::STRIPES));
    changes.map(|(key, value)| Ok(StripeChange([state.get(key)?, value.clone()]))).collect()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StripeClass {
    /// Data and parity shards.
    code: (u8, u8),
    pub condition: StripeCondition,
    pub tolerance: Tolerance,
}

impl StripeClass {
    /// Also returns the nodes of the shards that can be read, and how many of those may be lost.
    pub(super) fn of(stripe: &Stripe, bad: u64, topology: &Topology) -> (Self, Vec<NodeId>, usize) {
        let is_replaced = |index: usize| stripe.nodes[index].is_some_and(|node| topology.is_replaced(node));
        let is_good = |index: usize| bad & 1 << index == 0 && !is_replaced(index);
        let is_up = |node| !topology.is_down(node);
        let good = stripe.nodes.iter().enumerate().filter_map(|(index, node)| node.filter(|_| is_good(index)));
        let (holders, profile) = (good.filter(|node| is_up(*node)).collect::<Vec<_>>(), stripe.shape.profile);
        let spare = (holders.len() + usize::from(profile.parity)).saturating_sub(stripe.shape.stored_shards().count());
        let (condition, tolerance) =
            (Redundancy::of(stripe, is_good, is_up).condition, topology.tolerance(&holders, spare));
        (StripeClass { code: (profile.data, profile.parity), condition, tolerance }, holders, spare)
    }

    /// Without the codec, on which no redundancy depends.
    pub(crate) fn profile(&self) -> Profile {
        Profile { data: self.code.0, parity: self.code.1, ..Profile::DEFAULT }
    }

    pub(crate) fn is_readable(&self) -> bool {
        self.condition <= StripeCondition::Degraded
    }

    /// Whether the stripes are at risk, so that the cluster spreads them by itself.
    pub(crate) fn is_crowded(&self, topology: &Topology) -> bool {
        self.condition == StripeCondition::Whole && self.tolerance.counts().is_below(topology.assured(self.profile()))
    }

    /// Whether rebalancing spreads the stripes.
    pub(crate) fn is_below_target(&self, topology: &Topology) -> bool {
        self.condition == StripeCondition::Whole && self.tolerance.counts().is_below(topology.target(self.profile()))
    }
}

/// A number of stripes or shards, and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Amount {
    pub count: u64,
    pub bytes: u64,
}

impl Amount {
    fn add(&mut self, sign: i64, bytes: u64) {
        self.count = self.count.saturating_add_signed(sign);
        self.bytes = self.bytes.saturating_add_signed(sign * bytes as i64);
    }
}

/// The shards of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NodeCount {
    pub all: Amount,
    pub bad: Amount,
    /// Those that wait for repair only if the node leaves.
    pub movable: Amount,
}

/// Sums over the stripes that are no garbage.
#[derive(Clone, Debug, Default)]
pub(crate) struct StripeTally {
    /// Each with a range that contains the ids of its stripes.
    pub classes: BTreeMap<StripeClass, (Amount, Range<u64>)>,
    pub nodes: BTreeMap<NodeId, NodeCount>,
    /// The shards of readable stripes that are missing, damaged, or the second on a node.
    pub flawed: Amount,
    /// The readable stripes that could not be read without a node, machine or rack.
    pub dependent: BTreeMap<(FailureUnit, NodeId), Amount>,
    pub wasted: Amount,
    /// The first shard of each stripe, which is its longest.
    pub first_shards: Amount,
}

impl StripeTally {
    #[cfg(test)]
    pub(crate) fn of(stripes: &[Stripe], topology: &Topology) -> Self {
        let mut tally = StripeTally::default();
        for stripe in stripes.iter().cloned() {
            tally.add(1, &StripeRecord { stripe, live_bytes: 0, bad: 0, garbage_since: None }, topology);
        }
        tally
    }

    fn add(&mut self, sign: i64, record: &StripeRecord, topology: &Topology) {
        if record.garbage_since.is_some() {
            return;
        }
        let (stripe, id) = (&record.stripe, record.stripe.id.0);
        let (class, holders, spare) = StripeClass::of(stripe, record.bad, topology);
        let (amount, ids) = self.classes.entry(class).or_insert((Amount::default(), id..id));
        amount.add(sign, record.stored_bytes());
        *ids = ids.start.min(id)..ids.end.max(id + 1);
        if amount.count == 0 {
            self.classes.remove(&class);
        }
        self.wasted.add(sign, wasted_bytes(&stripe.shape, record.live_bytes));
        self.first_shards.add(sign, stripe.shape.shard_len(0) as u64);
        for index in stripe.shape.stored_shards() {
            let (bytes, is_flawed) = (stripe.shape.shard_len(index) as u64, record.is_shard_flawed(index));
            let sign_if = |condition: bool| sign * i64::from(condition);
            self.flawed.add(sign_if(is_flawed && class.is_readable()), bytes);
            if let Some(node) = stripe.nodes[index].map(|node| self.nodes.entry(node).or_default()) {
                node.all.add(sign, bytes);
                node.bad.add(sign_if(record.bad & 1 << index != 0), bytes);
                node.movable.add(sign_if(!is_flawed && class.is_readable()), bytes);
            }
        }
        let Tolerance { nodes, machines, racks } = class.tolerance;
        let units = [(FailureUnit::Node, nodes), (FailureUnit::Machine, machines), (FailureUnit::Rack, racks)];
        for (unit, _) in units.into_iter().filter(|(_, tolerated)| *tolerated == 0 && class.is_readable()) {
            for id in topology.indispensable(unit, &holders, spare) {
                self.dependent.entry((unit, id)).or_default().add(sign, 0);
            }
        }
    }

    pub(crate) fn stripes(&self, is_counted: impl Fn(&StripeClass) -> bool) -> u64 {
        self.classes.iter().filter(|(class, _)| is_counted(class)).map(|(_, (amount, _))| amount.count).sum()
    }

    /// The shards that a recount from one topology to another would read.
    fn shards_between(&self, before: &Topology, after: &Topology) -> u64 {
        after.changes_since(before).into_iter().map(|node| self.shards_on(node)).sum()
    }

    /// Whether a node with shards is down in one topology, and was not in the other.
    fn has_failure(&self, before: &Topology, after: &Topology) -> bool {
        after.nodes_in(NodeState::Down).into_iter().any(|node| !before.is_down(node) && self.shards_on(node) > 0)
    }

    fn shards_on(&self, node: NodeId) -> u64 {
        self.nodes.get(&node).map_or(0, |shards| shards.all.count)
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.classes.values().map(|(amount, _)| amount.bytes).sum()
    }

    /// The codes in use. The one with the most bytes is the last.
    pub(crate) fn profiles(&self) -> Vec<Profile> {
        let mut codes = BTreeMap::new();
        for (class, (amount, _)) in &self.classes {
            codes.entry(class.code).or_insert((0, class.profile())).0 += amount.bytes;
        }
        let mut codes: Vec<(u64, Profile)> = codes.into_values().collect();
        codes.sort_by_key(|(bytes, _)| *bytes);
        codes.into_iter().map(|(_, profile)| profile).collect()
    }

    /// What all whole stripes of a code survive.
    pub(crate) fn weakest_whole(&self, profile: Profile) -> Option<FailureCounts> {
        let is_counted = |class: &&StripeClass| class.condition == StripeCondition::Whole && class.profile() == profile;
        self.classes.keys().filter(is_counted).map(|class| class.tolerance.counts()).reduce(FailureCounts::at_most)
    }

    /// The lowest tolerance of a readable stripe.
    pub(crate) fn weakest(&self, of: impl Fn(Tolerance) -> u32) -> Option<u32> {
        self.classes.keys().filter(|class| class.is_readable()).map(|class| of(class.tolerance)).min()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct StripeCensus {
    pub tally: StripeTally,
    topology: Topology,
    recount: Option<Recount>,
    /// Those from before the failures that last.
    earlier: Vec<EarlierTally>,
}

/// All present stripes, counted for the topology before a failure.
#[derive(Clone, Debug)]
struct EarlierTally {
    tally: StripeTally,
    topology: Topology,
}

/// The stripes that are not counted for the present topology yet.
#[derive(Clone, Debug)]
struct Recount {
    stripes: StripeSet,
    next: u64,
    /// The topology for which they are counted, unless this is the first count.
    before: Option<Topology>,
}

impl StripeCensus {
    pub(crate) fn new(topology: Topology) -> Self {
        let recount = Some(Recount { stripes: StripeSet::All, next: 0, before: None });
        StripeCensus { tally: StripeTally::default(), topology, recount, earlier: Vec::new() }
    }

    pub(crate) fn is_counting(&self) -> bool {
        self.recount.is_some()
    }

    /// Whether the tally has each stripe, if only for an earlier topology.
    pub(crate) fn has_all(&self) -> bool {
        self.recount.as_ref().is_none_or(|recount| recount.before.is_some())
    }

    fn add(&mut self, sign: i64, record: &StripeRecord) {
        let waiting = self.recount.as_ref().filter(|recount| record.stripe.id.0 >= recount.next);
        if let Some(topology) = waiting.map_or(Some(&self.topology), |recount| recount.before.as_ref()) {
            self.tally.add(sign, record, topology);
        }
        for EarlierTally { tally, topology } in &mut self.earlier {
            tally.add(sign, record, topology);
        }
    }

    /// Follows all changes since the last view, and reads about `reads` stripes. After an error it is useless.
    pub(crate) fn update(
        &mut self,
        view: &dyn KvRead,
        changes: Vec<StripeChange>,
        present: &Topology,
        mut reads: usize,
    ) -> Result<()> {
        for (sign, bytes) in changes.into_iter().flat_map(|StripeChange([old, new])| [(1, new), (-1, old)]) {
            if let Some(bytes) = bytes {
                self.add(sign, &decode(&[keys::STRIPES], &bytes)?);
            }
        }
        loop {
            self.return_to_earlier(present);
            if self.recount.is_none() {
                self.begin_recount(present);
            }
            let Some(Recount { stripes, next, before }) = &mut self.recount else { return Ok(()) };
            let stop = stripes.visit(&Tx::new(view), *next..u64::MAX, |record| {
                self.tally.add(1, &record, &self.topology);
                before.iter().for_each(|before| self.tally.add(-1, &record, before));
                reads = reads.saturating_sub(1);
                reads > 0
            })?;
            if let Some(stop) = stop {
                *next = stop;
                return Ok(());
            }
            self.recount = None;
        }
    }

    /// Continues with an earlier tally if fewer stripes must be counted for that.
    fn return_to_earlier(&mut self, present: &Topology) {
        // A count is given up only while fewer and fewer nodes are down, so nodes that come and go cannot undo it for ever.
        if self.is_counting() && self.tally.has_failure(&self.topology, present) {
            return;
        }
        let work = |topology: &Topology| self.tally.shards_between(topology, present);
        let nearest = self.earlier.iter().enumerate().min_by_key(|(_, earlier)| work(&earlier.topology));
        if let Some((at, _)) = nearest.filter(|(_, earlier)| work(&earlier.topology) < work(&self.topology)) {
            let EarlierTally { tally, topology } = self.earlier.remove(at);
            (self.tally, self.topology, self.recount) = (tally, topology, None);
        }
    }

    /// Takes on the present topology, and keeps the complete tally if that has a new failure.
    fn begin_recount(&mut self, present: &Topology) {
        let before = std::mem::replace(&mut self.topology, present.clone());
        let changed = present.changes_since(&before);
        self.earlier.retain(|EarlierTally { tally, topology }| {
            tally.has_failure(topology, present) && !tally.has_failure(present, topology)
        });
        if self.tally.has_failure(&before, present) && self.earlier.len() < EARLIER_MAX {
            self.earlier.push(EarlierTally { tally: self.tally.clone(), topology: before.clone() });
        }
        if !changed.is_empty() {
            self.recount = Some(Recount { stripes: StripeSet::On(changed), next: 0, before: Some(before) });
        }
    }

    /// Leaves out the stripes that only deleted files use, and returns the totals. It reads the extents of these files.
    pub(crate) fn leave_out_deleted(&mut self, view: &dyn KvRead) -> Result<Totals> {
        self.earlier.clear();
        Ok(totals::of_named_files(&Tx::new(view), |record| self.add(-1, record))?)
    }

    /// The degraded stripes, and the health. During a count, it claims no tolerance that it does not know.
    pub(crate) fn health(&self, view: &dyn KvRead, present: &Topology, parity: u8) -> Result<(u64, StorageHealth)> {
        let with = |condition| self.tally.stripes(|class| class.condition == condition);
        let mut degraded = self.tally.stripes(|class| class.condition != StripeCondition::Whole);
        let mut tolerated = self.tally.weakest(|all| all.nodes).unwrap_or(u32::MAX).min(parity.into());
        if self.is_counting() {
            let (tx, weakened) = (Tx::new(view), StripeSet::FlawedOrOn(present.nodes_in(NodeState::Down)));
            (degraded, tolerated) = match weakened.visit(&tx, ALL_IDS, |_| false)? {
                Some(_) => (degraded.max(1), 0),
                None => return Ok((0, StorageHealth::whole(least_parity(&tx)?.min(parity)))),
            };
        }
        let (unavailable_stripes, lost_stripes) = (with(StripeCondition::Unavailable), with(StripeCondition::Lost));
        Ok((degraded, StorageHealth { unavailable_stripes, lost_stripes, failures_tolerated: tolerated }))
    }
}

fn least_parity(tx: &Tx<'_>) -> TxResult<u8> {
    Ok(super::parity::ParityCounts::of_all(tx)?.least().unwrap_or(u8::MAX))
}
