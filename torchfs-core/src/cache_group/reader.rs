//! [`GroupReader`]: reads ranges of stripes from the owners of their shards, and from storage what they do not give.
//!
//! A read fails only if storage fails. While an owner is fetching, its readers wait and send nothing to storage. Each call
//! runs in a task of its own: a request that its caller stops polling would block the window of its node.

use super::nodes::{ChunksAnswer, GroupNode, GroupNodeList, GroupNodes, NODE_WINDOW_BYTES, ShardChunks, repeat_time};
use crate::cache::Cache;
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{ShardRange, Stripe};
use crate::memory::{MemoryBudget, MemoryUse};
use crate::stripe::{StripeIo, StripeRead, check_range, join};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::group::ReadPurpose;
use torchfs_protocol::metrics::{GROUP_READ_BYTES, InstanceCounter};
use torchfs_protocol::settings::{GET_MANY_MAX, SHARD_BYTES_MAX};
use torchfs_protocol::waits::ReadPriority;

/// A request up to this size does not queue if a reader waits for it. Any other takes at least this much of a window.
const SMALL_REQUEST_BYTES: usize = 256 << 10;

/// After this many nodes have failed for some bytes, they are read from storage.
const FAILURES_MAX: u8 = 2;

/// Shards for each node that are brought into the group at a time.
const FILLED_SHARDS_PER_NODE: usize = 8;

/// What the caller knows about its reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadIntent {
    /// They follow an announced order of the dataset with this id.
    Order(u64),
    /// As `Order`, but they only make owners fetch. What the group lacks fails, and is not read from storage.
    Fill(u64),
    /// They copy whole files.
    Stream,
    /// As `Unknown`, but they belong to no epoch.
    Warming,
    /// They count as a stream where they take a large part of a shard.
    Unknown,
}

/// The reads of one client.
#[derive(Debug)]
pub(crate) struct GroupReader {
    nodes: Arc<GroupNodes>,
    stripes: StripeIo,
    /// Counts the bytes of each epoch.
    cache: Option<Cache>,
    window_bytes_max: u64,
    read_bytes: InstanceCounter,
    /// The bytes of the files of the latest warming that has ended, and those that the group had then.
    pub last_warming: Mutex<(u64, u64)>,
}

/// A read whose task is running.
struct PendingGroupRead {
    pieces: Vec<oneshot::Receiver<Result<Bytes>>>,
    _task: Arc<AbortOnDropHandle<()>>,
}

/// Consecutive bytes of one read.
struct WantedPiece {
    read: StripeRead,
    sender: oneshot::Sender<Result<Bytes>>,
}

/// Chunks of a shard that are requested together, and the pieces in them.
struct OwnerPart {
    chunks: ShardChunks,
    pieces: Vec<WantedPiece>,
    /// The number of its first read. Earlier reads are in earlier requests.
    number: usize,
    purpose: ReadPurpose,
    failures: u8,
    asked_at: Option<Instant>,
}

/// One request. It is repeated for the parts that its node is fetching, and keeps its space in the window meanwhile.
struct OwnerRequest {
    /// The list by which the node was chosen.
    list: Arc<GroupNodeList>,
    node: Arc<GroupNode>,
    purpose: ReadPurpose,
    parts: Vec<OwnerPart>,
    bytes: usize,
    _window: Option<OwnedSemaphorePermit>,
    /// `None` until it was sent.
    repeat_at: Option<Instant>,
}

/// The work that a step leaves.
#[derive(Default)]
struct RemainingReads {
    repeated: Option<OwnerRequest>,
    unrouted: Vec<OwnerPart>,
    for_storage: Vec<WantedPiece>,
}

impl GroupReader {
    pub(super) fn new(nodes: Arc<GroupNodes>, stripes: StripeIo, cache: Option<Cache>, memory: MemoryBudget) -> Self {
        let window_bytes_max = memory.share_bytes(MemoryUse::Prefetches);
        let read_bytes = InstanceCounter::new(&GROUP_READ_BYTES);
        GroupReader { nodes, stripes, cache, window_bytes_max, read_bytes, last_warming: Mutex::default() }
    }

    pub(super) fn read_bytes(&self) -> u64 {
        self.read_bytes.get()
    }

    pub fn has_nodes(&self) -> bool {
        !self.nodes.list().nodes.is_empty()
    }

