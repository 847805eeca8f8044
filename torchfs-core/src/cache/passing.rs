//! [`Cache::read_through`]: files and ranges that a client holds in memory until their turn. The cache provides the pages
//! that it has, and keeps others only if that adds hits. No delivery waits for a write to the disk.
//!
//! An epoch reads each byte once, so each cached byte saves one fetch, whichever it is. A full cache of such bytes
//! therefore stays as it is, and the rest of the epoch passes it without an entry, a task or a write.

mod kept;
mod machine;
mod plan;

pub(crate) use plan::{AdmissionPriority, DatasetDemand, WantedRange};

use super::entry::EntryHold;
use super::entry_file::DiskRead;
use super::inflight::{FetchedRange, SharedFetch};
use super::{Cache, Shared};
use crate::blocking::blocking;
use crate::buffer_pool;
use crate::error::Result;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, stream};
use kept::KeptRanges;
use parking_lot::Mutex;
use plan::{GroupPlan, PlannedFetch, WantedPiece};
use rustc_hash::FxHashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// A piece keeps the buffer of its pages if they are at most this part longer. Otherwise it is copied.
const SURPLUS_PART: usize = 8;

/// The fetches that take the lock of the statistics together.
const COUNTED_TOGETHER: usize = 16;

/// How soon the fetches that a group waits for learn that it has a waiting reader.
const RAISE_INTERVAL: Duration = Duration::from_millis(20);

/// The other side of [`Cache::read_through`]. It names the wanted ranges by their indices.
pub(crate) trait PassingSource: Sync {
    /// Fetches bytes of the files of wanted ranges. Returns each when it arrives, with its index in `reads`.
    fn fetch_each(&self, reads: Vec<(usize, Range<u64>)>) -> BoxStream<'_, (usize, Result<Bytes>)>;

    /// Takes the content of a wanted range, or `None` if it could not be fetched. The first call for a range counts.
    fn deliver(&self, number: usize, content: Option<Bytes>);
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
        wanted: Arc<[WantedRange]>,
        demand: Arc<dyn DatasetDemand>,
        source: &dyn PassingSource,
    ) -> BoxFuture<'static, ()> {
        let group = PassingGroup {
            shared: &self.shared,
            wanted: &wanted,
            source,
            partial: Mutex::default(),
            lost: Mutex::default(),
        };
        let whole = |(number, wanted): (usize, &WantedRange)| WantedPiece { number, range: wanted.range.clone() };
        let mut own: Vec<WantedPiece> = wanted.iter().enumerate().map(whole).collect();
        if let Some(machine) = &self.shared.machine {
            let common = {
                let index = self.shared.index();
                own.extract_if(.., |piece| !index.is_private(wanted[piece.number].file.key)).collect()
            };
            group.read_shared(machine, common, &|bytes| self.shared.count_fetched(bytes)).await;
        }
        let mut writes = Vec::from_iter(group.read(own, demand.clone()).await);

        let lost = std::mem::take(&mut *group.lost.lock());
        writes.extend(group.read(lost, demand).await);
        join_all(writes).map(drop).boxed()
    }
}

/// One call of [`Cache::read_through`].
struct PassingGroup<'a> {
    shared: &'a Arc<Shared>,
    wanted: &'a Arc<[WantedRange]>,
    source: &'a dyn PassingSource,
    /// The pieces of incomplete ranges, each with its offset.
    partial: Mutex<FxHashMap<usize, Vec<(u64, Bytes)>>>,
    /// Pieces that were damaged or evicted, or whose fetch for another reader has failed.
    lost: Mutex<Vec<WantedPiece>>,
}

