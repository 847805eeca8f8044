//! [`CacheEntry`]: one file in the cache, with its stored parts and current fetches. An [`EntryHold`] keeps it in the
//! cache, although parts of it may be evicted.

use super::backoff::ReadTally;
use super::budget::MemoryPermit;
use super::chunks::{ChunkMap, ChunkRecord, widen};
use super::disk;
use super::fetched_part::{FetchedPart, PartWrite, part_result};
use super::index_file::{IndexRecord, SegmentPlace};
use super::inflight::{FetchNumber, FetchSender, FetchedRange, InflightFetches, SharedFetch};
use super::machine_cache::DiskWait;
use super::readahead::{FetchRequest, Readahead};
use super::{ByteSource, CHUNK_BYTES, RoomFor, SMALL_FILE_BYTES_MAX, Shared};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::policy::DataFile;
use crate::policy::eviction::NextUse;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::task::unconstrained;
use tokio_util::sync::CancellationToken;
use torchfs_protocol::waits::ReadPriority;

/// It locks its entry when it is dropped.
pub(super) type EntryTask = BoxFuture<'static, ()>;

/// A file in the cache.
#[derive(Debug)]
pub(super) struct CacheEntry {
    pub key: FileKey,
    pub len: u64,
    pub name: u64,
    /// Guards the [file on the disk](super::entry_file). It is taken before the index and before `state`.
    pub content: RwLock<()>,
    /// Set if an announced order has prefetched it.
    pub tally: OnceLock<Weak<ReadTally>>,
    state: Mutex<EntryState>,
}

#[derive(Debug)]
pub(super) struct EntryState {
    /// Whether there is a file on the disk, with content or without.
    pub has_file: bool,
    /// Whether an earlier process has written that file.
    pub is_inherited: bool,
    /// The bytes of the parts that the index has of it.
    pub recorded_bytes: u64,
    /// Set if that file is a [segment](super::segments).
    pub place: Option<SegmentPlace>,
    /// Whether fetched bytes first stay in [memory](super::delayed_writes).
    pub is_written_later: bool,
    /// The tick of the latest open.
    pub opened: u64,
    pub chunks: ChunkMap,
    pub fetches: InflightFetches,
    /// It exists while the file is open. It is locked before this state.
    pub readahead: Weak<Readahead>,
}

impl CacheEntry {
    pub fn empty(key: FileKey, len: u64, name: u64) -> Self {
        CacheEntry::new(key, len, name, ChunkMap::empty(len))
    }

    pub fn found(record: IndexRecord) -> Self {
        if !record.chunks.is_empty() {
            let entry = CacheEntry::empty(record.key(), record.len, record.name);
            entry.add_found(record.chunks);
            return entry;
        }
        let chunks = ChunkMap::found(record.len, &record.checksums);
        let mut entry = CacheEntry::new(record.key(), record.len, record.name, chunks);
        entry.state.get_mut().place = record.place;
        entry
    }

    /// Adds parts that were found at start. Returns their bytes.
    pub fn add_found(&self, chunks: Vec<ChunkRecord>) -> u64 {
        let mut state = self.state();
        let before = state.chunks.stored_bytes();
        chunks.into_iter().for_each(|chunk| state.chunks.add_found(chunk));
        state.has_file = true;
        state.is_inherited = true;
        state.recorded_bytes = state.chunks.stored_bytes();
        state.recorded_bytes - before
    }

    fn new(key: FileKey, len: u64, name: u64, chunks: ChunkMap) -> Self {
        let (has_file, fetches, readahead) = (chunks.stored_bytes() > 0, InflightFetches::default(), Weak::new());
        let state = EntryState {
            has_file,
            is_inherited: has_file,
            recorded_bytes: 0,
            place: None,
            is_written_later: false,
            opened: 0,
            chunks,
            fetches,
            readahead,
        };
        CacheEntry { key, len, name, content: RwLock::default(), tally: OnceLock::new(), state: Mutex::new(state) }
    }

    pub fn file(&self) -> DataFile {
        DataFile { key: self.key, bytes: self.len }
    }

    pub fn tally(&self) -> Option<Arc<ReadTally>> {
        self.tally.get()?.upgrade()
    }

