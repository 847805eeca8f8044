//! The Raft log, the vote and the commit pointer, on a [`Kv`].
//!
//! A single thread writes. It combines all writes that queued up during the previous disk write into one batch, so any
//! number of concurrent appends cost one disk write. Entries are readable from memory before they are on disk, as
//! openraft requires. The newest entries stay in memory, so replication and apply do not read from disk.
//!
//! Every batch is on disk before the next one is written. This distinguishes damage from a torn write (see `kv`).
//!
//! Keys:
//! - `e` and the index (8 bytes, big-endian): an entry.
//! - `v`: the vote.
//! - `p`: the id of the last purged entry.
//! - `c`: the last entry known to be committed. It is written with the next append; an old value only costs a replay.
//! - `n`: the number of batches. [`super::synced`] keeps a second record of it.

use super::synced::SyncedBatches;
use super::{LogEntry, LogId, StateStore, TypeConfig, Vote, decode, encode, storage};
use crate::kv::{DamagePolicy, Durability, Kv, KvStore, WriteBatch};
use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{mpsc, oneshot};
use torchfs_protocol::blocking::{spawn_blocking, spawn_thread};
use torchfs_protocol::{Error, ErrorKind, IoContext, Result};

const ENTRY: u8 = b'e';
const VOTE: &[u8] = b"v";
const PURGED: &[u8] = b"p";
const COMMITTED: &[u8] = b"c";
const BATCHES: &[u8] = b"n";

/// Maximum size of entries that stay in memory after they are on disk.
const RECENT_BYTES_MAX: usize = 32 << 20;

/// Maximum size of entries that replication reads at once. A single larger entry is still returned.
const READ_BYTES_MAX: usize = 4 << 20;

/// Maximum number of writes that wait for the disk. Raft sends no heartbeat while the queue is full, so it holds those
/// of several seconds.
const QUEUE_MAX: usize = 1 << 15;

/// Maximum size of a batch.
const GROUP_BYTES_MAX: usize = 16 << 20;

/// Number of entries that one batch deletes.
const PURGE_BATCH: u64 = 4096;

/// Reads the last entry id of a log while Raft writes to it.
#[derive(Clone, Debug)]
pub struct LogEnd(Arc<LogInner>);

impl LogEnd {
    /// The last entry; `None` if the log has never had one.
    pub fn get(&self) -> Option<LogId> {
        self.0.memory.lock().last
    }
}

/// Waits for the writes of a log while Raft owns it. It does not keep the log open.
#[derive(Clone, Debug)]
pub(super) struct LogBarrier(mpsc::WeakSender<LogWrite>);

impl LogBarrier {
    /// Returns when all earlier writes are on disk.
    pub(super) async fn wait(&self) -> Result<()> {
        write_and_wait(&self.0.upgrade().ok_or_else(writer_ended)?, Vec::new()).await
    }
}

/// The last entry of the log in `store`. No other code may use the store at the same time.
pub fn last_entry(store: &dyn KvStore) -> Result<Option<LogId>> {
    Ok(load(&*store.space("log")?)?.last)
}

/// Makes the new log in `store` continue after the entry `last`, with a vote of its term.
pub(super) fn begin_after(store: &dyn KvStore, last: LogId, vote: &Vote) -> Result<()> {
    let changes = vec![(PURGED.to_vec(), Some(encode(&last)?)), (VOTE.to_vec(), Some(encode(vote)?))];
    store.space("log")?.write(WriteBatch { changes }, Durability::Disk)
}

/// The log of one node.
#[derive(Debug)]
pub struct LogStore {
    shared: Arc<LogInner>,
    writes: mpsc::Sender<LogWrite>,
}

#[derive(Debug)]
struct LogInner {
    kv: Arc<dyn Kv>,
    memory: Mutex<LogCache>,
    disk_writes: AtomicU64,
}

#[derive(Debug, Default)]
struct LogCache {
    /// The newest entries, without gaps up to `last`.
    recent: VecDeque<LogEntry>,
    recent_bytes: usize,
    /// Entries up to this index are on disk.
    flushed: u64,
    purged: Option<LogId>,
    /// The index of the first entry.
    first: u64,
    last: Option<LogId>,
    vote: Option<Vote>,
    committed: Option<LogId>,
}

type KeyChanges = Vec<(Vec<u8>, Option<Vec<u8>>)>;

struct LogWrite {
    changes: KeyChanges,
    bytes: usize,
    done: WriteCompletion,
}

enum WriteCompletion {
    /// An append of entries up to this index.
    Append(u64, IOFlushed<TypeConfig>),
    /// A write whose caller waits.
    Awaited(oneshot::Sender<Result<()>>),
    /// A purge. The next write reports its failure.
    Unawaited,
}

