//! [`StripeLookups`]: what failed reads ask metadata about their stripes. Reads that fail together share a request.

use super::forwarded::ForwardedStripes;
use crate::error::{Error, ErrorKind, Result};
use crate::gather::Batcher;
use crate::ids::StripeId;
use crate::layout::Stripe;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::{MetaSession, StripeCondition};

/// How long a failed read waits for metadata.
const LOOKUP_DEADLINE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct StripeLookups {
    records: Batcher<StripeId, Option<Stripe>>,
    conditions: Batcher<(StripeId, Option<ShardHash>), StripeCondition>,
    /// What the lookups of conditions have found.
    pub forwarded: Arc<ForwardedStripes>,
}

impl StripeLookups {
    pub fn new(meta: &MetaSession) -> Self {
        let (of_records, of_conditions) = (meta.clone(), meta.clone());
        let records = Batcher::new(LOOKUP_DEADLINE, move |stripes| {
            let meta = of_records.clone();
            async move { one_by_one(meta.stripe_records(stripes)).await }
        });
        let forwarded = Arc::<ForwardedStripes>::default();
        let found = forwarded.clone();
        let conditions = Batcher::new(LOOKUP_DEADLINE, move |stripes| {
            one_by_one(conditions(of_conditions.clone(), found.clone(), stripes))
        });
        StripeLookups { records, conditions, forwarded }
    }

    /// `None` if no file uses the stripe.
    pub async fn record(&self, stripe: StripeId) -> Result<Option<Stripe>> {
        self.records.ask(stripe).await
    }

    /// `None` if metadata does not answer.
    pub async fn condition(&self, stripe: &Stripe) -> Option<StripeCondition> {
        self.conditions.ask((stripe.id, stripe.hash(0))).await.ok()
    }
}

/// Asks for the stripes that are not known to have moved, and remembers those that have.
async fn conditions(
    meta: MetaSession,
    forwarded: Arc<ForwardedStripes>,
    stripes: Vec<(StripeId, Option<ShardHash>)>,
) -> Result<Vec<StripeCondition>> {
    let mut unknown: Vec<_> = stripes.iter().copied().filter(|(id, _)| !forwarded.contains(*id)).collect();
    unknown.sort_by_key(|(id, _)| *id);
    unknown.dedup_by_key(|(id, _)| *id);

    let mut found = BTreeMap::new();
    while !unknown.is_empty() {
        let fates = meta.stripe_fates(unknown.clone()).await?;
        if !(1..=unknown.len()).contains(&fates.len()) {
            return Err(Error::new(ErrorKind::Protocol, "metadata has responded for other stripes"));
        }
        for ((id, _), fate) in unknown.drain(..fates.len()).zip(fates) {
            found.insert(id, fate.condition);
            forwarded.insert(id, fate);
        }
    }
    Ok(stripes.iter().map(|(id, _)| found.get(id).copied().unwrap_or(StripeCondition::Deleted)).collect())
}

/// The answers of a request. If it has none, all its callers fail.
async fn one_by_one<T>(request: impl Future<Output = Result<Vec<T>>>) -> Vec<Result<T>> {
    let answers = timeout(LOOKUP_DEADLINE, request).await.ok().and_then(Result::ok);
    answers.into_iter().flatten().map(Ok).collect()
}
