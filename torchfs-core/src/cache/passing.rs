//! Small files that a client holds in memory until their turn. The cache provides those that it has, and keeps others only
//! if that adds hits.
//!
//! An epoch reads each file once, so any file that the next epoch needs is worth one hit. A full cache of such files
//! therefore stays as it is, and the rest of the epoch passes it without an entry, a task or a write.

use super::entry::{CacheEntry, EntryHold, FetchGuard};
use super::index_file::MEMBER_BYTES_MAX;
use super::inflight::{FetchSender, FetchedRange};
use super::{ByteSource, Cache, CachedFile, Index, RoomFor, Shared};
use crate::blocking::blocking;
use crate::error::Result;
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use crate::policy::{DataFile, InsertCause};
use crate::waits::ReadPriority;
use async_trait::async_trait;
use bytes::Bytes;
use futures::future::join_all;
use std::sync::Arc;

/// The search for a file to evict ends after this many in a row that must stay, and one more for four files of the group.
const STAYING_FILES_MIN: usize = 16;

/// What a place in the cache is worth to a file. A file replaces only files that are worth less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileWorth {
    /// It is in no dataset that is being read, or in a part of one that the readers leave out.
    Foreign,
    /// It is in such a dataset, but no order names it again.
    Idle,
    /// An order names it again.
    Needed,
}

/// Where the files of [`Cache::pass_files`] come from. They are named by their index there.
#[async_trait]
pub(crate) trait PassingSource: Sync {
    /// Fetches whole files together.
    async fn fetch_files(&self, numbers: &[usize]) -> Vec<Result<Bytes>>;

    /// A source for parts of one file.
    async fn source_of(&self, number: usize) -> Result<Arc<dyn ByteSource>>;
}

/// The files of a group by their source, each with its index.
#[derive(Default)]
struct FileSources {
    /// The cache has an entry, which is held.
    cached: Vec<(usize, EntryHold)>,
    missing: Vec<usize>,
    /// Those that the cache will keep, of the missing ones.
    kept: Vec<(usize, KeptFile, FetchSender)>,
}

/// A file that has its space. Its readers wait for the fetch, and get the bytes from memory until this is dropped.
struct KeptFile {
    /// The part of its space that it has not filled.
    unused_bytes: u64,
    _fetch: FetchGuard,
    hold: EntryHold,
}

impl Drop for KeptFile {
    fn drop(&mut self) {
        if self.unused_bytes > 0 {
            self.hold.shared.release(self.hold.entry.key, self.unused_bytes);
        }
    }
}

impl Cache {
    /// Returns the content of files, or `None` for those that could not be read. `worth` judges the files in the cache,
    /// each with the tick of its last use.
    pub(crate) async fn pass_files(
        &self,
        files: Vec<(DataFile, FileWorth)>,
        worth: impl Fn(FileKey, u64) -> FileWorth + Send + 'static,
        source: &dyn PassingSource,
    ) -> Vec<Option<Bytes>> {
        let (shared, mut contents) = (self.shared.clone(), vec![None; files.len()]);
        let Ok((FileSources { cached, mut missing, kept }, files)) =
            blocking(move || Ok((shared.choose_sources(&files, &worth), files))).await
        else {
            return contents;
        };
        self.shared.remove_evicted().await;
        let wanted = missing.iter().map(|&number| (number, files[number].0)).collect();
        for (number, bytes) in self.shared.copy_files_from_peers(wanted).await {
            contents[number] = Some(bytes);
        }
        missing.retain(|&number| contents[number].is_none());
        // Neither waits for the other: another group may be waiting for the kept files, and this one for its files.
        let fetch = async {
            let mut fetched_bytes = 0;
            for (&number, bytes) in missing.iter().zip(source.fetch_files(&missing).await) {
                fetched_bytes += bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
                contents[number] = bytes.ok();
            }
            self.shared.count_fetched(fetched_bytes);
            let mut written = Vec::with_capacity(kept.len());
            for (number, file, sender) in kept {
                let Some(content) = contents[number].clone() else { continue };
                let Ok(fetched) = FetchedRange::new(0..file.hold.entry.len, vec![content.clone()]) else { continue };
                fetched_bytes -= if missing.binary_search(&number).is_ok() { content.len() as u64 } else { 0 };
                drop(sender.send(Ok(fetched)));
                written.push((file, content));
            }
            self.shared.counters.unkept_bytes.add(fetched_bytes);
            self.shared.keep(written).await;
        };
        let ((), read) = tokio::join!(fetch, read_cached(self.shared.clone(), cached, source));
        read.into_iter().for_each(|(number, bytes)| contents[number] = bytes);
        contents
    }
}

