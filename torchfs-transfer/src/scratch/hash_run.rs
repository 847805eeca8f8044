//! [`HashRun`]: an immutable part of a table on the disk, sorted by the hashes of its keys.
//!
//! Hashes are uniform, so each has a home slot in proportion to its value. An entry is in that slot, or right after its
//! predecessor. A search therefore needs no index, and normally one read.

use super::file::{READ_AHEAD_BYTES, ScratchBytes, ScratchCursor};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use torchfs_core::Result;
use torchfs_protocol::external_sort::{RunMerge, SortedRun};

/// A slot has a hash and the offset of a value.
const SLOT_BYTES: usize = 24;

const SLOTS_PER_READ: usize = 16;

/// The offset in a slot without an entry.
const EMPTY: u64 = u64::MAX;

/// 128 bits, so that collisions do not occur.
pub type KeyHash = (u64, u64);

#[derive(Debug)]
pub struct HashRun {
    slots: ScratchBytes,
    home_slots: u64,
    pub entries: u64,
}

impl HashRun {
    /// `entries` has ascending hashes, each with the offset of its value.
    pub fn of(entries: impl ExactSizeIterator<Item = (KeyHash, u64)>) -> Self {
        let mut run = HashRun::with_room(entries.len() as u64);
        entries.for_each(|(hash, offset)| run.append(hash, offset));
        run.slots.free_memory();
        run
    }

    /// Keeps the greatest offset of each hash. The result is incomplete once `is_cancelled` is set.
    pub fn merge(runs: &[Arc<HashRun>], is_cancelled: &AtomicBool) -> Result<Self> {
        let entries = runs.iter().map(|run| run.read_entries()).collect();
        let mut merge = RunMerge::new(entries, |offset: &mut u64, later| *offset = later.max(*offset))?;
        let mut merged = HashRun::with_room(runs.iter().map(|run| run.entries).sum());
        while let Some((hash, offset)) = merge.pop()?
            && !is_cancelled.load(Relaxed)
        {
            merged.append(hash, offset);
        }
        merged.slots.free_memory();
        Ok(merged)
    }

    /// The offset of a hash.
    pub fn find(&self, wanted: KeyHash) -> Result<Option<u64>> {
        let mut cursor = ScratchCursor::new(self.home_offset(wanted), SLOTS_PER_READ * SLOT_BYTES);
        loop {
            match self.next_slot(&mut cursor)?.filter(|(_, offset)| *offset != EMPTY) {
                Some((hash, _)) if hash < wanted => {}
                Some((hash, offset)) if hash == wanted => return Ok(Some(offset)),
                _ => return Ok(None),
            }
        }
    }

    fn with_room(entries_max: u64) -> Self {
        HashRun { slots: ScratchBytes::default(), home_slots: entries_max + entries_max / 4, entries: 0 }
    }

    fn home_offset(&self, (high, _): KeyHash) -> u64 {
        ((u128::from(high) * u128::from(self.home_slots)) >> 64) as u64 * SLOT_BYTES as u64
    }

    fn append(&mut self, hash: KeyHash, offset: u64) {
        let home_offset = self.home_offset(hash);
        while self.slots.end() < home_offset {
            self.slots.append([EMPTY.to_le_bytes(); 3].as_flattened());
        }
        let (high, low) = hash;
        self.slots.append([high, low, offset].map(u64::to_le_bytes).as_flattened());
        self.entries += 1;
    }

    fn read_entries(&self) -> SortedRun<'_, KeyHash, u64> {
        let mut cursor = ScratchCursor::new(0, 8 * READ_AHEAD_BYTES);
        let slots = std::iter::from_fn(move || self.next_slot(&mut cursor).transpose());
        Box::new(slots.filter(|slot| !matches!(slot, Ok((_, EMPTY)))))
    }

    fn next_slot(&self, cursor: &mut ScratchCursor) -> Result<Option<(KeyHash, u64)>> {
        if cursor.position() >= self.slots.end() {
            return Ok(None);
        }
        let mut number = || cursor.array(&self.slots).map(u64::from_le_bytes);
        Ok(Some(((number()?, number()?), number()?)))
    }
}
