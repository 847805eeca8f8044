//! A disk cache of files that never change: [`Cache`].
//!
//! Content is named by a [`FileKey`], so a cached file is never outdated, and losing it loses no data. A file is stored
//! byte for byte, whole or in parts. The cache also works without a cluster, over any
//! [`ByteSource`]. A [`Prefetcher`] fills it from any [`BatchSource`].
//!
//! ```
//! use async_trait::async_trait;
//! use bytes::Bytes;
//! use std::ops::Range;
//! use torchfs_core::cache::{ByteSource, Cache};
//! use torchfs_core::policy::eviction::EvictionKind;
//! use torchfs_core::{FileKey, Result};
//!
//! /// An object in your store.
//! #[derive(Debug)]
//! struct Object;
//!
//! #[async_trait]
//! impl ByteSource for Object {
//!     async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
//!         // A GET request with this range.
//!         Ok(Bytes::from_static(b"content").slice(range.start as usize..range.end as usize))
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<()> {
//! # let directory = tempfile::tempdir().expect("a directory");
//! # let dir = directory.path().join("cache");
//! let cache = Cache::builder(dir).max_bytes(100 << 30).eviction(EvictionKind::Lru).open()?;
//! let key = FileKey::new(17, 1); // The 17th object, first generation.
//! assert_eq!(cache.read_file(key, 7, Object).await?, "content"); // Fetched.
//! assert_eq!(cache.read_file(key, 7, Object).await?, "content"); // From the disk.
//! # Ok(())
//! # }
//! ```
//!
//! Rules:
//!
//! - Each byte is fetched once, however many readers need it.
//! - The cache stores no more than its limit, and leaves 5 % of the disk free (at most 1 GiB).
//! - A random reader fetches the pages that it reads. A sequential one gets readahead, within one budget for all files.
//! - Parts of open files are evicted, too. So a file may be larger than the cache.
//! - No reader waits for a write to the disk, unless its file is pinned or being warmed.
//! - Complete files outlast the process. Parts of files do if the cache was dropped, or its client was shut down.
//! - Bytes that have no space, or cannot be written, are read through.
//! - Each read from the disk is verified, and damaged bytes are fetched again. A disk that keeps failing gets no new content.
//! - No reader waits longer than 16 s for a disk that hangs.
//! - Several processes can use one directory. Each has its own limit, and copies complete files of the others instead
//!   of fetching them. With [`CacheBuilder::shared`], they have one copy and one limit.

mod ahead;
mod backoff;
mod budget;
mod builder;
mod cached_file;
mod checksums;
mod chunks;
mod damage_marks;
mod delayed_writes;
mod descriptors;
mod disk;
mod disk_health;
mod entry;
mod entry_file;
mod epoch_detector;
mod epochs;
mod fetched_part;
mod index_file;
mod inflight;
mod instance_dir;
mod machine_cache;
mod pace;
mod passing;
mod peer_caches;
mod pins;
mod prefetched_files;
mod prefetcher;
mod ranges;
mod readahead;
mod readers;
mod reading;
mod recorded_parts;
mod room;
mod segments;
mod store;
mod stream;
mod unnamed;
mod warm;
mod waste;
mod writers;

pub use ahead::{BatchLimits, PendingFetch};
pub(crate) use backoff::{BackoffLedger, BackoffReport, EpochReach, FileTrial, PrefetchBackoff, ReadTally};
pub(crate) use builder::CACHE_BYTES_DEFAULT;
pub use builder::CacheBuilder;
pub use cached_file::CachedFile;
pub(crate) use checksums::{CheckedSpan, ReadCheck};
pub(crate) use chunks::PAGE_BYTES;
pub(crate) use damage_marks::DamageMarks;
pub use disk_health::CacheDiskStats;
pub(crate) use disk_health::{DiskHealth, nameless_file};
pub(crate) use epochs::Availability;
pub use epochs::{EpochRow, EpochStats, LoopTime};
pub use instance_dir::check_entries;
pub(crate) use instance_dir::{GROUP_DIRECTORY, instance_dirs};
pub(crate) use passing::PassingSource;
pub(crate) use pins::PinnedPath;
pub use prefetcher::{BatchSource, Prefetcher};
pub(crate) use ranges::{RecordMemory, RecordRead};
pub use readahead::READ_BUFFER_BYTES_DEFAULT;
pub(crate) use readahead::ReadBuffers;
pub use readers::{AnsweredRequest, Bottleneck, ReaderTime};
pub(crate) use reading::{UncachedFile, whole_bytes_max};
pub(crate) use store::{AdmissionPriority, DatasetDemand, WantedRange};
pub(crate) use unnamed::{EpochReads, caller, with_caller};
pub use warm::{CacheCoverage, Warming};

// For the front ends of this workspace.
#[doc(hidden)]
pub use {
    disk::disk_bytes,
    disk_health::is_full_or_failed,
    instance_dir::{CacheLock, root_of_instance},
    unnamed::called_by,
    waste::{TrafficWaste, WasteCause},
};

pub(crate) use writers::Writers;

use crate::error::Result;
use crate::ids::{ClusterId, FileKey};
use crate::policy::prefetch::{FORESEEN_BYTES_MAX, Prefetch};
use crate::policy::{DataFile, InsertCause, PinSet, ResidencyEngine, Resident};
use async_trait::async_trait;
use bytes::Bytes;
use delayed_writes::DelayedWrites;
use descriptors::Descriptors;
use disk::Disk;
use entry::CacheEntry;
use epochs::Epochs;
use index_file::IndexRecord;
use pace::Pace;
use parking_lot::Mutex;
use peer_caches::PeerCaches;
use pins::PinFile;
use prefetched_files::PrefetchedFiles;
use readers::Readers;
use rustc_hash::FxHashMap;
use segments::Segments;
use serde::{Deserialize, Serialize};
use std::fmt::Debug;
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use store::{ContentStore, FileStore};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::TaskTracker;
use torchfs_protocol::metrics::{self, InstanceCounter};
use torchfs_protocol::serial::{SerialGuard, SerialMutex};
use warm::Warmings;

/// Unit of eviction and of checksums. Part of the index format.
pub const CHUNK_BYTES: u64 = 1024 * 1024;

/// Files of up to this length are fetched whole when their first bytes are read, as they are when they are predicted.
const SMALL_FILE_BYTES_MAX: u64 = FORESEEN_BYTES_MAX;

/// Longer files are read without the cache: 4 TiB. An open file takes 24 bytes of memory for each chunk.
const CACHED_FILE_BYTES_MAX: u64 = 4 << 40;

/// Readahead of a source without [`ByteSource::readahead_bytes`].
const READAHEAD_BYTES_DEFAULT: u64 = 32 << 20;

/// Most chunks that readers have received and that are not written to the disk yet.
pub(crate) const UNWRITTEN_UNITS_MAX: usize = 32;

/// Files that are handled under one lock of the index, so that readers do not wait long for it.
const FILES_PER_LOCK: usize = 512;

const READER_SHARDS: usize = 32;

/// At most this part of the limit is on the disk in addition to it: files that left the cache and wait to be reused.
const SPARE_PART: u64 = 16;

/// The source of bytes that are not in the cache.
#[async_trait]
pub trait ByteSource: Debug + Send + Sync + 'static {
    /// Returns all bytes of a range that lies within the file.
    ///
    /// # Errors
    /// If the bytes cannot be fetched. The reader receives the error.
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes>;

    /// As [`ByteSource::fetch`], in consecutive pieces of any length. A source that receives pieces saves a copy with this.
    ///
    /// # Errors
    /// As [`ByteSource::fetch`].
    async fn fetch_pieces(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        Ok(vec![self.fetch(range).await?])
    }

    /// How many bytes all sequential readers together must have requested to keep the store busy. With a number, readahead
    /// also grows while a reader waits, which needs the timers of the runtime. Without one, it reaches 32 MiB.
    fn readahead_bytes(&self) -> Option<u64> {
        None
    }
}

