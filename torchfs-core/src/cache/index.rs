//! [`Index`]: the files in a cache, and statistics on their readers. It has one lock, whose holders never wait for the disk.

use super::damage_marks::DamageMarks;
use super::entry::CacheEntry;
use super::epochs::Epochs;
use super::index_file::IndexRecord;
use super::pace::Pace;
use super::prefetched_files::PrefetchedFiles;
use super::store::DatasetDemand;
use super::warm::Warmings;
use crate::ids::FileKey;
use crate::policy::{DataFile, InsertCause, ResidencyEngine, Resident};
use rustc_hash::FxHashMap;
use std::sync::Arc;
use torchfs_protocol::metrics::InstanceCounter;
use torchfs_protocol::serial::SerialMutex;

#[derive(Debug)]
pub(super) struct Index {
    pub residency: ResidencyEngine<Arc<CacheEntry>>,
    /// The entries that are held, by name, except small files that only a group holds.
    pub open: FxHashMap<u64, Arc<CacheEntry>>,
    pub epochs: Arc<SerialMutex<Epochs>>,
    /// What the orders need that wait in memory, and have no timeline.
    pub demand: Option<Arc<dyn DatasetDemand>>,
    pub pace: Pace,
    pub prefetched: PrefetchedFiles,
    pub warmings: Warmings,
    pub marks: Arc<DamageMarks>,
    /// Prefetched files that were evicted before a reader opened them.
    pub wasted_files: InstanceCounter,
}

impl Index {
    pub fn add_found(&mut self, record: IndexRecord) {
        let key = record.key();
        let bytes = if let Some(entry) = self.entry(key) {
            entry.add_found(record.chunks)
        } else {
            let entry = Arc::new(CacheEntry::found(record));
            let bytes = entry.stored_bytes();
            self.residency.insert(entry.file(), InsertCause::Read, entry);
            self.residency.pin_found(key);
            bytes
        };
        self.residency.add_bytes(key, bytes);
    }

    /// The entry of a file, unless it has another length.
    pub fn entry_of(&self, file: DataFile) -> Option<&Arc<CacheEntry>> {
        self.residency.get(file.key).map(|resident| &resident.content).filter(|entry| entry.len == file.bytes)
    }

    pub fn entry(&self, key: FileKey) -> Option<Arc<CacheEntry>> {
        self.residency.get(key).map(|resident| resident.content.clone())
    }

    /// Whether this entry is in the cache. The same file may have been added again with another entry.
    pub fn has(&self, entry: &Arc<CacheEntry>) -> bool {
        self.residency.get(entry.key).is_some_and(|resident| Arc::ptr_eq(&resident.content, entry))
    }

    pub fn hold(&mut self, entry: &Arc<CacheEntry>) {
        if self.has(entry) {
            self.residency.hold(entry.key);
            self.open.entry(entry.name).or_insert_with(|| entry.clone());
        }
    }

    /// Returns whether no reader has the file open any more.
    pub fn release(&mut self, entry: &Arc<CacheEntry>) -> bool {
        let is_closed = !self.has(entry) || self.residency.release(entry.key) == 0;
        if is_closed {
            self.open.remove(&entry.name);
        }
        is_closed
    }

    /// Removes an entry that is not open and of which nothing was cached.
    pub fn forget_empty(&mut self, entry: &Arc<CacheEntry>) {
        if self.has(entry) {
            let removed = self.residency.remove_empty(entry.key);
            self.evicted(removed);
        }
    }

    pub fn make_room(&mut self, bytes: u64) -> Vec<Arc<CacheEntry>> {
        let evicted = self.residency.make_room(bytes);
        self.evicted(evicted)
    }

    /// Counts evicted files, and returns their entries.
    pub fn evicted(&mut self, files: impl IntoIterator<Item = Resident<Arc<CacheEntry>>>) -> Vec<Arc<CacheEntry>> {
        let mut entries = Vec::new();
        for file in files {
            if file.is_unread() {
                self.wasted_files.add(1);
                self.epochs.lock().wasted();
            }
            self.prefetched.remove(file.content.key);
            entries.push(file.content);
        }
        entries
    }
}
