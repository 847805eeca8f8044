//! Reads many ranges with few requests. Prefetching and `get` use it.
//!
//! Small ranges of a node share one `get_many`. Ranges that make up a long span of a stripe are read as one, so that any k
//! shards will do. Ranges that fail are restored as they were requested. If that fails too, [`StripeIo::read`] reads them,
//! which handles all failures. The caller bounds the memory by how much it requests.
//!
//! All pieces of a batch are one array, sorted by location. A read that arrives in one piece has no state of its own.

use super::block_read::BlockRead;
use super::decoding::{DecodeRules, ShardSet, WantedRanges};
use super::fetch::{check_decoded, check_range};
use super::flow::{ReadRoute, RequestSlot};
use super::range_read::{EXTRA_SHARD_WAIT, FailedRead, StripeRangeRead};
use super::{StripeIo, StripeRead, join, offload, run_as_task};
use crate::error::Result;
use crate::ids::{NodeId, ShardId};
use crate::layout::{ShardRange, Stripe};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, FuturesUnordered, Stream, StreamExt, TryStreamExt};
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::Semaphore;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::settings::GET_MANY_MAX;
use torchfs_protocol::shard::ShardBlocks;

/// Minimum length of a span. A shorter one gains little from the choice of shards.
const SPAN_BYTES_MIN: usize = 1 << 20;
/// At most one part in this many of a span is not wanted.
const SPAN_GAP_PARTS: usize = 16;
/// Maximum number of failed ranges that are read again at once, and of ranges of a late request that are restored at once.
const RETRIES_IN_FLIGHT: usize = 16;

/// What one read needs of one shard.
#[derive(Debug)]
struct RangePart {
    /// `None` if the shard is on no node.
    node: Option<NodeId>,
    shard: ShardId,
    /// The bytes of the shard.
    range: Range<u32>,
    read: usize,
    /// Set for a bare range.
    hash: Option<FileHash>,
}

/// Neighbouring pieces, which are fetched as one range.
#[derive(Debug)]
struct PieceRun {
    stripe: Arc<Stripe>,
    block: BlockRead,
    pieces: Range<usize>,
}

/// One `get_many`.
#[derive(Debug)]
struct NodeRequest {
    /// Those of the whole batch.
    pieces: Arc<[RangePart]>,
    runs: Vec<PieceRun>,
}

/// A run that other shards have restored.
struct RestoredRun {
    /// `None` if they have failed a check.
    bytes: Option<Bytes>,
    lacks_extra_shard: bool,
}

/// The number of a read, an offset in its stripe, and its bytes from there. They are empty if they could not be read.
type ArrivedPiece = (usize, u32, Bytes);

impl NodeRequest {
    fn bytes(&self) -> usize {
        self.runs.iter().map(|run| run.block.range.len()).sum()
    }

    /// The pieces of a run, each with its place in the run's bytes.
    fn pieces_of(&self, run: &PieceRun) -> impl Iterator<Item = (&RangePart, Range<usize>)> {
        let start = run.block.range.start;
        let place = move |range: &Range<u32>| (range.start - start) as usize..(range.end - start) as usize;
        self.pieces[run.pieces.clone()].iter().map(move |piece| (piece, place(&piece.range)))
    }

    fn verify(&self, run: &PieceRun, answer: ShardBlocks) -> Option<Bytes> {
        if self.pieces[run.pieces.start].hash.is_none() {
            return run.block.verify(answer).ok();
        }
        self.match_file_hashes(run, &answer.data).then_some(answer.data.0)
    }

    fn match_file_hashes(&self, run: &PieceRun, bytes: &[u8]) -> bool {
        self.pieces_of(run).all(|(piece, place)| bytes.get(place).map(FileHash::of) == piece.hash)
    }