impl PassingGroup<'_> {
    async fn read(&self, pieces: Vec<WantedPiece>, demand: Arc<dyn DatasetDemand>) -> Option<BoxFuture<'static, ()>> {
        if pieces.is_empty() {
            return None;
        }
        let shared = self.shared.clone();
        let wanted = self.wanted.clone();
        let plan = blocking(move || Ok(GroupPlan::new(&shared, &wanted, pieces, &*demand))).await.ok()?;

        // None waits for another: a second group may be waiting for the fetches of this one, and this one for its fetches.
        let GroupPlan { stored, awaited, fetches, kept } = plan;
        let (write, (), ()) = tokio::join!(self.fetch(fetches, kept), self.read_stored(stored), self.wait_for(awaited));
        write
    }

    async fn fetch(&self, fetches: Vec<PlannedFetch>, mut kept: KeptRanges) -> Option<BoxFuture<'static, ()>> {
        let copies = self.copy_from_peers(&fetches).await;
        let missing: Vec<usize> = (0..fetches.len()).filter(|at| !copies.contains_key(at)).collect();
        let reads = missing.iter().map(|&at| (fetches[at].piece.number, fetches[at].range.clone())).collect();
        let fetched = self.source.fetch_each(reads).map(|(read, answer)| (missing[read], answer.ok()));
        let copied = stream::iter(copies).map(|(at, bytes)| (at, Some(bytes)));

        // The task may be aborted after its last delivery, so no wait lies between that and the write.
        let mut fetches: Vec<Option<PlannedFetch>> = fetches.into_iter().map(Some).collect();
        let mut arrivals = copied.chain(fetched).take(fetches.len()).ready_chunks(COUNTED_TOGETHER);
        while let Some(arrived) = arrivals.next().await {
            let from_storage = arrived.iter().filter(|(at, _)| missing.binary_search(at).is_ok());
            self.shared.count_fetched(from_storage.flat_map(|(_, bytes)| bytes).map(|it| it.len() as u64).sum());
            for (at, bytes) in arrived {
                if let Some(fetch) = fetches[at].take() {
                    self.accept(fetch, bytes, &mut kept);
                }
            }
        }
        kept.write(self.shared)
    }

    fn accept(&self, fetch: PlannedFetch, bytes: Option<Bytes>, kept: &mut KeptRanges) {
        let PlannedFetch { piece, range, admission } = fetch;
        let Some(bytes) = bytes.filter(|bytes| bytes.len() as u64 == range.end - range.start) else {
            return self.source.deliver(piece.number, None);
        };
        let Some(admission) = admission else {
            self.shared.counters.unkept_bytes.add(bytes.len() as u64);
            return self.add(piece, Some(bytes));
        };
        let Ok(fetched) = FetchedRange::new(range, vec![bytes]) else { return };
        let content = cut_out(&fetched, &piece.range);
        kept.add(admission, fetched);
        self.add(piece, Some(content));
    }

    /// The bytes that other processes have in their caches, by the indices of their fetches. Only whole chunks have
    /// checksums there, which is too much for a range that is not kept.
    async fn copy_from_peers(&self, fetches: &[PlannedFetch]) -> FxHashMap<usize, Bytes> {
        if fetches.is_empty() || self.shared.peers.are_absent() {
            return FxHashMap::default();
        }
        let mut reads = Vec::new();
        for (at, fetch) in fetches.iter().enumerate() {
            let file = self.wanted[fetch.piece.number].file;
            if fetch.admission.is_some() || fetch.range == (0..file.bytes) {
                reads.push((at, file, fetch.range.clone()));
            }
        }
        let shared = self.shared.clone();
        let copies = reads
            .into_iter()
            .filter_map(move |(at, file, range)| Some((at, shared.read_from_peer(file.key, file.bytes, range)?)));
        self.shared.disk.health.run(move || Ok(copies.collect())).await.unwrap_or_default()
    }

    /// Reads all pieces on one thread.
    async fn read_stored(&self, stored: Vec<(WantedPiece, Arc<EntryHold>)>) {
        if stored.is_empty() {
            return;
        }
        let pieces: Vec<WantedPiece> = stored.iter().map(|(piece, _)| piece.clone()).collect();
        let shared = self.shared.clone();
        let contents = self.shared.disk.health.run(move || Ok(shared.read_pieces(&stored))).await;
        let mut contents = contents.unwrap_or_default().into_iter();
        for piece in pieces {
            self.add(piece, contents.next().flatten());
        }
    }

    async fn wait_for(&self, awaited: Vec<(WantedPiece, SharedFetch)>) {
        let mut waits = FuturesUnordered::new();
        for (piece, fetch) in &awaited {
            waits.push(async move {
                let content = fetch.wait().await.ok().map(|fetched| cut_out(&fetched, &piece.range));
                self.add(piece.clone(), content);
            });
        }
        while !waits.is_empty() {
            if timeout(RAISE_INTERVAL, waits.next()).await.is_err() {
                awaited.iter().for_each(|(_, fetch)| fetch.inherit_priority());
            }
        }
    }

    /// Delivers the range of a piece if that completes it.
    fn add(&self, piece: WantedPiece, content: Option<Bytes>) {
        let Some(content) = content else { return self.lost.lock().push(piece) };
        let wanted = &self.wanted[piece.number].range;
        if piece.range == *wanted {
            return self.source.deliver(piece.number, Some(content));
        }
        let mut partial = self.partial.lock();
        let arrived = partial.entry(piece.number).or_default();
        arrived.push((piece.range.start, content));
        if arrived.iter().map(|(_, bytes)| bytes.len() as u64).sum::<u64>() == wanted.end - wanted.start {
            arrived.sort_unstable_by_key(|(offset, _)| *offset);
            let pieces: Vec<Bytes> = arrived.drain(..).map(|(_, bytes)| bytes).collect();
            self.source.deliver(piece.number, Some(buffer_pool::concat(&pieces)));
        }
    }
}

fn cut_out(fetched: &FetchedRange, range: &Range<u64>) -> Bytes {
    let slices: Vec<Bytes> = fetched.slices(range.clone()).collect();
    match &slices[..] {
        [only] if fetched.bytes() as usize - only.len() <= only.len() / SURPLUS_PART => only.clone(),
        _ => buffer_pool::concat(&slices),
    }
}

impl Shared {
    /// `None` for a piece that is damaged or evicted. Blocks on the disk.
    fn read_pieces(&self, stored: &[(WantedPiece, Arc<EntryHold>)]) -> Vec<Option<Bytes>> {
        let is_whole = |(piece, hold): &(WantedPiece, Arc<EntryHold>)| piece.range == (0..hold.entry.len);
        let whole: Vec<&EntryHold> = stored.iter().filter(|it| is_whole(it)).map(|(_, hold)| &**hold).collect();
        for (piece, hold) in stored.iter().filter(|it| !is_whole(it)) {
            hold.request_pages(&piece.range);
        }
        let mut members = self.read_members(&whole).into_iter();
        let read = |stored: &(WantedPiece, Arc<EntryHold>)| {
            if is_whole(stored)
                && let Some(member) = members.next().flatten()
            {
                return Some(member);
            }
            let (piece, hold) = stored;
            let DiskRead::Bytes(bytes) = hold.read_blocking(piece.range.clone()) else { return None };
            self.counters.cache_bytes.add(bytes.len() as u64);
            Some(bytes)
        };
        stored.iter().map(read).collect()
    }
}