/// What the cache has done since it was opened, and how full it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheStats {
    /// Reads that did not wait for a fetch.
    pub hits: u64,
    /// Reads that waited for at least one fetch.
    pub misses: u64,
    /// Bytes that readers received from the disk.
    pub cache_bytes: u64,
    /// Bytes fetched, also those that came from a cache group.
    pub storage_bytes: u64,
    /// Bytes copied from caches of other processes in the same directory.
    #[serde(default)]
    pub sibling_bytes: u64,
    /// Fetched bytes that were not cached: there was no space, or the disk failed.
    pub unkept_bytes: u64,
    /// Files that were evicted, or replaced by a newer version.
    pub evictions: u64,
    /// Files that were prefetched, in whole or in part.
    #[serde(default)]
    pub ahead_files: u64,
    /// Prefetched files that were evicted before they were opened.
    #[serde(default)]
    pub ahead_wasted: u64,
    /// Files in the cache, in whole or in part.
    pub files: u64,
    /// Bytes in the cache.
    pub used_bytes: u64,
    /// Bytes that the cache may store.
    pub limit_bytes: u64,
    /// Pinned files in the cache.
    #[serde(default)]
    pub pinned_files: u64,
    /// Bytes of pinned files in the cache.
    #[serde(default)]
    pub pinned_bytes: u64,
}

