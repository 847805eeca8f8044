//! [`Kv`] on fjall 3. Only this module uses fjall.
//!
//! A [`FjallStore`] is one directory with one journal. Each [`FjallKv`] in it is a separate key space. Batches are
//! atomic only within one key space: after a power cut, two key spaces of one store may be at different points.

mod commits;
#[cfg(test)]
mod fjall_test;
mod merger;
mod view;

use super::{ClosedSignal, Durability, Kv, KvEngine, KvRead, KvStore, StoreOptions, WriteBatch, fjall_journal};
use commits::CommitGate;
use fjall::config::{CompressionPolicy, PinningPolicy};
use fjall::{AbstractTree, CompressionType, Database, Keyspace, KeyspaceCreateOptions, PersistMode};
use merger::{MergerState, TableMerger};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use torchfs_protocol::{Error, ErrorKind, IoContext, Result, descriptors};
use view::FjallView;

/// Maximum size of journals that wait for tables to be written. fjall rotates its journal every 64 MB.
const JOURNAL_BYTES_MAX: u64 = 256 << 20;

/// Number of open table files per store: an eighth of the process's descriptors, within these bounds. fjall needs 10.
const TABLE_FILES_MIN: usize = 10;
const TABLE_FILES_MAX: usize = 1024;

/// How synchronous writes reach the disk. `fdatasync` writes everything needed to read the journal back, but not the
/// modification time, which saves a commit of the file system.
const SYNC: PersistMode = PersistMode::SyncData;

/// Opens [`FjallStore`]s.
#[derive(Clone, Copy, Debug)]
pub struct FjallEngine;

impl KvEngine for FjallEngine {
    fn exists(&self, path: &Path) -> Result<bool> {
        fjall_journal::exist(path)
    }

    fn open(&self, path: &Path, options: &StoreOptions) -> Result<Arc<dyn KvStore>> {
        Ok(Arc::new(FjallStore::open(path, options)?))
    }
}

/// A directory with key spaces.
#[derive(Clone)]
pub struct FjallStore(Arc<StoreInner>);

struct StoreInner {
    path: PathBuf,
    options: StoreOptions,
    damage: watch::Sender<Option<Error>>,
    /// `None` if the store could not be reopened.
    files: RwLock<Option<OpenDatabase>>,
    /// Each view holds one more reference.
    views: Arc<()>,
    // Declared after the files, so that it is dropped last.
    open: Arc<()>,
}

/// The open database and its key spaces by name.
struct OpenDatabase {
    // Declared first, so that it ends before the database.
    merger: TableMerger,
    commits: CommitGate,
    spaces: HashMap<String, Keyspace>,
    database: Database,
}

impl FjallStore {
    /// Opens the store in directory `path`, or creates it.
    /// Fails with [`ErrorKind::Unavailable`] if another process has it open, and [`ErrorKind::Corrupt`] if it cannot be
    /// read.
    pub fn open(path: &Path, options: &StoreOptions) -> Result<Self> {
        let files = RwLock::new(Some(open_files(path, options)?));
        let (damage, path) = (watch::channel(None).0, path.to_path_buf());
        let (views, open) = Default::default();
        Ok(FjallStore(Arc::new(StoreInner { path, options: *options, damage, files, views, open })))
    }

    /// Calls `work` with the open database, which stays open during the call.
    fn with<T>(&self, work: impl FnOnce(&OpenDatabase) -> Result<T>) -> Result<T> {
        match &*self.0.files.try_read().unwrap_or_else(|| leave_runtime(|| self.0.files.read())) {
            Some(files) => self.beside_workers(&files.database, &files.merger.state, || work(files)),
            None => Err(Error::new(ErrorKind::Io, format!("the key-value store {} is closed", self.0.path.display()))),
        }
    }

    /// Runs work that may wait for a flush or a merge. They lock out all reads while they synchronise tables and free
    /// memtables. Short reads run on the threads of the runtime, and so do Raft's heartbeats.
    fn beside_workers<T>(&self, database: &Database, merger: &MergerState, work: impl FnOnce() -> T) -> T {
        let is_flushing = database.write_buffer_size() > self.0.options.memtable_bytes;
        let is_busy = is_flushing || merger.merging.is_locked() || database.active_compactions() > 0;
        if is_busy { leave_runtime(work) } else { work() }
    }
}

