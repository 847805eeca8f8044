//! Matches the reads of a batch with the records of the orders.
//!
//! Reads are first taken from the latest order of their caller, for as long as each is the next entry there. All orders
//! are searched only for the reads that interrupt this.

use super::group::PrefetchedRecord;
use super::part::RecordKey;
use super::{OrderRegistry, RecordOrders, TakenEntry};
use crate::policy::{DataFile, OrderName};
use std::ops::Range;

/// The reads of a batch that take the lock of an order together.
const READS_PER_LOCK: usize = 256;

/// The reads of a batch's first search in all orders: so many show where a worker is. Each further search has twice as many.
const SEARCHED_READS_MIN: usize = 2;

/// What the orders have for a read.
#[derive(Debug)]
pub(in crate::client) enum ExpectedRead {
    Prefetched(PrefetchedRecord),
    /// An order names it, but has not fetched it.
    Unfetched,
    /// An order names it, but has backed off.
    Declined,
    Unexpected,
}

impl RecordOrders {
    /// Counts each read of a batch for the order that expects it soonest, and starts the next fetches.
    pub fn take(&self, reads: &[(DataFile, Range<u64>)]) -> Vec<ExpectedRead> {
        let mut taken = vec![None; reads.len()];
        let registry = self.registry.read();
        let mut latest = self.callers.latest();
        let mut searched = SEARCHED_READS_MIN;
        let mut done = 0;
        while done < reads.len() {
            if let Some(name) = &latest {
                let step = done..reads.len().min(done + READS_PER_LOCK);
                done += self.take_next(&registry, name, &reads[step.clone()], &mut taken[step.clone()]);
                if done == step.end {
                    continue;
                }
            }

            let step = done..reads.len().min(done + searched);
            // Each further round follows a read that has taken the chosen entry of an order.
            for _ in 0..registry.orders.len() {
                if self.take_from_nearest(&registry, &reads[step.clone()], &mut taken[step.clone()]) {
                    break;
                }
            }
            if let Some(last) = taken[step.clone()].iter().flatten().next_back() {
                self.callers.set_latest(&last.name);
                latest = Some(last.name.clone());
            }
            done = step.end;
            searched = READS_PER_LOCK.min(2 * searched);
        }
        drop(registry);

        self.count(reads.iter().zip(&taken).filter_map(|((file, _), taken)| Some((*file, taken.as_ref()?))));
        let expected = |taken: Option<TakenEntry>| match taken {
            Some(taken) if taken.is_declined => ExpectedRead::Declined,
            Some(taken) => taken.record.map_or(ExpectedRead::Unfetched, ExpectedRead::Prefetched),
            None => ExpectedRead::Unexpected,
        };
        taken.into_iter().map(expected).collect()
    }

    /// Takes the first reads from one order, while each is the next entry of a worker. Returns their number.
    fn take_next(
        &self,
        registry: &OrderRegistry,
        name: &OrderName,
        reads: &[(DataFile, Range<u64>)],
        taken: &mut [Option<TakenEntry>],
    ) -> usize {
        let Some(order) = registry.orders.get(name) else { return 0 };
        let mut order = order.lock();
        let mut count = 0;
        for (file, range) in reads {
            let key = RecordKey::new(file.key, range);
            let Some((place, 0)) = order.planner.find(key) else { break };
            taken[count] = order.take(name, key, place);
            count += 1;
        }
        if count > 0 {
            self.prefetch_in(registry, &mut order);
        }
        count
    }

    /// Fills the gaps of `taken`. Returns whether each chosen order still had its entry.
    fn take_from_nearest(
        &self,
        registry: &OrderRegistry,
        reads: &[(DataFile, Range<u64>)],
        taken: &mut [Option<TakenEntry>],
    ) -> bool {
        let keys: Vec<RecordKey> = reads.iter().map(|(file, range)| RecordKey::new(file.key, range)).collect();
        let mut nearest: Vec<Option<(u64, usize)>> = vec![None; reads.len()];
        for (number, order) in registry.orders.values().enumerate() {
            let order = order.lock();
            for at in (0..reads.len()).filter(|&at| taken[at].is_none()) {
                if let Some((_, distance)) = order.planner.find(keys[at])
                    && nearest[at].is_none_or(|(other, _)| distance < other)
                {
                    nearest[at] = Some((distance, number));
                }
            }
        }

        let mut has_all = true;
        for (number, (name, order)) in registry.orders.iter().enumerate() {
            let mut own = (0..reads.len()).filter(|&at| nearest[at].is_some_and(|(_, it)| it == number)).peekable();
            if own.peek().is_none() {
                continue;
            }
            let mut order = order.lock();
            for at in own {
                let (file, range) = &reads[at];
                match order.planner.find(keys[at]) {
                    Some((_, distance))
                        if distance > order.planner.drift()
                            && *range == (0..file.bytes)
                            && self.is_on_timeline(*file) => {}
                    Some((place, _)) => taken[at] = order.take(name, keys[at], place),
                    None => has_all = false,
                }
            }
            self.prefetch_in(registry, &mut order);
        }
        has_all
    }
}