/// A cache in a directory. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Cache {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    disk: Disk,
    segments: Segments,
    descriptors: Descriptors,
    buffers: Arc<ReadBuffers>,
    pins: PinFile,
    peers: PeerCaches,
    marks: Arc<DamageMarks>,
    /// Pinned files are in the [`FileStore`] in any case.
    store: Arc<dyn ContentStore>,
    /// The writes of [groups](passing) whose bytes have arrived.
    group_writes: TaskTracker,
    limit_bytes: u64,
    policies: (&'static str, Prefetch),
    has_own_policy: bool,
    index: SerialMutex<Index>,
    /// It is locked after the index.
    epochs: Arc<SerialMutex<Epochs>>,
    /// By the numbers of their threads, so that requests share no lock. Each is locked before the epochs.
    readers: [Mutex<Readers>; READER_SHARDS],
    counters: Counters,
    /// Bounds the bytes that readers have received and that are not on the disk yet.
    unwritten: Arc<Semaphore>,
    writers: Arc<Writers>,
    delayed_writes: DelayedWrites,
    /// Entries that prefetches have evicted, and whose files are still to be deleted.
    evicted: Mutex<Vec<Arc<CacheEntry>>>,
    /// Held while disk space is reserved.
    making_room: Mutex<()>,
    /// When a writer last found the disk full.
    writer_starved: Mutex<Option<Instant>>,
    /// Bytes of files that have their space in the cache, and will reuse disk files that left it.
    incoming_bytes: AtomicU64,
    /// Wakes the prefetcher when there may be something to fetch.
    work: tokio::sync::Notify,
}

/// What needs space. It decides what may be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RoomFor {
    /// A file that is prefetched or warmed. It evicts no part of an open file.
    Prefetch,
    /// Bytes that a reader has fetched. They evict parts of open files that were last used before the tick `since`. Those
    /// of a file that is larger than the cache evict nothing that an order needs.
    Reader { since: u64, is_oversize: bool },
    /// Written data. It evicts all that is not pinned.
    Writer,
}

/// How far the search for space has come.
#[derive(Debug)]
enum RoomSearch {
    Reserved,
    Refused,
    /// So many bytes of a file must be removed from the disk first, of those that were last used before a tick.
    NeedsParts {
        entry: Arc<CacheEntry>,
        bytes: u64,
        before: u64,
    },
}

/// The counters behind [`CacheStats`].
#[derive(Debug)]
struct Counters {
    hits: InstanceCounter,
    misses: InstanceCounter,
    cache_bytes: InstanceCounter,
    storage_bytes: InstanceCounter,
    sibling_bytes: InstanceCounter,
    unkept_bytes: InstanceCounter,
    evictions: InstanceCounter,
    prefetched_files: InstanceCounter,
}

