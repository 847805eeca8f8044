//! [`DirectoryReadahead`]: lists parts of a directory before their names are looked up. Bookkeeping only.
//!
//! - Lookups of one name after the other list the directory from there on, with all that is needed to open the files.
//!   Further pages follow only while the listed entries are used, so a few lookups in a large directory stay cheap.
//! - Lookups that go backwards, as those of a shuffled epoch, list it from the beginning instead, so that pages do not overlap.
//! - Lookups of missing names, as before each new file, list the directory from the beginning. They list about as many
//!   entries as the lookups cost.

use crate::ids::InodeId;
use crate::meta::{MetaQuery, Name};

/// Maximum number of directories: those with the latest lookups.
const DIRECTORIES_MAX: usize = 64;

/// Lookups in a directory before it is listed.
const LOOKUPS_MIN: u32 = 4;

/// Entries of the first page. Each further page has twice as many.
const FIRST_ENTRIES: u32 = 64;

/// Maximum entries of a page: a few milliseconds of work for a metadata node.
const ENTRIES_MAX: u32 = 1024;

/// One of this many listed entries must be used before more are listed.
const USED_PART: u64 = 16;

/// Entries that may be listed for each missing name: about as much work for a metadata node as one more lookup.
const ENTRIES_PER_ABSENT: u64 = 64;

/// Lists directories ahead of lookups.
#[derive(Debug, Default)]
pub struct DirectoryReadahead {
    /// Sorted by the time of the last lookup, the latest last.
    directories: Vec<DirectoryLookups>,
}

#[derive(Debug)]
struct DirectoryLookups {
    ino: InodeId,
    /// Lookups that needed a request.
    missed: u32,
    /// The name of the last of them.
    last_missed: Option<Name>,
    /// Whether one was before its predecessor.
    is_shuffled: bool,
    /// Whether a page has begun at the first name.
    is_from_start: bool,
    /// Lookups answered from memory.
    used: u64,
    listed: u64,
    next_entries: u32,
    /// Lookups of missing names that needed a request.
    absent: u64,
    /// Entries listed because of missing names.
    named: u64,
    is_listing: bool,
}

impl DirectoryLookups {
    fn new(ino: InodeId) -> Self {
        DirectoryLookups {
            ino,
            missed: 0,
            last_missed: None,
            is_shuffled: false,
            is_from_start: false,
            used: 0,
            listed: 0,
            next_entries: FIRST_ENTRIES,
            absent: 0,
            named: 0,
            is_listing: false,
        }
    }
}

impl DirectoryReadahead {
    /// Counts a lookup of an existing name that needed a request. Returns the query to send now, if any. Call
    /// [`DirectoryReadahead::listed`] with its result. `upto` is as for [`DirectoryReadahead::absent`].
    pub fn missed(&mut self, parent: InodeId, name: &Name, upto: Option<Option<&Name>>) -> Option<MetaQuery> {
        let directory = self.directory(parent);
        directory.missed += 1;
        directory.is_shuffled |= directory.last_missed.replace(name.clone()).is_some_and(|last| *name < last);
        let is_used = directory.used * USED_PART >= directory.listed;
        if directory.missed < LOOKUPS_MIN || directory.is_listing || !is_used {
            return None;
        }
        directory.is_listing = true;
        let limit = directory.next_entries;
        directory.next_entries = (limit * 2).min(ENTRIES_MAX);
        let after = match upto {
            _ if !directory.is_shuffled => Some(name),
            _ if !std::mem::replace(&mut directory.is_from_start, true) => None,
            Some(Some(upto)) if upto < name => Some(upto),
            // Its page was evicted or has changed.
            _ => Some(name),
        };
        Some(MetaQuery::List { ino: parent, after: after.cloned(), limit, extents: true })
    }

    /// Counts a lookup of a missing name that needed a request. `upto` is the last known name of the directory, if its
    /// names are known from the beginning. Returns the query to send now, if any. Call [`DirectoryReadahead::listed`]
    /// with its result.
    pub fn absent(&mut self, parent: InodeId, upto: Option<Option<Name>>) -> Option<MetaQuery> {
        let directory = self.directory(parent);
        directory.absent += 1;
        let room = (directory.absent * ENTRIES_PER_ABSENT).saturating_sub(directory.named);
        let page = (u64::from(LOOKUPS_MIN) * ENTRIES_PER_ABSENT).max(directory.named).min(u64::from(ENTRIES_MAX));
        let is_whole = upto == Some(None);
        if directory.is_listing || is_whole || room < page {
            return None;
        }
        directory.is_listing = true;
        directory.named += page;
        Some(MetaQuery::List { ino: parent, after: upto.flatten(), limit: page as u32, extents: false })
    }

    /// Counts a lookup of an existing name that was answered from memory.
    pub fn used(&mut self, parent: InodeId) {
        if let Some(directory) = self.directories.iter_mut().rev().find(|directory| directory.ino == parent) {
            directory.used += 1;
        }
    }

