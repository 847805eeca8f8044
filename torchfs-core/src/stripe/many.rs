//! Reads many ranges with few requests. Prefetching and `get` use it.
//!
//! Small ranges of a node share one `get_many`. Ranges that make up a long span of a stripe are read as one, so that any k
//! shards will do. Ranges that fail are read again by [`StripeIo::read`], which handles all failures. The caller bounds
//! the memory by how much it requests.

use super::block_read::BlockRead;
use super::fetch::check_range;
use super::flow::{ReadRoute, RequestSlot};
use super::range_read::StripeRangeRead;
use super::{StripeIo, StripeRead, join, offload, run_as_task};
use crate::error::Result;
use crate::ids::{NodeId, StripeId};
use crate::layout::{ShardRange, Stripe};
use crate::settings::GET_MANY_MAX;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, FuturesUnordered, Stream, StreamExt, TryStreamExt};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Minimum length of a span. A shorter one gains little from the choice of shards.
const SPAN_BYTES_MIN: usize = 1 << 20;
/// At most one part in this many of a span is not wanted.
const SPAN_GAP_PARTS: usize = 16;
/// Maximum number of failed ranges that are read again at once, and of ranges of a late request that are restored at once.
const RETRIES_IN_FLIGHT: usize = 16;

/// Bytes of a stripe that are fetched together, and the reads that need some of them.
#[derive(Debug)]
struct SharedRange {
    stripe: Arc<Stripe>,
    /// Offset of the first byte in the stripe.
    start: u32,
    readers: Vec<usize>,
}

/// One `get_many`.
#[derive(Debug, Default)]
struct NodeRequest {
    reads: Vec<(Arc<Stripe>, BlockRead)>,
    ranges: Vec<SharedRange>,
    bytes: u64,
}

/// A [`SharedRange`] and its bytes, in pieces. `None` if it could not be read.
type ArrivedRange = (SharedRange, Option<Vec<Bytes>>);

impl StripeIo {
    /// Reads many ranges with few requests. Ranges that fail are read by [`StripeIo::read`]. The answers are in the order
    /// of `reads`.
    pub async fn read_many(&self, reads: Vec<StripeRead>) -> Vec<Result<Bytes>> {
        let mut answers: Vec<(usize, Result<Bytes>)> = self.read_each(reads).collect().await;
        answers.sort_unstable_by_key(|(read, _)| *read);
        answers.into_iter().map(|(_, answer)| answer).collect()
    }

    /// As [`StripeIo::read_many`], but returns each answer as soon as it is complete, with the index of its read.
    pub fn read_each(&self, reads: Vec<StripeRead>) -> impl Stream<Item = (usize, Result<Bytes>)> + Send + '_ {
        stream::once(async move { BatchRead::start(self, reads) }).flat_map(|many| {
            stream::unfold(many, |mut many| async move { many.next().await.map(|answer| (answer, many)) })
        })
    }

    /// Returns the bytes of each read of a request, from its node or, if that is late, from other shards.
    async fn fetch_request(self, slot: RequestSlot, reads: Vec<(Arc<Stripe>, BlockRead)>) -> Vec<Option<Bytes>> {
        slot.admitted().await;
        let route = slot.route();
        let restored = async {
            if route == ReadRoute::Send {
                let restoring = |(stripe, read): &(Arc<Stripe>, BlockRead)| {
                    read.range.len() as u64 * u64::from(stripe.shape.profile.data)
                };
                slot.late(reads.iter().map(restoring).sum()).await;
            }
            self.restore(&reads).await
        };
        if route == ReadRoute::Bypass {
            return restored.await.unwrap_or_default();
        }
        tokio::select! {
            biased;
            answers = self.get_many(&slot, &reads) => answers,
            Some(restored) = restored => restored,
        }
    }

    /// Returns the undamaged ranges of a request. [`StripeIo::read`] reads the others again and reports the reason.
    async fn get_many(&self, slot: &RequestSlot, reads: &[(Arc<Stripe>, BlockRead)]) -> Vec<Option<Bytes>> {
        let (node, reads) = (slot.node(), reads.iter().map(|(_, read)| read.clone()).collect::<Vec<_>>());
        let verified = slot.run(async move {
            let store = self.shared.stores.store(node).await?;
            let answers = if self.is_scoped() {
                let requests = reads.iter().map(BlockRead::keyed_request).collect::<Result<Vec<_>>>()?;
                store.get_with_keys(requests).await?
            } else {
                let requests = reads.iter().map(BlockRead::request).collect();
                store.get_many(requests).await?
            };
            if answers.len() != reads.len() {
                tracing::warn!(%node, asked = reads.len(), answered = answers.len(), "answers are missing");
                return Ok(Vec::new());
            }
            let bytes = reads.iter().map(|read| read.range.len()).sum();
            let verify =
                move || reads.iter().zip(answers).map(|(read, answer)| read.verify(answer.ok()?).ok()).collect();
            offload(bytes, verify).await
        });
        verified.await.unwrap_or_else(|error| {
            tracing::debug!(%node, %error, "reading many shards failed; reading them one by one");
            Vec::new()
        })
    }

    /// Restores all reads of a request without its node. `None` if one cannot be restored.
    async fn restore(&self, reads: &[(Arc<Stripe>, BlockRead)]) -> Option<Vec<Option<Bytes>>> {
        let mut restoring = Vec::new();
        for (stripe, read) in reads {
            let piece = ShardRange { index: read.shard.index, range: read.range.clone() };
            restoring.push(StripeRangeRead::from_other_shards(&self.shared, stripe, piece).run().boxed());
        }
        let restored: Vec<Bytes> =
            stream::iter(restoring).buffered(RETRIES_IN_FLIGHT).try_concat().boxed().await.ok()?;
        Some(restored.into_iter().map(Some).collect())
    }
}

