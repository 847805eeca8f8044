//! [`Cache::read_through`]: files and ranges that a client holds in memory until their turn. The cache provides the pages
//! that it has, and keeps others only if that adds hits. No delivery waits for a write to the disk.
//!
//! An epoch reads each byte once, so each cached byte saves one fetch, whichever it is. A full cache of such bytes
//! therefore stays as it is, and the rest of the epoch passes it without an entry, a task or a write.

mod plan;
mod single;
mod writes;

use super::inflight::SharedFetch;
use super::machine_cache::{CLAIM_DEADLINE, DiskWait};
use super::store::{
    ContentStore, DatasetDemand, FileStore, GroupPurpose, StoredPieces, WantedGroup, WantedPiece, WantedRange,
};
use super::{Cache, Shared};
use crate::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use plan::{GroupPlan, PlannedFetch};
use rustc_hash::FxHashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_protocol::buffer_pool;
use writes::GroupWrite;

/// A piece keeps the buffer of its pages if they are at most this part longer. Otherwise it is copied.
const SURPLUS_PART: u64 = 8;

/// The fetches that take the lock of the statistics together.
const COUNTED_TOGETHER: usize = 64;

/// How soon the fetches that a group waits for learn that it has a waiting reader.
const RAISE_INTERVAL: Duration = Duration::from_millis(20);

/// The pauses between two looks at pages that another process fetches.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(1);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(100);

/// After so many rounds that have lost pieces, these are fetched past the store.
const LOSING_ROUNDS_MAX: u32 = 2;

/// The other side of [`Cache::read_through`]. It names the wanted ranges by their indices.
pub(crate) trait PassingSource: Sync {
    /// Fetches bytes of the files of wanted ranges. Returns each when it arrives, with its index in `reads`.
    fn fetch_each(&self, reads: Vec<(usize, Range<u64>)>) -> BoxStream<'_, (usize, Result<Bytes>)>;

    /// Takes the content of a wanted range. The first call for a range counts.
    fn deliver(&self, number: usize, content: Result<Bytes>);
}

impl Cache {
    /// Makes warming and other readers spare the files that these orders need.
    pub(crate) fn set_demand(&self, demand: Arc<dyn DatasetDemand>) {
        // It is dropped after the lock.
        let _earlier = self.shared.index().demand.replace(demand);
        self.shared.note_orders();
    }

    /// Delivers the content of each range as soon as it is complete. Returns the writes that a slow disk has not accepted
    /// yet. Dropping these only leaves their bytes uncached.
    pub(crate) async fn read_through(
        &self,
        ranges: Vec<WantedRange>,
        demand: Arc<dyn DatasetDemand>,
        source: &dyn PassingSource,
    ) -> BoxFuture<'static, ()> {
        let wanted = WantedGroup { ranges, purpose: GroupPurpose::Order(demand) };
        let count = |bytes| self.shared.count_fetched(bytes);
        join_all(PassingGroup::new(&self.shared, wanted, source, &count).read().await).map(drop).boxed()
    }
}

/// One call of [`Cache::read_through`].
struct PassingGroup<'a> {
    shared: &'a Arc<Shared>,
    wanted: Arc<WantedGroup>,
    source: &'a dyn PassingSource,
    /// Counts bytes that the source has sent.
    count: &'a (dyn Fn(u64) + Sync),
    /// The pieces of incomplete ranges, each with its offset.
    partial: Mutex<FxHashMap<usize, Vec<(u64, Bytes)>>>,
    /// Pieces that were damaged or evicted, or whose fetch for another reader has failed.
    lost: Mutex<Vec<WantedPiece>>,
}

impl<'a> PassingGroup<'a> {
    fn new(
        shared: &'a Arc<Shared>,
        wanted: WantedGroup,
        source: &'a dyn PassingSource,
        count: &'a (dyn Fn(u64) + Sync),
    ) -> Self {
        let wanted = Arc::new(wanted);
        PassingGroup { shared, wanted, source, count, partial: Mutex::default(), lost: Mutex::default() }
    }

