//! Reads many ranges with few requests: one `get_many` per node and a few MiB. Prefetching and `get -r` of small files
//! use it.
//!
//! Ranges that do not arrive in time and undamaged are read again by [`StripeIo::read`], which handles all failures.
//! Bytes in flight are bounded. The caller bounds the rest by how much it requests.

use super::block_read::BlockRead;
use super::fetch::{check_range, join};
use super::{StripeIo, StripeRead, offload};
use crate::error::Result;
use crate::ids::{NodeId, ShardId};
use crate::settings::{GET_MANY_MAX, SHARD_BYTES_MAX};
use crate::shard::{ShardBlocks, ShardRead};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::Enumerate;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum bytes of one request: as much as one shard, so that no request is much slower than others.
const REQUEST_BYTES_MAX: u32 = SHARD_BYTES_MAX as u32;
/// Maximum number of requests in flight: 64 MiB in all.
const REQUESTS_IN_FLIGHT: usize = 16;
/// Maximum number of failed ranges that are read again at once.
const RETRIES_IN_FLIGHT: usize = 16;
/// A request for many ranges seeks more than one of the same size. It may take this many times as long before it counts
/// as late.
const PATIENCE_FACTOR: u32 = 4;
const PATIENCE_MIN: Duration = Duration::from_millis(100);
/// For a node that was late repeatedly: long enough to find out whether it has recovered.
const PATIENCE_WITH_THE_LATE: Duration = Duration::from_millis(20);

/// A shard on a node.
type ShardLocation = (NodeId, ShardId);

/// The ranges that have arrived, by shard, sorted by offset.
type ArrivedRanges = BTreeMap<ShardLocation, Vec<(u32, Bytes)>>;

/// One `get_many`.
#[derive(Debug, Default)]
struct NodeRequest {
    reads: Vec<BlockRead>,
    bytes: u32,
}

impl StripeIo {
    /// Reads many ranges with one `get_many` per node. Ranges that fail are read by [`StripeIo::read`]. The answers are
    /// in the order of `reads`.
    pub async fn read_many(&self, reads: Vec<StripeRead>) -> Vec<Result<Bytes>> {
        let mut answers: Vec<(usize, Result<Bytes>)> = self.read_each(reads).collect().await;
        answers.sort_unstable_by_key(|(read, _)| *read);
        answers.into_iter().map(|(_, answer)| answer).collect()
    }

    /// As [`StripeIo::read_many`], but returns each answer as soon as it is complete, with the index of its read.
    pub fn read_each(&self, reads: Vec<StripeRead>) -> impl Stream<Item = (usize, Result<Bytes>)> + Send + '_ {
        let many = BatchRead::new(self, reads);
        futures::stream::unfold(many, |mut many| async move { many.next().await.map(|answer| (answer, many)) })
    }

    async fn one_of_many(&self, read: StripeRead, pieces: Option<Vec<Bytes>>) -> Result<Bytes> {
        check_range(&read.stripe, &read.range)?;
        match pieces {
            Some(pieces) => join(pieces).await,
            None => self.read(&read.stripe, read.range.clone()).await,
        }
    }

    /// Returns the undamaged ranges of a request. [`StripeIo::read`] reads the others again and reports the reason.
    async fn get_many(&self, node: NodeId, request: NodeRequest) -> Vec<ArrivedRange> {
        let began = Instant::now();
        let reads: Vec<ShardRead> = request.reads.iter().map(BlockRead::request).collect();
        let patience = match self.shared.latencies.patience(node, request.bytes) {
            Duration::ZERO => PATIENCE_WITH_THE_LATE,
            usual => (usual * PATIENCE_FACTOR).max(PATIENCE_MIN),
        };
        let answers = async { self.shared.stores.store(node).await?.get_many(reads).await };
        let answers = match tokio::time::timeout(patience, answers).await {
            Ok(Ok(answers)) if answers.len() == request.reads.len() => answers,
            Ok(Ok(answers)) => {
                tracing::warn!(%node, asked = request.reads.len(), answered = answers.len(), "answers are missing");
                return Vec::new();
            }
            Ok(Err(error)) => {
                tracing::debug!(%node, %error, "reading many shards failed; reading them one by one");
                return Vec::new();
            }
            Err(_) => {
                self.shared.latencies.overtaken(node, request.bytes, began.elapsed());
                return Vec::new();
            }
        };
        self.shared.latencies.answered(node, request.bytes, began.elapsed());
        let bytes = request.bytes as usize;
        offload(bytes, move || keep_good(node, request.reads, answers)).await.unwrap_or_default()
    }
}

