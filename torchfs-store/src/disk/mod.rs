//! The disk engine: [`DiskStore`] keeps the shards of one storage node as plain immutable files.
//!
//! A put verifies the checksums, reserves space, writes the shard to `tmp/`, calls fdatasync and renames the file. It
//! is acknowledged after an fsync of the directory that holds the name. A small shard is acknowledged when its record
//! in the [journal] is durable, and its file is synced later.
//!
//! After a power cut a shard is whole or absent, and every acknowledged shard is there. Files are never changed in
//! place.

mod aio;
mod bare;
mod count;
#[cfg(test)]
mod count_test;
mod damage;
mod data_dir;
mod direct;
mod durable;
mod file;
mod format;
mod identity;
mod journal;
mod lru;
mod meter;
mod open_shards;
mod page_table;
mod page_table_file;
mod pread;
mod reads;
#[cfg(test)]
mod reads_test;
mod saved_usage;
mod scan;
mod space;
mod spare_time;
#[cfg(test)]
mod store_test;
mod tree;
mod write;

pub use crate::engine::{Registration, StoreIdentity};
pub use space::{Capacity, SpaceUsage};

use crate::disk::count::ShardCount;
use crate::disk::damage::DamagedShards;
use crate::disk::data_dir::{DataDir, StripeGroup};
use crate::disk::durable::FsyncCoordinator;
use crate::disk::file::ShardIdentity;
use crate::disk::journal::{Journal, JournalSettings};
use crate::disk::meter::LoadMeter;
use crate::disk::open_shards::OpenShards;
use crate::disk::space::DiskSpace;
use crate::disk::spare_time::SpareTime;
use crate::disk::write::{DamagedFile, SentDigests};
use crate::engine::StorageEngine;
use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::Semaphore;
use torchfs_core::{Error, ErrorKind, Result, ShardId};
use torchfs_protocol::disk_monitor::DiskMonitor;
use torchfs_protocol::integrity::pages::PageDigests;
use torchfs_protocol::integrity::{ReadKey, ShardHash};
use torchfs_protocol::meta::NodeLoad;
use torchfs_protocol::rpc::Payload;
use torchfs_protocol::settings::{GET_MANY_MAX, LIST_ENTRIES_MAX, SHARD_DEADLINE};
use torchfs_protocol::shard::{KeyedRead, ShardBlocks, ShardRead, ShardStat, ShardStore};
use tracing::warn;

/// Concurrent reads that wait for the disk. NVMe reaches its full rate well below this; a spinning disk gains from
/// sorting.
const READS_MAX: usize = 64;

/// Concurrent writes and deletions: enough for a full group commit, few enough that 4 MiB each fit in memory.
const WRITES_MAX: usize = 32;

/// Headers checked in one blocking task, which finishes well within its deadline on the slowest disk.
const HEADERS_AT_ONCE: usize = 64;

/// How long the disk may take for a few bytes before it counts as failed. An overloaded disk takes seconds.
const PROBE_DEADLINE: Duration = Duration::from_secs(15);

/// Number of locks for shard names: enough that puts rarely wait for each other.
const NAME_SLOTS: usize = 256;

/// The shards of one storage node on a file system. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DiskStore(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    data_dir: DataDir,
    identity: Mutex<StoreIdentity>,
    space: Arc<DiskSpace>,
    count: Mutex<ShardCount>,
    durable: FsyncCoordinator,
    journal: Arc<Journal>,
    open_shards: OpenShards,
    shard_uses: Mutex<lru::ShardLru<bare::ShardUse>>,
    disk: Arc<DiskMonitor>,
    damage: DamagedShards,
    meter: LoadMeter,
    reads: Arc<Semaphore>,
    writes: Arc<Semaphore>,
    /// Groups whose directory is durable.
    groups: Mutex<BTreeSet<StripeGroup>>,
    /// Locks by hash of the shard id, held while a name is created or removed.
    names: [Mutex<()>; NAME_SLOTS],
    temp_number: AtomicU64,
}

impl DiskStore {
    /// Opens or creates a data directory and counts its shards. A directory with many starts with the usage that it has
    /// saved, and its node counts them later. Blocking.
    /// Fails with `InvalidInput` for a directory that holds something else, `Exists` for one that is in use, `Protocol`
    /// for another format version, and `Corrupt` for a damaged identity file.
    pub fn open(path: &Path, capacity: impl Into<Capacity>) -> Result<Self> {
        Self::open_with_journal(path, capacity.into(), JournalSettings::default())
    }

