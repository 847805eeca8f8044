//! [`OrderOwner`]: keeps the orders of a dataset after their readers have ended. A finished order fetches nothing, but the
//! cache still knows that its files are in use. So a validation does not evict the files of the training.

use crate::client::Client;
use crate::error::Result;
use crate::policy::OrderName;
use parking_lot::Mutex;
use std::collections::VecDeque;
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
    pub fn has(&self, name: &OrderName) -> bool {
        self.orders.lock().iter().any(|(_, other)| other == name)
    }
}

#[derive(Debug)]
pub(crate) struct OrderOwner {
    client: Client,
    number: u64,
}

impl OrderOwner {
    pub fn new(client: &Client) -> OrderOwner {
        OrderOwner { client: client.clone(), number: client.inner.orders.finished.owners.fetch_add(1, Relaxed) }
    }

    /// The name for a new reader. It continues a finished order if there is one.
    pub fn take_name(&self) -> Result<OrderName> {
        let names = &self.client.inner.orders.finished.names;
        self.take_finished().map_or_else(|| OrderName::new(&format!("batches {}", names.fetch_add(1, Relaxed))), Ok)
    }

    /// Skips the rest of an order. All files in the cache are examined.
    pub fn finish(&self, name: OrderName) {
        let inner = &self.client.inner;
        inner.orders.records.finish(&name);
        if let Some(cache) = &inner.cache {
            cache.finish_named(&name);
        }

        let mut orders = inner.orders.finished.orders.lock();
        orders.push_back((self.number, name));
        let oldest = if orders.len() > FINISHED_MAX { orders.pop_front() } else { None };
        drop(orders);
        if let Some((_, name)) = oldest {
            self.client.forget_named(&name);
        }
    }

    fn take_finished(&self) -> Option<OrderName> {
        let mut orders = self.client.inner.orders.finished.orders.lock();
        let at = orders.iter().position(|(owner, _)| *owner == self.number)?;
        orders.remove(at).map(|(_, name)| name)
    }
}

impl Drop for OrderOwner {
    fn drop(&mut self) {
        while let Some(name) = self.take_finished() {
            self.client.forget_named(&name);
        }
    }
}