impl Default for Counters {
    fn default() -> Self {
        Counters {
            hits: InstanceCounter::new(&metrics::CACHE_HITS),
            misses: InstanceCounter::new(&metrics::CACHE_MISSES),
            cache_bytes: InstanceCounter::new(&metrics::CACHE_READ_BYTES),
            storage_bytes: InstanceCounter::new(&metrics::CACHE_FETCHED_BYTES),
            sibling_bytes: InstanceCounter::new(&metrics::CACHE_COPIED_BYTES),
            unkept_bytes: InstanceCounter::new(&metrics::CACHE_UNCACHED_BYTES),
            evictions: InstanceCounter::new(&metrics::CACHE_EVICTIONS),
            prefetched_files: InstanceCounter::new(&metrics::CACHE_PREFETCHES),
        }
    }
}

/// A small program has no subscriber for its log.
pub(crate) fn warn_user(message: &str) {
    if tracing::enabled!(tracing::Level::WARN) {
        tracing::warn!("{message}");
    } else {
        writeln!(std::io::stderr(), "torchfs: {message}").ok();
    }
}

/// How many units of [`UNWRITTEN_UNITS_MAX`] these bytes take.
fn unwritten_units(bytes: usize) -> u32 {
    ((bytes as u64).div_ceil(CHUNK_BYTES) as u32).clamp(1, UNWRITTEN_UNITS_MAX as u32)
}

/// The files in the cache, and statistics on their readers.
#[derive(Debug)]
struct Index {
    residency: ResidencyEngine<Arc<CacheEntry>>,
    /// The entries that are held, by name, except small files that only a group holds.
    open: FxHashMap<u64, Arc<CacheEntry>>,
    epochs: Arc<SerialMutex<Epochs>>,
    /// What the orders need that wait in memory, and have no timeline.
    demand: Option<Arc<dyn DatasetDemand>>,
    pace: Pace,
    prefetched: PrefetchedFiles,
    warmings: Warmings,
    marks: Arc<DamageMarks>,
    /// Prefetched files that were evicted before a reader opened them.
    wasted_files: InstanceCounter,
}

impl Cache {
    /// Returns the settings of a cache in this directory, which is created if necessary.
    #[must_use]
    pub fn builder(dir: impl Into<PathBuf>) -> CacheBuilder {
        CacheBuilder::new(dir.into())
    }

    fn new(
        settings: CacheBuilder,
        disk: Disk,
        records: Vec<IndexRecord>,
        marks: DamageMarks,
        store: Arc<dyn ContentStore>,
    ) -> Cache {
        let CacheBuilder { dir, max_bytes: limit_bytes, eviction, prefetch, source_id, read_buffer_bytes, .. } =
            settings;
        let (cluster, policies) = (ClusterId(source_id), (eviction.name(), prefetch));
        let pins = PinFile::new(disk.dir().to_owned(), cluster);
        let pin_set = if !disk.is_open() || pins.read().is_empty() { PinSet::default() } else { PinSet::Unknown };
        let marks = Arc::new(marks);
        let mut index = Index {
            residency: ResidencyEngine::new(limit_bytes, eviction, prefetch, pin_set),
            open: FxHashMap::default(),
            epochs: Arc::default(),
            demand: None,
            pace: Pace::default(),
            prefetched: PrefetchedFiles::default(),
            warmings: Warmings::default(),
            marks: marks.clone(),
            wasted_files: InstanceCounter::new(&metrics::CACHE_PREFETCHES_WASTED),
        };
        let has_own_policy = settings.has_own_eviction || settings.own_prefetch.is_some() || prefetch == Prefetch::None;
        settings.own_prefetch.into_iter().for_each(|factory| index.residency.use_prefetch(factory));
        let segments = Segments::of(&records);
        records.into_iter().for_each(|record| index.add_found(record));
        let buffers = ReadBuffers::new(read_buffer_bytes.unwrap_or(READ_BUFFER_BYTES_DEFAULT));
        let shared = Arc::new(Shared {
            peers: PeerCaches::new(&dir, disk.dir(), cluster),
            marks,
            store,
            group_writes: TaskTracker::new(),
            disk,
            segments,
            descriptors: Descriptors::new(torchfs_protocol::descriptors::limit()),
            pins,
            limit_bytes,
            policies,
            has_own_policy,
            epochs: index.epochs.clone(),
            readers: Default::default(),
            index: SerialMutex::new(index),
            counters: Counters::default(),
            unwritten: Arc::new(Semaphore::new(UNWRITTEN_UNITS_MAX)),
            writers: Arc::default(),
            delayed_writes: DelayedWrites::new(limit_bytes, buffers.budget.clone()),
            buffers,
            evicted: Mutex::default(),
            making_room: Mutex::default(),
            writer_starved: Mutex::default(),
            incoming_bytes: AtomicU64::new(0),
            work: tokio::sync::Notify::new(),
        });
        shared.free_unrecorded_parts();
        shared.shrink_to_limit();
        // A file that has shrunk has lost its record.
        shared.record_parts();
        shared.remove_misplaced();
        Cache { shared }
    }

