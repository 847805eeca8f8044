//! Parts of files outlast a restart: the index gets them when the cache closes. A record at each write would cost each
//! sample one more.

use super::entry::{CacheEntry, EntryHold};
use super::index_file::IndexRecord;
use super::{Cache, Index, Shared, disk};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

/// A file may take this part more of the disk than its content, and so many bytes, for the records of its holes.
const OVERHEAD_PART: u64 = 64;
const OVERHEAD_BYTES: u64 = 64 << 10;

impl Cache {
    /// Leaves all that it has to the next start. It can still be used.
    pub(crate) async fn close(&self) {
        // On a slow disk, the caller's deadline may come before the last write.
        self.record_stored_parts().await;
        self.settle().await;
        self.record_stored_parts().await;
    }

    async fn record_stored_parts(&self) {
        let shared = self.shared.clone();
        let record = move || {
            shared.record_parts();
            Ok(())
        };
        // While the disk hangs, the parts are lost.
        self.disk_health().run(record).await.ok();
    }
}

impl Shared {
    /// Blocks on the disk.
    pub(super) fn record_parts(&self) {
        let entries = self.index().partial_entries();
        for entry in entries {
            // No part is removed until the record is in the index.
            let _content = entry.content.read();
            let chunks = {
                let mut state = entry.state();
                let bytes = state.chunks.stored_bytes();
                if !state.has_file || std::mem::replace(&mut state.recorded_bytes, bytes) == bytes {
                    continue;
                }
                state.chunks.records()
            };
            self.complete(&IndexRecord::of_chunks(entry.key, entry.len, entry.name, &chunks));
        }
    }

    /// Frees what a killed process has stored after the last record of a file. Blocks on the disk.
    pub(super) fn free_unrecorded_parts(self: &Arc<Self>) {
        let entries = self.index().partial_entries();
        for entry in entries {
            let Some(hold) = EntryHold::again(self, &entry) else { continue };
            let bytes_max = entry.stored_bytes() + entry.stored_bytes() / OVERHEAD_PART + OVERHEAD_BYTES;
            if let Some(file) = hold.open_stored()
                && file.metadata().is_ok_and(|found| found.blocks() * 512 > bytes_max)
            {
                let gaps = entry.state().chunks.gaps(0..entry.len);
                gaps.into_iter().for_each(|gap| _ = disk::punch(&file, gap));
            }
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if !self.disk.health.is_disabled() {
            self.record_parts();
        }
    }
}

impl Index {
    /// The entries with a file that the index does not have as a complete one.
    fn partial_entries(&self) -> Vec<Arc<CacheEntry>> {
        let is_partial = |entry: &&Arc<CacheEntry>| {
            let state = entry.state();
            state.has_file && !state.chunks.is_confirmed()
        };
        self.residency.contents().filter(is_partial).cloned().collect()
    }
}
