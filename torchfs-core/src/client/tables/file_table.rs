//! [`FileTable`]: a compact listing of regular files, with the version, size and location of each.
//!
//! All orders, warming and pins list their files into it. It is a struct of arrays, so millions of files fit into
//! memory: a file takes about 55 bytes plus its name, or 40 bytes in a table without paths, and 16 more for its hash.
//!
//! A file's *number* is its row, in the order in which the listing arrived, so no row is moved at the end. Its
//! *position* is its rank in the sorted order of paths. Files can also be found by path and by inode.

mod indexed;

use crate::client::tables::file::BatchFile;
use crate::content::{FileRange, ListedStripes, Location, RecordSite};
use crate::credentials::UserCredentials;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId, StripeId};
use crate::layout::Stripe;
use crate::namespace::{Namespace, TreePage, TreePages};
use crate::policy::{DataFile, ENTRIES_MAX, FileList};
use crate::stripe::find_file_hashes;
use hashbrown::HashTable;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, DefaultHasher, Hasher, RandomState};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::meta::{FileKind, Listing};

/// The `stripe` of a file that is not one piece of one stripe. Metadata must be asked for its location.
const NO_STRIPE: u32 = u32::MAX;

/// The `stripe` of a file that the user of the table may not read.
const FORBIDDEN_STRIPE: u32 = u32::MAX - 1;

/// Files whose hashes are requested together.
const HASHES_AT_A_TIME: usize = 1 << 15;

/// A listing. Paths are relative to its root.
#[derive(Debug, Default)]
pub(in crate::client) struct FileTable {
    /// The path of the root as a prefix: empty, or with a `/` at its end only.
    root: Vec<u8>,
    list: Arc<FileList>,
    places: Vec<TablePlace>,
    /// It ends with the last file that has one.
    hashes: Vec<FileHash>,
    paths: Vec<TablePath>,
    names: Vec<u8>,
    /// The root is the first.
    directories: Vec<TableDirectory>,
    directory_numbers: FxHashMap<InodeId, u32>,
    stripes: Vec<Arc<Stripe>>,
    /// The numbers of the files in the order of their paths.
    sorted: Vec<u32>,
    by_path: HashTable<u32>,
    hasher: RandomState,
    digest: u64,
    links: u64,
    special_files: u64,
    /// If it has only some files of a dataset: the range of the inodes of all, and their length.
    whole: Option<(RangeInclusive<u64>, u64)>,
    /// The length of its own files.
    bytes: u64,
    has_moved: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct TablePlace {
    stripe: u32,
    at: u32,
}

#[derive(Clone, Copy, Debug)]
struct TablePath {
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
pub(in crate::client) struct FileTableBuilder {
    table: FileTable,
    files: Vec<DataFile>,
    reader: UserCredentials,
    stripe_numbers: FxHashMap<StripeId, u32>,
    /// The files of each page.
    pages: Vec<Range<u32>>,
}

impl FileTableBuilder {
    /// For the directory `ino`, whose path as a prefix is `root`.
    pub fn new(ino: InodeId, root: Vec<u8>) -> Self {
        let table = FileTable { root, ..FileTable::default() };
        let (files, stripe_numbers, pages) = Default::default();
        let mut builder = FileTableBuilder { table, files, reader: UserCredentials::ROOT, stripe_numbers, pages };
        builder.add_directory(ino, None, Vec::new());
        builder
    }

    /// Files that this user may not read keep their positions, but get no place.
    pub fn readable_by(self, reader: UserCredentials) -> Self {
        FileTableBuilder { reader, ..self }
    }

    /// The number of files so far.
    pub fn count(&self) -> usize {
        self.files.len()
    }

    /// The next page of a tree. Enters the directories that the user may list.
    pub async fn next_page(&self, pages: &mut TreePages) -> Result<Option<TreePage>> {
        let page =
            pages.next_page_entering(&|_, attr| self.reader.may_read(attr) && self.reader.may_search(attr)).await;
        page.transpose().map_err(|(directory, error)| error.context(directory))
    }

    /// Fails with `TooLarge` for more than 4 GiB of names.
    pub fn add(&mut self, TreePage { ino, listing, .. }: TreePage) -> Result<()> {
        let directory = self.table.directory_numbers[&ino];
        for entry in &listing.entries {
            match entry.attr.kind {
                FileKind::File => {}
                FileKind::Directory => {
                    let prefix = &self.table.directories[directory as usize].prefix;
                    self.add_directory(entry.attr.ino, Some(directory), [prefix, entry.name.as_bytes(), b"/"].concat());
                }
                FileKind::Symlink => self.table.links += 1,
                _ => self.table.special_files += 1,
            }
        }
        self.add_files(directory, listing)
    }

    /// Returns the number of the directory. `prefix` is its path from the root of the table, with a `/` at the end.
    pub fn add_directory(&mut self, ino: InodeId, parent: Option<u32>, prefix: Vec<u8>) -> u32 {
        let number = self.table.directories.len() as u32;
        self.table.directory_numbers.insert(ino, number);
        self.table.directories.push(TableDirectory { ino, parent, prefix: prefix.into() });
        number
    }

