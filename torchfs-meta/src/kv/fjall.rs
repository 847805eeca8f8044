//! [`Kv`] on fjall 3. Only this file uses fjall.
//!
//! A [`FjallStore`] is one directory with one journal. Each [`FjallKv`] in it is a separate key space. Batches are
//! atomic only within one key space: after a power cut, two key spaces of one store may be at different points.

use super::{ClosedSignal, Durability, Kv, KvEngine, KvRead, KvStore, StoreOptions, WriteBatch, fjall_journal};
use fjall::compaction::Leveled;
use fjall::config::PinningPolicy;
use fjall::{AbstractTree, Database, Keyspace, KeyspaceCreateOptions, PersistMode, Readable, Snapshot};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;
use torchfs_protocol::{Error, ErrorKind, Result, descriptors};

/// Maximum size of journals that wait for tables to be written. fjall rotates its journal every 64 MB.
const JOURNAL_BYTES_MAX: u64 = 256 << 20;

/// Number of open table files per store: an eighth of the process's descriptors, within these bounds. fjall needs 10.
const TABLE_FILES_MIN: usize = 10;
const TABLE_FILES_MAX: usize = 256;

/// The size of a table, in memtables. The first level holds four tables, and every fourth flush rewrites all of it. With
/// smaller tables, compaction would fall behind: fjall compacts only once after each flush.
const TABLE_MEMTABLES: u64 = 2;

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
    spaces: HashMap<String, Keyspace>,
    database: Database,
}

impl FjallStore {
    /// Opens the store in directory `path`, or creates it.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if another process has it open, [`ErrorKind::Corrupt`] if it cannot be read, otherwise an I/O
    /// error.
    pub fn open(path: &Path, options: &StoreOptions) -> Result<Self> {
        let files = RwLock::new(Some(open_files(path, options)?));
        let (damage, path) = (watch::channel(None).0, path.to_path_buf());
        let (views, open) = Default::default();
        Ok(FjallStore(Arc::new(StoreInner { path, options: *options, damage, files, views, open })))
    }

    /// Calls `work` with the open database, which stays open during the call.
    fn with<T>(&self, work: impl FnOnce(&OpenDatabase) -> Result<T>) -> Result<T> {
        match &*self.0.files.read() {
            Some(files) => work(files),
            None => Err(Error::new(ErrorKind::Io, format!("the key-value store {} is closed", self.0.path.display()))),
        }
    }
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
        if let Some(OpenDatabase { spaces, database }) = &mut *files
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
        let Some(OpenDatabase { spaces, database }) = &mut *files else { return Ok(()) };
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
        .compaction_strategy(Arc::new(Leveled::default().with_table_target_size(TABLE_MEMTABLES * memtable_bytes)))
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
        let spaces = names.iter().map(|name| space(name)).collect::<fjall::Result<_>>()?;
        Ok(OpenDatabase { spaces, database })
    };
    // fjall panics on some damaged files.
    catch_unwind(AssertUnwindSafe(open)).map_or_else(
        |_| {
            let message = format!("open the key-value store {}: its files contradict each other", path.display());
            Err(Error::new(ErrorKind::Corrupt, message))
        },
        |opened| opened.map_err(|error| unreadable("open", path, error)),
    )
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
        self.with(|files, space| {
            let mut writes = files.database.batch().durability(Some(mode));
            for (key, value) in last_of_each(batch.changes) {
                match value {
                    Some(value) => writes.insert(space, key, value),
                    None => writes.remove(space, key),
                }
            }
            writes.commit().map_err(|error| failed("write", &self.store.0.path, error))
        })
    }

    fn view(&self) -> Result<Box<dyn KvRead>> {
        self.with(|files, space| {
            let (snapshot, space, kv) = (files.database.snapshot(), space.clone(), self.clone());
            Ok(Box::new(FjallView { snapshot, space, kv, _open: self.store.0.views.clone() }) as Box<dyn KvRead>)
        })
    }
}

/// A key space at one point in time.
struct FjallView {
    snapshot: Snapshot,
    space: Keyspace,
    kv: FjallKv,
    // Declared after the fields that keep files open.
    _open: Arc<()>,
}

