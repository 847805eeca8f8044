//! Eviction policies: in which order files leave a full cache. An [`EvictionPolicy`] is a pure decision over ids and
//! events.

#[cfg(any(test, feature = "test-util"))]
pub mod conformance;
mod farthest_use;
mod fifo;
mod filo;
mod lfu;
mod lru;

pub use farthest_use::Belady;
pub use fifo::Fifo;
pub use filo::Filo;
pub use lfu::Lfu;
pub use lru::Lru;

use crate::error::{Error, ErrorKind};
use crate::ids::FileKey;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use std::fmt::{self, Debug};
use std::str::FromStr;

/// What happened to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheEvent {
    /// It was added to the cache.
    Added(FileKey),
    /// It was opened for reading.
    Used(FileKey),
    /// Its next use has changed. Follows [`CacheEvent::Added`] if the next use is known.
    NextUse(FileKey, NextUse),
    /// It left the cache, because it was evicted, or replaced by a newer version.
    Removed(FileKey),
}

/// When a file is read next, according to the announced orders.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NextUse {
    /// No announced order contains it.
    #[default]
    Unknown,
    /// It was read as announced, and no later entry is known.
    Read,
    /// At this place, counted through all announced orders.
    At(u64),
}

/// Decides what leaves a full cache.
///
/// # Contract for implementors
/// Pure: decisions depend on the events only. The candidates are the files that were added and not removed since, each
/// once. Those that are [not evictable](Self::set_evictable) may be left out. Choosing one does not remove it:
/// [`CacheEvent::Removed`] follows.
///
/// [`CacheBuilder::eviction_with`](crate::cache::CacheBuilder::eviction_with) takes an implementation, and `conformance::run` tests it.
pub trait EvictionPolicy: Debug + Send {
    /// Its name in settings and statistics.
    fn name(&self) -> &'static str;

    /// Records an event.
    fn note(&mut self, event: CacheEvent);

    /// A file is now in use or pinned, or no longer is. An added file is evictable. This does not change its rank.
    ///
    /// If a policy keeps such files among its candidates, each search for a victim may pass all of them.
    fn set_evictable(&mut self, _file: FileKey, _is_evictable: bool) {}

    /// The files, in the order in which they should leave.
    fn candidates(&self) -> Box<dyn Iterator<Item = FileKey> + '_>;

    /// Whether candidates are ordered by their next use: unknown ones, read ones, then the others, the furthest first.
    /// The search for a file that is needed late can then stop early.
    fn follows_next_use(&self) -> bool {
        false
    }

    /// The next file to evict. Files for which `is_protected` returns true stay: they are open or pinned.
    /// Where the cache evicts many files at once, it follows [`candidates`](Self::candidates) instead.
    fn victim(&self, is_protected: &dyn Fn(FileKey) -> bool) -> Option<FileKey> {
        self.candidates().find(|&key| !is_protected(key))
    }
}

/// The first candidates that free `bytes` together, or `None` if all of them are not enough. Nothing is evicted by this
/// call.
pub fn select_victims(
    candidates: impl Iterator<Item = FileKey>,
    bytes: u64,
    bytes_of: impl Fn(FileKey) -> u64,
) -> Option<Vec<FileKey>> {
    let (mut candidates, mut chosen, mut freed) = (candidates, Vec::new(), 0);
    while freed < bytes {
        let victim = candidates.next()?;
        freed += bytes_of(victim);
        chosen.push(victim);
    }
    // A large victim may make earlier ones unnecessary.
    chosen.retain(|&victim| {
        let spare = freed - bytes >= bytes_of(victim);
        freed -= if spare { bytes_of(victim) } else { 0 };
        !spare
    });
    Some(chosen)
}

/// The policies by name, for settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EvictionKind {
    /// [`Fifo`].
    Fifo,
    /// [`Lru`].
    Lru,
    /// [`Lfu`].
    Lfu,
    /// [`Filo`].
    Filo,
    /// [`Belady`].
    #[default]
    Schedule,
}