    fn cut(&self, answers: &[Option<Bytes>]) -> Vec<ArrivedPiece> {
        let mut arrived = Vec::with_capacity(self.runs.len());
        for (run, answer) in self.runs.iter().zip(answers) {
            let shard_start = u32::from(run.block.shard.index) * run.stripe.shape.shard_bytes;
            arrived.extend(self.pieces_of(run).map(|(piece, place)| {
                let bytes = answer.as_ref().map(|bytes| bytes.slice(place)).unwrap_or_default();
                (piece.read, shard_start + piece.range.start, bytes)
            }));
        }
        arrived
    }
}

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
        self.read_each_hashed(reads, Vec::new())
    }

    /// As [`StripeIo::read_each`]. A read that has a hash at its index in `hashes` is fetched as a bare range.
    pub(crate) fn read_each_hashed(
        &self,
        reads: Vec<StripeRead>,
        hashes: Vec<Option<FileHash>>,
    ) -> impl Stream<Item = (usize, Result<Bytes>)> + Send + '_ {
        stream::once(async move { Box::new(BatchRead::start(self, reads, hashes)) }).flat_map(|many| {
            stream::unfold(many, |mut many| async move { many.next().await.map(|answer| (answer, many)) })
        })
    }

    /// Returns the bytes of each run of a request, from its node or, if that is late, from other shards.
    async fn fetch_request(self, slot: RequestSlot, request: Arc<NodeRequest>) -> Vec<Option<Bytes>> {
        slot.admitted().await;
        let route = slot.route();
        let restored = async {
            if route == ReadRoute::Send {
                let restoring =
                    |run: &PieceRun| run.block.range.len() as u64 * u64::from(run.stripe.shape.profile.data);
                slot.late(request.runs.iter().map(restoring).sum()).await;
            }
            let restored = self.restore(&request).await?;
            if route == ReadRoute::Send && restored.iter().any(|run| run.bytes.is_none() || run.lacks_extra_shard) {
                tokio::time::sleep(EXTRA_SHARD_WAIT).await;
            }
            Some(restored.into_iter().map(|run| run.bytes).collect::<Vec<_>>())
        };
        if route == ReadRoute::Bypass {
            return restored.await.unwrap_or_default();
        }
        tokio::select! {
            biased;
            answers = self.get_many(&slot, request.clone()) => answers,
            Some(restored) = restored => restored,
        }
    }

    /// Returns the undamaged runs of a request. [`StripeIo::read`] reads the others again and reports the reason.
    async fn get_many(&self, slot: &RequestSlot, request: Arc<NodeRequest>) -> Vec<Option<Bytes>> {
        let node = slot.node();
        let verified = slot.run(async move {
            let (store, runs) = (self.shared.stores.store(node).await?, &request.runs);
            let answers = if self.is_scoped() {
                let requests = runs.iter().map(|run| run.block.keyed_request()).collect::<Result<Vec<_>>>()?;
                store.get_with_keys(requests).await?
            } else {
                let requests = runs.iter().map(|run| run.block.request()).collect();
                store.get_many(requests).await?
            };
            if answers.len() != runs.len() {
                tracing::warn!(%node, asked = runs.len(), answered = answers.len(), "responses are missing");
                return Ok(Vec::new());
            }
            offload(request.bytes(), move || {
                request.runs.iter().zip(answers).map(|(run, answer)| request.verify(run, answer.ok()?)).collect()
            })
            .await
        });
        verified.await.unwrap_or_else(|error| {
            tracing::debug!(%node, %error, "reading many shards failed; reading them one by one");
            Vec::new()
        })
    }

    /// Restores the runs of a request without its node. `None` if too few shards are left.
    async fn restore(&self, request: &Arc<NodeRequest>) -> Option<Vec<RestoredRun>> {
        let restore = |number| async move {
            match self.restore_run(request.clone(), number).await {
                Err(failed) if failed.is_unverified => Ok(RestoredRun { bytes: None, lacks_extra_shard: false }),
                restored => restored,
            }
        };
        stream::iter(0..request.runs.len()).map(restore).buffered(RETRIES_IN_FLIGHT).try_collect().boxed().await.ok()
    }

    async fn restore_run(&self, request: Arc<NodeRequest>, number: usize) -> Result<RestoredRun, FailedRead> {
        let stripe = request.runs[number].stripe.clone();
        let (wanted, rules) = self.ranges_and_rules(&request.runs[number]);
        let piece = wanted.ranges[0].clone();
        let read = StripeRangeRead::from_other_shards(&self.shared, &stripe, piece, rules).run().boxed().await?;
        let lacks_extra_shard = read.lacks_extra_shard;
        let pieces = check_decoded(&stripe, &wanted, read).await?;
        Ok(RestoredRun { bytes: join_run(request, number, pieces).await, lacks_extra_shard })
    }

    /// Reads the failed runs again, up to the first that fails once more. Their reads, one by one, would fetch the chunks that
    /// they share many times. The requests of a batch share the `turns`.
    async fn retry_runs(&self, request: &Arc<NodeRequest>, answers: &mut Vec<Option<Bytes>>, turns: &Semaphore) {
        answers.resize(request.runs.len(), None);
        let failed: Vec<usize> = (0..answers.len()).filter(|&number| answers[number].is_none()).collect();
        if failed.is_empty() {
            return;
        }

        let retry = |number: usize| async move {
            let _turn = turns.acquire().await;
            let run = &request.runs[number];
            let stripe = self.shared.relocated.locate(&run.stripe);
            let (wanted, rules) = self.ranges_and_rules(run);
            let pieces = self.read_checked(&stripe, &wanted, rules).await.ok()?;
            Some((number, join_run(request.clone(), number, pieces).await?))
        };
        let mut retries = stream::iter(failed).map(retry).buffer_unordered(RETRIES_IN_FLIGHT).boxed();
        while let Some(Some((number, bytes))) = retries.next().await {
            answers[number] = Some(bytes);
        }
    }

    /// How a run is decoded. A bare one needs no extra shard, because [`join_run`] verifies its files.
    fn ranges_and_rules(&self, run: &PieceRun) -> (WantedRanges, DecodeRules) {
        let piece = ShardRange { index: run.block.shard.index, range: run.block.range.clone() };
        let wanted = WantedRanges { ranges: vec![piece], file_hash: None };
        let mut rules = self.decode_rules(&run.stripe, &wanted);
        if run.block.is_bare {
            rules.without_extra_shard = ShardSet::ALL;
        }
        (wanted, rules)
    }

    /// Reads a span, and returns one piece for each of its readers.
    async fn read_span(&self, span: StripeRead, readers: Vec<(usize, Range<u32>)>) -> Vec<ArrivedPiece> {
        let pieces = self.read_pieces(&span.stripe, span.range.clone()).await.unwrap_or_default();
        let mut arrived = Vec::with_capacity(readers.len());
        let mut own = Vec::new();
        for (read, range) in readers {
            let mut start = span.range.start;
            for piece in &pieces {
                let (from, to) = (range.start.max(start), range.end.min(start + piece.len() as u32));
                own.extend((from < to).then(|| piece.slice((from - start) as usize..(to - start) as usize)));
                start += piece.len() as u32;
            }
            let bytes = if own.len() == 1 { own.pop() } else { join(std::mem::take(&mut own)).await.ok() };
            arrived.push((read, range.start, bytes.unwrap_or_default()));
        }
        arrived
    }

    /// Joins the pieces of a read, or reads it again if some are missing.
    async fn finish_read(
        &self,
        read: StripeRead,
        hash: Option<FileHash>,
        mut pieces: Vec<(u32, Bytes)>,
    ) -> Result<Bytes> {
        check_range(&read.stripe, &read.range)?;
        pieces.sort_unstable_by_key(|(start, _)| *start);
        let pieces: Vec<Bytes> = pieces.into_iter().map(|(_, bytes)| bytes).collect();
        match pieces.iter().map(Bytes::len).sum::<usize>() == read.range.len() {
            true => join(pieces).await,
            false => join(self.read_hashed(&read.stripe, read.range, hash).await?).await,
        }
    }
}