    /// The directory of this process: the one that was given or, if other processes use it too, a subdirectory.
    pub fn dir(&self) -> &Path {
        self.shared.disk.dir()
    }

    /// The name of the eviction policy, and the prefetch policy.
    pub fn policies(&self) -> (&'static str, Prefetch) {
        self.shared.policies
    }

    /// Whether it has a policy that [passing files](Cache::read_through) would overrule.
    pub(crate) fn has_own_policy(&self) -> bool {
        self.shared.has_own_policy
    }

    /// Returns the whole content of a file of `len` bytes, and counts as an open. What is not in the cache is fetched
    /// from `source`.
    pub async fn read_file(&self, key: FileKey, len: u64, source: impl ByteSource) -> Result<Bytes> {
        match self.opened(DataFile { key, bytes: len }) {
            Some(file) => file.read(&(Arc::new(source) as Arc<dyn ByteSource>), 0..len).await,
            None if len == 0 => Ok(Bytes::new()),
            None => source.fetch(0..len).await,
        }
    }

    /// Opens a file in the cache. While the result exists, parts of it are evicted only if they are older than what else
    /// could leave.
    ///
    /// Returns `None` if the file is empty or larger than 4 TiB, if the cache has no space at all, or if it has the same
    /// version with another length. Such a version belongs to another history of the cluster, and must not be mixed with
    /// this one.
    pub fn open_file(&self, key: FileKey, len: u64) -> Option<CachedFile> {
        self.open_in(&mut self.shared.index(), key, len)
    }

    /// [`Cache::open_file`] for a caller that has the index. It must not drop the result meanwhile.
    fn open_in(&self, index: &mut Index, key: FileKey, len: u64) -> Option<CachedFile> {
        if len == 0 || len > CACHED_FILE_BYTES_MAX || self.shared.limit_bytes == 0 {
            return None;
        }
        let entry = match index.entry(key) {
            Some(entry) if entry.len != len => return None,
            Some(entry) => {
                index.residency.used(key);
                entry.tally().inspect(|tally| tally.note_opened());
                entry
            }
            None => {
                let entry = Arc::new(CacheEntry::empty(key, len, self.shared.disk.new_name()));
                index.residency.insert(DataFile { key, bytes: len }, InsertCause::Read, entry.clone());
                entry
            }
        };
        index.hold(&entry);
        entry.state().opened = self.shared.buffers.tick();
        Some(CachedFile::new(self.shared.clone(), entry))
    }

    /// The read buffers, which files without an entry share.
    pub(crate) fn read_buffers(&self) -> Arc<ReadBuffers> {
        self.shared.buffers.clone()
    }

    /// How many bytes may still be written to its disk. Blocks on the disk.
    pub(crate) fn disk_free_bytes(&self) -> u64 {
        self.shared.disk.free_bytes()
    }

