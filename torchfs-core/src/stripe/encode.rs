//! [`encode_stripe`]: makes the shards of a stripe from its content.

use crate::buffer_pool;
use crate::checksum::block_checksums;
use crate::erasure::ChosenCodes;
use crate::error::Result;
use crate::integrity::ShardHash;
use crate::layout::StripeShape;
use bytes::Bytes;
use std::ops::Range;

/// A shard ready to be sent.
#[derive(Clone, Debug)]
pub(super) struct EncodedShard {
    pub index: usize,
    pub data: Bytes,
    pub checksums: Vec<u32>,
    pub hash: ShardHash,
}

/// Splits content into shards, and computes parity, checksums and hashes.
pub(super) fn encode_stripe(codes: &ChosenCodes, shape: StripeShape, pieces: &[Bytes]) -> Result<Vec<EncodedShard>> {
    let all = encode_shards(codes, shape, pieces)?.into_iter().enumerate();
    let stored = all.filter(|(_, data)| !data.is_empty());
    let encoded = |(index, data): (usize, Bytes)| {
        let (checksums, hash) = (block_checksums(&data), ShardHash::of(&data));
        EncodedShard { index, data, checksums, hash }
    };
    Ok(stored.map(encoded).collect())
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