/// Joins the bytes of a run that may be decoded. `None` if it is bare, and its files do not match their hashes.
async fn join_run(request: Arc<NodeRequest>, number: usize, pieces: Vec<Bytes>) -> Option<Bytes> {
    let bytes = join(pieces).await.ok()?;
    if !request.runs[number].block.is_bare {
        return Some(bytes);
    }
    let len = bytes.len();
    offload(len, move || request.match_file_hashes(&request.runs[number], &bytes).then_some(bytes)).await.ok()?
}

/// The state of one [`StripeIo::read_each`].
struct BatchRead<'a> {
    io: &'a StripeIo,
    reads: Vec<StripeRead>,
    hashes: Vec<Option<FileHash>>,
    /// The number of pieces that each read waits for.
    missing: Vec<u32>,
    in_flight: FuturesUnordered<BoxFuture<'a, Vec<ArrivedPiece>>>,
    arrived: std::vec::IntoIter<ArrivedPiece>,
    /// The pieces of the reads that do not arrive whole.
    partial: FxHashMap<usize, Vec<(u32, Bytes)>>,
    /// Those of them that wait for no piece.
    ready: VecDeque<usize>,
    finishing: FuturesUnordered<BoxFuture<'a, (usize, Result<Bytes>)>>,
}

impl<'a> BatchRead<'a> {
    fn start(io: &'a StripeIo, mut reads: Vec<StripeRead>, hashes: Vec<Option<FileHash>>) -> Self {
        reads.iter_mut().for_each(|read| io.locate(read));
        let (in_flight, mut missing) = (FuturesUnordered::new(), vec![0; reads.len()]);
        let (spans, others) = find_spans(&reads);
        for (span, readers) in spans {
            readers.iter().for_each(|&read| missing[read] += 1);
            let readers = readers.into_iter().map(|read| (read, reads[read].range.clone())).collect();
            in_flight.push(io.read_span(span, readers).boxed());
        }
        let pieces = sorted_pieces(&reads, &hashes, &others);
        pieces.iter().for_each(|piece| missing[piece.read] += 1);
        let retry_turns = Arc::new(Semaphore::new(RETRIES_IN_FLIGHT));
        for request in plan(io, &reads, &pieces).into_iter().map(Arc::new) {
            let fetched = pieces[request.runs[0].pieces.start].node.map(|node| {
                let slot = io.shared.reads.slot(node, request.bytes() as u64, Some(&io.shared.reads.position()));
                run_as_task(io.clone().fetch_request(slot, request.clone()))
            });
            let turns = retry_turns.clone();
            let arrived = async move {
                let mut answers = match fetched {
                    Some(fetched) => fetched.await.unwrap_or_default(),
                    None => Vec::new(),
                };
                io.retry_runs(&request, &mut answers, &turns).await;
                request.cut(&answers)
            };
            in_flight.push(arrived.boxed());
        }
        let ready = (0..reads.len()).filter(|&read| missing[read] == 0).collect();
        let (arrived, partial, finishing) = Default::default();
        BatchRead { io, reads, hashes, missing, in_flight, arrived, partial, ready, finishing }
    }