/// A range of a shard: location, offset and bytes.
type ArrivedRange = (ShardLocation, u32, Bytes);

/// The state of one [`StripeIo::read_each`].
struct BatchRead<'a> {
    io: &'a StripeIo,
    reads: Vec<StripeRead>,
    /// Requests not sent yet, with their index.
    requests: Enumerate<std::vec::IntoIter<(NodeId, NodeRequest)>>,
    in_flight: FuturesUnordered<BoxFuture<'a, (usize, Vec<ArrivedRange>)>>,
    /// For each request, the reads that wait for it.
    waiting: Vec<Vec<usize>>,
    /// For each read, the number of requests it waits for.
    missing: Vec<usize>,
    arrived: ArrivedRanges,
    /// Reads that wait for no request.
    ready: VecDeque<usize>,
    finishing: FuturesUnordered<BoxFuture<'a, (usize, Result<Bytes>)>>,
}

impl<'a> BatchRead<'a> {
    fn new(io: &'a StripeIo, mut reads: Vec<StripeRead>) -> Self {
        reads.iter_mut().for_each(|read| read.stripe = io.shared.relocated.locate(&read.stripe));
        let requests = plan(&reads);
        let by_shard = by_shard(&requests);
        let mut waiting = vec![Vec::new(); requests.len()];
        let mut missing = vec![0; reads.len()];
        for (number, read) in reads.iter().enumerate() {
            for request in awaited(&by_shard, read) {
                waiting[request].push(number);
                missing[number] += 1;
            }
        }
        let ready = (0..reads.len()).filter(|&read| missing[read] == 0).collect();
        let (in_flight, finishing) = (FuturesUnordered::new(), FuturesUnordered::new());
        let requests = requests.into_iter().enumerate();
        BatchRead { io, reads, requests, in_flight, waiting, missing, arrived: ArrivedRanges::new(), ready, finishing }
    }

    async fn next(&mut self) -> Option<(usize, Result<Bytes>)> {
        loop {
            self.start();
            tokio::select! {
                Some(answer) = self.finishing.next() => return Some(answer),
                Some((request, arrived)) = self.in_flight.next() => self.note(request, arrived),
                else => return None,
            }
        }
    }

    fn start(&mut self) {
        while self.in_flight.len() < REQUESTS_IN_FLIGHT
            && let Some((number, (node, request))) = self.requests.next()
        {
            let io = self.io;
            self.in_flight.push(async move { (number, io.get_many(node, request).await) }.boxed());
        }
        while self.finishing.len() < RETRIES_IN_FLIGHT
            && let Some(number) = self.ready.pop_front()
        {
            let (io, read) = (self.io, self.reads[number].clone());
            let pieces: Option<Vec<Bytes>> = match check_range(&read.stripe, &read.range) {
                Ok(()) => pieces_of(&read).map(|(place, range)| find(&self.arrived, place?, &range)).collect(),
                Err(_) => None,
            };
            self.finishing.push(async move { (number, io.one_of_many(read, pieces).await) }.boxed());
        }
    }

    fn note(&mut self, request: usize, arrived: Vec<ArrivedRange>) {
        for (place, start, bytes) in arrived {
            let parts = self.arrived.entry(place).or_default();
            parts.insert(parts.partition_point(|(other, _)| *other < start), (start, bytes));
        }
        for read in std::mem::take(&mut self.waiting[request]) {
            self.missing[read] -= 1;
            if self.missing[read] == 0 {
                self.ready.push_back(read);
            }
        }
    }
}

/// For each shard, the start of every requested range and the index of its request.
type RequestIndex = BTreeMap<ShardLocation, Vec<(u32, usize)>>;

fn by_shard(requests: &[(NodeId, NodeRequest)]) -> RequestIndex {
    let mut asked = RequestIndex::new();
    for (number, (node, request)) in requests.iter().enumerate() {
        for read in &request.reads {
            asked.entry((*node, read.shard)).or_default().push((read.range.start, number));
        }
    }
    asked.values_mut().for_each(|ranges| ranges.sort_unstable());
    asked
}