    fn open_with_journal(path: &Path, capacity: Capacity, settings: JournalSettings) -> Result<Self> {
        let (data_dir, identity) = DataDir::open(path)?;
        let segments = journal::replay(&data_dir, identity, &settings)?;
        let space = Arc::new(DiskSpace::new(data_dir.root(), capacity)?);
        let groups = count::durable_groups(&data_dir)?;
        // A node that has lost all its shards must know that before it registers.
        let counts_later = space.has_saved_usage() && count::has_shards(&data_dir, &groups)?;
        let inner = Inner {
            disk: Arc::new(DiskMonitor::new(data_dir.root(), PROBE_DEADLINE)),
            count: Mutex::new(ShardCount::new(&data_dir)?),
            data_dir,
            identity: Mutex::new(identity),
            space,
            durable: FsyncCoordinator::default(),
            journal: Arc::new(Journal::new(settings, segments)),
            open_shards: OpenShards::new(torchfs_protocol::descriptors::limit()),
            shard_uses: Mutex::default(),
            damage: DamagedShards::default(),
            meter: LoadMeter::default(),
            reads: Arc::new(Semaphore::new(READS_MAX)),
            writes: Arc::new(Semaphore::new(WRITES_MAX)),
            groups: Mutex::new(groups),
            names: std::array::from_fn(|_| Mutex::default()),
            temp_number: AtomicU64::new(0),
        };
        while !counts_later && !inner.count_step()? {}

        let inner = Arc::new(inner);
        journal::start_worker(&inner)?;
        Ok(DiskStore(inner))
    }

    /// Saves the usage and empties the journal, if the disk works, so that the next start has nothing to replay.
    async fn close_files(&self) {
        let inner = self.0.clone();
        let close = move || {
            inner.space.close();
            journal::close(&inner)
        };
        let done = tokio::task::spawn_blocking(close).await;
        if let Ok(Err(error)) = done {
            warn!(%error, "the next start of {} replays its journal", self.root().display());
        }
    }

    async fn put_shard(&self, shard: ShardId, data: Payload, digests: SentDigests, damaged: DamagedFile) -> Result<()> {
        let _request = self.0.meter.begin();
        self.0.check_disk()?;
        let _write = self.0.meter.begin_write();
        self.writing(move |inner| write::put(inner, shard, &data, digests, damaged)).await
    }

    async fn get_all(&self, reads: Vec<(ShardRead, Option<ReadKey>)>) -> Result<Vec<Result<ShardBlocks>>> {
        let _request = self.0.meter.begin();
        if reads.len() > GET_MANY_MAX {
            let message = format!("{} reads in one request; at most {GET_MANY_MAX} are possible", reads.len());
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(self.read_many(reads).await)
    }

    async fn reading<T: Send + 'static>(&self, work: impl FnOnce(&Inner) -> Result<T> + Send + 'static) -> Result<T> {
        self.blocking(&self.0.reads, work).await
    }

    async fn writing<T: Send + 'static>(&self, work: impl FnOnce(&Inner) -> Result<T> + Send + 'static) -> Result<T> {
        self.blocking(&self.0.writes, work).await
    }

    /// Runs `work` on a blocking thread. The permit is held until the work ends, even if the caller has timed out, so
    /// that a hanging disk does not pile up threads.
    async fn blocking<T, F>(&self, permits: &Arc<Semaphore>, work: F) -> Result<T>
    where
        T: Send + 'static,
        F: FnOnce(&Inner) -> Result<T> + Send + 'static,
    {
        let inner = self.0.clone();
        let permits = permits.clone();
        let run = async move {
            let permit = permits.acquire_owned().await.map_err(|_| closed())?;
            let job = tokio::task::spawn_blocking(move || {
                let result = work(&inner);
                drop(permit);
                result
            });
            job.await.map_err(|error| Error::caused(ErrorKind::Cancelled, "disk work was cancelled", error))?
        };
        let result = tokio::time::timeout(SHARD_DEADLINE, run).await.unwrap_or_else(|_| {
            let message = format!("disk of {} did not respond within {SHARD_DEADLINE:?}", self.root().display());
            Err(Error::new(ErrorKind::Timeout, message))
        });
        result.inspect_err(|error| self.note_failure(error))
    }

    /// Has the disk checked if it may have caused an error.
    fn note_failure(&self, error: &Error) {
        if matches!(error.kind(), ErrorKind::Io | ErrorKind::ReadOnly | ErrorKind::Timeout) {
            self.0.disk.suspect();
        }
    }
}

