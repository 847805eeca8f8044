//! [`OrderOwner`]: keeps the orders of a dataset registered between two passes, until the dataset is dropped.
//!
//! A finished order fetches nothing, but still tells the cache that its files are in use. So a validation pass does not
//! evict the training data. The dataset's next reader reuses the name of the finished order.

use super::routing::forget_named;
use crate::client::batch::SourcesGuard;
use crate::error::Result;
use crate::policy::OrderName;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Each keeps its last part in memory.
const FINISHED_MAX: usize = 32;

/// The finished orders of a client.
#[derive(Debug, Default)]
pub(in crate::client) struct FinishedOrders {
    /// Each with the number of its owner, the oldest first.
    orders: Mutex<VecDeque<(u64, OrderName)>>,
    owners: AtomicU64,
    names: AtomicU64,
}

impl FinishedOrders {
    pub fn owner(self: &Arc<Self>, sources: SourcesGuard) -> OrderOwner {
        OrderOwner { sources, finished: self.clone(), number: self.owners.fetch_add(1, Relaxed) }
    }

    pub fn has(&self, name: &OrderName) -> bool {
        self.orders.lock().iter().any(|(_, other)| other == name)
    }
}

#[derive(Debug)]
pub(crate) struct OrderOwner {
    sources: SourcesGuard,
    finished: Arc<FinishedOrders>,
    number: u64,
}

impl OrderOwner {
    /// The name for a new reader. It continues a finished order if there is one.
    pub fn take_name(&self) -> Result<OrderName> {
        let names = &self.finished.names;
        self.take_finished().map_or_else(|| OrderName::new(&format!("batches {}", names.fetch_add(1, Relaxed))), Ok)
    }

    /// Skips the rest of an order. All files in the cache are examined.
    pub fn finish(&self, name: OrderName) {
        self.sources.records.finish(&name);
        if let Some(cache) = &self.sources.cache {
            cache.finish_named(&name);
        }

        let mut orders = self.finished.orders.lock();
        orders.push_back((self.number, name));
        let oldest = if orders.len() > FINISHED_MAX { orders.pop_front() } else { None };
        drop(orders);
        if let Some((_, name)) = oldest {
            forget_named(&self.sources, &name);
        }
    }

    fn take_finished(&self) -> Option<OrderName> {
        let mut orders = self.finished.orders.lock();
        let at = orders.iter().position(|(owner, _)| *owner == self.number)?;
        orders.remove(at).map(|(_, name)| name)
    }
}

impl Drop for OrderOwner {
    fn drop(&mut self) {
        while let Some(name) = self.take_finished() {
            forget_named(&self.sources, &name);
        }
    }
}
