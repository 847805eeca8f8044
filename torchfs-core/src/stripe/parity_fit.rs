//! Whether the parity of a stripe fits its data, from folds or blocks of all its shards.

use crate::erasure::code;
use crate::error::Result;
use crate::layout::{Codec, Profile, StripeShape};
use bytes::Bytes;
use torchfs_protocol::shard::FOLD_BYTES;

/// Whether all parity fits the data by the stored codec. `shards` are the k+m folds of a stripe, or the same block of all its
/// shards. Those of data count as padded with zeros to `len`.
pub(super) fn parity_fits(profile: Profile, shards: &[Bytes], len: usize) -> Result<bool> {
    let code = code(profile)?;
    let data = usize::from(profile.data);
    if profile.codec == Codec::Novelpoly {
        // Its decoder takes a millisecond for any length, as much as the save of a small file.
        let inputs: Vec<&[u8]> = shards[..data].iter().map(Bytes::as_ref).collect();
        let mut parity = vec![vec![u8::MAX; len]; profile.parity.into()];
        code.encode(&inputs, &mut parity.iter_mut().map(Vec::as_mut_slice).collect::<Vec<_>>())?;
        return Ok(parity == shards[data..]);
    }

    // It decodes, because a faulty encoder would repeat its result.
    for first in (data..shards.len()).step_by(data) {
        let parity = first..shards.len().min(first + data);
        let lost = Vec::from_iter(0..parity.len());
        let mut sources = vec![None; shards.len()];
        for index in (lost.len()..data).chain(parity) {
            sources[index] = Some(&shards[index][..]);
        }

        for (restored, shard) in code.reconstruct(&sources, len, &lost)?.iter().zip(shards) {
            if restored.strip_prefix(&shard[..]).is_none_or(|padding| padding != vec![0; padding.len()]) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Whether the parity does not fit the data, but would if one data shard had other bytes.
pub(super) fn blames_data(shape: StripeShape, folds: &[Bytes]) -> Result<bool> {
    if parity_fits(shape.profile, folds, FOLD_BYTES)? {
        return Ok(false);
    }
    let data = usize::from(shape.profile.data);
    for suspect in shape.stored_shards().filter(|&index| index < data) {
        let source = |index: usize| (index != suspect && index <= data).then(|| &folds[index][..]);
        let sources: Vec<_> = (0..folds.len()).map(source).collect();
        let mut corrected = folds.to_vec();
        corrected[suspect] = code(shape.profile)?.reconstruct(&sources, FOLD_BYTES, &[suspect])?.remove(0).into();
        if parity_fits(shape.profile, &corrected, FOLD_BYTES)? {
            return Ok(true);
        }
    }
    Ok(false)
}