    pub fn state(&self) -> MutexGuard<'_, EntryState> {
        self.state.lock()
    }

    /// Bytes of it that are on the disk.
    pub fn stored_bytes(&self) -> u64 {
        self.state().chunks.stored_bytes()
    }

    /// Whether the whole file is cached: on the disk, or in memory if it is written later.
    pub fn is_whole(&self) -> bool {
        let state = self.state();
        state.chunks.is_complete() || (state.is_written_later && state.is_available(self.len))
    }

    /// Whether a reader gets the whole file without waiting: all of it is stored, or was fetched and is not written
    /// yet.
    pub fn is_available(&self) -> bool {
        self.state().is_available(self.len)
    }

    /// Whether any part of it is being fetched.
    pub fn is_being_fetched(&self) -> bool {
        !self.state().fetches.is_empty()
    }

    /// Makes readers wait for whole pages. Call it under the lock of the index that reserves their space, or a reader
    /// fetches them a second time, and evicts another file for them.
    pub fn expect(self: &Arc<Self>, range: Range<u64>) -> ExpectedPart {
        let priority = ReadPriority::prefetch();
        let (_, number, sender) = self.state().fetches.add(range.clone(), priority.clone());
        ExpectedPart { range, priority, sender, guard: FetchGuard { entry: self.clone(), number } }
    }

    /// Runs a task. A runtime that has ended drops a task at once, so it is handed over after the lock.
    pub fn spawn(&self, task: EntryTask) {
        let (sender, receiver) = oneshot::channel::<EntryTask>();
        self.state().fetches.spawn(async move {
            if let Ok(task) = receiver.await {
                task.await;
            }
        });
        drop(sender.send(task));
    }
}

impl EntryState {
    /// Records that nothing of it is on the disk.
    pub fn clear(&mut self, len: u64) {
        (self.chunks, self.has_file, self.is_inherited, self.place) = (ChunkMap::empty(len), false, false, None);
    }

    fn is_available(&self, len: u64) -> bool {
        // Most gaps of a large file need not be listed to see that.
        let is_possible = self.chunks.is_complete() || self.chunks.stored_bytes() + self.fetches.bytes() >= len;
        is_possible && self.chunks.gaps(0..len).into_iter().all(|gap| self.fetches.has_arrived(gap))
    }

    /// What to fetch of a range of whole pages: the bytes that are neither stored nor being fetched.
    pub fn missing(&self, range: Range<u64>) -> Vec<Range<u64>> {
        self.chunks.to_fetch(range).into_iter().flat_map(|gap| self.fetches.idle(gap)).collect()
    }
}

/// Keeps an entry in the cache while it exists.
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
        // The index stays locked, so that no reader can open the file in between.
        let mut index = self.shared.index();
        if index.release(&self.entry) {
            let file = self.shared.descriptors.close(self.entry.name);
            let was_used = {
                let mut state = self.entry.state();
                state.readahead = Weak::new();
                state.has_file || !state.fetches.is_empty()
            };
            if !was_used {
                index.forget_empty(&self.entry);
            }
            drop(index);
            drop(file);
        }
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
pub(super) struct FetchGuard {
    pub entry: Arc<CacheEntry>,
    pub number: FetchNumber,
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

/// Whole pages that readers wait for. If it is dropped, they fetch them.
#[derive(Debug)]
pub(super) struct ExpectedPart {
    pub range: Range<u64>,
    /// Its readers raise it.
    pub priority: ReadPriority,
    /// It is dropped before the sender, so that a reader that tries again starts a new fetch.
    guard: FetchGuard,
    sender: FetchSender,
}

/// Fetched bytes that have their space and are not written yet. Readers get them from memory until this is dropped.
#[derive(Debug)]
pub(super) struct PendingWrite {
    fetched: FetchedRange,
    guard: FetchGuard,
}

impl PendingWrite {
    pub fn bytes(&self) -> u64 {
        self.fetched.bytes()
    }

    pub fn key(&self) -> FileKey {
        self.guard.entry.key
    }

    pub fn is_of_large_file(&self) -> bool {
        self.guard.entry.len > SMALL_FILE_BYTES_MAX
    }

    pub fn is_evicted(&self, shared: &Shared) -> bool {
        !shared.index().has(&self.guard.entry)
    }

    /// Whether readers have taken all of the bytes, or have taken some and closed the file.
    pub fn is_read(&self) -> bool {
        let read_bytes = self.fetched.read_bytes();
        read_bytes >= self.bytes() || (read_bytes > 0 && self.guard.entry.state().readahead.strong_count() == 0)
    }