    async fn next(&mut self) -> Option<(usize, Result<Bytes>)> {
        loop {
            for (number, start, bytes) in self.arrived.by_ref() {
                if bytes.len() == self.reads[number].range.len() {
                    return Some((number, Ok(bytes)));
                }
                self.partial.entry(number).or_default().push((start, bytes));
                self.missing[number] -= 1;
                self.ready.extend((self.missing[number] == 0).then_some(number));
            }
            while self.finishing.len() < RETRIES_IN_FLIGHT
                && let Some(number) = self.ready.pop_front()
            {
                let pieces = self.partial.remove(&number).unwrap_or_default();
                let hash = self.hashes.get(number).copied().flatten();
                let finished = self.io.finish_read(self.reads[number].clone(), hash, pieces);
                self.finishing.push(finished.map(move |answer| (number, answer)).boxed());
            }
            tokio::select! {
                Some(answer) = self.finishing.next() => return Some(answer),
                Some(arrived) = self.in_flight.next() => self.arrived = arrived.into_iter(),
                else => return None,
            }
        }
    }
}

/// Returns the spans, each with its readers, and the valid reads that are in none.
fn find_spans(reads: &[StripeRead]) -> (Vec<(StripeRead, Vec<usize>)>, Vec<usize>) {
    let is_valid = |StripeRead { stripe, range }: &StripeRead| check_range(stripe, range).is_ok() && !range.is_empty();
    let mut numbers: Vec<usize> = (0..reads.len()).filter(|&number| is_valid(&reads[number])).collect();
    numbers.sort_by_cached_key(|&number| reads[number].stripe.id);
    let span = |readers: &[usize]| {
        let ranges = readers.iter().map(|&number| reads[number].range.clone());
        let hull = ranges.clone().reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))?;
        let is_dense = ranges.map(|range| range.len()).sum::<usize>() >= hull.len() - hull.len() / SPAN_GAP_PARTS;
        let is_span = is_dense && hull.len() >= SPAN_BYTES_MIN;
        is_span.then(|| (StripeRead { stripe: reads[readers[0]].stripe.clone(), range: hull }, readers.to_vec()))
    };
    let (mut spans, mut others) = (Vec::new(), Vec::new());
    for readers in numbers.chunk_by(|&one, &next| reads[one].stripe.id == reads[next].stripe.id) {
        match span(readers) {
            Some(all) => spans.push(all),
            None => readers.iter().for_each(|&number| match span(&[number]) {
                Some(one) => spans.push(one),
                None => others.push(number),
            }),
        }
    }
    spans.sort_by_key(|(_, readers)| readers[0]);
    (spans, others)
}

