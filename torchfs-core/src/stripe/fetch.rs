//! Entry points of reads. A read is cut into rows, each of which is a [`StripeRangeRead`].
//!
//! A row is the same range of all shards. Its size follows the bandwidth of the nodes, so that no request takes long.
//!
//! # Moved shards
//! Shards may have moved since the caller got the record of the stripe. Its [present nodes](super::relocated) are asked,
//! as far as they are known. After a failed shard they are looked up in the background, and after a failed read before
//! it is repeated. The bytes of a deleted stripe are read from the stripes that they have [moved](super::forwarded) to.
//!
//! # Too many damaged shards
//! They are still used block by block: each block is restored from the same block of k others.

use super::decoding::{DecodeRules, ShardPieces, WantedRanges};
use super::flow::FlowPosition;
use super::forwarded::MOVES_MAX;
use super::range_read::{DELETED, FailedRead, StripeRangeRead};
use super::{StripeIo, join, offload, run_as_task};
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{ShardRange, Stripe};
use bytes::Bytes;
use futures::future::{BoxFuture, try_join};
use futures::stream::{FuturesUnordered, StreamExt, TryStreamExt};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::meta::StripeCondition;
use torchfs_protocol::settings::BLOCK_BYTES;

/// Blocks of a damaged stripe that are read at the same time.
const BLOCKS_AT_ONCE: usize = 8;

impl StripeIo {
    /// Reads a byte range of a stripe. Parity replaces missing, damaged or slow data shards. Shards that have moved are
    /// found.
    /// Fails with `Unavailable` if fewer than k shards can be read now, `DataLoss` if fewer than k can exist, `Stale`
    /// if the stripe was deleted, and `InvalidInput` for a range outside the stripe. The error is `PermissionDenied` if
    /// the token has a scope, and the record lacks the right hashes. It is `Corrupt` if a missing shard would have to
    /// be restored from wrong parity.
    pub async fn read(&self, stripe: &Arc<Stripe>, range: Range<u32>) -> Result<Bytes> {
        join(self.read_pieces(stripe, range).await?).await
    }

