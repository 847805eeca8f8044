//! [`CacheBuilder`]: the settings of a [`Cache`].

use super::disk::Disk;
use super::index_file::IndexRecord;
use super::instance_dir::machine_dir;
use super::machine_cache::{MachineCache, SharedLimit};
use super::store::{ContentStore, FileStore, PageStore};
use super::{Cache, CacheLock, DamageMarks, DiskHealth, warn_user};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ClusterId;
use crate::policy::eviction::{EvictionKind, EvictionPolicy};
use crate::policy::prefetch::{Prefetch, PrefetchFactory, PrefetchPolicy};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Default limit of a cache: 10 GiB.
pub(crate) const CACHE_BYTES_DEFAULT: u64 = 10 << 30;

/// Settings of a cache. Only the directory is required.
#[derive(Debug)]
pub struct CacheBuilder {
    pub(crate) dir: PathBuf,
    pub(crate) max_bytes: u64,
    /// Whether `max_bytes` was chosen.
    has_limit: bool,
    pub(super) eviction: Box<dyn EvictionPolicy>,
    pub(super) prefetch: Prefetch,
    pub(super) own_prefetch: Option<PrefetchFactory>,
    /// Whether the program has chosen an eviction policy.
    pub(super) has_own_eviction: bool,
    pub(super) source_id: u128,
    pub(crate) read_buffer_bytes: Option<u64>,
    pub(super) lock: Option<CacheLock>,
    pub(crate) is_shared: bool,
}

impl CacheBuilder {
    pub(super) fn new(dir: PathBuf) -> Self {
        // Later changes of the working directory must not affect the path.
        let dir = std::path::absolute(&dir).unwrap_or(dir);
        let (eviction, prefetch) = (EvictionKind::default().policy(), Prefetch::default());
        CacheBuilder {
            dir,
            max_bytes: CACHE_BYTES_DEFAULT,
            has_limit: false,
            eviction,
            prefetch,
            own_prefetch: None,
            has_own_eviction: false,
            source_id: 0,
            read_buffer_bytes: None,
            lock: None,
            is_shared: false,
        }
    }

    /// Limits the size of the cached files. Default: 10 GiB. In any case 5 % of the disk, at most 1 GiB, stay free.
    #[must_use]
    pub fn max_bytes(mut self, bytes: u64) -> Self {
        self.max_bytes = bytes;
        self.has_limit = true;
        self
    }

    /// Shares one copy of the content and one limit with the other processes that open this directory so, such as the ranks
    /// of a job. The runtime needs its timers.
    ///
    /// The limit of running processes applies. If none runs, the cache keeps what fits into a new limit. Without
    /// [`CacheBuilder::max_bytes`], it keeps its limit. An eviction policy has no effect, and gets a warning. Pinned files are
    /// copies of this process, in addition to the limit.
    #[must_use]
    pub fn shared(mut self) -> Self {
        self.is_shared = true;
        self
    }

    /// Limits the memory for bytes that were fetched before they are read: the readahead of all files, and prefetched
    /// files that are not on the disk yet. Default: 256 MiB, or less in a client with a memory budget.
    #[must_use]
    pub fn read_buffer_bytes(mut self, bytes: u64) -> Self {
        self.read_buffer_bytes = Some(bytes);
        self
    }

    /// Sets which files leave a full cache: an [`EvictionKind`], or a policy of your own in a box. Default:
    /// [`EvictionKind::Schedule`].
    #[must_use]
    pub fn eviction(mut self, policy: impl Into<Box<dyn EvictionPolicy>>) -> Self {
        self.eviction = policy.into();
        self.has_own_eviction = self.eviction.name() != EvictionKind::default().name();
        self
    }

    /// Sets an eviction policy of your own. It decides for all files, also for the small ones of datasets, which otherwise
    /// take a faster way through memory. A prefetch still evicts no file that is read before its own.
    #[must_use]
    pub fn eviction_with(mut self, policy: impl EvictionPolicy + 'static) -> Self {
        (self.eviction, self.has_own_eviction) = (Box::new(policy), true);
        self
    }