/// Reads all complete files on one thread, and then waits for the others.
async fn read_cached(
    shared: Arc<Shared>,
    cached: Vec<(usize, EntryHold)>,
    source: &dyn PassingSource,
) -> Vec<(usize, Option<Bytes>)> {
    if cached.is_empty() {
        return Vec::new();
    }
    let health = shared.disk.health.clone();
    let read_complete = move || {
        let (mut read, mut others) = (Vec::with_capacity(cached.len()), Vec::new());
        let members = shared.read_members(&cached.iter().map(|(_, hold)| hold).collect::<Vec<_>>());
        for ((number, hold), member) in cached.into_iter().zip(members) {
            match member.or_else(|| hold.read_whole()) {
                Some(bytes) => read.push((number, Some(bytes))),
                None => others.push((number, hold)),
            }
        }
        Ok((read, others))
    };
    let (mut read, others) = health.run(read_complete).await.unwrap_or_default();
    let wait = async |(number, hold): (usize, EntryHold)| {
        let whole = 0..hold.entry.len;
        let Ok(source) = source.source_of(number).await else { return (number, None) };
        (number, CachedFile::held(hold).read(&source, whole).await.ok())
    };
    let mut waiting = Vec::with_capacity(others.len());
    for other in others {
        waiting.push(wait(other));
    }
    read.extend(join_all(waiting).await);
    read
}

impl Shared {
    /// Writes files on another thread. Waits while too much other data is not written yet.
    async fn keep(self: &Arc<Self>, files: Vec<(KeptFile, Bytes)>) {
        if files.is_empty() {
            return;
        }
        let (shared, bytes) = (self.clone(), files.iter().map(|(_, content)| content.len()).sum());
        let Some(unwritten) = self.write_permit(bytes).await else {
            return self.counters.unkept_bytes.add(bytes as u64);
        };
        self.writers.run(bytes as u64, move || {
            let _call = shared.disk.health.begin_call();
            shared.write_kept(files);
            drop((shared, unwritten));
        });
    }

    /// Writes the small files as one segment, and each other one by itself. So are all if the segment fails: a disk that is
    /// nearly full may have space for some. Blocks on the disk.
    fn write_kept(self: &Arc<Self>, files: Vec<(KeptFile, Bytes)>) {
        let is_small = |(file, _): &(KeptFile, Bytes)| self.disk.has_holes && file.hold.entry.len <= MEMBER_BYTES_MAX;
        let (mut members, mut others): (Vec<_>, Vec<_>) = files.into_iter().partition(is_small);
        if !members.is_empty() {
            let contents: Vec<_> = members.iter().map(|(file, content)| (&*file.hold.entry, content)).collect();
            match self.write_segment(&contents) {
                Ok(stored) => {
                    members.iter_mut().zip(stored).filter(|it| it.1).for_each(|((it, _), _)| it.unused_bytes = 0)
                }
                Err(error) => {
                    tracing::debug!(%error, "small files are cached one by one");
                    others.append(&mut members);
                }
            }
        }
        for (mut file, content) in others {
            let fetched = FetchedRange::new(0..file.hold.entry.len, vec![content]);
            match fetched.and_then(|fetched| file.hold.write_with_room(&fetched, RoomFor::Prefetch, false)) {
                Ok(new_bytes) => file.unused_bytes -= new_bytes,
                Err(error) => {
                    tracing::debug!(%error, "fetched bytes are not cached");
                    self.counters.unkept_bytes.add(file.unused_bytes);
                }
            }
        }
    }

