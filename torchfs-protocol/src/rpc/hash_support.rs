//! [`HashSupport`]: whether the metadata cluster stores the hashes of shards. Peers of earlier releases cannot decode
//! them, so they are removed from messages to these peers.

use crate::layout::Stripe;
use crate::meta::{FORMAT_LEVEL_HASHES, MetaQuery, MetaRequest, QueryReply};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// Pause after the answer that the cluster does not store hashes yet. A new cluster does after about a second.
const PAUSE: Duration = Duration::from_secs(1);

/// Pause after no answer. A node of an earlier release closes the connection, which delays other requests.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(10);

/// A client's knowledge about the cluster. The format level never falls, so support is permanent.
#[derive(Debug)]
pub(super) struct HashSupport(Mutex<SupportState>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SupportState {
    Known,
    /// Ask again at this time.
    UnknownUntil(Instant),
}

impl Default for HashSupport {
    fn default() -> Self {
        HashSupport(Mutex::new(SupportState::UnknownUntil(Instant::now())))
    }
}

impl HashSupport {
    pub(super) fn is_known(&self) -> bool {
        *self.0.lock() == SupportState::Known
    }

    /// Whether the caller must ask for the format level now. Other callers do not ask meanwhile.
    pub(super) fn begin_request(&self) -> bool {
        let mut state = self.0.lock();
        let is_due = matches!(*state, SupportState::UnknownUntil(at) if at <= Instant::now());
        if is_due {
            *state = SupportState::UnknownUntil(Instant::now() + PAUSE_AFTER_FAILURE);
        }
        is_due
    }

    pub(super) fn note_level(&self, level: u32) {
        *self.0.lock() = match level >= FORMAT_LEVEL_HASHES {
            true => SupportState::Known,
            false => SupportState::UnknownUntil(Instant::now() + PAUSE),
        };
    }
}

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