    /// Whether earlier parts of the file are on the disk, and no program reads it.
    pub fn continues_unopened_file(&self) -> bool {
        let state = self.guard.entry.state();
        state.has_file && state.readahead.strong_count() == 0
    }

    /// Writes the bytes, unless their file has left the cache. Then drops `permit`.
    pub fn start(self, shared: &Arc<Shared>, permit: impl Send + 'static) {
        let is_stream = self.is_of_large_file();
        let PendingWrite { fetched, guard } = self;
        if let Some(hold) = EntryHold::again(shared, &guard.entry) {
            let incoming = hold.incoming_bytes();
            hold.store(fetched, RoomFor::Prefetch, is_stream, (incoming, guard, permit));
        }
    }

    /// As [`PendingWrite::start`], after the writes that wait already. Holds `memory` until then.
    pub fn start_in_turn(self, shared: &Arc<Shared>, memory: impl Send + 'static) {
        let turn = shared.queue_for_disk(self.bytes());
        let shared = shared.clone();
        let entry = self.guard.entry.clone();
        entry.spawn(Box::pin(async move {
            let permit = turn.await;
            drop(memory);
            self.start(&shared, permit);
        }));
    }

    /// Drops the bytes, and frees their space.
    pub fn discard(self, shared: &Arc<Shared>) {
        if let Some(hold) = EntryHold::again(shared, &self.guard.entry) {
            shared.release(self.key(), self.bytes());
            shared.counters.unkept_bytes.add(self.bytes());
            // An entry without content is forgotten only if its fetch has ended before its last hold.
            drop(self);
            drop(hold);
        }
    }
}

impl EntryHold {
    /// Takes over a hold that the index counts already.
    pub fn new(shared: Arc<Shared>, entry: Arc<CacheEntry>) -> EntryHold {
        EntryHold { shared, entry }
    }

    /// Adds a fetch of whole pages for a reader. Its task stores them if there is space. Pass that to [`CacheEntry::spawn`]
    /// after unlocking `state`.
    pub fn add_fetch(
        &self,
        state: &mut EntryState,
        source: &Arc<dyn ByteSource>,
        range: Range<u64>,
        FetchRequest { priority, cancel, since }: FetchRequest,
    ) -> (SharedFetch, EntryTask) {
        let (fetch, number, sender) = state.fetches.add(range.clone(), priority.clone());
        // The entry is locked here, and the index must be locked before an entry. So the task itself takes a new hold
        // when it stores the bytes. Nothing is stored for an entry that was removed by then.
        let (shared, entry, source) = (self.shared.clone(), self.entry.clone(), source.clone());
        let is_stream = entry.len > SMALL_FILE_BYTES_MAX && source.readahead_bytes().is_some();
        let guard = FetchGuard { entry: entry.clone(), number };
        let task = Box::pin(async move {
            let fetching = priority.scope(fetch_range(&shared, &entry, &*source, range));
            let fetched = match &cancel {
                Some(cancel) => cancel.run_until_cancelled(fetching).await,
                None => Some(fetching.await),
            };
            let fetched = match fetched.unwrap_or_else(|| Err(Error::new(ErrorKind::Cancelled, "readahead has ended")))
            {
                Ok(fetched) => fetched,
                Err(error) => return guard.failed(sender, error),
            };
            let Some(unwritten) = shared.send_and_queue(entry.key, &fetched, sender, cancel).await else {
                shared.counters.unkept_bytes.add(fetched.bytes());
                // The last hold forgets an entry that has neither content nor fetches.
                drop(guard);
                return drop(EntryHold::again(&shared, &entry));
            };
            let Some(hold) = EntryHold::again(&shared, &entry) else {
                return shared.counters.unkept_bytes.add(fetched.bytes());
            };
            let (incoming, is_oversize) = (hold.incoming_bytes(), entry.len > shared.limit_bytes);
            hold.store(fetched, RoomFor::Reader { since, is_oversize }, is_stream, (incoming, guard, unwritten));
        });
        (fetch, task)
    }