    /// Holds the cached files, and frees space for those to keep, all under one lock.
    fn choose_sources(
        self: &Arc<Self>,
        files: &[(DataFile, FileWorth)],
        worth: &dyn Fn(FileKey, u64) -> FileWorth,
    ) -> FileSources {
        if self.disk.health.hangs() {
            return FileSources { missing: (0..files.len()).collect(), ..FileSources::default() };
        }
        let (mut sources, mut evicted) = (FileSources::default(), Vec::new());
        let mut index = self.index();
        for (number, (file, _)) in files.iter().enumerate() {
            match index.entry(file.key).filter(|entry| entry.len == file.bytes) {
                Some(entry) => {
                    index.residency.used(file.key);
                    index.hold(&entry);
                    sources.cached.push((number, EntryHold::new(self.clone(), entry)));
                }
                None => sources.missing.push(number),
            }
        }
        // No file that is worth this much or less finds space any more.
        let mut refused = FileWorth::Foreign;
        for &number in &sources.missing {
            let (file, own) = files[number];
            if own <= refused || file.bytes > self.limit_bytes || index.entry(file.key).is_some() {
                continue;
            }
            if !index.evict_lesser(file.bytes, own, worth, STAYING_FILES_MIN + files.len() / 4, &mut evicted) {
                refused = own;
                continue;
            }
            let entry = Arc::new(CacheEntry::empty(file.key, file.bytes, self.disk.new_name()));
            index.residency.insert(file, InsertCause::Read, entry.clone());
            index.hold(&entry);
            let older = index.residency.reserve(file.key, file.bytes).unwrap_or_default();
            evicted.extend(index.evicted(older));
            let (_, fetch, sender) = entry.state().fetches.add(0..file.bytes, ReadPriority::current());
            let _fetch = FetchGuard { entry: entry.clone(), number: fetch };
            let hold = EntryHold::new(self.clone(), entry);
            sources.kept.push((number, KeptFile { unused_bytes: file.bytes, _fetch, hold }, sender));
        }
        index.prefetched_files.add(sources.missing.len() as u64);
        drop(index);
        self.remove_later(evicted);
        sources
    }

    /// Returns those files that another process has in its cache, each with its index.
    async fn copy_files_from_peers(self: &Arc<Self>, files: Vec<(usize, DataFile)>) -> Vec<(usize, Bytes)> {
        if files.is_empty() || self.peers.are_absent() {
            return Vec::new();
        }
        let shared = self.clone();
        let copy = move |(number, DataFile { key, bytes }): (usize, DataFile)| {
            let content = shared.peers.read(key, bytes, &(0..bytes))?;
            shared.counters.sibling_bytes.add(bytes);
            Some((number, content))
        };
        self.disk.health.run(move || Ok(files.into_iter().filter_map(copy).collect())).await.unwrap_or_default()
    }
}

impl Index {
    /// Evicts files that are worth less than `own` until `bytes` fit. Returns whether they do. Files that stay move to
    /// the end of the line.
    fn evict_lesser(
        &mut self,
        bytes: u64,
        own: FileWorth,
        worth: &dyn Fn(FileKey, u64) -> FileWorth,
        staying_max: usize,
        evicted: &mut Vec<Arc<CacheEntry>>,
    ) -> bool {
        let mut staying = 0;
        while self.residency.usage().bytes + bytes > self.residency.limit_bytes() {
            let Some(victim) = self.residency.next_victim().filter(|_| staying < staying_max) else {
                return false;
            };
            let used = self.residency.get(victim).map_or(0, |it| it.content.state().chunks.last_use());
            if self.residency.next_use(victim) == NextUse::Unknown && worth(victim, used) < own {
                let removed = self.residency.remove(victim);
                evicted.extend(self.evicted(removed));
                staying = 0;
            } else {
                self.residency.touch(victim);
                staying += 1;
            }
        }
        true
    }
}
