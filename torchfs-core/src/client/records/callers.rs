//! [`CallerOrders`]: the order that each process or thread has read last.
//!
//! It is only a hint, so callers may share a slot. One that lacks the read costs one lookup.

use crate::cache::caller;
use crate::policy::OrderName;
use parking_lot::Mutex;

/// The workers of a machine have about consecutive ids.
const SLOTS: usize = 509;

#[derive(Debug)]
pub(super) struct CallerOrders {
    slots: Box<[Mutex<Option<OrderName>>]>,
}

impl Default for CallerOrders {
    fn default() -> Self {
        CallerOrders { slots: (0..SLOTS).map(|_| Mutex::default()).collect() }
    }
}

impl CallerOrders {
    /// That of the present caller.
    pub fn latest(&self) -> Option<OrderName> {
        self.slot().lock().clone()
    }

    pub fn set_latest(&self, name: &OrderName) {
        *self.slot().lock() = Some(name.clone());
    }

    pub fn forget_latest(&self) {
        *self.slot().lock() = None;
    }

    pub fn forget_all(&self) {
        self.slots.iter().for_each(|slot| *slot.lock() = None);
    }

    fn slot(&self) -> &Mutex<Option<OrderName>> {
        &self.slots[caller() as usize % SLOTS]
    }
}
