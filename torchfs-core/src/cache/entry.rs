//! [`CacheEntry`]: one file in the cache, with its stored chunks and current fetches. An [`EntryHold`] protects it from
//! eviction.

use super::disk;
use super::fetched_part::{FetchedPart, part_result};
use super::index_file::IndexRecord;
use super::inflight::{FetchSender, FetchedRange, InflightFetches, SharedFetch};
use super::{ByteSource, CHUNK_BYTES, Shared, unwritten_units};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::oneshot;

/// Files of up to this many chunks are fetched whole. [`FORESEEN_BYTES_MAX`](crate::policy::prefetch::FORESEEN_BYTES_MAX)
/// depends on it.
const WHOLE_CHUNKS_MAX: u32 = 4;

/// Most chunks that one fetch for a sequential reader has: a stripe of four full shards.
pub(super) const RUN_CHUNKS_MAX: u32 = 16;

/// Chunks of a full shard. Longer fetches end at the end of a shard.
const RUN_ALIGN_CHUNKS: u32 = 4;

/// A file in the cache.
#[derive(Debug)]
pub(super) struct CacheEntry {
    pub key: FileKey,
    pub len: u64,
    pub name: u64,
    state: Mutex<EntryState>,
}

#[derive(Debug)]
pub(super) struct EntryState {
    /// Open while the entry is held, from its first use on.
    pub file: Option<Arc<File>>,
    /// Whether there is a file on the disk, with content or without.
    pub has_file: bool,
    /// Whether fetched bytes first stay in [memory](super::write_back).
    pub is_written_later: bool,
    pub chunks: Vec<Chunk>,
    pub fetches: InflightFetches,
}

/// The state of the file on the disk.
enum Backing {
    Open(Arc<File>),
    /// The file exists and is not open.
    Closed,
    /// It has no content, and may not have been created.
    Empty,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Chunk {
    Missing,
    /// Found at start. The checksum is the one that it must have.
    Unverified(u32),
    /// Written or verified by this process.
    Stored(u32),
}

impl CacheEntry {
    pub fn empty(key: FileKey, len: u64, name: u64) -> Self {
        let chunks = vec![Chunk::Missing; len.div_ceil(CHUNK_BYTES) as usize];
        CacheEntry { key, len, name, state: Mutex::new(EntryState::new(chunks, false)) }
    }

    pub fn found(record: IndexRecord) -> Self {
        let chunks = record.checksums.iter().map(|&checksum| Chunk::Unverified(checksum)).collect();
        CacheEntry {
            key: record.key(),
            len: record.len,
            name: record.name,
            state: Mutex::new(EntryState::new(chunks, true)),
        }
    }

    pub fn state(&self) -> MutexGuard<'_, EntryState> {
        self.state.lock()
    }

    /// Whether the whole file is cached: on the disk, or in memory if it is written later.
    pub fn is_whole(&self) -> bool {
        let state = self.state();
        !state.chunks.contains(&Chunk::Missing) || (state.is_written_later && state.is_available())
    }

    /// Whether a reader gets the whole file without waiting: all of it is stored, or was fetched and is not written
    /// yet.
    pub fn is_available(&self) -> bool {
        self.state().is_available()
    }

    /// Whether any part of it is being fetched.
    pub fn is_being_fetched(&self) -> bool {
        !self.state().fetches.is_empty()
    }

    /// The chunks that are neither stored nor being fetched, in runs of at most `wanted` chunks.
    pub fn idle_runs(&self, wanted: u32) -> Vec<Range<u32>> {
        let state = self.state();
        let (mut runs, mut at, chunks) = (Vec::new(), 0, state.chunks.len() as u32);
        while let Some(start) = (at..chunks).find(|&chunk| state.is_wanted(chunk)) {
            let end = (start..chunks).find(|&chunk| !state.is_wanted(chunk)).unwrap_or(chunks);
            runs.extend(runs_of(start..end, wanted));
            at = end;
        }
        runs
    }

