//! Decodes missing shards, and checks the result. Parity that was wrong before it was hashed passes its own verification.
//!
//! | decoded bytes | check |
//! |---|---|
//! | a whole shard, or a small file whose hash is known | its hash |
//! | another part of a shard | one extra shard must agree with the k sources |
//! | such a part, without an extra shard | none: the [writer and the scrub](super::parity_fit) check the parity |
//!
//! Only a mismatch leads to an [audit](super::parity_audit), which fetches the whole stripe.

use crate::erasure::ErasureCode;
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{ShardRange, Stripe};
use bytes::Bytes;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::integrity::{FileHash, ShardHash};
use torchfs_protocol::settings::SHARDS_MAX;

/// Indices of shards of one stripe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardSet(u64);

const _: () = assert!(SHARDS_MAX <= u64::BITS as usize);

impl ShardSet {
    pub(super) const ALL: ShardSet = ShardSet(u64::MAX);

    pub(crate) fn contains(self, index: usize) -> bool {
        self.0 & 1 << index != 0
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    fn union(self, other: ShardSet) -> ShardSet {
        ShardSet(self.0 | other.0)
    }
}

impl FromIterator<usize> for ShardSet {
    fn from_iter<I: IntoIterator<Item = usize>>(indices: I) -> Self {
        ShardSet(indices.into_iter().fold(0, |bits, index| bits | 1 << index))
    }
}

/// What one read may decode, and from which shards.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DecodeRules {
    /// Parity from which nothing is decoded.
    pub wrong_parity: ShardSet,
    /// Shards that are decoded without an extra one, because a hash or an audit covers them.
    pub without_extra_shard: ShardSet,
}

/// Ranges of shards, in the order of their indices.
#[derive(Clone, Debug)]
pub(super) struct WantedRanges {
    pub ranges: Vec<ShardRange>,
    /// The hash of all their bytes, if they are a small file.
    pub file_hash: Option<FileHash>,
}

/// The bytes of wanted ranges, in order. No piece is a part of two ranges.
#[derive(Clone, Debug, Default)]
pub(super) struct ShardPieces {
    pub pieces: Vec<Bytes>,
    /// The shards of which some bytes were decoded.
    pub decoded: ShardSet,
    /// Whether some of those bytes needed an extra shard, and had none.
    pub lacks_extra_shard: bool,
}

impl ShardPieces {
    /// Notes how another part of the same read was decoded, and returns the pieces of that part.
    pub fn absorb(&mut self, part: ShardPieces) -> Vec<Bytes> {
        self.decoded = self.decoded.union(part.decoded);
        self.lacks_extra_shard |= part.lacks_extra_shard;
        part.pieces
    }

    pub fn append(&mut self, part: ShardPieces) {
        let pieces = self.absorb(part);
        self.pieces.extend(pieces);
    }
}

impl WantedRanges {
    /// `wrong_parity` is the result of an audit, if there was one.
    pub fn rules(&self, stripe: &Stripe, wrong_parity: Option<ShardSet>) -> DecodeRules {
        // An audit cannot judge shards without hashes.
        let is_audited =
            wrong_parity.is_some() && stripe.shape.stored_shards().all(|index| stripe.hash(index).is_some());
        let without_extra_shard = if is_audited || self.file_hash.is_some() {
            ShardSet::ALL
        } else {
            let hashed = self.ranges.iter().filter(|range| hash_of_whole(stripe, range).is_some());
            hashed.map(|range| usize::from(range.index)).collect()
        };
        DecodeRules { wrong_parity: wrong_parity.unwrap_or_default(), without_extra_shard }
    }

    /// Whether the decoded bytes that have a hash match it.
    pub fn match_hashes(&self, stripe: &Stripe, read: &ShardPieces) -> bool {
        if let Some(hash) = self.file_hash {
            return FileHash::of(&read.pieces.concat()) == hash;
        }
        let mut pieces = read.pieces.iter();
        self.ranges.iter().all(|range| {
            let expected = hash_of_whole(stripe, range).filter(|_| read.decoded.contains(range.index.into()));
            let mut hasher = blake3::Hasher::new();
            let mut left = range.range.len();
            while left > 0
                && let Some(piece) = pieces.next()
            {
                left -= piece.len();
                if expected.is_some() {
                    hasher.update(piece);
                }
            }
            expected.is_none_or(|hash| hasher.finalize() == hash.to_bytes())
        })
    }
}

/// The hash of the shard, if the range is all of it.
fn hash_of_whole(stripe: &Stripe, range: &ShardRange) -> Option<ShardHash> {
    let index = usize::from(range.index);
    stripe.hash(index).filter(|_| range.range.len() == stripe.shape.shard_len(index))
}

/// What an extra shard says about decoded bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExtraShardVerdict {
    Agrees,
    Differs,
    /// Only k shards are there.
    Absent,
}

/// Decodes the `lost` shards from the first k present ones, and compares the next one with what those give.
pub(super) fn decode_with_extra_shard(
    code: &dyn ErasureCode,
    shards: &[Option<&[u8]>],
    len: usize,
    lost: &[usize],
) -> Result<(Vec<Vec<u8>>, ExtraShardVerdict)> {
    let mut present = shards.iter().enumerate().filter_map(|(index, shard)| Some((index, (*shard)?)));
    let Some((extra_shard_index, extra_shard)) = present.nth(code.profile().data.into()) else {
        return Ok((code.reconstruct(shards, len, lost)?, ExtraShardVerdict::Absent));
    };
    let mut sources = shards.to_vec();
    sources[extra_shard_index..].fill(None);
    let mut decoded = code.reconstruct(&sources, len, &[lost, &[extra_shard_index]].concat())?;

    let verdict = if decoded.pop().is_none_or(|computed| buffer_pool::share(computed) != extra_shard) {
        ExtraShardVerdict::Differs
    } else {
        ExtraShardVerdict::Agrees
    };
    Ok((decoded, verdict))
}

/// The error for decoded bytes that fail their check.
pub(super) fn wrong_parity_error(stripe: &Stripe) -> Error {
    let message = format!(
        "stripe {} ({}) was written with wrong parity, and a missing shard cannot be restored: start its storage nodes, \
         and run `torchfs fsck --read-data`",
        stripe.id, stripe.shape.profile
    );
    Error::new(ErrorKind::Corrupt, message)
}