    /// As [`FileTableBuilder::add`], for the regular files of a page only.
    pub fn add_files(&mut self, directory: u32, listing: Listing) -> Result<()> {
        let (stripes, first) = (ListedStripes::new(listing.stripes), self.files.len() as u32);
        for entry in listing.entries.iter().filter(|entry| entry.attr.kind == FileKind::File) {
            let attr = &entry.attr;
            let place = match stripes.only_location(entry) {
                _ if !self.reader.may_read(attr) => TablePlace { stripe: FORBIDDEN_STRIPE, at: 0 },
                Some(Location::Stripe { stripe, at }) => self.place_in(stripe, at),
                Some(Location::Hole | Location::Origin(_)) | None => TablePlace { stripe: NO_STRIPE, at: 0 },
            };
            let file = DataFile { key: FileKey { ino: attr.ino, version: attr.version }, bytes: attr.size };
            self.push(directory, entry.name.as_bytes(), file, place)?;
        }
        self.pages.extend(Some(first..self.files.len() as u32).filter(|page| !page.is_empty()));
        Ok(())
    }

    fn place_in(&mut self, stripe: Arc<Stripe>, at: u32) -> TablePlace {
        let number = self.stripe_numbers.entry(stripe.id).or_insert_with(|| {
            self.table.stripes.push(stripe);
            self.table.stripes.len() as u32 - 1
        });
        TablePlace { stripe: *number, at }
    }

    /// Appends a file. The caller adds its number to `pages`.
    fn push(&mut self, directory: u32, name: &[u8], file: DataFile, place: TablePlace) -> Result<()> {
        self.table.names.extend_from_slice(name);
        let too_many = |_| Error::new(ErrorKind::TooLarge, "the names of its files have more than 4 GiB");
        let name_end = u32::try_from(self.table.names.len()).map_err(too_many)?;
        self.table.paths.push(TablePath { directory, name_end });
        self.table.places.push(place);
        self.files.push(file);
        Ok(())
    }

    /// Asks metadata for the hashes of all files so far.
    pub async fn find_hashes(&mut self, namespace: &Namespace) -> Result<()> {
        for start in (0..self.count()).step_by(HASHES_AT_A_TIME) {
            let place =
                |number: usize| self.table.place(number as u32).map(|(it, at)| (&**it, at, self.files[number].bytes));
            let places: Vec<_> = (start..self.count()).take(HASHES_AT_A_TIME).map(place).collect();
            for (number, hash) in (start..).zip(find_file_hashes(namespace.session(), &places).await?) {
                self.push_hash(number, hash);
            }
        }
        Ok(())
    }

    /// `number` is above those of all files that have a hash.
    fn push_hash(&mut self, number: usize, hash: Option<FileHash>) {
        if let Some(hash) = hash {
            self.table.hashes.resize(number, FileHash::default());
            self.table.hashes.push(hash);
        }
    }

    /// Builds the indexes. Takes some tenths of a second for a million files.
    pub fn finish(self) -> FileTable {
        let table = self.finish_numbers();
        let (mut by_path, mut digest) = (HashTable::with_capacity(table.sorted.len()), DefaultHasher::new());
        for &number in &table.sorted {
            let hash = |number: &u32| table.hasher.hash_one(table.path(*number));
            by_path.insert_unique(hash(&number), number, hash);
            let [prefix, name] = table.path(number);
            [prefix, name, b"\0"].iter().for_each(|part| digest.write(part));
        }
        FileTable { by_path, digest: digest.finish(), ..table }
    }

    /// A table for a user that names files only by position and inode. No method about paths may be called.
    pub fn finish_without_paths(self) -> FileTable {
        let FileTable { list, places, hashes, stripes, sorted, bytes, .. } = self.finish_numbers();
        FileTable { list, places, hashes, stripes, sorted, bytes, ..FileTable::default() }
    }

    fn finish_numbers(self) -> FileTable {
        let FileTableBuilder { table, files, pages, .. } = self;
        let bytes = files.iter().map(|file| file.bytes).fold(0, u64::saturating_add);
        FileTable { bytes, sorted: table.sort(pages), list: Arc::new(FileList::new(files)), ..table }
    }
}

impl FileTable {
    /// A table of files that were found one by one. Their positions are those in `files`, and no path is found.
    pub fn of_files(files: impl IntoIterator<Item = BatchFile>) -> Result<FileTable> {
        let mut builder = FileTableBuilder::new(InodeId::ROOT, Vec::new());
        for file in files {
            let place = match file.place {
                Some((stripe, at)) => builder.place_in(stripe, at),
                None => TablePlace { stripe: NO_STRIPE, at: 0 },
            };
            builder.push_hash(builder.count(), file.hash);
            builder.push(0, &file.path, file.file, place)?;
        }
        let sorted = (0..builder.count() as u32).collect();
        let table = builder.finish_numbers();
        Ok(FileTable { sorted, whole: Some((table.list.id()..=table.list.id(), table.bytes)), ..table })
    }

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
        let mut sorted = Vec::with_capacity(self.paths.len());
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
        self.whole.as_ref().map_or_else(|| self.list.id(), |(inodes, _)| *inodes.start())
    }

