//! [`StripeRangeRead`]: reads about the same range of some shards, and replaces missing, damaged or late ones.
//!
//! Missing bytes are restored from the same range of other shards, and the first answers win. The other requests are
//! cancelled. Every answer is [verified](super::block_read). A shard with a wrong one is not used at all. A part of a shard
//! is [decoded](super::decoding) from k others, and confirmed by an extra one if there is any.
//!
//! A read that needs all data shards can use any k. It stands in the queues of all nodes, and takes those that admit it
//! first. Idle nodes admit it at once, and then the data shards are preferred. Parity must be decoded, so its requests are
//! [optional](FlowPosition::optional) unless a data shard cannot be used.
//!
//! # Too few shards
//! A node without a shard may have deleted it or lost it. Only metadata knows, so it is asked.
//! - `Stale`: no file uses the stripe any more. Open the file again.
//! - `DataLoss`: fewer than k shards can exist, because too many are missing or damaged on nodes that answer.
//! - `PermissionDenied`: the token has a scope, and too few of the shards that exist accept its keys.
//! - `Unavailable`: anything else. A node that does not answer may have the missing shard.

use super::block_read::BlockRead;
use super::decoding::{DecodeRules, ExtraShardVerdict, ShardPieces, decode_with_extra_shard, wrong_parity_error};
use super::flow::{FlowPosition, ReadRoute, RequestSlot};
use super::report::FailedShard;
use super::{StripeIoState, offload};
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{ShardRange, Stripe, StripeShape, widen_to_chunks};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use torchfs_protocol::buffer_pool;
use torchfs_protocol::meta::StripeCondition;

/// A read chooses any k shards if that costs at most one part in this many of further bytes.
const EXCESS_PARTS: usize = 32;

/// How long a read that lacks only an extra shard waits for late nodes, unless they are always late.
pub(super) const EXTRA_SHARD_WAIT: Duration = Duration::from_millis(500);

/// A read for which too few shards could be used.
#[derive(Debug)]
pub(super) struct FailedRead {
    pub(super) error: Error,
    /// Whether some of the shards were damaged.
    pub(super) is_damaged: bool,
    /// Whether k shards were there, but the decoded bytes have failed a check. An audit decides then.
    pub(super) is_unverified: bool,
    /// Whether a newer record of the stripe may help.
    pub(super) may_have_moved: bool,
}

impl FailedRead {
    pub(super) fn unverified(stripe: &Stripe) -> Self {
        FailedRead { is_unverified: true, ..wrong_parity_error(stripe).into() }
    }
}

impl From<Error> for FailedRead {
    fn from(error: Error) -> Self {
        let may_have_moved =
            matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::DataLoss | ErrorKind::PermissionDenied);
        FailedRead { error, is_damaged: false, is_unverified: false, may_have_moved }
    }
}

pub(super) const DELETED: (ErrorKind, &str) = (ErrorKind::Stale, "was deleted; open the file again");
const LOST: (ErrorKind, &str) = (ErrorKind::DataLoss, "is lost: too few of its shards exist");
const UNAVAILABLE: (ErrorKind, &str) = (ErrorKind::Unavailable, "cannot be read now");
const REFUSED: (ErrorKind, &str) = (ErrorKind::PermissionDenied, "cannot be read with this token");
const UNKNOWN: (ErrorKind, &str) = (ErrorKind::Unavailable, "is lost or was deleted, and metadata does not say which");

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

/// A request without an answer yet.
#[derive(Debug)]
struct PendingRequest {
    read: BlockRead,
    slot: Arc<RequestSlot>,
    stage: RequestStage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestStage {
    /// In the queue of its node, like more shards than the read needs. It is withdrawn if others are admitted first.
    Offered,
    /// In the queue of its node.
    Queued,
    /// Sent and in time. It is checked again at this time.
    Sent(Instant),
    /// Sent, and replaced by hedged reads.
    Late,
    /// Not sent, because its node is always late.
    Bypassed,
}

impl PendingRequest {
    fn covers(&self, range: &Range<u32>) -> bool {
        self.read.range.start <= range.start && range.end <= self.read.range.end
    }
}

/// The state of one of the k+m shards.
#[derive(Debug, Default)]
struct ShardProgress {
    held: Vec<VerifiedRange>,
    asked: Vec<PendingRequest>,
    failure: Option<Error>,
    /// Whether it was requested to replace another shard.
    is_hedged: bool,
}

struct ShardAnswer {
    index: usize,
    range: Range<u32>,
    result: Result<Bytes>,
}

/// One read in progress.
pub(super) struct StripeRangeRead<'a> {
    shared: &'a StripeIoState,
    stripe: &'a Arc<Stripe>,
    shape: StripeShape,
    wanted: Vec<ShardRange>,
    rules: DecodeRules,
    /// `None` if the requests do not queue.
    position: Option<&'a FlowPosition>,
    shards: Vec<ShardProgress>,
    requests: FuturesUnordered<BoxFuture<'a, ShardAnswer>>,
}