impl EvictionKind {
    /// All policies.
    pub const ALL: [EvictionKind; 5] =
        [EvictionKind::Fifo, EvictionKind::Filo, EvictionKind::Lru, EvictionKind::Lfu, EvictionKind::Schedule];

    /// Its name.
    pub fn name(self) -> &'static str {
        self.policy().name()
    }

    /// A policy with this name, for an empty cache.
    pub fn policy(self) -> Box<dyn EvictionPolicy> {
        match self {
            EvictionKind::Fifo => Box::new(Fifo::default()),
            EvictionKind::Lru => Box::new(Lru::default()),
            EvictionKind::Lfu => Box::new(Lfu::default()),
            EvictionKind::Filo => Box::new(Filo::default()),
            EvictionKind::Schedule => Box::new(Belady::default()),
        }
    }
}

impl From<EvictionKind> for Box<dyn EvictionPolicy> {
    fn from(eviction: EvictionKind) -> Self {
        eviction.policy()
    }
}

impl fmt::Display for EvictionKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// The names, for messages.
const EVICTIONS: &str = "fifo, filo, lru, lfu or schedule";

impl FromStr for EvictionKind {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        let unknown = || Error::new(ErrorKind::InvalidInput, format!("'{name}' is no eviction policy: {EVICTIONS}"));
        EvictionKind::ALL.into_iter().find(|eviction| eviction.name() == name).ok_or_else(unknown)
    }
}

/// Files in the order in which they leave. Lower ranks leave first. Files of one rank leave in the order in which they
/// got that rank.
#[derive(Debug, Default)]
struct EvictionQueue {
    places: FxHashMap<FileKey, QueuePosition>,
    /// Only the evictable files. The others keep their positions, and return to them.
    keys: BTreeSet<(QueuePosition, FileKey)>,
    moves: u64,
}

/// The middle of the number range. Files at the front of a rank get lower numbers, files at its end higher ones.
const MIDDLE: u64 = u64::MAX / 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePosition {
    rank: u64,
    number: u64,
}

impl EvictionQueue {
    fn move_to_end_of(&mut self, rank: u64, key: FileKey) {
        self.moves += 1;
        self.place(rank, MIDDLE + self.moves, key);
    }

    fn move_to_front_of(&mut self, rank: u64, key: FileKey) {
        self.moves += 1;
        self.place(rank, MIDDLE - self.moves, key);
    }

    /// Inserts a file. While plans change, two files may have the same number for a moment.
    fn place(&mut self, rank: u64, number: u64, key: FileKey) {
        let place = QueuePosition { rank, number };
        let is_evictable = self.places.insert(key, place).is_none_or(|former| self.keys.remove(&(former, key)));
        if is_evictable {
            self.keys.insert((place, key));
        }
    }

    fn set_evictable(&mut self, key: FileKey, is_evictable: bool) {
        let Some(&place) = self.places.get(&key) else { return };
        if is_evictable {
            self.keys.insert((place, key));
        } else {
            self.keys.remove(&(place, key));
        }
    }

    fn rank(&self, key: FileKey) -> Option<u64> {
        self.places.get(&key).map(|place| place.rank)
    }

    fn remove(&mut self, key: FileKey) {
        if let Some(place) = self.places.remove(&key) {
            self.keys.remove(&(place, key));
        }
    }

