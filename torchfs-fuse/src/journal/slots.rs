//! [`SlotTable`]: records of a fixed number of words, in shared memory.
//!
//! The first word of a slot in use is not 0. It is stored last, so a process that dies leaves a whole record or none.
//! Nothing frees a slot implicitly: a server that fails must leave all of them to the next.

use super::crash_points::crash_point;
use parking_lot::Mutex;
use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};

/// The words in front of each table. The first is the number of slots that were ever used.
const HEAD_WORDS: usize = 8;

pub struct SlotTable {
    used: &'static AtomicU64,
    words: &'static [AtomicU64],
    width: usize,
    free: Mutex<Vec<usize>>,
}

/// One record.
#[derive(Clone, Copy, Debug)]
pub struct JournalSlot {
    table: &'static SlotTable,
    pub index: usize,
}

/// The size of tables with these numbers of slots and words.
pub fn bytes_of(tables: &[(usize, usize)]) -> usize {
    tables.iter().map(|(slots, width)| HEAD_WORDS + slots * width).sum::<usize>() * size_of::<u64>()
}

/// Maps the tables at the start of a file, until the process ends.
#[expect(unsafe_code, reason = "the standard library has no mmap(2)")]
pub fn map<const N: usize>(file: &File, tables: [(usize, usize); N]) -> io::Result<[&'static SlotTable; N]> {
    let (bytes, access) = (bytes_of(&tables), libc::PROT_READ | libc::PROT_WRITE);
    if file.metadata()?.len() < bytes as u64 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    // SAFETY: the kernel chooses the address, so no memory in use is replaced. The mapping is aligned to a page, lies
    // within a file that nobody shortens, and is never removed. All bytes are valid atomics.
    let mut rest: &'static [AtomicU64] = unsafe {
        let start = libc::mmap(std::ptr::null_mut(), bytes, access, libc::MAP_SHARED, file.as_raw_fd(), 0);
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        // A core dump would allocate all its pages.
        libc::madvise(start, bytes, libc::MADV_DONTDUMP);
        std::slice::from_raw_parts(start.cast(), bytes / size_of::<u64>())
    };
    Ok(tables.map(|(slots, width)| {
        let own;
        (own, rest) = rest.split_at(HEAD_WORDS + slots * width);
        &*Box::leak(Box::new(SlotTable { used: &own[0], words: &own[HEAD_WORDS..], width, free: Mutex::default() }))
    }))
}

impl SlotTable {
    pub fn at(&'static self, index: usize) -> JournalSlot {
        JournalSlot { table: self, index }
    }

    fn slots(&'static self) -> impl DoubleEndedIterator<Item = JournalSlot> {
        (0..self.used.load(Ordering::Acquire) as usize).map(|index| self.at(index))
    }

    /// Call this once, before the first insertion.
    pub fn find_free_slots(&'static self) {
        *self.free.lock() = self.slots().rev().filter(|slot| slot.get(0) == 0).map(|slot| slot.index).collect();
    }

    /// The slots in use.
    pub fn occupied(&'static self) -> impl Iterator<Item = JournalSlot> {
        self.slots().filter(|slot| slot.get(0) != 0)
    }

    /// Adds a record. Missing words are 0.
    ///
    /// # Panics
    /// If the table is full. The kernel and metadata reach their own limits long before.
    pub fn insert(&'static self, words: &[u64]) -> JournalSlot {
        let reused = self.free.lock().pop();
        let slot = self.at(reused.unwrap_or_else(|| self.used.fetch_add(1, Ordering::AcqRel) as usize));
        (1..self.width).for_each(|at| slot.word(at).store(words.get(at).copied().unwrap_or(0), Ordering::Relaxed));
        slot.set(0, words[0]);
        slot
    }
}

impl fmt::Debug for SlotTable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("SlotTable").field("used", self.used).finish_non_exhaustive()
    }
}

impl JournalSlot {
    pub fn word(self, at: usize) -> &'static AtomicU64 {
        &self.table.words[self.index * self.table.width + at]
    }

    pub fn get(self, at: usize) -> u64 {
        self.word(at).load(Ordering::Acquire)
    }

    /// Stores a word after all earlier ones.
    pub fn set(self, at: usize, word: u64) {
        crash_point();
        self.word(at).store(word, Ordering::Release);
        crash_point();
    }

    /// Removes the record. No copy of the slot may be used afterwards.
    pub fn free(self) {
        self.set(0, 0);
        self.table.free.lock().push(self.index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_mapping_finds_the_records_and_reuses_the_free_slots() {
        let (file, tables) = (tempfile::tempfile().expect("a file"), [(4, 3), (2, 2)]);
        assert!(map(&file, tables).is_err(), "the file is too short");
        file.set_len(bytes_of(&tables) as u64).expect("grows");
        let [first, other] = map(&file, tables).expect("maps");
        let slots = [[1, 2, 3], [4, 5, 6], [7, 8, 9]].map(|words| first.insert(&words));
        other.insert(&[10, 11]);
        slots[1].free();
        let [first, other] = map(&file, tables).expect("maps");
        first.find_free_slots();
        assert_eq!(first.insert(&[12]).index, 1);
        let words: Vec<_> = first.occupied().map(|slot| [0, 1, 2].map(|at| slot.get(at))).collect();
        assert_eq!(words, [[1, 2, 3], [12, 0, 0], [7, 8, 9]]);
        assert_eq!(other.occupied().map(|slot| slot.get(1)).collect::<Vec<_>>(), [11]);
    }
}
