//! [`RecentListings`]: continues listings that have no open directory of their own.
//!
//! The kernel lists directories of a read-only mount without opening them, and an NFS server opens a directory again
//! for each part. Their requests have only an offset. Finding its name from the start would take quadratic time.

use super::directory::{ListingCursor, ListingPage, offset_after};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use torchfs_core::InodeId;
use torchfs_protocol::meta::Name;

/// The names of at least this many sent entries are remembered, and of at most twice as many.
const NAMES_MIN: usize = 100_000;

/// Maximum number of pages that listings share.
const PAGES_MAX: usize = 64;

/// The entries and pages that were sent last, of all directories.
#[derive(Debug, Default)]
pub struct RecentListings {
    /// The name before each offset.
    names: HashMap<(InodeId, u64), Name>,
    older_names: HashMap<(InodeId, u64), Name>,
    /// Pages of directories that have not changed since, the latest last.
    pages: VecDeque<(InodeId, Arc<ListingPage>)>,
    changes: u64,
}

impl RecentListings {
    /// Remembers the names in the latest reply of a listing.
    pub fn entries_sent(&mut self, dir: InodeId, cursor: &ListingCursor) {
        if self.names.len() >= NAMES_MIN {
            self.older_names = std::mem::take(&mut self.names);
        }
        let sent = &cursor.page.entries[cursor.sent.clone()];
        self.names.extend(sent.iter().map(|entry| ((dir, offset_after(&entry.name)), entry.name.clone())));
    }

    /// The name of the entry before an offset, also if that entry was removed.
    pub fn name_before(&self, dir: InodeId, offset: u64) -> Option<Name> {
        self.names.get(&(dir, offset)).or_else(|| self.older_names.get(&(dir, offset))).cloned()
    }

    /// The number of changes so far, for [`RecentListings::share`].
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Offers a page to all listings, unless a directory has changed since `changes`, which was before its request.
    pub fn share(&mut self, dir: InodeId, page: &Arc<ListingPage>, changes: u64) {
        if changes != self.changes {
            return;
        }
        self.pages.retain(|(_, other)| !Arc::ptr_eq(other, page));
        self.pages.push_back((dir, page.clone()));
        if self.pages.len() > PAGES_MAX {
            self.pages.pop_front();
        }
    }

    /// The place after a name in a shared page.
    pub fn cursor_after(&self, dir: InodeId, name: &Name) -> Option<ListingCursor> {
        let mut pages = self.pages.iter().rev().filter(|(ino, _)| *ino == dir);
        pages.find_map(|(_, page)| Some(ListingCursor::at(page.clone(), page.position_after(name)?)))
    }

    /// Call this when an inode has changed.
    pub fn changed(&mut self, ino: InodeId) {
        self.changes += 1;
        self.forget(ino);
    }

    /// Call this when the kernel has forgotten an inode. Its changes are not reported any more.
    pub fn forget(&mut self, ino: InodeId) {
        self.pages.retain(|(dir, _)| *dir != ino);
    }
}
