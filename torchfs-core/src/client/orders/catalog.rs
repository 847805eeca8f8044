//! [`Catalog`]: a listing of files in some directories, indexed by path and position, with the location of small files.
//!
//! It is designed for millions of files. Names are stored as hashes, and locations only for files in a single stripe. A
//! location stays valid until that version of the file is deleted or compacted. Opening a file always asks metadata.

mod listing;

use crate::content::{FileRange, Location};
use crate::credentials::UserCredentials;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId};
use crate::layout::Stripe;
use crate::meta::{Attr, FileKind, Timestamp};
use crate::namespace::Namespace;
use crate::policy::{Dataset, ENTRIES_MAX};
use crate::security::TokenId;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Catalogs that are kept: for the training and validation data of several jobs.
const CATALOGS_MAX: usize = 16;

/// Concurrent metadata requests per catalog.
const QUESTIONS_AT_A_TIME: usize = 16;

/// Files that are checked to detect changes of the whole listing. The files may have been empty when they were listed.
const SAMPLE_FILES: usize = 16;

/// Marks a name that is not a regular file, or a file that the reader may not read.
const NOT_A_FILE: u32 = u32::MAX;

/// The directories that a catalog lists. Paths start at the root, without `/` at the beginning and the end. The path of
/// the root is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::client) enum Scope {
    /// All files below a directory, at any depth, without the snapshots below it.
    Tree(Vec<u8>),
    /// The files directly in these directories.
    Folders(BTreeSet<Vec<u8>>),
}

impl Scope {
    fn covers(&self, other: &Scope) -> bool {
        match (self, other) {
            (Scope::Tree(one), Scope::Tree(other)) => one == other,
            (Scope::Folders(all), Scope::Folders(some)) => all.is_superset(some),
            _ => false,
        }
    }

    fn paths(&self) -> Vec<&Vec<u8>> {
        match self {
            Scope::Tree(path) => vec![path],
            Scope::Folders(paths) => paths.iter().collect(),
        }
    }
}

/// A listing of files.
#[derive(Debug)]
pub(in crate::client) struct Catalog {
    scope: Scope,
    /// The user who may read the files in the dataset.
    reader: UserCredentials,
    /// Another token may see other files in the same directories.
    token: Option<TokenId>,
    dataset: Arc<Dataset>,
    /// By this a cache group knows the dataset.
    dataset_id: AtomicU64,
    /// Maps listed files to their index in the dataset. `None` if both are equal: no file has several names or is
    /// unreadable.
    files: Option<Vec<u32>>,
    /// Dataset indices of the files by path. Only for [`Scope::Folders`].
    names: PathIndex,
    /// The listed directories. Those of the scope come first, in their order.
    directories: Vec<Folder>,
    places: Places,
    is_outdated: AtomicBool,
}

/// The state of a directory at the time of its listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Folder {
    ino: InodeId,
    mtime: Timestamp,
    ctime: Timestamp,
}

impl From<&Attr> for Folder {
    fn from(attr: &Attr) -> Self {
        Folder { ino: attr.ino, mtime: attr.mtime, ctime: attr.ctime }
    }
}

/// Maps hashes of paths to indices. Hashes are evenly distributed, so a table by their first bits leads to a few
/// candidates. A binary search would be slower: an order contains millions of files at random, and each step would wait
/// for memory.
#[derive(Debug)]
struct PathIndex {
    hashes: Vec<(u64, u32)>,
    /// The number of hashes with smaller first bits.
    starts: Vec<u32>,
}

impl PathIndex {
    fn new(mut hashes: Vec<(u64, u32)>) -> PathIndex {
        hashes.sort_unstable();
        let buckets = (hashes.len() / 4).next_power_of_two();
        let mut starts = vec![0; buckets + 1];
        for (hash, _) in &hashes {
            starts[bucket(*hash, buckets) + 1] += 1;
        }
        for at in 1..starts.len() {
            starts[at] += starts[at - 1];
        }
        PathIndex { hashes, starts }
    }

    fn find(&self, hash: u64) -> Option<u32> {
        let at = bucket(hash, self.starts.len() - 1);
        let some = &self.hashes[self.starts[at] as usize..self.starts[at + 1] as usize];
        some.iter().find(|(other, _)| *other == hash).map(|(_, number)| *number)
    }
}

