//! The scrub's check that the parity of a stored stripe fits its data. It needs all shards, so a degraded read cannot afford it.

use super::StripeIo;
use super::decoding::WantedRanges;
use super::fetch::check_range;
use super::parity_audit::parity_hashes;
use super::parity_fit::{blames_data, parity_fits};
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::ShardId;
use crate::layout::Stripe;
use bytes::Bytes;
use futures::future::{BoxFuture, try_join_all};
use std::sync::Arc;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::shard::FOLD_BYTES;

/// A parity shard, and the hash that it should have if that is known.
type WrongParity = (ShardId, Option<ShardHash>);

impl StripeIo {
    /// Returns the parity shards of a stored stripe that do not fit its data, with the hashes that they should have. Each node
    /// reads its whole shard, and sends the fold. Only a mismatch costs a read of the data. If nothing shows which shard
    /// is wrong, the result is the first parity shard without a hash. Fails if a shard cannot be read now.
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
