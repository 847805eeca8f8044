//! Scrub: reads every shard that files need from this node once in four weeks, at low priority, and verifies it against
//! the hash in metadata. Damage is found while the other shards can still restore it.
//!
//! Each shard has a fixed point in the period, derived from its id. Each hour the node reads the shards whose point has
//! passed since the last pass. A restart delays them but skips none.
//!
//! - Shards from below format level 4 have no hash in metadata. The node reports it when it reads them. A small
//!   node does so in the next pass, whenever their turn is.
//! - An administrator can start a full pass, which reads all shards at once ([`torchfs_protocol::shard::ScrubControl`]).
//! - For each shard, the node also reads one block of another shard of the same stripe. So the cluster notices a node
//!   that has lost or discarded its data, even if that node reports nothing.
//! - The node with the first shard of a stripe also checks that all parity fits the data, from the folds of the shards.
//!   It reports wrong parity, and the node that repairs it confirms that.

use crate::background::{BackgroundWork, HOURLY_SHARDS};
use crate::engine::usable_hash;
use crate::inventory;
use futures::TryStreamExt;
use std::future::ready;
use std::ops::Range;
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep_until};
use torchfs_core::layout::Stripe;
use torchfs_core::placement::stable_hash;
use torchfs_core::{ErrorKind, NodeId, Result, ShardId, StripeId};
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::NodeShard;
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use torchfs_protocol::metrics::STORE_DAMAGED_SHARDS;
use torchfs_protocol::settings::LIST_ENTRIES_MAX;
use tracing::{debug, info, warn};

/// Time in which every shard is read once.
const PERIOD_SECONDS: u64 = 28 * 24 * 3600;

/// Time between two passes.
const PASS_INTERVAL: Duration = Duration::from_secs(3600);

/// Time until the first pass, in which a new cluster raises its format level.
const FIRST_PAUSE: Duration = Duration::from_secs(30);

/// The first and the longest pause after a failure.
const RETRY_PAUSES: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(600);

/// Stripes whose records are requested at a time.
const STRIPES_AT_ONCE: usize = 512;

/// The turn of every shard is in this window.
pub(crate) const ALWAYS: Range<u64> = 0..u64::MAX;

/// The result of a pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ScrubResult {
    /// Shards of this node that were read.
    pub(crate) read: u64,
    /// Shards that are damaged, missing or wrong parity, on this node and on others.
    pub(crate) bad: u64,
    /// Shards whose hash was not known.
    pub(crate) hashed: u64,
    /// Stripes whose parity could not be checked.
    pub(crate) unchecked: u64,
}

impl ScrubResult {
    fn warn_of_unchecked(&self) {
        if self.unchecked > 0 {
            warn!(
                stripes = self.unchecked,
                "parity was not checked, because shards are missing, or their nodes are down; \
                 the next scrub or `torchfs fsck --read-data` checks it"
            );
        }
    }
}

/// Reads and verifies shards.
impl BackgroundWork {
    /// Runs a pass each hour, and full passes on request, until dropped.
    pub(crate) async fn keep_scrubbing(self) {
        let mut next = Instant::now() + FIRST_PAUSE;
        loop {
            tokio::select! {
                () = self.control.started() => self.full_pass().await,
                () = sleep_until(next) => {
                    self.hourly_pass(unix_seconds()).await;
                    next = Instant::now() + PASS_INTERVAL;
                }
            }
        }
    }

    /// Verifies the shards whose turn has come since the last pass. `now` is Unix time in seconds.
    pub(crate) async fn hourly_pass(&self, now: u64) -> ScrubResult {
        let store = self.store.clone();
        let last = blocking(move || store.last_scrub()).await.unwrap_or_default().unwrap_or(now).min(now);
        let store = self.store.clone();
        let is_small = blocking(move || store.load()).await.is_ok_and(|load| load.shards <= HOURLY_SHARDS as u64);
        let result = match is_small && self.meta.unhashed_stripes().await != Ok(Some(0)) {
            true => self.pass(last..now, |_| {}).await,
            false => self.pass_over_disk(last..now).await,
        };
        if result.bad > 0 || result.hashed > 0 {
            info!(read = result.read, bad = result.bad, hashed = result.hashed, "verified shards");
        }
        result.warn_of_unchecked();
        let store = self.store.clone();
        if let Err(error) = blocking(move || store.save_scrub(now)).await {
            warn!(%error, "cannot save when the shards were verified");
        }
        result
    }

