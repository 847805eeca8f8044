//! [`GroupedState`]: the state as the state machine sees it while it applies a group of entries.
//!
//! Each entry reads the same bytes as if all earlier ones were written. So the state does not depend on the grouping,
//! and a record that each entry changes is written once.

use crate::kv::{Durability, Kv, KvRead, WriteBatch};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use torchfs_protocol::Result;

/// The cache starts again when it has this many records. It takes none with a longer value.
const CACHED_RECORDS_MAX: usize = 4096;
const CACHED_VALUE_BYTES_MAX: usize = 512;

/// Changes on top of a key space. Nothing else may write to that key space.
#[derive(Debug)]
pub(super) struct GroupedState {
    kv: Arc<dyn Kv>,
    /// `None` deletes a key.
    unwritten: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    unwritten_bytes: usize,
    /// What the key space has under keys that were read lately. Each entry reads the counters and its directories.
    cache: Mutex<HashMap<Vec<u8>, Option<Vec<u8>>>>,
}

impl GroupedState {
    pub(super) fn new(kv: Arc<dyn Kv>) -> Self {
        GroupedState { kv, unwritten: BTreeMap::new(), unwritten_bytes: 0, cache: Mutex::default() }
    }

    pub(super) fn add(&mut self, WriteBatch { changes }: WriteBatch) {
        let bytes = changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len));
        self.unwritten_bytes += bytes.sum::<usize>();
        if self.unwritten.is_empty() {
            // This is much faster for a large batch.
            self.unwritten = changes.into_iter().collect();
        } else {
            self.unwritten.extend(changes);
        }
    }

    /// The size of the changes since the last write.
    pub(super) fn unwritten_bytes(&self) -> usize {
        self.unwritten_bytes
    }

    /// Writes all changes as one batch. It must not be used after an error.
    pub(super) fn write(&mut self) -> Result<()> {
        let changes: Vec<_> = std::mem::take(&mut self.unwritten).into_iter().collect();
        let cache = self.cache.get_mut();
        if changes.len() > CACHED_RECORDS_MAX / 2 {
            cache.clear();
        }
        for (key, value) in &changes {
            if !is_cacheable(value.as_ref()) {
                cache.remove(key);
            } else if let Some(cached) = cache.get_mut(key) {
                cached.clone_from(value);
            }
        }
        self.unwritten_bytes = 0;
        self.kv.write(WriteBatch { changes }, Durability::Process)
    }
}

fn is_cacheable(value: Option<&Vec<u8>>) -> bool {
    value.is_none_or(|value| value.len() <= CACHED_VALUE_BYTES_MAX)
}

impl KvRead for GroupedState {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut cache = self.cache.lock();
        if let Some(known) = self.unwritten.get(key).or_else(|| cache.get(key)) {
            return Ok(known.clone());
        }
        let value = self.kv.get(key)?;
        if is_cacheable(value.as_ref()) {
            if cache.len() == CACHED_RECORDS_MAX {
                cache.clear();
            }
            cache.insert(key.to_vec(), value.clone());
        }
        Ok(value)
    }

    fn visit(&self, from: &[u8], to: &[u8], limit: usize, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        if from >= to {
            return Ok(());
        }
        let changes = self.unwritten.range::<[u8], _>((Bound::Included(from), Bound::Excluded(to)));
        let changes = changes.map(|(key, value)| (&key[..], value.as_deref()));
        crate::kv::visit_changed(&*self.kv, changes, (from, to), limit, visit)
    }
}
