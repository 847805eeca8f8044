//! [`encode_stripe`]: makes the shards of a stripe from its content, and checks their parity.

use super::parity_fit::parity_fits;
use crate::erasure::ChosenCodes;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ShardId;
use crate::layout::StripeShape;
use bytes::Bytes;
use std::ops::Range;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::integrity::pages::PageDigests;
use torchfs_protocol::settings::BLOCK_BYTES;
use torchfs_protocol::shard::{FOLD_BYTES, ShardStore, fold_shard};

/// A shard ready to be sent.
#[derive(Clone, Debug)]
pub(super) struct EncodedShard {
    pub index: usize,
    pub data: Bytes,
    digests: SentDigests,
    pub hash: ShardHash,
}

#[derive(Clone, Debug)]
enum SentDigests {
    BlockChecksums(Vec<u32>),
    Pages(PageDigests),
}

impl EncodedShard {
    fn new(index: usize, data: Bytes) -> EncodedShard {
        let (hash, digests) = match PageDigests::of(&data).and_then(|pages| Some((pages.shard_hash()?, pages))) {
            Some((hash, pages)) => (hash, SentDigests::Pages(pages)),
            None => (ShardHash::of(&data), SentDigests::BlockChecksums(block_checksums(&data))),
        };
        EncodedShard { index, data, digests, hash }
    }

    pub async fn put(self, store: &dyn ShardStore, id: ShardId) -> Result<()> {
        match self.digests {
            SentDigests::BlockChecksums(checksums) => store.put(id, self.data.into(), checksums).await,
            SentDigests::Pages(pages) => store.put_hashed(id, self.data.into(), pages).await,
        }
    }
}

/// Splits content into shards, and computes parity, checksums and hashes.
/// Fails with `Corrupt` if the parity does not fit the data.
pub(super) fn encode_stripe(codes: &ChosenCodes, shape: StripeShape, pieces: &[Bytes]) -> Result<Vec<EncodedShard>> {
    hash_and_check(codes, shape, &encode_shards(codes, shape, pieces)?)
}

/// Takes all k+m shards, and returns those with bytes. Each is checked after it is hashed: an earlier change fails the
/// check, and a later one the hash.
pub(super) fn hash_and_check(codes: &ChosenCodes, shape: StripeShape, shards: &[Bytes]) -> Result<Vec<EncodedShard>> {
    let shard_bytes = shape.shard_bytes as usize;
    // `ErasureCode` promises independent blocks, but no linearity.
    let is_folded = codes.is_built_in(shape.profile)? && shard_bytes > FOLD_BYTES;
    let mut folds = vec![Bytes::new(); shards.len()];
    let mut stored = Vec::with_capacity(shards.len());
    for (index, data) in shards.iter().enumerate().filter(|(_, data)| !data.is_empty()) {
        stored.push(EncodedShard::new(index, data.clone()));
        // The shard is still in the CPU's cache.
        if is_folded {
            folds[index] = fold_shard(data, shard_bytes).into();
        }
    }

    let fits = match is_folded {
        true => parity_fits(shape.profile, &folds, FOLD_BYTES)?,
        false => sampled_blocks_fit(shape, shards, stored[0].hash)?,
    };
    if !fits {
        let message = format!(
            "the parity that this client has computed for a {} stripe does not fit the data, so the stripe is not stored: \
             check the memory of this machine, and the program's erasure code if it has its own",
            shape.profile
        );
        return Err(Error::new(ErrorKind::Corrupt, message));
    }
    Ok(stored)
}

/// Checks the last block, which shows an encoder that stops early, and one that `seed` chooses.
fn sampled_blocks_fit(shape: StripeShape, shards: &[Bytes], seed: ShardHash) -> Result<bool> {
    let shard_bytes = shape.shard_bytes as usize;
    let last = (shard_bytes - 1) / BLOCK_BYTES;
    let other = usize::from(seed.to_bytes()[0]).checked_rem(last);
    for start in [Some(last), other].into_iter().flatten().map(|number| number * BLOCK_BYTES) {
        let end = shard_bytes.min(start + BLOCK_BYTES);
        let blocks: Vec<Bytes> =
            shards.iter().map(|shard| shard.slice(start.min(shard.len())..end.min(shard.len()))).collect();
        if !parity_fits(shape.profile, &blocks, end - start)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns all k+m shards. Data shards beyond the content are empty.
pub(super) fn encode_shards(codes: &ChosenCodes, shape: StripeShape, pieces: &[Bytes]) -> Result<Vec<Bytes>> {
    let data: Vec<Bytes> =
        (0..usize::from(shape.profile.data)).map(|index| gather(pieces, shape.data_range(index))).collect();
    let mut parity: Vec<_> =
        (0..shape.profile.parity).map(|_| buffer_pool::take_zeroed(shape.shard_bytes as usize)).collect();
    let inputs: Vec<&[u8]> = data.iter().map(Bytes::as_ref).collect();
    let mut outputs: Vec<&mut [u8]> = parity.iter_mut().map(Vec::as_mut_slice).collect();
    codes.get(shape.profile)?.encode(&inputs, &mut outputs)?;
    Ok(data.into_iter().chain(parity.into_iter().map(buffer_pool::share)).collect())
}

/// Returns the bytes of `range` in the concatenation of `pieces`: a slice if one piece has them all.
fn gather(pieces: &[Bytes], range: Range<u32>) -> Bytes {
    let range = range.start as usize..range.end as usize;
    let mut found = Vec::new();
    let mut start = 0;
    for piece in pieces {
        let from = range.start.max(start);
        let to = range.end.min(start + piece.len());
        if from < to {
            found.push(piece.slice(from - start..to - start));
        }
        start += piece.len();
    }
    if found.len() == 1 {
        return found.swap_remove(0);
    }
    let mut joined = buffer_pool::take(range.len());
    found.iter().for_each(|piece| joined.extend_from_slice(piece));
    buffer_pool::share(joined)
}
