//! [`PrefetchPlanner`]: the timeline of one order and its prefetch policy.

use super::prefetch::{CacheView, FetchCandidate, PREDICTED_EPOCHS, Prefetch, PrefetchEvent, PrefetchPolicy, Urgency};
use super::timeline::{DataFile, PreparedSchedule, Timeline};
use crate::error::Result;
use crate::ids::FileKey;
use crate::policy::eviction::{EvictionPolicy, NextUse, select_victims};

/// Most eviction candidates that are examined for one file.
pub const CANDIDATES_MAX: usize = 4096;

/// Knows when files are read next, as far as that is announced or predicted. Chooses the next file to fetch, and what
/// may be evicted for it.
#[derive(Debug)]
pub struct PrefetchPlanner {
    timeline: Timeline,
    policy: Box<dyn PrefetchPolicy>,
}

/// The files whose [next use](crate::policy::eviction::NextUse) has changed. The eviction policy must be told by
/// [`CacheEvent::NextUse`](crate::policy::eviction::CacheEvent::NextUse).
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the eviction policy has to be told"]
pub enum AffectedFiles {
    /// Only these.
    Keys(Vec<FileKey>),
    /// Any file in the cache.
    All,
}

impl AffectedFiles {
    /// The keys of these files, given all keys in the cache. Some may not be in the cache. Eviction policies ignore
    /// those.
    pub fn keys(self, held: impl IntoIterator<Item = FileKey>) -> Vec<FileKey> {
        match self {
            AffectedFiles::Keys(keys) => keys,
            AffectedFiles::All => held.into_iter().collect(),
        }
    }
}

impl PrefetchPlanner {
    /// A planner without orders.
    pub fn new(prefetch: Prefetch) -> PrefetchPlanner {
        PrefetchPlanner::with_timeline(prefetch.policy(), Timeline::default())
    }

    /// A planner for the orders of a timeline.
    pub fn with_timeline(policy: Box<dyn PrefetchPolicy>, timeline: Timeline) -> PrefetchPlanner {
        PrefetchPlanner { timeline, policy }
    }

    /// Adds the order of an epoch. The next use of any file may change.
    pub fn announce(&mut self, schedule: impl Into<PreparedSchedule>) -> Result<()> {
        self.timeline.announce(schedule)
    }

    /// As [`Timeline::begin`].
    pub fn begin(&mut self, epoch: u64) {
        self.timeline.begin(epoch);
    }

    /// As [`Timeline::finish`].
    pub(super) fn finish(&mut self) {
        self.timeline.finish();
    }

    /// Removes the orders of some epochs. The next use of any file may change.
    pub fn forget(&mut self, is_forgotten: impl Fn(u64) -> bool) {
        self.timeline.forget(is_forgotten);
    }

    /// Learns files of a directory in the order of their names: see [`PrefetchEvent::Listed`].
    pub fn listed(&mut self, first: u64, files: &[DataFile]) {
        self.policy.note(PrefetchEvent::Listed { first, files }, &mut self.timeline);
    }

    /// Learns that a file is opened for reading. Returns the files whose next use has changed.
    pub fn opened(&mut self, file: DataFile) -> AffectedFiles {
        let revision = self.timeline.revision();
        let passed = self.timeline.opened(file.key);
        self.policy.note(PrefetchEvent::Opened(file), &mut self.timeline);
        if self.timeline.revision() == revision { AffectedFiles::Keys(passed) } else { AffectedFiles::All }
    }

    /// The next file to fetch, if any. The caller frees space with [`PrefetchPlanner::victims`], then calls
    /// [`PrefetchPlanner::started`]. If there is no space, it asks again after the next open.
    ///
    /// The policy sees an announced file as cached if the caller `declines` its length.
    pub fn next(&mut self, view: &CacheView<'_>, declines: &dyn Fn(u64) -> bool) -> Option<FetchCandidate> {
        let is_announced = self.timeline.epoch().is_some_and(|epoch| epoch < PREDICTED_EPOCHS);
        let is_declined = |key| is_announced && self.timeline.as_announced(key).is_some_and(|it| declines(it.bytes));
        let view = &CacheView { is_held: &|key| (view.is_held)(key) || is_declined(key), ..*view };
        // A policy of a program may break its contract.
        let is_allowed = |it: &FetchCandidate| (1..=view.limit_bytes).contains(&it.bytes) && !(view.is_held)(it.key);
        self.policy.next(&self.timeline, view).filter(is_allowed)
    }

    /// Learns that a file is being fetched, and is in the cache from now on.
    pub fn started(&mut self, wanted: &FetchCandidate) {
        self.policy.note(PrefetchEvent::Started(wanted), &mut self.timeline);
    }

    /// Learns that a fetch failed. The file is not prefetched again: a reader that opens it fetches it.
    pub fn failed(&mut self, key: FileKey) {
        self.policy.note(PrefetchEvent::Failed(key), &mut self.timeline);
    }

    /// Learns that a file left the cache.
    pub fn removed(&mut self, key: FileKey) {
        self.policy.note(PrefetchEvent::Removed(key), &mut self.timeline);
    }

    /// When a file is read next.
    #[cfg(test)]
    pub fn next_use(&self, key: FileKey) -> NextUse {
        self.timeline.next_use(key)
    }

    /// The announced orders, and how far they are read.
    pub fn timeline(&self) -> &Timeline {
        &self.timeline
    }

    /// As [`PrefetchPolicy::expects`].
    pub fn policy_expects(&self, key: FileKey) -> bool {
        self.policy.expects(key)
    }

    /// Whether a file with this next use may be evicted for the wanted one.
    pub fn is_used_later(&self, wanted: &FetchCandidate, next_use: NextUse) -> bool {
        match (next_use, wanted.place) {
            (NextUse::At(needed), Some(place)) if needed > place => {
                let in_epoch = self.timeline.epoch_places(place).is_some_and(|places| places.contains(&needed));
                wanted.urgency == Urgency::Urgent || !in_epoch
            }
            (NextUse::At(_), _) => false,
            (NextUse::Read | NextUse::Unknown, _) => true,
        }
    }

    /// Chooses what to evict so that `bytes` more fit for a prefetched file: the first of the eviction policy's
    /// candidates that may leave. `None` if they are not enough. Nothing is evicted by this call.
    ///
    /// If the eviction policy does not order candidates by their next use, only the first [`CANDIDATES_MAX`] are
    /// examined. In large caches, [`EvictionKind::Schedule`](crate::policy::eviction::EvictionKind::Schedule) follows
    /// announced orders best.
    pub fn victims(
        &self,
        eviction: &dyn EvictionPolicy,
        wanted: &FetchCandidate,
        bytes: u64,
        bytes_of: &dyn Fn(FileKey) -> u64,
        is_protected: &dyn Fn(FileKey) -> bool,
    ) -> Option<Vec<FileKey>> {
        let next_uses = eviction.candidates().take(CANDIDATES_MAX).map(|key| (key, self.timeline.next_use(key)));
        // All candidates after this one are needed sooner.
        let is_last = |next_use| eviction.follows_next_use() && !self.is_used_later(wanted, next_use);
        let next_uses = next_uses.take_while(|&(_, next_use)| !is_last(next_use));
        let allowed =
            next_uses.filter(|&(key, next_use)| !self.policy.expects(key) && self.is_used_later(wanted, next_use));
        select_victims(allowed.map(|(key, _)| key).filter(|&key| !is_protected(key)), bytes, bytes_of)
    }
}
