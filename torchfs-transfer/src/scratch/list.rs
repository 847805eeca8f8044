//! [`ScratchList`]: items that are read in the order in which they were added.

use super::file::{READ_AHEAD_BYTES, ScratchBytes, ScratchCursor};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::marker::PhantomData;
use torchfs_core::Result;

/// A list that can be read any number of times, or emptied like a queue.
#[derive(Debug)]
pub struct ScratchList<T> {
    bytes: ScratchBytes,
    front: ScratchCursor,
    count: u64,
    items: PhantomData<fn() -> T>,
}

impl<T> Default for ScratchList<T> {
    fn default() -> Self {
        let front = ScratchCursor::new(0, READ_AHEAD_BYTES);
        ScratchList { bytes: ScratchBytes::default(), front, count: 0, items: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> ScratchList<T> {
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn push(&mut self, item: &T) -> Result<()> {
        self.bytes.push(item)?;
        self.count += 1;
        Ok(())
    }

    pub fn pop_front(&mut self) -> Result<Option<T>> {
        if self.count == 0 {
            return Ok(None);
        }
        self.count -= 1;
        self.front.item(&self.bytes).map(Some)
    }

    /// Removes the first items, up to `count_max`.
    pub fn take_front(&mut self, count_max: usize) -> Result<Vec<T>> {
        std::iter::from_fn(|| self.pop_front().transpose()).take(count_max).collect()
    }

    pub fn read(&self) -> impl Iterator<Item = Result<T>> {
        let mut cursor = ScratchCursor::new(self.front.position(), READ_AHEAD_BYTES);
        (0..self.count).map(move |_| cursor.item(&self.bytes))
    }
}
