//! First in, last out.

use super::{CacheEvent, EvictionPolicy, EvictionQueue};
use crate::ids::FileKey;

/// The file that was added last leaves first. So the first files stay, for readers that start over at the same place.
#[derive(Debug, Default)]
pub struct Filo(EvictionQueue);

impl EvictionPolicy for Filo {
    fn name(&self) -> &'static str {
        "filo"
    }

    fn note(&mut self, event: CacheEvent) {
        match event {
            CacheEvent::Added(key) => self.0.move_to_front_of(0, key),
            CacheEvent::Used(_) | CacheEvent::NextUse(..) => {}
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