    /// Passes a part on to its readers and to the disk when it is delivered. It has its space.
    pub fn receive(self, part: ExpectedPart, delivery: oneshot::Receiver<Result<FetchedPart>>) {
        let shared = self.shared.clone();
        let entry = self.entry.clone();
        let incoming = self.incoming_bytes();
        entry.spawn(Box::pin(async move {
            let delivered = part_result(delivery.await);
            let ExpectedPart { range, guard, sender, .. } = part;
            match delivered {
                Ok(FetchedPart { fetched, write: PartWrite::Now(permit) }) => {
                    drop(sender.send(Ok(fetched.clone())));
                    let is_stream = self.entry.len > SMALL_FILE_BYTES_MAX;
                    self.store(fetched, RoomFor::Prefetch, is_stream, (incoming, guard, permit));
                }
                Ok(FetchedPart { fetched, write: PartWrite::Later { expected, handover } }) => {
                    drop(sender.send(Ok(fetched.clone())));
                    // Not held any more: the entry may be evicted before it is written.
                    drop((self, incoming, expected));
                    shared.write_later(PendingWrite { fetched, guard });
                    drop(handover);
                }
                Err(error) => {
                    shared.index().failed(self.entry.key, range.end - range.start, &error);
                    drop(incoming);
                    guard.failed(sender, error);
                }
            }
        }));
    }

    /// Holds an entry again, if it is still in the cache.
    pub fn again(shared: &Arc<Shared>, entry: &Arc<CacheEntry>) -> Option<EntryHold> {
        let mut index = shared.index();
        let current = index.has(entry);
        index.hold(entry);
        current.then(|| EntryHold { shared: shared.clone(), entry: entry.clone() })
    }

    /// Counts the bytes until they are written to the disk.
    fn incoming_bytes(&self) -> IncomingBytes {
        let bytes = if disk::takes_spare(self.entry.len) { self.entry.len } else { 0 };
        self.shared.incoming_bytes.fetch_add(bytes, Ordering::Relaxed);
        IncomingBytes { shared: self.shared.clone(), bytes }
    }

    /// Stores bytes on another thread, if there is space and the disk accepts them. Then drops `held`. The bytes of a
    /// stream pass the page cache: new pages cost more than receiving them, and their reader has them from memory.
    fn store(self, fetched: FetchedRange, purpose: RoomFor, is_stream: bool, held: impl Send + 'static) {
        let (bytes, writers) = (fetched.bytes(), self.shared.writers.clone());
        if self.shared.disk.health.hangs() {
            if purpose == RoomFor::Prefetch {
                self.shared.release(self.entry.key, bytes);
            }
            // An entry without content is forgotten only if its fetch has ended before its last hold.
            drop(held);
            return self.shared.counters.unkept_bytes.add(bytes);
        }
        // Prefetched bytes have their space already.
        let search = (purpose != RoomFor::Prefetch).then(|| self.shared.reserve(self.entry.key, bytes, purpose));
        writers.run(bytes, move || {
            let EntryHold { shared, entry } = &self;
            let _call = shared.disk.health.begin_call();
            if search.is_none_or(|search| shared.finish_reserve(search, || shared.reserve(entry.key, bytes, purpose))) {
                let new_bytes = self.write_with_room(&fetched, purpose, is_stream).unwrap_or_else(|error| {
                    tracing::debug!(%error, "fetched bytes are not cached");
                    shared.counters.unkept_bytes.add(bytes);
                    0
                });
                if new_bytes < bytes {
                    shared.release(entry.key, bytes - new_bytes);
                }
                self.free_buffers();
            } else {
                shared.counters.unkept_bytes.add(bytes);
            }
            drop((self, fetched, held));
        });
    }

    /// A small file that is on the disk needs no memory, however long it stays open.
    fn free_buffers(&self) {
        let readahead = {
            let state = self.entry.state();
            (self.entry.len <= SMALL_FILE_BYTES_MAX && state.chunks.is_complete()).then(|| state.readahead.upgrade())
        };
        readahead.flatten().inspect(|readahead| readahead.clear());
    }