    /// [`StripeIo::read`] without a copy: returns the bytes in the pieces in which they have arrived.
    pub(crate) fn read_pieces<'a>(
        &'a self,
        stripe: &'a Arc<Stripe>,
        range: Range<u32>,
    ) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        self.read_hashed(stripe, range, None)
    }

    /// [`StripeIo::read_pieces`] of a range whose hash may be known. With it, decoding needs no extra shard.
    pub(super) fn read_hashed<'a>(
        &'a self,
        stripe: &'a Arc<Stripe>,
        range: Range<u32>,
        file_hash: Option<FileHash>,
    ) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        self.read_following(stripe, range, file_hash, MOVES_MAX)
    }

    fn read_following<'a>(
        &'a self,
        stripe: &'a Arc<Stripe>,
        range: Range<u32>,
        file_hash: Option<FileHash>,
        moves_left: usize,
    ) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        Box::pin(async move {
            let moved = || self.shared.lookups.forwarded.replacements(stripe.id, &range).filter(|_| moves_left > 0);
            let reads = match moved() {
                Some(reads) => reads,
                None => match self.read_in_place(stripe, range.clone(), file_hash).await {
                    Err(error) if error.kind() == ErrorKind::Stale => moved().ok_or(error)?,
                    pieces => return pieces,
                },
            };
            // The hash is that of the whole range.
            let file_hash = file_hash.filter(|_| reads.len() == 1);
            let mut pieces = Vec::new();
            for read in reads {
                pieces.extend(self.read_following(&read.stripe, read.range, file_hash, moves_left - 1).await?);
            }
            Ok(pieces)
        })
    }

    fn read_in_place<'a>(
        &'a self,
        stripe: &'a Arc<Stripe>,
        range: Range<u32>,
        file_hash: Option<FileHash>,
    ) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        Box::pin(async move {
            let stripe = self.shared.relocated.locate(stripe);
            check_range(&stripe, &range)?;
            if range.is_empty() {
                return Ok(Vec::new());
            }
            let wanted = WantedRanges { ranges: stripe.shape.covering(range.clone()), file_hash };
            let failed = match self.read_checked(&stripe, &wanted, self.decode_rules(&stripe, &wanted)).await {
                Ok(pieces) => return Ok(pieces),
                Err(failed) => failed,
            };
            let moved = if failed.may_have_moved { self.look_up_nodes(&stripe).await? } else { None };
            let Some(moved) = moved else {
                return self.read_after_audit(&stripe, &wanted, failed).await;
            };
            check_range(&moved, &range)?;
            self.read_verified(&moved, &WantedRanges { ranges: moved.shape.covering(range), file_hash }).await
        })
    }

    /// Reads from the nodes that `stripe` names, with an audit if it needs one.
    pub(super) async fn read_verified(&self, stripe: &Arc<Stripe>, wanted: &WantedRanges) -> Result<Vec<Bytes>> {
        match self.read_checked(stripe, wanted, self.decode_rules(stripe, wanted)).await {
            Ok(pieces) => Ok(pieces),
            Err(failed) => self.read_after_audit(stripe, wanted, failed).await,
        }
    }

    pub(super) fn decode_rules(&self, stripe: &Stripe, wanted: &WantedRanges) -> DecodeRules {
        wanted.rules(stripe, self.shared.audits.result(stripe))
    }

    /// Repeats a read whose decoded bytes have failed a check, with the parity that an audit finds right.
    async fn read_after_audit(
        &self,
        stripe: &Arc<Stripe>,
        wanted: &WantedRanges,
        failed: FailedRead,
    ) -> Result<Vec<Bytes>> {
        if !failed.is_unverified {
            return Err(failed.error);
        }
        let wrong_parity = self.audit_parity(stripe).await?;
        if wrong_parity.is_none() {
            // Refusing would turn the loss of one block into that of a whole shard.
            tracing::warn!(stripe = %stripe.id, "a part of the stripe is lost, so its parity is used without an audit");
        }
        // After an audit, the hashes of shards decide, also if the hash of the file is the one that is wrong.
        let file_hash = wanted.file_hash.filter(|_| wrong_parity.is_none());
        let wanted = WantedRanges { ranges: wanted.ranges.clone(), file_hash };
        let rules = wanted.rules(stripe, wrong_parity);
        self.read_checked(stripe, &wanted, rules).await.map_err(|failed| failed.error)
    }

    /// Reads from the nodes that `stripe` names, and checks decoded bytes. The stripe record must be valid.
    pub(super) fn read_checked<'a>(
        &'a self,
        stripe: &'a Arc<Stripe>,
        wanted: &'a WantedRanges,
        rules: DecodeRules,
    ) -> BoxFuture<'a, Result<Vec<Bytes>, FailedRead>> {
        Box::pin(async move {
            let read = match self.read_shard_ranges(stripe, wanted.ranges.clone(), rules).await {
                Ok(read) => read,
                Err(failed) => self.read_damaged(stripe, &wanted.ranges, rules, failed).await?,
            };
            check_decoded(stripe, wanted, read).await
        })
    }

    /// Asks metadata for the nodes of a stripe. `None` unless it names others. Fails if the stripe was deleted, which
    /// nodes that are gone cannot tell.
    async fn look_up_nodes(&self, stripe: &Arc<Stripe>) -> Result<Option<Arc<Stripe>>> {
        let lookups = &self.shared.lookups;
        match lookups.record(stripe.id).await {
            Ok(Some(record)) if record.nodes != stripe.nodes => {
                self.shared.relocated.insert(record);
                Ok(Some(self.shared.relocated.locate(stripe)))
            }
            Ok(None) if lookups.condition(stripe).await == Some(StripeCondition::Deleted) => {
                Err(Error::new(DELETED.0, format!("stripe {} {}", stripe.id, DELETED.1)))
            }
            _ => Ok(None),
        }
    }

    /// Reads ranges of shards again, block by block, after a read for which too many shards were damaged. Each block may
    /// be readable or restorable, because the damage is seldom at the same place in all shards.
    async fn read_damaged(
        &self,
        stripe: &Arc<Stripe>,
        wanted: &[ShardRange],
        rules: DecodeRules,
        failed: FailedRead,
    ) -> Result<ShardPieces, FailedRead> {
        let blocks: Vec<ShardRange> = wanted.iter().flat_map(|piece| split(piece, BLOCK_BYTES as u32)).collect();
        if !failed.is_damaged || blocks.len() <= 1 {
            return Err(failed);
        }
        let read = |block| self.read_shard_ranges(stripe, vec![block], rules);
        let mut reads = futures::stream::iter(blocks).map(read).buffered(BLOCKS_AT_ONCE);
        let mut all = ShardPieces::default();
        while let Some(block) = reads.try_next().await? {
            all.append(block);
        }
        Ok(all)
    }

    fn read_shard_ranges<'a>(
        &'a self,
        stripe: &'a Arc<Stripe>,
        wanted: Vec<ShardRange>,
        rules: DecodeRules,
    ) -> BoxFuture<'a, Result<ShardPieces, FailedRead>> {
        Box::pin(async move {
            // Restored together, the end of a shard and the start of the next would need all bytes between them.
            if let [tail, head] = &wanted[..]
                && head.range.end <= tail.range.start
            {
                let read = |piece: &ShardRange| self.read_shard_ranges(stripe, vec![piece.clone()], rules);
                let (mut both, second) = try_join(read(tail), read(head)).await?;
                both.append(second);
                return Ok(both);
            }

            let bytes = wanted.iter().map(|piece| piece.range.len() as u64).sum();
            let Some(position) = self.shared.reads.position_for(bytes) else {
                return StripeRangeRead::new(&self.shared, stripe, wanted, rules, None).run().await;
            };
            run_as_task(self.clone().read_rows(stripe.clone(), wanted, rules, position)).await?
        })
    }

    async fn read_rows(
        self,
        stripe: Arc<Stripe>,
        wanted: Vec<ShardRange>,
        rules: DecodeRules,
        position: FlowPosition,
    ) -> Result<ShardPieces, FailedRead> {
        let row_bytes = self.shared.reads.request_bytes(stripe.nodes.iter().flatten().copied());
        let mut rows: BTreeMap<u32, Vec<ShardRange>> = BTreeMap::new();
        for piece in wanted.iter().flat_map(|piece| split(piece, row_bytes)) {
            rows.entry(piece.range.start / row_bytes).or_default().push(piece);
        }
        let mut reads = FuturesUnordered::new();
        for (number, row) in rows {
            let places: Vec<(u8, u32)> = row.iter().map(|piece| (piece.index, number)).collect();
            let read = StripeRangeRead::new(&self.shared, &stripe, row, rules, Some(&position));
            reads.push(async move { (places, read.run().await) });
        }
        let mut pieces = BTreeMap::new();
        let mut all = ShardPieces::default();
        while let Some((places, row)) = reads.next().await {
            pieces.extend(places.into_iter().zip(all.absorb(row?)));
        }
        Ok(ShardPieces { pieces: pieces.into_values().collect(), ..all })
    }
}

/// Returns the pieces of a read if the decoded ones match the hashes that cover them.
pub(super) async fn check_decoded(
    stripe: &Arc<Stripe>,
    wanted: &WantedRanges,
    read: ShardPieces,
) -> Result<Vec<Bytes>, FailedRead> {
    if read.decoded.is_empty() {
        return Ok(read.pieces);
    }
    let bytes = read.pieces.iter().map(Bytes::len).sum();
    let record = stripe.clone();
    let wanted = wanted.clone();
    let verified = offload(bytes, move || wanted.match_hashes(&record, &read).then_some(read.pieces)).await?;
    verified.ok_or_else(|| FailedRead::unverified(stripe))
}

/// Cuts a range of a shard at the multiples of `unit`.
fn split(piece: &ShardRange, unit: u32) -> impl Iterator<Item = ShardRange> {
    let (index, Range { start, end }) = (piece.index, piece.range.clone());
    (start / unit..end.div_ceil(unit)).map(move |number| {
        let range = start.max(number * unit)..end.min((number + 1) * unit);
        ShardRange { index, range }
    })
}

/// Checks a stripe record from the wire and a range before they are used.
pub(crate) fn check_range(stripe: &Stripe, range: &Range<u32>) -> Result<()> {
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
