//! An *audit* finds the parity shards of a stripe that do not fit its data.
//!
//! It reads or decodes all data shards, verifies them by their hashes, and computes the hashes that the parity should have.
//! The result is remembered for as long as the hashes are the same. Concurrent reads share one audit.

use super::decoding::{DecodeRules, ShardSet, WantedRanges, wrong_parity_error};
use super::encode::encode_shards;
use super::{StripeIo, offload, run_as_task};
use crate::erasure::ChosenCodes;
use crate::error::{ErrorKind, Result};
use crate::ids::{ShardId, StripeId};
use crate::layout::Stripe;
use crate::recent_map::RecentMap;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, WeakShared};
use parking_lot::Mutex;
use rustc_hash::FxHasher;
use std::collections::HashMap;
use std::hash::Hasher;
use std::sync::Arc;
use tokio::sync::Semaphore;
use torchfs_protocol::integrity::ShardHash;

/// Audits whose results are remembered, at least: 1 TiB of stripes with the default erasure code.
const REMEMBERED: usize = 65_536;

/// Content of the stripes that are audited at a time. A larger stripe is audited alone.
const AUDITED_BYTES_MAX: u32 = 32 << 20;

/// Most choices of parity that one audit tries. That is all of them for up to four parity shards.
const ATTEMPTS_MAX: usize = 16;

type RunningAudit = WeakShared<BoxFuture<'static, Result<Option<ShardSet>>>>;

/// A stripe with a digest of its hashes. Those of wrong parity change when it is repaired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct AuditKey(StripeId, u64);

impl AuditKey {
    fn of(stripe: &Stripe) -> Self {
        let parity = stripe.hashes.iter().skip(stripe.shape.profile.data.into());
        let mut hasher = FxHasher::default();
        parity.flatten().for_each(|hash| hasher.write(&hash.to_bytes()));
        AuditKey(stripe.id, hasher.finish())
    }
}

/// The audits of one client.
#[derive(Debug)]
pub(super) struct ParityAudits {
    wrong_parity: Mutex<RecentMap<AuditKey, ShardSet, REMEMBERED>>,
    running: Mutex<HashMap<AuditKey, RunningAudit>>,
    memory: Semaphore,
}

impl Default for ParityAudits {
    fn default() -> Self {
        let memory = Semaphore::new(AUDITED_BYTES_MAX as usize);
        ParityAudits { wrong_parity: Mutex::default(), running: Mutex::default(), memory }
    }
}

impl ParityAudits {
    /// The wrong parity of a stripe, if it was audited.
    pub(super) fn result(&self, stripe: &Stripe) -> Option<ShardSet> {
        let key = AuditKey::of(stripe);
        self.wrong_parity.lock().get(key).copied()
    }
}

impl StripeIo {
    /// Returns the parity shards that do not fit the data. `None` if damage has cost the stripe a block, so that no hash
    /// can be computed. Fails with `Corrupt` if the parity that can be read does not restore the data.
    pub(crate) fn audit_parity(&self, stripe: &Arc<Stripe>) -> BoxFuture<'static, Result<Option<ShardSet>>> {
        // The record of another client may be invented, so its result holds for no other read.
        if self.shared.reporter.is_none() {
            return self.clone().run_audit(stripe.clone()).boxed();
        }
        let mut running = self.shared.audits.running.lock();
        if let Some(wrong) = self.shared.audits.result(stripe) {
            return std::future::ready(Ok(Some(wrong))).boxed();
        }
        running.retain(|_, audit| audit.upgrade().is_some_and(|audit| audit.peek().is_none()));
        let key = AuditKey::of(stripe);
        if let Some(audit) = running.get(&key).and_then(WeakShared::upgrade) {
            return audit.boxed();
        }

        let io = self.clone();
        let record = stripe.clone();
        let task = run_as_task(async move {
            let Some(wrong) = io.clone().run_audit(record.clone()).await? else { return Ok(None) };
            if !wrong.is_empty() {
                tracing::warn!(stripe = %record.id, "wrong parity; `torchfs fsck --read-data` names its files");
            }
            io.shared.audits.wrong_parity.lock().insert(key, wrong);
            Ok(Some(wrong))
        });
        let audit = task.map(Result::flatten).boxed().shared();
        running.extend(audit.downgrade().map(|audit| (key, audit)));
        audit.boxed()
    }

    async fn run_audit(self, stripe: Arc<Stripe>) -> Result<Option<ShardSet>> {
        let shape = stripe.shape;
        let _memory = self.shared.audits.memory.acquire_many(shape.data_bytes.min(AUDITED_BYTES_MAX)).await;
        let wanted = WantedRanges { ranges: shape.covering(0..shape.data_bytes), file_hash: None };
        let rules = wanted.rules(&stripe, None);
        for wrong_parity in suspects(&stripe) {
            match self.read_checked(&stripe, &wanted, DecodeRules { wrong_parity, ..rules }).await {
                Ok(content) => return find_wrong_parity(&stripe, content).await.map(Some),
                Err(failed) if failed.error.kind() == ErrorKind::Stale => return Err(failed.error),
                Err(failed) if failed.is_unverified || !wrong_parity.is_empty() => {}
                Err(failed) if failed.is_damaged => return Ok(None),
                Err(failed) => return Err(failed.error),
            }
        }
        Err(wrong_parity_error(&stripe))
    }
}

/// The sets of parity to do without: none, some, and all. Only hashes can tell which of the others is right.
fn suspects(stripe: &Stripe) -> Vec<ShardSet> {
    let data = usize::from(stripe.shape.profile.data);
    let count = usize::from(stripe.shape.profile.parity);
    let all = (1_u64 << count) - 1;
    let singles = (0..count).map(|number| 1 << number).filter(|&bits| bits != all);
    let several = (1..all).filter(|bits| !bits.is_power_of_two());
    let set = |bits: u64| (0..count).filter(|number| bits & 1 << number != 0).map(|number| data + number).collect();
    let has_hashes = stripe.shape.stored_shards().all(|index| index >= data || stripe.hash(index).is_some());
    let some = singles.chain(several).take(if has_hashes { ATTEMPTS_MAX - 2 } else { 0 });
    std::iter::once(0).chain(some).chain([all]).map(set).collect()
}

/// The parity shards whose hashes are not those that the verified `content` of their stripe gives.
pub(crate) async fn find_wrong_parity(stripe: &Stripe, content: Vec<Bytes>) -> Result<ShardSet> {
    let right = parity_hashes(stripe, content).await?.into_iter().map(|(shard, hash)| (usize::from(shard.index), hash));
    Ok(right
        .filter(|(index, hash)| stripe.hash(*index).is_some_and(|known| known != *hash))
        .map(|(index, _)| index)
        .collect())
}

/// The hash that the `content` of a stripe gives for each of its parity shards.
pub(super) async fn parity_hashes(stripe: &Stripe, content: Vec<Bytes>) -> Result<Vec<(ShardId, ShardHash)>> {
    let stripe = stripe.clone();
    offload(stripe.shape.data_bytes as usize, move || {
        let shards = encode_shards(&ChosenCodes::default(), stripe.shape, &content)?;
        let parity = shards.into_iter().enumerate().skip(stripe.shape.profile.data.into());
        Ok(parity.map(|(index, bytes)| (stripe.shard(index), ShardHash::of(&bytes))).collect())
    })
    .await?
}
