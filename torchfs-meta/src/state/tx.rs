//! [`Tx`]: pending writes on top of a read-only view, with savepoints.
//!
//! The state machine accesses the store only through this type. It turns every failure of the store into
//! [`TxError::Broken`], which cannot be confused with the outcome of an operation.

use super::key::Key;
use super::read_ahead::ReadAhead;
use super::record::SnapshotSummary;
use super::scope_cache::ScopeCache;
use super::tree_cache::TreeCache;
use super::walk_cache::WalkCache;
use crate::kv::{KeyValue, KvRead, WriteBatch, visit_changed};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::ops::Range;
use torchfs_protocol::holder_waits::{UNKNOWN_HOLDER, blocked_error};
use torchfs_protocol::meta::maintenance::ChangeAuthor;
use torchfs_protocol::meta::{DelegationId, Timestamp};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{ClientId, Error, ErrorKind, InodeId, Result};

/// The first byte of every record: its format version.
const FORMAT: u8 = 1;

/// Most records fit into this many bytes, so their buffers need not grow.
const RECORD_BYTES_USUAL: usize = 120;

/// Why an operation did not complete.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) enum TxError {
    /// The operation failed with this error. Every replica gets the same result. Errors of checks are outcomes, too.
    Refused(#[from] Error),
    /// The store of this replica failed, or holds an invalid record. [`Tx`] marks such errors.
    Broken(Error),
}

impl From<TxError> for Error {
    fn from(abort: TxError) -> Self {
        match abort {
            TxError::Refused(error) | TxError::Broken(error) => error,
        }
    }
}

/// The result of a step of an operation.
pub(super) type TxResult<T> = Result<T, TxError>;

/// Fails the operation with an error.
pub(super) fn fail<T>(kind: ErrorKind, message: impl Into<String>) -> TxResult<T> {
    Err(TxError::Refused(Error::new(kind, message)))
}

/// Reports an invalid record.
pub(super) fn broken<T>(message: impl Into<String>) -> TxResult<T> {
    Err(TxError::Broken(Error::new(ErrorKind::Corrupt, message)))
}

/// Encodes a record with its format byte.
pub(super) fn encode<T: Serialize>(record: &T) -> TxResult<Vec<u8>> {
    let mut bytes = Vec::with_capacity(RECORD_BYTES_USUAL);
    append(record, &mut bytes).map(|()| bytes)
}

fn append<T: Serialize>(record: &T, bytes: &mut Vec<u8>) -> TxResult<()> {
    bytes.push(FORMAT);
    let failed = |error| TxError::Broken(Error::caused(ErrorKind::Corrupt, "encode a metadata record", error));
    postcard::to_extend(record, bytes).map_err(failed)
}

/// Decodes what [`encode`] made.
pub(super) fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> TxResult<T> {
    let Some((&FORMAT, body)) = bytes.split_first() else {
        let message = format!(
            "metadata record {key:02x?} is not of format {FORMAT}; this program is too old or the disk is damaged"
        );
        return broken(message);
    };
    match postcard::take_from_bytes(body) {
        Ok((record, [])) => Ok(record),
        Ok((_, rest)) => broken(format!("metadata record {key:02x?} has {} bytes too many", rest.len())),
        Err(error) => {
            let message = format!("metadata record {key:02x?} cannot be read");
            Err(TxError::Broken(Error::caused(ErrorKind::Corrupt, message, error)))
        }
    }
}

/// Where the new value of a key is in [`Tx::values`]; `None` deletes the key.
type PendingValue = Option<Range<usize>>;

/// Pending writes on top of a view.
#[derive(Debug)]
pub(super) struct Tx<'a> {
    base: &'a dyn KvRead,
    /// Copies of records in `base`.
    ahead: Vec<ReadAhead>,
    pending: BTreeMap<Key, PendingValue>,
    /// All values that were written, one after the other.
    values: Vec<u8>,
    /// The previous pending value of each written key, newest last.
    undo: Vec<(Key, Option<PendingValue>)>,
    /// The value of [`Tx::format_level`], once it is read.
    pub(super) known_format_level: OnceCell<u32>,
    pub(super) walks: WalkCache,
    pub(super) tree: TreeCache,
    /// The summary of snapshots when the command first read it.
    pub(super) snapshots: OnceCell<Option<SnapshotSummary>>,
    /// The scope of the sender's token, if it has one.
    pub(super) scope: Option<ScopeCache>,
    /// The client whose command is applied.
    pub(super) client: Option<ClientId>,
    /// Its sender, from format level 11 on.
    pub(super) author: Option<ChangeAuthor>,
    /// Its cluster time.
    pub(super) now: Timestamp,
    /// How many extent chunks the command has read so far: see [`super::extent`].
    pub(super) extent_chunks_read: usize,
    /// The work of the command for other names and attributes of files: see [`super::name_search`].
    pub(super) searched_entries: usize,
    /// The first inode that the command has created.
    pub(super) first_new_inode: Option<InodeId>,
    /// The reserved number that the next new name gets, in a sequence.
    pub(super) given_inode: Option<InodeId>,
    /// The delegation because of which a query was refused.
    pub(super) blocking: Cell<Option<BlockingDelegation>>,
}

