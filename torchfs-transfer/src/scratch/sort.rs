//! [`ScratchSorter`]: an external merge sort for small items, such as names. It blocks its thread.

use super::file::{READ_AHEAD_BYTES, ScratchBytes, ScratchCursor};
use super::merge::RunMerge;
use serde::Serialize;
use serde::de::DeserializeOwned;
use torchfs_core::Result;

/// Items that are sorted in memory. Tests have less, so that their small directories need several runs.
const RUN_ITEMS: usize = if cfg!(test) { 100 } else { 100_000 };

/// Collects items in any order.
#[derive(Debug)]
pub struct ScratchSorter<T> {
    latest: Vec<T>,
    runs: WrittenRuns,
}

/// The items of a [`ScratchSorter`] in ascending order.
#[derive(Debug)]
pub struct SortedItems<T> {
    /// The run after the written ones.
    latest: std::vec::IntoIter<T>,
    runs: WrittenRuns,
    merge: RunMerge<T>,
}

#[derive(Debug, Default)]
struct WrittenRuns {
    bytes: ScratchBytes,
    /// The position in each run, and its end.
    cursors: Vec<(ScratchCursor, u64)>,
}

impl<T: Ord + Serialize + DeserializeOwned> ScratchSorter<T> {
    pub fn new() -> Self {
        ScratchSorter { latest: Vec::new(), runs: WrittenRuns::default() }
    }

    pub fn push(&mut self, item: T) -> Result<()> {
        if self.latest.len() == RUN_ITEMS {
            let cursor = ScratchCursor::new(self.runs.bytes.end(), READ_AHEAD_BYTES);
            self.latest.sort_unstable();
            self.latest.drain(..).try_for_each(|item| self.runs.bytes.push(&item))?;
            self.runs.cursors.push((cursor, self.runs.bytes.end()));
        }
        self.latest.push(item);
        Ok(())
    }

    pub fn sorted(self) -> Result<SortedItems<T>> {
        let ScratchSorter { mut latest, mut runs } = self;
        latest.sort_unstable();
        let mut latest = latest.into_iter();
        let merge = RunMerge::new(runs.cursors.len() + 1, |run| runs.next_item(run, &mut latest))?;
        Ok(SortedItems { latest, runs, merge })
    }
}

impl WrittenRuns {
    fn next_item<T: DeserializeOwned>(&mut self, run: usize, latest: &mut std::vec::IntoIter<T>) -> Result<Option<T>> {
        let Some((cursor, end)) = self.cursors.get_mut(run) else { return Ok(latest.next()) };
        (cursor.position() < *end).then(|| cursor.item(&self.bytes)).transpose()
    }
}

impl<T: Ord + DeserializeOwned> SortedItems<T> {
    pub fn peek(&self) -> Option<&T> {
        self.merge.peek()
    }

    pub fn pop(&mut self) -> Result<Option<T>> {
        self.merge.pop(|run| self.runs.next_item(run, &mut self.latest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    #[test]
    fn items_come_sorted_and_only_one_run_is_in_memory() {
        let mut random = StdRng::seed_from_u64(1);
        for count in [0, 1, RUN_ITEMS, RUN_ITEMS + 1, 2 * RUN_ITEMS, 30 * RUN_ITEMS + 7] {
            let item = |_| random.random_range(0..2000).to_string().repeat(200);
            let mut items: Vec<String> = (0..count).map(item).collect();
            let mut sorter = ScratchSorter::new();
            items.iter().for_each(|item| sorter.push(item.clone()).unwrap());
            assert!(sorter.latest.len() <= RUN_ITEMS);

            let mut sorted = sorter.sorted().unwrap();
            items.sort();
            for item in items {
                assert_eq!(sorted.peek(), Some(&item));
                assert_eq!(sorted.pop().unwrap(), Some(item));
            }
            assert_eq!(sorted.pop().unwrap(), None);
        }
    }
}