/// One read of a batch.
#[derive(Debug)]
struct PartialRead {
    read: StripeRead,
    /// Number of shared ranges that it waits for.
    missing: usize,
    /// The bytes that have arrived, with their offsets in the stripe.
    pieces: Vec<(u32, Bytes)>,
}

impl PartialRead {
    /// Keeps its part of bytes that begin at `start` of the stripe.
    fn add(&mut self, start: u32, bytes: &Bytes) {
        let (from, to) = (self.read.range.start.max(start), self.read.range.end.min(start + bytes.len() as u32));
        if from < to {
            self.pieces.push((from, bytes.slice((from - start) as usize..(to - start) as usize)));
        }
    }

    /// Its bytes, if they have arrived in one piece.
    fn take_whole(&mut self) -> Option<Bytes> {
        let is_whole = matches!(&self.pieces[..], [(_, bytes)] if bytes.len() == self.read.range.len());
        self.pieces.pop_if(|_| is_whole).map(|(_, bytes)| bytes)
    }

    /// Joins the pieces, or reads the range again if some are missing.
    fn finish<'a>(&mut self, io: &'a StripeIo) -> impl Future<Output = Result<Bytes>> + use<'a> {
        self.pieces.sort_unstable_by_key(|(start, _)| *start);
        let (read, pieces) = (self.read.clone(), self.pieces.drain(..).map(|(_, bytes)| bytes).collect::<Vec<_>>());
        async move {
            check_range(&read.stripe, &read.range)?;
            match pieces.iter().map(Bytes::len).sum::<usize>() == read.range.len() {
                true => join(pieces).await,
                false => Box::pin(io.read(&read.stripe, read.range)).await,
            }
        }
    }
}

/// The state of one [`StripeIo::read_each`].
struct BatchRead<'a> {
    io: &'a StripeIo,
    reads: Vec<PartialRead>,
    in_flight: FuturesUnordered<BoxFuture<'a, Vec<ArrivedRange>>>,
    /// Reads that wait for no range.
    ready: VecDeque<usize>,
    finishing: FuturesUnordered<BoxFuture<'a, (usize, Result<Bytes>)>>,
}

impl<'a> BatchRead<'a> {
    fn start(io: &'a StripeIo, reads: Vec<StripeRead>) -> Self {
        let locate = |read: StripeRead| StripeRead { stripe: io.shared.relocated.locate(&read.stripe), ..read };
        let reads = reads.into_iter().map(|read| PartialRead { read: locate(read), missing: 0, pieces: Vec::new() });
        let (in_flight, finishing) = (FuturesUnordered::new(), FuturesUnordered::new());
        let mut batch = BatchRead { io, reads: reads.collect(), in_flight, ready: VecDeque::new(), finishing };
        let (spans, others) = find_spans(&batch.reads);
        for (range, end) in spans {
            batch.expect(&range);
            let read = async move {
                let pieces = io.read_pieces(&range.stripe, range.start..end).await.ok();
                vec![(range, pieces)]
            };
            batch.in_flight.push(read.boxed());
        }
        for (node, request) in plan(io, &batch.reads, &others) {
            request.ranges.iter().for_each(|range| batch.expect(range));
            let slot = io.shared.reads.slot(node, request.bytes, Some(&io.shared.reads.position()));
            let fetched = run_as_task(io.clone().fetch_request(slot, request.reads)).map(|answers| {
                let mut answers = answers.unwrap_or_default().into_iter();
                let arrived = |range| (range, answers.next().flatten().map(|bytes| vec![bytes]));
                request.ranges.into_iter().map(arrived).collect()
            });
            batch.in_flight.push(fetched.boxed());
        }
        batch.ready = (0..batch.reads.len()).filter(|&read| batch.reads[read].missing == 0).collect();
        batch
    }

    fn expect(&mut self, range: &SharedRange) {
        range.readers.iter().for_each(|&read| self.reads[read].missing += 1);
    }