/// A delegation that a request of another client must wait for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BlockingDelegation {
    pub id: DelegationId,
    /// What the request needs of it.
    pub ino: InodeId,
}

impl BlockingDelegation {
    /// Clients repeat a request after this error.
    pub fn error(self) -> Error {
        blocked_error(self.ino, UNKNOWN_HOLDER)
    }
}

/// A position in the undo list to roll back to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Savepoint(usize);

impl<'a> Tx<'a> {
    pub(super) fn new(base: &'a dyn KvRead) -> Self {
        let (ahead, pending, values, undo, walks, tree) = Default::default();
        Tx {
            base,
            ahead,
            pending,
            values,
            undo,
            known_format_level: OnceCell::new(),
            walks,
            tree,
            snapshots: OnceCell::new(),
            scope: None,
            client: None,
            author: None,
            now: Timestamp::default(),
            extent_chunks_read: 0,
            searched_entries: 0,
            first_new_inode: None,
            given_inode: None,
            blocking: Cell::new(None),
        }
    }

    /// The sender's token, if it has a scope.
    pub(super) fn scoped_token(&self) -> Option<TokenId> {
        self.scope.as_ref().map(|scope| scope.token)
    }

    pub(super) fn get<T: DeserializeOwned>(&self, key: &[u8]) -> TxResult<Option<T>> {
        self.get_with(key, |bytes| decode(key, bytes))
    }

    /// Like [`Tx::get`], for a key whose records have several types.
    pub(super) fn get_with<T>(&self, key: &[u8], read: impl Fn(&[u8]) -> TxResult<T>) -> TxResult<Option<T>> {
        let known = match self.pending.get(&Key::of(&[key])) {
            Some(pending) => Some(self.value(pending)),
            None => self.ahead.iter().find_map(|ahead| ahead.get(key)),
        };
        match known {
            Some(bytes) => bytes.map(read).transpose(),
            None => self.base.get(key).map_err(TxError::Broken)?.map(|bytes| read(&bytes)).transpose(),
        }
    }

    fn value(&self, pending: &PendingValue) -> Option<&[u8]> {
        pending.clone().map(|range| &self.values[range])
    }

    /// Makes [`Tx::get`] cheap for the keys that begin with a prefix and one of these inodes. It changes no result.
    pub(super) fn read_ahead(&mut self, prefix: &[u8], inodes: &[InodeId]) -> TxResult<()> {
        let records = self.read_stored(prefix, inodes.iter().copied())?;
        self.ahead.push(records);
        Ok(())
    }

    /// Reads the records whose keys begin with a prefix and one of these inodes, without the pending writes.
    pub(super) fn read_stored(&self, prefix: &[u8], inodes: impl Iterator<Item = InodeId>) -> TxResult<ReadAhead> {
        let mut numbers: Vec<u64> = inodes.map(|ino| ino.0).collect();
        numbers.sort_unstable();
        ReadAhead::read(self.base, prefix, &numbers).map_err(TxError::Broken)
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.pending.is_empty()
    }

    pub(super) fn put<T: Serialize>(&mut self, key: impl AsRef<[u8]>, record: &T) -> TxResult<()> {
        let start = self.values.len();
        append(record, &mut self.values)?;
        self.change(key.as_ref(), Some(start..self.values.len()));
        Ok(())
    }

    /// Stores a record that [`encode`] returned.
    pub(super) fn put_encoded(&mut self, key: impl AsRef<[u8]>, record: &[u8]) {
        let start = self.values.len();
        self.values.extend_from_slice(record);
        self.change(key.as_ref(), Some(start..self.values.len()));
    }

    pub(super) fn delete(&mut self, key: impl AsRef<[u8]>) {
        self.change(key.as_ref(), None);
    }

    /// Deletes a record that is rarely there, without a write otherwise.
    pub(super) fn delete_if_present(&mut self, key: impl AsRef<[u8]>) -> TxResult<()> {
        if self.get_with(key.as_ref(), |_| Ok(()))?.is_some() {
            self.delete(key);
        }
        Ok(())
    }

    fn change(&mut self, key: &[u8], value: PendingValue) {
        let key = Key::of(&[key]);
        let before = self.pending.insert(key.clone(), value);
        self.undo.push((key, before));
    }

    /// Reads at most `limit` entries with `from <= key < to`, including pending writes.
    pub(super) fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> TxResult<Vec<KeyValue>> {
        self.read_range(from, to, limit, |key, value| Ok((key.to_vec(), value.to_vec())))
    }

