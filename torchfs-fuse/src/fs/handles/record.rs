//! The slot of an open file or directory in the journal.

use super::{AccessMode, Handle, OpenFile};
use crate::fs::caller::WriterProcesses;
use crate::journal::{JournalSlot, SlotTable};
use torchfs_core::{File, InodeId};

/// The words of a slot.
pub(super) const NUMBER_AT: usize = 0;
pub(super) const INODE_AT: usize = 1;
pub(super) const REQUEST_AT: usize = 2;
const FLAGS_AT: usize = 3;
const WRITERS_AT: usize = 4;

const DIRECTORY: u64 = 1;
const WRITABLE: u64 = 2;
const READABLE: u64 = 4;
const DIRECT: u64 = 8;
const EXECUTED: u64 = 16;
const LOST: u64 = 32;

/// Adds the slot of a handle that `request` has opened. Files of `.torchfs` get none.
pub(super) fn insert(table: &'static SlotTable, number: u64, request: u64, handle: &Handle) -> Option<JournalSlot> {
    let open = match handle {
        Handle::File(open) => open,
        Handle::Directory(dir) => {
            return Some(*dir.slot.get_or_init(|| table.insert(&[number, dir.ino.0, request, DIRECTORY])));
        }
        _ => return None,
    };
    let flag = |is_set: bool, flag: u64| if is_set { flag } else { 0 };
    let flags = flag(open.access == AccessMode::Write, WRITABLE)
        | flag(open.is_readable, READABLE)
        | flag(open.is_direct, DIRECT)
        | flag(open.is_executed, EXECUTED);
    let [first, second, third, fourth] = open.writers.words();
    Some(table.insert(&[number, open.file.ino().0, request, flags, first, second, third, fourth]))
}

pub(super) fn update_writers(slot: JournalSlot, writers: &WriterProcesses) {
    (WRITERS_AT..).zip(writers.words()).for_each(|(at, word)| slot.set(at, word));
}

pub(super) fn is_directory(slot: JournalSlot) -> bool {
    slot.get(FLAGS_AT) & DIRECTORY != 0
}

/// A file that programs have opened through an earlier server.
#[derive(Debug)]
pub struct InheritedFile {
    pub number: u64,
    pub ino: InodeId,
    slot: JournalSlot,
}

impl InheritedFile {
    /// `None` for a directory, and for a handle that an earlier server has given up.
    pub(super) fn of(slot: JournalSlot) -> Option<Self> {
        let file = InheritedFile { number: slot.get(NUMBER_AT), ino: InodeId(slot.get(INODE_AT)), slot };
        (slot.get(FLAGS_AT) & (DIRECTORY | LOST) == 0).then_some(file)
    }

    pub fn reopen(&self, file: File) -> OpenFile {
        let has = |flag: u64| self.slot.get(FLAGS_AT) & flag != 0;
        OpenFile {
            writers: WriterProcesses::from_words(std::array::from_fn(|at| self.slot.get(WRITERS_AT + at))),
            is_readable: has(READABLE),
            is_direct: has(DIRECT),
            is_executed: has(EXECUTED),
            ..OpenFile::new(file, if has(WRITABLE) { AccessMode::Write } else { AccessMode::Read })
        }
    }

    /// Makes it [lost](Handle::Lost) also for all later servers.
    pub fn give_up(&self) {
        self.slot.set(FLAGS_AT, self.slot.get(FLAGS_AT) | LOST);
    }
}