    fn keys(&self) -> Box<dyn Iterator<Item = FileKey> + '_> {
        Box::new(self.keys.iter().map(|(_, key)| *key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{InodeId, Version};

    fn key(number: u64) -> FileKey {
        FileKey { ino: InodeId(number), version: Version(1) }
    }

    fn leaving_order(eviction: EvictionKind, used: &[u64]) -> Vec<u64> {
        let mut policy = eviction.policy();
        (1..=4).for_each(|number| policy.note(CacheEvent::Added(key(number))));
        used.iter().for_each(|&number| policy.note(CacheEvent::Used(key(number))));
        let mut order = Vec::new();
        while let Some(victim) = policy.victim(&|key| key.ino.0 == 3) {
            order.push(victim.ino.0);
            policy.note(CacheEvent::Removed(victim));
        }
        order
    }

    #[test]
    fn files_stay_candidates_while_their_places_are_exchanged() {
        let mut policy = EvictionKind::Schedule.policy();
        for (number, place) in [(1, 5), (2, 6)] {
            policy.note(CacheEvent::Added(key(number)));
            policy.note(CacheEvent::NextUse(key(number), NextUse::At(place)));
        }
        policy.note(CacheEvent::NextUse(key(1), NextUse::At(6)));
        policy.note(CacheEvent::NextUse(key(2), NextUse::At(5)));
        assert_eq!(policy.candidates().collect::<Vec<_>>(), [key(1), key(2)]);
    }

    #[test]
    fn each_policy_has_its_order_and_spares_open_files() {
        let used = [1, 3, 1, 4];
        assert_eq!(leaving_order(EvictionKind::Fifo, &used), [1, 2, 4]);
        assert_eq!(leaving_order(EvictionKind::Filo, &used), [4, 2, 1]);
        assert_eq!(leaving_order(EvictionKind::Lru, &used), [2, 1, 4]);
        assert_eq!(leaving_order(EvictionKind::Lfu, &used), [2, 4, 1]);
        assert_eq!(leaving_order(EvictionKind::Lfu, &[4, 2, 1]), [4, 2, 1], "as often: what was used longer ago");
        assert_eq!(leaving_order(EvictionKind::Schedule, &used), leaving_order(EvictionKind::Lru, &used));
    }

    #[test]
    fn the_file_that_is_needed_last_leaves_first() {
        let mut policy = Belady::default();
        (1..=8).for_each(|number| policy.note(CacheEvent::Added(key(number))));
        for (number, place) in [(1, 30), (2, 10), (3, 20)] {
            policy.note(CacheEvent::NextUse(key(number), NextUse::At(place)));
        }
        for next_use in [NextUse::Unknown, NextUse::Read] {
            policy.note(CacheEvent::NextUse(key(5), next_use));
            policy.note(CacheEvent::NextUse(key(4), next_use));
        }
        policy.note(CacheEvent::Used(key(6)));
        policy.note(CacheEvent::NextUse(key(8), NextUse::At(5)));
        policy.note(CacheEvent::NextUse(key(8), NextUse::Unknown));
        policy.note(CacheEvent::NextUse(key(9), NextUse::At(1)));
        let order = std::iter::from_fn(|| {
            let victim = policy.victim(&|_| false)?;
            policy.note(CacheEvent::Removed(victim));
            Some(victim.ino.0)
        });
        let order: Vec<u64> = order.collect();
        assert_eq!(order, [7, 6, 8, 4, 5, 1, 3, 2], "unknown by age, read by youth, then furthest first");
    }

    #[test]
    fn victims_free_enough_bytes_or_none_is_chosen() {
        let mut policy = Fifo::default();
        (1..=4).for_each(|number| policy.note(CacheEvent::Added(key(number))));
        let room = |bytes, kept| {
            let candidates = policy.candidates().filter(|&other| other != key(kept));
            select_victims(candidates, bytes, |key| key.ino.0 * 10)
        };
        assert_eq!(room(0, 9), Some(vec![]));
        assert_eq!(room(55, 9), Some(vec![key(1), key(2), key(3)]));
        assert_eq!(room(31, 2), Some(vec![key(1), key(3)]));
        assert_eq!(room(40, 9), Some(vec![key(2), key(3)]), "without the first it is enough");
        assert_eq!(room(81, 2), None);
    }

    #[test]
    #[ignore = "long tier"]
    fn each_keeps_the_contract() {
        EvictionKind::ALL.into_iter().for_each(|eviction| conformance::run(&|| eviction.policy()));
    }

    #[test]
    fn a_policy_is_found_by_its_name() {
        for eviction in EvictionKind::ALL {
            assert_eq!(eviction.name().parse::<EvictionKind>().expect("its name"), eviction);
        }
        assert_eq!("mru".parse::<EvictionKind>().expect_err("unknown").kind(), ErrorKind::InvalidInput);
    }
}
