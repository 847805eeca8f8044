//! [`AttemptFailures`]: why each metadata node did not execute a request, for the error at the deadline.

use crate::error::Error;
use crate::holder_waits::blocking_holder;
use crate::meta::maintenance::WRITTEN_DATA_IS_UNAVAILABLE;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// The last error of each node for one request.
#[derive(Debug, Default)]
pub(super) struct AttemptFailures(Mutex<BTreeMap<String, Error>>);

impl AttemptFailures {
    /// Replaces the earlier error of the node at this address.
    pub(super) fn note(&self, addr: &str, error: Error) {
        self.0.lock().insert(addr.to_owned(), error);
    }

    /// The error at the deadline, after this last one.
    pub(super) fn no_answer(&self, last: &Error, deadline: Duration) -> Error {
        if blocking_holder(last).is_some() || last.to_string().starts_with(WRITTEN_DATA_IS_UNAVAILABLE) {
            return last.clone().context(format!("gave up after {} s", deadline.as_secs()));
        }
        let failures = self.0.lock();
        let said = |(addr, error): (&String, &Error)| {
            let text = error.to_string();
            if text.contains(addr) { text } else { format!("{addr}: {text}") }
        };
        let (seconds, each) = (deadline.as_secs(), failures.iter().map(said).collect::<Vec<_>>().join(", "));
        if last.is_busy() {
            return Error::busy(format!("metadata was too busy to respond within {seconds} s: {each}"));
        }
        let message = format!(
            "metadata did not respond within {seconds} s: {each}; more than half of the metadata nodes must run and \
             reach each other to form a quorum"
        );
        Error::new(last.kind(), message)
    }
}
