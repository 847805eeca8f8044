//! [`RunMerge`]: merges sorted runs. It holds the next row of each.

use crate::error::Result;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fmt;

/// Keys with their values, in ascending order. No key occurs twice.
pub type SortedRun<'a, K, V> = Box<dyn Iterator<Item = Result<(K, V)>> + Send + Sync + 'a>;

/// Adds a later value of a key to an earlier one.
pub type Combiner<V> = fn(&mut V, V);

/// Yields each key of all runs once, in ascending order. After an error, its further rows are incomplete.
pub struct RunMerge<'a, K, V> {
    runs: Vec<SortedRun<'a, K, V>>,
    /// The next key of each run, with the index of that run.
    keys: BinaryHeap<Reverse<(K, usize)>>,
    /// The next value of each run.
    values: Vec<Option<V>>,
    combine: Combiner<V>,
}

impl<'a, K: Ord, V> RunMerge<'a, K, V> {
    /// Reads the first row of each run. The values of a key are combined in the order of the runs.
    pub fn new(runs: Vec<SortedRun<'a, K, V>>, combine: Combiner<V>) -> Result<Self> {
        let values = runs.iter().map(|_| None).collect();
        let mut merge = RunMerge { runs, keys: BinaryHeap::new(), values, combine };
        for run in 0..merge.runs.len() {
            merge.advance(run)?;
        }
        Ok(merge)
    }

    /// The smallest key that is left.
    pub fn peek(&self) -> Option<&K> {
        self.keys.peek().map(|Reverse((key, _))| key)
    }

    /// Removes the smallest key with its combined values.
    pub fn pop(&mut self) -> Result<Option<(K, V)>> {
        let Some((key, mut value)) = self.pop_row()? else { return Ok(None) };
        while self.peek() == Some(&key)
            && let Some((_, later)) = self.pop_row()?
        {
            (self.combine)(&mut value, later);
        }
        Ok(Some((key, value)))
    }

    fn pop_row(&mut self) -> Result<Option<(K, V)>> {
        let Some(Reverse((key, run))) = self.keys.pop() else { return Ok(None) };
        let value = self.values[run].take().expect("each key has a value");
        self.advance(run)?;
        Ok(Some((key, value)))
    }

    fn advance(&mut self, run: usize) -> Result<()> {
        if let Some((key, value)) = self.runs[run].next().transpose()? {
            self.keys.push(Reverse((key, run)));
            self.values[run] = Some(value);
        }
        Ok(())
    }
}

impl<K: Ord, V> Iterator for RunMerge<'_, K, V> {
    type Item = Result<(K, V)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.pop().transpose()
    }
}

impl<K, V> fmt::Debug for RunMerge<'_, K, V> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("RunMerge").field("runs", &self.runs.len()).finish_non_exhaustive()
    }
}
