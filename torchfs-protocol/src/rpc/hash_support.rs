//! Removes the hashes of shards from messages to peers of earlier releases, which cannot decode them.

use crate::layout::Stripe;
use crate::meta::{MetaQuery, MetaRequest, QueryReply};

/// Whether the answer to a query contains stripes.
pub(super) fn asks_for_stripes(query: &MetaQuery) -> bool {
    let of_holder = query.holder().map(|(_, query)| query);
    matches!(of_holder.as_ref().unwrap_or(query), MetaQuery::Open(_) | MetaQuery::List { extents: true, .. })
}

pub(super) fn remove_from_request(request: &mut MetaRequest) {
    let changes = request.ops_mut().iter_mut().filter_map(|op| op.content_mut());
    changes.for_each(|change| remove(&mut change.stripes));
}

pub(super) fn remove_from_answer(mut answer: QueryReply) -> QueryReply {
    match &mut answer {
        QueryReply::Opened(_, content) => remove(&mut content.stripes),
        QueryReply::Listing(listing) => remove(&mut listing.stripes),
        _ => {}
    }
    answer
}

fn remove(stripes: &mut [Stripe]) {
    stripes.iter_mut().for_each(|stripe| stripe.hashes.clear());
}
