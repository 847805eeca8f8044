//! [`ExternalSort`]: a merge sort for more rows than fit into memory. It blocks its thread.
//!
//! The latest rows are in memory, and the others in sorted runs on disk. A failed write loses no row.

mod merge;

pub use merge::{Combiner, RunMerge, SortedRun};

use crate::error::{Error, ErrorKind, Result};
use crate::spool::Spool;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::path::Path;

/// So many runs of one level are merged into one of the next. Each is an open file.
const MERGED_RUNS: usize = 16;

/// The rows that fit into memory fill so many blocks. A merge has one block of each run in memory.
const BLOCKS_IN_MEMORY: usize = 128;

const BLOCK_ROWS_MIN: usize = 8;

/// Where rows go that exceed the memory.
#[derive(Clone, Copy, Debug)]
pub struct SpillSettings<'a> {
    /// The directory of the temporary files.
    pub directory: &'a Path,
    /// The additions that one sort keeps in memory.
    pub run_additions: usize,
}

/// A key or a value that a sort can move to disk.
pub trait Spillable: Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<T: Serialize + DeserializeOwned + Send + Sync + 'static> Spillable for T {}

/// Collects keys with values in any order, and combines the values of equal keys.
#[derive(Debug)]
pub struct ExternalSort<'a, K, V> {
    spill: Option<SpillSettings<'a>>,
    combine: Combiner<V>,
    recent: BTreeMap<K, V>,
    additions: usize,
    /// The oldest first.
    runs: Vec<SpilledRun>,
}

#[derive(Debug)]
struct SpilledRun {
    /// The number of merges that have made it.
    level: u32,
    spool: Spool,
}

impl<'a, K: Ord + Spillable, V: Spillable> ExternalSort<'a, K, V> {
    /// Without `spill`, all rows stay in memory.
    pub fn new(spill: Option<SpillSettings<'a>>, combine: Combiner<V>) -> Self {
        ExternalSort { spill, combine, recent: BTreeMap::new(), additions: 0, runs: Vec::new() }
    }

    /// Adds a row. After an error of a temporary file, the sort still has all rows, and keeps further ones in memory.
    pub fn add(&mut self, key: K, value: V) -> Result<()> {
        match self.recent.entry(key) {
            Entry::Vacant(entry) => _ = entry.insert(value),
            Entry::Occupied(mut entry) => (self.combine)(entry.get_mut(), value),
        }
        self.additions += 1;
        let Some(spill) = self.spill.filter(|spill| self.additions >= spill.run_additions) else { return Ok(()) };

        let written = self.write_recent(spill).and_then(|()| self.merge_full_levels(spill));
        if written.is_err() {
            self.spill = None;
        }
        written
    }

    /// All rows, in the order of their keys.
    pub fn into_rows(self) -> Result<RunMerge<'static, K, V>> {
        let mut runs: Vec<SortedRun<'static, K, V>> = self.runs.into_iter().map(|run| read_run(run.spool)).collect();
        runs.push(Box::new(self.recent.into_iter().map(Ok)));
        RunMerge::new(runs, self.combine)
    }

    fn write_recent(&mut self, spill: SpillSettings<'_>) -> Result<()> {
        let spool = write_run(spill, self.recent.iter().map(Ok))?;
        self.runs.push(SpilledRun { level: 0, spool });
        self.recent.clear();
        self.additions = 0;
        Ok(())
    }

    fn merge_full_levels(&mut self, spill: SpillSettings<'_>) -> Result<()> {
        while let Some(runs @ [first, .., last]) = self.runs.last_chunk::<MERGED_RUNS>()
            && first.level == last.level
        {
            let level = first.level + 1;
            let runs = runs.iter().map(|run| read_run::<K, V>(&run.spool)).collect();
            let spool = write_run(spill, RunMerge::new(runs, self.combine)?)?;
            self.runs.truncate(self.runs.len() - MERGED_RUNS);
            self.runs.push(SpilledRun { level, spool });
        }
        Ok(())
    }
}