/// The bucket of a hash. `buckets` is a power of two.
fn bucket(hash: u64, buckets: usize) -> usize {
    ((u128::from(hash) * buckets as u128) >> 64) as usize
}

/// The locations of files in single stripes, by dataset index.
#[derive(Debug, Default)]
struct Places {
    stripes: Vec<Arc<Stripe>>,
    files: Vec<Place>,
}

/// The index of a file's only stripe, and the file's offset in it.
#[derive(Clone, Copy, Debug)]
struct Place {
    stripe: u32,
    at: u32,
}

impl Place {
    /// The file has several stripes, holes or bytes at an origin, so metadata must be asked.
    const UNKNOWN: Place = Place { stripe: u32::MAX, at: 0 };

    /// The file is listed but may not be read.
    const UNREADABLE: Place = Place { stripe: u32::MAX, at: 1 };

    fn is_readable(self) -> bool {
        (self.stripe, self.at) != (Place::UNREADABLE.stripe, Place::UNREADABLE.at)
    }
}

/// The result of looking up an entry of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum Named {
    /// The file with this index in the dataset.
    File(u32),
    NotAFile,
    Unknown,
}

impl Named {
    fn of(number: u32) -> Named {
        if number == NOT_A_FILE { Named::NotAFile } else { Named::File(number) }
    }
}

impl Catalog {
    pub fn dataset(&self) -> &Arc<Dataset> {
        &self.dataset
    }

    /// Gives the dataset the id of an order. A whole tree keeps its own, on which all ranks and epochs agree.
    pub fn adopt_dataset_id(&self, id: u64) {
        if matches!(self.scope, Scope::Folders(_)) {
            self.dataset_id.store(id, Ordering::Relaxed);
        }
    }

    /// Number of listed files. A file with several names is counted once per name.
    pub fn len(&self) -> usize {
        self.files.as_ref().map_or(self.dataset.files().len(), Vec::len)
    }

    /// The file at a position of the listing.
    pub fn at(&self, place: u32) -> Named {
        let file = match &self.files {
            Some(files) => files.get(place as usize).copied(),
            None => Some(place).filter(|&place| (place as usize) < self.dataset.files().len()),
        };
        file.map_or(Named::Unknown, Named::of)
    }

    /// The file with this name in a directory of the scope.
    pub fn named(&self, directory: &[u8], name: &[u8]) -> Named {
        self.names.find(hash(directory, name)).map_or(Named::Unknown, Named::of)
    }

    /// The location of this version of a small file.
    fn read(&self, key: FileKey) -> Option<FileRange> {
        let number = self.dataset.index_of(key)?;
        let Place { stripe, at } = *self.places.files.get(number as usize)?;
        let stripe = self.places.stripes.get(stripe as usize)?.clone();
        Some(FileRange::at(key, 0..self.dataset.files()[number as usize].bytes, Location::Stripe { stripe, at }))
    }

    /// Whether the directories and a sample of the files are unchanged. Changes of other files are noticed when they
    /// are opened.
    pub fn is_current<'a>(&'a self, namespace: &'a Namespace) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            if self.is_outdated.load(Ordering::Relaxed) || self.token != namespace.token() {
                return false;
            }
            let paths = self.scope.paths();
            let (named, below) = self.directories.split_at(paths.len());
            let mut asked: Vec<BoxFuture<'static, bool>> = Vec::new();
            for (path, &directory) in paths.into_iter().zip(named) {
                let (namespace, path, reader) = (namespace.clone(), path.to_owned(), self.reader.clone());
                let is_same = async move {
                    namespace.find(&reader, &path).await.is_ok_and(|attr| Folder::from(&attr) == directory)
                };
                asked.push(is_same.boxed());
            }
            for &directory in below {
                let namespace = namespace.clone();
                let is_same = async move {
                    namespace.attr(directory.ino).await.is_ok_and(|attr| Folder::from(&attr) == directory)
                };
                asked.push(is_same.boxed());
            }
            let files = self.dataset.files();
            for &file in files.iter().step_by(files.len().div_ceil(SAMPLE_FILES).max(1)) {
                let namespace = namespace.clone();
                let is_same = async move {
                    namespace.attr(file.key.ino).await.is_ok_and(|attr| attr.version == file.key.version)
                };
                asked.push(is_same.boxed());
            }
            let mut same = stream::iter(asked).buffer_unordered(QUESTIONS_AT_A_TIME);
            while let Some(same) = same.next().await {
                if !same {
                    return false;
                }
            }
            true
        })
    }
}