impl LogStore {
    /// Opens the log in `store`. `state` is synchronised first, because Raft may purge what it reflects.
    pub fn open(store: &dyn KvStore, state: Arc<dyn KvStore>) -> Result<Self> {
        state.sync()?;
        let kv = store.space("log")?;
        let (synced, synced_batches) = SyncedBatches::open(&store.path().join("synced"))?;
        let batches = record(&*kv, BATCHES)?.unwrap_or(0);
        if batches < synced_batches && store.options().damage == DamagePolicy::Refuse {
            let message = format!(
                "{} ends with write {batches}, but write {synced_batches} was on disk: the last writes are lost",
                store.path().display()
            );
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        let memory = Mutex::new(load(&*kv)?);
        let shared = Arc::new(LogInner { kv, memory, disk_writes: AtomicU64::new(0) });
        let (writes, queue) = mpsc::channel(QUEUE_MAX);
        let writer = LogWriter { shared: shared.clone(), synced, batches, outcome: Ok(()) };
        // The thread ends when the last sender of the queue is gone.
        spawn_thread("raft-log", writer.run(queue)).io(|| "start the thread of the log")?;
        Ok(LogStore { shared, writes })
    }

    /// Returns a handle that reads the last entry id, even after Raft has taken ownership of the log.
    pub fn end(&self) -> LogEnd {
        LogEnd(self.shared.clone())
    }

    pub(super) fn barrier(&self) -> LogBarrier {
        LogBarrier(self.writes.downgrade())
    }

    /// The number of synchronous disk writes.
    pub fn disk_writes(&self) -> u64 {
        self.shared.disk_writes.load(Ordering::Relaxed)
    }

    /// Checks that the log continues where `state` ends.
    ///
    /// The state may be ahead of the log by the entries that were being written when the power failed, because entries
    /// are applied as soon as a quorum has them. However, a node that has applied an entry has voted, and all purged
    /// entries must be in the state or in a snapshot.
    /// Fails with [`ErrorKind::Corrupt`] if one of the two has lost changes.
    pub fn check_reaches(&self, state: &StateStore) -> Result<()> {
        let memory = self.shared.memory.lock();
        let applied = state.applied()?;
        let restorable = applied.max(state.newer_snapshot(applied)?);
        if applied.is_some() && memory.vote.is_none() {
            return Err(Error::new(ErrorKind::Corrupt, "the Raft log is empty, but the state reflects entries of it"));
        }
        if memory.purged > restorable {
            let message = format!(
                "the state reflects log entries up to {}, but entries up to {} are purged: the changes in between are \
                 lost",
                next(&restorable),
                next(&memory.purged)
            );
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        Ok(())
    }
}

async fn enqueue(writes: &mpsc::Sender<LogWrite>, changes: KeyChanges, done: WriteCompletion) -> Result<()> {
    let bytes = changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len)).sum();
    writes.send(LogWrite { changes, bytes, done }).await.map_err(|_| writer_ended())
}

async fn write_and_wait(writes: &mpsc::Sender<LogWrite>, changes: KeyChanges) -> Result<()> {
    let (sender, receiver) = oneshot::channel();
    enqueue(writes, changes, WriteCompletion::Awaited(sender)).await?;
    receiver.await.map_err(|_| writer_ended())?
}

fn writer_ended() -> Error {
    Error::new(ErrorKind::Unavailable, "the thread of the log has ended")
}

impl LogInner {
    /// Reads entries of `start..end`. The result has at most about `bytes_max` bytes, but at least one entry.
    fn read(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<LogEntry>> {
        // A truncation between the two reads can leave a gap. The result is then outdated, and is read again.
        for _ in 0..8 {
            let (start, from_disk, recent) = self.memory.lock().read(start, end, bytes_max);
            let mut entries = if start < from_disk { self.read_disk(start, from_disk, bytes_max)? } else { Vec::new() };
            if entries.len() as u64 == from_disk.saturating_sub(start) {
                entries.extend(recent);
                return Ok(entries);
            }
            if bytes_max < usize::MAX && !entries.is_empty() {
                return Ok(entries);
            }
        }
        Err(Error::new(ErrorKind::Corrupt, format!("the log has a hole between entries {start} and {end}")))
    }

    fn read_disk(&self, start: u64, end: u64, bytes_max: usize) -> Result<Vec<LogEntry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut at = start;
        while at < end && bytes < bytes_max {
            let found = self.kv.scan(&entry_key(at), &entry_key(end), 64)?;
            if found.is_empty() {
                break;
            }
            for (key, value) in found {
                if key != entry_key(at) {
                    return Ok(entries);
                }
                bytes += value.len();
                entries.push(decode(&value, "a log entry")?);
                at += 1;
                if bytes >= bytes_max {
                    break;
                }
            }
        }
        Ok(entries)
    }
}

