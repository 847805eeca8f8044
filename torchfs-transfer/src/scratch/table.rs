//! [`ScratchTable`]: a hash table of any size, as a log-structured merge tree. The disk gets only sequential writes.
//!
//! Values are appended to a log, and hashes lead to their offsets: the latest in memory, the others in runs. A thread
//! merges runs, so that their number is logarithmic and no call waits for that.

use super::file::{ScratchBytes, ScratchCursor, encode, scratch_error};
use super::hash_run::{HashRun, KeyHash};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::JoinHandle;
use torchfs_core::Result;

/// Hashes in memory; about 4 MiB. Tests have less, so that their small trees reach the disk.
const LATEST_MAX: usize = if cfg!(test) { 16 } else { 100_000 };

/// With so many runs, each of which has an open file, an insertion waits for the merge.
const RUNS_MAX: usize = 32;

/// Most values are shorter, and need one read.
const VALUE_READ_BYTES: usize = 128;

#[derive(Debug)]
pub struct ScratchTable<K: ?Sized, V> {
    /// They have random keys, so no input can make hashes collide or cluster.
    hashers: [RandomState; 2],
    levels: Mutex<TableLevels>,
    entries: PhantomData<fn(&K) -> V>,
}

/// A moment in the life of a table. The default is its beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TableMark(u64);

#[derive(Debug, Default)]
struct TableLevels {
    /// A removal appends `None`.
    values: ScratchBytes,
    latest: BTreeMap<KeyHash, u64>,
    /// The oldest first, each with the moment after its latest entry.
    runs: Vec<(Arc<HashRun>, TableMark)>,
    /// The runs that a thread merges.
    merge: Option<(Range<usize>, JoinHandle<Result<HashRun>>)>,
    is_dropped: Arc<AtomicBool>,
}

impl<K: ?Sized, V> Default for ScratchTable<K, V> {
    fn default() -> Self {
        ScratchTable { hashers: Default::default(), levels: Mutex::default(), entries: PhantomData }
    }
}

impl<K: Serialize + ?Sized, V: Serialize + DeserializeOwned> ScratchTable<K, V> {
    /// Hides an earlier value of the key.
    pub fn insert(&self, key: &K, value: &V) -> Result<()> {
        self.levels.lock().append(self.hash(key)?, &Some(value))
    }

    pub fn remove(&self, key: &K) -> Result<Option<V>> {
        let removed = self.get(key)?;
        if removed.is_some() {
            self.levels.lock().append(self.hash(key)?, &None::<V>)?;
        }
        Ok(removed)
    }

    pub fn get(&self, key: &K) -> Result<Option<V>> {
        self.get_since(key, TableMark::default())
    }

    pub fn contains(&self, key: &K) -> Result<bool> {
        Ok(self.get(key)?.is_some())
    }

    pub fn mark(&self) -> TableMark {
        TableMark(self.levels.lock().values.end())
    }

    /// [`ScratchTable::get`] for a key that was not inserted before `mark`. It reads no older part of the table.
    pub fn get_since(&self, key: &K, mark: TableMark) -> Result<Option<V>> {
        let levels = self.levels.lock();
        let Some(offset) = levels.find(self.hash(key)?, mark)? else { return Ok(None) };
        ScratchCursor::new(offset, VALUE_READ_BYTES).item(&levels.values)
    }

    fn hash(&self, key: &K) -> Result<KeyHash> {
        let key = encode(key)?;
        Ok(self.hashers.each_ref().map(|hasher| hasher.hash_one(&key)).into())
    }
}

impl TableLevels {
    fn find(&self, hash: KeyHash, mark: TableMark) -> Result<Option<u64>> {
        if let Some(offset) = self.latest.get(&hash) {
            return Ok(Some(*offset));
        }
        let runs = self.runs.iter().rev().take_while(|(_, end)| *end > mark);
        runs.map(|(run, _)| run.find(hash)).find_map(Result::transpose).transpose()
    }

    fn append(&mut self, hash: KeyHash, value: &impl Serialize) -> Result<()> {
        let offset = self.values.end();
        self.values.push(value)?;
        self.latest.insert(hash, offset);
        if self.latest.len() < LATEST_MAX {
            return Ok(());
        }
        let run = HashRun::of(std::mem::take(&mut self.latest).into_iter());
        self.runs.push((Arc::new(run), TableMark(self.values.end())));
        self.finish_merge()?;
        self.start_merge()
    }

    fn finish_merge(&mut self) -> Result<()> {
        let is_full = self.runs.len() >= RUNS_MAX;
        if let Some((merged, thread)) = self.merge.take_if(|(_, thread)| is_full || thread.is_finished()) {
            let run = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            let (_, end) = self.runs[merged.end - 1];
            self.runs.splice(merged, [(Arc::new(run), end)]);
        }
        Ok(())
    }

    /// Merges from the oldest run that is no larger than all later ones together.
    fn start_merge(&mut self) -> Result<()> {
        let mut later_entries: u64 = self.runs.iter().map(|(run, _)| run.entries).sum();
        let first = self.runs.iter().position(|(run, _)| {
            later_entries -= run.entries;
            run.entries <= later_entries
        });
        if let (Some(first), None) = (first, &self.merge) {
            let runs: Vec<_> = self.runs[first..].iter().map(|(run, _)| Arc::clone(run)).collect();
            let is_dropped = Arc::clone(&self.is_dropped);
            let builder = std::thread::Builder::new().name("scratch-merge".to_owned());
            let thread = builder.spawn(move || HashRun::merge(&runs, &is_dropped)).map_err(scratch_error)?;
            self.merge = Some((first..self.runs.len(), thread));
        }
        Ok(())
    }
}

impl Drop for TableLevels {
    fn drop(&mut self) {
        self.is_dropped.store(true, Relaxed);
        if let Some((_, thread)) = self.merge.take() {
            drop(thread.join());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use std::collections::HashMap;

    #[test]
    fn a_table_equals_a_hash_map_and_keeps_little_in_memory() {
        let table = ScratchTable::<u16, Vec<u8>>::default();
        let mut model = HashMap::new();
        let mut first_marks = HashMap::new();
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..8000 {
            let key = random.random_range(0..3000);
            let mark = *first_marks.entry(key).or_insert_with(|| table.mark());
            assert_eq!(table.get(&key).unwrap().as_ref(), model.get(&key));
            assert_eq!(table.get_since(&key, mark).unwrap().as_ref(), model.get(&key));
            if random.random_ratio(1, 5) {
                assert_eq!(table.remove(&key).unwrap(), model.remove(&key));
            } else {
                let value = vec![random.random(); random.random_range(0..400)];
                table.insert(&key, &value).unwrap();
                model.insert(key, value);
            }
            let levels = table.levels.lock();
            assert!(levels.latest.len() < LATEST_MAX && levels.runs.len() <= RUNS_MAX + 1);
        }
    }

    #[test]
    fn a_search_since_a_mark_reads_no_older_run() {
        let table = ScratchTable::<usize, ()>::default();
        (0..LATEST_MAX).for_each(|key| table.insert(&key, &()).unwrap());
        assert_eq!([table.get(&0).unwrap(), table.get_since(&0, table.mark()).unwrap()], [Some(()), None]);
    }
}
