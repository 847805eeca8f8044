//! First in, first out.

use super::{CacheEvent, EvictionPolicy, EvictionQueue};
use crate::ids::FileKey;

/// The file that was added first leaves first.
#[derive(Debug, Default)]
pub struct Fifo(EvictionQueue);

impl EvictionPolicy for Fifo {
    fn name(&self) -> &'static str {
        "fifo"
    }

    fn note(&mut self, event: CacheEvent) {
        match event {
            CacheEvent::Added(key) => self.0.move_to_end_of(0, key),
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
