//! Finds the last readable entry in damaged stores that were quarantined. The log is read from a copy, so that the
//! original stays unchanged.

use crate::kv::{ClosedSignal, DamagePolicy, Durability, FjallEngine, KvEngine, StoreOptions};
use crate::raft::{LogId, StateStore, last_entry};
use std::path::Path;
use std::time::{Duration, Instant};
use torchfs_protocol::{IoContext, Result};
use tracing::warn;

const CACHE_BYTES: u64 = 4 << 20;

/// How long the threads of a closed store may take to end.
const CLOSE_DEADLINE: Duration = Duration::from_secs(10);

/// The last log entry that is in the log or reflected in the state in `directory`. The state may reflect entries that
/// the damaged log has lost.
pub(crate) fn readable_end(directory: &Path, memtable_bytes: u64) -> Option<LogId> {
    let (log, copy) = (directory.join("log"), directory.join("log-copy"));
    let logged = if log.exists() { read_copy(&log, &copy, memtable_bytes) } else { Ok(None) };
    if copy.exists()
        && let Err(error) = std::fs::remove_dir_all(&copy)
    {
        warn!("cannot remove {}: {error}", copy.display());
    }
    let applied = read_state(directory, memtable_bytes);
    let readable = |read: Result<Option<LogId>>| {
        read.unwrap_or_else(|error| {
            warn!("cannot use a damaged store in {}: {error}", directory.display());
            None
        })
    };
    readable(logged).max(readable(applied))
}

/// The state is too large to copy. Opening it only truncates a torn write at the end, as every start does.
fn read_state(directory: &Path, memtable_bytes: u64) -> Result<Option<LogId>> {
    let path = directory.join("state");
    if !FjallEngine.exists(&path)? {
        return Ok(None);
    }
    let (durability, damage) = (Durability::Process, DamagePolicy::Refuse);
    let store =
        FjallEngine.open(&path, &StoreOptions { cache_bytes: CACHE_BYTES, memtable_bytes, durability, damage })?;
    let closing = store.closing();
    let applied = StateStore::open(store, &directory.join("snapshots")).and_then(|state| state.applied());
    close(&[closing]);
    applied
}

fn read_copy(directory: &Path, copy: &Path, memtable_bytes: u64) -> Result<Option<LogId>> {
    copy_directory(directory, copy).io(|| format!("copy {}", directory.display()))?;
    let (durability, damage) = (Durability::Disk, DamagePolicy::Truncate);
    let store =
        FjallEngine.open(copy, &StoreOptions { cache_bytes: CACHE_BYTES, memtable_bytes, durability, damage })?;
    let closing = store.closing();
    let last = last_entry(&*store);
    drop(store);
    close(&[closing]);
    last
}

fn copy_directory(from: &Path, to: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let (entry, target) = entry.map(|entry| (entry.path(), to.join(entry.file_name())))?;
        if entry.is_dir() { copy_directory(&entry, &target)? } else { std::fs::copy(&entry, &target).map(drop)? }
    }
    Ok(())
}

/// Waits until the threads of closed stores have ended, because they access files by name.
#[expect(clippy::disallowed_methods, reason = "data directories are opened on a thread that may block")]
pub(crate) fn close(stores: &[ClosedSignal]) {
    let begin = Instant::now();
    while !stores.iter().all(ClosedSignal::is_closed) && begin.elapsed() < CLOSE_DEADLINE {
        std::thread::sleep(Duration::from_millis(5));
    }
}
