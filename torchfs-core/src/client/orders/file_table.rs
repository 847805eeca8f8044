//! [`FileTable`]: the regular files below a directory in flat arrays, by path, by inode and in sorted order.
//!
//! A file takes about 55 bytes and its name. Files are numbered in the order in which their pages arrive, so nothing is
//! copied when the listing ends.

use crate::client::batch::file::BatchFile;
use crate::content::{ListedStripes, Location};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId, StripeId};
use crate::layout::Stripe;
use crate::meta::FileKind;
use crate::namespace::TreePage;
use crate::policy::DataFile;
use hashbrown::HashTable;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, DefaultHasher, Hasher, RandomState};
use std::ops::Range;
use std::sync::Arc;

/// The `stripe` of a file that is not one piece of one stripe. Metadata must be asked for its location.
const NO_STRIPE: u32 = u32::MAX;

/// A listing. Paths are relative to its root.
#[derive(Debug, Default)]
pub(in crate::client) struct FileTable {
    /// The path of the root as a prefix: empty, or with a `/` at its end only.
    root: Vec<u8>,
    files: Vec<TableFile>,
    names: Vec<u8>,
    /// The root is the first.
    directories: Vec<TableDirectory>,
    directory_numbers: FxHashMap<InodeId, u32>,
    stripes: Vec<Arc<Stripe>>,
    /// The numbers of the files in the order of their paths.
    sorted: Vec<u32>,
    by_inode: Vec<u32>,
    by_path: HashTable<u32>,
    hasher: RandomState,
    digest: u64,
    links: u64,
    special_files: u64,
}

#[derive(Clone, Copy, Debug)]
struct TableFile {
    file: DataFile,
    stripe: u32,
    at: u32,
    directory: u32,
    name_end: u32,
}

#[derive(Debug)]
struct TableDirectory {
    ino: InodeId,
    parent: Option<u32>,
    /// Its path with a `/` at the end. Empty for the root.
    prefix: Box<[u8]>,
}

/// Collects the pages of a tree, parents first.
#[derive(Debug)]
pub(super) struct FileTableBuilder {
    table: FileTable,
    stripe_numbers: FxHashMap<StripeId, u32>,
    /// The files of each page.
    pages: Vec<Range<u32>>,
}

impl FileTableBuilder {
    /// For the directory `ino`, whose path as a prefix is `root`.
    pub fn new(ino: InodeId, root: Vec<u8>) -> Self {
        let directories = vec![TableDirectory { ino, parent: None, prefix: Box::default() }];
        let directory_numbers = FxHashMap::from_iter([(ino, 0)]);
        let table = FileTable { root, directories, directory_numbers, ..FileTable::default() };
        FileTableBuilder { table, stripe_numbers: FxHashMap::default(), pages: Vec::new() }
    }

    /// # Errors
    /// `TooLarge` for more than 4 GiB of names.
    pub fn add(&mut self, TreePage { ino, listing, .. }: TreePage) -> Result<()> {
        let (table, stripes) = (&mut self.table, ListedStripes::new(listing.stripes));
        let (directory, first) = (table.directory_numbers[&ino], table.files.len() as u32);
        for entry in &listing.entries {
            let (name, attr) = (entry.name.as_bytes(), &entry.attr);
            table.links += u64::from(attr.kind == FileKind::Symlink);
            table.special_files +=
                u64::from(!matches!(attr.kind, FileKind::File | FileKind::Directory | FileKind::Symlink));
            if attr.kind == FileKind::Directory {
                let prefix = [&table.directories[directory as usize].prefix, name, b"/"].concat().into();
                table.directory_numbers.insert(attr.ino, table.directories.len() as u32);
                table.directories.push(TableDirectory { ino: attr.ino, parent: Some(directory), prefix });
            }
            if attr.kind != FileKind::File {
                continue;
            }
            let (stripe, at) = match stripes.only_location(entry) {
                Some(Location::Stripe { stripe, at }) => {
                    let number = self.stripe_numbers.entry(stripe.id).or_insert_with(|| {
                        table.stripes.push(stripe);
                        table.stripes.len() as u32 - 1
                    });
                    (*number, at)
                }
                Some(Location::Hole | Location::Origin(_)) | None => (NO_STRIPE, 0),
            };
            table.names.extend_from_slice(name);
            let too_many = |_| Error::new(ErrorKind::TooLarge, "the names of its files have more than 4 GiB");
            let name_end = u32::try_from(table.names.len()).map_err(too_many)?;
            let file = DataFile { key: FileKey { ino: attr.ino, version: attr.version }, bytes: attr.size };
            table.files.push(TableFile { file, stripe, at, directory, name_end });
        }
        self.pages.extend(Some(first..table.files.len() as u32).filter(|page| !page.is_empty()));
        Ok(())
    }