impl Inner {
    fn expected(&self, shard: ShardId) -> Result<ShardIdentity> {
        match self.identity.lock().registration {
            Some(registration) => Ok(ShardIdentity { cluster: registration.cluster, shard }),
            None => Err(Error::new(ErrorKind::Unavailable, "this storage node has not joined a cluster yet")),
        }
    }

    /// Returns whether all shards are counted. Blocking.
    fn count_step(&self) -> Result<bool> {
        self.count.lock().step(self)
    }

    /// Reads from a shard's file. If the read fails and the disk works, the shard is damaged. Blocking.
    fn read_shard<T>(&self, shard: ShardId, read: impl Fn() -> Result<T>) -> Result<T> {
        self.check_read(shard, read(), read)
    }

    /// As [`Inner::read_shard`], after the first read.
    fn check_read<T>(&self, shard: ShardId, first: Result<T>, read: impl Fn() -> Result<T>) -> Result<T> {
        let is_unreadable = |error: &Error| error.os_error() == Some(rustix::io::Errno::IO.raw_os_error());
        let result = match first {
            Err(error) if is_unreadable(&error) && self.disk.probe().is_ok() => {
                // Read again, in case the disk failed only for a moment.
                read().map_err(|error| if is_unreadable(&error) { error.with_kind(ErrorKind::Corrupt) } else { error })
            }
            result => result,
        };
        self.record_damage(shard, result)
    }

    /// Fails if the disk does not work, without waiting for it.
    fn check_disk(&self) -> Result<()> {
        self.disk.failure().map_or(Ok(()), Err)
    }

    /// Records damage, and adds the shard to the error message.
    fn record_damage<T>(&self, shard: ShardId, result: Result<T>) -> Result<T> {
        match result {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                self.open_shards.close(shard);
                self.damage.add(shard, &error);
                Err(error.context(format!("shard {shard}")))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Err(Error::new(ErrorKind::NotFound, format!("no shard {shard} here")))
            }
            other => other,
        }
    }

    /// Locks the shard's name while it is created or removed.
    fn lock_name(&self, shard: ShardId) -> MutexGuard<'_, ()> {
        let slot = (shard.stripe.0 ^ u64::from(shard.index)) as usize % self.names.len();
        self.names[slot].lock()
    }

    fn temp_path(&self, shard: ShardId) -> PathBuf {
        let number = self.temp_number.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.data_dir.temp().join(format!("{shard}.{number}"))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.journal.stop();
    }
}

#[async_trait]
impl StorageEngine for DiskStore {
    fn root(&self) -> &Path {
        self.0.data_dir.root()
    }

    fn identity(&self) -> StoreIdentity {
        *self.0.identity.lock()
    }

    fn register(&self, registration: Registration) -> Result<()> {
        let mut identity = self.0.identity.lock();
        let next = StoreIdentity { registration: Some(registration), ..*identity };
        if let Some(old) = identity.registration.filter(|old| old.cluster != registration.cluster) {
            return Err(wrong_cluster(self.root(), old, registration.cluster));
        }
        if next != *identity {
            next.save(self.root())?;
            *identity = next;
        }
        Ok(())
    }

    fn load(&self) -> Result<NodeLoad> {
        let usage = self.0.space.usage()?;
        let capacity_bytes = match self.poisoned() {
            // It must not look full: the leader would delete earlier versions for it.
            Some(_) => 0,
            None => usage.capacity_bytes,
        };
        Ok(NodeLoad {
            capacity_bytes,
            used_bytes: usage.used_bytes,
            shards: usage.shards,
            requests: self.0.meter.requests(),
            write_us: self.0.meter.write_us(),
        })
    }

    fn requests(&self) -> u32 {
        self.0.meter.requests()
    }

    fn write_us(&self) -> u32 {
        self.0.meter.write_us()
    }

    fn poisoned(&self) -> Option<&str> {
        self.0.durable.poisoned()
    }

    fn disk(&self) -> &Arc<DiskMonitor> {
        &self.0.disk
    }

    fn damaged(&self, limit: usize) -> Vec<ShardId> {
        self.0.damage.unreported(limit)
    }

    fn damage_reported(&self, shards: &[ShardId]) {
        self.0.damage.reported(shards);
    }

    fn report_damage_again(&self) {
        self.0.damage.report_again();
    }

