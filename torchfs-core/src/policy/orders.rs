//! [`OrderSet`]: the orders of all readers of a cache. Each has its own timeline and advances at its own pace.
//!
//! - An open counts for the order that expects its file nearest to one of its readers.
//! - Time is counted in opens of all orders. An order that makes a quarter of them needs its 100th entry in 400 opens.
//! - Each order has a *window* of entries to prefetch. These count as needed at once, so a paused order keeps them.

use super::OrderName;
use super::eviction::{EvictionPolicy, NextUse, select_victims};
use super::planner::{AffectedFiles, CANDIDATES_MAX, PrefetchPlanner};
use super::prefetch::{CacheView, FetchCandidate, Prefetch, PrefetchFactory, Urgency};
use super::timeline::{DataFile, FileLookup, PreparedSchedule, Timeline};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use std::ops::Range;

/// Most named orders at the same time.
const NAMES_MAX: usize = 1024;

/// After this many opens, those of each order count half. So the paces are those of the latest opens.
const PACE_OPENS: u64 = 4096;

/// An order without opens counts as this much slower than all orders together.
const SLOWNESS_MAX: u64 = 256;

/// The eviction policy orders files by estimated times. So the search for a victim passes this many that must stay.
const STAYING_CANDIDATES_MAX: usize = 64;

/// The orders of a cache. The first has no name: it gets the orders without one, predicted orders, and all other opens.
#[derive(Debug)]
pub struct OrderSet {
    orders: Vec<FollowedOrder>,
    /// The policy of named orders.
    prefetch: PrefetchFactory,
    /// Opens so far.
    clock: u64,
    /// The cache's limit and how far it prefetches, as last seen.
    limit_bytes: u64,
    ahead_bytes_max: u64,
}

#[derive(Debug)]
struct FollowedOrder {
    name: Option<OrderName>,
    planner: PrefetchPlanner,
    recent_opens: u64,
    /// How many opens of all orders happen during 16 of its own.
    opens_per_16: u64,
    window_bytes: u64,
    window_entries: u64,
    /// Files of these lengths go unread, so naming them earns them no place in the cache.
    doubted_lengths: Vec<Range<u64>>,
}

/// One order of an [`OrderSet`], until a name is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OrderIndex(usize);

impl OrderIndex {
    /// The order without a name.
    pub const UNNAMED: OrderIndex = OrderIndex(0);
}

/// The first read of a file by any order.
#[derive(Clone, Copy, Debug)]
struct SoonestUse {
    order: OrderIndex,
    next_use: NextUse,
    /// The estimated number of opens until then. `u64::MAX` if no read is announced.
    wait: u64,
}

impl FollowedOrder {
    fn new(name: Option<OrderName>, planner: PrefetchPlanner) -> FollowedOrder {
        FollowedOrder {
            name,
            planner,
            recent_opens: 0,
            opens_per_16: 16,
            window_bytes: 0,
            window_entries: 0,
            doubted_lengths: Vec::new(),
        }
    }

    fn has_epochs(&self) -> bool {
        self.planner.timeline().last_epoch().is_some()
    }

    /// The estimated number of opens until it reads a place.
    fn wait(&self, place: u64) -> u64 {
        let entries = self.planner.timeline().entries_before(place);
        if entries < self.window_entries { entries } else { entries * self.opens_per_16 / 16 }
    }
}

impl OrderSet {
    /// A set without orders.
    pub fn new(prefetch: Prefetch, limit_bytes: u64) -> OrderSet {
        let orders = vec![FollowedOrder::new(None, PrefetchPlanner::new(prefetch))];
        let prefetch = if prefetch == Prefetch::None { Prefetch::None } else { Prefetch::Schedule };
        let prefetch = PrefetchFactory(Box::new(move || prefetch.policy()));
        OrderSet { orders, prefetch, clock: 0, limit_bytes, ahead_bytes_max: 0 }
    }