/// The catalogs of a client, the latest last.
#[derive(Debug, Default)]
pub(in crate::client) struct Catalogs {
    known: Mutex<VecDeque<Arc<Catalog>>>,
}

impl Catalogs {
    fn known(&self) -> MutexGuard<'_, VecDeque<Arc<Catalog>>> {
        self.known.lock()
    }

    /// Returns a catalog of all files in the scope that `reader` may read. Reuses an existing catalog if nothing has
    /// changed.
    ///
    /// # Errors
    /// Errors of metadata, and `TooLarge` for too many files. For [`Scope::Tree`] also if the directory does not exist.
    pub async fn get(&self, namespace: &Namespace, scope: Scope, reader: &UserCredentials) -> Result<Arc<Catalog>> {
        let covers = |catalog: &&Arc<Catalog>| catalog.reader == *reader && catalog.scope.covers(&scope);
        let before = self.known().iter().rev().find(covers).cloned();
        if let Some(before) = before
            && before.is_current(namespace).await
        {
            return Ok(before);
        }
        self.anew(namespace, scope, reader).await
    }

    /// Like [`Catalogs::get`], but always lists the files again. This also finds files that changed while their
    /// directories did not.
    ///
    /// # Errors
    /// See [`Catalogs::get`].
    pub fn anew<'a>(
        &'a self,
        namespace: &'a Namespace,
        scope: Scope,
        reader: &'a UserCredentials,
    ) -> BoxFuture<'a, Result<Arc<Catalog>>> {
        Box::pin(async move {
            let catalog = Arc::new(listing::list(namespace, scope, reader).await?);
            let mut known = self.known();
            known.retain(|before| before.reader != *reader || !catalog.scope.covers(&before.scope));
            known.push_back(catalog.clone());
            let too_many =
                |known: &VecDeque<Arc<Catalog>>| known.iter().map(|catalog| catalog.len()).sum::<usize>() > ENTRIES_MAX;
            while known.len() > 1 && (known.len() > CATALOGS_MAX || too_many(&known)) {
                known.pop_front();
            }
            Ok(catalog)
        })
    }

    /// The location of this version of a small file, if a catalog of the present token contains it.
    pub fn read(&self, namespace: &Namespace, key: FileKey) -> Option<FileRange> {
        let token = namespace.token();
        self.known().iter().rev().filter(|catalog| catalog.token == token).find_map(|catalog| catalog.read(key))
    }

    /// The id of the latest dataset with this version of a file.
    pub fn dataset_id(&self, key: FileKey) -> Option<u64> {
        let known = self.known();
        let latest = known.iter().rev().find(|catalog| catalog.dataset.index_of(key).is_some())?;
        Some(latest.dataset_id.load(Ordering::Relaxed))
    }

    /// Marks catalogs as outdated that contain another version of the file. Called when a file is opened or found
    /// changed.
    pub fn note_version(&self, key: FileKey) {
        let known = self.known();
        let others = known.iter().filter(|catalog| catalog.dataset.as_listed(key).is_some_and(|file| file.key != key));
        others.for_each(|catalog| catalog.is_outdated.store(true, Ordering::Relaxed));
    }

    /// Marks catalogs as outdated that contain this version. Called when it is deleted or has moved.
    pub fn note_moved(&self, key: FileKey) {
        let known = self.known();
        let listing = known.iter().filter(|catalog| catalog.dataset.index_of(key).is_some());
        listing.for_each(|catalog| catalog.is_outdated.store(true, Ordering::Relaxed));
    }
}

/// Like [`Namespace::find`], for a directory whose files are listed: all files below it, or individual names.
pub(super) async fn find_directory(
    reader: &UserCredentials,
    namespace: &Namespace,
    path: &[u8],
    scope: &Scope,
) -> Result<Attr> {
    let attr = namespace.find(reader, path).await?;
    if attr.kind != FileKind::Directory {
        return Err(Error::new(ErrorKind::NotDirectory, "this is not a folder"));
    }
    let is_open = reader.may_search(&attr) && (matches!(scope, Scope::Folders(_)) || reader.may_read(&attr));
    let denied = || Error::new(ErrorKind::PermissionDenied, "the directory may not be read");
    is_open.then_some(attr).ok_or_else(denied)
}

fn hash(directory: &[u8], name: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (directory, name).hash(&mut hasher);
    hasher.finish()
}
