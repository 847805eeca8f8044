//! Reads one range of a stripe: first the data shards that cover it, then others to replace missing, damaged or slow
//! ones.
//!
//! Missing bytes are restored from the same range of other shards. A late shard (see [`latency`](super::latency)) is
//! replaced too, and the first answer wins. Every answer is [verified](super::block_read). A wrong one counts as damaged.
//!
//! # Moved shards
//! Shards may have moved since the caller got the record of the stripe. Its [present nodes](super::relocated) are asked,
//! as far as they are known. After a failed shard they are looked up in the background, and after a failed read before
//! it is repeated.
//!
//! # Too many damaged shards
//! They are still used block by block: each block is restored from the same block of k others.
//!
//! # Too few shards
//! A node without a shard may have deleted it or lost it. Only metadata knows, so it is asked.
//! - `Stale`: no file uses the stripe any more. Open the file again.
//! - `DataLoss`: fewer than k shards can exist, because too many are missing or damaged on nodes that answer.
//! - `Unavailable`: anything else. A node that does not answer may have the missing shard.

use super::block_read::BlockRead;
use super::report::FailedShard;
use super::{INLINE_BYTES_MAX, STRIPE_DEADLINE, StripeIo, StripeIoState, offload};
use crate::erasure;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::StripeId;
use crate::layout::{ShardRange, Stripe, StripeShape, widen_to_chunks};
use crate::meta::StripeCondition;
use crate::settings::BLOCK_BYTES;
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt, TryStreamExt};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

impl StripeIo {
    /// Reads a byte range of a stripe. Parity replaces missing, damaged or slow data shards. Shards that have moved are
    /// found.
    ///
    /// # Errors
    /// `Unavailable` if fewer than k shards can be read now, `DataLoss` if fewer than k can exist, `Stale` if the
    /// stripe was deleted, `InvalidInput` for a range outside the stripe.
    pub async fn read(&self, stripe: &Arc<Stripe>, range: Range<u32>) -> Result<Bytes> {
        let stripe = self.shared.relocated.locate(stripe);
        check_range(&stripe, &range)?;
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let failed = match self.read_shard_ranges(&stripe, stripe.shape.covering(range.clone())).await {
            Ok(bytes) => return Ok(bytes),
            Err(failed) => failed,
        };
        let may_have_moved = matches!(failed.error.kind(), ErrorKind::Unavailable | ErrorKind::DataLoss);
        let moved = if may_have_moved { self.look_up_nodes(&stripe).await } else { None };
        let Some(moved) = moved else {
            return self.read_damaged(&stripe, stripe.shape.covering(range), failed).await;
        };
        check_range(&moved, &range)?;
        let wanted = moved.shape.covering(range);
        match self.read_shard_ranges(&moved, wanted.clone()).await {
            Ok(bytes) => Ok(bytes),
            Err(failed) => self.read_damaged(&moved, wanted, failed).await,
        }
    }

    /// Asks metadata for the nodes of a stripe. `None` if they are the same as before.
    async fn look_up_nodes(&self, stripe: &Arc<Stripe>) -> Option<Arc<Stripe>> {
        let records = self.shared.meta.stripe_records(vec![stripe.id]);
        let record = tokio::time::timeout(CONDITION_DEADLINE, records).await.ok()?.ok()?.pop()??;
        let has_moved = record.nodes != stripe.nodes;
        has_moved.then(|| {
            self.shared.relocated.insert(record);
            self.shared.relocated.locate(stripe)
        })
    }

    /// Reads ranges of shards again, block by block, after a read for which too many shards were damaged. Each block may
    /// be readable or restorable, because the damage is seldom at the same place in all shards.
    pub(super) async fn read_damaged(
        &self,
        stripe: &Arc<Stripe>,
        wanted: Vec<ShardRange>,
        failed: FailedRead,
    ) -> Result<Bytes> {
        let blocks: Vec<ShardRange> = wanted.iter().flat_map(split_into_blocks).collect();
        if !failed.is_damaged || blocks.len() <= 1 {
            return Err(failed.error);
        }
        let read = async |block| self.read_shard_ranges(stripe, vec![block]).await.map_err(|failed| failed.error);
        let reads = futures::stream::iter(blocks).map(read).buffered(BLOCKS_AT_ONCE).try_collect();
        match tokio::time::timeout(STRIPE_DEADLINE, reads).await {
            Ok(pieces) => join(pieces?).await,
            Err(_) => Err(failed.error),
        }
    }