    /// Returns the writes that wait for the disk.
    async fn read(&self) -> Vec<BoxFuture<'static, ()>> {
        let mut pieces = self.wanted.pieces();
        let mut pinned = Vec::new();
        if self.shared.store.has_other_writers() {
            let index = self.shared.index();
            pinned.extend(pieces.extract_if(.., |piece| index.is_private(self.wanted.file(piece).key)));
        }
        let mut writes = self.read_from(self.shared.store.clone(), pieces).await;
        if !pinned.is_empty() {
            writes.extend(self.read_from(Arc::new(FileStore), pinned).await);
        }
        writes
    }

    async fn read_from(
        &self,
        store: Arc<dyn ContentStore>,
        mut pieces: Vec<WantedPiece>,
    ) -> Vec<BoxFuture<'static, ()>> {
        let began = Instant::now();
        let mut writes = Vec::new();
        let mut losing_rounds = 0;
        while !pieces.is_empty() {
            let mut plan =
                if losing_rounds < LOSING_ROUNDS_MAX { self.plan(&store, pieces).await } else { pass(pieces) };
            let mut shared_fetches = Vec::new();
            pieces = Vec::new();
            for awaited in std::mem::take(&mut plan.awaited) {
                match awaited.fetch {
                    Some(fetch) => shared_fetches.push((awaited.piece, fetch)),
                    None if began.elapsed() < 2 * CLAIM_DEADLINE => pieces.push(awaited.piece),
                    None => plan.pass(awaited.piece),
                }
            }

            // Neither waits for the other: a second group may be waiting for the fetches of this one.
            let (write, ()) = tokio::join!(self.execute(&store, plan), self.wait_for(shared_fetches));
            if pieces.is_empty() {
                writes.extend(write);
            } else {
                // Its claims may be what another process is waiting for.
                drop(write);
                sleep((began.elapsed() / 4).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)).await;
            }
            let mut lost = self.lost.lock();
            losing_rounds += u32::from(!lost.is_empty());
            pieces.append(&mut lost);
        }
        writes
    }

    async fn plan(&self, store: &Arc<dyn ContentStore>, pieces: Vec<WantedPiece>) -> GroupPlan {
        let shared = self.shared.clone();
        let store = store.clone();
        let wanted = self.wanted.clone();
        let own = pieces.clone();
        let plan = self.shared.disk.health.run(move || Ok(GroupPlan::new(&shared, &*store, &wanted, own))).await;
        let plan = plan.unwrap_or_else(|_| pass(pieces));

        if self.wanted.demand().is_some() {
            let is_whole = |fetch: &&PlannedFetch| fetch.piece.bytes() == self.wanted.file(&fetch.piece).bytes;
            self.shared.counters.prefetched_files.add(plan.fetches.iter().filter(is_whole).count() as u64);
        }
        plan
    }

    /// The write begins last, because it frees what the plan has evicted. That may be a stored piece of the group.
    async fn execute(&self, store: &Arc<dyn ContentStore>, plan: GroupPlan) -> Option<BoxFuture<'static, ()>> {
        let mut write = GroupWrite::new(self.shared, plan.write, plan.reserved);
        tokio::join!(self.fetch(&**store, &plan.fetches, &mut write), self.read_stored(store, plan.stored));
        write.start()
    }

    async fn fetch(&self, store: &dyn ContentStore, fetches: &[PlannedFetch], write: &mut GroupWrite) {
        let copies = if store.has_other_writers() { FxHashMap::default() } else { self.copy_from_peers(fetches).await };
        let missing: Vec<usize> = (0..fetches.len()).filter(|at| !copies.contains_key(at)).collect();
        for (at, bytes) in copies {
            self.accept(&fetches[at], Ok(bytes), write);
        }
        let reads: Vec<_> = missing.iter().map(|&at| (fetches[at].piece.number, fetches[at].range.clone())).collect();
        let answers = if reads.is_empty() { stream::empty().boxed() } else { self.source.fetch_each(reads) };

        let mut arrivals = answers.take(missing.len()).ready_chunks(COUNTED_TOGETHER);
        while let Some(arrived) = arrivals.next().await {
            (self.count)(arrived.iter().flat_map(|(_, bytes)| bytes).map(|bytes| bytes.len() as u64).sum());
            for (read, bytes) in arrived {
                self.accept(&fetches[missing[read]], bytes, write);
            }
        }
    }

    fn accept(&self, fetch: &PlannedFetch, bytes: Result<Bytes>, write: &mut GroupWrite) {
        let bytes = bytes.and_then(|bytes| match bytes.len() as u64 == fetch.range.end - fetch.range.start {
            true => Ok(bytes),
            false => Err(Error::new(ErrorKind::Io, format!("received {} bytes for {:?}", bytes.len(), fetch.range))),
        });
        write.fill(fetch, bytes.as_ref().ok());
        match bytes {
            Ok(bytes) if fetch.is_kept() => {
                let start = (fetch.piece.range.start - fetch.range.start) as usize;
                let own = bytes.slice(start..start + fetch.piece.bytes() as usize);
                self.add(&fetch.piece, detach(&[own], bytes.len() as u64));
            }
            Ok(bytes) => {
                self.shared.counters.unkept_bytes.add(bytes.len() as u64);
                self.add(&fetch.piece, bytes);
            }
            Err(error) => self.source.deliver(fetch.piece.number, Err(error)),
        }
    }

    /// The bytes that other processes have in their caches, by the indices of their fetches. Only whole chunks have
    /// checksums there, which is too much for a range that is not kept.
    async fn copy_from_peers(&self, fetches: &[PlannedFetch]) -> FxHashMap<usize, Bytes> {
        if fetches.is_empty() || self.shared.peers.are_absent() {
            return FxHashMap::default();
        }
        let mut reads = Vec::new();
        for (at, fetch) in fetches.iter().enumerate() {
            let file = self.wanted.file(&fetch.piece);
            if fetch.is_kept() || fetch.range == (0..file.bytes) {
                reads.push((at, file, fetch.range.clone()));
            }
        }
        let shared = self.shared.clone();
        let copies =
            reads.into_iter().filter_map(move |(at, file, range)| Some((at, shared.read_from_peer(file, range)?)));
        self.shared.disk.health.run(move || Ok(copies.collect())).await.unwrap_or_default()
    }

    /// Reads all pieces on one thread.
    async fn read_stored(&self, store: &Arc<dyn ContentStore>, stored: StoredPieces) {
        if stored.is_empty() {
            return;
        }
        let pieces: Vec<WantedPiece> = stored.pieces().cloned().collect();
        let shared = self.shared.clone();
        let store = store.clone();
        let wanted = self.wanted.clone();
        let read = move || {
            let mut contents = stored.read(&wanted);
            for (piece, content) in contents.iter_mut().filter(|(_, content)| content.is_none()) {
                *content = store.read(&shared, wanted.file(piece), &piece.range, DiskWait::Blocking);
            }
            Ok(contents)
        };
        let Ok(contents) = self.shared.disk.health.run(read).await else { return self.lost.lock().extend(pieces) };

        let bytes = contents.iter().flat_map(|(_, content)| content).map(|content| content.len() as u64).sum();
        self.shared.counters.cache_bytes.add(bytes);
        for (piece, content) in contents {
            match content {
                Some(content) => self.add(&piece, content),
                None => self.lost.lock().push(piece),
            }
        }
    }

    async fn wait_for(&self, awaited: Vec<(WantedPiece, SharedFetch)>) {
        let mut waits = FuturesUnordered::new();
        for (piece, fetch) in &awaited {
            waits.push(async move {
                let Ok(fetched) = fetch.wait().await else { return self.lost.lock().push(piece.clone()) };
                self.add(piece, detach(&Vec::from_iter(fetched.slices(piece.range.clone())), fetched.bytes()));
            });
        }
        while !waits.is_empty() {
            if timeout(RAISE_INTERVAL, waits.next()).await.is_err() {
                awaited.iter().for_each(|(_, fetch)| fetch.inherit_priority());
            }
        }
    }

    /// Delivers the range of a piece if that completes it.
    fn add(&self, piece: &WantedPiece, content: Bytes) {
        let wanted = &self.wanted.ranges[piece.number].range;
        if piece.range == *wanted {
            return self.source.deliver(piece.number, Ok(content));
        }
        let mut partial = self.partial.lock();
        let arrived = partial.entry(piece.number).or_default();
        arrived.push((piece.range.start, content));
        if arrived.iter().map(|(_, bytes)| bytes.len() as u64).sum::<u64>() == wanted.end - wanted.start {
            arrived.sort_unstable_by_key(|(offset, _)| *offset);
            let pieces: Vec<Bytes> = arrived.drain(..).map(|(_, bytes)| bytes).collect();
            self.source.deliver(piece.number, Ok(buffer_pool::concat(&pieces)));
        }
    }
}

/// A plan without the store.
fn pass(pieces: Vec<WantedPiece>) -> GroupPlan {
    let mut plan = GroupPlan::default();
    pieces.into_iter().for_each(|piece| plan.pass(piece));
    plan
}

/// Joins the slices of a piece, so that they keep little more of `fetched_bytes` in memory than their own.
fn detach(slices: &[Bytes], fetched_bytes: u64) -> Bytes {
    match slices {
        [only] if fetched_bytes - only.len() as u64 <= only.len() as u64 / SURPLUS_PART => only.clone(),
        _ => buffer_pool::concat(slices),
    }
}