    /// Gives each order a policy of the program. None may be announced yet.
    pub fn use_prefetch(&mut self, factory: PrefetchFactory) {
        self.orders[0].planner = PrefetchPlanner::with_timeline(factory.0(), Timeline::default());
        self.prefetch = factory;
    }

    /// The name and the timeline of an order.
    pub fn get(&self, order: OrderIndex) -> (Option<&OrderName>, &Timeline) {
        let order = &self.orders[order.0];
        (order.name.as_ref(), order.planner.timeline())
    }

    /// The name and the timeline of each order.
    pub fn timelines(&self) -> impl Iterator<Item = (Option<&OrderName>, &Timeline)> {
        (0..self.orders.len()).map(|at| self.get(OrderIndex(at)))
    }

    /// How many orders have epochs.
    pub fn count(&self) -> usize {
        self.orders.iter().filter(|order| order.has_epochs()).count()
    }

    fn find(&self, name: Option<&OrderName>) -> Option<usize> {
        self.orders.iter().position(|order| order.name.as_ref() == name)
    }

    /// Adds an epoch to an order. The next use of any file may change.
    /// Fails with `TooLarge` for too many names, or too many entries in all orders. Nothing changes then.
    pub fn announce(&mut self, name: Option<&OrderName>, schedule: PreparedSchedule) -> Result<()> {
        schedule.check_beside(self.timelines().map(|(other, timeline)| (timeline, other == name)))?;
        if let Some(at) = self.find(name) {
            self.orders[at].planner.announce(schedule)?;
        } else if self.orders.len() > NAMES_MAX {
            let message = format!("{NAMES_MAX} named orders are announced, which is the maximum: withdraw some");
            return Err(Error::new(ErrorKind::TooLarge, message));
        } else {
            let mut planner = PrefetchPlanner::with_timeline(self.prefetch.0(), Timeline::lasting());
            planner.announce(schedule)?;
            self.orders.push(FollowedOrder::new(name.cloned(), planner));
        }
        self.divide();
        Ok(())
    }

    /// As [`Timeline::begin`].
    pub fn begin(&mut self, name: &OrderName, epoch: u64) {
        if let Some(at) = self.find(Some(name)) {
            self.orders[at].planner.begin(epoch);
        }
    }

    /// As [`Timeline::finish`]. The next use of any file may change.
    pub fn finish(&mut self, name: &OrderName) {
        if let Some(at) = self.find(Some(name)) {
            self.orders[at].planner.finish();
            self.orders[at].recent_opens = 0;
            self.divide();
        }
    }

    /// Removes epochs of an order, and its name with the last one. The next use of any file may change.
    pub fn forget(&mut self, name: Option<&OrderName>, is_forgotten: impl Fn(u64) -> bool) {
        if let Some(at) = self.find(name) {
            self.orders[at].planner.forget(is_forgotten);
            self.orders.retain(|order| order.name.is_none() || order.has_epochs());
            self.divide();
        }
    }

    /// As [`PrefetchPlanner::listed`].
    pub fn listed(&mut self, first: u64, files: &[DataFile]) {
        self.orders[0].planner.listed(first, files);
    }

    /// The order for which an open of this file counts, and the file with the version that this order contains.
    pub fn reader_of(&self, file: DataFile) -> (OrderIndex, DataFile) {
        let as_announced = |order: &FollowedOrder| order.planner.timeline().as_announced(file.key);
        if self.orders.len() == 1 {
            return (OrderIndex::UNNAMED, as_announced(&self.orders[0]).unwrap_or(file));
        }
        // A file that has changed since it was announced counts as the announced one.
        let changed = || self.orders.iter().filter_map(as_announced).find_map(|listed| self.nearest(listed));
        self.nearest(file).or_else(changed).unwrap_or((OrderIndex::UNNAMED, file))
    }