    /// Reads ranges of shards from the nodes that `stripe` names, and joins them. The stripe record must be valid. A
    /// shard with a damaged block in its range is not used at all.
    pub(super) async fn read_shard_ranges(
        &self,
        stripe: &Arc<Stripe>,
        wanted: Vec<ShardRange>,
    ) -> Result<Bytes, FailedRead> {
        let deadline = Instant::now() + STRIPE_DEADLINE;
        let mut fetch = StripeRangeRead::new(&self.shared, stripe, wanted.clone());
        for piece in wanted {
            fetch.request(piece.index.into(), &piece.range);
        }
        loop {
            fetch.request_spare_shards();
            if fetch.can_finish() {
                fetch.report();
                return fetch.finish().await.map_err(|error| FailedRead { error, is_damaged: false });
            }
            let late_at = fetch.next_late().unwrap_or(deadline);
            tokio::select! {
                biased;
                answer = fetch.requests.next() => match answer {
                    Some(answer) => fetch.note(answer),
                    None => return Err(fetch.give_up().await),
                },
                () = tokio::time::sleep_until(deadline) => return Err(fetch.give_up().await),
                () = tokio::time::sleep_until(late_at) => fetch.note_late(),
            }
        }
    }
}

/// Blocks of a damaged stripe that are read at the same time.
const BLOCKS_AT_ONCE: usize = 8;

/// A read for which too few shards could be used.
#[derive(Debug)]
pub(super) struct FailedRead {
    error: Error,
    /// Whether some of the shards were damaged.
    is_damaged: bool,
}

/// Cuts a range of a shard where blocks begin.
fn split_into_blocks(piece: &ShardRange) -> impl Iterator<Item = ShardRange> {
    let (index, Range { start, end }, block) = (piece.index, piece.range.clone(), BLOCK_BYTES as u32);
    (start / block..end.div_ceil(block)).map(move |number| {
        let range = start.max(number * block)..end.min((number + 1) * block);
        ShardRange { index, range }
    })
}

/// How long a failed read waits for metadata to say whether the stripe was deleted, and whether its shards have moved.
const CONDITION_DEADLINE: Duration = Duration::from_secs(5);

const DELETED: (ErrorKind, &str) = (ErrorKind::Stale, "was deleted; open the file again");
const LOST: (ErrorKind, &str) = (ErrorKind::DataLoss, "is lost: too few of its shards exist");
const UNAVAILABLE: (ErrorKind, &str) = (ErrorKind::Unavailable, "cannot be read now");
const UNKNOWN: (ErrorKind, &str) = (ErrorKind::Unavailable, "is lost or was deleted, and metadata does not say which");

/// Checks a stripe record from the wire and a range before they are used.
pub(super) fn check_range(stripe: &Stripe, range: &Range<u32>) -> Result<()> {
    let shape = stripe.shape.checked()?;
    if stripe.nodes.len() != shape.profile.shards() {
        let message = format!("stripe {} names {} nodes for {}", stripe.id, stripe.nodes.len(), shape.profile);
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    if range.start > range.end || range.end > shape.data_bytes {
        let message = format!("range {range:?} of stripe {} of {} bytes", stripe.id, shape.data_bytes);
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    Ok(())
}

/// Whether the error means that the copy is damaged, not that the node is unreachable. `InvalidInput` means that the
/// copy is too short for the range.
fn is_damage(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Corrupt | ErrorKind::InvalidInput)
}

/// Verified bytes of one shard.
#[derive(Clone, Debug)]
struct VerifiedRange {
    start: u32,
    bytes: Bytes,
}

impl VerifiedRange {
    fn covers(&self, range: &Range<u32>) -> bool {
        self.start <= range.start && range.end as usize <= self.start as usize + self.bytes.len()
    }

    fn slice(&self, range: &Range<u32>) -> Bytes {
        self.bytes.slice((range.start - self.start) as usize..(range.end - self.start) as usize)
    }
}

/// A request in flight.
#[derive(Clone, Debug)]
struct PendingRequest {
    range: Range<u32>,
    at: Instant,
    late_at: Instant,
    is_late: bool,
}

/// The state of one of the k+m shards.
#[derive(Debug, Default)]
struct ShardProgress {
    held: Vec<VerifiedRange>,
    asked: Vec<PendingRequest>,
    failure: Option<Error>,
    /// Whether it was requested to replace another shard.
    is_spare: bool,
}

struct ShardAnswer {
    index: usize,
    range: Range<u32>,
    result: Result<Bytes>,
}

/// One read in progress.
struct StripeRangeRead<'a> {
    shared: &'a StripeIoState,
    stripe: &'a Arc<Stripe>,
    shape: StripeShape,
    wanted: Vec<ShardRange>,
    shards: Vec<ShardProgress>,
    requests: FuturesUnordered<BoxFuture<'a, ShardAnswer>>,
}