    /// Counts the entries of a page that may be used.
    pub fn listed(&mut self, parent: InodeId, entries: usize) {
        let directory = self.directory(parent);
        directory.is_listing = false;
        directory.listed += entries as u64;
    }

    fn directory(&mut self, ino: InodeId) -> &mut DirectoryLookups {
        let known = self.directories.iter().rposition(|directory| directory.ino == ino);
        let directory = known.map_or_else(|| DirectoryLookups::new(ino), |at| self.directories.remove(at));
        if self.directories.len() == DIRECTORIES_MAX {
            self.directories.remove(0);
        }
        self.directories.push(directory);
        let last = self.directories.len() - 1;
        &mut self.directories[last]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIRECTORY: InodeId = InodeId(7);

    fn name(number: u32) -> Name {
        Name::new(format!("{number:06}")).expect("a name")
    }

    /// The number of entries requested when a name is looked up.
    fn asked(readahead: &mut DirectoryReadahead, number: u32) -> Option<u32> {
        match readahead.missed(DIRECTORY, &name(number), None) {
            Some(MetaQuery::List { ino: DIRECTORY, after: Some(after), limit, extents: true })
                if after == name(number) =>
            {
                Some(limit)
            }
            None => None,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn lookups_list_a_directory_in_growing_pages() {
        let mut readahead = DirectoryReadahead::default();
        assert_eq!([1, 2, 3].map(|number| asked(&mut readahead, number)), [None; 3]);
        let mut expected = FIRST_ENTRIES;
        for _ in 0..8 {
            assert_eq!(asked(&mut readahead, 4), Some(expected));
            assert_eq!(asked(&mut readahead, 4), None, "one at a time");
            readahead.listed(DIRECTORY, expected as usize);
            (0..expected).for_each(|_| readahead.used(DIRECTORY));
            expected = (expected * 2).min(ENTRIES_MAX);
        }
    }

    #[test]
    fn lookups_of_missing_names_list_the_directory_from_the_beginning() {
        let mut readahead = DirectoryReadahead::default();
        let (mut upto, mut asked) = (None, 0);
        for absent in 1..=1000 {
            if let Some(MetaQuery::List { ino: DIRECTORY, after, limit, extents: false }) =
                readahead.absent(DIRECTORY, upto.clone())
            {
                assert_eq!(Some(after.clone()), upto.clone().or(Some(None)), "it goes on where it ended");
                assert_eq!(readahead.absent(DIRECTORY, upto.clone()), None, "one at a time");
                readahead.listed(DIRECTORY, 0);
                upto = Some(Some(name(absent)));
                asked += u64::from(limit);
            }
            assert!(asked <= 2 * u64::from(absent) * ENTRIES_PER_ABSENT);
        }
        assert!(asked > 50_000, "{asked}");
        assert!((0..100).all(|_| readahead.absent(DIRECTORY, Some(None)).is_none()), "all of it is known");
    }

    #[test]
    fn shuffled_lookups_list_each_name_once() {
        let (mut readahead, mut listed, mut requests) = (DirectoryReadahead::default(), 0_u32, 0);
        for number in (0..1000).map(|step| (step * 617 + 500) % 1000) {
            if number < listed {
                readahead.used(DIRECTORY);
                continue;
            }
            requests += 1;
            let upto = listed.checked_sub(1).map(name);
            if let Some(MetaQuery::List { after, limit, .. }) =
                readahead.missed(DIRECTORY, &name(number), upto.as_ref().map(Some))
            {
                assert_eq!(after, upto);
                readahead.listed(DIRECTORY, limit as usize);
                listed += limit;
            }
        }
        assert!(listed >= 1000 && requests < 200, "{listed} names, {requests} requests");
    }

    #[test]
    fn unused_entries_stop_the_readahead() {
        let mut readahead = DirectoryReadahead::default();
        assert_eq!((0..4).find_map(|number| asked(&mut readahead, number)), Some(FIRST_ENTRIES));
        readahead.listed(DIRECTORY, FIRST_ENTRIES as usize);
        assert_eq!((4..1000).find_map(|number| asked(&mut readahead, number)), None);
        (0..u64::from(FIRST_ENTRIES) / USED_PART).for_each(|_| readahead.used(DIRECTORY));
        assert_eq!(asked(&mut readahead, 1000), Some(2 * FIRST_ENTRIES));
    }

    #[test]
    fn directories_are_tracked_separately_and_their_number_is_bounded() {
        let mut readahead = DirectoryReadahead::default();
        for ino in 0..10_000 {
            assert_eq!(readahead.missed(InodeId(ino), &name(1), None), None);
        }
        assert_eq!(readahead.directories.len(), DIRECTORIES_MAX);
        assert_eq!(readahead.directory(InodeId(9_999)).missed, 1);
        assert_eq!(readahead.directory(InodeId(1)).missed, 0, "forgotten");
    }
}