    async fn count_shards(&self) -> Result<()> {
        while !self.reading(Inner::count_step).await? {}
        Ok(())
    }

    async fn check_headers(&self) -> Result<()> {
        let mut spare_time = SpareTime::default();
        for group in self.reading(|inner| inner.data_dir.groups()).await?.entries {
            let shards = self.reading(move |inner| inner.data_dir.shards(group)).await?.entries;
            for some in shards.chunks(HEADERS_AT_ONCE) {
                let some = some.to_vec();
                spare_time.run(self.reading(move |inner| scan::check_headers(inner, &some))).await?;
            }
        }
        Ok(())
    }

    async fn missing(&self, shards: Vec<ShardId>) -> Result<Vec<ShardId>> {
        self.reading(move |inner| scan::missing(&inner.data_dir, shards)).await
    }

    async fn read_hash(&self, shard: ShardId) -> Result<Option<ShardHash>> {
        let expected = self.0.expected(shard)?;
        match self.reading(move |inner| scan::check_content(inner, expected)).await {
            Ok(hash) => Ok(Some(hash)),
            Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn last_scrub(&self) -> Result<Option<u64>> {
        self.0.data_dir.last_scrub()
    }

    fn save_scrub(&self, unix_seconds: u64) -> Result<()> {
        self.0.data_dir.save_scrub(unix_seconds)
    }

    async fn remove_empty_groups(&self) -> Result<()> {
        self.writing(scan::remove_empty_groups).await
    }

    async fn close(&self) {
        let idle = async {
            let _reads = self.0.reads.acquire_many(READS_MAX as u32).await;
            let _writes = self.0.writes.acquire_many(WRITES_MAX as u32).await;
            self.0.reads.close();
            self.0.writes.close();
            self.0.open_shards.close_all();
            self.close_files().await;
            self.0.data_dir.unlock();
        };
        if tokio::time::timeout(SHARD_DEADLINE, idle).await.is_err() {
            self.0.reads.close();
            self.0.writes.close();
            warn!("the disk of {} hangs; its data directory stays locked", self.root().display());
        }
    }
}

#[async_trait]
impl ShardStore for DiskStore {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        self.put_shard(shard, data, SentDigests::BlockChecksums(checksums), DamagedFile::Replace).await
    }

    async fn put_without_replacing(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        self.put_shard(shard, data, SentDigests::BlockChecksums(checksums), DamagedFile::Keep).await
    }

    async fn put_hashed(&self, shard: ShardId, data: Payload, pages: PageDigests) -> Result<()> {
        self.put_shard(shard, data, SentDigests::Pages(pages), DamagedFile::Replace).await
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        let _request = self.0.meter.begin();
        self.read_many(vec![(read, None)]).await.remove(0)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let reads = reads.into_iter().map(|read| (read, None)).collect();
        self.get_all(reads).await
    }

    async fn get_with_keys(&self, reads: Vec<KeyedRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let reads = reads.into_iter().map(|KeyedRead { read, key }| (read, Some(key))).collect();
        self.get_all(reads).await
    }

    async fn delete(&self, shards: Vec<ShardId>) -> Result<()> {
        let _request = self.0.meter.begin();
        let delete = move |inner: &Inner| {
            shards.into_iter().try_for_each(|shard| write::delete(inner, shard))?;
            inner.space.save_or_warn();
            Ok(())
        };
        self.writing(delete).await
    }

    async fn stat(&self, shard: ShardId) -> Result<ShardStat> {
        let expected = self.0.expected(shard)?;
        self.reading(move |inner| inner.read_shard(shard, || scan::stat(&inner.data_dir, expected))).await
    }

    async fn list(&self, after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>> {
        self.0.check_disk()?;
        let limit = (limit as usize).min(LIST_ENTRIES_MAX);
        self.reading(move |inner| scan::page(&inner.data_dir, after, limit)).await
    }
}

/// The error for a data directory that is used with metadata of another cluster.
pub(crate) fn wrong_cluster(root: &Path, own: Registration, found: torchfs_core::ClusterId) -> Error {
    let message = format!(
        "data directory {} is node {} of cluster {}, the metadata is of cluster {found}: mount the disks of the metadata nodes if \
         they are missing; otherwise give the metadata addresses of its own cluster, or an empty directory to join this one",
        root.display(),
        own.node,
        own.cluster
    );
    Error::new(ErrorKind::WrongCluster, message)
}

fn closed() -> Error {
    Error::new(ErrorKind::Unavailable, "this storage node is stopping")
}