impl<'a> StripeRangeRead<'a> {
    fn new(shared: &'a StripeIoState, stripe: &'a Arc<Stripe>, wanted: Vec<ShardRange>) -> Self {
        let (shape, requests) = (stripe.shape, FuturesUnordered::new());
        let shards = std::iter::repeat_with(ShardProgress::default).take(shape.profile.shards()).collect();
        StripeRangeRead { shared, stripe, shape, wanted, shards, requests }
    }

    /// Requests the blocks that cover `range` of a shard from its node, if it has one.
    fn request(&mut self, index: usize, range: &Range<u32>) {
        let Some(node) = self.stripe.nodes[index] else {
            self.shards[index].failure = Some(Error::new(ErrorKind::NotFound, "was not stored"));
            return;
        };
        let (shared, read, at) = (self.shared, BlockRead::new(self.stripe, index, range), Instant::now());
        let range = read.range.clone();
        let late_at = at + shared.latencies.patience(node, range.len() as u32);
        self.shards[index].asked.push(PendingRequest { range: range.clone(), at, late_at, is_late: false });
        self.requests
            .push(Box::pin(async move { ShardAnswer { index, range, result: read.run(&shared.stores, node).await } }));
    }

    fn note(&mut self, answer: ShardAnswer) {
        let shard = &mut self.shards[answer.index];
        let asked = shard.asked.iter().position(|asked| asked.range == answer.range);
        let asked = asked.map(|at| shard.asked.swap_remove(at));
        match answer.result {
            Ok(bytes) => {
                if let (Some(asked), Some(node)) = (asked, self.stripe.nodes[answer.index]) {
                    self.shared.latencies.answered(node, answer.range.len() as u32, asked.at.elapsed());
                }
                shard.held.push(VerifiedRange { start: answer.range.start, bytes });
            }
            Err(error) => shard.failure = Some(error),
        }
    }

    fn next_late(&self) -> Option<Instant> {
        let asked = self.shards.iter().flat_map(|shard| &shard.asked);
        asked.filter(|asked| !asked.is_late).map(|asked| asked.late_at).min()
    }

    fn note_late(&mut self) {
        let now = Instant::now();
        for asked in self.shards.iter_mut().flat_map(|shard| &mut shard.asked) {
            asked.is_late |= asked.late_at <= now;
        }
    }

    /// Cuts `range` to the bytes that the shard stores. The bytes after them are zeros.
    fn existing(&self, index: usize, range: &Range<u32>) -> Range<u32> {
        let len = self.shape.shard_len(index) as u32;
        range.start.min(len)..range.end.min(len)
    }

    fn good(&self, index: usize, range: &Range<u32>) -> Option<Bytes> {
        let range = self.existing(index, range);
        if range.is_empty() {
            return Some(Bytes::new());
        }
        self.shards[index].held.iter().find(|held| held.covers(&range)).map(|held| held.slice(&range))
    }

    fn has(&self, index: usize, range: &Range<u32>) -> bool {
        let range = self.existing(index, range);
        range.is_empty() || self.shards[index].held.iter().any(|held| held.covers(&range))
    }

    /// Whether a request that is in time will return `range` of the shard.
    fn is_coming(&self, index: usize, range: &Range<u32>) -> bool {
        let range = self.existing(index, range);
        let brings = |asked: &PendingRequest| asked.range.start <= range.start && range.end <= asked.range.end;
        self.shards[index].asked.iter().any(|asked| !asked.is_late && brings(asked))
    }

    fn has_late_request(&self, index: usize) -> bool {
        self.shards[index].asked.iter().any(|asked| asked.is_late)
    }