    /// Of equally near orders, named ones come first.
    fn nearest(&self, file: DataFile) -> Option<(OrderIndex, DataFile)> {
        let mut lookup = FileLookup::new(file.key);
        let distances = self.orders.iter().enumerate().filter_map(|(at, order)| {
            Some((order.planner.timeline().distance_from_readers(&mut lookup)?, order.name.is_none(), at))
        });
        distances.min().map(|(_, _, at)| (OrderIndex(at), file))
    }

    /// Learns that a reader of an order opens a file. Returns the files whose next use has changed.
    pub fn opened(&mut self, order: OrderIndex, file: DataFile) -> AffectedFiles {
        self.clock += 1;
        self.orders[order.0].recent_opens += 1;
        if self.clock.is_multiple_of(PACE_OPENS) {
            self.orders.iter_mut().for_each(|order| order.recent_opens /= 2);
        }
        let affected = self.orders[order.0].planner.opened(file);
        self.divide();
        affected
    }

    /// Sets the pace and the window of each order. Half of the prefetched bytes is divided equally, and half by pace.
    fn divide(&mut self) {
        if self.orders.len() == 1 {
            self.orders[0].window_bytes = self.ahead_bytes_max;
            return;
        }
        // Without an order, files are prefetched by their listing.
        let shares = |order: &FollowedOrder| order.has_epochs() || order.recent_opens > 0;
        let sharing = self.orders.iter().filter(|order| shares(order));
        let (count, opens) = sharing.fold((0, 0), |(count, opens), order| (count + 1, opens + order.recent_opens + 1));
        let (ahead, limit) = (self.ahead_bytes_max, self.limit_bytes);
        for order in &mut self.orders {
            let (own, timeline) = (order.recent_opens + 1, order.planner.timeline());
            let by_pace = (u128::from(ahead) * u128::from(own) / u128::from(opens)) as u64;
            let mean_bytes = timeline.mean_bytes().max(1);
            let for_loader = mean_bytes.saturating_mul(timeline.loader_entries()).min(limit / count / 2);
            order.window_bytes = (ahead / count).midpoint(by_pace).max(for_loader).min(ahead);
            order.window_entries = (order.window_bytes / mean_bytes).max(1);
            order.opens_per_16 = (16 * opens / own).clamp(16, 16 * SLOWNESS_MAX);
        }
    }

    /// The next file of each order that has one to fetch, the one that is needed soonest first.
    pub fn candidates(
        &mut self,
        view: &CacheView<'_>,
        declines: &dyn Fn(Option<&OrderName>, u64) -> bool,
    ) -> Vec<(OrderIndex, FetchCandidate)> {
        if std::mem::replace(&mut self.ahead_bytes_max, view.ahead_bytes_max) != view.ahead_bytes_max {
            self.divide();
        }
        let mut candidates = Vec::new();
        for (at, order) in self.orders.iter_mut().enumerate() {
            let view = CacheView { ahead_bytes_max: order.window_bytes, ..*view };
            let Some(mut wanted) = order.planner.next(&view, &|len| declines(order.name.as_ref(), len)) else {
                continue;
            };
            // A loader opens whole batches at once.
            let timeline = order.planner.timeline();
            let is_due = |place| timeline.entries_before(place) < timeline.loader_entries();
            if order.name.is_some() && wanted.place.is_some_and(is_due) {
                wanted.urgency = Urgency::Urgent;
            }
            candidates.push((OrderIndex(at), wanted));
        }
        candidates.sort_by_key(|(order, wanted)| self.wait_for(*order, wanted));
        candidates
    }

    fn wait_for(&self, order: OrderIndex, wanted: &FetchCandidate) -> u64 {
        wanted.place.map_or(u64::MAX, |place| self.orders[order.0].wait(place))
    }

    /// As [`PrefetchPlanner::started`].
    pub fn started(&mut self, order: OrderIndex, wanted: &FetchCandidate) {
        self.orders[order.0].planner.started(wanted);
    }

