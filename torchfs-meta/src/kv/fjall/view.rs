//! [`FjallView`]: a key space at one point in time.

use super::{FjallKv, MergerState, OpenDatabase, visit};
use crate::kv::KvRead;
use fjall::{AbstractTree, Database, Keyspace, Readable, Snapshot};
use lsm_tree::{InternalValue, Tree};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::Result;

type Records = Box<dyn Iterator<Item = lsm_tree::Result<InternalValue>>>;

/// Reads one version of the tree. lsm-tree does not export the type of a version.
type VersionReader = Box<dyn Fn(Range<Vec<u8>>) -> Records + Send + Sync>;

pub(super) struct FjallView {
    source: ViewSource,
    space: Keyspace,
    database: Database,
    merger: Arc<MergerState>,
    kv: FjallKv,
    // Declared after the fields that keep files open.
    _open: Arc<()>,
}

enum ViewSource {
    /// It keeps all later memtables and tables too. When it ends, they are freed under the lock that every read needs.
    Snapshot(Snapshot),
    /// It keeps only its own. Its lookups are slower, because they use no filters.
    Version(VersionReader),
}

impl FjallView {
    pub(super) fn new(kv: &FjallKv, files: &OpenDatabase, space: &Keyspace) -> Self {
        FjallView {
            source: ViewSource::Snapshot(files.commits.snapshot(&files.database)),
            space: space.clone(),
            database: files.database.clone(),
            merger: files.merger.state.clone(),
            kv: kv.clone(),
            _open: kv.store.0.views.clone(),
        }
    }

    fn read<T>(&self, work: impl FnOnce() -> fjall::Result<T>) -> Result<T> {
        self.kv.store.beside_workers(&self.database, &self.merger, work).map_err(|error| self.kv.unreadable(error))
    }
}

impl fmt::Debug for FjallView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FjallView").field(&self.kv).finish()
    }
}

impl KvRead for FjallView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let value = self.read(|| match &self.source {
            ViewSource::Snapshot(snapshot) => snapshot.get(&self.space, key),
            ViewSource::Version(records) => {
                let found = records(key.to_vec()..[key, &[0]].concat()).next().transpose()?;
                Ok(found.map(|record| record.value))
            }
        })?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn visit(&self, from: &[u8], to: &[u8], limit: usize, found: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        if from >= to {
            return Ok(());
        }
        self.read(|| match &self.source {
            ViewSource::Snapshot(snapshot) => visit(snapshot.range(&self.space, from..to), limit, found),
            ViewSource::Version(records) => {
                for record in records(from.to_vec()..to.to_vec()).take(limit) {
                    let InternalValue { key, value } = record?;
                    found(&key.user_key, &value);
                }
                Ok(())
            }
        })
    }

    fn prolong(&mut self) {
        let ViewSource::Snapshot(snapshot) = &self.source else { return };
        let seqno = snapshot.seqno();
        let find = || self.space.tree.get_version_history_lock().get_version_for_snapshot(seqno);
        let version = self.kv.store.beside_workers(&self.database, &self.merger, find);
        self.source = ViewSource::Version(Box::new(move |keys| {
            Box::new(Tree::create_internal_range(version.clone(), &keys, seqno, None))
        }));
    }
}
