//! [`Waits`]: how long an operation of a mount waited for the cluster. [`ReadPriority`]: whether a reader waits for a read.
//!
//! Time is recorded where the operation itself waits. The work of other tasks counts only while the operation waits for
//! them, so no time is counted twice.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The waiting time of an operation so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Waits {
    /// Time spent waiting for storage nodes.
    pub storage: Duration,
    /// Time spent waiting for metadata nodes.
    pub metadata: Duration,
    /// Whether the operation opened a file for reading, or read from one.
    pub has_read: bool,
    /// Whether the operation announced an order. That comes before an epoch and does not belong to it.
    pub has_announced: bool,
}

/// What an operation waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitCause {
    /// Storage nodes.
    Storage,
    /// Metadata nodes.
    Metadata,
}

tokio::task_local! {
    static CURRENT: Cell<Waits>;
    static PRIORITY: ReadPriority;
}

/// Whether a reader waits for some reads. Their requests then go before those of prefetches. Clones share the state.
#[derive(Clone, Debug)]
pub struct ReadPriority {
    /// `None` if a reader has waited from the start.
    is_raised: Option<Arc<AtomicBool>>,
}

impl ReadPriority {
    /// The priority of reads that no reader waits for yet: readahead, prefetching and background work.
    pub fn prefetch() -> Self {
        ReadPriority { is_raised: Some(Arc::default()) }
    }

    /// The priority of the enclosing [`ReadPriority::scope`]. Outside of one, a reader waits.
    pub fn current() -> Self {
        PRIORITY.try_with(Clone::clone).unwrap_or(ReadPriority { is_raised: None })
    }

    /// Runs `work`, whose reads have this priority. Tasks that it spawns do not inherit it.
    pub fn scope<F: Future>(self, work: F) -> impl Future<Output = F::Output> {
        PRIORITY.scope(self, work)
    }

    /// Records that a reader has begun to wait. It applies to requests that are queued already.
    pub fn raise(&self) {
        if let Some(is_raised) = &self.is_raised {
            is_raised.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the reads began before a reader needed them.
    pub fn is_prefetch(&self) -> bool {
        self.is_raised.is_some()
    }

    /// Whether a reader waits.
    pub fn is_waited_for(&self) -> bool {
        self.is_raised.as_ref().is_none_or(|is_raised| is_raised.load(Ordering::Relaxed))
    }
}

/// Runs an operation and returns its result with its waiting times.
pub async fn measured<T>(work: impl Future<Output = T>) -> (T, Waits) {
    CURRENT.scope(Cell::default(), async { (work.await, CURRENT.with(Cell::get)) }).await
}

/// Runs `work` and records its duration for the operation that is being [`measured`], if there is one. Time that `work`
/// records for another cause is not counted again.
pub async fn waiting_for<T>(cause: WaitCause, work: impl Future<Output = T>) -> T {
    let Ok(before) = CURRENT.try_with(Cell::get) else { return work.await };
    let began = Instant::now();
    let result = work.await;
    edit(|waits| {
        let noted = (waits.storage + waits.metadata).saturating_sub(before.storage + before.metadata);
        let time = began.elapsed().saturating_sub(noted);
        match cause {
            WaitCause::Storage => waits.storage += time,
            WaitCause::Metadata => waits.metadata += time,
        }
    });
    result
}

/// Records that the operation opens a file for reading, or reads from one.
pub fn note_read() {
    edit(|waits| waits.has_read = true);
}

/// Records that the operation announces an order.
pub fn note_announced() {
    edit(|waits| waits.has_announced = true);
}

fn edit(change: impl FnOnce(&mut Waits)) {
    // Without a measured operation there is nothing to record.
    let _ = CURRENT.try_with(|current| {
        let mut waits = current.get();
        change(&mut waits);
        current.set(waits);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    const STEP: Duration = Duration::from_millis(5);

    #[tokio::test(start_paused = true)]
    async fn each_cause_has_its_own_time_and_none_counts_twice() {
        let work = async {
            sleep(STEP).await;
            waiting_for(WaitCause::Storage, async {
                sleep(STEP).await;
                waiting_for(WaitCause::Metadata, sleep(3 * STEP)).await;
            })
            .await;
            note_read();
            7
        };
        let (result, waits) = measured(work).await;
        assert!(result == 7 && waits.has_read);
        assert_eq!((waits.storage, waits.metadata), (STEP, 3 * STEP));
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_measured_operation_nothing_is_recorded() {
        waiting_for(WaitCause::Storage, sleep(STEP)).await;
        let (_, waits) = measured(async { tokio::spawn(waiting_for(WaitCause::Storage, sleep(STEP))).await }).await;
        assert_eq!(waits, Waits::default(), "another task");
    }
}
