//! Open directories, and the offsets of their entries.
//!
//! An offset is a hash of the entry's name. So it stays the same while other entries are added and removed, for every
//! descriptor, and after a remount. Metadata lists by name, so an offset must be converted back to a name: see
//! [`ListingCursor::position`].

use crate::journal::JournalSlot;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use torchfs_core::InodeId;
use torchfs_protocol::meta::{DirEntry, Name};
use xxhash_rust::xxh3::xxh3_64;

/// The offset after `..`. The offset after `.` is 1.
pub const DOTS_END: u64 = 2;

/// The offset after an entry. It fits into the signed numbers of telldir(3).
pub fn offset_after(name: &Name) -> u64 {
    offset_after_bytes(name.as_bytes())
}

pub fn offset_after_bytes(name: &[u8]) -> u64 {
    DOTS_END + 1 + (xxh3_64(name) >> 2)
}

/// A directory that is being listed.
#[derive(Debug)]
pub struct OpenDir {
    pub ino: InodeId,
    pub cursor: tokio::sync::Mutex<ListingCursor>,
    /// Whether the listing uses the pages of others. That needs a mount which hears of every change of the directory.
    pub shares_pages: bool,
    /// The slot of its handle, on a mount with a journal.
    pub slot: OnceLock<JournalSlot>,
}

impl OpenDir {
    pub fn new(ino: InodeId) -> Self {
        OpenDir { ino, cursor: tokio::sync::Mutex::default(), shares_pages: false, slot: OnceLock::new() }
    }

    /// For one request of a kernel that lists directories without opening them.
    pub fn without_handle(ino: InodeId) -> Self {
        OpenDir { shares_pages: true, ..OpenDir::new(ino) }
    }
}

/// Consecutive entries of a directory, sorted by name. A position is the number of entries before it.
#[derive(Debug, Default)]
pub struct ListingPage {
    /// The last name before the page. `None` for the first page.
    pub after: Option<Name>,
    pub entries: Vec<DirEntry>,
    /// Whether the directory has entries after the page.
    pub has_more: bool,
}

impl ListingPage {
    /// The name before a position.
    pub fn before(&self, position: usize) -> Option<&Name> {
        match position.checked_sub(1) {
            Some(last) => self.entries.get(last).map(|entry| &entry.name),
            None => self.after.as_ref(),
        }
    }

    /// The position after a name, if this page has what follows it: an entry, or the end of the directory.
    pub fn position_after(&self, name: &Name) -> Option<usize> {
        let position = self.entries.partition_point(|entry| entry.name <= *name);
        let is_inside = self.after.as_ref().is_none_or(|after| after <= name);
        (is_inside && (position < self.entries.len() || !self.has_more)).then_some(position)
    }
}

/// How far a listing has come.
#[derive(Debug, Default)]
pub struct ListingCursor {
    pub page: Arc<ListingPage>,
    /// The entries of the page in the latest reply.
    pub sent: Range<usize>,
}

impl ListingCursor {
    /// The next reply begins at this position.
    pub fn at(page: Arc<ListingPage>, position: usize) -> Self {
        ListingCursor { page, sent: position..position }
    }

    /// The position of an offset, up to the end of the latest reply. Entries of that reply have priority: a program
    /// continues after one of them, so an earlier entry with the same hash must not send it back.
    pub fn position(&self, offset: u64) -> Option<usize> {
        let Range { start, end } = self.sent;
        let is_there = |&position: &usize| self.page.before(position).is_some_and(|name| offset_after(name) == offset);
        (start + 1..=end).chain(0..=start).find(is_there)
    }
}