    async fn next(&mut self) -> Option<(usize, Result<Bytes>)> {
        loop {
            while self.finishing.len() < RETRIES_IN_FLIGHT
                && let Some(number) = self.ready.pop_front()
            {
                if let Some(bytes) = self.reads[number].take_whole() {
                    return Some((number, Ok(bytes)));
                }
                self.finishing.push(self.reads[number].finish(self.io).map(move |answer| (number, answer)).boxed());
            }
            tokio::select! {
                Some(answer) = self.finishing.next() => return Some(answer),
                Some(arrived) = self.in_flight.next() => arrived.into_iter().for_each(|range| self.note(range)),
                else => return None,
            }
        }
    }

    fn note(&mut self, (range, pieces): ArrivedRange) {
        for number in range.readers {
            let (read, mut start) = (&mut self.reads[number], range.start);
            for piece in pieces.iter().flatten() {
                read.add(start, piece);
                start += piece.len() as u32;
            }
            read.missing -= 1;
            if read.missing == 0 {
                self.ready.push_back(number);
            }
        }
    }
}

/// Returns the spans, each with its end, and the valid reads that are in none.
fn find_spans(reads: &[PartialRead]) -> (Vec<(SharedRange, u32)>, Vec<usize>) {
    let mut by_stripe: BTreeMap<StripeId, Vec<usize>> = BTreeMap::new();
    for (number, PartialRead { read, .. }) in reads.iter().enumerate() {
        if check_range(&read.stripe, &read.range).is_ok() && !read.range.is_empty() {
            by_stripe.entry(read.stripe.id).or_default().push(number);
        }
    }
    let span = |readers: &[usize]| {
        let ranges = readers.iter().map(|&number| reads[number].read.range.clone());
        let hull = ranges.clone().reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))?;
        let is_dense = ranges.map(|range| range.len()).sum::<usize>() >= hull.len() - hull.len() / SPAN_GAP_PARTS;
        let stripe = reads[readers[0]].read.stripe.clone();
        let is_span = is_dense && hull.len() >= SPAN_BYTES_MIN;
        is_span.then(|| (SharedRange { stripe, start: hull.start, readers: readers.to_vec() }, hull.end))
    };
    let (mut spans, mut others) = (Vec::new(), Vec::new());
    for readers in by_stripe.into_values() {
        match span(&readers) {
            Some(all) => spans.push(all),
            None => readers.into_iter().for_each(|number| match span(&[number]) {
                Some(one) => spans.push(one),
                None => others.push(number),
            }),
        }
    }
    spans.sort_by_key(|(range, _)| range.readers[0]);
    (spans, others)
}

/// Plans the requests for some reads, with adjacent and overlapping ranges of a shard merged. Earlier reads are in earlier
/// requests. Pieces of shards that were not stored are left out.
fn plan(io: &StripeIo, reads: &[PartialRead], numbers: &[usize]) -> Vec<(NodeId, NodeRequest)> {
    let mut pieces: Vec<(NodeId, BlockRead, usize)> = Vec::new();
    for &number in numbers {
        let StripeRead { stripe, range } = &reads[number].read;
        for ShardRange { index, range } in stripe.shape.covering(range.clone()) {
            let node = stripe.nodes[usize::from(index)];
            pieces.extend(node.map(|node| (node, BlockRead::new(stripe, index.into(), &range), number)));
        }
    }
    pieces.sort_unstable_by_key(|(node, read, _)| (*node, read.shard, read.range.start));
    let mut merged: Vec<(NodeId, BlockRead, Vec<usize>)> = Vec::new();
    for (node, read, number) in pieces {
        if let Some((other, last, readers)) = merged.last_mut()
            && (*other, last.shard) == (node, read.shard)
            && last.merge(&read)
        {
            readers.push(number);
        } else {
            merged.push((node, read, vec![number]));
        }
    }
    merged.sort_by_cached_key(|(node, _, readers)| (*node, readers.iter().min().copied()));
    let (mut requests, mut bytes_max) = (Vec::<(NodeId, NodeRequest)>::new(), 0);
    for (node, read, readers) in merged {
        let bytes = read.range.len() as u64;
        let has_room = |(other, request): &(NodeId, NodeRequest)| {
            *other == node && request.reads.len() < GET_MANY_MAX && request.bytes + bytes <= bytes_max
        };
        if !requests.last().is_some_and(has_room) {
            requests.push((node, NodeRequest::default()));
            bytes_max = io.shared.reads.request_bytes(std::iter::once(node)).into();
        }
        let (stripe, (_, request)) = (&reads[readers[0]].read.stripe, requests.last_mut().expect("one was added"));
        let start = u32::from(read.shard.index) * stripe.shape.shard_bytes + read.range.start;
        request.ranges.push(SharedRange { stripe: stripe.clone(), start, readers });
        request.reads.push((stripe.clone(), read));
        request.bytes += bytes;
    }
    requests
}