impl LogCache {
    /// Returns the actual start of the range, the index up to which entries must be read from disk, and the entries
    /// after it.
    fn read(&self, start: u64, end: u64, bytes_max: usize) -> (u64, u64, Vec<LogEntry>) {
        let start = start.max(self.first);
        let end = end.min(next(&self.last));
        let first = self.recent.front().map_or(next(&self.last), RaftEntry::index);
        let from_disk = end.min(first);
        let mut bytes = 0;
        let skip = start.saturating_sub(first) as usize;
        let take = end.saturating_sub(start.max(first)) as usize;
        let wanted = self.recent.iter().skip(skip).take(take).take_while(|entry| {
            let fits = bytes < bytes_max;
            bytes += entry_bytes(entry);
            fits
        });
        (start, from_disk, wanted.cloned().collect())
    }

    fn push(&mut self, entry: LogEntry) {
        if self.last == self.purged {
            self.first = entry.index();
        }
        self.last = Some(entry.log_id());
        self.recent_bytes += entry_bytes(&entry);
        self.recent.push_back(entry);
    }

    fn forget_old(&mut self) {
        while self.recent_bytes > RECENT_BYTES_MAX
            && self.recent.front().is_some_and(|entry| entry.index() <= self.flushed)
        {
            let forgotten = self.recent.pop_front();
            self.recent_bytes -= forgotten.as_ref().map_or(0, entry_bytes);
        }
    }

    /// Drops the entries up to `index`.
    fn forget_upto(&mut self, index: u64) {
        while self.recent.front().is_some_and(|entry| entry.index() <= index) {
            let forgotten = self.recent.pop_front();
            self.recent_bytes -= forgotten.as_ref().map_or(0, entry_bytes);
        }
    }

    /// Drops the entries from `index` on.
    fn forget_from(&mut self, index: u64) {
        while self.recent.back().is_some_and(|entry| entry.index() >= index) {
            let forgotten = self.recent.pop_back();
            self.recent_bytes -= forgotten.as_ref().map_or(0, entry_bytes);
        }
    }
}

/// Writes all batches on its own thread.
struct LogWriter {
    shared: Arc<LogInner>,
    synced: SyncedBatches,
    /// Number of batches since the log was created.
    batches: u64,
    /// That of the last batch. Nothing is written after a failure, because later batches rely on earlier ones.
    outcome: Result<()>,
}

impl LogWriter {
    async fn run(mut self, mut queue: mpsc::Receiver<LogWrite>) {
        while let Some(first) = queue.recv().await {
            let mut bytes = first.bytes;
            let mut group = vec![first];
            while bytes < GROUP_BYTES_MAX
                && let Ok(write) = queue.try_recv()
            {
                bytes += write.bytes;
                group.push(write);
            }
            self.write(group);
        }
    }

    fn write(&mut self, mut group: Vec<LogWrite>) {
        if self.outcome.is_ok() {
            self.outcome = self.write_batch(&mut group);
        }
        let result = &self.outcome;
        for write in group {
            match write.done {
                WriteCompletion::Append(last, callback) => {
                    if result.is_ok() {
                        let mut memory = self.shared.memory.lock();
                        memory.flushed = memory.flushed.max(last);
                        memory.forget_old();
                    }
                    callback.io_completed(result.clone().map_err(storage));
                }
                // The receiver may have given up. The write still counts.
                WriteCompletion::Awaited(sender) => drop(sender.send(result.clone())),
                WriteCompletion::Unawaited => {}
            }
        }
    }

    fn write_batch(&mut self, group: &mut [LogWrite]) -> Result<()> {
        self.shared.disk_writes.fetch_add(1, Ordering::Relaxed);
        self.batches += 1;
        let mut batch = WriteBatch::default();
        for write in group {
            batch.changes.append(&mut write.changes);
        }
        batch.changes.push((BATCHES.to_vec(), Some(encode(&self.batches)?)));
        self.shared.kv.write(batch, Durability::Disk)?;
        self.synced.set(self.batches)
    }
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<LogEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.read(start, end, usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        self.read(start, end, READ_BYTES_MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.memory.lock().vote)
    }
}

/// Reads the log.
#[derive(Clone, Debug)]
pub struct LogReader(Arc<LogInner>);