    /// Like [`Tx::scan`], but without copying the bytes.
    pub(super) fn read_range<T>(
        &self,
        from: &[u8],
        to: &[u8],
        limit: usize,
        read: impl Fn(&[u8], &[u8]) -> TxResult<T>,
    ) -> TxResult<Vec<T>> {
        let (mut found, mut failure) = (Vec::new(), None);
        self.visit(from, to, limit, &mut |key, value| match read(key, value) {
            Ok(record) => found.push(record),
            Err(error) => drop(failure.get_or_insert(error)),
        })?;
        failure.map_or(Ok(found), Err)
    }

    fn visit(&self, from: &[u8], to: &[u8], limit: usize, visit: &mut dyn FnMut(&[u8], &[u8])) -> TxResult<()> {
        if from >= to || limit == 0 {
            return Ok(());
        }
        let changes = self.pending.range(Key::of(&[from])..Key::of(&[to]));
        let changes = changes.map(|(key, pending)| (&**key, self.value(pending)));
        visit_changed(self.base, changes, (from, to), limit, visit).map_err(TxError::Broken)
    }

    pub(super) fn savepoint(&self) -> Savepoint {
        Savepoint(self.undo.len())
    }

    pub(super) fn rollback(&mut self, to: Savepoint) {
        while self.undo.len() > to.0 {
            match self.undo.pop() {
                Some((key, Some(before))) => self.pending.insert(key, before),
                Some((key, None)) => self.pending.remove(&key),
                None => break,
            };
        }
    }

    /// All entries with `from <= key < to`, of which it reads `page` at a time. It ends after an error.
    pub(super) fn entries<'t>(
        &'t self,
        from: &[u8],
        to: &[u8],
        page: usize,
    ) -> impl Iterator<Item = TxResult<KeyValue>> + use<'t, 'a> {
        let to = Key::of(&[to]);
        let mut next = Some(from.to_vec());
        let pages = std::iter::from_fn(move || {
            let found = self.scan(&next.take()?, &to, page);
            let full = found.as_ref().ok().filter(|found| found.len() == page);
            next = full.and_then(|found| Some(successor(&found.last()?.0)));
            Some(found)
        });
        pages.flat_map(|page| page.map_or_else(|error| vec![Err(error)], |page| page.into_iter().map(Ok).collect()))
    }

    /// Returns the writes in key order.
    pub(super) fn into_batch(self) -> WriteBatch {
        let changes = self.pending.iter().map(|(key, value)| (key.to_vec(), self.value(value).map(<[u8]>::to_vec)));
        WriteBatch { changes: changes.collect() }
    }
}

/// The smallest key after `key`.
pub(super) fn successor(key: &[u8]) -> Vec<u8> {
    let mut next = key.to_vec();
    next.push(0);
    next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::memory::MemoryKv;
    use crate::kv::{Durability, Kv};

    #[test]
    fn scan_shows_the_store_as_if_the_writes_were_done() {
        let kv = MemoryKv::new();
        let stored = (0u8..20).map(|key| (vec![key], Some(encode(&key).expect("encodes"))));
        kv.write(WriteBatch { changes: stored.collect() }, Durability::Process).expect("writes");
        let mut tx = Tx::new(&kv);
        (0..10).for_each(|key| tx.delete(vec![key]));
        tx.put(vec![12, 0], &99u8).expect("puts");
        tx.put(vec![30], &30u8).expect("puts");
        for limit in 1..20 {
            let keys: Vec<_> = tx.scan(&[0], &[40], limit).expect("scans").into_iter().map(|(key, _)| key).collect();
            let all = (10..=12).map(|key| vec![key]).chain([vec![12, 0]]).chain((13..20).map(|key| vec![key]));
            assert_eq!(keys, all.chain([vec![30]]).take(limit).collect::<Vec<_>>());
        }
    }

    #[test]
    fn rollback_leaves_nothing_behind() {
        let kv = MemoryKv::new();
        let mut tx = Tx::new(&kv);
        tx.put(vec![1], &1u8).expect("puts");
        let savepoint = tx.savepoint();
        tx.put(vec![1], &2u8).expect("puts");
        tx.put(vec![2], &2u8).expect("puts");
        tx.delete(vec![1]);
        tx.rollback(savepoint);
        assert_eq!(tx.get::<u8>(&[1]).expect("reads"), Some(1));
        assert_eq!(tx.into_batch().changes.len(), 1);
    }

    #[test]
    fn a_record_of_another_format_or_length_breaks_the_store() {
        assert!(matches!(decode::<u8>(b"k", &[2, 7]), Err(TxError::Broken(_))));
        assert!(matches!(decode::<u8>(b"k", &[FORMAT, 7, 7]), Err(TxError::Broken(_))));
        assert!(matches!(decode::<u8>(b"k", &[]), Err(TxError::Broken(_))));
    }
}