/// Passes the other tasks of this thread to another one during `work`. That wakes a thread, which is too much for every read.
fn leave_runtime<T>(work: impl FnOnce() -> T) -> T {
    let has_threads = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if has_threads { tokio::task::block_in_place(work) } else { work() }
}

impl KvStore for FjallStore {
    fn closing(&self) -> ClosedSignal {
        ClosedSignal::new(&self.0.open)
    }

    fn path(&self) -> &Path {
        &self.0.path
    }

    fn options(&self) -> &StoreOptions {
        &self.0.options
    }

    fn damage(&self) -> watch::Receiver<Option<Error>> {
        self.0.damage.subscribe()
    }

    fn space(&self, name: &str) -> Result<Arc<dyn Kv>> {
        let kv = FjallKv { store: self.clone(), name: name.into() };
        let mut files = self.0.files.write();
        if let Some(OpenDatabase { spaces, database, .. }) = &mut *files
            && !spaces.contains_key(name)
        {
            let options = || space_options(self.0.options.memtable_bytes);
            let space = database.keyspace(name, options).map_err(|error| failed("open", &self.0.path, error))?;
            spaces.insert(name.to_owned(), space);
        }
        Ok(Arc::new(kv))
    }

    fn spaces(&self) -> Result<Vec<String>> {
        self.with(|files| Ok(files.spaces.keys().cloned().collect()))
    }

    fn is_outdated(&self, name: &str) -> Result<bool> {
        // fjall does not tell the size of a key space's memtable, but that of its tables.
        let compaction = space_options(self.0.options.memtable_bytes).compaction_strategy.get_config();
        let is_outdated = |space: &Keyspace| {
            space.config.filter_block_pinning_policy.contains(&false)
                || space.config.compaction_strategy.get_config() != compaction
        };
        self.with(|files| Ok(files.spaces.get(name).is_some_and(is_outdated)))
    }

    fn remove(&self, name: &str) -> Result<()> {
        let mut files = self.0.files.write();
        let Some(OpenDatabase { spaces, database, .. }) = &mut *files else { return Ok(()) };
        let Some(space) = spaces.remove(name) else { return Ok(()) };
        database.delete_keyspace(space).map_err(|error| failed("remove a key space of", &self.0.path, error))
    }

    fn sync(&self) -> Result<()> {
        self.with(|files| files.database.persist(SYNC).map_err(|error| failed("sync", &self.0.path, error)))
    }

    fn table_bytes(&self) -> Result<u64> {
        self.with(|files| Ok(files.spaces.values().map(Keyspace::disk_space).sum()))
    }

    fn compact(&self) -> Result<()> {
        let spaces: Vec<Keyspace> = self.with(|files| Ok(files.spaces.values().cloned().collect()))?;
        for space in spaces {
            let compacted = space.rotate_memtable().and_then(|_| space.major_compact());
            compacted.map_err(|error| failed("compact", &self.0.path, error))?;
        }
        Ok(())
    }

    fn drop_journals(&self) -> Result<bool> {
        let mut files = self.0.files.write();
        let Some(opened) = files.as_ref().filter(|_| Arc::strong_count(&self.0.views) == 1) else { return Ok(false) };
        opened.spaces.values().try_for_each(flush).map_err(|error| failed("flush", &self.0.path, error))?;
        // This closes the files.
        *files = None;
        fjall_journal::clear(&self.0.path)?;
        *files = Some(open_files(&self.0.path, &self.0.options)?);
        Ok(true)
    }
}

/// The filters and indexes of all tables stay in memory. They have megabytes, which is more than a shard of fjall's
/// cache keeps, so each lookup would read them again. fjall stores these options when it creates a key space.
fn space_options(memtable_bytes: u64) -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .max_memtable_size(memtable_bytes)
        .compaction_strategy(Arc::new(merger::last_resort(memtable_bytes)))
        // Most tables leave the first level without another merge.
        .data_block_compression_policy(CompressionPolicy::new([CompressionType::None, CompressionType::Lz4]))
        .filter_block_pinning_policy(PinningPolicy::all(true))
        .index_block_pinning_policy(PinningPolicy::all(true))
}

