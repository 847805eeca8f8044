//! [`RelocatedStripes`]: the present nodes of stripes whose shards have moved. Clients keep the record of a stripe for
//! as long as a file is open, so its nodes may be outdated.

use crate::ids::{NodeId, StripeId};
use crate::layout::Stripe;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of stripes: about 4 MiB. Beyond it, all are forgotten, and looked up again when a read fails.
const STRIPES_MAX: usize = 32 * 1024;

/// The present nodes of stripes, as far as this client had to look them up.
#[derive(Debug, Default)]
pub(super) struct RelocatedStripes {
    nodes: Mutex<HashMap<StripeId, Vec<Option<NodeId>>>>,
}

impl RelocatedStripes {
    /// Returns the stripe with its present nodes.
    pub(super) fn locate(&self, stripe: &Arc<Stripe>) -> Arc<Stripe> {
        let nodes = self.nodes.lock().get(&stripe.id).filter(|nodes| **nodes != stripe.nodes).cloned();
        match nodes {
            Some(nodes) => Arc::new(Stripe { nodes, ..Stripe::clone(stripe) }),
            None => stripe.clone(),
        }
    }

    /// Remembers the nodes in a record that metadata has just sent.
    pub(super) fn insert(&self, record: Stripe) {
        let mut nodes = self.nodes.lock();
        if nodes.len() >= STRIPES_MAX && !nodes.contains_key(&record.id) {
            nodes.clear();
        }
        nodes.insert(record.id, record.nodes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{Profile, StripeShape};

    #[test]
    #[ignore = "long tier"]
    fn the_last_stripes_are_remembered_and_not_all() {
        let stripe = |id, node| {
            let shape = StripeShape::for_content(Profile::DEFAULT, 100);
            Stripe { id: StripeId(id), shape, nodes: vec![Some(NodeId(node)); 6], hashes: Vec::new() }
        };
        let relocated = RelocatedStripes::default();
        for id in 0..STRIPES_MAX as u64 + 10 {
            relocated.insert(stripe(id, 2));
            assert_eq!(*relocated.locate(&Arc::new(stripe(id, 1))), stripe(id, 2));
        }
        assert!(relocated.nodes.lock().len() <= STRIPES_MAX);
        assert_eq!(*relocated.locate(&Arc::new(stripe(0, 1))), stripe(0, 1), "it was forgotten");
    }
}