    /// The byte range of some chunks.
    pub fn bytes_of(&self, chunks: &Range<u32>) -> Range<u64> {
        u64::from(chunks.start) * CHUNK_BYTES..(u64::from(chunks.end) * CHUNK_BYTES).min(self.len)
    }
}

/// Splits chunks into runs of at most `wanted`.
pub(super) fn runs_of(chunks: Range<u32>, wanted: u32) -> Vec<Range<u32>> {
    let run = |start: u32| start..chunks.end.min(start + wanted);
    chunks.clone().step_by(wanted as usize).map(run).collect()
}

/// Protects an entry from eviction while it exists.
#[derive(Debug)]
pub(super) struct EntryHold {
    pub shared: Arc<Shared>,
    pub entry: Arc<CacheEntry>,
}

impl Clone for EntryHold {
    fn clone(&self) -> Self {
        self.shared.index().hold(&self.entry);
        EntryHold { shared: self.shared.clone(), entry: self.entry.clone() }
    }
}

impl Drop for EntryHold {
    fn drop(&mut self) {
        // The index stays locked until the end, so that no reader can open the file in between.
        let mut index = self.shared.index();
        if index.release(&self.entry) {
            let was_used = {
                let mut state = self.entry.state();
                state.file.take().is_some() || !state.fetches.is_empty()
            };
            if !was_used {
                index.forget_empty(&self.entry);
            }
        }
    }
}

impl EntryState {
    fn new(chunks: Vec<Chunk>, has_file: bool) -> Self {
        EntryState { file: None, has_file, is_written_later: false, chunks, fetches: InflightFetches::default() }
    }

    fn is_available(&self) -> bool {
        let missing = (0..).zip(&self.chunks).filter(|(_, chunk)| **chunk == Chunk::Missing);
        missing.map(|(chunk, _)| chunk).all(|chunk| self.fetches.has_arrived(chunk))
    }

    fn backing(&self) -> Backing {
        match &self.file {
            Some(file) => Backing::Open(file.clone()),
            None if self.chunks.iter().all(|chunk| *chunk == Chunk::Missing) => Backing::Empty,
            None => Backing::Closed,
        }
    }

    pub fn is_wanted(&self, chunk: u32) -> bool {
        self.chunks.get(chunk as usize) == Some(&Chunk::Missing) && !self.fetches.contains(chunk)
    }

    /// The chunks to fetch for a read of `range`, whose first chunk is missing. At least `ahead` chunks, if they are
    /// missing too.
    pub fn run_to_fetch(&self, range: &Range<u64>, ahead: u32) -> Range<u32> {
        let (first, end) = ((range.start / CHUNK_BYTES) as u32, range.end.div_ceil(CHUNK_BYTES) as u32);
        let wanted = (end - first).max(ahead);
        let run = self.missing_run(first, wanted);
        // The run may end before the read, at the end of a shard.
        let has_rest = run.end < end && self.is_wanted(run.end);
        if has_rest { run.start..self.missing_run(run.end, wanted).end } else { run }
    }

    /// The chunks to fetch together from `first`, which is missing: at most `wanted`, or all of a small file.
    pub fn missing_run(&self, first: u32, wanted: u32) -> Range<u32> {
        let chunks = self.chunks.len() as u32;
        let is_wanted = |&chunk: &u32| self.chunks[chunk as usize] == Chunk::Missing && !self.fetches.contains(chunk);
        if chunks <= WHOLE_CHUNKS_MAX {
            let start = (0..first).rev().take_while(is_wanted).last().unwrap_or(first);
            let end = (first..chunks).take_while(is_wanted).last().unwrap_or(first) + 1;
            return start..end;
        }
        let mut end = first + wanted.clamp(1, RUN_CHUNKS_MAX);
        if wanted >= RUN_ALIGN_CHUNKS {
            end = (end / RUN_ALIGN_CHUNKS * RUN_ALIGN_CHUNKS).max(first + 1);
        }
        let end = (first..end.min(chunks)).take_while(is_wanted).last().unwrap_or(first) + 1;
        first..end
    }
}

