//! [`SortedSums`]: sums by key that may exceed the memory, read once in the order of the keys. It is an external merge sort.

use super::spool::Spool;
use super::tx::{TxError, TxResult, decode, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::path::Path;
use torchfs_protocol::meta::TreeTotals;

/// So many runs of one level are merged into one of the next. Each is an open file.
const MERGED_RUNS: usize = 16;

/// Rows in a block of a run. A merge has one block of each run in memory.
const BLOCK_ROWS: usize = if cfg!(test) { 8 } else { 512 };

/// Keys with their values, in rising order. No key occurs twice.
pub(super) type Rows<'a, K, V> = Box<dyn Iterator<Item = TxResult<(K, V)>> + 'a>;

/// Where sums go that exceed the memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpillSettings<'a> {
    pub directory: &'a Path,
    /// The additions that one table keeps in memory.
    pub run_additions: usize,
}

pub(super) trait SumKey: Ord + Serialize + DeserializeOwned + 'static {}

impl<K: Ord + Serialize + DeserializeOwned + 'static> SumKey for K {}

/// A value to which later ones of the same key are added.
pub(super) trait Summand: Default + Serialize + DeserializeOwned + 'static {
    fn add(&mut self, later: Self);
}

impl Summand for () {
    fn add(&mut self, (): ()) {}
}

impl Summand for u64 {
    fn add(&mut self, later: u64) {
        *self = self.saturating_add(later);
    }
}

impl Summand for TreeTotals {
    fn add(&mut self, later: TreeTotals) {
        *self += later;
    }
}

impl<T: Serialize + DeserializeOwned + 'static> Summand for Vec<T> {
    fn add(&mut self, later: Vec<T>) {
        if self.is_empty() { *self = later } else { self.extend(later) }
    }
}

impl<A: Summand, B: Summand> Summand for (A, B) {
    fn add(&mut self, (first, second): (A, B)) {
        self.0.add(first);
        self.1.add(second);
    }
}

#[derive(Debug)]
pub(super) struct SortedSums<'a, K, V> {
    /// `None` keeps everything in memory.
    spill: Option<SpillSettings<'a>>,
    recent: BTreeMap<K, V>,
    additions: usize,
    /// The oldest first, each with the number of merges that have made it.
    runs: Vec<(u32, Spool)>,
}

impl<'a, K: SumKey, V: Summand> SortedSums<'a, K, V> {
    pub(super) fn new(spill: Option<SpillSettings<'a>>) -> Self {
        SortedSums { spill, recent: BTreeMap::new(), additions: 0, runs: Vec::new() }
    }

    pub(super) fn add(&mut self, key: K, value: V) -> TxResult<()> {
        self.recent.entry(key).or_default().add(value);
        self.additions += 1;
        let Some(spill) = self.spill.filter(|spill| self.additions >= spill.run_additions) else { return Ok(()) };

        self.additions = 0;
        let recent = Box::new(std::mem::take(&mut self.recent).into_iter().map(Ok));
        self.runs.push((0, write_run(spill.directory, recent)?));
        while let Some([(level, _), .., (last_level, _)]) = self.runs.last_chunk::<MERGED_RUNS>()
            && level == last_level
        {
            let level = level + 1;
            let runs = self.runs.split_off(self.runs.len() - MERGED_RUNS);
            let rows = merged::<K, V>(runs.into_iter().map(|(_, run)| read_run(run)).collect());
            self.runs.push((level, write_run(spill.directory, rows)?));
        }
        Ok(())
    }

    pub(super) fn into_rows(self) -> Rows<'static, K, V> {
        let mut all: Vec<Rows<'static, K, V>> = self.runs.into_iter().map(|(_, run)| read_run(run)).collect();
        all.push(Box::new(self.recent.into_iter().map(Ok)));
        merged(all)
    }
}

/// Each key of either side, with its values. It is a full outer join.
pub(super) fn join<'a, K: Ord + 'a, A: 'a, B: 'a>(
    left: Rows<'a, K, A>,
    right: Rows<'a, K, B>,
) -> Rows<'a, K, (Option<A>, Option<B>)> {
    let mut left = left.peekable();
    let mut right = right.peekable();
    Box::new(std::iter::from_fn(move || {
        let order = match (left.peek(), right.peek()) {
            (Some(Ok((one, _))), Some(Ok((other, _)))) => one.cmp(other),
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            (_, Some(Err(_))) | (None, _) => Ordering::Greater,
        };
        Some(match order {
            Ordering::Less => left.next()?.map(|(key, one)| (key, (Some(one), None))),
            Ordering::Greater => right.next()?.map(|(key, other)| (key, (None, Some(other)))),
            Ordering::Equal => {
                let (one, other) = left.next().zip(right.next())?;
                one.and_then(|(key, one)| Ok((key, (Some(one), Some(other?.1)))))
            }
        })
    }))
}

/// Whether both have the same keys and values.
pub(super) fn are_equal<'a, K: Ord + 'a, V: PartialEq + 'a>(
    left: Rows<'a, K, V>,
    right: Rows<'a, K, V>,
) -> TxResult<bool> {
    join(left, right).try_fold(true, |are_equal, row| row.map(|(_, (one, other))| are_equal && one == other))
}

fn merged<K: SumKey, V: Summand>(mut all: Vec<Rows<'static, K, V>>) -> Rows<'static, K, V> {
    if all.len() < 2 {
        return all.pop().unwrap_or_else(|| Box::new(std::iter::empty()));
    }
    let later = all.split_off(all.len() / 2);
    Box::new(join(merged(all), merged(later)).map(|row| {
        let (key, (earlier, later)) = row?;
        let mut sum = earlier.unwrap_or_default();
        sum.add(later.unwrap_or_default());
        Ok((key, sum))
    }))
}

fn write_run<K: SumKey, V: Summand>(directory: &Path, mut rows: Rows<'_, K, V>) -> TxResult<Spool> {
    let mut run = Spool::create(directory).map_err(TxError::Broken)?;
    loop {
        let block: Vec<(K, V)> = rows.by_ref().take(BLOCK_ROWS).collect::<TxResult<_>>()?;
        if block.is_empty() {
            return Ok(run);
        }
        run.push(&encode(&block)?).map_err(TxError::Broken)?;
    }
}

fn read_run<K: SumKey, V: Summand>(mut run: Spool) -> Rows<'static, K, V> {
    let blocks = std::iter::from_fn(move || run.pop().map_err(TxError::Broken).transpose());
    Box::new(blocks.flat_map(|block| match block.and_then(|bytes| decode::<Vec<(K, V)>>(&[], &bytes)) {
        Ok(rows) => rows.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::NodeId;
    use torchfs_protocol::placement::stable_hash;

    #[test]
    fn sums_on_disk_are_those_in_memory_and_few_files_are_open() {
        let directory = tempfile::tempdir().expect("directory");
        for (run_additions, additions, keys) in [(3, 0, 1), (3, 1000, 50), (100, 5000, 4000)] {
            let mut sums = SortedSums::new(Some(SpillSettings { directory: directory.path(), run_additions }));
            let mut expected = BTreeMap::<u64, Vec<u64>>::new();
            for number in 0..additions {
                let key = stable_hash(number, NodeId(1)) % keys;
                expected.entry(key).or_default().push(number);
                sums.add(key, vec![number]).expect("adds");
                assert!(sums.recent.len() < run_additions && sums.runs.len() < 3 * MERGED_RUNS);
            }
            let found: Vec<_> = sums.into_rows().collect::<TxResult<_>>().expect("reads");
            assert_eq!(found, Vec::from_iter(expected));
        }
    }
}
