//! The interface to the embedded key-value store: ordered keys, atomic batches, consistent views.
//!
//! It is synchronous because both implementations read from memory or the local disk. Async callers run long work on
//! blocking threads.

#[cfg(test)]
pub(crate) mod conformance;
mod fjall;
mod fjall_journal;
pub mod memory;
mod overlay;

#[cfg(test)]
pub(crate) use self::fjall::create_outdated_space;
pub use self::fjall::{FjallEngine, FjallStore};
pub(crate) use overlay::visit_changed;

use std::fmt::Debug;
use std::path::Path;
use std::sync::{Arc, Weak};
use tokio::sync::watch;
use torchfs_protocol::{Error, Result};

/// A key and its value.
pub type KeyValue = (Vec<u8>, Vec<u8>);

/// A key after every key in use. All keys in use consist of a tag byte followed by names or numbers.
pub const END: [u8; 16] = [0xff; 16];

/// Read access to a live store or to a view of it.
pub trait KvRead: Debug + Send + Sync {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Calls `visit` with the key and value of at most `limit` entries with `from <= key < to`, in rising byte order of
    /// the keys.
    fn visit(&self, from: &[u8], to: &[u8], limit: usize, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<()>;

    /// Returns copies of the entries that [`KvRead::visit`] visits.
    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<KeyValue>> {
        let mut found = Vec::new();
        self.visit(from, to, limit, &mut |key, value| found.push((key.to_vec(), value.to_vec())))?;
        Ok(found)
    }

    /// Prepares a view for staying open while much is written. It then keeps nothing of those writes in memory.
    fn prolong(&mut self) {}
}

/// Changes that become visible and durable together.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteBatch {
    /// `Some` sets a value, `None` deletes the key. If a key occurs twice, the later change applies.
    pub changes: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

/// How durable a write is when it returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// It survives the end of the process, but perhaps not a power cut. Only the last batches can be lost, never
    /// earlier ones.
    Process,
    /// It survives a power cut, and so do all earlier batches.
    Disk,
}

/// What to do if a store lacks changes that were on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamagePolicy {
    /// Fail and leave the files unchanged.
    Refuse,
    /// Continue with what was written before the damage.
    Truncate,
}

/// Options for opening a store on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreOptions {
    /// Size of the block cache.
    pub cache_bytes: u64,
    /// Memtable size of new key spaces. A full memtable is written to a table.
    pub memtable_bytes: u64,
    /// The minimum durability of all writes.
    pub durability: Durability,
    /// What to do about damage.
    pub damage: DamagePolicy,
}

/// A key space with write access.
pub trait Kv: KvRead {
    /// Applies a batch atomically.
    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()>;

    /// Returns a consistent view of the current content.
    fn view(&self) -> Result<Box<dyn KvRead>>;
}

/// A directory with key spaces, each of which is a [`Kv`].
pub trait KvStore: Debug + Send + Sync {
    /// Returns a signal for the closing of the store. The signal does not keep the store open.
    fn closing(&self) -> ClosedSignal;

    /// The store's directory.
    fn path(&self) -> &Path;

    /// The options with which the store was opened.
    fn options(&self) -> &StoreOptions;

    /// The first damage that a read has found.
    fn damage(&self) -> watch::Receiver<Option<Error>>;

    /// Returns the key space of this name. Creates it if it does not exist.
    fn space(&self, name: &str) -> Result<Arc<dyn Kv>>;

    /// The names of all key spaces.
    fn spaces(&self) -> Result<Vec<String>>;

    /// Whether a key space has the options of an earlier release, with which large ones are slow, or those for another
    /// size of memtables. Only a copy into a new key space changes them.
    fn is_outdated(&self, _name: &str) -> Result<bool> {
        Ok(false)
    }

    /// Removes a key space and its content. Existing views of it stay readable.
    fn remove(&self, name: &str) -> Result<()>;

    /// Makes all previous writes durable. After a failure, the store refuses all writes.
    fn sync(&self) -> Result<()>;

    /// The size of all tables.
    fn table_bytes(&self) -> Result<u64>;

    /// Removes deleted and replaced values from the tables.
    fn compact(&self) -> Result<()>;

    /// Empties the journals. Reads and writes wait in the meantime. Returns false if nothing was done because a view is
    /// open. After a failure, the store is closed.
    fn drop_journals(&self) -> Result<bool>;
}

/// Opens stores on a disk.
pub trait KvEngine: Debug + Send + Sync {
    /// Whether directory `path` contains a store.
    fn exists(&self, path: &Path) -> Result<bool>;

    /// Opens the store in directory `path`, or creates it. It is [`Unavailable`](torchfs_protocol::ErrorKind::Unavailable) if
    /// another process has it open, and [`Corrupt`](torchfs_protocol::ErrorKind::Corrupt) if it cannot be read.
    fn open(&self, path: &Path, options: &StoreOptions) -> Result<Arc<dyn KvStore>>;
}

/// Reports when a store is closed, which happens when its last handle is dropped.
#[derive(Debug)]
pub struct ClosedSignal(Weak<()>);

impl ClosedSignal {
    /// Reports when the last clone of `open` is dropped.
    pub fn new(open: &Arc<()>) -> Self {
        ClosedSignal(Arc::downgrade(open))
    }

    /// Whether the store is closed, so that its directory can be opened again.
    pub fn is_closed(&self) -> bool {
        self.0.strong_count() == 0
    }
}