    /// Builds the indexes. Takes some tenths of a second for a million files.
    pub fn finish(self) -> FileTable {
        let FileTableBuilder { mut table, pages, .. } = self;
        table.sorted = table.sort(pages);
        let mut by_inode: Vec<u32> = (0..table.files.len() as u32).collect();
        // Long runs are sorted already, of which only the stable sort makes use.
        by_inode.sort_by_key(|&number| table.file(number).key.ino);
        let (mut by_path, mut digest) = (HashTable::with_capacity(table.files.len()), DefaultHasher::new());
        for &number in &table.sorted {
            let hash = |number: &u32| table.hasher.hash_one(table.path(*number));
            by_path.insert_unique(hash(&number), number, hash);
            let [prefix, name] = table.path(number);
            [prefix, name, b"\0"].iter().for_each(|part| digest.write(part));
        }
        FileTable { by_inode, by_path, digest: digest.finish(), ..table }
    }
}

impl FileTable {
    /// Each page is sorted. It is cut where a subdirectory belongs between two files, and the pieces are sorted.
    fn sort(&self, pages: Vec<Range<u32>>) -> Vec<u32> {
        let prefixes: BTreeSet<&[u8]> = self.directories.iter().map(|directory| &*directory.prefix).collect();
        let whole_path = |number: u32| self.path(number).concat();
        let mut pieces = Vec::new();
        for mut rest in pages {
            let (first, last) = (whole_path(rest.start), whole_path(rest.end - 1));
            for &prefix in prefixes.range(&first[..]..).take_while(|&&prefix| prefix < &last[..]) {
                let below = &prefix[self.path(rest.start)[0].len()..];
                let cut = rest.clone().find(|&number| self.path(number)[1] > below).unwrap_or(rest.end - 1);
                pieces.extend(Some(rest.start..cut).filter(|piece| !piece.is_empty()));
                rest.start = cut;
            }
            pieces.push(rest);
        }
        pieces.sort_by_cached_key(|piece| whole_path(piece.start));
        let mut sorted = Vec::with_capacity(self.files.len());
        sorted.extend(pieces.into_iter().flatten());
        sorted
    }

    /// The path of the root as a prefix.
    pub fn root(&self) -> &[u8] {
        &self.root
    }

    pub fn root_inode(&self) -> InodeId {
        self.directories[0].ino
    }

    /// The numbers of all files in the order of their paths.
    pub fn sorted(&self) -> &[u32] {
        &self.sorted
    }

    /// A hash of all paths.
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// The lowest inode of a file, like the id of a [`Dataset`](crate::policy::Dataset).
    pub fn dataset_id(&self) -> u64 {
        self.by_inode.first().map_or(0, |&number| self.file(number).key.ino.0)
    }

    /// The number of symbolic links, which are not listed.
    pub fn links(&self) -> u64 {
        self.links
    }

    pub fn special_files(&self) -> u64 {
        self.special_files
    }

    pub fn file(&self, number: u32) -> DataFile {
        self.files[number as usize].file
    }

    /// The prefix of a file's directory, and its name.
    pub fn path(&self, number: u32) -> [&[u8]; 2] {
        let TableFile { directory, name_end, .. } = self.files[number as usize];
        let name_start = number.checked_sub(1).map_or(0, |before| self.files[before as usize].name_end);
        [&self.directories[directory as usize].prefix, &self.names[name_start as usize..name_end as usize]]
    }

    /// The only stripe of a file, and its offset there.
    pub fn place(&self, number: u32) -> Option<(&Arc<Stripe>, u32)> {
        let TableFile { stripe, at, .. } = self.files[number as usize];
        Some((self.stripes.get(stripe as usize)?, at))
    }

    pub fn batch_file(&self, number: u32) -> BatchFile {
        let ([prefix, name], place) = (self.path(number), self.place(number));
        let path = [&self.root, prefix, name].concat().into();
        BatchFile::listed(path, self.file(number), place.map(|(stripe, at)| (stripe.clone(), at)))
    }

    pub fn find_path(&self, path: &[u8]) -> Option<u32> {
        let name_start = path.iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1);
        let wanted: [&[u8]; 2] = path.split_at(name_start).into();
        self.by_path.find(self.hasher.hash_one(wanted), |&number| self.path(number) == wanted).copied()
    }

    /// One of the names of a file.
    pub fn find_inode(&self, ino: InodeId) -> Option<u32> {
        let at = self.by_inode.binary_search_by_key(&ino, |&number| self.file(number).key.ino).ok()?;
        Some(self.by_inode[at])
    }

    /// Whether a file or a directory has this inode.
    pub fn has_inode(&self, ino: InodeId) -> bool {
        self.directory_numbers.contains_key(&ino) || self.find_inode(ino).is_some()
    }

    /// The inode of a file, and those of its directories up to the root.
    pub fn inodes_on_path(&self, number: u32) -> impl Iterator<Item = InodeId> {
        let TableFile { file, directory, .. } = self.files[number as usize];
        let directories = std::iter::successors(Some(directory), |&at| self.directories[at as usize].parent);
        std::iter::once(file.key.ino).chain(directories.map(|at| self.directories[at as usize].ino))
    }
}
