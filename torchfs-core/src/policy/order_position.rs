//! [`OrderPosition`]: where an announced order has a file that is opened in its turn.

use super::OrderName;

/// A mount follows its readers by this.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderPosition {
    /// The name of the order, if it has one.
    pub order: Option<OrderName>,
    /// Counted through all epochs.
    pub place: u64,
    /// The files that all workers read in one turn.
    pub turn_files: u64,
    /// A file that is further behind the latest one counts as skipped.
    pub drift_files: u64,
}

impl OrderPosition {
    /// A turn has at least one file.
    pub fn new(order: Option<OrderName>, place: u64, turn_files: u64, drift_files: u64) -> OrderPosition {
        OrderPosition { order, place, turn_files: turn_files.max(1), drift_files }
    }
}
