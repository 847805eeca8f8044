//! [`MoveSearch`]: finds the next shards to restore or move. The census tells where to look.
//!
//! Each step continues where the last one has ended, and reads a bounded number of stripes. There is one search for each
//! number of tolerated failures, so the stripes closest to a loss are found first.

use super::balance::{BalancePlan, NodeBalance, is_rebalancing};
use super::census::{StripeCensus, StripeClass};
use super::record::StripeRecord;
use super::repair_survey::{NodeAvailability, RepairSurvey, UrgentStripes};
use super::stripe;
use super::stripe_walk::{ALL_IDS, SearchCursor, StripeSet};
use super::tx::{Tx, TxResult};
use crate::kv::KvRead;
use crate::topology::Topology;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use torchfs_protocol::layout::Stripe;
use torchfs_protocol::meta::{ShardMove, StripeCondition};
use torchfs_protocol::{NodeId, Result, StripeId};

#[derive(Clone, Debug, Default)]
pub(crate) struct MoveSearch {
    repair: BTreeMap<u32, SearchCursor>,
    spread: BTreeMap<u32, SearchCursor>,
    balance: SearchCursor,
    /// The stripes of the last plan for which no node has asked yet.
    pub carried: Vec<StripeId>,
}

/// The ranges of ids that have these classes, by urgency.
fn ranges<'a>(classes: impl Iterator<Item = (u32, &'a Range<u64>)>) -> BTreeMap<u32, Range<u64>> {
    let mut ranges = BTreeMap::new();
    for (urgency, ids) in classes {
        let all = ranges.entry(urgency).or_insert(ids.clone());
        *all = all.start.min(ids.start)..all.end.max(ids.end);
    }
    ranges
}

impl MoveSearch {
    fn cursors(&self) -> impl Iterator<Item = &SearchCursor> {
        self.repair.values().chain(self.spread.values()).chain([&self.balance]).filter(|cursor| cursor.next > 0)
    }

    /// Whether a search is in the middle of its stripes.
    pub(crate) fn has_more(&self) -> bool {
        self.cursors().next().is_some()
    }

    /// Whether one has too little, and stripes that it has not seen with the present nodes.
    pub(crate) fn is_seeking(&self) -> bool {
        self.cursors().any(|cursor| cursor.wants_more && cursor.last_count.is_none())
    }

    fn carried(&self, tx: &Tx<'_>) -> TxResult<Vec<StripeRecord>> {
        let found = self.carried.iter().map(|id| stripe::find(tx, *id)).collect::<TxResult<Vec<_>>>()?;
        Ok(found.into_iter().flatten().filter(|record| record.garbage_since.is_none()).collect())
    }

    /// As [`repair_survey`](super::repair_survey()), with the numbers of the census.
    pub(crate) fn repair(
        &mut self,
        view: &dyn KvRead,
        census: &StripeCensus,
        nodes: &NodeAvailability,
        (limit, round): (usize, u32),
    ) -> Result<RepairSurvey> {
        let (tx, tally, mut found) = (&Tx::new(view), &census.tally, UrgentStripes::new(nodes, limit, round));
        self.carried(tx)?.into_iter().for_each(|record| _ = found.add(record, u32::MAX));
        let is_draining = !nodes.leaving.is_subset(&nodes.down);
        let classes = tally.classes.iter().filter(|(class, _)| {
            class.condition == StripeCondition::Degraded || is_draining && class.condition == StripeCondition::Whole
        });
        let mut levels = ranges(classes.map(|(class, (_, ids))| (class.tolerance.nodes, ids)));
        // The last search takes all, also what the census does not know yet.
        levels.pop_last();
        levels.insert(u32::MAX, ALL_IDS);
        self.repair.retain(|level, _| levels.contains_key(level));
        self.repair.values_mut().for_each(|cursor| cursor.wants_more = false);
        let set = StripeSet::FlawedOrOn(nodes.leaving.iter().copied().collect());
        for (level, ids) in levels {
            if found.has_room(level) {
                let each = |record| (found.add(record, level), found.has_room(level));
                self.repair.entry(level).or_default().advance(tx, &set, ids, each)?;
            }
        }
        let leaving = || nodes.leaving.iter().map(|node| (*node, tally.nodes.get(node).copied().unwrap_or_default()));
        let waiting = || leaving().map(|(_, shards)| shards.movable).chain([tally.flawed]);
        let (all, shards) = (self.repair.get(&u32::MAX), waiting().map(|amount| amount.count).sum());
        Ok(RepairSurvey {
            urgent: found.into_list(),
            shards,
            bytes: waiting().map(|amount| amount.bytes).sum(),
            unplaceable_shards: all.map_or(0, |all| all.count.max(all.last_count.unwrap_or(0))).min(shards),
            unreadable_stripes: tally.stripes(|class| !class.is_readable()),
            leaving: leaving().filter(|_| census.has_all()).map(|(node, shards)| (node, shards.all.count)).collect(),
        })
    }

