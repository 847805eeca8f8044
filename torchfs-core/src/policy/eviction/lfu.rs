//! Least frequently used.

use super::{CacheEvent, EvictionPolicy, EvictionQueue};
use crate::ids::FileKey;

/// The file with the fewest opens since it was added leaves first. Among equals, it is the one that was not opened for
/// the longest time.
///
/// A new version of a file is a new entry. The numbers of opens are lost at a restart.
#[derive(Debug, Default)]
pub struct Lfu(EvictionQueue);

impl EvictionPolicy for Lfu {
    fn name(&self) -> &'static str {
        "lfu"
    }

    fn note(&mut self, event: CacheEvent) {
        match event {
            CacheEvent::Added(key) => self.0.move_to_end_of(0, key),
            CacheEvent::Used(key) => {
                if let Some(uses) = self.0.rank(key) {
                    self.0.move_to_end_of(uses + 1, key);
                }
            }
            CacheEvent::NextUse(..) => {}
            CacheEvent::Removed(key) => self.0.remove(key),
        }
    }

    fn set_evictable(&mut self, file: FileKey, is_evictable: bool) {
        self.0.set_evictable(file, is_evictable);
    }

    fn candidates(&self) -> Box<dyn Iterator<Item = FileKey> + '_> {
        self.0.keys()
    }
}
