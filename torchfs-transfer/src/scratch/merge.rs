//! [`RunMerge`]: merges sorted runs. It holds the next item of each.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use torchfs_core::Result;

/// Its methods get a function that reads the next item of the run with a number.
#[derive(Debug)]
pub struct RunMerge<T> {
    heads: BinaryHeap<Reverse<(T, usize)>>,
}

impl<T: Ord> RunMerge<T> {
    pub fn new(runs: usize, mut read: impl FnMut(usize) -> Result<Option<T>>) -> Result<Self> {
        let mut heads = BinaryHeap::new();
        for run in 0..runs {
            heads.extend(read(run)?.map(|item| Reverse((item, run))));
        }
        Ok(RunMerge { heads })
    }

    pub fn peek(&self) -> Option<&T> {
        self.heads.peek().map(|Reverse((item, _))| item)
    }

    /// Removes the smallest item.
    pub fn pop(&mut self, read: impl FnOnce(usize) -> Result<Option<T>>) -> Result<Option<T>> {
        let Some(Reverse((item, run))) = self.heads.pop() else { return Ok(None) };
        self.heads.extend(read(run)?.map(|next| Reverse((next, run))));
        Ok(Some(item))
    }
}