    /// Sets which files a [`Prefetcher`](super::Prefetcher) fetches before they are opened. Default:
    /// [`Prefetch::Auto`]. With [`Prefetch::None`], a client prefetches no announced ranges either.
    #[must_use]
    pub fn prefetch(mut self, prefetch: Prefetch) -> Self {
        (self.prefetch, self.own_prefetch) = (prefetch, None);
        self
    }

    /// Sets a prefetch policy of your own. `make` is called for each [named order](crate::policy::OrderName), and once for
    /// all other reads. It chooses among whole files, also those of datasets. Announced ranges, such as the members of
    /// archives, are fetched in their order. Statistics call the policy `auto`.
    #[must_use]
    pub fn prefetch_with<P: PrefetchPolicy + 'static>(mut self, make: impl Fn() -> P + Send + 'static) -> Self {
        (self.prefetch, self.own_prefetch) =
            (Prefetch::Auto, Some(PrefetchFactory(Box::new(move || Box::new(make())))));
        self
    }

    /// Identifies the store that the files come from, if the directory may be used for several stores. Files of another
    /// store are deleted when the cache is opened. Default: 0. For a TorchFS cluster, it is the
    /// [`ClusterId`](crate::ClusterId).
    #[must_use]
    pub fn source_id(mut self, id: u128) -> Self {
        self.source_id = id;
        self
    }

    /// Uses the directory of a lock that this process has.
    #[doc(hidden)]
    #[must_use]
    pub fn locked(mut self, lock: CacheLock) -> Self {
        self.lock = Some(lock);
        self
    }

    /// Opens the cache in its directory, or in a subdirectory if other processes use it too. Content from the
    /// same source is kept as far as it fits, and all other content is deleted. Blocks on the disk.
    ///
    /// # Errors
    /// `Conflict` if 1,024 processes use the directory, `InvalidInput` if it contains other data, or what the
    /// operating system reports.
    pub fn open(self) -> Result<Cache> {
        self.open_or_disable(|_, _| false)
    }

    /// After an error of its directory that `is_tolerated`, the cache works without a disk.
    pub(crate) fn open_or_disable(mut self, is_tolerated: impl Fn(&Path, &Error) -> bool) -> Result<Cache> {
        let dir = self.lock.as_ref().map_or(&self.dir, |lock| &lock.dir).clone();
        let (disk, records, marks, machine) = match self.open_disk() {
            // A stopped process may hold the lock of a machine cache.
            Err(error) if is_tolerated(&dir, &error) || (self.is_shared && error.kind() == ErrorKind::Timeout) => {
                let disk = Disk::unopened(dir.clone(), DiskHealth::unusable(dir, &error));
                let marks = DamageMarks::unread(&self.dir, ClusterId(self.source_id), disk.health.clone());
                (disk, Vec::new(), marks, None)
            }
            opened => opened?,
        };
        let Some(machine) = machine else { return Ok(Cache::new(self, disk, records, marks, Arc::new(FileStore))) };
        if self.has_own_eviction {
            let name = self.eviction.name();
            warn_user(&format!("the eviction policy {name} does not apply to a shared cache: leave out `shared()`"));
            self = self.eviction(EvictionKind::default());
        }
        self.max_bytes = machine.limit_bytes();
        let store: Arc<dyn ContentStore> = Arc::new(PageStore(Arc::new(machine)));
        Ok(Cache::new(self, disk, records, marks.shared(), store))
    }

    fn open_disk(&mut self) -> Result<(Disk, Vec<IndexRecord>, DamageMarks, Option<MachineCache>)> {
        let cluster = ClusterId(self.source_id);
        let (disk, mut records) = match self.lock.take() {
            Some(lock) => Disk::open_locked(lock, cluster)?,
            None => Disk::open(&self.dir, cluster)?,
        };
        let marks = DamageMarks::read(&self.dir, cluster, disk.health.clone())?;
        for damaged in records.extract_if(.., |record| marks.is_inherited(record.key())) {
            disk.remove(damaged.name);
        }

        let limit =
            if self.has_limit { SharedLimit::Chosen(self.max_bytes) } else { SharedLimit::IfNew(self.max_bytes) };
        let join = || MachineCache::open(&machine_dir(&self.dir), cluster, limit, disk.health.clone());
        let machine = (self.is_shared && self.max_bytes > 0).then(join).transpose()?;
        Ok((disk, records, marks, machine))
    }
}