/// The pieces of some reads.
fn sorted_pieces(reads: &[StripeRead], hashes: &[Option<FileHash>], numbers: &[usize]) -> Arc<[RangePart]> {
    let mut pieces = Vec::with_capacity(numbers.len());
    for &read in numbers {
        let (StripeRead { stripe, range: whole }, hash) = (&reads[read], hashes.get(read).copied().flatten());
        for ShardRange { index, range } in stripe.shape.covering(whole.clone()) {
            let node = stripe.nodes[usize::from(index)];
            let hash = hash.filter(|_| range.len() == whole.len());
            pieces.push(RangePart { node, shard: stripe.shard(index.into()), range, read, hash });
        }
    }
    pieces.sort_unstable_by_key(|piece| (piece.node, piece.hash.is_some(), piece.shard, piece.range.start));
    pieces.into()
}

/// Plans the requests, with adjacent and overlapping ranges of a shard merged. Earlier reads are in earlier requests.
fn plan(io: &StripeIo, reads: &[StripeRead], pieces: &Arc<[RangePart]>) -> Vec<NodeRequest> {
    let (mut requests, mut places) = (Vec::<NodeRequest>::new(), 0..);
    for of_node in pieces.chunk_by(|one, next| (one.node, one.hash.is_some()) == (next.node, next.hash.is_some())) {
        let mut runs: Vec<PieceRun> = Vec::with_capacity(of_node.len());
        for (piece, place) in of_node.iter().zip(&mut places) {
            let (stripe, make) =
                (&reads[piece.read].stripe, if piece.hash.is_some() { BlockRead::bare } else { BlockRead::new });
            let block = make(stripe, piece.shard.index.into(), &piece.range);
            if let Some(last) = runs.last_mut()
                && last.block.shard == block.shard
                && last.block.merge(&block)
            {
                last.pieces.end += 1;
            } else {
                runs.push(PieceRun { stripe: stripe.clone(), block, pieces: place..place + 1 });
            }
        }
        runs.sort_by_cached_key(|run| pieces[run.pieces.clone()].iter().map(|piece| piece.read).min());
        let (bytes_max, mut room) = (io.shared.reads.request_bytes(of_node[0].node.into_iter()) as usize, 0);
        for run in runs {
            let bytes = run.block.range.len();
            match requests.last_mut().filter(|request| request.runs.len() < GET_MANY_MAX && bytes <= room) {
                Some(request) => request.runs.push(run),
                None => {
                    requests.push(NodeRequest { pieces: pieces.clone(), runs: vec![run] });
                    room = bytes_max;
                }
            }
            room = room.saturating_sub(bytes);
        }
    }
    requests
}
