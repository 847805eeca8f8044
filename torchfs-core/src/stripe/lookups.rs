//! [`StripeLookups`]: what failed reads ask metadata about their stripes. Reads that fail together share a request.

use crate::error::Result;
use crate::gather::Batcher;
use crate::ids::StripeId;
use crate::layout::Stripe;
use crate::meta::{MetaSession, StripeCondition};
use std::time::Duration;
use tokio::time::timeout;

/// How long a failed read waits for metadata.
const LOOKUP_DEADLINE: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct StripeLookups {
    records: Batcher<StripeId, Option<Stripe>>,
    conditions: Batcher<StripeId, StripeCondition>,
}

impl StripeLookups {
    pub fn new(meta: &MetaSession) -> Self {
        let (of_records, of_conditions) = (meta.clone(), meta.clone());
        let records = Batcher::new(LOOKUP_DEADLINE, move |stripes| {
            let meta = of_records.clone();
            async move { one_by_one(meta.stripe_records(stripes)).await }
        });
        let conditions = Batcher::new(LOOKUP_DEADLINE, move |stripes: Vec<StripeId>| {
            let meta = of_conditions.clone();
            async move { one_by_one(meta.stripe_conditions(&stripes)).await }
        });
        StripeLookups { records, conditions }
    }

    /// `None` if no file uses the stripe.
    pub async fn record(&self, stripe: StripeId) -> Result<Option<Stripe>> {
        self.records.ask(stripe).await
    }

    /// `None` if metadata does not answer.
    pub async fn condition(&self, stripe: StripeId) -> Option<StripeCondition> {
        self.conditions.ask(stripe).await.ok()
    }
}

/// The answers of a request. If it has none, all its callers fail.
async fn one_by_one<T>(request: impl Future<Output = Result<Vec<T>>>) -> Vec<Result<T>> {
    let answers = timeout(LOOKUP_DEADLINE, request).await.ok().and_then(Result::ok);
    answers.into_iter().flatten().map(Ok).collect()
}