impl LogReader {
    async fn read(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let (start, from_disk, recent) = self.0.memory.lock().read(start, end, bytes_max);
        if start >= from_disk {
            return Ok(recent);
        }
        let shared = self.0.clone();
        let read = spawn_blocking(move || shared.read(start, end, bytes_max)).await;
        read.map_err(io::Error::other)?.map_err(storage)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let memory = self.shared.memory.lock();
        Ok(LogState { last_purged_log_id: memory.purged, last_log_id: memory.last })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader(self.shared.clone())
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let change = (VOTE.to_vec(), Some(encode(vote).map_err(storage)?));
        write_and_wait(&self.writes, vec![change]).await.map_err(storage)?;
        self.shared.memory.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.shared.memory.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.memory.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        let mut changes = Vec::with_capacity(entries.len() + 1);
        for entry in &entries {
            changes.push((entry_key(entry.index()), Some(encode(entry).map_err(storage)?)));
        }
        let last = {
            let mut memory = self.shared.memory.lock();
            entries.into_iter().for_each(|entry| memory.push(entry));
            if let Some(committed) = &memory.committed {
                changes.push((COMMITTED.to_vec(), Some(encode(committed).map_err(storage)?)));
            }
            memory.last.map_or(0, |last| last.index)
        };
        enqueue(&self.writes, changes, WriteCompletion::Append(last, callback)).await.map_err(storage)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let keep = next(&last);
        let end = {
            let mut memory = self.shared.memory.lock();
            let end = next(&memory.last);
            memory.forget_from(keep);
            if keep < end {
                memory.last = last.max(memory.purged);
            }
            end
        };
        let changes = (keep..end).rev().map(|index| (entry_key(index), None)).collect();
        write_and_wait(&self.writes, changes).await.map_err(storage)?;
        let mut memory = self.shared.memory.lock();
        memory.flushed = memory.flushed.min(keep.saturating_sub(1));
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let entries = {
            let mut memory = self.shared.memory.lock();
            // After a snapshot, `upto` may be far behind the last entry.
            let entries = memory.first..next(&memory.last).min(upto.index + 1);
            memory.first = memory.first.max(upto.index + 1);
            memory.purged = Some(upto).max(memory.purged);
            memory.last = memory.last.max(memory.purged);
            memory.forget_upto(upto.index);
            entries
        };
        // Raft sends no heartbeat until this returns, so it does not wait for the disk. A crash only undoes the purge,
        // and later appends follow it in the queue.
        let purged = (PURGED.to_vec(), Some(encode(&upto).map_err(storage)?));
        enqueue(&self.writes, vec![purged], WriteCompletion::Unawaited).await.map_err(storage)?;
        for from in entries.clone().step_by(PURGE_BATCH as usize) {
            let end = (from + PURGE_BATCH).min(entries.end);
            let changes = (from..end).map(|index| (entry_key(index), None)).collect();
            enqueue(&self.writes, changes, WriteCompletion::Unawaited).await.map_err(storage)?;
        }
        Ok(())
    }
}

fn record<T: for<'de> serde::Deserialize<'de>>(kv: &dyn Kv, key: &[u8]) -> Result<Option<T>> {
    kv.get(key)?.map(|value| decode(&value, "a record of the log")).transpose()
}

fn load(kv: &dyn Kv) -> Result<LogCache> {
    let mut memory = LogCache {
        purged: record(kv, PURGED)?,
        vote: record(kv, VOTE)?,
        committed: record(kv, COMMITTED)?,
        ..LogCache::default()
    };
    memory.last = memory.purged;
    memory.first = next(&memory.purged);
    drop_purged(kv, memory.first)?;
    let mut at = memory.first;
    loop {
        let found = kv.scan(&entry_key(at), &[ENTRY + 1], 256)?;
        if found.is_empty() {
            break;
        }
        for (key, value) in found {
            if key != entry_key(at) {
                return Err(Error::new(ErrorKind::Corrupt, format!("the log lacks entry {at}")));
            }
            memory.push(decode(&value, "a log entry")?);
            memory.flushed = at;
            at += 1;
        }
        memory.forget_old();
    }
    Ok(memory)
}

/// Deletes what an interrupted purge has left.
fn drop_purged(kv: &dyn Kv, first: u64) -> Result<()> {
    loop {
        let left = kv.scan(&[ENTRY], &entry_key(first), PURGE_BATCH as usize)?;
        if left.is_empty() {
            return Ok(());
        }
        let changes = left.into_iter().map(|(key, _)| (key, None)).collect();
        kv.write(WriteBatch { changes }, Durability::Disk)?;
    }
}

fn entry_key(index: u64) -> Vec<u8> {
    let mut key = vec![ENTRY];
    key.extend(index.to_be_bytes());
    key
}

fn entry_bytes(entry: &LogEntry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.len() + 64,
        EntryPayload::Blank | EntryPayload::Membership(_) => 256,
    }
}

fn next(id: &Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&start) => start + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&end) => end.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}
