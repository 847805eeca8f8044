//! [`TableMerger`]: the thread that merges the tables of a store, and the pauses that let it keep up.
//!
//! fjall's one worker would write no memtable during a merge, and all writes halt while four of them wait.

use fjall::compaction::Leveled;
use fjall::{AbstractTree, Database, Keyspace};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;
use torchfs_protocol::Error;

/// The size of a table, in memtables. The first level holds four tables, and every fourth flush rewrites all of it.
const TABLE_MEMTABLES: u64 = 2;

/// A merge locks out all reads while it builds the filter of its last table, and synchronises that table.
const TABLE_BYTES_MAX: u64 = 32 << 20;

/// Writes pause if level 0 has more tables than this.
const BACKLOG_TABLES: usize = 10;

/// The rate of writes with one table too many. It falls with the square of their number.
const BACKLOG_BYTES_PER_SECOND: f64 = 256e6;

/// With so many tables in level 0, fjall's worker merges them itself. It halts all writes at 30.
const LAST_RESORT_TABLES: u8 = 28;

/// Time between two looks at a flush.
const FLUSH_PAUSE: Duration = Duration::from_millis(10);

/// Key spaces that wait for the thread. A store has at most three.
const REQUESTS_MAX: usize = 8;

/// The strategy that fjall stores with a key space, and gives to its own worker.
pub(super) fn last_resort(memtable_bytes: u64) -> Leveled {
    Leveled::default().with_l0_threshold(LAST_RESORT_TABLES).with_table_target_size(TABLE_MEMTABLES * memtable_bytes)
}

pub(super) fn strategy(memtable_bytes: u64) -> Leveled {
    Leveled::default().with_table_target_size((TABLE_MEMTABLES * memtable_bytes).min(TABLE_BYTES_MAX))
}

/// The pause after a write. Many short ones spare the writers a halt.
pub(super) fn pause_after(written_bytes: usize, unmerged_tables: usize) -> Duration {
    let excess = unmerged_tables.saturating_sub(BACKLOG_TABLES) as f64;
    Duration::from_secs_f64(written_bytes as f64 * excess * excess / BACKLOG_BYTES_PER_SECOND)
}

/// Dropping it waits for the merge that is running.
pub(super) struct TableMerger {
    pub state: Arc<MergerState>,
    requests: Option<SyncSender<Keyspace>>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
pub(super) struct MergerState {
    /// Locked during a merge.
    pub merging: Mutex<()>,
    /// Ends the thread. The store then refuses all writes.
    pub failure: OnceLock<Error>,
    is_closing: AtomicBool,
}

impl TableMerger {
    /// `explain` translates the error of a merge.
    pub(super) fn start(
        database: Database,
        memtable_bytes: u64,
        explain: impl FnOnce(fjall::Error) -> Error + Send + 'static,
    ) -> std::io::Result<Self> {
        let state = Arc::new(MergerState::default());
        let (requests, received) = sync_channel::<Keyspace>(REQUESTS_MAX);
        let shared = state.clone();
        let thread = std::thread::Builder::new().name("merge-tables".to_owned()).spawn(move || {
            let merge = |space| shared.merge_all(&database, &space, strategy(memtable_bytes));
            if let Err(error) = received.into_iter().try_for_each(merge) {
                shared.failure.get_or_init(|| explain(error));
            }
        })?;
        Ok(TableMerger { state, requests: Some(requests), thread: Some(thread) })
    }

    /// Has the tables of a key space merged, also those that its sealed memtables will become.
    pub(super) fn request(&self, space: &Keyspace) {
        // With a full queue, the key space is being merged, or will be after its next flush.
        self.requests.iter().for_each(|requests| drop(requests.try_send(space.clone())));
    }
}

impl MergerState {
    #[expect(clippy::disallowed_methods, reason = "it waits for a real thread")]
    fn merge_all(&self, database: &Database, space: &Keyspace, strategy: Leveled) -> fjall::Result<()> {
        let strategy = Arc::new(strategy);
        // A removed key space needs no merges.
        while !self.is_closing.load(Relaxed) && database.keyspace_exists(space.name()) {
            let is_flushing = space.tree.sealed_memtable_count() > 0;
            let before = space.tree.current_version().id();
            let merging = self.merging.lock();
            space.tree.compact(strategy.clone(), database.supervisor.snapshot_tracker.get_seqno_safe_to_gc())?;
            drop(merging);
            match (space.tree.current_version().id() == before, is_flushing) {
                (false, _) => {}
                (true, true) => std::thread::sleep(FLUSH_PAUSE),
                (true, false) => break,
            }
        }
        Ok(())
    }
}

impl Drop for TableMerger {
    fn drop(&mut self) {
        self.state.is_closing.store(true, Relaxed);
        self.requests = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread that merges the tables of the metadata has panicked");
        }
    }
}