    /// Plans one move for each of at most `limit` crowded stripes, if `choose` has one. During a rebalancing, it also takes
    /// those that await one.
    pub(crate) fn spread(
        &mut self,
        view: &dyn KvRead,
        (census, topology): (&StripeCensus, &Topology),
        limit: usize,
        mut choose: impl FnMut(&Stripe) -> Option<(NodeId, ShardMove)>,
    ) -> Result<BalancePlan> {
        let mut crowded = census.tally.classes.clone();
        let is_due = if is_rebalancing(view)? { StripeClass::is_below_target } else { StripeClass::is_crowded };
        crowded.retain(|class, _| is_due(class, topology));
        let levels = ranges(crowded.iter().map(|(class, (_, ids))| (class.tolerance.machines, ids)));
        self.spread.retain(|level, _| levels.contains_key(level));
        let (tx, mut moves, mut planned) = (&Tx::new(view), Vec::new(), BTreeSet::new());
        for (level, ids) in levels {
            let mut has_room = moves.len() < limit;
            let mut add = |StripeRecord { stripe, bad, .. }| {
                let class = StripeClass::of(&stripe, bad, topology).0;
                let is_due = class.tolerance.machines == level && crowded.contains_key(&class);
                if is_due && moves.len() < limit && planned.insert(stripe.id) {
                    moves.extend(choose(&stripe));
                }
                (0, moves.len() < limit)
            };
            self.carried(tx)?.into_iter().for_each(|record| has_room = add(record).1);
            let cursor = self.spread.entry(level).or_default();
            cursor.wants_more = false;
            if has_room {
                cursor.advance(tx, &StripeSet::All, ids, add)?;
            }
        }
        let shard_bytes = crowded.iter().map(|(class, (amount, _))| amount.bytes / class.profile().shards() as u64);
        Ok(BalancePlan { moves, bytes: shard_bytes.sum() })
    }

    /// Plans at most `limit` moves from fuller nodes to emptier ones. `None` if no stripe has one.
    pub(crate) fn balance(
        &mut self,
        view: &dyn KvRead,
        mut balance: NodeBalance,
        limit: usize,
    ) -> Result<Option<BalancePlan>> {
        let (tx, bytes, mut moves) = (&Tx::new(view), balance.surplus_bytes(), BTreeMap::new());
        let mut add = |record: StripeRecord| {
            let (id, before) = (record.stripe.id, moves.len());
            if before < limit && !moves.contains_key(&id) {
                moves.extend(balance.take_move(&record.stripe, record.bad).map(|next| (id, next)));
            }
            ((moves.len() - before) as u64, moves.len() < limit)
        };
        if bytes > 0 && self.carried(tx)?.into_iter().all(|record| add(record).1) {
            self.balance.advance(tx, &StripeSet::All, ALL_IDS, add)?;
        }
        if bytes == 0 || moves.is_empty() && (self.balance.next, self.balance.last_count) == (0, Some(0)) {
            self.end_balance();
            return Ok(None);
        }
        Ok(Some(BalancePlan { moves: moves.into_values().collect(), bytes }))
    }

    pub(crate) fn end_balance(&mut self) {
        self.balance = SearchCursor::default();
    }

    /// Notes that this plan only repairs.
    pub(crate) fn postpone_moves(&mut self) {
        self.spread.values_mut().chain([&mut self.balance]).for_each(|cursor| cursor.wants_more = false);
    }
}