    /// Bytes that a sequential reader should request ahead. A crowd reads the same offsets at once, so only the owners
    /// within one window send.
    pub fn window_bytes(&self) -> u64 {
        (self.nodes.list().nodes.len() as u64 * u64::from(NODE_WINDOW_BYTES)).min(self.window_bytes_max)
    }

    /// As [`StripeIo::read`].
    pub async fn read(self: &Arc<Self>, read: StripeRead, intent: ReadIntent) -> Result<Bytes> {
        let pending = self.start(vec![read], intent).swap_remove(0);
        pending.bytes().await
    }

    /// As [`StripeIo::read_pieces`].
    pub async fn read_pieces(self: &Arc<Self>, read: StripeRead, intent: ReadIntent) -> Result<Vec<Bytes>> {
        let pending = self.start(vec![read], intent).swap_remove(0);
        pending.pieces().await
    }

    /// As [`StripeIo::read_each`].
    pub fn read_each(
        self: &Arc<Self>,
        reads: Vec<StripeRead>,
        intent: ReadIntent,
    ) -> BoxStream<'static, (usize, Result<Bytes>)> {
        let reader = self.clone();
        let start = async move {
            let answers = FuturesUnordered::<BoxFuture<'static, (usize, Result<Bytes>)>>::new();
            for (number, read) in reader.start(reads, intent).into_iter().enumerate() {
                answers.push(async move { (number, read.bytes().await) }.boxed());
            }
            answers
        };
        stream::once(start).flatten().boxed()
    }

    /// Makes the owners fetch the shards of these reads, by reading one byte of each. As for an order, they evict nothing
    /// that is in use. Returns the bytes of the reads that the group has.
    pub async fn fill(self: &Arc<Self>, reads: Vec<StripeRead>, dataset: u64) -> u64 {
        let (mut places, mut probes, mut sizes) = (BTreeMap::new(), Vec::<StripeRead>::new(), Vec::<u64>::new());
        for read in reads {
            for (chunks, range) in split(&read.stripe, &read.range).unwrap_or_default() {
                let at = *places.entry((chunks.stripe.id, chunks.index)).or_insert(probes.len());
                if at == probes.len() {
                    probes.push(StripeRead { stripe: chunks.stripe, range: range.start..range.start + 1 });
                    sizes.push(0);
                }
                sizes[at] += u64::from(range.end - range.start);
            }
        }
        let at_a_time = self.nodes.list().nodes.len().max(1) * FILLED_SHARDS_PER_NODE;
        let (mut probes, mut held_bytes) = (probes.into_iter(), 0);
        for sizes in sizes.chunks(at_a_time) {
            let started = self.start(probes.by_ref().take(at_a_time).collect(), ReadIntent::Fill(dataset));
            for (pending, &bytes) in started.into_iter().zip(sizes) {
                if pending.pieces().await.is_ok() {
                    held_bytes += bytes;
                }
            }
        }
        held_bytes
    }

    fn start(self: &Arc<Self>, reads: Vec<StripeRead>, intent: ReadIntent) -> Vec<PendingGroupRead> {
        let (mut work, mut receivers) = (RemainingReads::default(), Vec::with_capacity(reads.len()));
        for (number, mut read) in reads.into_iter().enumerate() {
            self.stripes.locate(&mut read);
            let stripe = read.stripe.clone();
            let mut of_read = Vec::new();
            let mut piece = |range: Range<u32>| {
                let (sender, receiver) = oneshot::channel();
                of_read.push(receiver);
                WantedPiece { read: StripeRead { stripe: stripe.clone(), range }, sender }
            };
            match split(&stripe, &read.range) {
                Some(shards) => {
                    for (chunks, range) in shards {
                        let (pieces, purpose) = (vec![piece(range)], ReadPurpose::Other);
                        work.unrouted.push(OwnerPart { chunks, pieces, number, purpose, failures: 0, asked_at: None });
                    }
                }
                None => work.for_storage.push(piece(read.range)),
            }
            receivers.push(of_read);
        }
        let run = ReadPriority::current().scope(self.clone().run(work, intent));
        let task = Arc::new(AbortOnDropHandle::new(tokio::spawn(run)));
        receivers.into_iter().map(|pieces| PendingGroupRead { pieces, _task: task.clone() }).collect()
    }

    async fn run(self: Arc<Self>, mut work: RemainingReads, intent: ReadIntent) {
        work.unrouted = merge(work.unrouted, intent);
        let mut steps = FuturesUnordered::<BoxFuture<'_, RemainingReads>>::new();
        loop {
            let RemainingReads { repeated, unrouted, mut for_storage } = work;
            let requests = self.route(unrouted, &mut for_storage);
            for request in repeated.into_iter().chain(requests) {
                steps.push(self.ask(request, intent).boxed());
            }
            if !for_storage.is_empty() && !matches!(intent, ReadIntent::Fill(_)) {
                steps.push(self.read_from_storage(for_storage).boxed());
            }
            let Some(left) = steps.next().await else { return };
            work = left;
        }
    }

    /// Plans few requests for each node. Adds the pieces without a node to `for_storage`.
    fn route(&self, parts: Vec<OwnerPart>, for_storage: &mut Vec<WantedPiece>) -> Vec<OwnerRequest> {
        let (list, mut requests) = (self.nodes.list(), Vec::<OwnerRequest>::new());
        let mut latest: HashMap<(usize, ReadPurpose), usize> = HashMap::new();
        for part in parts {
            let Some(index) = list.node_for(part.chunks.key()).filter(|_| part.failures < FAILURES_MAX) else {
                for_storage.extend(part.pieces);
                continue;
            };
            let (purpose, bytes) = (part.purpose, part.chunks.range.len());
            let has_room =
                |at: &usize| requests[*at].parts.len() < GET_MANY_MAX && requests[*at].bytes + bytes <= SHARD_BYTES_MAX;
            let at = latest.get(&(index, purpose)).copied().filter(has_room).unwrap_or(requests.len());
            if at == requests.len() {
                latest.insert((index, purpose), at);
                let (list, node, parts) = (list.clone(), list.nodes[index].clone(), Vec::new());
                requests.push(OwnerRequest { list, node, purpose, parts, bytes: 0, _window: None, repeat_at: None });
            }
            requests[at].bytes += bytes;
            requests[at].parts.push(part);
        }
        requests
    }

    /// Sends a request when its turn has come, and delivers the bytes in its answer.
    async fn ask(&self, mut request: OwnerRequest, intent: ReadIntent) -> RemainingReads {
        match request.repeat_at {
            Some(repeat_at) => sleep_until(repeat_at).await,
            None if request.bytes <= SMALL_REQUEST_BYTES && ReadPriority::current().is_waited_for() => {}
            None => {
                // The semaphore is never closed. Each holder has deadlines.
                let permits = request.bytes.max(SMALL_REQUEST_BYTES) as u32;
                let is_waited_for = ReadPriority::current().is_waited_for();
                let window = Arc::clone(if is_waited_for { &request.node.waited_window } else { &request.node.window });
                request._window = window.acquire_many_owned(permits).await.ok();
            }
        }
        let (mut parts, mut left) = (std::mem::take(&mut request.parts), RemainingReads::default());
        // The shards may have other owners by now.
        if request.node.is_avoided() || !Arc::ptr_eq(&request.list, &self.nodes.list()) {
            return RemainingReads { unrouted: parts, ..left };
        }
        let sent_at = Instant::now();
        request.repeat_at = Some(repeat_time(parts.iter().filter_map(|part| part.asked_at).min().unwrap_or(sent_at)));
        let wanted: Vec<ShardChunks> = parts.iter().map(|part| part.chunks.clone()).collect();
        let Some(answers) = self.nodes.ask(&request.node, wanted, Some(request.purpose)).await else {
            parts.iter_mut().for_each(|part| part.failures += 1);
            return RemainingReads { unrouted: parts, ..left };
        };
        let mut arrived = Vec::new();
        for (mut part, answer) in parts.into_iter().zip(answers) {
            let asked_at = *part.asked_at.get_or_insert(sent_at);
            match answer {
                ChunksAnswer::Verified(bytes) => arrived.push((part, bytes)),
                ChunksAnswer::Fetching if !self.nodes.gives_up_on(&request.node, asked_at) => request.parts.push(part),
                ChunksAnswer::Fetching | ChunksAnswer::Absent => left.for_storage.extend(part.pieces),
            }
        }
        self.deliver(arrived, intent);
        left.repeated = Some(request).filter(|request| !request.parts.is_empty());
        left
    }

    fn deliver(&self, arrived: Vec<(OwnerPart, Bytes)>, intent: ReadIntent) {
        let pieces = arrived.iter().flat_map(|(part, _)| &part.pieces);
        let read_bytes: u64 = pieces.map(|piece| piece.read.range.len() as u64).sum();
        self.read_bytes.add(read_bytes);
        let is_of_epoch = !matches!(intent, ReadIntent::Warming | ReadIntent::Fill(_));
        if let Some(cache) = self.cache.as_ref().filter(|_| read_bytes > 0 && is_of_epoch) {
            cache.note_group_bytes(read_bytes);
        }
        for (OwnerPart { chunks, pieces, .. }, bytes) in arrived {
            let start = chunks.stripe.shape.data_range(chunks.index.into()).start + chunks.range.start;
            for WantedPiece { read, sender } in pieces {
                let piece = bytes.slice((read.range.start - start) as usize..(read.range.end - start) as usize);
                sender.send(Ok(piece)).ok();
            }
        }
    }

    async fn read_from_storage(&self, pieces: Vec<WantedPiece>) -> RemainingReads {
        let (reads, mut senders): (Vec<_>, Vec<_>) =
            pieces.into_iter().map(|piece| (piece.read, Some(piece.sender))).unzip();
        let mut answers = self.stripes.read_each(reads).boxed();
        while let Some((number, answer)) = answers.next().await {
            if let Some(sender) = senders[number].take() {
                sender.send(answer).ok();
            }
        }
        RemainingReads::default()
    }
}

