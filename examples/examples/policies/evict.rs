//! An [`EvictionPolicy`] that evicts the lowest inode first, and so mostly keeps the newest files.

use std::collections::BTreeSet;
use torchfs_core::FileKey;
use torchfs_core::policy::eviction::{CacheEvent, EvictionPolicy};

#[derive(Debug, Default)]
pub struct OldestInode(BTreeSet<FileKey>);

impl EvictionPolicy for OldestInode {
    fn name(&self) -> &'static str {
        "oldest-inode"
    }

    fn note(&mut self, event: CacheEvent) {
        match event {
            CacheEvent::Added(key) => _ = self.0.insert(key),
            CacheEvent::Removed(key) => _ = self.0.remove(&key),
            CacheEvent::Used(_) | CacheEvent::NextUse(..) => {}
        }
    }

    fn candidates(&self) -> Box<dyn Iterator<Item = FileKey> + '_> {
        Box::new(self.0.iter().copied())
    }
}
