//! Finds bad shards by reading them. Reports nothing.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, ShardId, StripeId};
use crate::layout::Stripe;
use crate::meta::StripeCondition;
use crate::progress::Progress;
use crate::settings::BLOCK_BYTES;
use futures::future::{BoxFuture, join_all};
use futures::{StreamExt, stream};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::Ordering::Relaxed;

/// Shards that are read at the same time, each with up to 4 MiB.
const READS: usize = 16;

/// Why a shard is not good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ShardFault {
    /// Its bytes or its length are wrong.
    Damaged,
    /// Its node does not have it.
    Missing,
    /// Metadata has a report that it is damaged or missing.
    Reported,
    /// The node does not answer.
    Unreachable,
}

impl ShardFault {
    fn of(error: &Error) -> Self {
        match error.kind() {
            // A copy that is too short fails with `InvalidInput`.
            ErrorKind::Corrupt | ErrorKind::InvalidInput => ShardFault::Damaged,
            ErrorKind::NotFound | ErrorKind::DataLoss => ShardFault::Missing,
            _ => ShardFault::Unreachable,
        }
    }
}

impl fmt::Display for ShardFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ShardFault::Damaged => "damaged",
            ShardFault::Missing => "missing",
            ShardFault::Reported => "reported as damaged or missing",
            ShardFault::Unreachable => "unreachable",
        })
    }
}

/// A shard that its node did not return.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultyShard {
    pub shard: ShardId,
    pub node: NodeId,
    pub fault: ShardFault,
}

/// How much of a shard is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExaminedPart {
    Whole,
    /// It shows that the shard exists and is not too short.
    LastBlock,
}

/// Reads all shards of some stripes. Returns the faulty ones.
pub(super) async fn read_shards(
    client: &Client,
    progress: &Progress,
    stripes: &[Stripe],
    part: ExaminedPart,
) -> Vec<FaultyShard> {
    let mut reads = Vec::new();
    for stripe in stripes {
        for index in stripe.shape.stored_shards() {
            let Some(node) = stripe.nodes[index] else { continue };
            let bytes = if part == ExaminedPart::Whole { stripe.shape.shard_len(index) as u64 } else { 0 };
            progress.bytes_total.fetch_add(bytes, Relaxed);
            reads.push(async move {
                let read = match part {
                    ExaminedPart::Whole => client.stripes().verify_shard(stripe, index as u8).await,
                    ExaminedPart::LastBlock => client.stripes().check_shard(stripe, index as u8, u32::MAX).await,
                };
                progress.bytes.fetch_add(bytes, Relaxed);
                Some(FaultyShard { shard: stripe.shard(index), node, fault: ShardFault::of(&read.err()?) })
            });
        }
    }
    stream::iter(reads).buffer_unordered(READS).filter_map(std::future::ready).collect().await
}

/// Finds out whether a stripe with more bad shards than parity is `Lost`, `Unavailable` or only `Degraded`. All checks
/// take their verdict from here. Readers and repair restore each block from the same block of other shards, so content
/// is lost only where too many shards are bad at the same place. Reads the shards up to that place, and reports nothing.
pub(super) async fn condition_by_blocks(client: &Client, stripe: &Stripe) -> StripeCondition {
    let parity = usize::from(stripe.shape.profile.parity);
    let mut condition = StripeCondition::Degraded;
    // A shard that is missing or whose node is silent is not asked for again.
    let mut lasting = BTreeMap::<usize, ShardFault>::new();
    for at in (0..stripe.shape.shard_bytes).step_by(BLOCK_BYTES) {
        let shards = stripe.shape.stored_shards().filter(|index| stripe.shape.shard_len(*index) > at as usize);
        let known = &lasting;
        let checks = shards.map(|index| async move {
            let fault = match known.get(&index) {
                Some(fault) => *fault,
                None => ShardFault::of(&client.stripes().check_shard(stripe, index as u8, at).await.err()?),
            };
            Some((index, fault))
        });
        let faults: Vec<(usize, ShardFault)> = join_all(checks).await.into_iter().flatten().collect();
        if faults.iter().filter(|(_, fault)| *fault != ShardFault::Unreachable).count() > parity {
            return StripeCondition::Lost;
        }
        if faults.len() > parity {
            condition = StripeCondition::Unavailable;
        }
        lasting.extend(faults.into_iter().filter(|(_, fault)| *fault != ShardFault::Damaged));
    }
    condition
}

/// The present records of the stripes that files still use. A client with a scope gets them without hashes, and cannot
/// read without those. They are taken from `listed`: the records that came with files.
pub(super) async fn present_records(client: &Client, ids: Vec<StripeId>, listed: &[Stripe]) -> Result<Vec<Stripe>> {
    let mut records: Vec<Stripe> = client.meta().stripe_records(ids).await?.into_iter().flatten().collect();
    for record in records.iter_mut().filter(|record| record.hashes.is_empty()) {
        if let Some(known) = listed.iter().find(|known| known.id == record.id) {
            record.hashes.clone_from(&known.hashes);
        }
    }
    Ok(records)
}

/// Replaces the verdict `Lost` of metadata, which knows bad shards but not their blocks, by [`condition_by_blocks`].
/// `listed` is as for [`present_records`].
pub(super) fn confirm_loss<'a>(
    client: &'a Client,
    stripe: StripeId,
    listed: &'a [Stripe],
) -> BoxFuture<'a, Result<StripeCondition>> {
    Box::pin(async move {
        Ok(match present_records(client, vec![stripe], listed).await?.pop() {
            Some(record) => condition_by_blocks(client, &record).await,
            None => StripeCondition::Deleted,
        })
    })
}