fn write_run<R: Serialize>(spill: SpillSettings<'_>, mut rows: impl Iterator<Item = Result<R>>) -> Result<Spool> {
    let block_rows = (spill.run_additions / BLOCKS_IN_MEMORY).max(BLOCK_ROWS_MIN);
    let mut spool = Spool::create(spill.directory)?;
    loop {
        let block: Vec<R> = rows.by_ref().take(block_rows).collect::<Result<_>>()?;
        if block.is_empty() {
            return Ok(spool);
        }
        let bytes = postcard::to_vec(&block);
        spool.push(&bytes.map_err(|error| Error::caused(ErrorKind::Corrupt, "encode the rows of a sort", error))?)?;
    }
}

fn read_run<'a, K: Spillable, V: Spillable>(spool: impl Borrow<Spool> + Send + Sync + 'a) -> SortedRun<'a, K, V> {
    let mut offset = 0;
    let mut block = Vec::new().into_iter();
    let mut next_row = move || -> Result<Option<(K, V)>> {
        if block.as_slice().is_empty()
            && let Some(bytes) = spool.borrow().read_block(&mut offset)?
        {
            let rows: Vec<(K, V)> = postcard::from_bytes(&bytes)
                .map_err(|error| Error::caused(ErrorKind::Corrupt, "decode the rows of a sort", error))?;
            block = rows.into_iter();
        }
        Ok(block.next())
    };
    Box::new(std::iter::from_fn(move || next_row().transpose()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeId;
    use crate::placement::stable_hash;

    fn concatenate(earlier: &mut Vec<u64>, later: Vec<u64>) {
        earlier.extend(later);
    }

    fn rows_of<V: Spillable>(sort: ExternalSort<'_, u64, V>) -> Vec<(u64, V)> {
        sort.into_rows().unwrap().collect::<Result<_>>().unwrap()
    }

    #[test]
    fn rows_on_disk_are_those_in_memory_and_few_files_are_open() {
        let directory = tempfile::tempdir().unwrap();
        for (run_additions, additions, keys) in [(3, 0, 1), (3, 1000, 50), (100, 100, 4000), (100, 5000, 4000)] {
            let spill = SpillSettings { directory: directory.path(), run_additions };
            let mut sort = ExternalSort::new(Some(spill), concatenate);
            let mut expected = BTreeMap::<u64, Vec<u64>>::new();
            for number in 0..additions {
                let key = stable_hash(number, NodeId(1)) % keys;
                expected.entry(key).or_default().push(number);
                sort.add(key, vec![number]).unwrap();
                assert!(sort.recent.len() < run_additions && sort.runs.len() < 3 * MERGED_RUNS);
            }

            let mut rows = sort.into_rows().unwrap();
            for (key, values) in expected {
                assert_eq!(rows.peek(), Some(&key));
                assert_eq!(rows.pop().unwrap(), Some((key, values)));
            }
            assert_eq!(rows.pop().unwrap(), None);
        }
    }

    #[test]
    fn a_failed_write_is_reported_once_and_loses_no_row() {
        let directory = tempfile::tempdir().unwrap();
        let spill = SpillSettings { directory: directory.path(), run_additions: 10 };
        let mut sort = ExternalSort::new(Some(spill), |(), ()| ());
        (50..100).for_each(|key| sort.add(key, ()).unwrap());

        std::fs::remove_dir(directory.path()).unwrap();
        assert_eq!((0..50).filter_map(|key| sort.add(key, ()).err()).count(), 1);
        assert_eq!(rows_of(sort), Vec::from_iter((0..100).map(|key| (key, ()))));
    }

    #[test]
    fn a_failed_merge_loses_no_row() {
        let directory = tempfile::tempdir().unwrap();
        let spill = SpillSettings { directory: directory.path(), run_additions: 10 };
        let mut sort = ExternalSort::new(Some(spill), |(), ()| ());
        let keys = 0..MERGED_RUNS as u64;
        for key in keys.clone() {
            sort.add(key, ()).unwrap();
            sort.write_recent(spill).unwrap();
        }

        std::fs::remove_dir(directory.path()).unwrap();
        assert!(sort.merge_full_levels(spill).is_err());
        assert_eq!(rows_of(sort), Vec::from_iter(keys.map(|key| (key, ()))));
    }
}
