//! [`RelocatedStripes`]: the present nodes of stripes whose shards have moved. Clients keep the record of a stripe for
//! as long as a file is open, so its nodes may be outdated.

use crate::ids::{NodeId, StripeId};
use crate::layout::Stripe;
use crate::recent_map::RecentMap;
use parking_lot::Mutex;
use std::sync::Arc;

/// Stripes that are remembered at least, in about 4 MiB. Those that were not read for longest are forgotten, and looked up
/// again when a read fails.
const STRIPES_KEPT: usize = 32 * 1024;

/// The present nodes of stripes, as far as this client had to look them up.
#[derive(Debug, Default)]
pub(super) struct RelocatedStripes {
    nodes: Mutex<RecentMap<StripeId, Vec<Option<NodeId>>, STRIPES_KEPT>>,
}

impl RelocatedStripes {
    /// Returns the stripe with its present nodes.
    pub(super) fn locate(&self, stripe: &Arc<Stripe>) -> Arc<Stripe> {
        let nodes = self.nodes.lock().get(stripe.id).filter(|nodes| **nodes != stripe.nodes).cloned();
        match nodes {
            Some(nodes) => Arc::new(Stripe { nodes, ..Stripe::clone(stripe) }),
            None => stripe.clone(),
        }
    }

    /// Remembers the nodes in a record that metadata has just sent.
    pub(super) fn insert(&self, record: Stripe) {
        self.nodes.lock().insert(record.id, record.nodes);
    }
}