impl PendingGroupRead {
    async fn pieces(self) -> Result<Vec<Bytes>> {
        let mut pieces = Vec::with_capacity(self.pieces.len());
        for piece in self.pieces {
            let ended = |_| Error::new(ErrorKind::Cancelled, "the read from the cache group was cancelled");
            pieces.push(piece.await.map_err(ended)??);
        }
        Ok(pieces)
    }

    async fn bytes(self) -> Result<Bytes> {
        join(self.pieces().await?).await
    }
}

/// Cuts a range of a stripe at the ends of its shards. `None` if it is invalid or empty, or if a shard has no hash.
fn split(stripe: &Arc<Stripe>, range: &Range<u32>) -> Option<Vec<(ShardChunks, Range<u32>)>> {
    if range.is_empty() || check_range(stripe, range).is_err() {
        return None;
    }
    let in_shard = |ShardRange { index, range }: ShardRange| {
        let start = stripe.shape.data_range(index.into()).start;
        Some((ShardChunks::new(stripe, index, &range)?, start + range.start..start + range.end))
    };
    stripe.shape.covering(range.clone()).into_iter().map(in_shard).collect()
}

/// Merges the parts of a shard that overlap or touch, and gives each its purpose.
fn merge(mut parts: Vec<OwnerPart>, intent: ReadIntent) -> Vec<OwnerPart> {
    let shard_of = |part: &OwnerPart| (part.chunks.stripe.id, part.chunks.index, part.chunks.key());
    parts.sort_unstable_by_key(|part| (shard_of(part), part.chunks.range.start));
    let mut merged: Vec<OwnerPart> = Vec::with_capacity(parts.len());
    for part in parts {
        if let Some(last) = merged.last_mut()
            && shard_of(last) == shard_of(&part)
            && part.chunks.range.start <= last.chunks.range.end
        {
            last.chunks.range.end = last.chunks.range.end.max(part.chunks.range.end);
            last.number = last.number.min(part.number);
            last.pieces.extend(part.pieces);
        } else {
            merged.push(part);
        }
    }
    // A stream evicts, and each of its misses fetches a whole shard. So it must use much of that. Readahead soon uses more.
    let stream_part = if ReadPriority::current().is_waited_for() { 2 } else { 4 };
    for of_shard in merged.chunk_by_mut(|one, other| shard_of(one) == shard_of(other)) {
        let bytes: usize = of_shard.iter().map(|part| part.chunks.range.len()).sum();
        let is_dense = bytes * stream_part >= of_shard[0].chunks.key().len as usize;
        let purpose = match intent {
            ReadIntent::Order(dataset) | ReadIntent::Fill(dataset) => ReadPurpose::Order(dataset),
            ReadIntent::Warming | ReadIntent::Unknown if !is_dense => ReadPurpose::Other,
            ReadIntent::Stream | ReadIntent::Warming | ReadIntent::Unknown => ReadPurpose::Stream,
        };
        of_shard.iter_mut().for_each(|part| part.purpose = purpose);
    }
    merged.sort_by_key(|part| part.number);
    merged
}
