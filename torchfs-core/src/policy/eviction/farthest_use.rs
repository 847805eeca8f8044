//! The file that is needed last leaves first: Belady's algorithm (MIN), as far as the future is announced.

use super::{CacheEvent, EvictionPolicy, EvictionQueue, NextUse};
use crate::ids::FileKey;

/// Ranks of the queue, in the order in which they leave.
const UNKNOWN: u64 = 0;
const READ: u64 = 1;
const AT: u64 = 2;

/// The file that is needed last leaves first.
///
/// The order in detail:
///
/// 1. Files in no announced order, the least recently used first. Without announced orders, this is
///    [`Lru`](super::Lru).
/// 2. Files that were read as announced, the latest first. They will probably be read again in an epoch whose order is
///    not known yet. This keeps the beginning of an order that repeats.
/// 3. Files that will be read, the furthest first.
#[derive(Debug, Default)]
pub struct Belady(EvictionQueue);

impl EvictionPolicy for Belady {
    fn name(&self) -> &'static str {
        "schedule"
    }

    fn note(&mut self, event: CacheEvent) {
        match event {
            CacheEvent::Added(key) => self.0.move_to_end_of(UNKNOWN, key),
            CacheEvent::Used(key) if self.0.rank(key) == Some(UNKNOWN) => self.0.move_to_end_of(UNKNOWN, key),
            CacheEvent::Used(_) => {}
            CacheEvent::NextUse(key, next_use) => self.set_next_use(key, next_use),
            CacheEvent::Removed(key) => self.0.remove(key),
        }
    }

    fn set_evictable(&mut self, file: FileKey, is_evictable: bool) {
        self.0.set_evictable(file, is_evictable);
    }

    fn candidates(&self) -> Box<dyn Iterator<Item = FileKey> + '_> {
        self.0.keys()
    }

    fn follows_next_use(&self) -> bool {
        true
    }
}

impl Belady {
    fn set_next_use(&mut self, key: FileKey, next_use: NextUse) {
        match (self.0.rank(key), next_use) {
            (None, _) | (Some(UNKNOWN), NextUse::Unknown) | (Some(READ), NextUse::Read) => {}
            (_, NextUse::Unknown) => self.0.move_to_end_of(UNKNOWN, key),
            (_, NextUse::Read) => self.0.move_to_front_of(READ, key),
            (_, NextUse::At(place)) => self.0.place(AT, u64::MAX - place, key),
        }
    }
}
