//! [`LogCompactor`]: frees the disk space of purged log entries.
//!
//! The keys of the log only rise. fjall prefers to move the tables of new entries down, which overlap nothing, so it rarely
//! merges the tombstones of a purge with their entries once the log has outgrown one level.

use crate::kv::KvStore;
use std::sync::Arc;
use torchfs_protocol::Result;
use torchfs_protocol::blocking::blocking;

/// The size of the first level, in memtables. fjall rewrites a smaller store by itself.
const LEVEL_MEMTABLES: u64 = 8;

/// Rewrites the store of the log whenever it has doubled, so each new byte pays for at most two copied ones.
#[derive(Debug)]
pub(crate) struct LogCompactor {
    store: Arc<dyn KvStore>,
    compacted_bytes: u64,
}

impl LogCompactor {
    pub(crate) fn new(store: Arc<dyn KvStore>) -> Self {
        LogCompactor { store, compacted_bytes: 0 }
    }

    /// Does nothing unless a copy of the tables fits into `available_bytes`.
    pub(crate) async fn compact_if_due(&mut self, available_bytes: u64) -> Result<()> {
        let (store, bytes) = (self.store.clone(), self.store.table_bytes()?);
        let bytes_max = (2 * self.compacted_bytes).max(LEVEL_MEMTABLES * store.options().memtable_bytes);
        if (bytes_max..available_bytes).contains(&bytes) {
            // After a failure, the next attempt also waits until the store has doubled.
            self.compacted_bytes = bytes;
            self.compacted_bytes = blocking(move || store.compact().and_then(|()| store.table_bytes())).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{DamagePolicy, Durability, FjallStore, StoreOptions, WriteBatch};
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    #[tokio::test]
    #[ignore = "long tier"]
    async fn purged_entries_leave_the_disk() {
        const ENTRY_BYTES: u64 = 8 << 10;
        // A purge follows twelve memtables of entries, and keeps three.
        const PERIOD: u64 = 96;
        const KEPT: u64 = 24;
        let (durability, damage) = (Durability::Process, DamagePolicy::Refuse);
        let options = StoreOptions { cache_bytes: 1 << 20, memtable_bytes: 8 * ENTRY_BYTES, durability, damage };
        let directory = tempfile::tempdir().expect("directory");
        let store = Arc::new(FjallStore::open(directory.path(), &options).expect("opens"));
        let (log, mut compactor) = (store.space("log").expect("opens"), LogCompactor::new(store.clone()));
        let key = |index: u64| [b"e".as_slice(), &index.to_be_bytes()].concat();
        let noise = |seed: u64| BuildHasherDefault::<DefaultHasher>::new().hash_one(seed).to_le_bytes();
        let entry: Vec<u8> = (0..ENTRY_BYTES / 8).flat_map(noise).collect();
        for index in 1..=12 * PERIOD {
            let mut changes = vec![(key(index), Some(entry.clone())), (b"n".to_vec(), Some(key(index)))];
            if index % PERIOD == 0 {
                changes.extend((index.saturating_sub(PERIOD + KEPT)..index - KEPT).map(|old| (key(old), None)));
            }
            log.write(WriteBatch { changes }, durability).expect("writes");
            compactor.compact_if_due(u64::MAX).await.expect("compacts");
        }
        let periods = store.table_bytes().expect("counts") / (PERIOD * ENTRY_BYTES);
        assert!(periods < 5, "the entries of {periods} periods are stored");
        assert_eq!(log.scan(b"e", b"f", usize::MAX).expect("reads").len() as u64, KEPT + 1);
    }
}
