//! Reads whole shards for storage nodes, which restore and check them, and for cache nodes.

use super::block_read::BlockRead;
use super::decoding::WantedRanges;
use super::fetch::check_range;
use super::report::FailedShard;
use super::{StripeIo, join, run_as_task};
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{ShardRange, Stripe};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::ops::Range;
use std::sync::Arc;

impl StripeIo {
    /// Reads a whole shard, data or parity: from its node, or restored from k others.
    /// Fails with `InvalidInput` if the stripe has no such shard, and `Corrupt` if the restored shard does not match
    /// its hash.
    pub async fn read_shard(&self, stripe: &Arc<Stripe>, index: u8) -> Result<Bytes> {
        self.read_shard_boxed(stripe, index).await
    }

    /// As [`StripeIo::read_shard`], for a node that replaces the shard. Damage of this shard is reported only if it cannot be
    /// restored: reports are sent in the background, and a late one would mark the new copy as bad.
    pub async fn read_replacement(&self, stripe: &Arc<Stripe>, index: u8) -> Result<Bytes> {
        if let (Some(reporter), Some(&node)) = (&self.shared.reporter, stripe.nodes.get(usize::from(index))) {
            let old = FailedShard { shard: stripe.shard(index.into()), node, is_bad: true };
            reporter.mute(old);
            match self.read_shard(stripe, index).await {
                // The second read reports it.
                Err(error) if error.kind() == ErrorKind::DataLoss => reporter.unmute(old),
                result => return result,
            }
        }
        self.read_shard(stripe, index).await
    }

    fn read_shard_boxed<'a>(&'a self, stripe: &'a Arc<Stripe>, index: u8) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let len = shard_len(stripe, index)?;
            let wanted = WantedRanges { ranges: vec![ShardRange { index, range: 0..len }], file_hash: None };
            join(self.read_verified(stripe, &wanted).await?).await
        })
    }

    /// Checks that the node of a shard has it: reads the byte `at`, and verifies it. The node checks its whole block.
    /// Fails with `NotFound` if the node does not have the shard, or none should. The error is `Corrupt` if it has
    /// other bytes, and `Unavailable` if the node does not respond.
    pub async fn check_shard(&self, stripe: &Stripe, index: u8, at: u32) -> Result<()> {
        let at = at.min(shard_len(stripe, index)? - 1);
        self.read_stored_range(stripe, index, at..at + 1).await.map(drop)
    }

    /// Reads a whole shard from its node, and verifies it. It fails as [`StripeIo::check_shard`] does.
    pub(crate) async fn read_stored_shard(&self, stripe: &Stripe, index: u8) -> Result<Bytes> {
        self.read_stored_range(stripe, index, 0..shard_len(stripe, index)?).await
    }

    fn read_stored_range<'a>(
        &'a self,
        stripe: &'a Stripe,
        index: u8,
        range: Range<u32>,
    ) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            let Some(node) = stripe.nodes[usize::from(index)] else {
                let message = format!("shard {} is on no node", stripe.shard(index.into()));
                return Err(Error::new(ErrorKind::NotFound, message));
            };
            let (read, stores) = (BlockRead::new(stripe, index.into(), &range), self.shared.stores.clone());
            let slot = self.shared.reads.slot(node, read.range.len() as u64, Some(&self.shared.reads.position()));
            let check = run_as_task(async move {
                slot.admitted().await;
                slot.send();
                slot.run(read.run(&stores, node)).await
            });
            check.await?
        })
    }
}

/// Length of a shard that has bytes.
fn shard_len(stripe: &Stripe, index: u8) -> Result<u32> {
    check_range(stripe, &(0..0))?;
    match stripe.shape.stored_shards().any(|stored| stored == usize::from(index)) {
        true => Ok(stripe.shape.shard_len(index.into()) as u32),
        false => {
            let message = format!("stripe {} has no shard {index}", stripe.id);
            Err(Error::new(ErrorKind::InvalidInput, message))
        }
    }
}