    /// The number of symbolic links, which are not listed.
    pub fn links(&self) -> u64 {
        self.links
    }

    pub fn special_files(&self) -> u64 {
        self.special_files
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// All files by their numbers.
    pub fn list(&self) -> &Arc<FileList> {
        &self.list
    }

    pub fn file(&self, number: u32) -> DataFile {
        self.list.files[number as usize]
    }

    /// Whether the user for whom the table was listed may read a file.
    pub fn is_readable(&self, number: u32) -> bool {
        self.places[number as usize].stripe != FORBIDDEN_STRIPE
    }

    /// The prefix of a file's directory, and its name.
    pub fn path(&self, number: u32) -> [&[u8]; 2] {
        let TablePath { directory, name_end } = self.paths[number as usize];
        let name_start = number.checked_sub(1).map_or(0, |before| self.paths[before as usize].name_end);
        [&self.directories[directory as usize].prefix, &self.names[name_start as usize..name_end as usize]]
    }

    /// The only stripe of a file, and its offset there.
    pub fn place(&self, number: u32) -> Option<(&Arc<Stripe>, u32)> {
        let TablePlace { stripe, at } = self.places[number as usize];
        Some((self.stripes.get(stripe as usize)?, at))
    }

    pub fn has_place(&self, number: u32) -> bool {
        (self.places[number as usize].stripe as usize) < self.stripes.len()
    }

    pub fn hash(&self, number: u32) -> Option<FileHash> {
        self.hashes.get(number as usize)?.if_known()
    }

    /// Locates a range that lies within a file. `None` if metadata must be asked.
    pub fn locate(&self, number: u32, range: &Range<u64>) -> Option<FileRange> {
        let (stripe, at) = self.place(number)?;
        let file = self.file(number);
        let location = Location::Stripe { stripe: stripe.clone(), at: at.saturating_add(range.start as u32) };
        let hash = self.hash(number).filter(|_| *range == (0..file.bytes));
        Some(FileRange::at(file.key, range.clone(), location).with_hash(hash))
    }

    /// Records that a file is not at its location any more.
    pub fn note_moved(&self) {
        self.has_moved.store(true, Relaxed);
    }

    pub fn has_moved(&self) -> bool {
        self.has_moved.load(Relaxed)
    }

    pub fn site(&self, number: u32, offset: u64) -> RecordSite {
        RecordSite::new(self.file(number).key.ino, self.place(number).map(|(stripe, at)| (&**stripe, at)), offset)
    }

    /// In a table without paths, the result has none either.
    pub fn batch_file(&self, number: u32) -> BatchFile {
        let [prefix, name] = if self.paths.is_empty() { Default::default() } else { self.path(number) };
        let place = self.place(number);
        let path = [&self.root, prefix, name].concat().into();
        BatchFile::listed(path, self.file(number), place.map(|(stripe, at)| (stripe.clone(), at)))
            .with_hash(self.hash(number))
    }

    pub fn find_path(&self, path: &[u8]) -> Option<u32> {
        let name_start = path.iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1);
        let wanted: [&[u8]; 2] = path.split_at(name_start).into();
        self.by_path.find(self.hasher.hash_one(wanted), |&number| self.path(number) == wanted).copied()
    }

    /// One of the names of a file.
    pub fn find_inode(&self, ino: InodeId) -> Option<u32> {
        self.list.index_of_inode(ino)
    }

    /// Whether a file or a directory has this inode.
    pub fn has_inode(&self, ino: InodeId) -> bool {
        self.directory_numbers.contains_key(&ino) || self.find_inode(ino).is_some()
    }

    /// The inode of a file, and those of its directories up to the root.
    pub fn inodes_on_path(&self, number: u32) -> impl Iterator<Item = InodeId> {
        let (file, directory) = (self.file(number), self.paths[number as usize].directory);
        let directories = std::iter::successors(Some(directory), |&at| self.directories[at as usize].parent);
        std::iter::once(file.key.ino).chain(directories.map(|at| self.directories[at as usize].ino))
    }
}

pub(in crate::client) fn check_files(files: usize) -> Result<()> {
    if files <= ENTRIES_MAX {
        return Ok(());
    }
    let message = format!("more than {ENTRIES_MAX} files: announce the order of a part of them");
    Err(Error::new(ErrorKind::TooLarge, message))
}

pub(in crate::client) fn prefix_of(directory: &[u8]) -> Vec<u8> {
    if directory.is_empty() { Vec::new() } else { [directory, b"/"].concat() }
}