    /// Whether this process has opened and locked the directory.
    pub(crate) fn owns_dir(&self) -> bool {
        self.shared.disk.is_open()
    }

    pub(crate) fn damage_marks(&self) -> Arc<DamageMarks> {
        self.shared.marks.clone()
    }

    pub(crate) fn disk_health(&self) -> &Arc<DiskHealth> {
        &self.shared.disk.health
    }

    /// The failures of its disk since the cache was opened.
    pub fn disk_stats(&self) -> CacheDiskStats {
        self.disk_health().stats()
    }

    /// Statistics since the cache was opened.
    pub fn stats(&self) -> CacheStats {
        let counters = &self.shared.counters;
        let used_bytes = self.shared.store.used_bytes(&self.shared);
        let index = self.shared.index();
        let usage = index.residency.usage();
        CacheStats {
            hits: counters.hits.get(),
            misses: counters.misses.get(),
            cache_bytes: counters.cache_bytes.get(),
            storage_bytes: counters.storage_bytes.get(),
            sibling_bytes: counters.sibling_bytes.get(),
            unkept_bytes: counters.unkept_bytes.get(),
            evictions: counters.evictions.get(),
            ahead_files: counters.prefetched_files.get(),
            ahead_wasted: index.wasted_files.get(),
            files: index.residency.keys().len() as u64,
            used_bytes,
            limit_bytes: self.shared.limit_bytes,
            pinned_files: usage.pinned_files,
            pinned_bytes: usage.pinned_bytes,
        }
    }
}

impl Shared {
    fn index(&self) -> SerialGuard<'_, Index> {
        disk_health::excusing_wait(|| self.index.lock())
    }

    /// Does work for many files on the index. After each full step, a waiting reader gets the lock.
    fn in_steps<F>(&self, files: &[F], mut step: impl FnMut(&mut Index, &[F])) {
        for files in files.chunks(FILES_PER_LOCK) {
            let mut index = self.index();
            step(&mut index, files);
            if files.len() == FILES_PER_LOCK {
                disk_health::excusing_wait(|| index.yield_to_waiter());
            }
        }
    }

    /// Waits until so many further bytes may be on their way to the disk. `None` if that hangs.
    async fn write_permit(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let permit = self.unwritten.clone().acquire_many_owned(unwritten_units(bytes));
        self.disk.health.unless_hanging(permit).await.ok()?.ok()
    }

    /// As [`Shared::write_permit`], but `None` instead of a wait.
    fn try_write_permit(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        self.unwritten.clone().try_acquire_many_owned(unwritten_units(bytes as usize)).ok()
    }

    /// Whether the disk is likely to take so many further bytes without a wait.
    fn disk_keeps_up(&self, bytes: u64) -> bool {
        self.unwritten.available_permits() > 0 || self.buffers.take_for_backlog(bytes.max(CHUNK_BYTES)).is_some()
    }

    /// Whether prefetched files must stay in memory until they are read, because the disk may refuse them.
    fn prefetches_into_memory(&self) -> bool {
        self.store.has_other_writers() || self.disk.health.is_disabled()
    }

    /// The store that gets new content of a file.
    fn store_of(&self, key: FileKey) -> &dyn ContentStore {
        if self.store.has_other_writers() && self.index().is_private(key) { &FileStore } else { &*self.store }
    }

    /// Tells the store that orders have changed.
    fn note_orders(&self) {
        let used_since = self.index().demand.as_ref().map_or(0, |demand| demand.used_since());
        self.store.note_orders(self.buffers.tick(), used_since);
    }

    /// Leaves evicted entries to [`Shared::remove_evicted`].
    fn remove_later(&self, evicted: Vec<Arc<CacheEntry>>) {
        let (stored, unwritten): (Vec<_>, Vec<_>) = evicted.into_iter().partition(|entry| entry.state().has_file);
        self.counters.evictions.add(unwritten.len() as u64);
        self.evicted.lock().extend(stored);
    }

    async fn remove_evicted(self: &Arc<Self>) {
        if self.evicted.lock().is_empty() {
            return;
        }
        let shared = self.clone();
        let remove = move || {
            let evicted = std::mem::take(&mut *shared.evicted.lock());
            shared.remove(&evicted);
            Ok(())
        };
        // While the disk hangs, they wait for a later call.
        self.disk.health.run(remove).await.ok();
    }

    /// Deletes the content of evicted entries, or leaves it to be reused. Blocks on the disk.
    fn remove(&self, evicted: &[Arc<CacheEntry>]) {
        self.counters.evictions.add(evicted.len() as u64);
        // Files on their way to the disk are not there yet. Until then, as many bytes of evicted files may stay.
        let spare_bytes_max = self.limit_bytes / SPARE_PART + self.incoming_bytes.load(Ordering::Relaxed);
        // An entry that was never written has no file.
        for entry in self.remove_members(evicted).into_iter().filter(|entry| entry.state().has_file) {
            self.disk.spare(entry.name, entry.len, spare_bytes_max);
        }
    }

    /// Adds records to the index, for the next start and for other processes in the directory.
    /// Blocks on the disk.
    fn complete(&self, records: &[IndexRecord]) {
        if records.is_empty() {
            return;
        }
        let is_cached =
            |record: &IndexRecord| self.index().entry(record.key()).is_some_and(|entry| entry.name == record.name);
        // Without the record, the file is only fetched again after a restart.
        if let Err(error) = self.disk.complete(records, is_cached) {
            tracing::debug!(%error, "a file is missing in the index of the cache");
        }
    }

    /// Counts bytes that were fetched from storage for a reader or an order.
    fn count_fetched(&self, bytes: u64) {
        self.counters.storage_bytes.add(bytes);
        self.epochs.lock().fetched(bytes);
    }

    /// Frees space that [`Shared::reserve`] took.
    fn release(&self, key: FileKey, bytes: u64) {
        self.index().residency.remove_bytes(key, bytes);
    }
}