/// The first request that has left its queue: the index of its shard, and its index there.
fn poll_admitted(shards: &[ShardProgress], cx: &Context<'_>) -> Poll<(usize, usize)> {
    let is_admitted = |asked: &PendingRequest| {
        matches!(asked.stage, RequestStage::Offered | RequestStage::Queued) && asked.slot.poll_admitted(cx).is_ready()
    };
    let admitted = |(index, shard): (usize, &ShardProgress)| Some((index, shard.asked.iter().position(is_admitted)?));
    shards.iter().enumerate().find_map(admitted).map_or(Poll::Pending, Poll::Ready)
}

impl<'a> StripeRangeRead<'a> {
    pub(super) fn new(
        shared: &'a StripeIoState,
        stripe: &'a Arc<Stripe>,
        wanted: Vec<ShardRange>,
        rules: DecodeRules,
        position: Option<&'a FlowPosition>,
    ) -> Self {
        let shape = stripe.shape;
        let shards = std::iter::repeat_with(ShardProgress::default).take(shape.profile.shards()).collect();
        let requests = FuturesUnordered::new();
        let mut read = StripeRangeRead { shared, stripe, shape, wanted, rules, position, shards, requests };
        for index in 0..read.shards.len() {
            if read.is_excluded(index) {
                read.shards[index].failure = Some(Error::new(ErrorKind::Corrupt, "was written with wrong parity"));
            }
        }
        read
    }

    /// Restores a piece from other shards at once, because its node is late.
    pub(super) fn from_other_shards(
        shared: &'a StripeIoState,
        stripe: &'a Arc<Stripe>,
        piece: ShardRange,
        rules: DecodeRules,
    ) -> Self {
        let index = usize::from(piece.index);
        let mut read = StripeRangeRead::new(shared, stripe, vec![piece], rules, None);
        read.shards[index].failure = Some(Error::new(ErrorKind::Timeout, "is late"));
        read
    }

    /// Returns the bytes of each wanted piece. The caller verifies those that the rules decode without an extra shard.
    pub(super) async fn run(mut self) -> Result<ShardPieces, FailedRead> {
        let may_use_any = self.position.is_some() && self.may_use_any_shards();
        for piece in self.wanted.clone() {
            if !may_use_any || self.needs_extra_shard(&piece) {
                self.request(piece.index.into(), &piece.range, self.position.map(|_| RequestStage::Queued));
            }
        }
        let mut extra_shard_deadline = None;
        while !self.has_sources(self.sources_needed(self.missing())) {
            self.request_further_shards();
            let can_decode = self.has_sources(self.shape.profile.data.into());
            if self.pending().next().is_none() {
                if can_decode {
                    break;
                }
                return Err(self.give_up().await);
            }
            let mut check_at = self.next_check();
            if can_decode && self.pending().all(|asked| asked.stage == RequestStage::Late) {
                check_at = Some(*extra_shard_deadline.get_or_insert_with(|| Instant::now() + EXTRA_SHARD_WAIT));
                let is_always_late = |asked: &PendingRequest| self.shared.reads.is_always_late(asked.slot.node());
                if check_at <= Some(Instant::now()) || self.pending().all(is_always_late) {
                    break;
                }
            }
            tokio::select! {
                biased;
                Some(answer) = self.requests.next() => self.note(answer),
                (index, at) = poll_fn(|cx| poll_admitted(&self.shards, cx)) => self.begin(index, at),
                () = sleep_until(check_at.unwrap_or_else(Instant::now)), if check_at.is_some() => self.check_late(),
            }
        }
        self.report();
        self.finish().await
    }