    /// As [`PrefetchPlanner::failed`].
    pub fn failed(&mut self, key: FileKey) {
        self.orders.iter_mut().for_each(|order| order.planner.failed(key));
    }

    /// As [`PrefetchPlanner::removed`].
    pub fn removed(&mut self, key: FileKey) {
        self.orders.iter_mut().for_each(|order| order.planner.removed(key));
    }

    /// Returns whether they have changed.
    pub(crate) fn set_doubted_lengths(&mut self, order: OrderIndex, lengths: Vec<Range<u64>>) -> bool {
        let doubted = &mut self.orders[order.0].doubted_lengths;
        std::mem::replace(doubted, lengths) != *doubted
    }

    /// When a file is read next. With one order this is its place. With several it is an estimated time, which changes
    /// with their paces. Orders that doubt files of its length do not count.
    pub fn next_use(&self, key: FileKey, file_bytes: Option<u64>) -> NextUse {
        match self.soonest_use(key, file_bytes) {
            SoonestUse { next_use: NextUse::At(_), wait, .. } if self.count() > 1 => NextUse::At(self.clock + wait),
            soonest => soonest.next_use,
        }
    }

    fn soonest_use(&self, key: FileKey, file_bytes: Option<u64>) -> SoonestUse {
        let mut soonest = SoonestUse { order: OrderIndex::UNNAMED, next_use: NextUse::Unknown, wait: u64::MAX };
        let mut lookup = FileLookup::new(key);
        for (at, order) in self.orders.iter().enumerate() {
            if file_bytes.is_some_and(|bytes| order.doubted_lengths.iter().any(|lengths| lengths.contains(&bytes))) {
                continue;
            }
            match order.planner.timeline().next_use_of(&mut lookup) {
                next_use @ NextUse::At(place) if order.wait(place) < soonest.wait => {
                    soonest = SoonestUse { order: OrderIndex(at), next_use, wait: order.wait(place) };
                }
                NextUse::Read if soonest.next_use == NextUse::Unknown => soonest.next_use = NextUse::Read,
                NextUse::At(_) | NextUse::Read | NextUse::Unknown => {}
            }
        }
        soonest
    }

    /// As [`PrefetchPlanner::victims`]. Files of other orders may leave if they are needed later than the wanted one.
    pub fn victims(
        &self,
        eviction: &dyn EvictionPolicy,
        (order, wanted): (OrderIndex, &FetchCandidate),
        bytes: u64,
        bytes_of: &dyn Fn(FileKey) -> u64,
        is_protected: &dyn Fn(FileKey) -> bool,
    ) -> Option<Vec<FileKey>> {
        let own = &self.orders[order.0].planner;
        if self.orders.len() == 1 {
            return own.victims(eviction, wanted, bytes, bytes_of, is_protected);
        }
        let wait = self.wait_for(order, wanted);
        let may_leave = |key| match self.soonest_use(key, None) {
            SoonestUse { next_use: NextUse::At(_), order: other, wait: later } if other != order => later > wait,
            soonest => own.is_used_later(wanted, soonest.next_use),
        };
        let staying_max = match (eviction.follows_next_use(), self.count()) {
            (false, _) => CANDIDATES_MAX,
            (true, 1) => 0,
            (true, _) => STAYING_CANDIDATES_MAX,
        };
        let mut staying = 0;
        let judged = eviction.candidates().take(CANDIDATES_MAX).map(|key| (key, may_leave(key)));
        let judged = judged.take_while(|&(_, may_leave)| {
            staying += usize::from(!may_leave);
            staying <= staying_max
        });
        let is_free = |key| !self.orders[0].planner.policy_expects(key) && !is_protected(key);
        let allowed = judged.filter(|&(key, may_leave)| may_leave && is_free(key));
        select_victims(allowed.map(|(key, _)| key), bytes, bytes_of)
    }
}

#[cfg(test)]
#[path = "orders_test.rs"]
mod tests;
