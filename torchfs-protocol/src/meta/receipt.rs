//! [`Receipt`]: learns which request carries an operation, before that is sent. A later process of the client can then
//! ask for its outcome.

use super::MetaOp;
use super::request_numbers::{SentOp, UnfinishedRequest};
use parking_lot::Mutex;
use std::sync::Arc;

tokio::task_local! {
    /// The receipts of the scopes around the running task.
    static EXPECTED: Vec<Arc<Receipt>>;
    /// Those of the operations that the running task sends.
    static CARRIED: CarriedReceipts;
}

/// Receipts, each with the position of its operation in a request.
pub(super) type CarriedReceipts = Vec<(usize, Arc<Receipt>)>;

/// Metadata keeps the answers to its operations until it is dropped.
pub struct Receipt {
    concerns: fn(&MetaOp) -> bool,
    record: Box<dyn Fn(SentOp) + Send + Sync>,
    requests: Mutex<Vec<Arc<UnfinishedRequest>>>,
}

impl Receipt {
    /// Calls `record` for each operation that it `concerns`.
    pub fn new(concerns: fn(&MetaOp) -> bool, record: impl Fn(SentOp) + Send + Sync + 'static) -> Arc<Receipt> {
        Arc::new(Receipt { concerns, record: Box::new(record), requests: Mutex::default() })
    }

    /// Applies to the operations of `work`, beside the receipts of outer scopes.
    pub async fn scope<F: Future>(self: Arc<Self>, work: F) -> F::Output {
        let mut receipts = EXPECTED.try_with(Clone::clone).unwrap_or_default();
        receipts.push(self);
        EXPECTED.scope(receipts, work).await
    }
}

/// The receipts of the running task for these operations.
pub(super) fn expected(ops: &[MetaOp]) -> CarriedReceipts {
    let find = |receipt: &Arc<Receipt>| Some((ops.iter().position(receipt.concerns)?, receipt.clone()));
    EXPECTED.try_with(|receipts| receipts.iter().filter_map(find).collect()).unwrap_or_default()
}

/// Runs `send`, which makes one request. It may pass a layer, and run in another task than the callers.
pub(super) fn carrying<F: Future>(receipts: CarriedReceipts, send: F) -> impl Future<Output = F::Output> {
    CARRIED.scope(receipts, send)
}

/// Call this before a request is sent.
pub(super) fn issue(request: &Arc<UnfinishedRequest>) {
    let _ = CARRIED.try_with(|receipts| {
        for (index, receipt) in receipts {
            receipt.requests.lock().push(request.clone());
            (receipt.record)(SentOp { sequence: request.sequence, index: *index as u64 });
        }
    });
}
