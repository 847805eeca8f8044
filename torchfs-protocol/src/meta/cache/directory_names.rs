//! [`DirectoryNames`]: the names that a directory may have, so that lookups of other names need no request. Bookkeeping
//! only.
//!
//! Extra names do no harm, but a missing one would. So removed names stay. Only a hash of each name is stored.

use super::CacheLimit;
use super::answer_part::Moment;
use crate::ids::InodeId;
use crate::meta::{Listing, Name};
use rustc_hash::{FxHashMap, FxHashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// One name is kept for so many bytes of the limit. It takes an eighth of them.
const LIMIT_BYTES_PER_NAME: usize = 256;

/// Maximum number of directories. Beyond it, the names of all directories are dropped.
const DIRECTORIES_MAX: usize = 4096;

/// The names of some directories.
#[derive(Debug, Default)]
pub struct DirectoryNames {
    directories: FxHashMap<InodeId, KnownNames>,
    names: usize,
    pub limit: CacheLimit,
}

#[derive(Debug)]
struct KnownNames {
    /// When the names were requested.
    asked: Moment,
    /// The last known name; `None` if all names are known.
    upto: Option<Name>,
    hashes: FxHashSet<u64>,
}

impl DirectoryNames {
    /// When the known names of the directory were requested.
    pub fn asked(&self, directory: InodeId) -> Option<Moment> {
        self.directories.get(&directory).map(|known| known.asked)
    }

    /// The last known name of the directory. The inner `None` means that all names are known.
    pub fn upto(&self, directory: InodeId) -> Option<Option<&Name>> {
        self.directories.get(&directory).map(|known| known.upto.as_ref())
    }

    /// Whether the directory certainly did not have the name when its names were requested.
    pub fn lacks(&self, directory: InodeId, name: &Name) -> bool {
        self.directories.get(&directory).is_some_and(|known| {
            known.upto.as_ref().is_none_or(|upto| name <= upto) && !known.hashes.contains(&hash(name))
        })
    }

    /// Adds a page of a directory, which begins after the name `after`, as it was at `asked`.
    pub fn listed(&mut self, asked: Moment, directory: InodeId, after: Option<&Name>, listing: &Listing) {
        if after.is_none() {
            self.forget(directory);
            self.directories.insert(directory, KnownNames { asked, upto: None, hashes: FxHashSet::default() });
        }
        // A page is useful only if it continues where the previous one ended.
        match self.directories.get_mut(&directory) {
            Some(known) if after.is_none() || (known.upto.is_some() && known.upto.as_ref() == after) => {
                known.upto = listing.entries.last().filter(|_| listing.more).map(|entry| entry.name.clone());
            }
            _ => return,
        }
        listing.entries.iter().for_each(|entry| self.add(directory, &entry.name));
    }

    /// Adds a new directory, which is empty.
    pub fn made(&mut self, asked: Moment, directory: InodeId) {
        self.listed(asked, directory, None, &Listing { entries: Vec::new(), stripes: Vec::new(), more: false });
    }

    /// Adds a name that the directory may have.
    pub fn add(&mut self, directory: InodeId, name: &Name) {
        if let Some(known) = self.directories.get_mut(&directory) {
            self.names += usize::from(known.hashes.insert(hash(name)));
        }
        if self.names > self.limit.bytes / LIMIT_BYTES_PER_NAME || self.directories.len() > DIRECTORIES_MAX {
            *self = DirectoryNames { limit: self.limit, ..DirectoryNames::default() };
        }
    }

    /// Marks the known names of the directory as current.
    pub fn renew(&mut self, now: Moment, directory: InodeId) {
        if let Some(known) = self.directories.get_mut(&directory) {
            known.asked = now;
        }
    }

    /// Drops the names of the directory.
    pub fn forget(&mut self, directory: InodeId) {
        if let Some(known) = self.directories.remove(&directory) {
            self.names -= known.hashes.len();
        }
    }
}

fn hash(name: &Name) -> u64 {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::cache::answers::test::entry;

    const DIRECTORY: InodeId = InodeId(7);

    fn name(text: &str) -> Name {
        Name::new(text).expect("a name")
    }

    fn page(names: &[&str], more: bool) -> Listing {
        Listing { entries: names.iter().map(|text| entry(text)).collect(), stripes: Vec::new(), more }
    }

    fn lacking(names: &DirectoryNames, asked: &[&str]) -> Vec<bool> {
        asked.iter().map(|text| names.lacks(DIRECTORY, &name(text))).collect()
    }

    #[test]
    fn pages_tell_up_to_where_they_reach() {
        let mut names = DirectoryNames::default();
        let asked = ["a", "b", "c", "d", "e"];
        assert_eq!(lacking(&names, &asked), [false; 5], "nothing is known");
        names.listed(Moment::default(), DIRECTORY, Some(&name("a")), &page(&["b"], false));
        assert_eq!(lacking(&names, &asked), [false; 5], "nothing is known of the beginning");
        names.listed(Moment::default(), DIRECTORY, None, &page(&["b"], true));
        assert_eq!(lacking(&names, &asked), [true, false, false, false, false]);
        names.listed(Moment::default(), DIRECTORY, Some(&name("c")), &page(&["e"], false));
        assert_eq!(lacking(&names, &asked), [true, false, false, false, false], "c might be there");
        names.listed(Moment::default(), DIRECTORY, Some(&name("b")), &page(&["d"], false));
        assert_eq!(lacking(&names, &asked), [true, false, true, false, true]);
        names.add(DIRECTORY, &name("e"));
        assert!(!names.lacks(DIRECTORY, &name("e")));
        // All names are known, so a page from the middle adds nothing.
        names.listed(Moment::default(), DIRECTORY, Some(&name("d")), &page(&[], true));
        assert!(names.lacks(DIRECTORY, &name("f")));
        names.listed(Moment::default(), DIRECTORY, None, &page(&["b"], false));
        assert!(names.lacks(DIRECTORY, &name("e")) && names.names == 1);
    }

    #[test]
    fn a_new_directory_has_no_names() {
        let mut names = DirectoryNames::default();
        names.made(Moment::default(), DIRECTORY);
        assert!(names.lacks(DIRECTORY, &name("a")));
        assert!(!names.lacks(InodeId(8), &name("a")));
        names.forget(DIRECTORY);
        assert!(!names.lacks(DIRECTORY, &name("a")));
    }

    #[test]
    #[ignore = "long tier"]
    fn it_is_bounded() {
        const NAMES_MAX: usize = 1 << 20;
        let mut names = DirectoryNames::default();
        names.made(Moment::default(), DIRECTORY);
        for number in 0..NAMES_MAX + 10 {
            names.add(DIRECTORY, &name(&number.to_string()));
            assert!(names.names <= NAMES_MAX);
        }
        assert!(!names.lacks(DIRECTORY, &name("a")), "forgotten as a whole");
        for number in 0..=DIRECTORIES_MAX as u64 {
            names.made(Moment::default(), InodeId(number));
            names.add(InodeId(number), &name("a"));
        }
        assert!(names.directories.len() <= DIRECTORIES_MAX && names.names <= NAMES_MAX);
    }
}