/// Creates a key space as release 0.1 does.
#[cfg(test)]
pub(crate) fn create_outdated_space(path: &Path, name: &str) {
    let database = Database::builder(path).open().expect("opens");
    database.keyspace(name, KeyspaceCreateOptions::default).expect("creates");
}

fn open_files(path: &Path, options: &StoreOptions) -> Result<OpenDatabase> {
    fjall_journal::check(path, options)?;
    let open = || {
        let builder = Database::builder(path)
            .cache_size(options.cache_bytes)
            .max_cached_files(Some((descriptors::limit() / 8).clamp(TABLE_FILES_MIN, TABLE_FILES_MAX)))
            .max_journaling_size(JOURNAL_BYTES_MAX)
            // Of several workers, one spins while the others compact.
            .worker_threads(1);
        let database = builder.open()?;
        let names = database.list_keyspace_names();
        let space = |name: &str| Ok((name.to_owned(), database.keyspace(name, KeyspaceCreateOptions::default)?));
        let spaces: HashMap<_, _> = names.iter().map(|name| space(name)).collect::<fjall::Result<_>>()?;
        Ok((spaces, database))
    };
    // fjall panics on some damaged files.
    let (spaces, database) = catch_unwind(AssertUnwindSafe(open)).map_or_else(
        |_| {
            let message = format!("open the key-value store {}: its files contradict each other", path.display());
            Err(Error::new(ErrorKind::Corrupt, message))
        },
        |opened| opened.map_err(|error| unreadable("open", path, error)),
    )?;
    let store = path.to_owned();
    let explain = move |error| {
        let cause = failed("merge the tables of", &store, error);
        tracing::error!("{cause}");
        failed("write", &store, fjall::Error::Poisoned)
    };
    let merger = TableMerger::start(database.clone(), options.memtable_bytes, explain)
        .io(|| format!("start a thread for the key-value store {}", path.display()))?;
    spaces.values().for_each(|space| merger.request(space));
    Ok(OpenDatabase { merger, commits: CommitGate::new(), spaces, database })
}

/// fjall leaves this to its worker, and sends it a message for each write to a full memtable. During a long flush they
/// would fill the worker's queue, and the worker would wait for ever to add its own next message.
fn seal_if_full(space: &Keyspace, memtable_bytes: u64) -> fjall::Result<()> {
    if space.tree.active_memtable().size() > memtable_bytes {
        space.rotate_memtable()?;
    }
    Ok(())
}

/// Writes the memtable of a key space into a table. No other thread may write at the same time, because a batch must
/// not be split.
fn flush(space: &Keyspace) -> fjall::Result<()> {
    space.tree.rotate_memtable();
    space.tree.flush(&space.tree.get_flush_lock(), 0)?;
    Ok(())
}

impl fmt::Debug for FjallStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FjallStore").field(&self.0.path).finish()
    }
}

/// One key space of a [`FjallStore`].
#[derive(Clone)]
pub struct FjallKv {
    store: FjallStore,
    name: Arc<str>,
}

impl fmt::Debug for FjallKv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FjallKv").field(&self.store.0.path).field(&self.name).finish()
    }
}

impl FjallKv {
    /// Calls `work` with the open database and this key space.
    fn with<T>(&self, work: impl FnOnce(&OpenDatabase, &Keyspace) -> Result<T>) -> Result<T> {
        self.store.with(|files| match files.spaces.get(&*self.name) {
            Some(space) => work(files, space),
            None => Err(Error::new(ErrorKind::Unavailable, format!("{self:?} was replaced"))),
        })
    }

    fn unreadable(&self, error: fjall::Error) -> Error {
        let error = unreadable("read", &self.store.0.path, error);
        if error.kind() == ErrorKind::Corrupt {
            self.store.0.damage.send_if_modified(|damage| damage.replace(error.clone()).is_none());
        }
        error
    }
}