/// Counts the bytes of a file that will reuse a disk file, until they are written.
struct IncomingBytes {
    shared: Arc<Shared>,
    bytes: u64,
}

impl Drop for IncomingBytes {
    fn drop(&mut self) {
        self.shared.incoming_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Removes a fetch from the list, however it ends.
#[derive(Debug)]
struct FetchGuard {
    entry: Arc<CacheEntry>,
    number: u64,
}

impl FetchGuard {
    /// Reports an error to readers. The fetch is removed first, so that a reader that tries again starts a new one.
    fn failed(self, sender: FetchSender, error: Error) {
        drop(self);
        drop(sender.send(Err(error)));
    }
}

impl Drop for FetchGuard {
    fn drop(&mut self) {
        self.entry.state().fetches.end(self.number);
    }
}

/// Fetched chunks that have their room and are not written yet. Readers get their bytes from memory until this is
/// dropped.
#[derive(Debug)]
pub(super) struct PendingWrite {
    chunks: Range<u32>,
    data: Bytes,
    guard: FetchGuard,
}

impl PendingWrite {
    pub fn bytes(&self) -> u64 {
        self.data.len() as u64
    }

    /// Writes the chunks, unless their file has left the cache. Then drops `permit`.
    pub fn start(self, shared: &Arc<Shared>, permit: impl Send + 'static) {
        let PendingWrite { chunks, data, guard } = self;
        if let Some(hold) = EntryHold::again(shared, &guard.entry) {
            let incoming = hold.incoming_bytes();
            hold.write_reserved(chunks, data, Vec::new(), (incoming, permit, guard));
        }
    }
}

impl EntryHold {
    /// Takes over a hold that the index counts already.
    pub fn new(shared: Arc<Shared>, entry: Arc<CacheEntry>) -> EntryHold {
        EntryHold { shared, entry }
    }

    /// Starts to fetch chunks, with one task for each full shard, so that no bytes have to be copied together. Returns
    /// the first fetch.
    pub fn start_fetch(&self, state: &mut EntryState, source: &Arc<dyn ByteSource>, chunks: Range<u32>) -> SharedFetch {
        let run = chunks.start..chunks.end.min((chunks.start / RUN_ALIGN_CHUNKS + 1) * RUN_ALIGN_CHUNKS);
        let rest = run.end..chunks.end;
        let (fetch, number, sender) = state.fetches.add(run.clone());
        // The entry is locked here, and the index must be locked before an entry. So the task itself takes a new hold
        // when it stores the bytes. Nothing is stored for an entry that was removed by then.
        let (shared, entry, bytes) = (self.shared.clone(), self.entry.clone(), source.clone());
        state.fetches.spawn(async move {
            let guard = FetchGuard { entry: entry.clone(), number };
            let range = entry.bytes_of(&run);
            let data = match copy_from_peer(&shared, &entry, range.clone()).await {
                Some(data) => Ok(data),
                None => bytes.fetch(range.clone()).await.and_then(|data| shared.check_fetched(data, &range)),
            };
            let data = match data {
                Ok(data) => data,
                Err(error) => return guard.failed(sender, error),
            };
            // Readers go on while the bytes are written. The semaphore bounds how much waits for the disk.
            let unwritten = shared.unwritten.clone().acquire_many_owned(unwritten_units(data.len())).await;
            let run_of_data = FetchedRange { start: range.start, data: data.clone() };
            drop(sender.send(Ok(run_of_data)));
            match EntryHold::again(&shared, &entry) {
                Some(hold) => hold.store(run, data, (unwritten, guard)),
                None => shared.counters.unkept_bytes.add(data.len() as u64),
            }
        });
        if !rest.is_empty() {
            drop(self.start_fetch(state, source, rest));
        }
        fetch
    }

    /// Makes readers wait for chunks, which have their room, until they are delivered. With `is_written_later`, they
    /// first stay in memory.
    pub fn expect(self, chunks: Range<u32>, delivery: oneshot::Receiver<Result<FetchedPart>>, is_written_later: bool) {
        let (shared, entry, incoming) = (self.shared.clone(), self.entry.clone(), self.incoming_bytes());
        let mut state = entry.state();
        state.is_written_later |= is_written_later;
        let (_, number, sender) = state.fetches.add(chunks.clone());
        state.fetches.spawn(async move {
            let guard = FetchGuard { entry: self.entry.clone(), number };
            let range = self.entry.bytes_of(&chunks);
            match part_result(delivery.await) {
                Ok(FetchedPart { data, permit }) => {
                    drop(sender.send(Ok(FetchedRange { start: range.start, data: data.clone() })));
                    if is_written_later {
                        // Not held any more: the entry may be evicted before it is written.
                        drop((self, incoming));
                        shared.write_later(PendingWrite { chunks, data, guard }, permit);
                    } else {
                        self.write_reserved(chunks, data, Vec::new(), (incoming, permit, guard));
                    }
                }
                Err(error) => {
                    shared.index().failed(self.entry.key, range.end - range.start, &error);
                    drop(incoming);
                    guard.failed(sender, error);
                }
            }
        });
    }

    /// Holds an entry again, if it is still in the cache.
    fn again(shared: &Arc<Shared>, entry: &Arc<CacheEntry>) -> Option<EntryHold> {
        let mut index = shared.index();
        let current = index.has(entry);
        index.hold(entry);
        current.then(|| EntryHold { shared: shared.clone(), entry: entry.clone() })
    }

    /// Stores bytes if there is room and the disk accepts them. Then drops `held`.
    fn store(self, chunks: Range<u32>, data: Bytes, held: impl Send + 'static) {
        let bytes = data.len() as u64;
        let Some(evicted) = self.shared.reserve(self.entry.key, bytes) else {
            self.shared.counters.unkept_bytes.add(bytes);
            return;
        };
        let held = (self.incoming_bytes(), held);
        self.write_reserved(chunks, data, evicted, held);
    }

    /// Counts the bytes until they are written to the disk.
    fn incoming_bytes(&self) -> IncomingBytes {
        let bytes = if disk::takes_spare(self.entry.len) { self.entry.len } else { 0 };
        self.shared.incoming_bytes.fetch_add(bytes, Ordering::Relaxed);
        IncomingBytes { shared: self.shared.clone(), bytes }
    }

    /// Removes the evicted entries, and writes bytes that have their room. Then drops `held`.
    fn write_reserved(self, chunks: Range<u32>, data: Bytes, evicted: Vec<Arc<CacheEntry>>, held: impl Send + 'static) {
        let (bytes, shared) = (data.len() as u64, self.shared.clone());
        let work = move || {
            self.shared.remove(&evicted);
            if let Err(error) = self.write_with_room(chunks, &data) {
                tracing::debug!(%error, "fetched bytes are not cached");
                self.shared.counters.unkept_bytes.add(bytes);
                self.shared.release(self.entry.key, bytes);
            }
            drop((self, data, held));
        };
        shared.writers.run(bytes, work);
    }

    /// Writes if the disk has room, after evicting other files if necessary.
    fn write_with_room(&self, chunks: Range<u32>, data: &Bytes) -> Result<()> {
        let bytes = data.len() as u64;
        let Some(_reservation) = self.shared.reserve_disk(bytes) else {
            return Err(Error::new(ErrorKind::NoSpace, "other data fills the disk of the cache"));
        };
        match self.write(chunks.clone(), data) {
            Err(error) if error.kind() == ErrorKind::NoSpace && self.shared.evict(bytes) > 0 => {
                self.write(chunks, data)
            }
            written => written,
        }
    }

    fn write(&self, chunks: Range<u32>, data: &Bytes) -> Result<()> {
        let (file, offset) = (self.file_blocking()?, u64::from(chunks.start) * CHUNK_BYTES);
        if let Err(error) = disk::write_at(&file, data, offset) {
            disk::punch(&file, offset, data.len() as u64);
            return Err(error);
        }
        let checksums: Vec<u32> = data.chunks(CHUNK_BYTES as usize).map(crc32c::crc32c).collect();
        let complete = {
            let mut state = self.entry.state();
            for (chunk, checksum) in chunks.zip(checksums) {
                state.chunks[chunk as usize] = Chunk::Stored(checksum);
            }
            state.checksums()
        };
        if let Some(checksums) = complete {
            self.shared.complete(&IndexRecord::new(self.entry.key, self.entry.len, self.entry.name, checksums));
        }
        Ok(())
    }

    /// The file on the disk. Opens it if necessary.
    pub async fn file(&self) -> Result<Arc<File>> {
        if let Some(file) = self.file_nonblocking() {
            return Ok(file);
        }
        let hold = self.clone();
        let opened = tokio::task::spawn_blocking(move || hold.file_blocking()).await;
        opened.unwrap_or_else(|error| Err(Error::caused(ErrorKind::Cancelled, "open a cache file", error)))
    }

    /// The file, if it is open or can be opened without waiting for the disk. That is faster than waking another
    /// thread.
    pub fn file_nonblocking(&self) -> Option<Arc<File>> {
        let backing = self.entry.state().backing();
        match backing {
            Backing::Open(file) => Some(file),
            Backing::Closed => {
                let opened = self.shared.disk.open_nonblocking(self.entry.name, self.entry.len);
                opened.map(|opened| self.keep_open(opened))
            }
            Backing::Empty => None,
        }
    }

    fn file_blocking(&self) -> Result<Arc<File>> {
        let (disk, entry) = (&self.shared.disk, &self.entry);
        let backing = entry.state().backing();
        let opened = match backing {
            Backing::Open(file) => return Ok(file),
            Backing::Closed => disk.open_file(entry.name, entry.len).or_else(|error| {
                tracing::warn!(%error, "another program changes the cache directory: the file is fetched again");
                self.forget(0..entry.len);
                disk.make_file(entry.name, entry.len)
            }),
            Backing::Empty => disk.make_file(entry.name, entry.len),
        };
        Ok(self.keep_open(opened?))
    }

    /// Stores the open file. Returns the other one if another thread opened it at the same moment.
    fn keep_open(&self, opened: File) -> Arc<File> {
        let mut state = self.entry.state();
        state.has_file = true;
        state.file.get_or_insert(Arc::new(opened)).clone()
    }

    /// Marks chunks as missing, so that they are fetched again.
    pub fn forget(&self, range: Range<u64>) {
        let mut lost = 0;
        {
            let mut state = self.entry.state();
            for chunk in (range.start / CHUNK_BYTES) as u32..range.end.div_ceil(CHUNK_BYTES) as u32 {
                if state.chunks[chunk as usize] != Chunk::Missing {
                    state.chunks[chunk as usize] = Chunk::Missing;
                    let bytes = self.entry.bytes_of(&(chunk..chunk + 1));
                    lost += bytes.end - bytes.start;
                }
            }
        }
        self.shared.release(self.entry.key, lost);
    }
}

impl EntryState {
    /// The checksums of all chunks, if all are stored.
    fn checksums(&self) -> Option<Vec<u32>> {
        let checksum = |chunk: &Chunk| match chunk {
            Chunk::Missing => None,
            Chunk::Unverified(checksum) | Chunk::Stored(checksum) => Some(*checksum),
        };
        self.chunks.iter().map(checksum).collect()
    }
}

/// Copies whole chunks from the cache of another process in the same directory.
async fn copy_from_peer(shared: &Arc<Shared>, entry: &Arc<CacheEntry>, range: Range<u64>) -> Option<Bytes> {
    if shared.peers.are_absent() {
        return None;
    }
    let (asking, entry) = (shared.clone(), entry.clone());
    let read = tokio::task::spawn_blocking(move || asking.peers.read(entry.key, entry.len, &range));
    let data = read.await.ok()??;
    shared.counters.sibling_bytes.add(data.len() as u64);
    Some(data)
}