    /// Writes if the disk has space, after evicting other content if necessary. Returns how many bytes are new.
    pub fn write_with_room(&self, fetched: &FetchedRange, purpose: RoomFor, is_direct: bool) -> Result<u64> {
        if self.shared.store_of(self.entry.key).has_other_writers() && !self.entry.state().has_file {
            return self.offer(fetched);
        }
        let _reservation = self.shared.reserve_disk(fetched.bytes(), purpose)?;
        let written = match self.write(fetched, is_direct) {
            Err(error) if error.kind() == ErrorKind::NoSpace && self.shared.free_disk(fetched.bytes(), purpose) > 0 => {
                self.write(fetched, is_direct)
            }
            written => written,
        };
        written.inspect_err(|error| _ = self.shared.disk.health.note(error))
    }
}

async fn fetch_range(
    shared: &Arc<Shared>,
    entry: &Arc<CacheEntry>,
    source: &dyn ByteSource,
    range: Range<u64>,
) -> Result<FetchedRange> {
    if let Some(data) = shared.copy_from_peer(entry.key, entry.len, range.clone()).await {
        return FetchedRange::new(range, vec![data]);
    }
    let (pieces, sent_bytes) = shared.fetch_pages(entry.file(), range.clone(), source).await?;
    let fetched = FetchedRange::new(range, pieces)?;
    shared.count_fetched(sent_bytes);
    Ok(fetched)
}

impl Shared {
    /// Whether a pin or a warming needs the file on the disk.
    pub(super) fn must_store(&self, key: FileKey) -> bool {
        let index = self.index();
        index.residency.is_pinned(key.ino) || index.warmings.is_selected(key)
    }

    /// Sends fetched bytes to their readers, and waits until the disk can take them. `None` if they are not cached,
    /// because the backlog is full or the disk hangs. `buffer` is cancelled when readahead no longer holds the bytes.
    async fn send_and_queue(
        self: &Arc<Self>,
        key: FileKey,
        fetched: &FetchedRange,
        sender: FetchSender,
        buffer: Option<CancellationToken>,
    ) -> Option<OwnedSemaphorePermit> {
        let send = || drop(sender.send(Ok(fetched.clone())));
        if let Some(permit) = self.try_write_permit(fetched.bytes()) {
            send();
            return Some(permit);
        }
        let mut turn = self.queue_for_disk(fetched.bytes());
        if self.must_store(key) {
            let permit = turn.await;
            send();
            return permit;
        }

        send();
        if let Some(buffer) = buffer
            && let Some(permit) = buffer.run_until_cancelled(&mut turn).await
        {
            return permit;
        }
        let Some(_memory) = self.backlog_memory(key, fetched.bytes()) else { return turn.now_or_never()? };
        turn.await
    }

    /// Announced bytes go before further prefetches, which may have filled the read buffers.
    fn backlog_memory(&self, key: FileKey, bytes: u64) -> Option<[MemoryPermit; 2]> {
        if self.index().residency.next_use(key) == NextUse::Unknown {
            return self.buffers.take_for_backlog(bytes);
        }
        Some([self.buffers.join_backlog(bytes)?, self.delayed_writes.take_memory(bytes)])
    }

    /// As [`Shared::write_permit`], but enters the queue at once, so that a later `settle` waits for the write.
    pub(super) fn queue_for_disk(self: &Arc<Self>, bytes: u64) -> BoxFuture<'static, Option<OwnedSemaphorePermit>> {
        let shared = self.clone();
        let mut turn = unconstrained(async move { shared.write_permit(bytes as usize).await }).boxed();
        match (&mut turn).now_or_never() {
            Some(permit) => ready(permit).boxed(),
            None => turn,
        }
    }

    /// Copies bytes from the cache of another process in the same directory.
    pub(super) async fn copy_from_peer(self: &Arc<Self>, key: FileKey, len: u64, range: Range<u64>) -> Option<Bytes> {
        if self.peers.are_absent() {
            return None;
        }
        let shared = self.clone();
        self.disk.health.run(move || Ok(shared.read_from_peer(DataFile { key, bytes: len }, range))).await.ok()?
    }

    /// As [`Shared::copy_from_peer`]. Blocks on the disk.
    pub(super) fn read_from_peer(self: &Arc<Self>, file: DataFile, range: Range<u64>) -> Option<Bytes> {
        if self.marks.is_inherited(file.key) {
            return None;
        }
        if self.store.has_other_writers() {
            let data = self.store.read(self, file, &range, DiskWait::Blocking)?;
            self.counters.sibling_bytes.add(data.len() as u64);
            return Some(data);
        }
        let DataFile { key, bytes: len } = file;
        // Only whole chunks have checksums.
        let chunks = widen(&range, CHUNK_BYTES, len);
        let data = self.peers.read(key, len, &chunks).filter(|_| !self.marks.exists(key))?;
        let wanted = (range.start - chunks.start) as usize..(range.end - chunks.start) as usize;
        let data = if chunks == range { data } else { Bytes::copy_from_slice(&data[wanted]) };
        self.counters.sibling_bytes.add(data.len() as u64);
        Some(data)
    }
}
