//! [`RepeatedOpens`]: the threads whose open(2) has got ESTALE, so that the kernel looks its path up again.
//!
//! The kernel may still have the name of a file that another client has just replaced. It repeats a call only once, and a
//! file without a name can be opened through /proc. So the second attempt always continues.

use crate::fs::caller::Caller;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

const THREADS_MAX: usize = 4096;

/// A thread whose path leads nowhere does not come back.
const RETURN_TIME: Duration = Duration::from_secs(10);

/// All threads that the kernel does not name count as one, which stays for the whole time.
#[derive(Debug, Default)]
pub(super) struct RepeatedOpens(Mutex<HashMap<Caller, Instant>>);

impl RepeatedOpens {
    /// Call this at each open. Returns whether it may be a second attempt.
    pub(super) fn take(&self, caller: Caller) -> bool {
        let mut threads = self.0.lock();
        let since = if caller.is_known() { threads.remove(&caller) } else { threads.get(&caller).copied() };
        since.is_some_and(|since| since.elapsed() < RETURN_TIME)
    }

    /// Returns whether the thread may get ESTALE.
    pub(super) fn add(&self, caller: Caller) -> bool {
        let mut threads = self.0.lock();
        threads.retain(|_, since| since.elapsed() < RETURN_TIME);
        let has_room = threads.len() < THREADS_MAX;
        threads.extend(has_room.then(|| (caller, Instant::now())));
        has_room
    }
}