impl Index {
    fn add_found(&mut self, record: IndexRecord) {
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
    fn entry_of(&self, file: DataFile) -> Option<&Arc<CacheEntry>> {
        self.residency.get(file.key).map(|resident| &resident.content).filter(|entry| entry.len == file.bytes)
    }

    fn entry(&self, key: FileKey) -> Option<Arc<CacheEntry>> {
        self.residency.get(key).map(|resident| resident.content.clone())
    }

    /// Whether this entry is in the cache. The same file may have been added again with another entry.
    fn has(&self, entry: &Arc<CacheEntry>) -> bool {
        self.residency.get(entry.key).is_some_and(|resident| Arc::ptr_eq(&resident.content, entry))
    }

    fn hold(&mut self, entry: &Arc<CacheEntry>) {
        if self.has(entry) {
            self.residency.hold(entry.key);
            self.open.entry(entry.name).or_insert_with(|| entry.clone());
        }
    }

    /// Returns whether no reader has the file open any more.
    fn release(&mut self, entry: &Arc<CacheEntry>) -> bool {
        let is_closed = !self.has(entry) || self.residency.release(entry.key) == 0;
        if is_closed {
            self.open.remove(&entry.name);
        }
        is_closed
    }

    /// Removes an entry that is not open and of which nothing was cached.
    fn forget_empty(&mut self, entry: &Arc<CacheEntry>) {
        if self.has(entry) {
            let removed = self.residency.remove_empty(entry.key);
            self.evicted(removed);
        }
    }

    fn make_room(&mut self, bytes: u64) -> Vec<Arc<CacheEntry>> {
        let evicted = self.residency.make_room(bytes);
        self.evicted(evicted)
    }

    /// Counts evicted files, and returns their entries.
    fn evicted(&mut self, files: impl IntoIterator<Item = Resident<Arc<CacheEntry>>>) -> Vec<Arc<CacheEntry>> {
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

#[cfg(test)]
mod cache_test;
#[cfg(test)]
mod parts_test;
#[cfg(test)]
mod slow_disk_test;
