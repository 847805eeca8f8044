//! Reads the shards of stripes from their storage nodes, and classifies each failure as a [`ShardFault`].
//!
//! A full read also recomputes the parity. If a stripe has more bad shards than parity, [`condition_by_blocks`] decides
//! whether data is lost: that needs too many bad shards at the same block. Nothing is reported to the leader.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, ShardId, StripeId};
use crate::layout::Stripe;
use crate::progress::Progress;
use crate::stripe::{ShardSet, find_wrong_parity};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Semaphore;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::StripeCondition;
use torchfs_protocol::settings::BLOCK_BYTES;

/// Stripes that are read at the same time, and the most content that they have together.
const STRIPES_IN_FLIGHT: usize = 16;
const CONTENT_BYTES_MAX: u32 = 48 << 20;

/// What to do about [`ShardFault::WrongParity`].
pub(super) const WRONG_PARITY_REMEDY: &str = "it was written with wrong parity: run `torchfs scrub --now` while all its storage nodes are up, and check the machine that wrote it";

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
    /// It is parity that does not fit the data. Its writer has computed it wrongly, so only a new write corrects it.
    WrongParity,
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
            ShardFault::WrongParity => "with wrong parity",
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
    /// Parity is also compared with the data.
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
) -> Result<Vec<FaultyShard>> {
    let memory = &Semaphore::new(CONTENT_BYTES_MAX as usize);
    let mut reads = Vec::new();
    for stripe in stripes {
        let placed = stripe.shape.stored_shards().filter(|&index| stripe.nodes[index].is_some());
        let bytes = match part {
            ExaminedPart::Whole => placed.map(|index| stripe.shape.shard_len(index) as u32).sum(),
            ExaminedPart::LastBlock => 0,
        };
        progress.bytes_total.fetch_add(bytes.into(), Relaxed);
        let read = async move {
            let _memory = memory.acquire_many(stripe.shape.data_bytes.min(bytes).min(CONTENT_BYTES_MAX)).await;
            let faulty = read_stripe(client, stripe, part).await;
            progress.bytes.fetch_add(bytes.into(), Relaxed);
            faulty
        };
        reads.push(read.boxed());
    }
    stream::iter(reads).buffer_unordered(STRIPES_IN_FLIGHT).try_concat().boxed().await
}

async fn read_stripe(client: &Client, stripe: &Stripe, part: ExaminedPart) -> Result<Vec<FaultyShard>> {
    let placed: Vec<(usize, NodeId)> =
        stripe.shape.stored_shards().filter_map(|index| Some((index, stripe.nodes[index]?))).collect();
    let mut reads = Vec::new();
    for &(index, _) in &placed {
        reads.push(async move {
            match part {
                ExaminedPart::Whole => client.stripes().read_stored_shard(stripe, index as u8).await,
                ExaminedPart::LastBlock => {
                    client.stripes().check_shard(stripe, index as u8, u32::MAX).await.map(|()| Bytes::new())
                }
            }
        });
    }
    let mut faulty = Vec::new();
    let mut intact = BTreeMap::new();
    for (&(index, node), read) in placed.iter().zip(join_all(reads).await) {
        match read {
            Ok(bytes) => drop(intact.insert(index, bytes)),
            Err(error) => faulty.push(FaultyShard { shard: stripe.shard(index), node, fault: ShardFault::of(&error) }),
        }
    }
    if part == ExaminedPart::Whole {
        let wrong = compare_parity(client, stripe, intact).await?;
        // Repair cannot restore such a shard, whatever else has happened to it.
        faulty.retain(|found| !wrong.contains(found.shard.index.into()));
        for (index, node) in placed.into_iter().filter(|(index, _)| wrong.contains(*index)) {
            faulty.push(FaultyShard { shard: stripe.shard(index), node, fault: ShardFault::WrongParity });
        }
    }
    Ok(faulty)
}

/// The parity that does not fit the data. `intact` has the shards that their nodes have returned.
async fn compare_parity(client: &Client, stripe: &Stripe, mut intact: BTreeMap<usize, Bytes>) -> Result<ShardSet> {
    // With more faults, nothing can be compared, and the stripe is reported for those.
    if stripe.shape.stored_shards().count() - intact.len() > stripe.shape.profile.parity.into() {
        return Ok(ShardSet::default());
    }
    let mut readable = stripe.clone();
    let hash = |index| stripe.hash(index).or_else(|| intact.get(&index).map(|shard| ShardHash::of(shard)));
    readable.hashes = (0..stripe.nodes.len()).map(hash).collect();
    readable.nodes =
        (0..stripe.nodes.len()).map(|index| stripe.nodes[index].filter(|_| intact.contains_key(&index))).collect();

    let parity: ShardSet = intact.split_off(&usize::from(stripe.shape.profile.data)).into_keys().collect();
    let content: Vec<Bytes> = intact.into_values().collect();
    if content.iter().map(Bytes::len).sum::<usize>() == stripe.shape.data_bytes as usize {
        return find_wrong_parity(&readable, content).await;
    }
    drop(content);
    match client.stripes().for_foreign_records().audit_parity(&Arc::new(readable)).await {
        Ok(wrong) => Ok(wrong.unwrap_or_default()),
        // The parity does not restore the missing data, and without that data, no single shard can be blamed.
        Err(error) if error.kind() == ErrorKind::Corrupt => Ok(parity),
        // A further shard has just failed or moved. The stripe is reported for its missing data anyway.
        Err(_) => Ok(ShardSet::default()),
    }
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
