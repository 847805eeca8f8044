//! [`BlockRead`]: reads a range of one shard and verifies it.
//!
//! The hash of the shard comes from metadata, and shows damage as well as a node that has altered data. A part of a shard
//! comes as whole chunks with their [Merkle proof](torchfs_protocol::integrity). Without a hash, it comes as whole blocks, whose
//! checksums show only damage. A client with a scope also needs the hash for the key of its request.

use super::offload;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, ShardId};
use crate::layout::{Stripe, widen_to_blocks, widen_to_chunks};
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::checksum::verify_blocks;
use torchfs_protocol::integrity::{ReadKey, ShardHash};
use torchfs_protocol::metrics::CLIENT_CHECKSUM_FAILURES;
use torchfs_protocol::shard::{KeyedRead, ShardBlocks, ShardRead, ShardStores};

/// A line end, or the padding and the header between two members of a tar file. No file with a hash fits in it.
const BARE_GAP_BYTES_MAX: u32 = 1023;

/// A read of a range of one shard that can be verified.
#[derive(Clone, Debug)]
pub(super) struct BlockRead {
    pub(super) shard: ShardId,
    pub(super) range: Range<u32>,
    shard_bytes: u32,
    /// `None` for a stripe from below format level 4, until the scrub has hashed it.
    hash: Option<ShardHash>,
    pub(super) is_bare: bool,
}

impl BlockRead {
    /// The smallest read that covers `range` of a shard.
    pub(super) fn new(stripe: &Stripe, index: usize, range: &Range<u32>) -> Self {
        let (shard_bytes, hash) = (stripe.shape.shard_len(index) as u32, stripe.hash(index));
        let widen = if hash.is_some() { widen_to_chunks } else { widen_to_blocks };
        BlockRead { shard: stripe.shard(index), range: widen(range, shard_bytes), shard_bytes, hash, is_bare: false }
    }

    /// A read of exactly `range`, which the caller verifies.
    pub(super) fn bare(stripe: &Stripe, index: usize, range: &Range<u32>) -> Self {
        BlockRead { range: range.clone(), is_bare: true, ..BlockRead::new(stripe, index, range) }
    }

    /// The request to the node.
    pub(super) fn request(&self) -> ShardRead {
        let shard = match self.shard {
            shard if self.is_bare => shard.bare_ranges(),
            shard if self.needs_proof() => shard.proven_chunks(),
            shard => shard,
        };
        ShardRead { shard, range: self.range.clone() }
    }

    /// The request of a client with a scope. Fails with `PermissionDenied` if the hash of the shard is not known.
    pub(super) fn keyed_request(&self) -> Result<KeyedRead> {
        let Some(hash) = &self.hash else {
            let message = "a token with a scope needs its hash, which the next scrub of its node records";
            return Err(Error::new(ErrorKind::PermissionDenied, message));
        };
        Ok(KeyedRead { read: self.request(), key: ReadKey::of(self.shard, hash) })
    }

    fn needs_proof(&self) -> bool {
        self.hash.is_some() && self.range.len() < self.shard_bytes as usize
    }

    /// Adds the range of another read of the same shard, if the two overlap or touch. Bare ranges may have a short gap.
    pub(super) fn merge(&mut self, other: &BlockRead) -> bool {
        let gap = if self.is_bare { BARE_GAP_BYTES_MAX } else { 0 };
        let touches = self.range.start <= other.range.end + gap && other.range.start <= self.range.end + gap;
        if touches {
            self.range = self.range.start.min(other.range.start)..self.range.end.max(other.range.end);
            self.hash = self.hash.or(other.hash);
        }
        touches
    }

    /// Reads the range from a node.
    /// Fails with `Corrupt` if the answer does not match its checksums or the hash, and `NotFound` if the shard is
    /// missing.
    pub(super) async fn run(self, stores: &Arc<dyn ShardStores>, node: NodeId) -> Result<Bytes> {
        let store = stores.store(node).await?;
        let answer = if stores.is_scoped() {
            let reads = vec![self.keyed_request()?];
            let answer = store.get_with_keys(reads).await?.pop();
            answer.ok_or_else(|| Error::new(ErrorKind::Protocol, "the node sent no response to the read"))?
        } else {
            store.get(self.request()).await
        };
        let answer = answer.map_err(missing_as_not_found)?;
        offload(self.range.len(), move || self.verify(answer)).await?
    }

    /// Checks that an answer has exactly the requested bytes, undamaged and as they were written.
    pub(super) fn verify(&self, answer: ShardBlocks) -> Result<Bytes> {
        let (offset, received, len) = (answer.offset, answer.data.len(), self.range.len());
        if offset != self.range.start || received < len || (received > len && !self.needs_proof()) {
            let message = format!("received {received} bytes at {offset} instead of bytes {:?}", self.range);
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        let (bytes, proof) = answer.data.split_at(len);
        let verified =
            match self.hash.map(|it| it.verify_chunks(self.shard_bytes as usize, offset as usize, bytes, proof)) {
                None => verify_blocks(bytes, &answer.checksums),
                // The checksums tell damage on the way from a node that has altered the bytes.
                Some(Err(altered)) if !self.needs_proof() => verify_blocks(bytes, &answer.checksums).and(Err(altered)),
                Some(verified) => verified,
            };
        verified.inspect_err(|_| CLIENT_CHECKSUM_FAILURES.increment(1))?;
        Ok(answer.data.slice(..len))
    }
}

/// Undoes [`error_of_proven_read`](torchfs_protocol::shard::error_of_proven_read).
fn missing_as_not_found(error: Error) -> Error {
    if error.kind() == ErrorKind::Stale { error.with_kind(ErrorKind::NotFound) } else { error }
}