    /// Wrong parity is read only for its own sake, when it moves to another node.
    fn is_excluded(&self, index: usize) -> bool {
        self.rules.wrong_parity.contains(index) && !self.is_wanted(index)
    }

    fn needs_extra_shard(&self, piece: &ShardRange) -> bool {
        !self.rules.without_extra_shard.contains(piece.index.into())
    }

    /// The number of shards that restore and confirm these pieces.
    fn sources_needed<'p>(&self, mut pieces: impl Iterator<Item = &'p ShardRange>) -> usize {
        usize::from(self.shape.profile.data) + usize::from(pieces.any(|piece| self.needs_extra_shard(piece)))
    }

    /// Bytes of k shards in the range that the wanted pieces span.
    fn restoring_bytes(&self) -> usize {
        let range = self.blocks_around(self.wanted.iter()).unwrap_or_default();
        (0..self.shape.profile.data.into()).filter(|&index| !self.existing(index, &range).is_empty()).count()
            * range.len()
    }

    fn wanted_bytes(&self) -> usize {
        self.wanted.iter().map(|piece| piece.range.len()).sum()
    }

    fn may_use_any_shards(&self) -> bool {
        self.restoring_bytes() <= self.wanted_bytes() + self.wanted_bytes() / EXCESS_PARTS
    }

    fn is_wanted(&self, index: usize) -> bool {
        self.wanted.iter().any(|piece| usize::from(piece.index) == index)
    }

    /// Whether the read can do without a shard, because the nodes of all wanted ones can be expected to send them.
    fn is_optional(&self, index: usize) -> bool {
        let is_usable = |index: usize| {
            self.shards[index].failure.is_none()
                && self.stripe.nodes[index].is_some_and(|node| !self.shared.reads.is_always_late(node))
        };
        !self.is_wanted(index) && self.wanted.iter().all(|piece| is_usable(piece.index.into()))
    }

    /// Requests `range` of a shard from its node, if it has one that has not failed. With a stage, the request queues.
    fn request(&mut self, index: usize, range: &Range<u32>, queued_as: Option<RequestStage>) {
        let shard = &mut self.shards[index];
        let (Some(node), None) = (self.stripe.nodes[index], &shard.failure) else {
            shard.failure.get_or_insert_with(|| Error::new(ErrorKind::NotFound, "was not stored"));
            return;
        };
        let read = BlockRead::new(self.stripe, index, range);
        let position = queued_as.and(self.position);
        let optional = position.filter(|_| self.is_optional(index)).map(FlowPosition::optional);
        let slot = Arc::new(self.shared.reads.slot(node, read.range.len() as u64, optional.as_ref().or(position)));
        self.shards[index].asked.push(PendingRequest { read, slot, stage: queued_as.unwrap_or(RequestStage::Queued) });
        if queued_as.is_none() {
            self.begin(index, self.shards[index].asked.len() - 1);
        }
    }

    /// Sends an admitted request, unless its node is bypassed.
    fn begin(&mut self, index: usize, at: usize) {
        match self.shards[index].asked[at].slot.route() {
            ReadRoute::Send => self.send(index, at, RequestStage::Sent(RequestSlot::first_check())),
            ReadRoute::Probe => self.send(index, at, RequestStage::Late),
            ReadRoute::Bypass => self.shards[index].asked[at].stage = RequestStage::Bypassed,
        }
    }

    fn send(&mut self, index: usize, at: usize, stage: RequestStage) {
        let is_replaced = |other: usize| self.shards[other].failure.is_some() || self.has_late_request(other);
        if !self.is_wanted(index) && self.wanted.iter().any(|piece| is_replaced(piece.index.into())) {
            self.shards[index].is_hedged = true;
            self.shared.hedged_requests.add(1);
        }
        let asked = &mut self.shards[index].asked[at];
        asked.stage = stage;
        let (stores, read, slot) = (&self.shared.stores, asked.read.clone(), asked.slot.clone());
        self.requests.push(Box::pin(async move {
            ShardAnswer { index, range: read.range.clone(), result: slot.run(read.run(stores, slot.node())).await }
        }));
    }

    fn note(&mut self, answer: ShardAnswer) {
        let shard = &mut self.shards[answer.index];
        shard.asked.retain(|asked| asked.read.range != answer.range);
        match answer.result {
            Ok(bytes) => shard.held.push(VerifiedRange { start: answer.range.start, bytes }),
            Err(error) => {
                shard.failure = Some(error);
                // The offers are made again, because they may no longer be optional.
                for shard in &mut self.shards {
                    shard.asked.retain(|asked| asked.stage != RequestStage::Offered);
                }
            }
        }
    }

    fn pending(&self) -> impl Iterator<Item = &PendingRequest> {
        self.shards.iter().flat_map(|shard| &shard.asked)
    }

    fn next_check(&self) -> Option<Instant> {
        self.pending().filter_map(|asked| if let RequestStage::Sent(at) = asked.stage { Some(at) } else { None }).min()
    }

    fn check_late(&mut self) {
        let (now, excess_bytes) = (Instant::now(), self.restoring_bytes().saturating_sub(self.wanted_bytes()));
        for asked in self.shards.iter_mut().flat_map(|shard| &mut shard.asked) {
            if matches!(asked.stage, RequestStage::Sent(at) if at <= now) {
                let hedge_bytes = (asked.read.range.len() + excess_bytes) as u64;
                asked.stage = asked.slot.check_late(hedge_bytes).map_or(RequestStage::Late, RequestStage::Sent);
            }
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
        let is_in_time = |asked: &&PendingRequest| matches!(asked.stage, RequestStage::Queued | RequestStage::Sent(_));
        self.shards[index].asked.iter().filter(is_in_time).any(|asked| asked.covers(&range))
    }

    fn has_request(&self, index: usize, stage: RequestStage) -> bool {
        self.shards[index].asked.iter().any(|asked| asked.stage == stage)
    }

    fn has_late_request(&self, index: usize) -> bool {
        self.has_request(index, RequestStage::Late) || self.has_request(index, RequestStage::Bypassed)
    }

    fn is_missing(&self, piece: &ShardRange) -> bool {
        !self.has(piece.index.into(), &piece.range)
    }

    fn missing(&self) -> impl Iterator<Item = &ShardRange> {
        self.wanted.iter().filter(|piece| self.is_missing(piece))
    }

    /// The blocks that k shards have to provide to restore these pieces.
    fn blocks_around<'p>(&self, pieces: impl Iterator<Item = &'p ShardRange>) -> Option<Range<u32>> {
        let hull = pieces.map(|piece| piece.range.clone()).reduce(|a, b| a.start.min(b.start)..a.end.max(b.end))?;
        Some(widen_to_chunks(&hull, self.shape.shard_bytes))
    }

    /// Requests as many further shards as are needed to restore the wanted ones that are not coming. Those for a late
    /// shard are sent at once. Otherwise the nodes that have room first get the requests.
    fn request_further_shards(&mut self) {
        let lost = self.wanted.iter().filter(|piece| {
            let index = usize::from(piece.index);
            self.is_missing(piece) && !self.is_coming(index, &piece.range)
        });
        // If nothing is lost, the range is empty, and all shards have it.
        let range = self.blocks_around(lost.clone()).unwrap_or_default();
        let count = self.shards.len();
        let expected = (0..count).filter(|&index| self.has(index, &range) || self.is_coming(index, &range)).count();
        let mut needed = self.sources_needed(lost).saturating_sub(expected);
        let is_offered = needed > 0 && self.position.is_some() && !(0..count).any(|index| self.has_late_request(index));
        for index in 0..count {
            let range = self.existing(index, &range);
            let is_kept = |asked: &PendingRequest| is_offered && asked.covers(&range);
            self.shards[index].asked.retain(|asked| asked.stage != RequestStage::Offered || is_kept(asked));
        }
        if needed == 0 {
            return;
        }
        for index in if is_offered { (0..count).collect() } else { self.hedge_order() } {
            let is_asked = self.has_late_request(index) || self.has_request(index, RequestStage::Offered);
            if needed > 0 && !is_asked && !self.has(index, &range) && !self.is_coming(index, &range) {
                self.request(index, &range, is_offered.then_some(RequestStage::Offered));
                needed -= usize::from(self.is_coming(index, &range));
            }
        }
        if needed > 0 {
            self.send_bypassed();
        }
    }

    /// Asks the nodes that are always late, because there are too few others.
    fn send_bypassed(&mut self) {
        for index in 0..self.shards.len() {
            if let Some(at) = self.shards[index].asked.iter().position(|asked| asked.stage == RequestStage::Bypassed) {
                self.shards[index].asked[at].slot.send();
                self.send(index, at, RequestStage::Late);
            }
        }
    }

    /// The order of hedged reads: shards of this read, then those of the least busy nodes, parity first. Nodes that are
    /// always late come last.
    fn hedge_order(&self) -> Vec<usize> {
        let (flow, data) = (&self.shared.reads, usize::from(self.shape.profile.data));
        let mut order: Vec<usize> = (data..self.shards.len()).chain(0..data).collect();
        order.sort_by_cached_key(|&index| {
            let is_other = !self.is_wanted(index);
            self.stripe.nodes[index].map(|node| (flow.is_always_late(node), is_other, flow.backlog_percent(node)))
        });
        order
    }

    /// The blocks needed to restore the missing pieces; `None` if nothing is missing.
    fn range_to_restore(&self) -> Option<Range<u32>> {
        self.blocks_around(self.missing())
    }

    /// Whether nothing is missing, or `count` shards have the range that restores it.
    fn has_sources(&self, count: usize) -> bool {
        self.range_to_restore()
            .is_none_or(|range| (0..self.shards.len()).filter(|&index| self.has(index, &range)).count() >= count)
    }

    async fn finish(mut self) -> Result<ShardPieces, FailedRead> {
        // Cancels the requests that have lost the race.
        self.requests.clear();
        self.shards.iter_mut().for_each(|shard| shard.asked.clear());
        let decoded = self.missing().map(|piece| usize::from(piece.index)).collect();
        let lacks_extra_shard = !self.has_sources(self.sources_needed(self.missing()));
        if let Some(range) = self.range_to_restore() {
            let has_won = |index: &usize| self.shards[*index].is_hedged && self.has(*index, &range);
            self.shared.hedges_won.add((0..self.shards.len()).filter(has_won).count() as u64);
            self.restore(range).await?;
        }
        let pieces = self.wanted.iter().filter_map(|piece| self.good(piece.index.into(), &piece.range)).collect();
        Ok(ShardPieces { pieces, decoded, lacks_extra_shard })
    }

    /// Restores the blocks of the missing pieces from other shards.
    async fn restore(&mut self, range: Range<u32>) -> Result<(), FailedRead> {
        let lost: Vec<usize> = self.missing().map(|piece| piece.index.into()).collect();
        let shards: Vec<Option<Bytes>> = (0..self.shards.len()).map(|index| self.good(index, &range)).collect();
        let needs_extra_shard = self.missing().any(|piece| self.needs_extra_shard(piece));
        let profile = self.shape.profile;
        let wanted = lost.clone();
        let len = range.len();
        let codes = self.shared.codes.clone();
        let decoded = offload(len * (shards.len() + lost.len()), move || -> Result<_> {
            let slices: Vec<Option<&[u8]>> = shards.iter().map(|shard| shard.as_deref()).collect();
            let code = codes.get(profile)?;
            if needs_extra_shard {
                decode_with_extra_shard(&*code, &slices, len, &wanted)
            } else {
                Ok((code.reconstruct(&slices, len, &wanted)?, ExtraShardVerdict::Absent))
            }
        });
        let (restored, verdict) = decoded.await??;
        if verdict == ExtraShardVerdict::Differs {
            let unverified = FailedRead::unverified(self.stripe);
            return Err(FailedRead {
                is_damaged: self.is_damaged(),
                may_have_moved: self.is_shard_missing(),
                ..unverified
            });
        }
        for (index, bytes) in lost.into_iter().zip(restored) {
            self.shards[index].held.push(VerifiedRange { start: range.start, bytes: buffer_pool::share(bytes) });
        }
        Ok(())
    }

    /// Reports the shards that could not be used: damaged, missing, and those of unreachable nodes.
    fn report(&self) {
        let Some(reporter) = &self.shared.reporter else { return };
        // A client with a scope only looks for moved shards. Nodes report their damaged and missing ones themselves.
        let may_report = || !self.shared.stores.is_scoped();
        let failed = |index: usize| {
            let (shard, node) = (&self.shards[index], self.stripe.nodes[index]);
            let is_bad = match &shard.failure {
                Some(error) => node.is_some() && (is_damage(error.kind()) || error.kind() == ErrorKind::NotFound),
                // A node that is always late may be gone for good.
                None if self.has_late_request(index) && self.shared.reads.is_always_late(node?) => false,
                None => return None,
            };
            Some(FailedShard { shard: self.stripe.shard(index), node, is_bad: is_bad && may_report() })
        };
        reporter.report((0..self.shards.len()).filter(|&index| !self.is_excluded(index)).filter_map(failed));
    }

    /// Returns the error of a read that cannot succeed any more.
    async fn give_up(self) -> FailedRead {
        let is_lost = self.is_lost();
        let (kind, meaning) = match (self.is_shard_missing(), is_lost) {
            (true, _) => tell_loss_from_deletion(self.shared, self.stripe, is_lost).await,
            (false, true) => LOST,
            (false, false) => UNAVAILABLE,
        };
        let (kind, meaning) =
            if (kind, meaning) == UNAVAILABLE && self.is_refused() { REFUSED } else { (kind, meaning) };
        if kind != ErrorKind::Stale {
            self.report();
        }
        let reasons: Vec<String> = (0..self.shards.len()).filter_map(|index| self.reason(index)).collect();
        let profile = self.shape.profile;
        let message = format!("stripe {} ({profile}) {meaning}: {}", self.stripe.id, reasons.join("; "));
        FailedRead { is_damaged: kind != ErrorKind::Stale && self.is_damaged(), ..Error::new(kind, message).into() }
    }

    /// Whether a node has sent damaged bytes. Other blocks of its shard may be good.
    fn is_damaged(&self) -> bool {
        let mut asked = (0..self.shards.len()).filter(|&index| !self.is_excluded(index));
        asked.any(|index| self.shards[index].failure.as_ref().is_some_and(|error| is_damage(error.kind())))
    }

    /// Whether fewer than k shards can exist.
    fn is_lost(&self) -> bool {
        self.have_too_many_failed(|kind| is_absence(kind) || is_damage(kind))
    }

    /// Whether a client with a scope can use fewer than k shards, however long it waits for nodes.
    fn is_refused(&self) -> bool {
        let is_final = |kind| matches!(kind, ErrorKind::NotFound | ErrorKind::PermissionDenied) || is_damage(kind);
        self.shared.stores.is_scoped() && self.have_too_many_failed(is_final)
    }

    /// Whether more than m shards have failed in a way that `counts`.
    fn have_too_many_failed(&self, counts: impl Fn(ErrorKind) -> bool) -> bool {
        let bad = |index: &usize| self.shards[*index].failure.as_ref().is_some_and(|error| counts(error.kind()));
        self.shape.stored_shards().filter(bad).count() > usize::from(self.shape.profile.parity)
    }

    /// Whether a node has answered that it does not have its shard.
    fn is_shard_missing(&self) -> bool {
        let is_missing = |shard: &ShardProgress| shard.failure.as_ref().is_some_and(|error| is_absence(error.kind()));
        self.shards.iter().zip(&self.stripe.nodes).any(|(shard, node)| node.is_some() && is_missing(shard))
    }

    fn reason(&self, index: usize) -> Option<String> {
        let why = self.shards[index].failure.as_ref()?;
        let node = self.stripe.nodes[index].map_or(String::new(), |node| format!(" on node {node}"));
        Some(format!("shard {index}{node}: {why}"))
    }
}

/// Whether a node lacks a shard, or its disk was replaced.
fn is_absence(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NotFound | ErrorKind::DataLoss)
}

/// Asks metadata whether a stripe with missing shards was deleted.
async fn tell_loss_from_deletion(shared: &StripeIoState, stripe: &Stripe, is_lost: bool) -> (ErrorKind, &'static str) {
    match shared.lookups.condition(stripe).await {
        Some(StripeCondition::Deleted) => DELETED,
        Some(_) if is_lost => LOST,
        None if is_lost => UNKNOWN,
        _ => UNAVAILABLE,
    }
}