    /// Verifies all shards of the node.
    pub(crate) async fn full_pass(&self) {
        let total = repeat_until_done(|| self.count_shards()).await;
        self.control.update(|status| status.total_shards = total);
        let show = |result: &ScrubResult| {
            self.control.update(|status| (status.read_shards, status.bad_shards) = (result.read, result.bad));
        };
        let result = self.pass(ALWAYS, show).await;
        info!(read = result.read, bad = result.bad, "verified all shards");
        result.warn_of_unchecked();
        self.control.update(|status| status.is_running = false);
    }

    async fn count_shards(&self) -> Result<u64> {
        let pages = inventory::pages(&self.meta, *self.number.borrow());
        // Shards that are known to be bad are not read.
        pages
            .try_fold(0, |total, page| ready(Ok(total + page.iter().filter(|found| !found.is_bad).count() as u64)))
            .await
    }

    /// Verifies the shards whose turn was in `window` (Unix time in seconds), and reads those without a hash. Calls
    /// `show` after each shard. Steps that fail are repeated, so a pass that ends is complete.
    pub(crate) async fn pass(&self, window: Range<u64>, show: impl Fn(&ScrubResult)) -> ScrubResult {
        let node = || *self.number.borrow();
        let (mut result, mut after) = (ScrubResult::default(), None);
        loop {
            let page = repeat_until_done(|| self.meta.node_shards(node(), after)).await;
            let Some(last) = page.last() else { return result };
            after = Some(last.shard.stripe);
            for shards in page.chunks(STRIPES_AT_ONCE) {
                result = repeat_until_done(|| self.verify_some(node(), shards, &window, result, &show)).await;
            }
        }
    }

    /// As [`BackgroundWork::pass`], but asks metadata only about the shards that are due. The inventory finds missing ones.
    async fn pass_over_disk(&self, window: Range<u64>) -> ScrubResult {
        let (mut result, mut after) = (ScrubResult::default(), None);
        loop {
            let page = repeat_until_done(|| self.store.list(after, LIST_ENTRIES_MAX as u32)).await;
            let Some(last) = page.last() else { return result };
            after = Some(last.shard);
            let due = page.iter().map(|stat| stat.shard).filter(|shard| is_due(*shard, &window));
            let (due, node) =
                (due.map(|shard| NodeShard { shard, is_bad: false }).collect::<Vec<_>>(), *self.number.borrow());
            for shards in due.chunks(STRIPES_AT_ONCE) {
                result = repeat_until_done(|| self.verify_some(node, shards, &window, result, &|_| {})).await;
            }
        }
    }

    /// Returns `totals` with the results of these shards added.
    async fn verify_some(
        &self,
        node: NodeId,
        shards: &[NodeShard],
        window: &Range<u64>,
        mut totals: ScrubResult,
        show: &impl Fn(&ScrubResult),
    ) -> Result<ScrubResult> {
        let result = &mut totals;
        let ids: Vec<StripeId> = shards.iter().map(|found| found.shard.stripe).collect();
        let records = self.meta.stripe_records(ids).await?;
        let mut hashes = Vec::new();
        for (found, stripe) in shards.iter().zip(records) {
            // A shard that is known to be bad is restored, not verified. Another one may have moved since it was listed.
            let is_here = |stripe: &Stripe| stripe.nodes.get(usize::from(found.shard.index)) == Some(&Some(node));
            let Some(stripe) = stripe.filter(|stripe| !found.is_bad && is_here(stripe)) else { continue };
            let (shard, known) = (found.shard, stripe.hash(found.shard.index.into()));
            if known.is_some() && !is_due(shard, window) {
                continue;
            }
            self.rate.admit(stripe.shape.shard_len(shard.index.into())).await;
            let hash = usable_hash(&*self.store, shard).await?;
            result.read += 1;
            match (hash, known) {
                (None, _) => self.report(&stripe, shard, result).await?,
                (Some(hash), Some(known)) if hash != known => self.report(&stripe, shard, result).await?,
                (Some(_), Some(_)) => {}
                (Some(hash), None) => hashes.push((shard, hash)),
            }
            self.check_neighbour(&stripe, shard, result).await?;
            if shard.index == 0 && is_due(shard, window) {
                self.check_parity(node, &stripe, result).await?;
            }
            show(result);
        }
        self.report_hashes(node, hashes, result).await?;
        Ok(totals)
    }

