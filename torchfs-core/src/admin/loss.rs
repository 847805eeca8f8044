//! Tells lost stripes from damaged ones, for `torchfs status`.
//!
//! Metadata knows which shards are bad, but not which of their blocks. A stripe with more bad shards than parity is
//! still readable if the damage is in different blocks. So the suspect stripes are read, as many as a time limit
//! allows.

use super::faults::confirm_loss;
use crate::{Client, Result, StripeId};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_protocol::meta::StripeCondition;
use torchfs_protocol::rpc::{Endpoint, suspect_stripes};

/// How long stripes are read. The others are judged by those that were.
const READING_TIME: Duration = Duration::from_secs(10);

/// Stripes that are read at the same time.
const STRIPES_AT_ONCE: usize = 8;

/// The result for the stripes that were checked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LossCheck {
    /// The stripes that cannot be restored.
    pub lost: BTreeSet<StripeId>,
    /// The number of stripes that cannot be read until more nodes answer.
    pub unavailable: u64,
    /// The number of stripes that were checked. There may be more.
    pub checked: u64,
}

/// Reads stripes that may be lost. `None` if none could be read in time.
pub(super) async fn check(client: &Client, endpoint: &Endpoint, leader: &str) -> Result<Option<LossCheck>> {
    let suspects = suspect_stripes(leader, endpoint).await?;
    let (mut found, is_repaired) = (LossCheck::default(), suspects.is_empty());
    let checks = stream::iter(suspects)
        .map(|stripe| async move { confirm_loss(client, stripe, &[]).await.map(|found| (stripe, found)) });
    let mut checks = pin!(checks.buffer_unordered(STRIPES_AT_ONCE).take_until(sleep(READING_TIME)));
    while let Some((stripe, condition)) = checks.try_next().await? {
        found.checked += 1;
        found.unavailable += u64::from(condition == StripeCondition::Unavailable);
        found.lost.extend((condition == StripeCondition::Lost).then_some(stripe));
    }
    Ok((found.checked > 0 || is_repaired).then_some(found))
}