impl KvRead for FjallKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = self.with(|_, space| space.get(key).map_err(|error| self.unreadable(error)))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn visit(&self, from: &[u8], to: &[u8], limit: usize, found: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        if from >= to {
            return Ok(());
        }
        self.with(|_, space| visit(space.range(from..to), limit, found).map_err(|error| self.unreadable(error)))
    }
}

impl Kv for FjallKv {
    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        let mode = match durability {
            Durability::Process => PersistMode::Buffer,
            Durability::Disk => SYNC,
        };
        if batch.changes.is_empty() {
            return if durability == Durability::Disk { self.store.sync() } else { Ok(()) };
        }
        let bytes = batch.changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len)).sum();
        let pause = self.with(|files, space| {
            if let Some(error) = files.merger.state.failure.get() {
                return Err(error.clone());
            }
            let mut writes = files.database.batch().durability(Some(mode));
            for (key, value) in last_of_each(batch.changes) {
                match value {
                    Some(value) => writes.insert(space, key, value),
                    None => writes.remove(space, key),
                }
            }
            let memtable = space.tree.active_memtable().id();
            let committed = files.commits.commit(&files.database, writes);
            let written = committed.and_then(|()| seal_if_full(space, self.store.0.options.memtable_bytes));
            written.map_err(|error| failed("write", &self.store.0.path, error))?;
            // fjall's worker may have been faster to seal it.
            if space.tree.active_memtable().id() != memtable {
                files.merger.request(space);
            }
            Ok(merger::pause_after(bytes, space.tree.l0_run_count()))
        })?;
        if !pause.is_zero() {
            #[expect(clippy::disallowed_methods, reason = "it waits for a real thread")]
            leave_runtime(|| std::thread::sleep(pause));
        }
        Ok(())
    }

    fn view(&self) -> Result<Box<dyn KvRead>> {
        self.with(|files, space| {
            let view = FjallView::new(self, files, space);
            Ok(Box::new(view) as Box<dyn KvRead>)
        })
    }
}

fn visit(range: fjall::Iter, limit: usize, found: &mut dyn FnMut(&[u8], &[u8])) -> fjall::Result<()> {
    range.take(limit).try_for_each(|guard| guard.into_inner().map(|(key, value)| found(&key, &value)))
}

type KeyChange = (Vec<u8>, Option<Vec<u8>>);

/// Keeps only the last change of each key. All changes of a fjall batch have the same sequence number, so a key may
/// occur only once.
fn last_of_each(changes: Vec<KeyChange>) -> Vec<KeyChange> {
    if changes.is_sorted_by(|one, next| one.0 < next.0) {
        return changes;
    }
    let mut place: HashMap<Vec<u8>, usize> = HashMap::with_capacity(changes.len());
    let mut last: Vec<KeyChange> = Vec::with_capacity(changes.len());
    for (key, value) in changes {
        match place.get(&key) {
            Some(&at) => last[at].1 = value,
            None => {
                place.insert(key.clone(), last.len());
                last.push((key, value));
            }
        }
    }
    last
}

/// Converts a read error. Unreadable sectors and missing files count as damage, like wrong content.
fn unreadable(what: &str, path: &Path, error: fjall::Error) -> Error {
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error))
            if fjall_journal::is_damage(&error) =>
        {
            Error::caused(ErrorKind::Corrupt, format!("{what} the key-value store {}", path.display()), error)
        }
        other => failed(what, path, other),
    }
}

fn failed(what: &str, path: &Path, error: fjall::Error) -> Error {
    let what = format!("{what} the key-value store {}", path.display());
    match error {
        fjall::Error::Io(error) | fjall::Error::Storage(fjall::LsmError::Io(error)) => Error::io(what, error),
        fjall::Error::Locked => {
            Error::new(ErrorKind::Unavailable, format!("{what}: another process has it open; stop it first"))
        }
        fjall::Error::Poisoned => {
            let why =
                "an earlier write failed, so the store refuses all writes; check the disk, then start the node again";
            Error::new(ErrorKind::Io, format!("{what}: {why}"))
        }
        fjall::Error::InvalidVersion(Some(_)) => Error::caused(ErrorKind::Protocol, what, error),
        other => Error::caused(ErrorKind::Corrupt, what, other),
    }
}
