//! [`PrefetchedFiles`]: keeps the [`ReadTally`] of each file that a timeline has prefetched, until its epoch is done with it.

use super::Index;
use super::backoff::{BackoffReport, PrefetchBackoff, ProbeBudget, ReadTally};
use super::entry::CacheEntry;
use crate::ids::FileKey;
use crate::policy::OrderName;
use crate::policy::eviction::NextUse;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Each open examines so many files, in turn.
const EXAMINED_PER_OPEN: usize = 4;

/// A closed file may be opened again at once, and a read-only mount closes files between two reads.
const IDLE_TIME: Duration = Duration::from_secs(2);

/// It has at most the files of the cache.
#[derive(Debug, Default)]
pub(super) struct PrefetchedFiles {
    pub probes: Arc<ProbeBudget>,
    backoffs: Vec<(Option<OrderName>, Arc<PrefetchBackoff>)>,
    files: BTreeMap<FileKey, PrefetchedFile>,
    examined: Option<FileKey>,
}

#[derive(Debug)]
struct PrefetchedFile {
    name: Option<OrderName>,
    epoch: u64,
    tally: Arc<ReadTally>,
    /// Its unread bytes, and since when nothing has happened to it.
    idle: Option<(u64, Instant)>,
}

impl PrefetchedFiles {
    fn backoff(&self, name: Option<&OrderName>) -> Option<&Arc<PrefetchBackoff>> {
        self.backoffs.iter().find(|(other, _)| other.as_ref() == name).map(|(_, backoff)| backoff)
    }

    pub fn declines(&self, name: Option<&OrderName>, len: u64) -> bool {
        self.backoff(name).is_some_and(|backoff| backoff.declines(len))
    }

    pub fn take_report(&self, name: Option<&OrderName>) -> BackoffReport {
        self.backoff(name).map(|backoff| backoff.take_report()).unwrap_or_default()
    }

    pub fn add(&mut self, name: Option<&OrderName>, epoch: u64, entry: &CacheEntry) {
        let backoff = self.backoff(name).cloned().unwrap_or_else(|| {
            let backoff = PrefetchBackoff::new(self.probes.clone());
            self.backoffs.push((name.cloned(), backoff.clone()));
            backoff
        });
        let tally = backoff.tally(entry.len, entry.len, true);
        entry.tally.get_or_init(|| Arc::downgrade(&tally));
        self.files.insert(entry.key, PrefetchedFile { name: name.cloned(), epoch, tally, idle: None });
    }

    /// Settles a file that has left the cache.
    pub fn remove(&mut self, key: FileKey) {
        self.files.remove(&key);
    }
}

impl Index {
    /// Call this when epochs of a name are withdrawn or replaced.
    pub(super) fn excuse_prefetched(&mut self, name: Option<&OrderName>, is_withdrawn: impl Fn(u64) -> bool) {
        let Index { prefetched, residency, .. } = self;
        let Some(backoff) = prefetched.backoff(name).cloned() else { return };
        backoff.excusing(|| prefetched.files.retain(|_, file| file.name.as_ref() != name || !is_withdrawn(file.epoch)));
        if !residency.timelines().any(|(other, timeline)| other == name && timeline.last_epoch().is_some()) {
            prefetched.backoffs.retain(|(other, _)| other.as_ref() != name);
        }
    }

    /// Settles some files that stay in the cache, if nothing more of them is read in their epoch.
    pub(super) fn examine_prefetched(&mut self, now: Instant) {
        let Index { prefetched, residency, open, .. } = self;
        for _ in 0..EXAMINED_PER_OPEN {
            let after = prefetched.examined.take().map_or(Bound::Unbounded, Bound::Excluded);
            let Some((&key, file)) = prefetched.files.range_mut((after, Bound::Unbounded)).next() else { continue };
            prefetched.examined = Some(key);

            let is_open = residency.get(key).is_some_and(|resident| open.contains_key(&resident.content.name));
            let mut own = residency.timelines().filter(|(name, _)| *name == file.name.as_ref());
            let is_expected = own.any(|(_, timeline)| match timeline.next_use(key) {
                NextUse::At(place) => timeline.epoch_bytes(place).is_some_and(|(epoch, _)| epoch <= file.epoch),
                NextUse::Read | NextUse::Unknown => false,
            });
            let unread = file.tally.unread_bytes();
            let since = file.idle.filter(|&(before, _)| before == unread).map_or(now, |(_, since)| since);
            file.idle = (!is_open && !is_expected).then_some((unread, since));
            if unread == 0 || (file.idle.is_some() && now >= since + IDLE_TIME) {
                prefetched.files.remove(&key);
            }
        }
    }
}