impl fmt::Debug for FjallView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FjallView").field(&self.kv).finish()
    }
}

impl KvRead for FjallView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = self.snapshot.get(&self.space, key).map_err(|error| self.kv.unreadable(error))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn visit(&self, from: &[u8], to: &[u8], limit: usize, found: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        if from >= to {
            return Ok(());
        }
        let range = self.snapshot.range(&self.space, from..to);
        visit(range, limit, found).map_err(|error| self.kv.unreadable(error))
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{DamagePolicy, conformance};

    const OPTIONS: StoreOptions = StoreOptions {
        cache_bytes: 1 << 20,
        memtable_bytes: 1 << 20,
        durability: Durability::Process,
        damage: DamagePolicy::Refuse,
    };

    fn store(directory: &tempfile::TempDir) -> FjallStore {
        FjallStore::open(directory.path(), &OPTIONS).expect("opens")
    }

    /// A counter of this thread's reads and writes.
    fn thread_bytes(name: &str) -> u64 {
        let io = std::fs::read_to_string("/proc/thread-self/io").expect("reads");
        io.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).expect("a number")
    }

    #[test]
    fn the_bytes_written_for_a_name_grow_slowly_with_the_number_of_names() {
        // As many names as fill a memtable. With memtables of 16 MiB, the sizes would be 100,000 and a million.
        const NAMES: u32 = 100;
        let directory = tempfile::tempdir().expect("directory");
        let store = FjallStore::open(directory.path(), &StoreOptions { memtable_bytes: 128 << 10, ..OPTIONS });
        let store = store.expect("opens");
        let kv = store.space("state").expect("space");
        let space = store.with(|files| Ok(files.spaces["state"].clone())).expect("is open");
        let start = thread_bytes("wchar: ");
        let mut bytes_per_name = Vec::new();
        for round in 0..60 {
            // A name in a snapshot has records in seven tables.
            let record = |table: u8, name: u32| ([&[table][..], &name.to_be_bytes()].concat(), Some(vec![table; 40]));
            let names = || round * NAMES..(round + 1) * NAMES;
            let changes = (0..7).flat_map(|table| names().map(move |name| record(table, name))).collect();
            kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
            // This is what fjall's worker does.
            flush(&space).expect("flushes");
            space.tree.compact(space.config.compaction_strategy.clone(), 0).expect("compacts");
            bytes_per_name.push((thread_bytes("wchar: ") - start) / u64::from((round + 1) * NAMES));
        }
        let (few, many) = (bytes_per_name[5], bytes_per_name[59]);
        assert!(2 * many < 5 * few, "{few} bytes for each of few names, {many} for each of ten times as many");
    }

    #[test]
    fn a_key_space_for_another_size_of_memtables_is_outdated() {
        let directory = tempfile::tempdir().expect("directory");
        // As releases 0.2 and 0.3 create it.
        let earlier = || space_options(16 << 20).compaction_strategy(Arc::new(Leveled::default()));
        drop(Database::builder(directory.path()).open().expect("opens").keyspace("earlier", earlier).expect("creates"));
        for (memtable_bytes, is_outdated) in [(16 << 20, false), (64 << 20, true), (16 << 20, false)] {
            let store = FjallStore::open(directory.path(), &StoreOptions { memtable_bytes, ..OPTIONS }).expect("opens");
            store.space("new").expect("space");
            assert_eq!(["earlier", "new"].map(|name| store.is_outdated(name).expect("reads")), [true, is_outdated]);
        }
    }

    #[test]
    fn a_lookup_reads_no_filter_although_the_cache_is_too_small_for_it() {
        let read_bytes = || thread_bytes("rchar: ");
        let directory = tempfile::tempdir().expect("directory");
        let open =
            || FjallStore::open(directory.path(), &StoreOptions { cache_bytes: 1024, ..OPTIONS }).expect("opens");
        let key = |number: u32| number.to_be_bytes().to_vec();
        create_outdated_space(directory.path(), "outdated");
        let store = open();
        for name in ["outdated", "new"] {
            let changes = (0..20_000).map(|number| (key(2 * number), Some(Vec::new()))).collect();
            store.space(name).expect("space").write(WriteBatch { changes }, Durability::Process).expect("writes");
            let space = store.with(|files| Ok(files.spaces[name].clone())).expect("is open");
            flush(&space).expect("flushes");
            // The table leaves the first level, whose filters fjall always keeps.
            space.tree.compact(Arc::new(Leveled::default()), 0).expect("compacts");
        }
        assert!(store.drop_journals().expect("flushes"));
        let [outdated, new] = ["outdated", "new"].map(|name| {
            let (kv, before) = (store.space(name).expect("space"), read_bytes());
            (0..100).for_each(|number| assert_eq!(kv.get(&key(2 * number + 1)).expect("reads"), None));
            read_bytes() - before
        });
        // A filter has more than 20 KB. The few absent keys that pass it cost a block of 4 KB.
        assert!(outdated > 2_000_000 && new < 100_000, "{outdated} and {new} bytes");
    }

    #[test]
    fn conforms() {
        conformance::run(|| {
            let directory = tempfile::tempdir().expect("directory");
            let kv = store(&directory).space("test").expect("space");
            (directory, kv)
        });
    }

    #[test]
    fn what_was_written_is_there_after_opening_again() {
        let directory = tempfile::tempdir().expect("directory");
        for round in 0..5u8 {
            let store = store(&directory);
            let kv = store.space("a").expect("space");
            for earlier in 0..round {
                assert_eq!(kv.get(&[earlier]).expect("reads"), Some(vec![earlier; 100]));
            }
            let durability = if round % 2 == 0 { Durability::Process } else { Durability::Disk };
            kv.write(WriteBatch { changes: vec![(vec![round], Some(vec![round; 100]))] }, durability).expect("writes");
        }
    }

    #[test]
    fn a_removed_space_is_gone_but_its_views_are_readable() {
        let directory = tempfile::tempdir().expect("directory");
        {
            let store = store(&directory);
            let kv = store.space("old").expect("space");
            kv.write(WriteBatch { changes: vec![(b"k".to_vec(), Some(b"v".to_vec()))] }, Durability::Disk)
                .expect("writes");
            let view = kv.view().expect("view");
            store.remove("old").expect("removes");
            assert!(!store.spaces().expect("is open").contains(&"old".to_string()));
            assert_eq!(view.get(b"k").expect("reads"), Some(b"v".to_vec()));
        }
        assert!(store(&directory).spaces().expect("is open").is_empty());
        assert_eq!(store(&directory).space("old").expect("space").get(b"k").expect("reads"), None);
    }

    #[test]
    fn journals_are_dropped_and_nothing_else() {
        let directory = tempfile::tempdir().expect("directory");
        let journal_bytes = || std::fs::metadata(directory.path().join("0.jnl")).expect("is there").len();
        let put = |kv: &Arc<dyn Kv>, key: u8| {
            kv.write(WriteBatch { changes: vec![(vec![key], Some(vec![key; 100]))] }, Durability::Process)
        };
        for round in 0..3u8 {
            let store = store(&directory);
            let (one, other) = (store.space("one").expect("space"), store.space("other").expect("space"));
            put(&one, round).expect("writes");
            put(&other, round).expect("writes");
            let view = one.view().expect("view");
            assert!(!store.drop_journals().expect("waits for the view"));
            drop(view);
            store.compact().expect("compacts");
            assert!(store.drop_journals().expect("drops"));
            assert_eq!(journal_bytes(), 0);
            put(&one, 100 + round).expect("writes");
            for kv in [&one, &other] {
                assert!((0..=round).all(|key| kv.get(&[key]).expect("reads") == Some(vec![key; 100])));
            }
            assert_eq!(one.get(&[100 + round]).expect("reads"), Some(vec![100 + round; 100]));
        }
    }

    #[test]
    fn a_store_in_use_is_refused() {
        let directory = tempfile::tempdir().expect("directory");
        let _held = store(&directory);
        let error = FjallStore::open(directory.path(), &OPTIONS).expect_err("in use");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
    }
}