/// The requests that return the pieces of a read, once each. Empty if the stripe does not have the range.
fn awaited(asked: &RequestIndex, read: &StripeRead) -> BTreeSet<usize> {
    if check_range(&read.stripe, &read.range).is_err() {
        return BTreeSet::new();
    }
    let request_of = |(place, range): (Option<ShardLocation>, Range<u32>)| {
        let ranges = asked.get(&place?)?;
        let after = ranges.partition_point(|(start, _)| *start <= range.start);
        Some(ranges.get(after.checked_sub(1)?)?.1)
    };
    pieces_of(read).filter_map(request_of).collect()
}

fn keep_good(node: NodeId, reads: Vec<BlockRead>, answers: Vec<Result<ShardBlocks>>) -> Vec<ArrivedRange> {
    let good = reads.into_iter().zip(answers).filter_map(|(read, answer)| {
        let bytes = read.verify(answer.ok()?).ok()?;
        Some(((node, read.shard), read.range.start, bytes))
    });
    good.collect()
}

/// The shard ranges that a read consists of. The location is `None` if the shard was not stored.
fn pieces_of(read: &StripeRead) -> impl Iterator<Item = (Option<ShardLocation>, Range<u32>)> + '_ {
    let stripe = &read.stripe;
    stripe.shape.covering(read.range.clone()).into_iter().map(|piece| {
        let index = usize::from(piece.index);
        (stripe.nodes[index].map(|node| (node, stripe.shard(index))), piece.range)
    })
}

fn find(arrived: &ArrivedRanges, place: ShardLocation, range: &Range<u32>) -> Option<Bytes> {
    let parts = arrived.get(&place)?;
    let after = parts.partition_point(|(start, _)| *start <= range.start);
    let (start, bytes) = parts.get(after.checked_sub(1)?)?;
    let (from, to) = ((range.start - start) as usize, (range.end - start) as usize);
    (to <= bytes.len()).then(|| bytes.slice(from..to))
}

/// Plans the requests: whole chunks, with adjacent and overlapping ranges of a shard merged. No request is too large,
/// and the nodes take turns.
fn plan(reads: &[StripeRead]) -> Vec<(NodeId, NodeRequest)> {
    let mut blocks: BTreeMap<ShardLocation, Vec<BlockRead>> = BTreeMap::new();
    for read in reads.iter().filter(|read| check_range(&read.stripe, &read.range).is_ok()) {
        for (place, range) in pieces_of(read) {
            let Some((node, shard)) = place else { continue };
            blocks.entry((node, shard)).or_default().push(BlockRead::new(&read.stripe, shard.index.into(), &range));
        }
    }
    let mut by_node: BTreeMap<NodeId, Vec<NodeRequest>> = BTreeMap::new();
    for ((node, _), reads) in blocks {
        let requests = by_node.entry(node).or_default();
        merged(reads).into_iter().for_each(|read| add(requests, read));
    }
    take_turns(by_node)
}

fn merged(mut reads: Vec<BlockRead>) -> Vec<BlockRead> {
    reads.sort_unstable_by_key(|read| read.range.start);
    let mut merged: Vec<BlockRead> = Vec::new();
    for read in reads {
        if !merged.last_mut().is_some_and(|last| last.merge(&read)) {
            merged.push(read);
        }
    }
    merged
}

fn add(requests: &mut Vec<NodeRequest>, read: BlockRead) {
    let bytes = read.range.len() as u32;
    let has_room =
        |request: &&mut NodeRequest| request.reads.len() < GET_MANY_MAX && request.bytes + bytes <= REQUEST_BYTES_MAX;
    match requests.last_mut().filter(has_room) {
        Some(request) => {
            request.reads.push(read);
            request.bytes += bytes;
        }
        None => requests.push(NodeRequest { reads: vec![read], bytes }),
    }
}

fn take_turns(by_node: BTreeMap<NodeId, Vec<NodeRequest>>) -> Vec<(NodeId, NodeRequest)> {
    let numbered = by_node.into_iter().flat_map(|(node, requests)| {
        requests.into_iter().enumerate().map(move |(turn, request)| (turn, node, request))
    });
    let mut all: Vec<(usize, NodeId, NodeRequest)> = numbered.collect();
    all.sort_by_key(|&(turn, node, _)| (turn, node));
    all.into_iter().map(|(_, node, request)| (node, request)).collect()
}