    async fn report_hashes(
        &self,
        node: NodeId,
        hashes: Vec<(ShardId, ShardHash)>,
        result: &mut ScrubResult,
    ) -> Result<()> {
        if hashes.is_empty() {
            return Ok(());
        }
        result.hashed += hashes.len() as u64;
        self.meta.report_hashes(node, hashes).await
    }

    /// Reports a bad shard, unless it has moved since the record of its stripe was read.
    async fn report(&self, stripe: &Stripe, shard: ShardId, result: &mut ScrubResult) -> Result<()> {
        let record = self.meta.stripe_records(vec![stripe.id]).await?.pop().flatten();
        let index = usize::from(shard.index);
        if record.is_none_or(|record| record.nodes[index] != stripe.nodes[index]) {
            return Ok(());
        }
        warn!(%shard, "a shard is damaged, altered or missing");
        result.bad += 1;
        self.meta.report_shards(vec![shard]).await
    }

    /// Reports wrong parity with the hashes that it should have.
    async fn check_parity(&self, node: NodeId, stripe: &Stripe, result: &mut ScrubResult) -> Result<()> {
        // The other nodes read their shards at once, so the rate of this node pays for all.
        self.rate.admit(stripe.shape.stored_bytes() as usize).await;
        let wrong = self.stripes.check_parity(stripe).await.unwrap_or_else(|error| {
            debug!(stripe = %stripe.id, %error, "cannot check the parity");
            result.unchecked += 1;
            Vec::new()
        });
        for (shard, hash) in wrong {
            warn!(%shard, "written with wrong parity; check the machine that wrote it");
            STORE_DAMAGED_SHARDS.increment(1);
            result.bad += 1;
            match self.meta.maintain(MaintenanceOp::ClaimParity { node, shard, hash }).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    warn!(%shard, "below format level 14, wrong parity is not repaired");
                }
                reported => reported?,
            }
        }
        Ok(())
    }

    /// Reads one block of the next shard of the stripe from its node.
    async fn check_neighbour(&self, stripe: &Stripe, own: ShardId, result: &mut ScrubResult) -> Result<()> {
        let count = stripe.nodes.len();
        let mut others = (1..count).map(|step| (usize::from(own.index) + step) % count);
        let Some(index) = others.find(|&index| stripe.nodes[index].is_some()) else { return Ok(()) };
        let at = turn(own) % stripe.shape.shard_len(index).max(1) as u64;
        let is_bad = |error: &torchfs_core::Error| matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Corrupt);
        match self.stripes.check_shard(stripe, index as u8, at as u32).await {
            Err(error) if is_bad(&error) => self.report(stripe, stripe.shard(index), result).await,
            _ => Ok(()),
        }
    }
}

/// Repeats a step of a pass until the metadata and the disk work again.
async fn repeat_until_done<T, F: Future<Output = Result<T>>>(step: impl Fn() -> F) -> T {
    let mut pauses = Backoff::new(RETRY_PAUSES.start, RETRY_PAUSES.end);
    loop {
        match step().await {
            Ok(done) => return done,
            Err(error) => warn!(%error, "cannot verify shards; the scrub continues here after a pause"),
        }
        tokio::time::sleep(pauses.next_pause()).await;
    }
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_secs())
}

/// When a shard is read: seconds after the begin of each period.
fn turn(shard: ShardId) -> u64 {
    stable_hash(shard.stripe.0, NodeId(shard.index.into())) % PERIOD_SECONDS
}

/// Whether the turn of a shard is in `window`.
fn is_due(shard: ShardId, window: &Range<u64>) -> bool {
    let begin = window.start % PERIOD_SECONDS;
    let after = (turn(shard) + PERIOD_SECONDS - begin) % PERIOD_SECONDS;
    after < window.end.saturating_sub(window.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shard_is_due_once_in_a_period() {
        let start = 1_800_000_000;
        for number in 0..200 {
            let shard = ShardId { stripe: StripeId(number), index: (number % 6) as u8 };
            let hours = (0..PERIOD_SECONDS / 3600).map(|hour| start + hour * 3600);
            let due = hours.filter(|&begin| is_due(shard, &(begin..begin + 3600))).count();
            assert_eq!(due, 1, "{shard}");
            assert!(is_due(shard, &(start..start + PERIOD_SECONDS)), "after a long pause, all are due");
            assert!(!is_due(shard, &(start..start)));
        }
    }
}