    fn is_missing(&self, piece: &ShardRange) -> bool {
        !self.has(piece.index.into(), &piece.range)
    }

    /// The blocks that k shards have to provide to restore these pieces.
    fn blocks_around<'p>(&self, pieces: impl Iterator<Item = &'p ShardRange>) -> Option<Range<u32>> {
        let hull = pieces.map(|piece| piece.range.clone()).reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))?;
        Some(widen_to_chunks(&hull, self.shape.shard_bytes))
    }

    /// Requests as many further shards as are needed to restore failed and late ones.
    fn request_spare_shards(&mut self) {
        let lost = self.wanted.iter().filter(|piece| {
            let index = usize::from(piece.index);
            self.is_missing(piece) && !self.is_coming(index, &piece.range)
        });
        let Some(range) = self.blocks_around(lost) else { return };
        let count = self.shards.len();
        let expected = (0..count).filter(|&index| self.has(index, &range) || self.is_coming(index, &range)).count();
        let mut needed = usize::from(self.shape.profile.data).saturating_sub(expected);
        for index in self.spare_order() {
            if needed == 0 {
                return;
            }
            let is_of_use = self.shards[index].failure.is_none() && !self.has_late_request(index);
            if !is_of_use || self.has(index, &range) || self.is_coming(index, &range) {
                continue;
            }
            self.request(index, &range);
            if self.shards[index].failure.is_none() {
                self.shards[index].is_spare = true;
                self.shared.spare_requests.add(1);
                needed -= 1;
            }
        }
    }

    /// The order in which further shards are requested: shards of this read, then parity, whose nodes are otherwise
    /// idle, then the rest.
    fn spare_order(&self) -> Vec<usize> {
        let data = usize::from(self.shape.profile.data);
        let is_wanted = |index: &usize| self.wanted.iter().any(|piece| usize::from(piece.index) == *index);
        let wanted = (0..data).filter(is_wanted);
        let rest = (0..data).filter(|index| !is_wanted(index));
        wanted.chain(data..self.shards.len()).chain(rest).collect()
    }

    /// The blocks needed to restore the missing pieces; `None` if nothing is missing.
    fn range_to_restore(&self) -> Option<Range<u32>> {
        self.blocks_around(self.wanted.iter().filter(|piece| self.is_missing(piece)))
    }

    fn can_finish(&self) -> bool {
        match self.range_to_restore() {
            None => true,
            Some(range) => {
                let good = (0..self.shards.len()).filter(|&index| self.has(index, &range)).count();
                good >= usize::from(self.shape.profile.data)
            }
        }
    }

    async fn finish(mut self) -> Result<Bytes> {
        self.note_overtaken();
        if let Some(range) = self.range_to_restore() {
            let has_won = |index: &usize| self.shards[*index].is_spare && self.has(*index, &range);
            self.shared.spares_won.add((0..self.shards.len()).filter(has_won).count() as u64);
            self.restore(range).await?;
        }
        let pieces: Vec<Bytes> =
            self.wanted.iter().filter_map(|piece| self.good(piece.index.into(), &piece.range)).collect();
        join(pieces).await
    }

    /// Restores the blocks of the missing pieces from other shards.
    async fn restore(&mut self, range: Range<u32>) -> Result<()> {
        let lost: Vec<usize> =
            self.wanted.iter().filter(|piece| self.is_missing(piece)).map(|piece| piece.index.into()).collect();
        let shards: Vec<Option<Bytes>> = (0..self.shards.len()).map(|index| self.good(index, &range)).collect();
        let (profile, wanted, len) = (self.shape.profile, lost.clone(), range.len());
        let restored = offload(len * (shards.len() + lost.len()), move || {
            let slices: Vec<Option<&[u8]>> = shards.iter().map(|shard| shard.as_deref()).collect();
            erasure::code(profile)?.reconstruct(&slices, len, &wanted)
        });
        for (index, bytes) in lost.into_iter().zip(restored.await??) {
            self.shards[index].held.push(VerifiedRange { start: range.start, bytes: bytes.into() });
        }
        Ok(())
    }

    /// Records the latency of requests that are dropped because others were faster.
    fn note_overtaken(&self) {
        for (index, shard) in self.shards.iter().enumerate() {
            let Some(node) = self.stripe.nodes[index] else { continue };
            for asked in shard.asked.iter().filter(|asked| asked.is_late) {
                self.shared.latencies.overtaken(node, asked.range.len() as u32, asked.at.elapsed());
            }
        }
    }

    /// Reports the shards that could not be used: damaged, missing, and those of unreachable nodes.
    fn report(&self) {
        let failed = |index: usize| {
            let (shard, node) = (&self.shards[index], self.stripe.nodes[index]);
            let is_bad = match &shard.failure {
                Some(error) => node.is_some() && (is_damage(error.kind()) || error.kind() == ErrorKind::NotFound),
                // A node that is always late may be gone for good.
                None if self.has_late_request(index) && self.shared.latencies.is_always_late(node?) => false,
                None => return None,
            };
            Some(FailedShard { shard: self.stripe.shard(index), node, is_bad })
        };
        self.shared.reporter.report((0..self.shards.len()).filter_map(failed));
    }

    /// Returns the error of a read that cannot succeed any more.
    async fn give_up(self) -> FailedRead {
        let is_lost = self.is_lost();
        let (kind, meaning) = match (self.is_shard_missing(), is_lost) {
            (true, _) => tell_loss_from_deletion(self.shared, self.stripe.id, is_lost).await,
            (false, true) => LOST,
            (false, false) => UNAVAILABLE,
        };
        if kind != ErrorKind::Stale {
            self.report();
        }
        let reasons: Vec<String> = (0..self.shards.len()).filter_map(|index| self.reason(index)).collect();
        let profile = self.shape.profile;
        let message = format!("stripe {} ({profile}) {meaning}: {}", self.stripe.id, reasons.join("; "));
        let is_damaged = |shard: &ShardProgress| shard.failure.as_ref().is_some_and(|error| is_damage(error.kind()));
        let is_damaged = kind != ErrorKind::Stale && self.shards.iter().any(is_damaged);
        FailedRead { error: Error::new(kind, message), is_damaged }
    }

    /// Whether fewer than k shards can exist.
    fn is_lost(&self) -> bool {
        let is_bad = |error: &Error| error.kind() == ErrorKind::NotFound || is_damage(error.kind());
        let bad = |index: &usize| self.shards[*index].failure.as_ref().is_some_and(is_bad);
        self.shape.stored_shards().filter(bad).count() > usize::from(self.shape.profile.parity)
    }

    /// Whether a node has answered that it does not have its shard.
    fn is_shard_missing(&self) -> bool {
        let is_missing =
            |shard: &ShardProgress| shard.failure.as_ref().is_some_and(|error| error.kind() == ErrorKind::NotFound);
        self.shards.iter().zip(&self.stripe.nodes).any(|(shard, node)| node.is_some() && is_missing(shard))
    }

    fn reason(&self, index: usize) -> Option<String> {
        let shard = &self.shards[index];
        let why = match &shard.failure {
            Some(error) => error.to_string(),
            None if !shard.asked.is_empty() => "no answer yet".to_owned(),
            None => return None,
        };
        let node = self.stripe.nodes[index].map_or(String::new(), |node| format!(" on node {node}"));
        Some(format!("shard {index}{node}: {why}"))
    }
}

/// Asks metadata whether a stripe with missing shards was deleted.
async fn tell_loss_from_deletion(shared: &StripeIoState, stripe: StripeId, is_lost: bool) -> (ErrorKind, &'static str) {
    let stripes = [stripe];
    let conditions = tokio::time::timeout(CONDITION_DEADLINE, shared.meta.stripe_conditions(&stripes)).await;
    match conditions.ok().and_then(Result::ok).as_deref() {
        Some([StripeCondition::Deleted]) => DELETED,
        Some(_) if is_lost => LOST,
        None if is_lost => UNKNOWN,
        _ => UNAVAILABLE,
    }
}

/// Concatenates pieces. A single piece is not copied.
pub(super) async fn join(mut pieces: Vec<Bytes>) -> Result<Bytes> {
    if pieces.len() == 1 {
        return Ok(pieces.swap_remove(0));
    }
    let len = pieces.iter().map(Bytes::len).sum();
    let copy = move || {
        let mut joined = BytesMut::with_capacity(len);
        pieces.iter().for_each(|piece| joined.extend_from_slice(piece));
        joined.freeze()
    };
    if len <= INLINE_BYTES_MAX { Ok(copy()) } else { offload(len, copy).await }
}
