//! Checks that the parity of a stripe fits its data while all shards are there: in its writer, and in the scrub. A degraded
//! read cannot afford that.

use super::StripeIo;
use super::decoding::WantedRanges;
use super::fetch::check_range;
use super::parity_audit::parity_hashes;
use crate::erasure::code;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::ShardId;
use crate::integrity::ShardHash;
use crate::layout::{Codec, Profile, Stripe, StripeShape};
use crate::shard::FOLD_BYTES;
use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use std::sync::Arc;

/// A parity shard, and the hash that it should have if that is known.
type WrongParity = (ShardId, Option<ShardHash>);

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
fn blames_data(shape: StripeShape, folds: &[Bytes]) -> Result<bool> {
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

impl StripeIo {
    /// Returns the parity shards of a stored stripe that do not fit its data, with the hashes that they should have. Each node
    /// reads its whole shard, and sends the fold. Only a mismatch costs a read of the data. If nothing shows which shard
    /// is wrong, the result is the first parity shard without a hash.
    ///
    /// # Errors
    /// If a shard cannot be read now, or its node is of a release without folds.
    #[doc(hidden)]
    pub fn check_parity<'a>(&'a self, stripe: &'a Stripe) -> BoxFuture<'a, Result<Vec<WrongParity>>> {
        Box::pin(async move {
            check_range(stripe, &(0..0))?;
            let folds = self.read_folds(stripe).await?;
            if parity_fits(stripe.shape.profile, &folds, FOLD_BYTES)? {
                return Ok(Vec::new());
            }

            // No hash covers a fold, so only the data can blame a shard.
            let Some(mut wrong) = self.right_parity(stripe).await? else {
                return Ok(vec![(stripe.shard(stripe.shape.profile.data.into()), None)]);
            };
            wrong.retain(|(shard, hash)| stripe.hash(shard.index.into()) != Some(*hash));
            if wrong.is_empty() {
                return Err(Error::new(ErrorKind::Corrupt, "a shard is altered"));
            }
            Ok(wrong.into_iter().map(|(shard, hash)| (shard, Some(hash))).collect())
        })
    }

    /// Reads and verifies the data of a stripe, and returns the hash that each parity shard should have. `None` if the data
    /// has no hashes, or if all parity agrees on other data: a shard may have been wrong before it was hashed.
    ///
    /// # Errors
    /// As [`StripeIo::read`].
    #[doc(hidden)]
    pub async fn right_parity(&self, stripe: &Stripe) -> Result<Option<Vec<(ShardId, ShardHash)>>> {
        let shape = stripe.shape;
        check_range(stripe, &(0..0))?;
        if shape.stored_shards().any(|index| index < shape.profile.data.into() && stripe.hash(index).is_none()) {
            return Ok(None);
        }
        let wanted = WantedRanges { ranges: shape.covering(0..shape.data_bytes), file_hash: None };
        let content = self.read_verified(&Arc::new(stripe.clone()), &wanted).await?;
        let right = parity_hashes(stripe, content).await?;

        let is_all_wrong = right.iter().all(|(shard, hash)| stripe.hash(shard.index.into()) != Some(*hash));
        if right.len() >= 2 && is_all_wrong && blames_data(shape, &self.read_folds(stripe).await?)? {
            return Ok(None);
        }
        Ok(Some(right))
    }

    async fn read_folds(&self, stripe: &Stripe) -> Result<Vec<Bytes>> {
        try_join_all((0..stripe.nodes.len()).map(|index| self.read_fold(stripe, index))).await
    }

    async fn read_fold(&self, stripe: &Stripe, index: usize) -> Result<Bytes> {
        if stripe.shape.shard_len(index) == 0 {
            return Ok(Bytes::new());
        }
        let Some(node) = stripe.nodes[index] else {
            return Err(Error::new(ErrorKind::NotFound, format!("shard {index} is on no node")));
        };
        let store = self.shared.stores.store(node).await?;
        let fold = store.get_fold(stripe.shard(index), stripe.shape.shard_bytes).await;
        fold.context(|| format!("shard {index} on node {node}"))
    }
}
